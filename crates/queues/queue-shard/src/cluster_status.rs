//! The cluster-wide conditions that queues check.

use std::fmt;

use model::flow::FlowReason;
use model::id::{NodeId, QueueId};

use crate::spec::QueueSpec;

/// Alarms and permissions as known to this node. No method blocks.
pub trait ClusterStatus: fmt::Debug + Send + Sync + 'static {
    /// Whether any node of the cluster has a memory or disk alarm.
    fn has_alarm(&self) -> bool;

    /// Why publishes to `queue` wait for memory or disk space, if they do.
    fn hold_of(&self, _queue: QueueId) -> Option<FlowReason> {
        None
    }

    /// Holds or releases the publishes of this node's clients to an unresponsive queue.
    fn set_stalled(&self, _queue: QueueId, _is_stalled: bool) {}

    /// Whether the storage limit of `vhost` pauses the forwarding that multiplies messages.
    fn pauses_copies(&self, _vhost: &str) -> bool {
        false
    }

    /// Whether this node has applied every completed change of the metadata.
    fn has_current_metadata(&self) -> bool;

    /// Whether `node`, which this node cannot reach, may be healthy.
    fn may_be_healthy(&self, _node: NodeId) -> bool {
        false
    }

    /// The [cluster version](model::version).
    fn cluster_version(&self) -> u8 {
        model::version::LATEST
    }

    /// Whether this node's metadata lets the given incarnation of `user` consume from `queue`.
    ///
    /// Checked when a consumer resumes, because its own node may have missed a revocation while it
    /// was disconnected.
    fn may_consume(&self, user: &str, incarnation: u64, queue: &QueueSpec) -> bool;
}
