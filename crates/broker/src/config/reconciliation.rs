//! The `quorum_queue.continuous_membership_reconciliation.*` settings.

use std::time::Duration;

use model::time::Millis;
use reconciler_planner::desired::{DesiredState, SafetyLimits, TargetSize};
use reconciler_planner::scheduler::SchedulerConfig;

use crate::config::EffectiveConfig;
use crate::config::value::DisplayDuration;

const PREFIX: &str = "quorum_queue.continuous_membership_reconciliation";
const INTERVAL: &str = "quorum_queue.continuous_membership_reconciliation.interval";
const TRIGGER_INTERVAL: &str = "quorum_queue.continuous_membership_reconciliation.trigger_interval";

/// Settings of the quorum queue membership reconciler. Reloaded on SIGHUP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReconciliationConfig {
    pub enabled: bool,
    /// Whether to remove members whose node has left the cluster.
    pub auto_remove: bool,
    /// Interval between periodic passes; at least 1 s.
    pub interval: Duration,
    /// Delay between a trigger and its pass; from 100 ms to `interval`.
    pub trigger_interval: Duration,
    /// Minimum number of members; 0 means each queue's declared size.
    pub target_group_size: u64,
    /// `quorum_queue.initial_group_size`: the declared size of queues that do not specify one.
    pub initial_group_size: u64,
    /// Maximum lag of existing members, in log entries, for a member to be added.
    pub max_lag: u64,
    /// Maximum bytes of messages and log to copy to a new member; 0 means unlimited.
    pub max_log_size: u64,
    /// Maximum number of concurrent membership changes; at least 1.
    pub concurrency: usize,
}

impl ReconciliationConfig {
    /// Returns the desired state of a queue. `target` holds the sizes from its policies and
    /// arguments.
    pub fn desired(&self, target: TargetSize) -> DesiredState {
        DesiredState {
            enabled: self.enabled,
            auto_remove: self.auto_remove,
            target: TargetSize { configured: self.target_group_size, ..target },
            limits: Some(SafetyLimits {
                max_lag: self.max_lag,
                max_transfer_bytes: self.max_log_size,
            }),
        }
    }

    /// Returns the scheduler settings.
    pub fn timing(&self) -> SchedulerConfig {
        SchedulerConfig {
            enabled: self.enabled,
            interval: millis(self.interval),
            trigger_interval: millis(self.trigger_interval),
            concurrency: self.concurrency,
        }
    }

    /// Returns the offending key and an error message if the intervals are inconsistent.
    pub(super) fn validation_error(&self) -> Option<(&'static str, String)> {
        (self.trigger_interval > self.interval).then(|| {
            let (value, limit) =
                (DisplayDuration(self.trigger_interval), DisplayDuration(self.interval));
            (TRIGGER_INTERVAL, format!("{TRIGGER_INTERVAL}: {value} exceeds {INTERVAL} ({limit})"))
        })
    }
}

impl EffectiveConfig {
    pub(super) fn reconciliation(&self) -> ReconciliationConfig {
        let name = |key: &str| format!("{PREFIX}.{key}");
        let concurrency = self.count(&name("concurrency"));
        ReconciliationConfig {
            enabled: self.flag(&name("enabled")),
            auto_remove: self.flag(&name("auto_remove")),
            interval: self.duration(INTERVAL),
            trigger_interval: self.duration(TRIGGER_INTERVAL),
            target_group_size: self.count(&name("target_group_size")),
            initial_group_size: self.count("quorum_queue.initial_group_size"),
            max_lag: self.count(&name("max_lag")),
            max_log_size: self.size(&name("max_log_size")),
            concurrency: usize::try_from(concurrency).expect("bounded to 1024"),
        }
    }
}

fn millis(duration: Duration) -> Millis {
    Millis(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}
