//! Derives the links of federation from the metadata.
//!
//! ```text
//!  exchange or queue ── policy ──► upstream, set or pattern ──► one FederationLink for each upstream
//! ```

#[cfg(test)]
mod tests;
mod upstream;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use amq_protocol_types::{AMQPValue, FieldTable};
use metadata::federation::{self, Federated, PURPOSE, UPSTREAM, UPSTREAM_SET};
use metadata::objects::Name;
use metadata::objects::lock::Lock;
use metadata::objects::policy::Policy;
use metadata::pattern::Matcher;
use metadata::routes::federation::{
    DOWNSTREAM_NAME_KEY, DOWNSTREAM_VHOST_KEY, HopFilter, MAX_HOPS_KEY,
};
use metadata::state::State;
use serde::{Deserialize, Serialize};
use serde_json::{Map, json};
use sha2::{Digest as _, Sha256};
use utoipa::ToSchema;

pub use self::upstream::{Upstream, UpstreamDefinition, check_set};
use super::eligibility::shovels;
use super::{
    DeleteAfter, DestinationSpec, EndpointUri, LinkSpec, Origin, QueueTarget, SourceSpec, Target,
};

/// The start of the ID of a link's lock.
pub const LOCK_PREFIX: &str = "federation/";
/// A link alternates between two exchanges, whose names are that of its queue with one of these.
pub const SUFFIXES: [&str; 2] = [" A", " B"];

/// The kind of object that follows an upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum FederationKind {
    Exchange,
    Queue,
}

/// One exchange or queue that follows one upstream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FederationLink {
    pub kind: FederationKind,
    /// The local exchange or queue, in the virtual host of the upstream's definition.
    pub name: Name,
    pub upstream: Arc<Upstream>,
    /// The name of this cluster.
    pub cluster_name: Name,
    /// The policymaker whose policy selects the upstream, if another user has set that.
    #[serde(skip)]
    pub borrower: Option<Name>,
}

impl FederationLink {
    pub fn vhost(&self) -> &Name {
        &self.upstream.definition.vhost
    }

    /// The first URI. All have the same virtual host.
    pub fn uri(&self) -> &EndpointUri {
        &self.upstream.uris[0]
    }

    /// The exchange or queue that the link follows.
    pub fn upstream_name(&self) -> &str {
        let name = match self.kind {
            FederationKind::Exchange => &self.upstream.exchange,
            FederationKind::Queue => &self.upstream.queue,
        };
        name.as_deref().unwrap_or(&self.name)
    }

    /// The upstream queue from which the link consumes. It has RabbitMQ's name, so that a cluster can take
    /// over the backlog of one with the same name.
    pub fn source_queue(&self) -> String {
        let (Self { name, cluster_name, .. }, vhost) = (self, self.vhost());
        let remote = self.upstream_name();
        let place = match (self.kind, **vhost == *self.uri().vhost) {
            (FederationKind::Queue, _) => return remote.to_owned(),
            (_, true) if **name == *remote => String::new(),
            (_, true) => format!(":{name}"),
            (_, false) => format!(":{vhost}:{name}"),
        };
        format!("federation: {remote} -> {cluster_name}{place}")
    }

    /// Changes whenever the link may consume from another queue, so that each queue has its own lock and
    /// [`Footprint`]. The hash is cryptographic, so that a user cannot block a link of another.
    pub fn id(&self) -> String {
        let addresses: BTreeSet<_> = self.upstream.uris.iter().map(ToString::to_string).collect();
        let upstream = &self.upstream.definition.name;
        let identity =
            json!([self.vhost(), self.kind, self.name, upstream, self.source_queue(), addresses]);
        hex::encode(&Sha256::digest(identity.to_string())[..12])
    }

    pub fn lock_id(&self) -> Name {
        format!("{LOCK_PREFIX}{}", self.id()).into()
    }

    /// Whether both connect the same object to the same upstream, before and after an edit.
    pub fn has_same_purpose(&self, other: &Self) -> bool {
        (self.kind, self.vhost(), &self.name) == (other.kind, other.vhost(), &other.name)
            && self.upstream.definition.name == other.upstream.definition.name
    }

