//! Keeps the sum of a node's Raft logs within a budget.
//!
//! A log holds on to the messages in its entries even after they were consumed. Each group limits
//! its own log as it grows, but that leaves a remainder in every queue that has ever been used.
//!
//! Its entries also take memory, which matters if each has only one small message.
//!
//! Compacting a log discards all applied entries, so a member that lacks them needs a snapshot.
//! That is the cheaper way to catch up once the log is larger than the live messages.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use openraft::type_config::TypeConfigExt;

use crate::api::StateMachine;
use crate::group::{Group, GroupId};
use crate::host::{Host, HostShared};
use crate::types::{LogId, Types};

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Logs grow only by writing to the journal, so an idle node scans its groups this many times less
/// often. The first scans after a write still run, because entries are applied later.
const IDLE_SLOWDOWN: u64 = 10;
/// On a full disk, logs must be compacted before acknowledgements use up the reserve.
const FULL_SCAN_INTERVAL: Duration = Duration::from_millis(200);
/// A group whose snapshot is stuck must not delay the others for long.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_COMPACTIONS: usize = 16;
/// A smaller log is not worth waking its group.
const MIN_LOG_BYTES: u64 = 4 << 10;

/// In a log of at least [`MIN_LONG_LOG`] entries, each counts as this many bytes of the budget. It
/// takes about a tenth of that in memory.
const BYTES_PER_ENTRY: u64 = 1024;
const MIN_LONG_LOG: u64 = 512;

/// The sizes that decide whether a log is compacted.
#[derive(Debug, Clone, Copy)]
struct LogUsage {
    log_bytes: u64,
    entries: u64,
    /// Live messages, which stay on disk in any case.
    body_bytes: u64,
    /// The log size that justifies a snapshot.
    snapshot_cost: u64,
}

impl Host {
    /// While disk space is short on any node, every log is compacted that is larger than its
    /// snapshot. A member on a full disk then need not store messages that are already consumed.
    pub fn set_space_short(&self, locally: bool, anywhere: bool) {
        self.shared.storage.log.set_space_short(locally);
        self.shared.is_space_short.store(anywhere, Ordering::Relaxed);
    }

    /// See [`Options::segment_bytes`](crate::host::Options::segment_bytes).
    pub fn segment_bytes(&self) -> u64 {
        self.shared.options.segment_bytes
    }

    /// Returns the groups whose entries or bodies are waiting for space on a full disk.
    pub fn blocked_groups(&self) -> Vec<GroupId> {
        if !self.shared.storage.watermark.is_full() {
            return Vec::new();
        }
        let groups = self.shared.all_groups().into_iter();
        groups.filter(|group| group.log.is_blocked()).map(|group| group.id).collect()
    }
}

impl HostShared {
    /// Whether queue entries have used half of their share of the journal's reserve.
    fn is_reserve_tight(&self) -> bool {
        let used = self.storage.watermark.reserved_bytes.load(Ordering::Relaxed);
        used > self.storage.limits.reserve_bytes / 2
    }
}

/// Runs until the host is closed or dropped.
pub(crate) async fn run(shared: Weak<HostShared>) {
    let (mut last_applied, mut interval) = (BTreeMap::new(), SCAN_INTERVAL);
    let (mut last_durable, mut idle_ticks) = (None, 0);
    loop {
        Types::sleep(interval).await;
        let Some(host) = shared.upgrade().filter(|host| !host.is_closed()) else { return };
        let watermark = &host.storage.watermark;
        let (is_full, durable) = (watermark.is_full(), watermark.durable());
        let is_short = host.is_space_short.load(Ordering::Relaxed);
        interval = if is_full { FULL_SCAN_INTERVAL } else { SCAN_INTERVAL };
        let has_written = last_durable.replace(durable) != Some(durable);
        idle_ticks = if has_written || is_full || is_short { 0 } else { idle_ticks + 1 };
        if idle_ticks > IDLE_SLOWDOWN && idle_ticks % IDLE_SLOWDOWN != 0 {
            continue;
        }
        let logs = measure(&host, &mut last_applied);
        let groups = select(logs, (!is_short).then_some(host.options.segment_bytes));
        drop(host);
        let compact = |group: Arc<Group>| async move {
            // The next scan retries, and a group that has failed is reported elsewhere.
            if let Ok(Err(error)) = Types::timeout(COMPACTION_TIMEOUT, group.compact_log()).await {
                let group = group.state_machine.display_name.as_str();
                tracing::debug!(group, %error, "failed to compact the Raft log");
            }
        };
        stream::iter(groups).for_each_concurrent(MAX_CONCURRENT_COMPACTIONS, compact).await;
    }
}

