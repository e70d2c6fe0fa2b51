//! Effective queue settings: declaration arguments merged with policies.

use std::collections::BTreeSet;

use model::scheduling::{GroupId, Scheduling};
use model::settings::{Overflow, Safeguards};
use model::time::Millis;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The effective arguments of a queue.
///
/// The driver merges declaration arguments, policies and operator policies, and passes changes to
/// the state machine with `Command::Configure`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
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
    /// Delayed retries, delivery limits and message groups.
    pub scheduling: Scheduling,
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
    #[serde(skip)]
    pub semantics: Semantics,
    /// `None` selects the behaviour of cluster version 1.
    #[serde(skip)]
    pub safeguards: Option<Safeguards>,
    /// The groups that deliver nothing. Stored only with `safeguards`.
    #[serde(skip)]
    pub paused_groups: BTreeSet<GroupId>,
    /// The number of settled messages to remember (`x-history-length`). Stored only with `safeguards`.
    #[serde(skip)]
    pub history_length: u32,
}

/// The derived fields of [`Settings`], followed by those that it skips.
#[derive(Serialize, Deserialize)]
struct StoredSettings(#[serde(with = "Settings")] Settings, StoredSemantics);

/// Cluster version 1 stores a [`Semantics`] in this place, which encodes like the first two variants.
#[derive(Serialize, Deserialize)]
enum StoredSemantics {
    Classic,
    Quorum,
    Guarded(Semantics, Safeguards, BTreeSet<GroupId>, u32),
}

impl Serialize for Settings {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let semantics = match (self.semantics, self.safeguards) {
            (Semantics::Classic, None) => StoredSemantics::Classic,
            (Semantics::Quorum, None) => StoredSemantics::Quorum,
            (semantics, Some(safeguards)) => StoredSemantics::Guarded(
                semantics,
                safeguards,
                self.paused_groups.clone(),
                self.history_length,
            ),
        };
        StoredSettings(self.clone(), semantics).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Settings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let StoredSettings(settings, stored) = StoredSettings::deserialize(deserializer)?;
        Ok(match stored {
            StoredSemantics::Classic => Self { semantics: Semantics::Classic, ..settings },
            StoredSemantics::Quorum => Self { semantics: Semantics::Quorum, ..settings },
            StoredSemantics::Guarded(semantics, safeguards, paused_groups, history_length) => {
                let safeguards = Some(safeguards);
                Self { semantics, safeguards, paused_groups, history_length, ..settings }
            }
        })
    }
}

/// Selects classic or quorum queue semantics.
///
/// | | classic | quorum |
/// |---|---|---|
/// | requeued messages | return to their original position | are delivered first, in requeue order |
/// | priorities | up to `max_priority`, default 0 | 0 to 31, default 4 |
/// | consumer timeout | requeues all of the consumer's messages, and is a failure | requeues the overdue messages, and is a failure only with groups or a multiplier |
/// | message groups | no | yes |
/// | unsettled messages prevent queue expiry | no | yes |
/// | length limit after a requeue | applies before redelivery | applies after redelivery |
/// | single active consumer | highest priority, then oldest; never preempted | highest priority, then oldest; preempted by a higher priority once its messages are settled |
/// | at-least-once dead-lettering | no | optional |
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Semantics {
    /// Follows RabbitMQ's classic queues.
    #[default]
    Classic,
    /// Follows the quorum queues of RabbitMQ 4.3.
    Quorum,
}

impl Settings {
    /// Creates settings without limits or options.
    pub fn new(semantics: Semantics) -> Self {
        Self { semantics, ..Self::default() }
    }

    /// Resets options that the queue type or the other settings do not support.
    #[must_use]
    pub(crate) fn normalize(mut self) -> Self {
        if self.semantics == Semantics::Quorum && self.overflow == Overflow::RejectPublishDlx {
            self.overflow = Overflow::DropHead;
        }
        if self.semantics == Semantics::Classic {
            self.scheduling.groups = None;
        }
        self.at_least_once = self.is_at_least_once();
        self
    }

    /// Whether `at_least_once` is set and supported.
    pub fn is_at_least_once(&self) -> bool {
        let supported =
            self.semantics == Semantics::Quorum && self.overflow == Overflow::RejectPublish;
        self.at_least_once && self.dead_letter && supported
    }

    /// Whether a publish that exceeds the length limits is dead-lettered as well as refused.
    pub fn dead_letters_refusals(&self) -> bool {
        self.dead_letter && self.overflow == Overflow::RejectPublishDlx
    }

    /// Whether the queue stores the messages that were [set aside](model::set_aside).
    pub fn is_store(&self) -> bool {
        self.safeguards.is_some_and(|it| it.is_store)
    }

    /// Whether failures have consequences, so that the queue looks for the message that caused them.
    #[inline]
    pub(crate) fn assigns_blame(&self) -> bool {
        self.safeguards.is_some()
            && (self.delivery_limit.is_some() || self.scheduling.retry.is_some())
    }

    pub(crate) fn is_over_delivery_limit(&self, failures: u32) -> bool {
        self.delivery_limit.is_some_and(|limit| failures > limit)
    }

    /// Whether retries back off exponentially.
    pub(crate) fn has_retry_multiplier(&self) -> bool {
        self.scheduling.retry.is_some_and(|retry| retry.multiplier.is_some())
    }

    /// The headers that count the earlier deliveries of a redelivered message: all of them, and those
    /// that failed.
    pub fn count_headers(
        &self,
        acquired: u32,
        failed: u32,
    ) -> impl Iterator<Item = (&'static str, u32)> + use<> {
        let (acquired, failed) = match self.semantics {
            Semantics::Classic => (0, self.delivery_limit.map_or(0, |_| failed)),
            Semantics::Quorum => (acquired, failed),
        };
        let headers = [("x-acquired-count", acquired), ("x-delivery-count", failed)];
        headers.into_iter().filter(|(_, count)| *count > 0)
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
}
