//! Checks what the consumers of one queue receive against what publishers were told.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Buf;

use crate::{trace, world};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct MessageId {
    /// Identifies the publishing connection.
    pub(crate) publisher: u32,
    pub(crate) number: u64,
}

impl MessageId {
    /// The ID, repeated up to a size that varies between 12 bytes and 24 KB. A few bodies are
    /// large enough for a peer link to split them into two or three fragments of up to 128 KiB.
    pub(crate) fn body(self) -> Vec<u8> {
        let repeats = match (u64::from(self.publisher) + self.number * 5) % 600 {
            0 => 23_000,
            201 | 402 => 11_000,
            other => 1 << (other % 12),
        };
        [&self.publisher.to_be_bytes()[..], &self.number.to_be_bytes()].concat().repeat(repeats)
    }

    pub(crate) fn from_body(body: &[u8]) -> Self {
        let mut header = body;
        let id = Self { publisher: header.get_u32(), number: header.get_u64() };
        assert!(id.body() == body, "the body of {id:?} is corrupt");
        id
    }
}

#[derive(Default)]
struct History {
    first_delivered_at: Option<u64>,
    /// Whether a delivery lacked the `redelivered` flag.
    was_delivered_as_new: bool,
    is_acknowledged: bool,
}

/// The deliveries to one consumer since it subscribed.
pub(crate) struct Subscription {
    started_at: u64,
    /// The number of the latest message of each publisher.
    latest: BTreeMap<u32, u64>,
}

impl Subscription {
    pub(crate) fn new() -> Self {
        Self { started_at: world::now(), latest: BTreeMap::new() }
    }
}

/// The deliveries that must arrive in the order of publication.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    /// None: dead letters and moved messages may be reordered and duplicated.
    Any,
    FirstDeliveries,
}

#[derive(Default)]
pub(crate) struct Oracle {
    messages: BTreeMap<MessageId, History>,
    /// Confirmed messages that no consumer has acknowledged.
    pub(crate) outstanding: BTreeSet<MessageId>,
}

impl Oracle {
    /// Call before sending a message, unless its transaction will be rolled back.
    pub(crate) fn on_publish(&mut self, id: MessageId) {
        self.messages.insert(id, History::default());
    }

    pub(crate) fn on_confirm(&mut self, id: MessageId) {
        if !self.messages[&id].is_acknowledged {
            self.outstanding.insert(id);
        }
    }

    /// Returns the rule that a delivery breaks, if any.
    pub(crate) fn on_delivery(
        &mut self,
        id: MessageId,
        redelivered: bool,
        subscription: &mut Subscription,
        order: Order,
    ) -> Result<(), &'static str> {
        trace::record((id, redelivered));
        let history = self.messages.get_mut(&id).ok_or("it was never published to this queue")?;
        let first_delivered_at = *history.first_delivered_at.get_or_insert(world::now());
        if order == Order::Any {
            return Ok(());
        }
        // A delayed first delivery can arrive after a repeat, but only at an older subscription.
        if !redelivered
            && (history.was_delivered_as_new || first_delivered_at < subscription.started_at)
        {
            return Err("it is a repeat without the redelivered flag");
        }
        history.was_delivered_as_new |= !redelivered;
        if !redelivered && subscription.latest.insert(id.publisher, id.number) > Some(id.number) {
            return Err("it is out of order");
        }
        Ok(())
    }

    pub(crate) fn on_ack(&mut self, id: MessageId) {
        self.messages.entry(id).or_default().is_acknowledged = true;
        self.outstanding.remove(&id);
    }
}
