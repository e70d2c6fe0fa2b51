//! The reasons for which a publish waits or is nacked.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Why a publish waits or is nacked. `docs/limits.md` has a row for each reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FlowReason {
    /// The queue is filling the memory of a node that is close to `memory.limit`.
    MemoryShortage,
    /// The queue is filling the disk of a node that is close to `disk.free_limit`.
    DiskShortage,
    /// The node of the connection, or one that stores the queue, has reached `memory.limit`.
    MemoryAlarm,
    /// A node that stores the queue has reached `disk.free_limit`, or its journal is full.
    DiskAlarm,
    /// The virtual host has reached its `max-storage-bytes`.
    StorageLimit,
    /// The node of the connection cannot confirm its metadata with a majority of the cluster.
    NoMajority,
}

impl FlowReason {
    /// Whether a node has marked the queue as the cause of a shortage.
    pub fn is_shortage(self) -> bool {
        matches!(self, Self::MemoryShortage | Self::DiskShortage)
    }

    /// The value of the `reason` label, and the text for clients. The texts of alarms are RabbitMQ's.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::MemoryShortage => ("memory_shortage", "a queue is filling the memory"),
            Self::DiskShortage => ("disk_shortage", "a queue is filling the disk"),
            Self::MemoryAlarm => ("memory_alarm", "low on memory"),
            Self::DiskAlarm => ("disk_alarm", "low on disk"),
            Self::StorageLimit => ("storage_limit", "vhost storage limit reached"),
            Self::NoMajority => ("no_majority", "waiting for a majority of the cluster"),
        }
    }

    /// The value of the `reason` label.
    pub fn label(self) -> &'static str {
        self.names().0
    }
}

/// A reason, with the objects that cause it. Displays as the text for `connection.blocked`, such as
/// `low on disk (node 'a', queue 'orders')`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowCause {
    pub reason: FlowReason,
    /// The node that lacks memory or disk space. `None` if the connection's own node has an alarm.
    pub node: Option<Arc<str>>,
    /// A queue in the virtual host of the publisher. `None` if the reason applies to every queue.
    pub queue: Option<Arc<str>>,
}

impl From<FlowReason> for FlowCause {
    fn from(reason: FlowReason) -> Self {
        Self { reason, node: None, queue: None }
    }
}

impl fmt::Display for FlowCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.reason.names().1)?;
        match (&self.node, &self.queue) {
            (Some(node), Some(queue)) => write!(f, " (node '{node}', queue '{queue}')"),
            (Some(node), None) => write!(f, " (node '{node}')"),
            (None, Some(queue)) => write!(f, " (queue '{queue}')"),
            (None, None) => Ok(()),
        }
    }
}
