//! The account of a queue: every message that has entered it is still present or has left.

use serde::{Deserialize, Serialize};
use strum::VariantArray;

use crate::discards::DiscardReason;

/// How a message has left a queue. The numbers are part of stored formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum Exit {
    /// Acknowledged by a consumer, or delivered with automatic acknowledgement.
    Acknowledged = 0,
    Moved = 1,
    Rejected = 2,
    Expired = 3,
    MaxLen = 4,
    DeliveryLimit = 5,
    DeadLetteredRejected = 6,
    DeadLetteredExpired = 7,
    DeadLetteredMaxLen = 8,
    DeadLetteredDeliveryLimit = 9,
    Purged = 10,
    Deleted = 11,
    QueueDeleted = 12,
    Unreadable = 13,
    /// Removed by the size or age limit of a stream.
    Retention = 14,
}

impl Exit {
    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.first_chunk().unwrap();

    /// The name in the HTTP API and in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::Acknowledged => "acknowledged",
            Self::Moved => "moved",
            Self::DeadLetteredRejected => "dead_lettered_rejected",
            Self::DeadLetteredExpired => "dead_lettered_expired",
            Self::DeadLetteredMaxLen => "dead_lettered_maxlen",
            Self::DeadLetteredDeliveryLimit => "dead_lettered_delivery_limit",
            Self::Unreadable => DiscardReason::Unreadable.label(),
            Self::Retention => "retention",
            _ => self.discard_reason().map_or("", DiscardReason::label),
        }
    }

    /// `Some` if the queue itself decides to discard the message.
    pub fn discard_reason(self) -> Option<DiscardReason> {
        Some(match self {
            Self::Rejected => DiscardReason::Rejected,
            Self::Expired => DiscardReason::Expired,
            Self::MaxLen => DiscardReason::MaxLen,
            Self::DeliveryLimit => DiscardReason::DeliveryLimit,
            Self::Purged => DiscardReason::Purged,
            Self::Deleted => DiscardReason::Deleted,
            Self::QueueDeleted => DiscardReason::QueueDeleted,
            _ => return None,
        })
    }
}

/// Numbers of messages, indexed by [`Exit`].
pub type ExitCounts = [u64; Exit::ALL.len()];

/// The messages that have entered and left a queue since it began to count.
///
/// `initial + entered` equals the sum of `left` plus the ready, delayed and unsettled messages. A dead
/// letter has left, even while the queue still forwards it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Balance {
    /// The messages that were present when counting began.
    pub initial: u64,
    pub entered: u64,
    pub left: ExitCounts,
}

impl Balance {
    pub fn starting_with(initial: u64) -> Self {
        Self { initial, ..Self::default() }
    }

    #[inline]
    pub fn add_left(&mut self, exit: Exit, count: u64) {
        // A decoded snapshot can have any value.
        self.left[exit as usize] = self.left[exit as usize].wrapping_add(count);
    }

    /// The exits that messages have taken, with their numbers.
    pub fn exits(&self) -> impl Iterator<Item = (Exit, u64)> + use<> {
        Exit::ALL.into_iter().zip(self.left).filter(|(_, count)| *count > 0)
    }

    /// Whether the counts account for exactly `present` remaining messages.
    pub fn adds_up_to(&self, present: u64) -> bool {
        let left = self.left.into_iter().fold(present, u64::wrapping_add);
        self.initial.wrapping_add(self.entered) == left
    }
}
