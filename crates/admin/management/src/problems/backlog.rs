//! Finds queues whose consumers cannot keep up.

use std::cmp::Reverse;

use admin_api::view::consumer::ConsumerInfo;
use admin_api::view::queue::QueueStats;
use metadata::effective::QueueSettings;
use model::id::QueueId;
use model::settings::Overflow;

use super::rules::{MINUTE_MS, format_duration};
use crate::api::history::field;
use crate::history::readings::Object;
use crate::history::{History, Range};

const MIN_READY: u64 = 100;
/// Younger messages show that a large queue is busy rather than behind.
const MIN_AGE_MS: u64 = 30_000;
const STEP_MS: u64 = 5000;
const MAX_NAMED_CONSUMERS: usize = 3;

/// The messages that entered a queue in a period, and those that it delivered for the first time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Throughput {
    pub(super) published: u64,
    pub(super) consumed: u64,
}

/// Returns the throughput in each half of the last minute, if the queue has consumers and a backlog,
/// and the history covers that time.
pub(crate) fn throughput(
    history: &History,
    queue: QueueId,
    stats: &QueueStats,
) -> Option<[Throughput; 2]> {
    if stats.consumers == 0 || stats.ready < MIN_READY {
        return None;
    }
    let range = Range { age_ms: MINUTE_MS, step_ms: STEP_MS, round_up: false };
    let halves = |name: &str| {
        let samples = history.samples(&[Object::Queue(queue)], field(name), range);
        let [(_, last), .., (_, first)] = samples[..] else { return None };
        let middle = samples[samples.len() / 2].1;
        (samples.len() as u64 > MINUTE_MS / STEP_MS)
            .then(|| [middle.abs_diff(first), last.abs_diff(middle)])
    };
    let (published, delivered, again) =
        (halves("publish")?, halves("deliver_get")?, halves("redeliver")?);
    Some([0, 1].map(|half| Throughput {
        published: published[half],
        consumed: delivered[half].saturating_sub(again[half]),
    }))
}

/// Describes the backlog if consumers fell behind in both halves of the minute, unlike after a burst.
pub(super) fn describe(
    stats: &QueueStats,
    settings: &QueueSettings,
    halves: &[Throughput; 2],
    consumers: &[ConsumerInfo],
    now_ms: u64,
) -> Option<String> {
    if is_limited(stats, settings, halves[1].consumed) {
        return None;
    }
    let QueueStats { ready, ready_bytes, .. } = *stats;
    let average_bytes = ready_bytes.checked_div(ready)?.max(1);
    let by_size = settings.max_bytes.map(|max| max / average_bytes);
    let limit = settings.max_length.into_iter().chain(by_size).min();
    let room = limit.map(|limit| limit.saturating_sub(ready));
    let is_full = limit.is_some_and(|limit| ready >= limit - limit / 20);
    let is_old = now_ms.saturating_sub(stats.oldest_ready_ms?) >= MIN_AGE_MS;
    // A full queue that refuses messages counts only those for which consumers have made room.
    let refuses = is_full && settings.overflow != Overflow::DropHead;
    let is_behind = |half: &Throughput| half.published > if refuses { 0 } else { half.consumed };
    if !(is_old || is_full) || !halves.iter().all(is_behind) {
        return None;
    }
    // Per minute, from the second half, because the traffic may have begun during the first.
    let (published, consumed) = (2 * halves[1].published, 2 * halves[1].consumed);
    let time = |messages: u64, per_minute: u64| {
        messages.saturating_mul(MINUTE_MS).checked_div(per_minute).map(format_duration)
    };
    let mut parts =
        vec![format!("{ready} ready, published {}, consumed {}", rate(published), rate(consumed))];
    parts
        .extend(time(ready, consumed).map(|time| format!("{time} to drain if publishing stopped")));
    if is_full {
        parts.push("at its length limit".to_owned());
    } else if let Some(time) = room.and_then(|room| time(room, published - consumed)) {
        parts.push(format!("reaches its length limit in {time}"));
    }
    let mut active: Vec<_> = consumers.iter().filter(|it| it.activity.is_active()).collect();
    active.sort_by_key(|consumer| Reverse(consumer.unsettled));
    parts.extend(active.iter().take(MAX_NAMED_CONSUMERS).map(|it| describe_consumer(it)));
    if let more @ 1.. = active.len().saturating_sub(MAX_NAMED_CONSUMERS) {
        parts.push(format!("{more} more consumers"));
    }
    Some(parts.join("; "))
}

/// Whether a limit of the queue, rather than its consumers, allowed only `consumed` messages in half
/// a minute. Under a rate, the queue also waits for its consumers whenever they are all busy.
fn is_limited(stats: &QueueStats, settings: &QueueSettings, consumed: u64) -> bool {
    let is_near_rate = settings.scheduling.rate.is_some_and(|rate| {
        let allowed = MINUTE_MS / 2 * 1_000_000 / rate.interval_nanos();
        consumed >= allowed - allowed / 10
    });
    let has_no_eligible_group =
        stats.groups.is_some_and(|groups| groups.eligible + groups.without_key == 0);
    stats.is_held_by_limit() || is_near_rate || has_no_eligible_group
}

pub(super) fn describe_consumer(consumer: &ConsumerInfo) -> String {
    let (tag, held) = (&consumer.tag, consumer.unsettled.unwrap_or(0));
    match consumer.prefetch_count {
        _ if !consumer.ack_required => format!("consumer '{tag}' reads slowly"),
        0 => format!("consumer '{tag}' holds {held}"),
        prefetch => format!("consumer '{tag}' holds {held} with a prefetch count of {prefetch}"),
    }
}

fn rate(per_minute: u64) -> String {
    let tenths = per_minute / 6;
    if tenths < 10 {
        format!("{per_minute}/min")
    } else {
        format!("{}.{}/s", tenths / 10, tenths % 10)
    }
}
