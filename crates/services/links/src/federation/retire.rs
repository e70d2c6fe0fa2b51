//! Removes what an exchange link has declared on its upstream, once the link is no longer derived.
//!
//! A link that was removed gives up its backlog. One that an edit has replaced forwards it first.

use std::sync::Arc;
use std::time::Duration;

use admin_api::links::federation::{self, FederationLink, Footprint, SUFFIXES};
use admin_api::links::{LinkProgress, LinkState, LinkStatus};
use metadata::command::Command;
use metadata::state::State;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::context::LinkContext;
use crate::control::{Control, Operation};
use crate::task;

/// Tools that change a definition by deleting and creating it must not lose the backlog. The wait is
/// also the minimum between two attempts.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
const MAX_RETRY_DELAY: Duration = Duration::from_mins(1);
/// How long an upstream may be unreachable before its queue is left to its operator.
const MAX_OUTAGE: Duration = Duration::from_hours(7 * 24);

/// The fate of the queue.
#[derive(Debug, PartialEq, Eq)]
enum Plan {
    /// A current link uses it, or the user wants it to stay.
    Leave,
    /// A current link may turn out to use it.
    Wait,
    Drain,
    Delete,
}

/// Whether the current definitions yield a link with the same queue and lock.
pub(super) fn is_derived(cx: &LinkContext, link: &FederationLink) -> bool {
    let state = cx.gateway.metadata_store.state();
    let current = federation::links(&state, link.vhost(), &cx.host.cluster_name(&state));
    current.iter().any(|it| it.has_same_purpose(link) && it.id() == link.id())
}

/// `current` has the links of the virtual host, each with the name of its upstream cluster if known.
fn plan(old: &Footprint, current: &[(FederationLink, Option<String>)]) -> Plan {
    let place = |link: &FederationLink| (link.kind, link.uri().vhost.clone(), link.source_queue());
    let namesakes = || current.iter().filter(|(link, _)| place(link) == place(&old.link));
    if !old.link.upstream.cleans_up
        || namesakes().any(|(_, cluster)| cluster.as_ref() == Some(&old.upstream_cluster))
    {
        Plan::Leave
    } else if namesakes().any(|(_, cluster)| cluster.is_none()) {
        Plan::Wait
    } else if current.iter().any(|(link, _)| link.has_same_purpose(&old.link)) {
        Plan::Drain
    } else {
        Plan::Delete
    }
}

/// Cleans up, and then clears the link's footprint.
pub(crate) async fn retire(
    cx: &Arc<LinkContext>,
    link: &FederationLink,
    status: &watch::Sender<LinkStatus>,
) {
    let (mut reached_at, mut has_warned) = (Instant::now(), false);
    for attempt in 0.. {
        sleep((reached_at.elapsed() / 10).clamp(GRACE_PERIOD, MAX_RETRY_DELAY)).await;
        match Box::pin(try_retire(cx, link, attempt, status)).await {
            Ok(true) => break,
            Ok(false) => reached_at = Instant::now(),
            Err(error) => {
                let is_final = reached_at.elapsed() >= MAX_OUTAGE;
                if is_final || !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(
                        vhost = %link.vhost(), link = %cx.definition, queue = link.source_queue(), error,
                        retries = !is_final, "failed to delete the upstream queue of a removed link"
                    );
                }
                if is_final {
                    break;
                }
                let (state, reason) = (LinkState::Terminated, Some(error));
                status.send_modify(|it| {
                    it.progress = LinkProgress { state, reason, ..<_>::default() }
                });
            }
        }
    }
    // After a failure, the supervisor starts again for as long as the footprint exists.
    drop(cx.checkpoint.store(&cx.gateway, String::new()).await);
}

