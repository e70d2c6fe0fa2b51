//! `/loss`: previews of the requests that remove messages, and the check that a request removes
//! only what its preview has shown.
//!
//! A preview has its own path, because a node that does not know a parameter would ignore it and
//! remove the messages. Nodes store nothing about a preview, so any node can check its token.
//!
//! A token is `QUEUE-START-MARK-MESSAGES`. The first two numbers identify the queue of a request
//! that concerns only one, and are the whole token of a message listing. The mark changes when
//! messages arrive.

use std::cmp::Reverse;

use admin_api::body::loss::{Loss, QueueLoss};
use admin_api::links::{ExchangeQueue, LinkSpec, SHOVEL};
use admin_api::stats_query::StatsQuery;
use admin_api::view::queue::{QueueState, QueueStats};
use metadata::command::Command;
use metadata::federation::UPSTREAM;
use metadata::limits::Limits;
use metadata::objects::queue::Queue;
use metadata::state::State;
use serde_json::Value;

use super::context::RequestContext;
use super::policies::dry_run;
use super::{definitions, deletion, exchanges, federation, groups, policies, queues};
use crate::clock::now_ms;
use crate::http::error::{ApiError, ApiResult};

/// Precedes the path of a request to make it a preview.
pub(super) const PREFIX: &str = "/loss";
const MAX_QUEUES: usize = 100;

/// The ways in which a request can remove messages.
#[derive(Debug, Clone, Copy)]
pub(super) enum Removal {
    Purge,
    Messages,
    Parked,
    Queue,
    /// The pending and due messages of a delayed exchange.
    Exchange,
    /// The queue of a shovel from an exchange. Also as a parameter.
    Shovel,
    Vhost,
    /// The settings of one queue.
    Settings,
    SetPolicy,
    DeletePolicy,
    /// Also as a parameter.
    SetOperatorPolicy,
    DeleteOperatorPolicy,
    Import,
}

/// What a request would remove.
#[derive(Default)]
struct Assessment {
    /// See [`identify`]. Zeros if the request can concern several queues.
    identity: [u64; 2],
    mark: u64,
    queues: Vec<QueueLoss>,
}

/// Returns the loss of a request.
///
/// # Errors
/// Returns 412 if it exceeds the loss that the parameter `shown` stands for.
pub(super) async fn check(cx: &RequestContext, removal: Removal) -> ApiResult<Loss> {
    let shown = shown(cx)?;
    let Assessment { identity, mark, mut queues } = assess(cx, removal).await?;
    check_identity(&shown, identity)?;
    queues.retain(|queue| queue.messages > 0 || queue.may_lose_more);
    let (messages, queue_count) = (queues.iter().map(|queue| queue.messages).sum(), queues.len());
    if let [_, _, shown_mark, shown_messages] = shown[..]
        && (mark != shown_mark || messages > shown_messages)
        && queue_count > 0
        && !cx.query.is_true("allow-more")
    {
        let reason = "nothing was done, because the messages have changed since they were counted";
        return Err(ApiError::precondition_failed(format!("{reason}; check the new count")));
    }
    queues.sort_by_key(|queue| Reverse((queue.may_lose_more, queue.messages)));
    queues.truncate(MAX_QUEUES);
    let token = format!("{}-{}-{mark}-{messages}", identity[0], identity[1]);
    Ok(Loss { messages, queue_count, queues, token })
}

/// The token for a listing of the messages of `queue`. Get it before reading them.
pub(super) async fn listing_token(cx: &RequestContext, queue: &Queue) -> String {
    identify(cx, queue).await.map(|number| number.to_string()).join("-")
}

/// Fails with 412 if the message IDs of the listing in `shown` no longer apply to `queue`.
pub(super) async fn check_listing(cx: &RequestContext, queue: &Queue) -> ApiResult<()> {
    let shown = shown(cx)?;
    if shown.is_empty() { Ok(()) } else { check_identity(&shown, identify(cx, queue).await) }
}

/// The mark of `shown`, which for a message group is the highest ID that was counted.
pub(super) fn shown_mark(cx: &RequestContext) -> ApiResult<Option<u64>> {
    Ok(shown(cx)?.get(2).copied())
}

/// The numbers of the token in `shown`; empty without that parameter.
fn shown(cx: &RequestContext) -> ApiResult<Vec<u64>> {
    let Some(token) = cx.query.get("shown") else { return Ok(Vec::new()) };
    let numbers: Option<Vec<u64>> = token.split('-').map(|part| part.parse().ok()).collect();
    numbers
        .filter(|numbers| matches!(numbers.len(), 2 | 4))
        .ok_or_else(|| ApiError::bad_request("shown must be the token of a preview or a listing"))
}