/// Returns the groups that have applied entries to discard.
fn measure(
    host: &HostShared,
    last_applied: &mut BTreeMap<GroupId, Option<LogId>>,
) -> Vec<(Arc<Group>, LogUsage)> {
    let previous = std::mem::take(last_applied);
    let mut logs = Vec::new();
    for group in host.all_groups() {
        let (log, applied) = (group.log.stats(), group.applied());
        if log.disk_bytes < MIN_LOG_BYTES || applied <= log.purged {
            continue;
        }
        last_applied.insert(group.id, applied);
        // The last snapshot predicts the size of the next, but the queue may have been emptied
        // since. An idle group pays for a wrong guess only once.
        let is_idle = previous.get(&group.id) == Some(&applied);
        let snapshot_bytes = if is_idle { 0 } else { log.snapshot_bytes };
        let mut snapshot_cost = group.state_machine.call(StateMachine::snapshot_cost);
        if host.storage.watermark.is_full() {
            // A snapshot that did not fit is tried again when the queue has become much smaller.
            if log.skipped_cost.is_some_and(|skipped| snapshot_cost >= skipped / 2) {
                continue;
            }
            if host.is_reserve_tight() {
                snapshot_cost = 0;
            }
        }
        let usage = LogUsage {
            log_bytes: log.disk_bytes,
            entries: log.entries,
            body_bytes: group.state_machine.body_bytes(),
            snapshot_cost: snapshot_cost.max(snapshot_bytes),
        };
        logs.push((group, usage));
    }
    logs
}

/// Chooses the logs to compact, largest first. Without a budget, space is short, and even a log
/// that is small beside its queue's backlog is compacted.
fn select<T>(mut logs: Vec<(T, LogUsage)>, budget: Option<u64>) -> Vec<T> {
    let excess = |usage: &LogUsage| {
        let memory =
            if usage.entries >= MIN_LONG_LOG { usage.entries * BYTES_PER_ENTRY } else { 0 };
        usage
            .log_bytes
            .saturating_sub(if budget.is_some() { usage.body_bytes } else { 0 })
            .max(memory)
    };
    logs.retain(|(_, usage)| usage.log_bytes >= usage.snapshot_cost);
    logs.sort_by_key(|(_, usage)| std::cmp::Reverse(excess(usage)));
    let mut total: u64 = logs.iter().map(|(_, usage)| excess(usage)).sum();
    let is_needed = |(_, usage): &(T, LogUsage)| {
        let is_over = total > budget.unwrap_or(0);
        total -= excess(usage);
        is_over
    };
    logs.into_iter().take_while(is_needed).map(|(group, _)| group).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_logs_are_compacted_until_the_rest_fits() {
        let log = |log_bytes, body_bytes, snapshot_cost| LogUsage {
            log_bytes,
            entries: 1,
            body_bytes,
            snapshot_cost,
        };
        let logs = vec![
            ("small", log(10, 0, 0)),
            ("backlog", log(90, 500, 50)),
            ("large", log(40, 0, 0)),
            ("costly", log(95, 0, 100)),
            ("medium", log(25, 5, 1)),
        ];
        assert!(select(logs.clone(), Some(70)).is_empty());
        assert_eq!(select(logs.clone(), Some(29)), ["large", "medium"]);
        assert_eq!(select(logs, None), ["backlog", "large", "medium", "small"]);
        let long = vec![("long", LogUsage { entries: 1000, ..log(90_000, 500_000, 50) })];
        assert_eq!(select(long, Some(500_000)), ["long"], "its entries take too much memory");
    }
}
