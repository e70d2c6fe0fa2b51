//! Configuration of the reconciler.

use std::time::Duration;

use metadata::objects::queue::{Queue, QueueKind};
use metadata::placement;
use metadata::state::State;
use model::time::Millis;
use reconciler_planner::desired::{DesiredState, TargetSize};
use reconciler_planner::scheduler::SchedulerConfig;

/// Settings of the quorum queue membership reconciler. They can be reloaded at runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReconciliationConfig {
    pub enabled: bool,
    /// Whether to remove members whose node has left the cluster.
    pub auto_remove: bool,
    /// The downtime of a node after which its members are relocated. `None` means never.
    pub replace_after: Option<Duration>,
    /// Interval between periodic passes; at least 1 s.
    pub interval: Duration,
    /// Delay between a trigger and its pass; from 100 ms to `interval`.
    pub trigger_interval: Duration,
    /// Minimum number of members; 0 means each queue's declared size.
    pub target_group_size: u64,
    /// `quorum_queue.initial_group_size`: the declared size of queues that do not specify one.
    pub initial_group_size: u64,
    /// `classic_queue.group_size`.
    pub classic_group_size: u64,
    /// Maximum lag of existing members, in log entries, for a member to be added.
    pub max_lag: u64,
    /// Maximum bytes of messages and log to copy to a new member of a quorum queue; 0 means
    /// unlimited.
    pub max_log_size: u64,
    /// Maximum number of concurrent optional steps; at least 1.
    pub concurrency: usize,
}

impl ReconciliationConfig {
    /// Returns the desired state of a queue.
    pub fn desired(&self, state: &State, queue: &Queue) -> DesiredState {
        // The limit waits for a backlog to be consumed, which does not shrink a stream.
        let max_transfer_bytes =
            if queue.kind.capabilities().destructive_reads { self.max_log_size } else { 0 };
        DesiredState {
            enabled: self.enabled,
            auto_remove: self.auto_remove,
            replace_after: self.replace_after.map(Millis::from),
            target: self.target(state, queue),
            max_lag: self.max_lag,
            max_transfer_bytes,
        }
    }

    fn target(&self, state: &State, queue: &Queue) -> TargetSize {
        if queue.kind == QueueKind::Classic {
            let declared = state.target_copies(queue, self.classic_group_size);
            return TargetSize { declared, ..TargetSize::default() };
        }
        let (sizes, Queue { vhost, name, arguments, .. }) = (state.target_size(queue), queue);
        TargetSize {
            configured: self.target_group_size,
            policy: sizes.policy,
            operator_policy: sizes.operator_policy,
            argument: sizes.argument,
            declared: placement::declared_size(
                state,
                vhost,
                name,
                arguments,
                self.initial_group_size,
            ),
        }
    }

    /// Returns the scheduler settings.
    pub fn timing(&self) -> SchedulerConfig {
        SchedulerConfig {
            enabled: self.enabled,
            interval: Millis::from(self.interval),
            trigger_interval: Millis::from(self.trigger_interval),
            concurrency: self.concurrency,
        }
    }
}
