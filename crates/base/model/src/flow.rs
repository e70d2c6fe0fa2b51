//! The reasons for which a publish waits or is nacked.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strum::VariantArray;

/// Why a publish waits or is nacked. `docs/limits.md` has a row for each reason.
///
/// Peers exchange the position of a variant, so a new one goes last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, VariantArray)]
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
    /// Too many publishes of the connection are not stored yet, or wait for a flooded consumer.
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

/// Reasons that have the same effects.
#[derive(Clone, Copy)]
enum Class {
    /// A node lacks memory or disk space.
    Resource,
    /// A virtual host has reached its limit.
    Quota,
    Majority,
    /// A queue does not respond.
    Outage,
    /// The connection is slowed down for a moment.
    Pacing,
    Full,
    Deleted,
}

impl FlowReason {
    /// Every reason. Counters are indexed by the position in this list.
    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.first_chunk().unwrap();

    /// This reason, caused by `queue`.
    pub fn of_queue(self, queue: &Arc<str>) -> FlowCause {
        FlowCause { reason: self, node: None, queue: Some(Arc::clone(queue)) }
    }

    /// Whether a connection that waits for this reason is in the state `blocked` rather than `flow`.
    pub fn blocks(self) -> bool {
        matches!(self.class(), Class::Resource | Class::Quota | Class::Majority)
    }

    /// Whether `action` can have this reason.
    pub fn can_cause(self, action: FlowAction) -> bool {
        match self.class() {
            Class::Resource | Class::Majority | Class::Outage => true,
            Class::Quota | Class::Pacing => action == FlowAction::Wait,
            Class::Full | Class::Deleted => action == FlowAction::Nack,
        }
    }

    /// Whether a limit on stored messages has been reached.
    pub fn is_quota(self) -> bool {
        matches!(self.class(), Class::Resource | Class::Quota | Class::Full)
    }

    /// Whether a node has marked the queue as the cause of a shortage.
    pub fn is_shortage(self) -> bool {
        matches!(self, Self::MemoryShortage | Self::DiskShortage)
    }

    /// The value of the `reason` label.
    pub fn label(self) -> &'static str {
        self.describe().1
    }

    fn class(self) -> Class {
        self.describe().0
    }

    /// The class, the label, and the text for clients. The texts of alarms are RabbitMQ's.
    fn describe(self) -> (Class, &'static str, &'static str) {
        use Class::{Deleted, Full, Majority, Outage, Pacing, Quota, Resource};
        match self {
            Self::MemoryShortage => (Resource, "memory_shortage", "a queue is filling the memory"),
            Self::DiskShortage => (Resource, "disk_shortage", "a queue is filling the disk"),
            Self::MemoryAlarm => (Resource, "memory_alarm", "low on memory"),
            Self::DiskAlarm => (Resource, "disk_alarm", "low on disk"),
            Self::StorageLimit => (Quota, "storage_limit", "vhost storage limit reached"),
            Self::NoMajority => (Majority, "no_majority", "waiting for a majority of the cluster"),
            Self::QueueUnavailable => (Outage, "queue_unavailable", "a queue is unavailable"),
            Self::PublishWindow => (Pacing, "publish_window", "earlier publishes are in progress"),
            Self::RoutingTime => (Pacing, "routing_time", "routing takes too much time"),
            Self::MemoryPool => (Pacing, "memory_pool", "the memory for data in transit is full"),
            Self::UnreadReplies => {
                (Pacing, "unread_replies", "the client does not read its replies")
            }
            Self::QueueFull => (Full, "queue_full", "a queue is full"),
            Self::QueueDeleted => (Deleted, "queue_deleted", "a queue was deleted"),
        }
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
        f.write_str(self.reason.describe().2)?;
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
        assert_eq!(variants.collect::<Vec<_>>(), FlowReason::ALL);
    }

    #[test]
    fn the_manual_has_a_row_for_every_reason() {
        let page = include_str!("../../../../docs/limits.md");
        let section = page.lines().skip_while(|line| !line.ends_with("# Why a publish waits"));
        let lines = section.skip(1).take_while(|line| !line.starts_with('#'));
        let rows: Vec<&str> = lines.filter(|line| line.starts_with("| `")).collect();
        assert_eq!(rows.len(), FlowReason::ALL.len());
        for reason in FlowReason::ALL {
            let (_, label, text) = reason.describe();
            let start = format!("| `{label}` | *{text}*");
            let row = rows.iter().find(|row| row.starts_with(&start)).expect(label);
            let effect = row.split('|').nth(4).unwrap().to_lowercase();
            assert_eq!(!effect.starts_with(" nacked"), reason.can_cause(FlowAction::Wait), "{row}");
            assert_eq!(effect.contains("nacked"), reason.can_cause(FlowAction::Nack), "{row}");
        }
    }
}
