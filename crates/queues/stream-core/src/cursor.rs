//! The position and flow control of one consumer. It lives on the consumer's node and is not
//! replicated.
//!
//! A delivery needs a prefetch slot, room in the window of bytes that have not reached the socket,
//! and credit for its memory, as in `queue-core`. Settling only frees the slot.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use model::capacity::shrink_if_sparse;
use model::message::Message;
use queue_core::command::Subscription;

use crate::log::messages_between;
use crate::options::Filter;
use crate::protocol::Chunk;

/// The highest prefetch count. It also bounds a consumer whose channel-wide limit was lifted.
const MAX_UNSETTLED: usize = u16::MAX as usize;

/// An output of [`Cursor::dispatch`], to be passed to the consumer's session.
#[derive(Debug)]
pub enum Action<'a> {
    Deliver {
        offset: u64,
        message: &'a Message,
    },
    /// A message is waiting for [`Cursor::on_grant`].
    Demand,
    /// The messages up to offset `last` are waiting for [`Cursor::on_credit`].
    RequestCredit {
        last: u64,
        bytes: u64,
    },
}

/// The limit on unsettled deliveries.
#[derive(Debug, Clone, Copy)]
enum Slots {
    Prefetch(usize),
    /// The session grants slots of a channel-wide limit.
    Granted {
        count: u32,
        is_demanded: bool,
    },
    /// The deliveries that remain of all grants.
    Link(u32),
}

/// Reads a stream on behalf of one consumer.
#[derive(Debug)]
pub struct Cursor {
    /// The next offset to deliver or to filter out.
    position: u64,
    filter: Option<Arc<Filter>>,
    slots: Slots,
    /// The offsets of unsettled deliveries, ascending.
    unsettled: VecDeque<u64>,
    /// The first and last offset of a range that covers the requeued messages after which the
    /// consumer has finished none.
    requeued: Option<(u64, u64)>,
    window_bytes: u64,
    credit_bytes: u64,
    /// The sizes of the deliveries that have not reached the socket, oldest first, and their sum.
    unsent: VecDeque<u64>,
    unsent_bytes: u64,
    /// The last offset of the open credit request.
    requested_credit: Option<u64>,
    /// The connection has reserved memory for the deliveries below this offset.
    credited_end: u64,
}

impl Cursor {
    /// Creates a cursor at offset 0. Uses the flow control fields of `subscription`.
    pub fn new(filter: Option<Filter>, subscription: &Subscription) -> Self {
        let or_unlimited = |limit: u32| if limit == 0 { u64::MAX } else { limit.into() };
        Self {
            position: 0,
            filter: filter.map(Arc::new),
            slots: match subscription.prefetch {
                _ if subscription.requires_grants => {
                    Slots::Granted { count: 0, is_demanded: false }
                }
                _ if subscription.has_link_credit => Slots::Link(0),
                0 => Slots::Prefetch(MAX_UNSETTLED),
                count => Slots::Prefetch(count.into()),
            },
            unsettled: VecDeque::new(),
            requeued: None,
            window_bytes: or_unlimited(subscription.window_bytes),
            credit_bytes: or_unlimited(subscription.credit_bytes),
            unsent: VecDeque::new(),
            unsent_bytes: 0,
            requested_credit: None,
            credited_end: 0,
        }
    }

    /// Sets the position, which must not be before an earlier delivery.
    pub fn seek(&mut self, position: u64) {
        self.position = position;
    }

    /// The offset whose chunk the cursor needs next.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// The lowest offset that the consumer has not finished processing. A stream does not redeliver,
    /// so this stays at a requeued message until the consumer moves on and finishes a later one.
    pub fn resume_offset(&self) -> u64 {
        let first_requeued = self.requeued.map(|(first, _)| first);
        let unfinished = self.unsettled.front().copied().into_iter().chain(first_requeued);
        unfinished.min().unwrap_or(self.position)
    }

    pub fn has_filter(&self) -> bool {
        self.filter.is_some()
    }

    pub fn has_unsettled(&self) -> bool {
        !self.unsettled.is_empty()
    }

    /// Whether only the lack of a chunk keeps the cursor from advancing.
    pub fn is_ready(&self) -> bool {
        let may_take_slot = match self.slots {
            Slots::Prefetch(_) | Slots::Link(_) => self.free_slots() > 0,
            Slots::Granted { is_demanded, .. } => {
                !is_demanded && self.unsettled.len() < MAX_UNSETTLED
            }
        };
        let has_room = self.unsent_bytes < self.window_bytes || self.position < self.credited_end;
        may_take_slot && has_room && self.requested_credit.is_none()
    }

    fn free_slots(&self) -> usize {
        match self.slots {
            Slots::Prefetch(limit) => limit.saturating_sub(self.unsettled.len()),
            Slots::Granted { count, .. } => count as usize,
            Slots::Link(count) => {
                MAX_UNSETTLED.saturating_sub(self.unsettled.len()).min(count as usize)
            }
        }
    }