fn check_identity(shown: &[u64], identity: [u64; 2]) -> ApiResult<()> {
    if shown.is_empty() || shown.starts_with(&identity) {
        return Ok(());
    }
    Err(ApiError::precondition_failed(
        "nothing was done, because the queue has been declared again or restarted since it was \
         shown; check its current messages",
    ))
}

/// The scope in which message IDs are unique: the ID of the queue and, because one without a Raft group
/// can reuse the IDs of transient messages, the time at which a node began to serve it.
async fn identify(cx: &RequestContext, queue: &Queue) -> [u64; 2] {
    if queue.has_raft_group() {
        return [queue.id.0, 0];
    }
    let all = cx.cluster_stats(stats_query(&[queue])).await.queues;
    [queue.id.0, all.get(&queue.id).map_or(0, |info| info.stats.counters_id)]
}

fn stats_query(queues: &[&Queue]) -> StatsQuery {
    let only_queues = Some(queues.iter().map(|queue| queue.id.0).collect());
    StatsQuery { only_queues, head_timestamps: false, ..StatsQuery::QUEUES }
}

async fn assess(cx: &RequestContext, removal: Removal) -> ApiResult<Assessment> {
    let [vhost, name] = ["vhost", "name"].map(|key| cx.param(key).unwrap_or_default());
    let value = cx.param("component").and(cx.body.get("value")).and_then(Value::as_object);
    let policy = || policies::requested(cx, value.unwrap_or(&cx.body));
    let commands = match removal {
        Removal::Shovel => return Ok(of_shovel(cx, vhost, name).await),
        Removal::DeleteOperatorPolicy if cx.param("component") == Some(SHOVEL) => {
            return Ok(of_shovel(cx, vhost, name).await);
        }
        Removal::DeleteOperatorPolicy if cx.param("component") == Some(UPSTREAM) => {
            let (component, vhost, name) = (UPSTREAM.into(), vhost.into(), name.into());
            vec![Command::DeleteParameter { component, vhost, name }]
        }
        _ if cx.param("component").is_some_and(|it| it != "operator_policy") => Vec::new(),
        Removal::Purge if !deletion::is_partial_purge(cx, queues::find(cx, vhost, name)?) => {
            let queue = queues::find(cx, vhost, name)?;
            queues::require_destructive_reads(queue, "queue.purge")?;
            return Ok(of_queue(cx, queue, |stats| stats.messages() - stats.unsettled).await);
        }
        Removal::Queue => {
            let removed =
                if cx.query.is_true("if-empty") { |_: &_| 0 } else { QueueStats::messages };
            return Ok(of_queue(cx, queues::find(cx, vhost, name)?, removed).await);
        }
        Removal::Exchange => {
            let exchange = exchanges::find(cx, vhost, cx.params::<2>()[1])?;
            match cx.state.delay_queue(vhost, &exchange.name) {
                Some(queue) => return Ok(of_queue(cx, queue, QueueStats::messages).await),
                None => Vec::new(),
            }
        }
        Removal::Messages | Removal::Purge => {
            let queue = deletion::find_queue(cx).await?;
            let identity = identify(cx, &queue).await;
            let (count, mark) = deletion::count(cx, &queue, removal).await?;
            return Ok(Assessment { identity, mark, queues: vec![describe(&queue, count, false)] });
        }
        Removal::Parked => {
            let queue = groups::find_usable(cx, "skipping parked messages").await?;
            let seqs = groups::parked::skipped(cx, &queue).await?;
            let mark = seqs.iter().map(|seq| seq.0).fold(0, mix);
            let queues = vec![describe(&queue, seqs.len() as u64, false)];
            return Ok(Assessment { identity: identify(cx, &queue).await, mark, queues });
        }
        Removal::Vhost => {
            cx.require_vhost_exists(vhost)?;
            let all = cx.state.queues(vhost).map(AsRef::as_ref).collect();
            return Ok(count(cx, all, |_, stats| exactly(stats.map(QueueStats::messages))).await);
        }
        Removal::Settings => vec![queues::settings::requested(cx).await?],
        Removal::SetPolicy => vec![Command::PutPolicy(policy()?)],
        Removal::DeletePolicy => {
            vec![Command::DeletePolicy { vhost: vhost.into(), name: name.into() }]
        }
        Removal::SetOperatorPolicy => vec![Command::PutOperatorPolicy(policy()?)],
        Removal::DeleteOperatorPolicy => {
            vec![Command::DeleteOperatorPolicy { vhost: vhost.into(), name: name.into() }]
        }
        Removal::Import => definitions::planned_policies(cx)?,
    };
    let mut after = State::clone(&cx.state);
    for command in commands {
        match cx.node.dry_run(&mut after, command, Limits::Import) {
            // An import may skip the policy, or create its virtual host first.
            Err(refusal) if !matches!(removal, Removal::Import) => return Err(refusal.into()),
            _ => tokio::task::coop::consume_budget().await,
        }
    }
    let mut assessment = of_settings(cx, &after).await;
    assessment.queues.extend(federation::loss(cx, &after).await);
    Ok(assessment)
}

