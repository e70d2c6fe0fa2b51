//! The cluster-wide conditions that queues check.

use std::fmt;

use crate::spec::QueueSpec;

/// Alarms and permissions as known to this node. No method blocks.
pub trait ClusterStatus: fmt::Debug + Send + Sync + 'static {
    /// Whether an alarm blocks the publishers of `vhost`.
    fn has_alarm(&self, vhost: &str) -> bool;

    /// Whether `vhost` uses at least twice its storage limit.
    fn is_overfull(&self, _vhost: &str) -> bool {
        false
    }

    /// Whether a routing table that is loaded after this call contains every completed binding.
    fn has_current_metadata(&self) -> bool;

    /// Whether this node's metadata lets the given incarnation of `user` consume from `queue`.
    ///
    /// Checked when a consumer resumes, because its own node may have missed a revocation while it
    /// was disconnected.
    fn may_consume(&self, user: &str, incarnation: u64, queue: &QueueSpec) -> bool;
}
