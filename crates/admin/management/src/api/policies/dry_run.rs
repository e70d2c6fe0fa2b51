//! `/dry-run/policies` and `/dry-run/operator-policies`: sets a policy in a copy of the metadata.

use std::cmp::Reverse;

use admin_api::body::definitions::PolicySettings;
use admin_api::stats_query::StatsQuery;
use admin_api::view::queue::{QueueState, QueueStats};
use metadata::command::Command;
use metadata::effective::QueueSettings;
use metadata::limits::Limits;
use metadata::state::State;
use model::settings::{DeadLetterFallback, Overflow};
use serde::Serialize;
use utoipa::ToSchema;

use crate::api::context::RequestContext;
use crate::api::queues::settings::overruled_policy_keys;
use crate::api::scheduling;
use crate::clock::now_ms;
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

const MAX_OBJECTS: usize = 100;
pub(super) const SETS_ASIDE: &str =
    "Without a dead letter exchange, dead letters are set aside in amq.set-aside.";

/// Whether a queue lacks a dead letter exchange only because a policy skips it.
pub(super) fn sets_aside(settings: &QueueSettings) -> bool {
    settings.safeguards.is_some_and(|it| it.dead_letters == DeadLetterFallback::PolicySkipped)
}

/// The effect that setting a policy would have now.
#[derive(Serialize, ToSchema)]
struct PolicyDryRun {
    /// The number of queues and exchanges to which the policy would apply.
    applies: usize,
    /// The number of queues that would or might lose messages.
    queues_losing_messages: usize,
    /// The sum over all objects.
    dropped: u64,
    /// The number of objects that the pattern matches or that have the policy now.
    count: usize,
    /// Up to 100 of them, those that would lose messages first.
    objects: Vec<PolicyEffect>,
}

/// The effect on one queue or exchange.
#[derive(Serialize, ToSchema)]
struct PolicyEffect {
    name: String,
    is_exchange: bool,
    result: PolicyResult,
    /// The policy that the object has now or, unless the result is `applies`, would have.
    other_policy: Option<String>,
    /// Messages that a lower length limit would drop or dead-letter, and pending dead letters that
    /// would no longer be retained. A limit in bytes is converted with the average size.
    dropped: u64,
    /// An unknown number may be lost: a limit is lowered while the queue is unavailable, a stream
    /// has messages older than its new `max-age`, or an unused queue gets a shorter `expires`.
    may_lose_more: bool,
    /// The effective retries, delivery limits and group settings that would change, as text.
    changes: Vec<String>,
    /// The effects of a changed group key on priorities and on existing messages, the keys that have no
    /// effect, and a skipped dead letter exchange.
    warnings: Vec<String>,
}

/// `overridden`: another policy has precedence. `unsupported`: the type of the queue does not support
/// a key. `removed`: the object has the policy now, but would no longer match.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum PolicyResult {
    Removed,
    Overridden,
    Unsupported,
    Applies,
}

/// Reports what setting a policy would do, without changing anything.
#[utoipa::path(post, path = "/dry-run/policies/{vhost}/{name}", request_body = PolicySettings,
    responses((status = 200, body = PolicyDryRun)))]
pub(super) async fn regular(cx: RequestContext) -> ApiResult {
    dry_run(&cx, false).await
}

/// Reports what setting an operator policy would do, without changing anything.
#[utoipa::path(post, path = "/dry-run/operator-policies/{vhost}/{name}",
    request_body = PolicySettings, responses((status = 200, body = PolicyDryRun)))]
pub(super) async fn operator(cx: RequestContext) -> ApiResult {
    dry_run(&cx, true).await
}

