//! The names and reasons of messages that the broker sets aside instead of dropping them on its own
//! (`docs/design/set-aside.md`).

use strum::VariantArray;

/// The internal quorum queue that stores the messages of one virtual host.
pub const QUEUE: &str = "amq.set-aside";

/// The header with the [`Reason::label`].
pub const REASON_HEADER: &str = "x-set-aside-reason";
/// The header with the queue that the message has left or was published to, or with its delayed
/// exchange.
pub const SOURCE_HEADER: &str = "x-set-aside-source";
/// The header with the user who owned the MQTT session of the message.
pub const OWNER_HEADER: &str = "x-set-aside-owner";
/// The owner of the messages of any other exclusive queue. No user has this identity.
pub const EXCLUSIVE_OWNER: &str = "exclusive";

/// The [`Reason::eviction_priority`] of replies.
pub const REPLY_PRIORITY: u8 = 0;

/// Why a message was set aside.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum Reason {
    /// It exceeded the default delivery limit of a queue without a dead letter exchange.
    DeliveryLimit,
    /// It is a dead letter whose exchange is missing, or routes it to no queue.
    DeadLetterUnroutable,
    /// It is a dead letter whose only targets would form a cycle.
    DeadLetterCycle,
    /// It is a dead letter that a full target refused.
    DeadLetterRefused,
    /// It is a dead letter of a queue that is skipped by the policy with its dead letter exchange.
    PolicySkipped,
    /// It was delayed, and routed to no queue when it was due.
    DelayedUnroutable,
    /// It may have expired only because the clock jumped while the node was down.
    UnverifiedExpiry,
    /// Its MQTT session reached the node's maximum expiry.
    SessionExpired,
    /// It was published to a queue that did not exist.
    NoQueue,
    /// Like `NoQueue`, but it is a reply, whose requester has probably left.
    UnclaimedReply,
    /// A worker has given up on it, in a queue without a dead letter exchange.
    Failed,
}

impl Reason {
    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.first_chunk().unwrap();

    /// The name in [`REASON_HEADER`] and in the HTTP API.
    pub fn label(self) -> &'static str {
        self.into()
    }

    pub fn parse(label: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.label() == label)
    }

    /// `Some` for a message that has no source in which it could wait. A full store evicts those,
    /// lowest priority first. Members of the store apply this, so it is part of the stored format.
    pub fn eviction_priority(self) -> Option<u8> {
        match self {
            Self::UnclaimedReply => Some(REPLY_PRIORITY),
            Self::NoQueue => Some(1),
            Self::SessionExpired => Some(2),
            _ => None,
        }
    }
}
