//! Queue settings that the metadata resolves and the state machines of queues apply.

use serde::{Deserialize, Serialize};

use crate::id::Seq;
use crate::time::{Millis, Timestamp};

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

/// How a classic or quorum queue avoids discards that no application or operator chose. A queue has these
/// settings from [cluster version 2](crate::version::V2) on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Safeguards {
    pub at_delivery_limit: AtLimit,
    pub dead_letters: DeadLetterFallback,
    /// The queue expires only by a default of the node, so it first sets its messages aside.
    pub is_expiry_imposed: bool,
    /// The queue is the [store](crate::set_aside::QUEUE) of its virtual host.
    pub is_store: bool,
    /// Messages that may have expired only through this downtime are set aside.
    pub unverified_downtime: Option<Downtime>,
}

/// What a queue without a dead letter exchange does with a message that exceeds its delivery limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AtLimit {
    /// An argument or policy sets the limit.
    #[default]
    Discard,
    SetAside,
    /// The message stays, and stops its ordered group.
    Park,
}

/// What happens to dead letters that reach no queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeadLetterFallback {
    #[default]
    SetAside,
    /// An argument or policy sets the `at-most-once` strategy.
    Discard,
    /// The policy that names the dead letter exchange skips the queue, so all are set aside.
    PolicySkipped,
}

/// A time for which a node was down according to its own clock, and to no other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downtime {
    pub from: Timestamp,
    pub to: Timestamp,
}

impl Downtime {
    pub fn duration(self) -> Millis {
        Millis(self.to.0.saturating_sub(self.from.0))
    }

    /// The last deadline for which the downtime took at least half of the time that remained.
    pub fn doubtful_until(self) -> Timestamp {
        self.to + self.duration()
    }

    /// Whether the downtime is the main reason for which a message expires at `deadline`.
    pub fn has_hastened(self, arrived_at: Timestamp, deadline: Timestamp) -> bool {
        arrived_at < self.to && self.from < deadline && deadline <= self.doubtful_until()
    }
}

/// What the local node contributes to the settings of every queue.
#[derive(Debug, Clone, Copy, Default)]
pub struct NodeDefaults {
    /// For queues and consumers that do not set their own timeout.
    pub consumer_timeout: Option<Millis>,
    /// `mqtt.max_session_expiry`.
    pub max_session_expiry: Option<Millis>,
    /// The last long downtime of the node, while it can still hasten an expiry.
    pub downtime: Option<Downtime>,
}

/// The back-off of requeued messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayedRetry {
    pub retry_type: RetryType,
    /// The delay after the first failed delivery, and that of a message that never failed.
    pub min: Millis,
    /// Upper bound of the delay.
    pub max: Millis,
    /// Each further failure multiplies the delay by this, and `basic.nack` with requeue counts as
    /// a failure. With `None`, each one adds `min`, as in RabbitMQ.
    pub multiplier: Option<u8>,
    /// By how much a delay may be shorter, from 0 to 100.
    pub jitter_percent: u8,
}

impl DelayedRetry {
    /// RabbitMQ's back-off.
    pub fn linear(retry_type: RetryType, min: Millis, max: Millis) -> Self {
        Self { retry_type, min, max, multiplier: None, jitter_percent: 0 }
    }

    /// The delay for the requeued message `seq` with `delivery_count` failures, or `None` if the
    /// retry type does not cover this requeue.
    #[must_use]
    pub fn delay(&self, seq: Seq, failed: bool, delivery_count: u32) -> Option<Millis> {
        let applies = match self.retry_type {
            RetryType::Failed => failed,
            RetryType::Returned => !failed,
            RetryType::All => true,
        };
        let failures = delivery_count.max(1);
        let factor = match self.multiplier {
            Some(multiplier) => u64::from(multiplier).saturating_pow(failures - 1),
            None => failures.into(),
        };
        let delay = self.min.0.saturating_mul(factor).min(self.max.0);
        let max_jitter = delay.saturating_mul(self.jitter_percent.min(100).into()) / 100;
        // All members must agree on the jitter. Fibonacci hashing spreads consecutive messages evenly.
        let hash = (seq.0 ^ (u64::from(failures) << 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let jitter = ((u128::from(hash) * u128::from(max_jitter)) >> 64) as u64;
        applies.then_some(Millis(delay - jitter))
    }
}

/// Selects the requeues that are delayed (`x-delayed-retry-type`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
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
        self.into()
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
    pub exemption: Exemption,
}

/// What a stream keeps beyond its limits. The first two variants encode like a `bool`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exemption {
    #[default]
    Nothing,
    /// Only version 0.3.0 sets this, and its logs must replay unchanged.
    Everything,
    /// The downtime does not count towards the age of the messages whose removal it would hasten.
    Downtime(Downtime),
}

impl Retention {
    /// When a message that arrived at `arrived_at` is too old.
    pub fn deadline(&self, arrived_at: Timestamp) -> Option<Timestamp> {
        let deadline = arrived_at + self.max_age?;
        match self.exemption {
            Exemption::Everything => None,
            Exemption::Downtime(it) if it.has_hastened(arrived_at, deadline) => {
                Some(deadline + it.duration())
            }
            Exemption::Nothing | Exemption::Downtime(_) => Some(deadline),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINEAR: DelayedRetry = DelayedRetry {
        retry_type: RetryType::Failed,
        min: Millis(10),
        max: Millis(45),
        multiplier: None,
        jitter_percent: 0,
    };

    fn delays(retry: DelayedRetry) -> [u64; 6] {
        [0, 1, 2, 3, 4, u32::MAX].map(|count| retry.delay(Seq(1), true, count).unwrap().0)
    }

    #[test]
    fn a_retry_delay_grows_linearly_or_by_its_multiplier_up_to_the_maximum() {
        assert_eq!(delays(LINEAR), [10, 10, 20, 30, 40, 45]);
        assert_eq!(
            delays(DelayedRetry { multiplier: Some(2), ..LINEAR }),
            [10, 10, 20, 40, 45, 45]
        );
        assert_eq!(delays(DelayedRetry { multiplier: Some(1), ..LINEAR }), [10; 6]);
        assert_eq!(delays(DelayedRetry { max: Millis(5), ..LINEAR }), [5; 6]);
    }

    #[test]
    fn the_retry_type_selects_the_requeues_that_are_delayed() {
        let is_delayed = |retry_type| {
            let retry = DelayedRetry { retry_type, ..LINEAR };
            [true, false].map(|failed| retry.delay(Seq(1), failed, 1).is_some())
        };
        assert_eq!(is_delayed(RetryType::Failed), [true, false]);
        assert_eq!(is_delayed(RetryType::Returned), [false, true]);
        assert_eq!(is_delayed(RetryType::All), [true, true]);
    }

    #[test]
    fn jitter_spreads_messages_that_fail_together_over_its_whole_range() {
        let retry =
            DelayedRetry { min: Millis(1000), max: Millis(1000), jitter_percent: 20, ..LINEAR };
        let mut counts = [0; 10];
        for seq in 1..=1000 {
            let shorter_by = 1000 - retry.delay(Seq(seq), true, 1).unwrap().0;
            counts[usize::try_from(shorter_by / 20).unwrap()] += 1;
        }
        assert!(counts.iter().all(|count| (90..110).contains(count)), "{counts:?}");
    }
}
