//! Declares the queue of an exchange link on its upstream, and keeps it bound like the local exchange.
//!
//! AMQP cannot list bindings. Each connection therefore binds a new exchange to the queue, and then
//! deletes the previous one. No message misses a binding, and nothing must be stored.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin_api::links::EndpointUri;
use admin_api::links::federation::{FederationLink, Footprint, SUFFIXES};
use client_api::request::{Binding as BindingRequest, ExchangeDeclare, QueueDeclare};
use metadata::boot::INTERNAL_CLUSTER_ID;
use metadata::command::Command;
use metadata::objects::binding::Binding;
use metadata::objects::exchange::ExchangeKind;
use metadata::objects::parameter::GlobalParameter;
use metadata::state::State;
use model::refusal::code;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::bindings::{Bindings, Key, key_of, upstream_arguments};
use super::retire::{are_namesakes, is_derived};
use crate::context::LinkContext;
use crate::control::{Control, Operation};
use crate::endpoint::{EndpointResult, SourceChannels, SourceEvent, Upstream};

/// How often a link checks that its exchange exists, and repeats some bindings.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Bindings vanish unnoticed if the upstream's exchange is deleted and declared again.
const BINDINGS_PER_CHECK: usize = 100;
/// The pause after a change of the metadata, in which further ones accumulate.
const BATCH_DELAY: Duration = Duration::from_millis(10);

pub(super) async fn run_source(
    cx: &LinkContext,
    link: &FederationLink,
    uri: &EndpointUri,
    channels: SourceChannels,
) -> EndpointResult {
    if !cx.host.has_cluster_name(&cx.gateway.metadata_store.state()) {
        name_cluster(cx).await?;
    }
    let mut upstream = Upstream { uri: uri.to_string(), ..Upstream::default() };
    let saved = Footprint::load(&cx.gateway.metadata_store.state(), link);
    if let Some(Footprint { upstream_cluster, is_bound, .. }) = &saved {
        // A cleanup must use the latest credentials and mode, even if they never get to connect.
        record(cx, link, upstream_cluster, *is_bound).await?;
        // A link that has been replaced only empties its queue.
        if !is_derived(cx, link) {
            upstream.cluster_name.clone_from(upstream_cluster);
            channels.emit(SourceEvent::Upstream(upstream));
            return cx.consume(uri, None, channels).await;
        }
    }
    let mut control = Control::open(cx, "source", uri).await?;
    if saved.is_none() {
        check_queue_is_free(cx, link, &mut control).await?;
    }
    upstream.cluster_name = control.cluster_name();
    record(cx, link, &upstream.cluster_name, saved.is_some_and(|it| it.is_bound)).await?;
    let mut follower = Follower::new(cx, link, control, channels.events.clone());
    upstream.is_unlimited = follower.declare_queue().await?;
    upstream.notice = (!upstream.is_unlimited).then(|| {
        "the upstream queue keeps the type, expiry and TTL with which it was declared".to_owned()
    });
    channels.emit(SourceEvent::Upstream(upstream));
    // A new link is not running until it is bound. Others must not wait for thousands of bindings.
    let previous = follower.find_exchanges().await?;
    let is_new = previous == [false; 2];
    if is_new {
        follower.rebuild(previous).await?;
    }
    let follow = async {
        if !is_new {
            follower.rebuild(previous).await?;
        }
        follower.follow().await
    };
    tokio::select! {
        biased;
        result = cx.consume(uri, None, channels) => result?,
        result = Box::pin(follow) => result?,
    }
    follower.control.close().await;
    Ok(())
}

/// Two clusters of one name would each get a part of the messages. The other may only be away, so its
/// queue is not free merely because it has no consumer.
async fn check_queue_is_free(
    cx: &LinkContext,
    link: &FederationLink,
    control: &mut Control<'_>,
) -> EndpointResult {
    let queue = link.source_queue();
    let Some((_, consumers)) = control.find(Operation::find_queue(&queue)).await? else {
        return Ok(());
    };
    let state = cx.gateway.metadata_store.state();
    let mut footprints = state.locks().filter_map(|lock| Footprint::from_lock(lock));
    let cluster = control.cluster_name();
    let is_own = link.upstream.takes_over || footprints.any(|it| precedes(&it, link, &cluster));
    let advice = match (consumers, is_own) {
        (0, true) => return Ok(()),
        (0, false) => "if its cluster is gone for good, set take-over-queue in the upstream",
        _ => "stop the link that consumes from it",
    };
    Err(format!(
        "the upstream queue '{queue}' belongs to another link; give each cluster its own name, or {advice}"
    ))
}

/// Whether an earlier definition has declared the queue of `link` on the upstream named `cluster`.
fn precedes(earlier: &Footprint, link: &FederationLink, cluster: &str) -> bool {
    let is_edit = earlier.link.has_same_purpose(link) && earlier.upstream_cluster == cluster;
    let is_rename = earlier.link.uri().to_string() == link.uri().to_string();
    are_namesakes(&earlier.link, link) && (is_edit || is_rename)
}