async fn dry_run(cx: &RequestContext, is_operator: bool) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_exists(vhost)?;
    let policy = super::requested(cx, &cx.body)?;
    super::authorize(cx, vhost, name, Some(&policy)).await?;
    let command = if is_operator { Command::PutOperatorPolicy } else { Command::PutPolicy };
    let command = command(policy.clone());
    let mut after = State::clone(&cx.state);
    cx.node.dry_run(&mut after, command, Limits::Client)?;
    let pattern = after.policy_pattern(vhost, name, is_operator).ok_or_else(ApiError::not_found)?;
    let effect = |object: &str, is_covered: bool, [old, new]: [Option<&str>; 2]| {
        let (result, other) = match new {
            Some(new) if new == name => (PolicyResult::Applies, old),
            _ if is_covered && pattern.matches(object) => (PolicyResult::Overridden, new),
            _ if old == Some(name) => (PolicyResult::Removed, new),
            _ => return None,
        };
        let other_policy = other.filter(|other| *other != name).map(str::to_owned);
        let name = object.to_owned();
        Some(PolicyEffect {
            name,
            is_exchange: false,
            result,
            other_policy,
            dropped: 0,
            may_lose_more: false,
            changes: Vec::new(),
            warnings: Vec::new(),
        })
    };

    let only_queues = Some(after.queues(vhost).map(|queue| queue.id.0).collect());
    let query = StatsQuery { only_queues, head_timestamps: false, ..StatsQuery::QUEUES };
    let stats = cx.cluster_stats(query).await;
    let mut objects = Vec::new();
    for queue in after.queues(vhost).filter(|queue| is_operator || !queue.is_internal()) {
        let [old, new] = [&*cx.state, &after].map(|state| state.effective_queue(queue));
        let policies = [&old, &new].map(|it| {
            if is_operator { it.operator_policy.as_deref() } else { it.policy.as_deref() }
        });
        let is_covered = policy.covers_queue(queue.kind, &queue.name);
        let Some(mut effect) = effect(&queue.name, is_covered, policies) else { continue };
        if effect.result == PolicyResult::Overridden
            && !after.supports_policy(&policy, is_operator, queue.kind)
        {
            effect.result = PolicyResult::Unsupported;
        }
        let stats = stats.queues.get(&queue.id).map(|info| &info.stats);
        let stats = stats.filter(|stats| stats.state == QueueState::Running);
        (effect.dropped, effect.may_lose_more) = loss(&old, &new, stats, now_ms());
        effect.changes = scheduling::changes(&old, &new);
        effect.warnings = scheduling::warnings(&old, &new, stats);
        if effect.result == PolicyResult::Applies && !is_operator {
            effect.warnings.extend(overruled_policy_keys(&after, queue, &new));
        }
        effect.warnings.extend(sets_aside(&new).then(|| SETS_ASIDE.to_owned()));
        objects.push(effect);
    }
    for exchange in after.exchanges(vhost).filter(|it| !is_operator && !it.name.is_empty()) {
        let policies = [&*cx.state, &after].map(|it| Some(&*it.exchange_policy(exchange)?.name));
        let found = effect(&exchange.name, policy.apply_to.covers_exchanges(), policies);
        objects.extend(found.map(|effect| PolicyEffect { is_exchange: true, ..effect }));
    }

    objects.sort_by_key(|it| (Reverse((it.dropped, it.may_lose_more)), it.result));
    Ok(ApiResponse::json(&PolicyDryRun {
        applies: objects.iter().filter(|it| it.result == PolicyResult::Applies).count(),
        queues_losing_messages: objects
            .iter()
            .filter(|it| it.dropped > 0 || it.may_lose_more)
            .count(),
        dropped: objects.iter().map(|it| it.dropped).sum(),
        count: objects.len(),
        objects: objects.into_iter().take(MAX_OBJECTS).collect(),
    }))
}

/// Returns [`PolicyEffect::dropped`] and [`PolicyEffect::may_lose_more`]. `stats` is `None` for an
/// unavailable queue.
pub(in crate::api) fn loss(
    old: &QueueSettings,
    new: &QueueSettings,
    stats: Option<&QueueStats>,
    now_ms: u64,
) -> (u64, bool) {
    let limits = |it: &QueueSettings| {
        let drops = it.overflow == Overflow::DropHead;
        let (length, bytes) = (it.max_length.filter(|_| drops), it.max_bytes.filter(|_| drops));
        [length, bytes, it.max_age.map(|age| age.0), it.expires.map(|time| time.0)]
    };
    let loses_dead_letters =
        new.safeguards.is_none_or(|it| it.dead_letters == DeadLetterFallback::Discard)
            && ((retains_dead_letters(old) && !retains_dead_letters(new))
                || (old.dead_letter_exchange.is_some() && new.dead_letter_exchange.is_none()));
    // A store evicts down to a quarter of its limits when the next message arrives.
    let exceeds = |old: Option<u64>, new: Option<u64>, used: fn(&QueueStats) -> u64| {
        new.is_some_and(|new| {
            old.is_none_or(|old| new < old) && stats.is_none_or(|it| used(it) > new / 4)
        })
    };
    if new.safeguards.is_some_and(|it| it.is_store) {
        let by_length = exceeds(old.max_length, new.max_length, |stats| stats.ready);
        return (0, by_length || exceeds(old.max_bytes, new.max_bytes, |stats| stats.ready_bytes));
    }
    let (old, new) = (limits(old), limits(new));
    let lowered = std::array::from_fn(|i| new[i].filter(|new| old[i].is_none_or(|old| *new < old)));
    let Some(stats) = stats else {
        return (0, loses_dead_letters || lowered.iter().any(Option::is_some));
    };
    let [max_length, max_bytes, max_age, expires] = lowered;
    let (count, bytes) = (stats.ready + stats.delayed, stats.ready_bytes + stats.delayed_bytes);
    let average = bytes.checked_div(count).unwrap_or(0).max(1);
    let by_length = max_length.map_or(0, |max| count.saturating_sub(max));
    let by_size = max_bytes.map_or(0, |max| bytes.saturating_sub(max).div_ceil(average));
    let age = stats
        .stream
        .and_then(|stream| stream.first_timestamp_ms)
        .map_or(0, |oldest| now_ms.saturating_sub(oldest));
    let by_time =
        max_age.is_some_and(|max| max < age) || (expires.is_some() && stats.consumers == 0);
    let dead_letters = if loses_dead_letters { stats.dead_letters } else { 0 };
    (by_length.max(by_size).min(count) + dead_letters, by_time && count + stats.dead_letters > 0)
}

fn retains_dead_letters(settings: &QueueSettings) -> bool {
    settings.dead_letters_at_least_once && settings.overflow == Overflow::RejectPublish
}