    /// The arguments of the link's exchanges on the upstream, by which they prevent loops.
    pub fn exchange_arguments(&self) -> FieldTable {
        let text = |text: &str| AMQPValue::LongString(text.into());
        FieldTable::from(BTreeMap::from([
            (MAX_HOPS_KEY.into(), i64::from(self.upstream.max_hops).into()),
            (DOWNSTREAM_NAME_KEY.into(), text(&self.cluster_name)),
            (DOWNSTREAM_VHOST_KEY.into(), text(self.vhost())),
            (PURPOSE.0.into(), text(PURPOSE.1)),
        ]))
    }

    /// A queue that the upstream lacks is declared like the local one in `state`.
    pub fn spec(&self, state: &State) -> LinkSpec {
        let (upstream, name) = (&self.upstream, self.name.to_string());
        let is_queue = self.kind == FederationKind::Queue;
        let (mut consumer_arguments, mut arguments) = (FieldTable::default(), None);
        let target = if is_queue {
            // The upstream's own consumers come first.
            consumer_arguments.insert("x-priority".into(), AMQPValue::LongLongInt(-1));
            arguments = state.queue(self.vhost(), &name).map(|queue| queue.arguments.clone());
            Target::Queue { queue: QueueTarget { name, arguments: None }, keeps_route: false }
        } else {
            Target::Exchange { name: Some(name), routing_key: None }
        };
        let source = SourceSpec {
            uris: upstream.uris.clone(),
            origin: Origin::Queue(QueueTarget { name: self.source_queue(), arguments }),
            prefetch: upstream.prefetch,
            delivery_limit: upstream.delivery_limit,
            may_be_auto_delete: is_queue,
            keeps_messages: false,
            may_be_stream: false,
            reports_backlog: true,
            consumer_tag: upstream.consumer_tag.clone(),
            consumer_arguments,
            delete_after: DeleteAfter::Never,
            delete_after_duration: None,
        };
        let destination = DestinationSpec {
            uris: vec![EndpointUri {
                vhost: self.vhost().to_string(),
                credentials: None,
                remote: None,
            }],
            target,
            // A binding can be removed while its messages are on their way.
            is_mandatory: is_queue,
            trusts_user_id: upstream.trusts_user_id,
            add_forward_headers: false,
            add_timestamp_header: false,
            publish_properties: Map::new(),
        };
        LinkSpec {
            source,
            destination,
            reconnect_delay: Some(upstream.reconnect_delay),
            is_on_demand: is_queue,
            hop_filter: (!is_queue).then(|| HopFilter::new(&self.exchange_arguments())),
        }
    }

    /// Whether the exchange and the upstream of an exchange link exist. Only deleting one of them
    /// discards its backlog.
    pub fn has_both_ends(&self, state: &State) -> bool {
        state.exchange(self.vhost(), &self.name).is_some()
            && state.parameter(UPSTREAM, self.vhost(), &self.upstream.definition.name).is_some()
    }

    /// Returns why the link must not run.
    pub fn refusal(&self, state: &State) -> Option<String> {
        let is_same_vhost = self.uri().remote.is_none() && *self.uri().vhost == **self.vhost();
        if is_same_vhost && *self.upstream_name() == *self.name {
            return Some(format!(
                "the {} is its own upstream; narrow the policy's pattern",
                self.kind
            ));
        }
        if self.kind == FederationKind::Exchange
            && self.source_queue().len() + SUFFIXES[0].len() > usize::from(u8::MAX)
        {
            let advice = "shorten the name of the exchange, the vhost or the cluster";
            return Some(format!("the name of its upstream queue exceeds 253 bytes; {advice}"));
        }
        let borrowed = self.borrower.as_ref().map(|user| self.upstream.borrowing_refusal(user));
        borrowed.or_else(|| self.upstream.owner_refusal(state))
    }
}

/// A link that may have declared a queue on its upstream. It is saved as the value of the link's lock,
/// which outlives the definition, so that any node can clean up afterwards.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Footprint {
    /// Contains credentials.
    pub link: FederationLink,
    /// The name by which the upstream is recognised under another address.
    pub upstream_cluster: String,
    /// Whether the queue has received all bindings, so that a predecessor can give up its own.
    pub is_bound: bool,
}

