//! Queue settings that the metadata resolves and the state machines of queues apply.

use serde::{Deserialize, Serialize};

use crate::time::Millis;

/// Behaviour when a publish exceeds a length limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Overflow {
    /// Discard the oldest ready message of the lowest priority (`drop-head`).
    #[default]
    DropHead,
    /// Reject the publish (`reject-publish`). The limit is exact for both queue types, whereas
    /// RabbitMQ's quorum queues overshoot it and then reject until they are down to 80% of it.
    RejectPublish,
    /// Reject and dead-letter the publish (`reject-publish-dlx`). Quorum queues do not support this
    /// and use [`Overflow::DropHead`] instead.
    RejectPublishDlx,
}

impl Overflow {
    /// Parses an `x-overflow` value.
    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "drop-head" => Some(Self::DropHead),
            "reject-publish" => Some(Self::RejectPublish),
            "reject-publish-dlx" => Some(Self::RejectPublishDlx),
            _ => None,
        }
    }
}

/// Linear backoff for requeued messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayedRetry {
    pub retry_type: RetryType,
    /// Delay per failed delivery, and the delay of a message that never failed.
    pub min: Millis,
    /// Upper bound of the delay.
    pub max: Millis,
}

impl DelayedRetry {
    /// The delay for a requeued message with `delivery_count` failures, or `None` if the retry type
    /// does not cover this requeue.
    #[must_use]
    pub fn delay(&self, failed: bool, delivery_count: u32) -> Option<Millis> {
        let applies = match self.retry_type {
            RetryType::Failed => failed,
            RetryType::Returned => !failed,
            RetryType::All => true,
        };
        let delay = self.min.0.saturating_mul(delivery_count.max(1).into());
        applies.then_some(Millis(delay.min(self.max.0)))
    }
}

/// Selects the requeues that are delayed (`x-delayed-retry-type`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetryType {
    /// Requeues that count as a failed delivery (`failed`).
    Failed,
    /// Requeues that do not count as a failed delivery (`returned`).
    Returned,
    /// All requeues (`all`).
    All,
}

impl RetryType {
    /// Parses a `delayed-retry-type`. Returns `None` for `disabled` and unknown values.
    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "failed" => Some(Self::Failed),
            "returned" => Some(Self::Returned),
            "all" => Some(Self::All),
            _ => None,
        }
    }

    /// The name that [`Self::parse`] accepts.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Failed => "failed",
            Self::Returned => "returned",
            Self::All => "all",
        }
    }
}

/// How a queue recognizes a published message as a duplicate (`x-message-deduplication`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deduplication {
    /// The name of the header that holds the key (`x-deduplication-header`).
    pub header: String,
    /// `None` remembers a key only while its message is in the queue.
    pub window: Option<DeduplicationWindow>,
}

impl Deduplication {
    /// The approximate memory that a key takes on each member, in bytes.
    pub const KEY_BYTES: u64 = 90;
}

/// The keys that a queue remembers even after their messages have left it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeduplicationWindow {
    /// The maximum number of keys (`x-cache-size`). The oldest is forgotten first.
    pub size: u32,
    /// The maximum age of a key (`x-cache-ttl`). `None` means no limit.
    pub ttl: Option<Millis>,
}

/// The limits beyond which a stream removes its oldest messages. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// Total size of bodies, properties and routes (`x-max-length-bytes`).
    pub max_bytes: Option<u64>,
    /// Time since arrival (`x-max-age`).
    pub max_age: Option<Millis>,
    /// While set, nothing is removed. Only version 0.3.0 sets it, and its logs must replay unchanged.
    pub is_suspended: bool,
}