/// Makes the default name unique and permanent, because it names the upstream queues. All links then
/// restart with it.
async fn name_cluster(cx: &LinkContext) -> EndpointResult {
    let store = &cx.gateway.metadata_store;
    let id = store
        .state()
        .global_parameter(INTERNAL_CLUSTER_ID)
        .map_or_default(|it| it.value.to_string());
    let value = format!("leveret-{:08x}", crc32fast::hash(id.as_bytes())).into();
    let name = GlobalParameter { name: "cluster_name".into(), value };
    store.submit(Command::PutGlobalParameter(name)).await.map_err(|refusal| refusal.text)?;
    std::future::pending().await
}

/// Saves the link's footprint. Call before anything is declared.
async fn record(
    cx: &LinkContext,
    link: &FederationLink,
    upstream_cluster: &str,
    is_bound: bool,
) -> EndpointResult {
    let footprint =
        Footprint { link: link.clone(), upstream_cluster: upstream_cluster.to_owned(), is_bound };
    if Footprint::load(&cx.gateway.metadata_store.state(), link).as_ref() == Some(&footprint) {
        return Ok(());
    }
    cx.checkpoint.store(&cx.gateway, footprint.to_lock_value()).await
}

struct Follower<'a> {
    cx: &'a LinkContext,
    link: &'a FederationLink,
    control: Control<'a>,
    events: mpsc::UnboundedSender<SourceEvent>,
    queue: String,
    /// That of the exchange which receives new bindings.
    suffix: &'static str,
    /// The metadata that `bindings` reflects.
    state: Arc<State>,
    bindings: Bindings,
    /// The bindings that the upstream has refused, each with the reason.
    refused: BTreeMap<Key, String>,
}

impl<'a> Follower<'a> {
    fn new(
        cx: &'a LinkContext,
        link: &'a FederationLink,
        control: Control<'a>,
        events: mpsc::UnboundedSender<SourceEvent>,
    ) -> Self {
        let (state, mut bindings) = (cx.gateway.metadata_store.state(), Bindings::default());
        bindings.apply(
            state
                .bindings_from(link.vhost(), &link.name)
                .map(|it| (true, Arc::clone(it)))
                .collect(),
        );
        let (queue, refused) = (link.source_queue(), BTreeMap::new());
        Self { cx, link, control, events, queue, suffix: SUFFIXES[0], state, bindings, refused }
    }

    fn own_exchange(&self, suffix: &str) -> String {
        format!("{}{suffix}", self.queue)
    }

    /// Returns whether the queue has the arguments of the definition. One with others keeps its backlog.
    async fn declare_queue(&mut self) -> Result<bool, String> {
        let (queue, arguments) = (self.queue.clone(), self.link.upstream.queue_arguments.clone());
        let declare = QueueDeclare { queue, durable: true, arguments, ..QueueDeclare::default() };
        let Err(refused) = self.control.attempt(Operation::Queue(declare)).await? else {
            return Ok(true);
        };
        let found = self.control.find(Operation::find_queue(&self.queue)).await?;
        found.map(|_| false).ok_or_else(|| self.control.describe(&refused))
    }

    async fn find_exchanges(&mut self) -> Result<[bool; 2], String> {
        let mut exist = [false; 2];
        for (exists, suffix) in exist.iter_mut().zip(SUFFIXES) {
            *exists = self
                .control
                .find(Operation::find_exchange(&self.own_exchange(suffix)))
                .await?
                .is_some();
        }
        Ok(exist)
    }

    /// Replaces the exchanges that exist with one that has exactly the wanted bindings.
    async fn rebuild(&mut self, [has_a, has_b]: [bool; 2]) -> EndpointResult {
        let [a, b] = SUFFIXES;
        self.ensure_followed_exchange().await?;
        // A rebuild was interrupted, and either exchange may be the complete one.
        if has_a && has_b {
            self.switch(b, a).await?;
        }
        let (old, new) = if has_a { (a, b) } else { (b, a) };
        let mut declare = ExchangeDeclare {
            exchange: self.own_exchange(new),
            kind: ExchangeKind::FederationUpstream.to_string(),
            durable: true,
            auto_delete: true,
            internal: true,
            arguments: self.link.exchange_arguments(),
            ..ExchangeDeclare::default()
        };
        if self.control.attempt(Operation::Exchange(declare.clone())).await?.is_err() {
            // RabbitMQ has that type only with its plugin. The link then stops loops by itself.
            declare.kind = ExchangeKind::Fanout.to_string();
            self.control.perform(Operation::Exchange(declare)).await?;
        }
        self.switch(old, new).await?;
        record(self.cx, self.link, &self.control.cluster_name(), !self.lacks_bindings()).await
    }

    /// A key that AMQP cannot carry has never been bound.
    fn lacks_bindings(&self) -> bool {
        self.refused.keys().any(|(key, _)| u8::try_from(key.len()).is_ok())
    }

