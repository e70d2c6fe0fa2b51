//! Buffers events per connection, so that a batch needs only one post to each mailbox.

use std::collections::HashMap;
use std::sync::Arc;

use client_api::request::Event;
use model::id::{ConnectionId, QueueId};

use crate::connection_handle::ConnectionHandle;
use crate::event_sink::EventSink;

/// A reference to an outbox, valid until it is passed to [`Outboxes::release`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutboxId(usize);

#[derive(Debug)]
struct Outbox {
    connection: Arc<ConnectionHandle>,
    ref_count: usize,
    events: Vec<Event>,
}

/// One outbox for each connection that consumes from this shard.
#[derive(Debug, Default)]
pub struct Outboxes {
    /// A remote connection has a separate outbox for each queue.
    by_connection: HashMap<(ConnectionId, Option<QueueId>), OutboxId>,
    slots: Vec<Option<Outbox>>,
    free: Vec<usize>,
    dirty: Vec<usize>,
}

impl Outboxes {
    /// Returns a counted reference to the connection's outbox, creating the outbox if necessary.
    pub fn acquire(&mut self, connection: &Arc<ConnectionHandle>) -> OutboxId {
        if let Some(&id) = self.by_connection.get(&outbox_key(connection)) {
            if let Some(outbox) = &mut self.slots[id.0] {
                outbox.ref_count += 1;
            }
            return id;
        }
        let outbox =
            Outbox { connection: Arc::clone(connection), ref_count: 1, events: Vec::new() };
        let index = if let Some(index) = self.free.pop() {
            self.slots[index] = Some(outbox);
            index
        } else {
            self.slots.push(Some(outbox));
            self.slots.len() - 1
        };
        self.by_connection.insert(outbox_key(connection), OutboxId(index));
        OutboxId(index)
    }

    /// Releases a reference. Releasing the last reference flushes and removes the outbox.
    pub fn release(&mut self, id: OutboxId) {
        let Some(outbox) = &mut self.slots[id.0] else { return };
        outbox.ref_count -= 1;
        if outbox.ref_count == 0 {
            if !outbox.events.is_empty() {
                outbox.connection.sink.post(&mut outbox.events);
            }
            self.by_connection.remove(&outbox_key(&outbox.connection));
            self.slots[id.0] = None;
            self.free.push(id.0);
        }
    }

    pub fn push(&mut self, id: OutboxId, event: Event) {
        if let Some(outbox) = &mut self.slots[id.0] {
            if outbox.events.is_empty() {
                self.dirty.push(id.0);
            }
            outbox.events.push(event);
        }
    }

    /// Posts all buffered events.
    pub fn flush(&mut self) {
        for index in self.dirty.drain(..) {
            if let Some(outbox) = &mut self.slots[index]
                && !outbox.events.is_empty()
            {
                outbox.connection.sink.post(&mut outbox.events);
            }
        }
    }
}

fn outbox_key(connection: &ConnectionHandle) -> (ConnectionId, Option<QueueId>) {
    let queue = match &connection.sink {
        EventSink::Mailbox(_) => None,
        EventSink::Remote(queue, _) => Some(*queue),
    };
    (connection.id, queue)
}
