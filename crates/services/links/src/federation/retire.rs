//! Removes what an exchange link has declared on its upstream, once the link is no longer derived.
//!
//! The link first forwards its backlog, unless the user has deleted its upstream or its exchange.

use std::sync::Arc;
use std::time::Duration;

use admin_api::links::federation::{self, FederationLink, Footprint, SUFFIXES};
use admin_api::links::{EndpointUri, LinkProgress, LinkState, LinkStatus};
use client_api::request::QueueDeclare;
use metadata::command::Command;
use metadata::objects::Name;
use metadata::state::State;
use model::refusal::code;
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

const SETTLE_DELAY: Duration = Duration::from_secs(1);
const WAITING: &str =
    "its queue keeps its backlog until the exchange's other links have all their bindings";

/// The fate of the queue.
#[derive(Debug, PartialEq, Eq)]
enum Plan {
    /// The user wants it to stay.
    Leave,
    /// A current link may turn out to use it, or is not ready to replace it.
    Wait,
    Drain,
    Delete,
}

/// The current exchange links in the virtual host of `link`.
fn current<'a>(
    cx: &LinkContext,
    state: &'a State,
    link: &'a FederationLink,
) -> impl Iterator<Item = FederationLink> + use<'a> {
    federation::links(state, link.vhost(), &cx.host.cluster_name(state))
        .take_while(|it| it.kind == link.kind)
}

/// Whether the current definitions yield a link with the same queue and lock.
pub(super) fn is_derived(cx: &LinkContext, link: &FederationLink) -> bool {
    let state = cx.gateway.metadata_store.state();
    current(cx, &state, link).any(|it| it.has_same_purpose(link) && it.id() == link.id())
}

/// Whether two links would share a queue if their URIs led to one broker.
pub(super) fn are_namesakes(a: &FederationLink, b: &FederationLink) -> bool {
    a.uri().vhost == b.uri().vhost && a.source_queue() == b.source_queue()
}

