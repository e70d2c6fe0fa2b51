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
    /// The queue has no leader or does not respond.
    QueueUnavailable,
    /// The connection has too many publishes that are not stored yet.
    PublishWindow,
    /// The connection or its virtual host has used up its time for routing.
    RoutingTime,
    /// The pool for incoming messages is full, or that for the reply to a get.
    MemoryPool,
    /// The client does not read its replies, confirms and returns.
    UnreadReplies,
    /// The queue has reached its length limit, and does not drop older messages.
    QueueFull,
    /// The queue was deleted before it stored a message that must not be dropped.
    QueueDeleted,
}

/// The effect of a [`FlowReason`] on a publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlowAction {
    Wait,
    Nack,
}

impl FlowReason {
    /// Each reason in the order of the enum, with the value of its `reason` label and its text for
    /// clients. The texts of alarms are RabbitMQ's.
    pub const ALL: [(Self, &str, &str); 13] = [
        (Self::MemoryShortage, "memory_shortage", "a queue is filling the memory"),
        (Self::DiskShortage, "disk_shortage", "a queue is filling the disk"),
        (Self::MemoryAlarm, "memory_alarm", "low on memory"),
        (Self::DiskAlarm, "disk_alarm", "low on disk"),
        (Self::StorageLimit, "storage_limit", "vhost storage limit reached"),
        (Self::NoMajority, "no_majority", "waiting for a majority of the cluster"),
        (Self::QueueUnavailable, "queue_unavailable", "a queue is unavailable"),
        (Self::PublishWindow, "publish_window", "earlier publishes are not stored yet"),
        (Self::RoutingTime, "routing_time", "routing takes too much time"),
        (Self::MemoryPool, "memory_pool", "the memory for data in transit is full"),
        (Self::UnreadReplies, "unread_replies", "the client does not read its replies"),
        (Self::QueueFull, "queue_full", "a queue is full"),
        (Self::QueueDeleted, "queue_deleted", "a queue was deleted"),
    ];

    /// This reason, caused by `queue`.
    pub fn of_queue(self, queue: &Arc<str>) -> FlowCause {
        FlowCause { reason: self, node: None, queue: Some(Arc::clone(queue)) }
    }

    /// Whether a connection that waits for this reason is in the state `blocked` rather than `flow`.
    pub fn blocks(self) -> bool {
        self <= Self::NoMajority
    }

    /// Whether `action` can have this reason.
    pub fn can_cause(self, action: FlowAction) -> bool {
        let is_both = self <= Self::QueueUnavailable && self != Self::StorageLimit;
        is_both || (action == FlowAction::Nack) == (self >= Self::QueueFull)
    }

    /// Whether a limit on stored messages has been reached.
    pub fn is_quota(self) -> bool {
        self <= Self::StorageLimit || self == Self::QueueFull
    }

    /// Whether a node has marked the queue as the cause of a shortage.
    pub fn is_shortage(self) -> bool {
        matches!(self, Self::MemoryShortage | Self::DiskShortage)
    }

    /// The value of the `reason` label.
    pub fn label(self) -> &'static str {
        Self::ALL[self as usize].1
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
        f.write_str(FlowReason::ALL[self.reason as usize].2)?;
        match (&self.node, &self.queue) {
            (Some(node), Some(queue)) => write!(f, " (node '{node}', queue '{queue}')"),
            (Some(node), None) => write!(f, " (node '{node}')"),
            (None, Some(queue)) => write!(f, " (queue '{queue}')"),
            (None, None) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn all_lists_every_reason_in_order() {
        let variants = (0..u8::MAX).map_while(|index| codec::decode::<FlowReason>(&[index]).ok());
        assert_eq!(variants.collect::<Vec<_>>(), FlowReason::ALL.map(|(reason, ..)| reason));
    }

    #[test]
    fn the_manual_has_a_row_for_every_reason() {
        let page = include_str!("../../../../docs/limits.md");
        let section = page.lines().skip_while(|line| !line.ends_with("# Why a publish waits"));
        let lines = section.skip(1).take_while(|line| !line.starts_with('#'));
        let rows: Vec<&str> = lines.filter(|line| line.starts_with("| `")).collect();
        assert_eq!(rows.len(), FlowReason::ALL.len());
        for (reason, label, text) in FlowReason::ALL {
            let start = format!("| `{label}` | *{text}*");
            let row = rows.iter().find(|row| row.starts_with(&start)).expect(label);
            let effect = row.split('|').nth(4).unwrap().to_lowercase();
            assert_eq!(!effect.starts_with(" nacked"), reason.can_cause(FlowAction::Wait), "{row}");
            assert_eq!(effect.contains("nacked"), reason.can_cause(FlowAction::Nack), "{row}");
        }
    }
}
