//! Per-channel state, and the channel table of a connection.
//!
//! ```text
//!            open                 error (close sent)
//!   Free ───────────► Running ───────────────────────► Closing
//!    ▲                   │ close (close-ok sent)          │ close-ok
//!    └───────────────────┴────────────────────────────────┘
//! ```

use std::collections::BTreeSet;

use amqp_codec::content::MessageAssembler;
use client_api::request::{ChannelId, Outcome, Request, Unsettled};
use client_api::status::ChannelCounts;
use connection_driver::protocol::InputUsage;
use model::id::{ConsumerId, QueueId};
use model::time::Millis;

use crate::confirms::ConfirmTracker;
use crate::consumers::Consumers;
use crate::limiter::Limiter;
use crate::transaction::Transaction;
use crate::unsettled::UnsettledMap;

/// Progress in assembling a published message from its frames.
#[derive(Debug, Default)]
pub(crate) enum ContentState {
    /// A method is expected.
    #[default]
    Idle,
    /// `basic.publish` was read; its header is expected.
    Header { method: Vec<u8> },
    /// More of the body is expected.
    Body { mandatory: bool, assembly: MessageAssembler },
}

/// The acknowledgement deadline of a delivery that has no consumer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AckDeadline {
    pub(crate) tag: u64,
    /// Milliseconds on the session's clock.
    pub(crate) expires_at: u64,
    pub(crate) timeout: Millis,
}

/// A running channel.
#[derive(Debug, Default)]
pub(crate) struct Channel {
    pub(crate) counts: ChannelCounts,
    pub(crate) content: ContentState,
    /// This channel's part of [`Channels::input_usage`].
    input_held: u64,
    /// The last delivery tag.
    pub(crate) last_tag: u64,
    pub(crate) unsettled: UnsettledMap,
    /// The latest tags that job commands have settled. Many libraries settle each delivery themselves.
    pub(crate) reported: BTreeSet<u64>,
    /// May include deliveries that were settled since the list was last pruned.
    pub(crate) ack_deadlines: Vec<AckDeadline>,
    /// The length of `ack_deadlines` above which it is pruned.
    pub(crate) prune_deadlines_at: usize,
    pub(crate) consumers: Consumers,
    /// Present in confirm mode.
    pub(crate) confirms: Option<Box<ConfirmTracker>>,
    /// Whether the channel is listed in `Session::channels_with_confirms`.
    pub(crate) has_unsent_confirms: bool,
    /// Present in tx mode.
    pub(crate) transaction: Option<Box<Transaction>>,
    /// The prefetch count for new consumers; 0 means unlimited.
    pub(crate) prefetch: u16,
    pub(crate) limiter: Limiter,
    /// The last declared queue, which an empty queue name refers to.
    pub(crate) last_queue: String,
}

impl Channel {
    pub(crate) fn next_tag(&mut self) -> u64 {
        self.last_tag += 1;
        self.last_tag
    }

    /// Sets the prefetch count shared by all consumers. The first nonzero limit also applies to
    /// existing consumers; `on_limited` is called for each, so that its queue can be notified.
    pub(crate) fn set_global_prefetch(
        &mut self,
        limit: u16,
        mut on_limited: impl FnMut(ConsumerId, QueueId),
    ) {
        if !self.limiter.set_limit(limit) {
            return;
        }
        for consumer in self.consumers.iter_mut().filter(|consumer| !consumer.no_ack) {
            consumer.limited = true;
            on_limited(consumer.id, consumer.queue);
        }
        // Messages settled in a transaction count against the limit until the commit.
        let uncommitted = self.transaction.iter().flat_map(|transaction| transaction.settled());
        for id in self.unsettled.iter().chain(uncommitted).filter_map(|message| message.consumer) {
            self.limiter.on_delivered(false);
            if let Some(consumer) = self.consumers.get_mut(id) {
                consumer.unsettled += 1;
            }
        }
    }

    /// Releases the prefetch slots of settled messages, if the session enforces the limits.
    pub(crate) fn count_settled(&mut self, unsettled: &[Unsettled]) {
        if !self.limiter.is_active() {
            return;
        }
        let mut count = 0;
        for id in unsettled.iter().filter_map(|message| message.consumer) {
            count += 1;
            if let Some(consumer) = self.consumers.get_mut(id) {
                consumer.unsettled = consumer.unsettled.saturating_sub(1);
            }
        }
        self.limiter.on_settled(count);
    }