impl Footprint {
    pub fn from_lock(lock: &Lock) -> Option<Self> {
        serde_json::from_str(lock.value.as_ref().filter(|_| lock.id.starts_with(LOCK_PREFIX))?).ok()
    }

    pub fn load(state: &State, link: &FederationLink) -> Option<Self> {
        Self::from_lock(state.lock(&link.lock_id())?)
    }

    pub fn to_lock_value(&self) -> String {
        json!(self).to_string()
    }
}

/// Whether `vhost` has an upstream. Otherwise it has no links.
pub fn has_upstreams(state: &State, vhost: &str) -> bool {
    state.parameters(vhost).any(|parameter| &*parameter.component == UPSTREAM)
}

/// The links of `vhost`, those of exchanges first.
pub fn links<'a>(
    state: &'a State,
    vhost: &'a str,
    cluster_name: &str,
) -> impl Iterator<Item = FederationLink> + use<'a> {
    let (cluster_name, mut by_policy) = (Name::from(cluster_name), BTreeMap::new());
    let objects = has_upstreams(state, vhost).then(|| state.federated(vhost));
    objects.into_iter().flatten().flat_map(move |(object, policy)| {
        let (kind, name) = match object {
            Federated::Exchange(exchange) => (FederationKind::Exchange, &exchange.name),
            Federated::Queue(queue) => (FederationKind::Queue, &queue.name),
        };
        let upstreams = by_policy.entry(&policy.name).or_insert_with(|| upstreams(state, policy));
        let links = upstreams.iter().map(|upstream| FederationLink {
            kind,
            name: Name::clone(name),
            upstream: Arc::clone(upstream),
            cluster_name: Name::clone(&cluster_name),
            borrower: policy.owner.clone().filter(|user| !upstream.belongs_to(user)),
        });
        links.collect::<Vec<_>>()
    })
}

/// The [`links`] of `vhost`, each with the reason if it must not run. They share `limit` with shovels.
pub fn assess<'a>(
    state: &'a State,
    vhost: &'a str,
    cluster_name: &str,
    limit: Option<u64>,
) -> impl Iterator<Item = (FederationLink, Option<String>)> + use<'a> {
    let numbers = shovels(state, vhost).count() as u64..;
    links(state, vhost, cluster_name).zip(numbers).map(move |(link, number)| {
        let refusal = match limit {
            Some(limit) if number >= limit => Some(format!(
                "the vhost has more than {limit} shovels and links; raise limits.shovels_per_vhost"
            )),
            _ => link.refusal(state),
        };
        (link, refusal)
    })
}

/// The upstreams that `policy` selects. As in RabbitMQ, a name that is not defined selects none.
pub fn upstreams(state: &State, policy: &Policy) -> Vec<Arc<Upstream>> {
    let vhost = &*policy.vhost;
    let all = state.parameters(vhost).filter(|parameter| &*parameter.component == UPSTREAM);
    let all = all.map(|parameter| UpstreamDefinition::of(parameter));
    let selected: Vec<UpstreamDefinition> = match federation::selection(&policy.definition) {
        None => Vec::new(),
        Some((UPSTREAM, name)) => all.filter(|it| *it.name == *name).collect(),
        Some((UPSTREAM_SET, "all")) => all.collect(),
        Some((UPSTREAM_SET, name)) => {
            let set = state.parameter(UPSTREAM_SET, vhost, name);
            let members = set.and_then(|set| set.value["definition"].as_array());
            let resolve = |member: &serde_json::Value| {
                let upstream = state.parameter(UPSTREAM, vhost, member["upstream"].as_str()?)?;
                Some(UpstreamDefinition::of(upstream).overridden_by(member))
            };
            members.into_iter().flatten().filter_map(resolve).collect()
        }
        Some((_, pattern)) => {
            let pattern = Matcher::pattern(pattern).ok();
            all.filter(|it| pattern.as_ref().is_some_and(|pattern| pattern.matches(&it.name)))
                .collect()
        }
    };
    selected.into_iter().filter_map(|it| Upstream::try_from(it).ok()).map(Arc::new).collect()
}
