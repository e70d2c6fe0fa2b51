//! Finds paused queues, and message groups that do not work as intended.

use admin_api::view::queue::QueueStats;
use metadata::objects::queue::Queue;
use model::scheduling::Scheduling;

use super::kind::ProblemKind;
use super::rules::{MINUTE_MS, format_duration};
use super::{Findings, ProblemExample};

const MAX_BLOCKED_MS: u64 = 5 * MINUTE_MS;
/// The publishes that [`QueueStats::recent_without_key`] covers.
const RECENT_PUBLISHES: u64 = 64;

pub(super) fn check(
    queue: &Queue,
    scheduling: &Scheduling,
    stats: &QueueStats,
    now_ms: u64,
    findings: &mut Findings,
) {
    let mut add = |kind: ProblemKind, cause: &str, detail: String| {
        findings.add(kind, cause, ProblemExample::queue(queue).with_detail(detail));
    };
    if scheduling.is_paused {
        let cause = "A paused queue accepts messages, but delivers none.";
        add(ProblemKind::QueuePaused, cause, format!("{} ready", stats.ready));
    }
    if !queue.paused_groups.is_empty() && scheduling.groups.is_some() {
        let cause = "A paused message group accepts messages, but delivers none.";
        add(ProblemKind::GroupPaused, cause, format!("{} paused", queue.paused_groups.len()));
    }
    let (Some(grouping), Some(totals)) = (&scheduling.groups, stats.groups) else { return };
    if totals.parked > 0 {
        let cause = "A message has exceeded the delivery limit, or its worker has given up. The queue \
                     keeps it, and delivers nothing of its group.";
        add(ProblemKind::GroupParked, cause, format!("{} parked", totals.parked));
    }
    if totals.is_table_full {
        let cause = "The backlog has more keys than the group table holds. Newer messages wait \
                     until a group has finished.";
        let detail = format!("{} groups, {} eligible", totals.groups, totals.eligible);
        add(ProblemKind::GroupTableFull, cause, detail);
    }
    let missing = stats.recent_without_key;
    if missing > RECENT_PUBLISHES / 2 {
        let cause = "Most new messages have no group key, so neither the order nor the limits of \
                     groups apply to them.";
        let detail = format!("{missing} of the last {RECENT_PUBLISHES} lack {}", grouping.by);
        add(ProblemKind::GroupKeyMissing, cause, detail);
    }
    let blocked_ms = totals.blocked_since.map_or(0, |since| now_ms.saturating_sub(since.0));
    if blocked_ms >= MAX_BLOCKED_MS {
        let cause = "A message that is unacknowledged or keeps failing holds up its group.";
        let detail = format!("blocked for {}", format_duration(blocked_ms));
        add(ProblemKind::GroupBlocked, cause, detail);
    }
}
