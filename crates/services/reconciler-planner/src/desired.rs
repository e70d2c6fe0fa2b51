//! The desired membership of a queue.

use model::time::Millis;

/// Reconciliation settings for a queue, from the config, policies and queue arguments. The default
/// allows only mandatory steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DesiredState {
    /// Whether optional steps are planned.
    pub enabled: bool,
    /// Whether to remove members whose node has left the cluster. Members that lost their data are
    /// replaced regardless.
    pub auto_remove: bool,
    /// The downtime of a node after which its members are relocated. `None` means never.
    pub replace_after: Option<Millis>,
    /// The minimum group size.
    pub target: TargetSize,
    /// Maximum number of log entries by which an existing member may lag when the group grows.
    pub max_lag: u64,
    /// Maximum bytes of log and message bodies that an optional step copies. 0 means unlimited.
    pub max_transfer_bytes: u64,
}

/// The sources of a queue's target size. 0 and `None` mean unset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TargetSize {
    /// `quorum_queue.continuous_membership_reconciliation.target_group_size`.
    pub configured: u64,
    /// `target-group-size` of the policy.
    pub policy: Option<u64>,
    /// `target-group-size` of the operator policy.
    pub operator_policy: Option<u64>,
    /// `x-quorum-target-group-size`.
    pub argument: Option<u64>,
    /// The group size requested at declaration. Applies only if no other source sets a target.
    pub declared: u64,
}

impl TargetSize {
    /// Returns the largest explicit target, or the declared size if there is none. A queue with
    /// more members keeps them.
    pub fn effective(&self) -> u64 {
        let Self { configured, policy, operator_policy, argument, declared } = *self;
        match [policy, operator_policy, argument].into_iter().flatten().fold(configured, u64::max) {
            0 => declared,
            explicit => explicit,
        }
    }
}
