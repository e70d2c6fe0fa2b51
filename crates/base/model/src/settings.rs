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
    /// A rejection without requeue parks an ordered group too (`x-group-on-dead-letter`).
    pub parks_rejected: bool,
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
    #[serde(with = "stored_multiplier")]
    pub multiplier: Option<Multiplier>,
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
        let delay = match self.multiplier {
            Some(multiplier) => multiplier.grow(self.min, failures - 1, self.max).0,
            None => self.min.0.saturating_mul(failures.into()).min(self.max.0),
        };
        let max_jitter = delay.saturating_mul(self.jitter_percent.min(100).into()) / 100;
        // All members must agree on the jitter. Fibonacci hashing spreads consecutive messages evenly.
        let hash = (seq.0 ^ (u64::from(failures) << 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let jitter = ((u128::from(hash) * u128::from(max_jitter)) >> 64) as u64;
        applies.then_some(Millis(delay - jitter))
    }
}

/// The factor by which each failure lengthens a delay. Displays like `2` or `1.5`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Multiplier {
    /// Replicas must agree on each delay, which rules out floating point.
    hundredths: u16,
}

impl Multiplier {
    /// Rounds to two decimals. `None` unless `factor` is from 1 to 10.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "in range")]
    pub fn new(factor: f64) -> Option<Self> {
        (1.0..=10.0).contains(&factor).then(|| Self { hundredths: (factor * 100.0).round() as u16 })
    }

    /// `None` for a fraction, which needs cluster version 2.
    pub fn whole(self) -> Option<u8> {
        u8::try_from(self.hundredths / 100).ok().filter(|_| self.hundredths.is_multiple_of(100))
    }

    /// Multiplies `delay` this many `times`, up to `max`.
    fn grow(self, delay: Millis, times: u32, max: Millis) -> Millis {
        // In microseconds, so that a small factor lengthens even one millisecond.
        let [mut micros, max_micros] = [delay, max].map(|it| u128::from(it.0) * 1000);
        for _ in 0..times {
            let longer = micros * u128::from(self.hundredths) / 100;
            if longer <= micros || micros >= max_micros {
                break;
            }
            micros = longer;
        }
        Millis(u64::try_from(micros / 1000).unwrap_or(u64::MAX).min(max.0))
    }
}

impl std::fmt::Display for Multiplier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        (f64::from(self.hundredths) / 100.0).fmt(f)
    }
}

/// Cluster version 1 stores an optional integer, which encodes like the first two variants.
mod stored_multiplier {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Multiplier;

    #[derive(Serialize, Deserialize)]
    enum Stored {
        None,
        Whole(u8),
        Hundredths(u16),
    }

    #[expect(clippy::ref_option, clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
    pub(super) fn serialize<S: Serializer>(
        it: &Option<Multiplier>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        let stored =
            |it: Multiplier| it.whole().map_or(Stored::Hundredths(it.hundredths), Stored::Whole);
        it.map_or(Stored::None, stored).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Multiplier>, D::Error> {
        Ok(match Stored::deserialize(from)? {
            Stored::None => None,
            Stored::Whole(factor) => Some(Multiplier { hundredths: u16::from(factor) * 100 }),
            Stored::Hundredths(hundredths) => Some(Multiplier { hundredths }),
        })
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
    pub const KEY_BYTES: u64 = 100;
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
            delays(DelayedRetry { multiplier: Multiplier::new(2.0), ..LINEAR }),
            [10, 10, 20, 40, 45, 45]
        );
        assert_eq!(delays(DelayedRetry { multiplier: Multiplier::new(1.0), ..LINEAR }), [10; 6]);
        let fractional = DelayedRetry { multiplier: Multiplier::new(1.5), ..LINEAR };
        assert_eq!(delays(fractional)[..4], [10, 10, 15, 22]);
        assert_eq!(crate::codec::decode(&crate::codec::encode(&fractional)), Ok(fractional));
        assert_eq!(fractional.multiplier.unwrap().to_string(), "1.5");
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
