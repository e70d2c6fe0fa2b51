//! The cluster-wide conditions that queues check.

use std::fmt;

use crate::spec::QueueSpec;

/// Alarms and permissions as known to this node. No method blocks.
pub trait ClusterStatus: fmt::Debug + Send + Sync + 'static {
    /// Whether any node of the cluster has a memory or disk alarm.
    fn has_alarm(&self) -> bool;

    /// Whether `user` may consume from `queue`, according to this node's metadata.
    ///
    /// Checked when a consumer resumes, because its own node may have missed a revocation while it
    /// was disconnected.
    fn may_consume(&self, user: &str, queue: &QueueSpec) -> bool;
}
