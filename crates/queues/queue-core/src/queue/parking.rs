//! Parks the group of a message that has exceeded its delivery limit. The message waits for a retry
//! that is never due, so its group waits too.

use model::id::Seq;
use model::scheduling::GroupId;
use model::settings::AtLimit;
use model::time::Timestamp;

use super::Queue;
use crate::command::Reply;
use crate::effect::{DeadLetterReason, Effect};
use crate::groups::Removal;
use crate::message::{Message, NEVER};

impl Queue {
    /// The message of each parked group.
    pub fn parked(&self) -> impl Iterator<Item = Seq> {
        self.ready.groups().into_iter().flat_map(|groups| groups.parked().values().copied())
    }

    /// Whether the message `seq` has parked its group.
    pub fn is_parked(&self, seq: Seq) -> bool {
        self.delayed.due_at(seq) == Some(NEVER)
    }

    /// Parks a message that has been taken from its group. Returns `false` if the queue does not
    /// park, or the message has no key.
    pub(super) fn park(&mut self, message: Message) -> bool {
        let is_parked =
            self.is_parking() && self.ready.groups_mut().is_some_and(|it| it.park(&message));
        if is_parked {
            self.delayed.push(message, NEVER);
        }
        is_parked
    }

    fn is_parking(&self) -> bool {
        self.settings.safeguards.is_some_and(|it| it.at_delivery_limit == AtLimit::Park)
    }

    /// Adds a new message to its group. One from a backup parks the group again, which only its
    /// delivery count shows.
    pub(super) fn push_keyed(&mut self, message: Message, group: GroupId) {
        let was_parked = self.settings.is_over_delivery_limit(message.delivery_count)
            && self.is_parking()
            && !self.ready.groups().is_some_and(|groups| groups.contains(group));
        self.ready.push_keyed(message, group);
        if was_parked {
            self.ready.remove(message.seq, Removal::Move);
            self.park(message);
        }
    }

    pub(super) fn skip_parked(
        &mut self,
        now: Timestamp,
        seq: Seq,
        effects: &mut Vec<Effect>,
    ) -> Reply {
        if !self.is_parked(seq) {
            return Reply::Count(0);
        }
        let letter = self.settings.dead_letter.then(|| self.delayed.remove(seq)).flatten();
        let Some(message) = letter else { return self.delete_message(now, seq, effects) };
        let is_at_limit = self.settings.is_over_delivery_limit(message.delivery_count);
        let reason =
            if is_at_limit { DeadLetterReason::DeliveryLimit } else { DeadLetterReason::Rejected };
        self.discard(message, reason, effects);
        Reply::Count(1)
    }

    pub(super) fn retry_parked(&mut self, seq: Seq) -> Reply {
        let parked = self.is_parked(seq).then(|| self.delayed.remove(seq)).flatten();
        let Some(message) = parked else { return Reply::Count(0) };
        self.ready.requeue(Message { delivery_count: 0, ..message });
        Reply::Count(1)
    }
}
