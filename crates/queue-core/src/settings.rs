//! Effective queue settings: declaration arguments merged with policies.

use std::sync::Arc;

use model::settings::{Deduplication, DeduplicationWindow, DelayedRetry, Overflow, RetryType};
use model::time::Millis;

use crate::error::DecodeError;
use crate::varint::{self, Reader};

/// The effective arguments of a queue.
///
/// The driver merges declaration arguments, policies and operator policies, and passes changes to
/// the state machine with `Command::Configure`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent queue arguments")]
pub struct Settings {
    /// Maximum number of ready and delayed messages (`x-max-length`). `None` means no limit.
    pub max_length: Option<u64>,
    /// Maximum total body size of ready and delayed messages (`x-max-length-bytes`). `None` means
    /// no limit.
    pub max_length_bytes: Option<u64>,
    /// Behaviour at a length limit (`x-overflow`).
    pub overflow: Overflow,
    /// Message TTL, measured from enqueue (`x-message-ttl`). With 0, a message expires unless it is
    /// delivered immediately. Changes do not affect messages that are already enqueued.
    pub message_ttl: Option<Millis>,
    /// Idle time after which the queue is deleted (`x-expires`). Consumers, `basic.get` and
    /// redeclaration count as use, as do unsettled messages of a quorum queue. Pending dead letters
    /// postpone the deletion.
    pub expires: Option<Millis>,
    /// Whether a dead letter exchange is set. If so, messages that expire, are rejected or exceed a
    /// limit produce `Effect::DeadLetter` instead of `Effect::Release`.
    pub dead_letter: bool,
    /// Whether `x-dead-letter-strategy` is `at-least-once`. If so, pending dead letters count
    /// towards the length limits, and the driver retries those that are unroutable or refused.
    /// Ignored unless this is a quorum queue with a dead letter exchange and
    /// [`Overflow::RejectPublish`].
    pub at_least_once: bool,
    /// Maximum number of failed deliveries (`x-delivery-limit`): with 3, the fourth failure
    /// discards the message. `None` means no limit.
    pub delivery_limit: Option<u32>,
    /// Delay before requeued messages are redelivered (`x-delayed-retry-type`, `-min` and `-max`).
    /// Quorum queues only.
    pub delayed_retry: Option<DelayedRetry>,
    /// The highest priority of a classic queue (`x-max-priority`); higher ones are capped.
    /// `None`: priorities are ignored. Quorum queues always have 32 levels.
    pub max_priority: Option<u8>,
    /// Only one consumer at a time gets messages (`x-single-active-consumer`).
    pub single_active_consumer: bool,
    /// Maximum time a message may stay unsettled (`x-consumer-timeout`), unless the subscription
    /// sets its own. `None` means no timeout.
    pub consumer_timeout: Option<Millis>,
    /// Delete the queue when its last consumer is cancelled. A queue that never had a consumer is
    /// kept.
    pub auto_delete: bool,
    /// The queue stores the pending messages of a delayed exchange. A message is then never ready:
    /// it is delayed until its TTL has elapsed, and then becomes a pending dead letter. Quorum
    /// queues only.
    pub is_delay_queue: bool,
    /// Drop published messages whose key is already known. Applied by the quorum queue state
    /// machine, which sees the headers.
    pub deduplication: Option<Arc<Deduplication>>,
    /// Set for a stream. Its messages are then kept by `stream-core`, and this state machine only
    /// registers its consumers.
    pub retention: Option<Retention>,
    /// Streams only: changes with every forced shrink, which may have lost the newest messages.
    pub shrink_epoch: u64,
    pub semantics: Semantics,
}

/// The limits beyond which a stream removes its oldest messages. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retention {
    /// Total size of bodies, properties and routes (`x-max-length-bytes`).
    pub max_bytes: Option<u64>,
    /// Time since arrival (`x-max-age`).
    pub max_age: Option<Millis>,
}