async fn of_queue(cx: &RequestContext, queue: &Queue, loss: fn(&QueueStats) -> u64) -> Assessment {
    // No message IDs are involved, so a restart of the queue does not matter.
    let identity = [queue.id.0, 0];
    Assessment { identity, ..count(cx, vec![queue], |_, stats| exactly(stats.map(loss))).await }
}

async fn of_shovel(cx: &RequestContext, vhost: &str, name: &str) -> Assessment {
    let shovel = cx.state.parameter(SHOVEL, vhost, name);
    let saved = shovel.and_then(|shovel| ExchangeQueue::load(&cx.state, shovel));
    let Some(ExchangeQueue { name, shovel }) = saved else { return Assessment::default() };
    let spec = LinkSpec::of_shovel(&shovel.name, &shovel.value["definition"]);
    let Ok(uri) = spec.map(|mut spec| spec.source.uris.remove(0)) else { return <_>::default() };
    // The URI may name a virtual host whose queues the user must not count.
    if uri.remote.is_some() || !cx.can_view_vhost(&uri.vhost) {
        let unknown = QueueLoss { vhost: uri.vhost, name, messages: 0, may_lose_more: true };
        return Assessment { queues: vec![unknown], ..Assessment::default() };
    }
    let queues = cx.state.queue(&uri.vhost, &name).map(AsRef::as_ref).into_iter().collect();
    count(cx, queues, |_, stats| exactly(stats.map(QueueStats::messages))).await
}

fn exactly(messages: Option<u64>) -> (u64, bool) {
    (messages.unwrap_or(0), messages.is_none())
}

async fn of_settings(cx: &RequestContext, after: &State) -> Assessment {
    let loss = |queue: &Queue, stats: Option<&QueueStats>| {
        let new = after.effective_queue(after.queue_by_id(queue.id).map_or(queue, AsRef::as_ref));
        dry_run::loss(&cx.state.effective_queue(queue), &new, stats, now_ms())
    };
    let mut queues: Vec<&Queue> = cx.state.all_queues().map(AsRef::as_ref).collect();
    // Only a queue that would be at risk if it were unavailable needs its statistics.
    queues.retain(|it| cx.param("vhost").is_none_or(|name| *name == *it.vhost) && loss(it, None).1);
    count(cx, queues, loss).await
}

/// Applies `loss` to current statistics, which an unavailable queue lacks. It returns the number of
/// messages, and whether more may be lost.
async fn count(
    cx: &RequestContext,
    queues: Vec<&Queue>,
    loss: impl Fn(&Queue, Option<&QueueStats>) -> (u64, bool),
) -> Assessment {
    let mut assessment = Assessment::default();
    if queues.is_empty() {
        return assessment;
    }
    let all = cx.cluster_stats(stats_query(&queues)).await.queues;
    for queue in queues {
        let info = all.get(&queue.id).filter(|info| info.has_stats);
        let stats = info.map(|info| &info.stats).filter(|it| it.state == QueueState::Running);
        let (messages, may_lose_more) = loss(queue, stats);
        if messages > 0 || may_lose_more {
            assessment.queues.push(describe(queue, messages, may_lose_more));
            // An equal count can hide arrivals that have replaced consumed messages.
            let entered = stats.and_then(|it| it.balance.as_ref()).map_or(0, |it| it.entered);
            let parts = [queue.id.0, entered, may_lose_more.into()];
            assessment.mark = parts.into_iter().fold(assessment.mark, mix);
        }
    }
    assessment
}

/// Adds `part` to a mark. Every version must compute the same result.
pub(super) fn mix(mark: u64, part: u64) -> u64 {
    (mark ^ part).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn describe(queue: &Queue, messages: u64, may_lose_more: bool) -> QueueLoss {
    let (vhost, name) = (queue.vhost.to_string(), queue.name.to_string());
    QueueLoss { vhost, name, messages, may_lose_more }
}