    /// The number of messages that [`Self::dispatch`] will skip because retention has removed them.
    pub fn missed_before(&self, chunk: &Chunk) -> u64 {
        let retained = chunk.messages_from(self.position).first();
        messages_between(self.position, retained.map_or(chunk.next, |(offset, _)| *offset))
    }

    /// Advances through `chunk`, which must cover the position. Afterwards the cursor is either past
    /// the chunk or not ready.
    pub fn dispatch<'a>(&mut self, chunk: &'a Chunk, mut emit: impl FnMut(Action<'a>)) {
        let filter = self.filter.clone();
        for (offset, message) in select(chunk, self.position, filter.as_deref()) {
            self.position = offset;
            if !self.is_ready() {
                return;
            }
            if let Slots::Granted { count: 0, is_demanded } = &mut self.slots {
                *is_demanded = true;
                return emit(Action::Demand);
            }
            let size = delivery_size(message);
            if offset >= self.credited_end && self.unsent_bytes + size > self.credit_bytes {
                return emit(self.request_credit(chunk));
            }
            if let Slots::Granted { count, .. } | Slots::Link(count) = &mut self.slots {
                *count -= 1;
            }
            self.unsettled.push_back(offset);
            self.unsent.push_back(size);
            self.unsent_bytes += size;
            emit(Action::Deliver { offset, message });
        }
        self.position = chunk.next;
    }

    /// Requests credit for up to a window of messages that have a slot.
    fn request_credit<'a>(&mut self, chunk: &Chunk) -> Action<'a> {
        let (mut last, mut bytes) = (self.position, 0);
        let selected = select(chunk, self.position, self.filter.as_deref());
        for (offset, message) in selected.take(self.free_slots()) {
            (last, bytes) = (offset, bytes + delivery_size(message));
            if bytes >= self.window_bytes {
                break;
            }
        }
        self.requested_credit = Some(last);
        Action::RequestCredit { last, bytes }
    }

    /// Answers the [`Action::RequestCredit`] for `last`.
    pub fn on_credit(&mut self, last: u64) {
        if self.requested_credit.take_if(|requested| *requested == last).is_some() {
            self.credited_end = last + 1;
        }
    }

    /// Records that the oldest `count` deliveries have reached the socket.
    pub fn on_sent(&mut self, count: usize) {
        self.unsent_bytes -= self.unsent.drain(..count.min(self.unsent.len())).sum::<u64>();
        shrink_if_sparse(&mut self.unsent);
    }

    /// Frees the slot of a delivery. Does nothing if it is not unsettled.
    pub fn on_settled(&mut self, offset: u64, is_requeued: bool) {
        let Ok(index) = self.unsettled.binary_search(&offset) else { return };
        self.unsettled.remove(index);
        shrink_if_sparse(&mut self.unsettled);
        self.requeued = match self.requeued {
            None => is_requeued.then_some((offset, offset)),
            Some((first, last)) if is_requeued => Some((first.min(offset), last.max(offset))),
            Some((first, last)) => (offset < last).then_some((first.max(offset + 1), last)),
        };
    }

    /// Replaces the prefetch count by a channel-wide limit.
    pub fn require_grants(&mut self) {
        self.on_grant(0);
    }

    /// Adds link credit, or answers an [`Action::Demand`] with slots of the channel-wide limit.
    pub fn on_grant(&mut self, granted: u32) {
        self.slots = match self.slots {
            Slots::Link(count) => Slots::Link(count.saturating_add(granted)),
            Slots::Granted { count, .. } => {
                Slots::Granted { count: count.saturating_add(granted), is_demanded: false }
            }
            Slots::Prefetch(_) => Slots::Granted { count: granted, is_demanded: false },
        };
    }

    /// Whether no further message can use the link credit, if the stream `has_ended` at `end`.
    pub fn is_drained(&self, end: u64, has_ended: bool) -> bool {
        self.free_slots() == 0 || (has_ended && self.position >= end)
    }

    pub fn take_link_credit(&mut self) -> u32 {
        if let Slots::Link(count) = &mut self.slots { std::mem::take(count) } else { 0 }
    }

    /// Takes the granted slots that other consumers of the channel should get. The cursor keeps them
    /// while it only waits for credit, or for the read of a message below `end`.
    pub fn take_unused_grant(&mut self, end: u64) -> u32 {
        let will_use = self.requested_credit.is_some() || (self.is_ready() && self.position < end);
        match &mut self.slots {
            Slots::Granted { count, .. } if !will_use => std::mem::take(count),
            _ => 0,
        }
    }
}

fn select<'a>(
    chunk: &'a Chunk,
    offset: u64,
    filter: Option<&Filter>,
) -> impl Iterator<Item = (u64, &'a Message)> {
    chunk.select_from(offset, move |message| filter.is_none_or(|filter| filter.matches(message)))
}

fn delivery_size(message: &Message) -> u64 {
    message.encoded_len() as u64 + u64::from(Subscription::DELIVERY_OVERHEAD)
}