/// `related` has the successor and the namesakes of `old`, each with whether it is bound.
fn plan(old: &FederationLink, has_both_ends: bool, related: &[(FederationLink, bool)]) -> Plan {
    let is_replaced = related.iter().any(|(link, _)| link.has_same_purpose(old));
    if !is_replaced && !old.upstream.cleans_up {
        Plan::Leave
    } else if related.iter().any(|(_, is_bound)| !is_bound) {
        Plan::Wait
    } else if has_both_ends {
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
    let state = store.state();
    let is_draining = match current_plan(cx, link, &state) {
        // The supervisor is about to start it again.
        _ if is_derived(cx, link) => return Ok(false),
        Plan::Leave => return Ok(true),
        Plan::Wait => return Err(WAITING.to_owned()),
        plan => plan == Plan::Drain,
    };
    let (uris, queue) = (&link.upstream.uris, link.source_queue());
    let namesakes: Vec<_> =
        current(cx, &state, link).filter(|it| are_namesakes(it, link)).collect();
    let is_own = Footprint::load(&state, link).is_some_and(|it| it.is_bound);
    drop(state);
    if link.uri().remote.is_none() && is_own && !is_draining && namesakes.is_empty() {
        return delete_locally(cx, link).await.map(|()| true);
    }
    let mut control = Control::open(cx, "source", &uris[attempt % uris.len()]).await?;
    for other in &namesakes {
        let uris = &other.upstream.uris;
        if is_same_broker(cx, &mut control, &uris[attempt % uris.len()]).await? {
            control.close().await;
            return Ok(true);
        }
    }
    // The consumer may be a cluster of the same name that has taken over, or a connection that is gone.
    if control.find(Operation::find_queue(&queue)).await?.is_some_and(|it| it.1 > 0) {
        control.close().await;
        return Err(format!("queue '{queue}' still has a consumer"));
    }
    for suffix in SUFFIXES {
        control.perform(Operation::DeleteExchange(format!("{queue}{suffix}"))).await?;
    }
    // Messages that were routed just now may not be counted yet.
    sleep(SETTLE_DELAY).await;
    let counts = control.find(Operation::find_queue(&queue)).await?;
    let (ready, _) = counts.unwrap_or_default();
    let is_done = !is_draining || ready == 0;
    if is_done {
        tracing::info!(vhost = %link.vhost(), link = %cx.definition, queue, messages = ready, "deleting the upstream queue");
        // A queue whose node is down is not found either, but cannot be deleted on a condition.
        let if_empty = is_draining && counts.is_none();
        control.perform(Operation::DeleteQueue { queue, if_empty }).await?;
    }
    control.close().await;
    if !is_done {
        if let Some(refusal) = link.refusal(&store.state()) {
            return Err(format!(
                "queue '{}' keeps its backlog until the link may run or its upstream is deleted: {refusal}",
                link.source_queue()
            ));
        }
        drain(cx, link, status).await;
    }
    Ok(is_done)
}

/// Whether `uri` leads to the broker of `control`. Names do not tell, because many keep the default.
async fn is_same_broker(
    cx: &LinkContext,
    control: &mut Control<'_>,
    uri: &EndpointUri,
) -> Result<bool, String> {
    let queue = format!("federation: probe {:032x}", rand::random::<u128>());
    let find = Operation::find_queue(&queue);
    control
        .perform(Operation::Queue(QueueDeclare { queue, exclusive: true, ..<_>::default() }))
        .await?;
    // Another node may learn of the queue a little later.
    sleep(SETTLE_DELAY).await;
    let mut other = Control::open(cx, "probe", uri).await?;
    let outcome = other.attempt(find).await?;
    other.close().await;
    Ok(!matches!(outcome, Err((code::NOT_FOUND, _))))
}

/// Needs no permission: the objects are the link's own, and must go even if its user has gone first.
async fn delete_locally(cx: &LinkContext, link: &FederationLink) -> Result<(), String> {
    let (vhost, queue) = (Name::from(&*link.uri().vhost), link.source_queue());
    // The exchanges are auto-delete.
    let delete = Command::DeleteQueue { vhost, name: queue.into(), id: None, term: None };
    cx.gateway.metadata_store.submit(delete).await.map(drop).map_err(|refusal| refusal.text)
}

fn current_plan(cx: &LinkContext, link: &FederationLink, state: &State) -> Plan {
    let is_gone = link.uri().remote.is_none() && state.vhost(&link.uri().vhost).is_none();
    if is_gone || Footprint::load(state, link).is_none() {
        return Plan::Leave;
    }
    let related =
        current(cx, state, link).filter(|it| it.has_same_purpose(link) || are_namesakes(it, link));
    let with_progress = |it: FederationLink| {
        let is_bound = Footprint::load(state, &it).is_some_and(|saved| saved.is_bound);
        (it, is_bound)
    };
    plan(link, link.has_both_ends(state), &related.map(with_progress).collect::<Vec<_>>())
}

/// Runs the link until its queue is empty, its upstream fails, or it may no longer drain.
async fn drain(cx: &Arc<LinkContext>, link: &FederationLink, status: &watch::Sender<LinkStatus>) {
    status.send_modify(|status| status.progress = LinkProgress::default());
    let stop = async {
        loop {
            sleep(GRACE_PERIOD / 2).await;
            let LinkProgress { state, backlog, pending, unforwardable_count, .. } =
                status.borrow().progress;
            let is_empty = (backlog, pending, unforwardable_count) == (Some(0), 0, 0);
            let metadata = cx.gateway.metadata_store.state();
            let may_drain = current_plan(cx, link, &metadata) == Plan::Drain
                && link.refusal(&metadata).is_none();
            if is_empty || state == LinkState::Terminated || !may_drain {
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
        let mut renamed = old.clone();
        Arc::make_mut(&mut renamed.upstream).definition.name = "other".into();
        let kept =
            link("exchange", &json!({"uri": "amqp://old", "resource-cleanup-mode": "never"}));
        for (old, has_both_ends, related, expected) in [
            (&old, true, Some((&moved, false)), Plan::Wait),
            (&old, true, Some((&moved, true)), Plan::Drain),
            (&old, false, Some((&renamed, false)), Plan::Wait),
            (&old, false, Some((&renamed, true)), Plan::Delete),
            (&old, true, None, Plan::Drain),
            (&old, false, None, Plan::Delete),
            (&kept, true, Some((&moved, true)), Plan::Drain),
            (&kept, true, None, Plan::Leave),
            (&kept, false, None, Plan::Leave),
        ] {
            let related = related.map(|(link, is_bound)| (link.clone(), is_bound));
            assert_eq!(plan(old, has_both_ends, related.as_slice()), expected);
        }
    }
}
