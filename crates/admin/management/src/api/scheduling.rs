//! Describes the retries, delivery limits and message groups of a queue.

use admin_api::response;
use admin_api::view::queue::QueueStats;
use metadata::effective::QueueSettings;
use metadata::overrides::{self, NONE};
use model::scheduling::{GroupMode, GroupTotals, Grouping, Scheduling};
use model::settings::{AtLimit, DelayedRetry};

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
        /// The limit of messages per group that are ready or wait for a retry.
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

/// The value that applies for one of the [keys that can be changed](overrides::keys).
pub(super) fn effective_value(settings: &QueueSettings, key: &str) -> Option<String> {
    let Scheduling { retry, rate, max_unacked, groups, .. } = &settings.scheduling;
    let rules = groups.as_ref().map(|groups| groups.rules);
    Some(match key {
        "delayed-retry-type" => retry.as_ref()?.retry_type.as_str().to_owned(),
        "delayed-retry-min" => retry.as_ref()?.min.0.to_string(),
        "delayed-retry-max" => retry.as_ref()?.max.0.to_string(),
        "delayed-retry-multiplier" => retry.as_ref()?.multiplier?.to_string(),
        "delayed-retry-jitter" => retry.as_ref()?.jitter_percent.to_string(),
        "delivery-limit" => settings.delivery_limit?.to_string(),
        "consumer-timeout" => settings.consumer_timeout?.0.to_string(),
        "max-length" => settings.max_length?.to_string(),
        "max-length-bytes" => settings.max_bytes?.to_string(),
        "delivery-rate" => rate.as_ref()?.to_string(),
        "delivery-burst" => rate.as_ref()?.burst.to_string(),
        "max-unacked" => max_unacked.as_ref()?.to_string(),
        "history-length" => settings.history_length?.to_string(),
        "group-by" => groups.as_ref()?.by.to_string(),
        "group-mode" => rules?.mode.as_str().to_owned(),
        "group-concurrency" => rules?.concurrency?.to_string(),
        "group-rate" => rules?.rate?.to_string(),
        "group-burst" => rules?.rate?.burst.to_string(),
        "group-max-length" => rules?.max_length?.to_string(),
        "group-on-dead-letter" if rules?.mode == GroupMode::Ordered => match settings.safeguards? {
            it if it.parks_rejected => "park".to_owned(),
            it if it.at_delivery_limit == AtLimit::Park => return None,
            _ => "continue".to_owned(),
        },
        _ => return None,
    })
}

/// Describes each setting that differs, as in `max-unacked: from none to 5`.
pub(super) fn changes(old: &QueueSettings, new: &QueueSettings) -> Vec<String> {
    let describe = |key: &str| {
        let [old, new] = [old, new].map(|it| effective_value(it, key).unwrap_or(NONE.to_owned()));
        (old != new).then(|| format!("{key}: from {old} to {new}"))
    };
    overrides::keys().filter_map(describe).collect()
}

/// The surprising effects of a change. `stats` is `None` for an unavailable queue.
pub(super) fn warnings(
    old: &QueueSettings,
    new: &QueueSettings,
    stats: Option<&QueueStats>,
) -> Vec<String> {
    let is_in_order = new.safeguards.is_some()
        && new.scheduling.groups.as_ref().is_some_and(|it| it.rules.concurrency == Some(1));
    let drops = |it: &QueueSettings| {
        it.safeguards.is_some_and(|it| it.at_delivery_limit == AtLimit::Discard)
            && it.dead_letter_exchange.is_none()
            && it.delivery_limit.is_some()
    };
    let mut warnings = Vec::new();
    if drops(new) && !drops(old) {
        warnings.push("Messages that exceed the delivery limit will be dropped.");
    }
    let [old, new] = [old, new].map(|it| it.scheduling.groups.as_ref().map(|groups| &groups.by));
    if old.is_none() && new.is_some() {
        warnings.push("Messages that have a group key are delivered regardless of their priority.");
    }
    if old != new && stats.is_none_or(|stats| stats.messages() > 0) {
        warnings.push(match (old, new) {
            _ if is_in_order => "New messages wait until the existing ones have been finished.",
            (None, _) => "Existing messages have no key, so no group limit applies to them.",
            (_, None) => "Existing messages are delivered oldest first, without group limits.",
            _ => "Existing messages stay in the groups of their old keys.",
        });
    }
    warnings.into_iter().map(str::to_owned).collect()
}
