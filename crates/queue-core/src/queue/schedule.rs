//! The transitions of a delay queue; see [`crate::settings::Settings::is_delay_queue`].
//!
//! ```text
//!  Enqueue ─► delayed ── Tick ─► pending dead letter ── AckDeadLetter ─► Release
//!                └──────────────── CancelDelayed ──────────────────────────┘
//! ```
//!
//! A message's due time is also its expiry time, so browsing, backups and salvage preserve it.

use model::id::Seq;
use model::time::Timestamp;

use super::{Queue, release};
use crate::command::Reply;
use crate::effect::{DeadLetterReason, Effect};
use crate::message::{Message, NEVER};
use crate::meta::MessageMeta;

/// Ticks are due only at multiples of this, because each is a log entry and costs a sync.
const TICK_RESOLUTION_MS: u64 = 10;
/// Bounds the work of one tick, since a whole backlog can be due after an outage.
const MAX_DUE_PER_TICK: usize = 4096;

impl Queue {
    /// Iterates over the pending messages of a delay queue in due order, starting after the given
    /// due time and sequence number.
    pub fn scheduled_after(
        &self,
        position: (Timestamp, Seq),
    ) -> impl Iterator<Item = (Seq, MessageMeta)> {
        self.delayed.iter_after(position).map(|message| (message.seq, message.meta()))
    }

    /// Adds a message to a delay queue. Without a TTL, it is due at the next tick.
    pub(super) fn schedule(&mut self, now: Timestamp, message: Message) {
        let due = if message.expires_at == NEVER { now } else { message.expires_at };
        self.delayed.push(Message { expires_at: due, ..message }, due);
    }

    pub(super) fn cancel_delayed(&mut self, seq: Seq, effects: &mut Vec<Effect>) -> Reply {
        let is_pending = self.delayed.remove(seq).is_some();
        if is_pending {
            self.removals.get_or_insert_default().cancelled += 1;
            release(effects, seq);
        }
        Reply::Count(is_pending.into())
    }

    /// When the next delayed retry is due. The messages of a delay queue are never retried.
    #[inline]
    pub(super) fn retry_deadline(&self) -> Timestamp {
        if self.settings.is_delay_queue { NEVER } else { self.delayed.deadline() }
    }

    /// When a delay queue needs its next tick.
    pub(super) fn schedule_deadline(&self) -> Timestamp {
        let due = self.delayed.deadline().0;
        due.checked_next_multiple_of(TICK_RESOLUTION_MS).map_or(NEVER, Timestamp)
    }

    pub(super) fn forward_due(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        let reason = DeadLetterReason::Expired;
        for message in std::iter::from_fn(|| self.delayed.pop_due(now)).take(MAX_DUE_PER_TICK) {
            self.dead_letters.push(message, reason);
            effects.push(Effect::DeadLetter { seq: message.seq, reason });
        }
    }
}
