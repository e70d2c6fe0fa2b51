//! The handle through which shards confirm a connection's publishes and apply backpressure.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};

use client_api::request::{ChannelId, Event};
use model::id::ConnectionId;
use tokio::sync::{Notify, oneshot};

use crate::event_sink::EventSink;
use crate::totals::Totals;

/// The part of a connection that is shared with the shards.
#[derive(Debug)]
pub struct ConnectionHandle {
    pub id: ConnectionId,
    pub sink: EventSink,
    /// The node's counters, for counting discarded publishes.
    pub totals: Arc<Totals>,
    pub in_flight: InFlightBytes,
    /// Set at the login; see [`Self::is_shovel`].
    pub is_shovel: AtomicBool,
}

impl ConnectionHandle {
    /// Whether a confirm makes the client delete the only other copy of a message. Its publishes are
    /// then never dropped as duplicates, nor confirmed for a deleted queue.
    pub fn is_shovel(&self) -> bool {
        self.is_shovel.load(Ordering::Relaxed)
    }
}

/// Bytes published by a connection that the queues have not yet stored. The connection stops
/// reading its socket at a limit, which bounds the inboxes and the journal's backlog.
#[derive(Debug, Default)]
pub struct InFlightBytes {
    bytes: AtomicUsize,
    waiting: AtomicBool,
    released: Notify,
}

impl InFlightBytes {
    /// Adds bytes that were posted to a shard.
    pub fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
    }

    /// Subtracts the bytes of completed publishes and wakes the connection if it is waiting.
    pub fn release(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::SeqCst);
        if self.waiting.swap(false, Ordering::SeqCst) {
            self.released.notify_one();
        }
    }

    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Acquire)
    }

    /// Waits until fewer than `limit` bytes are in flight. Cancel safe.
    pub async fn wait_below(&self, limit: usize) {
        while self.bytes() >= limit {
            // `SeqCst` on both sides prevents a lost wake-up: either this load sees the lower
            // count, or `release` sees the flag.
            self.waiting.store(true, Ordering::SeqCst);
            if self.bytes.load(Ordering::SeqCst) < limit {
                return;
            }
            self.released.notified().await;
        }
    }
}

/// Combines the results from all target queues of a message into one confirm.
#[derive(Debug)]
pub struct FanoutConfirm {
    remaining: AtomicU32,
    refused: AtomicBool,
    /// Whether a queue that has been deleted counts as a refusal.
    pub(crate) requires_queues: bool,
    on_complete: std::sync::Mutex<Option<OnComplete>>,
}

/// The action taken when all target queues have responded.
#[derive(Debug)]
pub enum OnComplete {
    /// Sends an ack or nack to the publisher.
    Confirm { connection: Arc<ConnectionHandle>, channel: ChannelId, number: u64 },
    /// Sends a waiting task `true` if every queue accepted the message.
    Wake(oneshot::Sender<bool>),
}

impl FanoutConfirm {
    /// Expects `count` results. Completes immediately if `count` is 0.
    pub fn new(count: u32, requires_queues: bool, on_complete: OnComplete) -> Arc<Self> {
        let fanout = Arc::new(Self {
            remaining: AtomicU32::new(count),
            refused: AtomicBool::new(false),
            requires_queues,
            on_complete: std::sync::Mutex::new(Some(on_complete)),
        });
        if count == 0 {
            fanout.finish();
        }
        fanout
    }

    /// Records one queue's result. `accepted` means that the message is stored with the requested
    /// durability.
    pub fn complete_one(&self, accepted: bool) {
        if !accepted {
            self.refused.store(true, Ordering::Release);
        }
        if self.remaining.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.finish();
        }
    }

    fn finish(&self) {
        let accepted = !self.refused.load(Ordering::Acquire);
        let on_complete = self.on_complete.lock().expect("fan-out confirm lock poisoned").take();
        match on_complete {
            Some(OnComplete::Confirm { connection, channel, number }) => {
                connection.sink.post_one(Event::Confirmed { channel, number, accepted });
            }
            // The send fails only if the connection has closed.
            Some(OnComplete::Wake(sender)) => drop(sender.send(accepted)),
            None => {}
        }
    }
}
