//! The effective settings of a queue, which differ by its type.

use message::group::group_id;
use metadata::effective::QueueSettings;
use metadata::objects::Name;
use metadata::objects::queue::{Queue, QueueKind};
use model::settings::{Deduplication, Exemption, NodeDefaults, Retention, Safeguards};
use model::time::Millis;
use model::version;
use queue_core::settings::{Semantics, Settings};
use serde::{Deserialize, Serialize};

use crate::spec::QueueRole;

/// The type of a queue, which never changes, and the settings that apply to that type.
///
/// The settings of a replicated queue are stored in its log and snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TypeSettings {
    Classic(Settings),
    Quorum { queue: Settings, deduplication: Option<Deduplication> },
    Stream(StreamSettings),
    Delay(DelaySettings),
    Retained(RetainedSettings),
}

/// The settings of a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamSettings {
    pub retention: Retention,
    /// Changes with every forced shrink, which may have lost the newest messages.
    pub shrink_epoch: u64,
    pub deduplication: Option<Deduplication>,
}

/// The settings of a delay queue. It refuses a publish that would exceed a limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelaySettings {
    /// The delayed exchange, which routes the messages when they are due.
    pub exchange: Name,
    /// Maximum number of pending and due messages (`x-max-length`). `None` means no limit.
    pub max_length: Option<u64>,
    /// Maximum total size of their bodies (`x-max-length-bytes`). `None` means no limit.
    pub max_length_bytes: Option<u64>,
}

/// The limits of a store of retained messages. It refuses a publish that would exceed one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedSettings {
    /// Maximum number of topics. `None` means no limit.
    pub max_length: Option<u64>,
    /// Maximum total size of the bodies. `None` means no limit.
    pub max_length_bytes: Option<u64>,
}

impl TypeSettings {
    /// Selects the `effective` settings that apply to the type of `queue`.
    pub(crate) fn new(queue: &Queue, effective: &QueueSettings, defaults: NodeDefaults) -> Self {
        if let Some(exchange) = &queue.delayed_exchange {
            return Self::Delay(DelaySettings {
                exchange: Name::clone(exchange),
                max_length: effective.max_length,
                max_length_bytes: effective.max_bytes,
            });
        }
        if queue.is_retained_store() {
            let (max_length, max_length_bytes) = (effective.max_length, effective.max_bytes);
            return Self::Retained(RetainedSettings { max_length, max_length_bytes });
        }
        let queue_settings = |semantics| Settings {
            max_length: effective.max_length,
            max_length_bytes: effective.max_bytes,
            overflow: effective.overflow,
            message_ttl: effective.ttl,
            expires: effective.expires,
            dead_letter: effective.dead_letter_exchange.is_some(),
            at_least_once: effective.dead_letters_at_least_once,
            delivery_limit: effective
                .delivery_limit
                .map(|limit| u32::try_from(limit).unwrap_or(u32::MAX)),
            scheduling: effective.scheduling.clone(),
            max_priority: effective.max_priority,
            single_active_consumer: effective.single_active_consumer,
            consumer_timeout: effective
                .consumer_timeout
                .or(defaults.consumer_timeout.filter(|_| queue.takes_default_timeout())),
            auto_delete: queue.auto_delete,
            semantics,
            paused_groups: queue.paused_groups.iter().map(|key| group_id(key.as_bytes())).collect(),
            history_length: effective
                .history_length
                .filter(|_| queue.has_raft_group())
                .unwrap_or(0),
            safeguards: effective.safeguards.map(|safeguards| Safeguards {
                is_expiry_imposed: is_expiry_imposed(queue, effective, defaults),
                unverified_downtime: defaults.downtime.filter(|_| !safeguards.is_store),
                ..safeguards
            }),
        };
        let deduplication = effective.deduplication.clone();
        match queue.kind {
            QueueKind::Classic => Self::Classic(queue_settings(Semantics::Classic)),
            QueueKind::Quorum => {
                Self::Quorum { queue: queue_settings(Semantics::Quorum), deduplication }
            }
            QueueKind::Stream => Self::Stream(StreamSettings {
                retention: Retention {
                    max_bytes: effective.max_bytes,
                    max_age: effective.max_age,
                    exemption: defaults.downtime.map_or(Exemption::Nothing, Exemption::Downtime),
                },
                // A forced shrink gives the group a new address.
                shrink_epoch: queue.members.first().map_or(0, |member| member.group),
                deduplication,
            }),
        }
    }

    /// The settings of a classic or quorum queue; `None` for other types.
    pub fn queue(&self) -> Option<&Settings> {
        match self {
            Self::Classic(queue) | Self::Quorum { queue, .. } => Some(queue),
            Self::Stream(_) | Self::Delay(_) | Self::Retained(_) => None,
        }
    }

    /// The lowest cluster version that can store these settings.
    pub fn version(&self) -> u8 {
        let is_guarded = match self {
            Self::Stream(stream) => matches!(stream.retention.exemption, Exemption::Downtime(_)),
            _ => self.safeguards().is_some(),
        };
        if is_guarded { version::V2 } else { version::INITIAL }
    }

    /// See [`Settings::safeguards`].
    pub fn safeguards(&self) -> Option<Safeguards> {
        self.queue()?.safeguards
    }

    /// `None` if duplicates are accepted.
    pub fn deduplication(&self) -> Option<&Deduplication> {
        match self {
            Self::Quorum { deduplication, .. } => deduplication.as_ref(),
            Self::Stream(stream) => stream.deduplication.as_ref(),
            Self::Classic(_) | Self::Delay(_) | Self::Retained(_) => None,
        }
    }

    pub(crate) fn keeps_history(&self) -> bool {
        self.queue().is_some_and(|queue| queue.history_length > 0)
    }

    /// Whether the queue is deleted when it has been unused for some time (`x-expires`).
    pub fn can_expire(&self) -> bool {
        self.queue().is_some_and(|queue| queue.expires.is_some())
    }

    /// See [`Settings::consumer_timeout`].
    pub fn consumer_timeout(&self) -> Option<Millis> {
        self.queue()?.consumer_timeout
    }
}

/// Whether `queue` belongs to an MQTT session whose expiry is the node's maximum, or the default
/// that was in force when it last connected. A client that has asked for exactly that time cannot
/// be told from one that has asked for more.
fn is_expiry_imposed(queue: &Queue, effective: &QueueSettings, defaults: NodeDefaults) -> bool {
    // Fixed, because it describes stored sessions, whatever a later default is.
    const DEFAULT: Millis = Millis(24 * 3_600_000);
    let is_maximum = |expires| expires == DEFAULT || Some(expires) == defaults.max_session_expiry;
    QueueRole::of(&queue.name) != QueueRole::Ordinary
        && effective.expires.is_some_and(is_maximum)
        && !effective.effective_policy_definition.contains_key("expires")
}

impl From<Settings> for TypeSettings {
    /// A classic queue, or a quorum queue without deduplication.
    fn from(queue: Settings) -> Self {
        match queue.semantics {
            Semantics::Classic => Self::Classic(queue),
            Semantics::Quorum => Self::Quorum { queue, deduplication: None },
        }
    }
}
