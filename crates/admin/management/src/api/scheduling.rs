//! Describes the retries, delivery limits and message groups of a queue.

use admin_api::response;
use admin_api::view::queue::QueueStats;
use metadata::effective::QueueSettings;
use model::scheduling::{GroupTotals, Grouping, Rate};
use model::settings::DelayedRetry;

response! {
    /// The effective settings and the totals of the message groups of a queue.
    #[derive(PartialEq)]
    pub(super) struct MessageGroups(grouping: &Grouping, totals: GroupTotals) {
        /// The source of the key, such as `header:tenant`.
        by: String = grouping.by.to_string(),
        /// `ordered` or `fair`.
        mode: String = grouping.rules.mode.as_str().to_owned(),
        /// The entries of the group table.
        count: u64 = totals.groups,
        /// The groups that have a ready message and are within their limits.
        eligible: u64 = totals.eligible,
        /// The groups that wait until their first message is retried or skipped.
        parked: u64 = totals.parked,
        /// Ready messages that have no key.
        messages_without_key: u64 = totals.without_key,
        /// Whether ready messages wait for an entry in the group table.
        table_full: bool = totals.is_table_full,
    } optional {
        /// The limit of unacknowledged messages per group.
        concurrency: u32 = grouping.rules.concurrency,
        /// The limit of deliveries per group, such as `10/s`.
        rate: String = grouping.rules.rate.map(|rate| rate.to_string()),
        /// The deliveries that `rate` allows at once.
        burst: u32 = grouping.rules.rate.map(|rate| rate.burst),
        /// The limit of ready messages per group.
        max_length: u64 = grouping.rules.max_length,
        /// Since when the group that has been blocked longest has finished no message, in
        /// milliseconds since the Unix epoch.
        blocked_since: u64 = totals.blocked_since.map(|at| at.0),
    }
}

/// A linear delay has the text that RabbitMQ reports.
pub(super) fn describe_retry(retry: DelayedRetry) -> String {
    let DelayedRetry { retry_type, min, max, multiplier, jitter_percent } = retry;
    let mut parts = vec![format!("min: {}ms, max: {}ms", min.0, max.0)];
    parts.extend(multiplier.map(|multiplier| format!("multiplier: {multiplier}")));
    parts.extend((jitter_percent > 0).then(|| format!("jitter: {jitter_percent}%")));
    format!("{} ({})", retry_type.as_str(), parts.join(", "))
}

/// The effective values by policy key.
fn values(settings: &QueueSettings) -> [(&'static str, Option<String>); 9] {
    let scheduling = &settings.scheduling;
    let grouping = scheduling.groups.as_deref();
    let rules = grouping.map(|grouping| grouping.rules);
    let describe_rate = |rate: Rate| format!("{rate} (burst: {})", rate.burst);
    [
        ("delayed-retry", scheduling.retry.map(describe_retry)),
        ("delivery-limit", settings.delivery_limit.map(|limit| limit.to_string())),
        ("delivery-rate", scheduling.rate.map(describe_rate)),
        ("max-unacked", scheduling.max_unacked.map(|max| max.to_string())),
        ("group-by", grouping.map(|grouping| grouping.by.to_string())),
        ("group-mode", rules.map(|rules| rules.mode.as_str().to_owned())),
        ("group-concurrency", rules.and_then(|it| it.concurrency).map(|max| max.to_string())),
        ("group-rate", rules.and_then(|it| it.rate).map(describe_rate)),
        ("group-max-length", rules.and_then(|it| it.max_length).map(|max| max.to_string())),
    ]
}

/// Describes each setting that differs, as in `max-unacked: from none to 5`.
pub(super) fn changes(old: &QueueSettings, new: &QueueSettings) -> Vec<String> {
    let pairs = values(old).into_iter().zip(values(new));
    let changed = pairs.filter(|(old, new)| old != new).map(|((key, old), (_, new))| {
        let [old, new] = [&old, &new].map(|value| value.as_deref().unwrap_or("none"));
        format!("{key}: from {old} to {new}")
    });
    changed.collect()
}

/// The surprising effects of a change of the group key. `stats` is `None` for an unavailable queue.
pub(super) fn warnings(
    old: &QueueSettings,
    new: &QueueSettings,
    stats: Option<&QueueStats>,
) -> Vec<String> {
    let [old, new] = [old, new].map(|it| it.scheduling.groups.as_ref().map(|groups| &groups.by));
    if old == new {
        return Vec::new();
    }
    let mut warnings = Vec::new();
    if old.is_none() {
        warnings.push("Messages that have a group key are delivered regardless of their priority.");
    }
    if stats.is_none_or(|stats| stats.messages() > 0) {
        warnings.push(match (old, new) {
            (None, _) => "Existing messages have no key, so no group limit applies to them.",
            (_, None) => "Existing messages are delivered oldest first, without group limits.",
            _ => "Existing messages stay in the groups of their old keys.",
        });
    }
    warnings.into_iter().map(str::to_owned).collect()
}
