//! Confirms that wait for a journal sync.

use std::collections::VecDeque;
use std::sync::Arc;

use client_api::request::{ChannelId, Event};
use journal::op::Lsn;

use crate::command::ConfirmTarget;
use crate::connection_handle::{ConnectionHandle, FanoutConfirm, REDUCED_WINDOW};
use crate::forwarder::ForwardReceipt;

/// A cumulative response to the commands of another node.
pub trait RemoteResponse: std::fmt::Debug + Send {
    /// Called once the messages of these and all earlier commands are durable.
    fn send(self: Box<Self>);
}

/// The confirms and responses due for one batch of commands from one sender.
#[derive(Debug, Default)]
pub struct PendingConfirms {
    pub connection: Option<Arc<ConnectionHandle>>,
    /// In-flight bytes to release.
    pub bytes: usize,
    pub confirms: Vec<(ChannelId, u64)>,
    pub fanouts: Vec<Arc<FanoutConfirm>>,
    pub receipts: Vec<ForwardReceipt>,
    /// The response to send if the commands came from another node.
    pub response: Option<Box<dyn RemoteResponse>>,
}

impl PendingConfirms {
    /// Adds the recipient of an accepted publish.
    #[inline]
    pub fn add(&mut self, target: ConfirmTarget) {
        match target {
            ConfirmTarget::None => {}
            ConfirmTarget::Confirm { channel, number, .. } => self.confirms.push((channel, number)),
            ConfirmTarget::Fanout(fanout) => self.fanouts.push(fanout),
            ConfirmTarget::Forwarder(receipt) => self.receipts.push(*receipt),
        }
    }

    /// Whether anyone waits for the outcome.
    pub(crate) fn has_recipients(&self) -> bool {
        !(self.confirms.is_empty() && self.fanouts.is_empty() && self.receipts.is_empty())
            || self.response.is_some()
    }

    /// Whether the sync may be deferred. A publisher without confirms waits only when its
    /// window is full.
    pub(crate) fn can_wait(&self) -> bool {
        let has_room = |it: &Arc<ConnectionHandle>| it.in_flight.bytes() < REDUCED_WINDOW / 2;
        !self.has_recipients() && self.connection.as_ref().is_some_and(has_room)
    }

    /// Reports success to all recipients and releases the in-flight bytes.
    pub fn send(self) {
        for fanout in &self.fanouts {
            fanout.complete_one(None);
        }
        for receipt in self.receipts {
            receipt.complete(true);
        }
        if let Some(response) = self.response {
            response.send();
        }
        if let Some(connection) = &self.connection {
            if !self.confirms.is_empty() {
                tracing::trace!(target: "message_path", "confirm");
                let mut events: Vec<Event> = self
                    .confirms
                    .into_iter()
                    .map(|(channel, number)| Event::Confirmed { channel, number })
                    .collect();
                connection.sink.post(&mut events);
            }
            if self.bytes > 0 {
                connection.in_flight.release(self.bytes);
            }
        }
    }
}

/// Pending confirms in LSN order.
#[derive(Debug, Default)]
pub struct ConfirmQueue {
    waiting: VecDeque<(Lsn, PendingConfirms)>,
}

impl ConfirmQueue {
    /// Defers confirms until `lsn` is durable.
    pub fn push(&mut self, lsn: Lsn, pending: PendingConfirms) {
        self.waiting.push_back((lsn, pending));
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Sends the confirms up to `durable_lsn`.
    pub fn on_durable(&mut self, durable_lsn: Lsn) {
        while let Some((_, pending)) = self.waiting.pop_front_if(|(lsn, _)| *lsn <= durable_lsn) {
            pending.send();
        }
    }

    /// Handles confirms that need no sync.
    ///
    /// Local confirms are sent at once. A response to another node is cumulative, so it must wait
    /// behind all earlier entries.
    pub fn send_or_defer(&mut self, pending: PendingConfirms) {
        match self.waiting.back() {
            Some(&(lsn, _)) if pending.response.is_some() => self.push(lsn, pending),
            _ => pending.send(),
        }
    }
}

#[cfg(test)]
mod tests {
    use client_api::mailbox::Mailbox;
    use model::id::ConnectionId;

    use super::*;
    use crate::event_sink::EventSink;

    #[test]
    fn only_publishes_without_confirms_and_with_room_in_the_window_can_wait() {
        let connection = Arc::new(ConnectionHandle::new(
            ConnectionId(1),
            EventSink::new(Mailbox::new()),
            Arc::default(),
        ));
        let pending =
            || PendingConfirms { connection: Some(Arc::clone(&connection)), ..Default::default() };
        assert!(pending().can_wait());
        assert!(!PendingConfirms { confirms: vec![(1, 1)], ..pending() }.can_wait());
        assert!(!PendingConfirms::default().can_wait(), "the sender is not a local connection");
        connection.in_flight.add(REDUCED_WINDOW / 2);
        assert!(!pending().can_wait());
    }
}