/// Returns whether nothing remains to be done.
async fn try_retire(
    cx: &Arc<LinkContext>,
    link: &FederationLink,
    attempt: usize,
    status: &watch::Sender<LinkStatus>,
) -> Result<bool, String> {
    let store = &cx.gateway.metadata_store;
    store.submit(Command::barrier()).await.map_err(|refusal| refusal.text)?;
    let is_draining = match current_plan(cx, link, &store.state())? {
        // The supervisor is about to start it again.
        _ if is_derived(cx, link) => return Ok(false),
        Plan::Leave => return Ok(true),
        Plan::Wait => return Ok(false),
        plan => plan == Plan::Drain,
    };
    let (uris, queue) = (&link.upstream.uris, link.source_queue());
    let mut control = Control::open(cx, "source", &uris[attempt % uris.len()]).await?;
    // The consumer may be a cluster of the same name that has taken over, or a connection that is gone.
    let (ready, consumers) = control.find(Operation::find_queue(&queue)).await?.unwrap_or_default();
    if consumers > 0 {
        control.close().await;
        return Err(format!("queue '{queue}' still has a consumer"));
    }
    let mut was_bound = false;
    for exchange in SUFFIXES.map(|suffix| format!("{queue}{suffix}")) {
        was_bound |= control.find(Operation::find_exchange(&exchange)).await?.is_some();
        control.perform(Operation::DeleteExchange(exchange)).await?;
    }
    // Messages that were routed just now may not be counted yet.
    let is_done = !is_draining || (ready == 0 && !was_bound);
    if is_done {
        control.perform(Operation::DeleteQueue(queue)).await?;
    }
    control.close().await;
    if ready > 0 && is_draining {
        drain(cx, link, status).await;
    }
    Ok(is_done)
}

fn current_plan(cx: &LinkContext, link: &FederationLink, state: &State) -> Result<Plan, String> {
    let is_gone = link.uri().remote.is_none() && state.vhost(&link.uri().vhost).is_none();
    let Some(old) = Footprint::load(state, link).filter(|_| !is_gone) else {
        return Ok(Plan::Leave);
    };
    let with_cluster = |it: FederationLink| {
        let cluster = Footprint::load(state, &it).map(|saved| saved.upstream_cluster);
        (it, cluster)
    };
    let current = federation::links(state, link.vhost(), &cx.host.cluster_name(state));
    let exchanges = current.into_iter().take_while(|it| it.kind == link.kind);
    match plan(&old, &exchanges.map(with_cluster).collect::<Vec<_>>()) {
        Plan::Drain if let Some(refusal) = link.refusal(state) => Err(refusal),
        plan => Ok(plan),
    }
}

/// Runs the link until its queue is empty, its upstream fails, or its successor is removed too.
async fn drain(cx: &Arc<LinkContext>, link: &FederationLink, status: &watch::Sender<LinkStatus>) {
    status.send_modify(|status| status.progress = LinkProgress::default());
    let stop = async {
        loop {
            sleep(GRACE_PERIOD / 2).await;
            let LinkProgress { state, backlog, pending, unforwardable_count, .. } =
                status.borrow().progress;
            let is_empty = (backlog, pending, unforwardable_count) == (Some(0), 0, 0);
            let plan = current_plan(cx, link, &cx.gateway.metadata_store.state());
            if is_empty || state == LinkState::Terminated || plan != Ok(Plan::Drain) {
                return;
            }
        }
    };
    task::run(Arc::clone(cx), status.clone(), watch::Sender::default(), stop).await;
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::federation::stamp::tests::link;

    #[test]
    fn a_queue_is_deleted_only_if_no_link_can_need_its_messages() {
        let old = link("exchange", &json!({"uri": "amqp://old"}));
        let moved = link("exchange", &json!({"uri": "amqp://new"}));
        let redirected = link("exchange", &json!({"uri": "amqp://old", "exchange": "y"}));
        let mut renamed = old.clone();
        Arc::make_mut(&mut renamed.upstream).definition.name = "other".into();
        let footprint =
            |link: &FederationLink| Footprint { link: link.clone(), upstream_cluster: "a".into() };
        for (current, cluster, expected) in [
            (&moved, None, Plan::Wait),
            (&moved, Some("a"), Plan::Leave),
            (&moved, Some("b"), Plan::Drain),
            (&redirected, None, Plan::Drain),
            (&renamed, None, Plan::Wait),
            (&renamed, Some("a"), Plan::Leave),
            (&renamed, Some("b"), Plan::Delete),
        ] {
            assert_eq!(
                plan(&footprint(&old), &[(current.clone(), cluster.map(Into::into))]),
                expected
            );
        }
        assert_eq!(plan(&footprint(&old), &[]), Plan::Delete);
        let kept =
            link("exchange", &json!({"uri": "amqp://old", "resource-cleanup-mode": "never"}));
        assert_eq!(plan(&footprint(&kept), &[]), Plan::Leave);
    }
}