    /// Declares the upstream's exchange like the local one, if it is missing.
    async fn ensure_followed_exchange(&mut self) -> EndpointResult {
        let name = self.link.upstream_name();
        if self.control.find(Operation::find_exchange(name)).await?.is_none()
            && let Some(local) = self.state.exchange(self.link.vhost(), &self.link.name)
        {
            let declare = ExchangeDeclare {
                exchange: name.to_owned(),
                kind: local.kind.to_string(),
                durable: local.durable,
                auto_delete: local.auto_delete,
                arguments: local.arguments.clone(),
                ..ExchangeDeclare::default()
            };
            self.control.perform(Operation::Exchange(declare)).await?;
        }
        Ok(())
    }

    /// Gives the exchange with the suffix `new` all bindings, and then deletes the other.
    async fn switch(&mut self, old: &str, new: &'static str) -> EndpointResult {
        self.suffix = new;
        let to_queue = BindingRequest {
            channel: 0,
            source: self.own_exchange(new),
            destination: self.queue.clone(),
            to_queue: true,
            routing_key: String::new(),
            arguments: <_>::default(),
        };
        self.control.perform(Operation::Bind(to_queue)).await?;
        for binding in self.bindings.iter().cloned().collect::<Vec<_>>() {
            self.send(true, &binding).await?;
        }
        // The other exchange may have the bindings that were refused. Both feed the same queue.
        if self.lacks_bindings() {
            return Ok(());
        }
        self.control.perform(Operation::DeleteExchange(self.own_exchange(old))).await.map(drop)
    }

    /// Binds or unbinds. A refusal, such as by a topic permission, is reported and stops nothing else.
    async fn send(&mut self, is_added: bool, binding: &Binding) -> EndpointResult {
        let cluster = self.control.cluster_name();
        let Some(arguments) =
            upstream_arguments(self.link, &cluster, self.suffix, &binding.arguments)
        else {
            return Ok(());
        };
        let request = BindingRequest {
            channel: 0,
            source: self.link.upstream_name().to_owned(),
            destination: self.own_exchange(self.suffix),
            to_queue: false,
            routing_key: binding.routing_key.to_string(),
            arguments,
        };
        let outcome = match (request.routing_key.len() > usize::from(u8::MAX), is_added) {
            (true, _) => Err((code::PRECONDITION_FAILED, "it is longer than 255 bytes".to_owned())),
            (false, true) => self.control.attempt(Operation::Bind(request)).await?,
            (false, false) => self.control.attempt(Operation::Unbind(request)).await?,
        };
        let old = match outcome {
            Err(refused @ (code::NOT_FOUND, _)) => return Err(self.control.describe(&refused)),
            Err((_, text)) if is_added => self.refused.insert(key_of(binding), text),
            _ => self.refused.remove(&key_of(binding)),
        };
        if old.is_some() || !self.refused.is_empty() {
            let reason = self.refused.first_key_value().map(|((key, _), text)| {
                let count = self.refused.len();
                format!(
                    "the upstream refuses {count} binding(s), such as the key '{key:.80}': {text}"
                )
            });
            drop(self.events.send(SourceEvent::Impaired(reason)));
        }
        Ok(())
    }

    /// Runs until the connection fails.
    async fn follow(&mut self) -> EndpointResult {
        let store = &self.cx.gateway.metadata_store;
        let (mut changes, mut check_at, mut checked) =
            (store.subscribe(), Instant::now() + CHECK_INTERVAL, 0);
        changes.mark_changed();
        loop {
            tokio::select! {
                biased;
                error = self.control.closed() => return Err(error),
                () = sleep_until(check_at) => {
                    self.control.perform(Operation::find_exchange(&self.own_exchange(self.suffix))).await?;
                    let count = BINDINGS_PER_CHECK.min(self.bindings.len());
                    let due: Vec<_> = self.bindings.iter().cycle().skip(checked).take(count).cloned().collect();
                    checked = (checked + count) % self.bindings.len().max(1);
                    for binding in due {
                        self.send(true, &binding).await?;
                    }
                    check_at = Instant::now() + CHECK_INTERVAL;
                }
                _ = changes.changed() => {
                    let earlier = std::mem::replace(&mut self.state, store.state());
                    let local = self.state.binding_changes(&earlier, self.link.vhost(), &self.link.name);
                    drop(earlier);
                    for (is_added, binding) in self.bindings.apply(local) {
                        self.send(is_added, &binding).await?;
                    }
                    sleep(BATCH_DELAY).await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::federation::stamp::tests::link;

    #[test]
    fn a_queue_on_one_upstream_proves_nothing_about_another() {
        let to = |host: &str, name: &str| {
            let mut link = link("exchange", &json!({ "uri": format!("amqp://{host}") }));
            Arc::make_mut(&mut link.upstream).definition.name = name.into();
            link
        };
        let earlier =
            Footprint { link: to("x", "a"), upstream_cluster: "X".into(), is_bound: true };
        for (host, name, cluster, expected) in [
            ("x2", "a", "X", true),
            ("x", "b", "X", true),
            ("y", "a", "Y", false),
            ("y", "b", "X", false),
        ] {
            assert_eq!(precedes(&earlier, &to(host, name), cluster), expected, "{host} {name}");
        }
    }
}