    /// Updates the acknowledgement counter after messages were removed from `unsettled`.
    pub(crate) fn count_accepted(&mut self, outcome: Outcome, unsettled_before: usize) {
        if outcome == Outcome::Accept {
            self.counts.acked += (unsettled_before - self.unsettled.len()) as u64;
        }
    }

    /// Builds the request that cancels the channel's consumers and requeues its unsettled messages.
    pub(crate) fn into_close_request(mut self, channel: ChannelId) -> Request {
        if let Some(transaction) = &mut self.transaction {
            let settled = transaction.take_settled();
            self.unsettled.restore(settled);
        }
        let consumers =
            self.consumers.iter().map(|consumer| (consumer.id, consumer.queue)).collect();
        Request::ChannelClosed { channel, consumers, unsettled: self.unsettled.iter().collect() }
    }
}

/// The state of a channel number.
#[derive(Debug, Default)]
pub(crate) enum ChannelSlot {
    #[default]
    Free,
    Running(Box<Channel>),
    Closing,
}

/// The channels of a connection, indexed by number. Grows to the highest number used.
#[derive(Debug, Default)]
pub(crate) struct Channels {
    slots: Vec<ChannelSlot>,
    in_use: usize,
    /// Bytes of open transactions and announced bytes of partial messages.
    pub(crate) input_usage: InputUsage,
}

impl Channels {
    /// Updates `input_usage` after a channel's content or transaction has changed.
    pub(crate) fn update_input_held(&mut self, number: ChannelId) {
        let Some(channel) = self.get_mut(number) else { return };
        let partial = match &channel.content {
            ContentState::Body { assembly, .. } => assembly.final_len(),
            ContentState::Idle | ContentState::Header { .. } => 0,
        };
        let held = partial + channel.transaction.as_deref().map_or(0, Transaction::bytes);
        let before = std::mem::replace(&mut channel.input_held, held);
        self.input_usage.replace(before, held);
    }

    /// The number of running or closing channels.
    pub(crate) fn in_use(&self) -> usize {
        self.in_use
    }

    pub(crate) fn slot(&self, number: ChannelId) -> &ChannelSlot {
        self.slots.get(usize::from(number)).unwrap_or(&ChannelSlot::Free)
    }

    pub(crate) fn get_mut(&mut self, number: ChannelId) -> Option<&mut Channel> {
        match self.slots.get_mut(usize::from(number)) {
            Some(ChannelSlot::Running(channel)) => Some(channel),
            Some(ChannelSlot::Free | ChannelSlot::Closing) | None => None,
        }
    }

    pub(crate) fn open(&mut self, number: ChannelId, prefetch: u16) {
        let index = usize::from(number);
        if self.slots.len() <= index {
            self.slots.resize_with(index + 1, ChannelSlot::default);
        }
        self.slots[index] =
            ChannelSlot::Running(Box::new(Channel { prefetch, ..Channel::default() }));
        self.in_use += 1;
    }

    /// Removes a running channel and sets its slot to `new_state` (closing or free).
    pub(crate) fn take(&mut self, number: ChannelId, new_state: ChannelSlot) -> Option<Channel> {
        let slot = self.slots.get_mut(usize::from(number))?;
        if !matches!(slot, ChannelSlot::Running(_)) {
            return None;
        }
        if matches!(new_state, ChannelSlot::Free) {
            self.in_use -= 1;
        }
        let ChannelSlot::Running(channel) = std::mem::replace(slot, new_state) else { return None };
        self.input_usage.replace(channel.input_held, 0);
        Some(*channel)
    }

    /// Frees a closing channel number after `channel.close-ok`.
    pub(crate) fn free(&mut self, number: ChannelId) {
        if let Some(slot) = self.slots.get_mut(usize::from(number))
            && matches!(slot, ChannelSlot::Closing)
        {
            *slot = ChannelSlot::Free;
            self.in_use -= 1;
        }
    }

    pub(crate) fn running_ids(&self) -> Vec<ChannelId> {
        self.iter().map(|(number, _)| number).collect()
    }

    /// All running channels.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ChannelId, &Channel)> {
        (0..=ChannelId::MAX).zip(&self.slots).filter_map(|(number, slot)| match slot {
            ChannelSlot::Running(channel) => Some((number, &**channel)),
            ChannelSlot::Free | ChannelSlot::Closing => None,
        })
    }
}