/// Selects classic or quorum queue semantics.
///
/// | | classic | quorum |
/// |---|---|---|
/// | requeued messages | return to their original position | are delivered first, in requeue order |
/// | priorities | up to `max_priority`, default 0 | 0 to 31, default 4 |
/// | consumer timeout | requeues all of the consumer's messages as failed | requeues the overdue messages without a failure |
/// | delayed retry | no | yes |
/// | unsettled messages prevent queue expiry | no | yes |
/// | length limit after a requeue | applies before redelivery | applies after redelivery |
/// | single active consumer | highest priority, then oldest; never preempted | highest priority, then oldest; preempted by a higher priority once its messages are settled |
/// | delivery count is persisted by | `Effect::MetaChanged` | the log and snapshots |
/// | at-least-once dead-lettering | no | optional |
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Semantics {
    /// Follows RabbitMQ's classic queues.
    Classic,
    /// Follows the quorum queues of RabbitMQ 4.3.
    Quorum,
}

impl Settings {
    /// Creates settings without limits or options.
    pub fn new(semantics: Semantics) -> Self {
        Self {
            max_length: None,
            max_length_bytes: None,
            overflow: Overflow::DropHead,
            message_ttl: None,
            expires: None,
            dead_letter: false,
            at_least_once: false,
            delivery_limit: None,
            delayed_retry: None,
            max_priority: None,
            single_active_consumer: false,
            consumer_timeout: None,
            auto_delete: false,
            is_delay_queue: false,
            deduplication: None,
            retention: None,
            shrink_epoch: 0,
            semantics,
        }
    }

    /// Resets options that the queue type or the other settings do not support.
    #[must_use]
    pub(crate) fn normalize(mut self) -> Self {
        if self.semantics == Semantics::Quorum && self.overflow == Overflow::RejectPublishDlx {
            self.overflow = Overflow::DropHead;
        }
        if self.semantics == Semantics::Classic {
            self.delayed_retry = None;
            self.is_delay_queue = false;
        }
        let supported =
            self.semantics == Semantics::Quorum && self.overflow == Overflow::RejectPublish;
        self.at_least_once &= self.dead_letter && supported;
        self
    }

    /// Whether a publish that exceeds the length limits is dead-lettered as well as refused.
    pub fn dead_letters_refusals(&self) -> bool {
        self.dead_letter && self.overflow == Overflow::RejectPublishDlx
    }

    /// Maps a message's `priority` property to a priority level of this queue.
    pub fn priority_level(&self, priority: Option<u8>) -> u8 {
        match (self.semantics, self.max_priority) {
            (Semantics::Classic, None) => 0,
            (Semantics::Classic, Some(max)) => priority.unwrap_or(0).min(max),
            (Semantics::Quorum, _) => priority.unwrap_or(4).min(31),
        }
    }

    /// The lower of the queue's message TTL and the per-message TTL.
    pub fn effective_ttl(&self, per_message: Option<Millis>) -> Option<Millis> {
        self.message_ttl.into_iter().chain(per_message).min()
    }

    const VERSION: u8 = 1;
    const DELAY_QUEUE: u8 = 1;
    /// The header name, the window size and the TTL follow. A size or TTL of 0 means none.
    const DEDUPLICATION: u8 = 2;
    /// The size limit and the age limit follow, each plus one or 0 for none, then the shrink epoch.
    const RETENTION: u8 = 4;

    /// Encodes the version, two flag bytes, a varint for each numeric setting that is present,
    /// and a third flag byte followed by the settings that it announces.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![Self::VERSION, 0, 0];
        let flags = [
            self.semantics == Semantics::Quorum,
            self.overflow == Overflow::RejectPublish,
            self.overflow == Overflow::RejectPublishDlx,
            self.dead_letter,
            self.single_active_consumer,
            self.auto_delete,
        ];
        for (bit, _) in flags.into_iter().enumerate().filter(|(_, set)| *set) {
            out[1] |= 1 << bit;
        }
        out[1] |= match self.delayed_retry.map(|retry| retry.retry_type) {
            None => 0,
            Some(RetryType::Failed) => 1 << 6,
            Some(RetryType::Returned) => 2 << 6,
            Some(RetryType::All) => 3 << 6,
        };
        let numbers = [
            self.max_length,
            self.max_length_bytes,
            self.message_ttl.map(|duration| duration.0),
            self.expires.map(|duration| duration.0),
            self.delivery_limit.map(u64::from),
            self.max_priority.map(u64::from),
            self.consumer_timeout.map(|duration| duration.0),
        ];
        for (bit, number) in numbers.into_iter().enumerate() {
            if let Some(number) = number {
                out[2] |= 1 << bit;
                varint::put(&mut out, number);
            }
        }
        out[2] |= u8::from(self.at_least_once) << 7;
        if let Some(retry) = self.delayed_retry {
            varint::put(&mut out, retry.min.0);
            varint::put(&mut out, retry.max.0);
        }
        let extended_flags = (u8::from(self.is_delay_queue) * Self::DELAY_QUEUE)
            | (u8::from(self.deduplication.is_some()) * Self::DEDUPLICATION)
            | (u8::from(self.retention.is_some()) * Self::RETENTION);
        out.push(extended_flags);
        if let Some(Deduplication { header, window }) = self.deduplication.as_deref() {
            varint::put(&mut out, header.len() as u64);
            out.extend_from_slice(header.as_bytes());
            varint::put(&mut out, window.map_or(0, |window| window.size.into()));
            varint::put(&mut out, window.and_then(|window| window.ttl).map_or(0, |ttl| ttl.0));
        }
        if let Some(Retention { max_bytes, max_age }) = self.retention {
            for limit in [max_bytes, max_age.map(|age| age.0)] {
                varint::put(&mut out, limit.map_or(0, |limit| limit.wrapping_add(1)));
            }
            varint::put(&mut out, self.shrink_epoch);
        }
        out
    }

    /// Decodes the output of [`Settings::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let version = reader.byte()?;
        if version != Self::VERSION {
            return Err(DecodeError::Version(version));
        }
        let flags = reader.byte()?;
        let presence_mask = reader.byte()?;
        let flag = |bit: u8| flags >> bit & 1 != 0;
        let has = |bit: u8| presence_mask >> bit & 1 != 0;
        let mut settings = Self {
            is_delay_queue: false,
            deduplication: None,
            retention: None,
            shrink_epoch: 0,
            semantics: if flag(0) { Semantics::Quorum } else { Semantics::Classic },
            overflow: match (flag(1), flag(2)) {
                (false, false) => Overflow::DropHead,
                (true, false) => Overflow::RejectPublish,
                (false, true) => Overflow::RejectPublishDlx,
                (true, true) => return Err(DecodeError::Flags(flags)),
            },
            dead_letter: flag(3),
            at_least_once: has(7),
            single_active_consumer: flag(4),
            auto_delete: flag(5),
            max_length: has(0).then(|| reader.take()).transpose()?,
            max_length_bytes: has(1).then(|| reader.take()).transpose()?,
            message_ttl: has(2).then(|| reader.millis()).transpose()?,
            expires: has(3).then(|| reader.millis()).transpose()?,
            delivery_limit: has(4).then(|| reader.take_as()).transpose()?,
            max_priority: has(5).then(|| reader.take_as()).transpose()?,
            consumer_timeout: has(6).then(|| reader.millis()).transpose()?,
            delayed_retry: match flags >> 6 {
                0 => None,
                retry_type => Some(DelayedRetry {
                    retry_type: match retry_type {
                        1 => RetryType::Failed,
                        2 => RetryType::Returned,
                        _ => RetryType::All,
                    },
                    min: reader.millis()?,
                    max: reader.millis()?,
                }),
            },
        };
        let flags = reader.flags(Self::DELAY_QUEUE | Self::DEDUPLICATION | Self::RETENTION)?;
        settings.is_delay_queue = flags & Self::DELAY_QUEUE != 0;
        if flags & Self::DEDUPLICATION != 0 {
            settings.deduplication = Some(Arc::new(decode_deduplication(&mut reader)?));
        }
        if flags & Self::RETENTION != 0 {
            let max_bytes = reader.take()?.checked_sub(1);
            let max_age = reader.take()?.checked_sub(1).map(Millis);
            settings.retention = Some(Retention { max_bytes, max_age });
            settings.shrink_epoch = reader.take()?;
        }
        reader.finish()?;
        Ok(settings)
    }
}

fn decode_deduplication(reader: &mut Reader<'_>) -> Result<Deduplication, DecodeError> {
    let len = reader.take_as()?;
    let header = String::from_utf8(reader.bytes(len)?.to_vec())
        .map_err(|_| DecodeError::Value("header name is not UTF-8"))?;
    let size: u32 = reader.take_as()?;
    let ttl = Some(reader.millis()?).filter(|ttl| ttl.0 > 0);
    Ok(Deduplication { header, window: (size > 0).then_some(DeduplicationWindow { size, ttl }) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_combination_round_trips() {
        for bits in 0..1_u32 << 14 {
            let bit = |bit: u32| bits >> bit & 1 != 0;
            let large = u64::MAX - u64::from(bits);
            let settings = Settings {
                max_length: bit(0).then_some(large),
                max_length_bytes: bit(1).then_some(0),
                overflow: match bits >> 2 & 3 {
                    0 => Overflow::DropHead,
                    1 => Overflow::RejectPublish,
                    _ => Overflow::RejectPublishDlx,
                },
                message_ttl: bit(4).then_some(Millis(large)),
                expires: bit(5).then_some(Millis(60_000)),
                dead_letter: bit(6),
                at_least_once: bit(6) && bit(8),
                delivery_limit: bit(7).then_some(u32::MAX),
                max_priority: bit(8).then_some(u8::MAX),
                single_active_consumer: bit(9),
                consumer_timeout: bit(10).then_some(Millis(1)),
                auto_delete: bit(9) != bit(6),
                is_delay_queue: bit(0) != bit(11),
                deduplication: bit(1).then(|| {
                    let window = DeduplicationWindow { size: 7, ttl: bit(5).then_some(Millis(1)) };
                    let window = bit(4).then_some(window);
                    Arc::new(Deduplication { header: "id".to_owned(), window })
                }),
                retention: bit(7).then(|| Retention {
                    max_bytes: bit(0).then_some(0),
                    max_age: bit(4).then_some(Millis(1000)),
                }),
                shrink_epoch: u64::from(bit(7) && bit(8)),
                delayed_retry: match bits >> 12 {
                    0 => None,
                    1 => Some(RetryType::Failed),
                    2 => Some(RetryType::Returned),
                    _ => Some(RetryType::All),
                }
                .map(|retry_type| DelayedRetry {
                    retry_type,
                    min: Millis(1),
                    max: Millis(large),
                }),
                semantics: if bit(11) { Semantics::Quorum } else { Semantics::Classic },
            };
            let encoded = settings.encode();
            assert_eq!(Settings::decode(&encoded), Ok(settings));
            assert!(Settings::decode(&encoded[..encoded.len() - 1]).is_err());
        }
    }

    #[test]
    fn retry_delay_grows_linearly_up_to_max() {
        let retry = |retry_type| DelayedRetry { retry_type, min: Millis(10), max: Millis(25) };
        let failed = retry(RetryType::Failed);
        let delays = [0, 1, 2, 3, u32::MAX].map(|count| failed.delay(true, count).unwrap().0);
        assert_eq!(delays, [10, 10, 20, 25, 25]);
        assert_eq!(failed.delay(false, 1), None);
        assert_eq!(retry(RetryType::Returned).delay(true, 1), None);
        assert_eq!(retry(RetryType::Returned).delay(false, 2), Some(Millis(20)));
        assert_eq!(retry(RetryType::All).delay(false, 0), retry(RetryType::All).delay(true, 1));
        let small = DelayedRetry { max: Millis(5), ..failed };
        assert_eq!(small.delay(true, 1), Some(Millis(5)));
    }

    /// Changing these bytes requires a new format version.
    #[test]
    fn encoding_is_stable() {
        let settings = Settings {
            max_length: Some(300),
            overflow: Overflow::RejectPublish,
            dead_letter: true,
            delivery_limit: Some(20),
            ..Settings::new(Semantics::Quorum)
        };
        assert_eq!(settings.encode(), [1, 0b1011, 0b1_0001, 0xac, 2, 20, 0]);
    }

    #[test]
    fn decode_rejects_corrupt_input() {
        assert_eq!(Settings::decode(&[]), Err(DecodeError::Truncated));
        assert_eq!(Settings::decode(&[3, 0, 0]), Err(DecodeError::Version(3)));
        assert_eq!(Settings::decode(&[1, 0b110, 0]), Err(DecodeError::Flags(0b110)));
        assert!(
            Settings::decode(&[1, 0, 0x80, 0]).is_ok(),
            "at-least-once decodes without a dead letter exchange"
        );
        assert_eq!(Settings::decode(&[1, 0, 0, 0, 0]), Err(DecodeError::Length(1)));
        let too_large = Settings::decode(&[1, 0, 0b10_0000, 0x80, 2]);
        assert_eq!(too_large, Err(DecodeError::Value("integer out of range")));
    }
}
