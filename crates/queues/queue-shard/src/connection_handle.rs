//! The handle through which shards confirm a connection's publishes and apply backpressure.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use bytes::{Bytes, BytesMut};
use client_api::request::{ChannelId, Event};
use model::flow::FlowCause;
use model::id::ConnectionId;
use model::message::Message;
use runtime::account::VhostAccount;
use tokio::sync::{Notify, oneshot};

use crate::command::Enqueue;
use crate::discards::{DiscardReason, Origin};
use crate::event_sink::EventSink;
use crate::totals::Totals;

/// The number of full publish windows that a virtual host may have in flight on one node.
const WINDOWS_PER_VHOST: usize = 4;
/// The publish window of each connection beyond that, in bytes.
pub(crate) const REDUCED_WINDOW: usize = 32 << 10;

/// The part of a connection that is shared with the shards.
#[derive(Debug)]
pub struct ConnectionHandle {
    pub id: ConnectionId,
    pub sink: EventSink,
    /// The node's counters, for counting discarded publishes.
    pub totals: Arc<Totals>,
    pub in_flight: InFlightBytes,
    policy: OnceLock<PublisherPolicy>,
}

/// How the gateway and the queues treat a connection, where clients differ in what they need.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the rules are independent")]
pub struct PublisherPolicy {
    /// Publishes and requests wait for an unavailable queue without a timeout, for as long as the
    /// connection is open.
    pub outwaits_queues: bool,
    /// Publishes that still wait when the connection closes are not sent to the next leader.
    pub withdraws_on_close: bool,
    /// One subscriber does not stop the publisher: a message skips a subscriber's queue that is
    /// full, and a transient message also one that is offline or causes a shortage.
    pub skips_subscribers: bool,
    /// A confirm makes the client delete the only other copy of a message, and a nack makes it
    /// repeat the message for all queues. So its publishes are never dropped as duplicates,
    /// confirmed for a deleted queue or nacked for a shortage.
    pub moves_messages: bool,
}

impl PublisherPolicy {
    /// An error would end the connection of an MQTT client, and make it repeat its messages for all
    /// subscribers.
    pub const MQTT: Self = Self {
        outwaits_queues: true,
        withdraws_on_close: false,
        skips_subscribers: true,
        moves_messages: false,
    };
    /// A will must not arrive after its client has returned.
    pub const WILL: Self = Self { withdraws_on_close: true, ..Self::MQTT };
    pub const SHOVEL: Self = Self {
        outwaits_queues: false,
        withdraws_on_close: false,
        skips_subscribers: false,
        moves_messages: true,
    };
}

impl ConnectionHandle {
    pub fn new(id: ConnectionId, sink: EventSink, totals: Arc<Totals>) -> Self {
        Self { id, sink, totals, in_flight: InFlightBytes::default(), policy: OnceLock::new() }
    }

    /// Sets the policy, before the first publish. Only the first call has an effect.
    pub fn set_policy(&self, policy: PublisherPolicy) {
        self.policy.get_or_init(|| policy);
    }

    pub fn policy(&self) -> PublisherPolicy {
        self.policy.get().copied().unwrap_or_default()
    }

    /// Whether [`PublisherPolicy::outwaits_queues`] applies, and the connection is still open.
    pub fn outwaits_queues(&self) -> bool {
        self.policy().outwaits_queues
            && self.sink.mailbox().is_some_and(|mailbox| !mailbox.is_abandoned())
    }

    /// Records a publish whose queue has been deleted since it was routed. The queue's name is no
    /// longer known, so the exchange is the source.
    pub fn record_missed_queue(&self, message: &Message) {
        let vhost = self.in_flight.vhost.get().map_or("", |account| &account.name);
        let origin = Origin::exchange(vhost, message.exchange());
        self.totals.discards.record_one(origin, DiscardReason::QueueDeleted, Some(message));
    }

    /// Counts `buffer` as in flight until the result and all its clones have been dropped.
    pub fn hold_in_flight(self: &Arc<Self>, buffer: BytesMut) -> Bytes {
        struct Held(BytesMut, Arc<ConnectionHandle>);
        impl AsRef<[u8]> for Held {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        impl Drop for Held {
            fn drop(&mut self) {
                self.1.in_flight.release(self.0.len() + Enqueue::OVERHEAD);
            }
        }
        self.in_flight.add(buffer.len() + Enqueue::OVERHEAD);
        Bytes::from_owner(Held(buffer, Arc::clone(self)))
    }
}

/// Bytes published by a connection that are not yet stored or, for direct replies, sent. The
/// connection stops reading its socket at a limit, which bounds the inboxes, the journal's backlog
/// and the send queues of peer links.
#[derive(Debug, Default)]
pub struct InFlightBytes {
    bytes: AtomicUsize,
    /// The part of `bytes` that is assumed to wait for an unavailable queue.
    stalled: AtomicUsize,
    vhost: OnceLock<Arc<VhostAccount>>,
    waiting: AtomicBool,
    released: Notify,
    /// Names the queue of the latest stalled publish, until that queue is available again.
    outage: Mutex<Weak<FlowCause>>,
}

impl Drop for InFlightBytes {
    /// A batch that a stopped shard has dropped is never released.
    fn drop(&mut self) {
        self.release(self.bytes());
    }
}

impl InFlightBytes {
    /// Counts the connection, which must not have published yet, towards its virtual host.
    pub fn join(&self, account: &Arc<VhostAccount>) {
        self.vhost.get_or_init(|| Arc::clone(account));
    }

    /// The current publish window. It is small while the virtual host has much in flight, so that
    /// many connections cannot multiply the `configured` one. Stalled bytes count only against the
    /// connections that have some.
    #[inline]
    pub fn window(&self, configured: usize) -> usize {
        let Some(vhost) = self.vhost.get() else { return configured };
        let mut total = vhost.in_flight.load(Ordering::Relaxed);
        if self.stalled.load(Ordering::Relaxed) == 0 {
            total = total.saturating_sub(vhost.stalled.load(Ordering::Relaxed));
        }
        if total / WINDOWS_PER_VHOST < configured { configured } else { REDUCED_WINDOW }
    }

    /// Records that the bytes that are now in flight wait for an unavailable queue.
    pub(crate) fn mark_stalled(&self, outage: &Arc<FlowCause>) {
        *self.outage.lock().expect("outage lock poisoned") = Arc::downgrade(outage);
        let Some(vhost) = self.vhost.get() else { return };
        let bytes = self.bytes();
        let before = self.stalled.fetch_max(bytes, Ordering::Relaxed);
        vhost.stalled.fetch_add(bytes.saturating_sub(before), Ordering::Relaxed);
    }

    /// Adds bytes that were posted to a shard.
    pub fn add(&self, bytes: usize) {
        self.block(bytes);
        if let Some(vhost) = self.vhost.get() {
            vhost.in_flight.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Occupies a part of this connection's window, without narrowing those of others.
    pub(crate) fn block(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
    }

    /// Undoes [`Self::block`], and wakes the connection if it is waiting.
    pub(crate) fn unblock(&self, bytes: usize) {
        let left = self.bytes.fetch_sub(bytes, Ordering::SeqCst) - bytes;
        if let Some(vhost) = self.vhost.get()
            && self.stalled.load(Ordering::Relaxed) > left
        {
            let before = self.stalled.fetch_min(left, Ordering::Relaxed);
            vhost.stalled.fetch_sub(before.saturating_sub(left), Ordering::Relaxed);
        }
        if self.waiting.swap(false, Ordering::SeqCst) {
            self.released.notify_one();
        }
    }

    /// Subtracts the bytes of completed publishes.
    pub fn release(&self, bytes: usize) {
        if let Some(vhost) = self.vhost.get() {
            vhost.in_flight.fetch_sub(bytes, Ordering::Relaxed);
        }
        self.unblock(bytes);
    }

    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Acquire)
    }

    /// The unavailable queue for which publishes wait, if there is one.
    pub fn outage(&self) -> Option<FlowCause> {
        let outage = self.outage.lock().expect("outage lock poisoned").upgrade();
        outage.as_deref().filter(|_| self.stalled.load(Ordering::Relaxed) > 0).cloned()
    }

    /// Waits until fewer than `limit` bytes are in flight. Cancel safe.
    pub async fn wait_below(&self, limit: usize) {
        while self.bytes() >= limit {
            // `SeqCst` on both sides prevents a lost wake-up: either this load sees the lower
            // count, or `unblock` sees the flag.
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
    /// The first refusal.
    refusal: OnceLock<FlowCause>,
    /// How many more queues may turn out to be deleted or skipped without a refusal.
    spare_queues: AtomicU32,
    on_complete: Mutex<Option<OnComplete>>,
}

/// The action taken when all target queues have responded.
#[derive(Debug)]
pub enum OnComplete {
    /// Sends an ack or nack to the publisher.
    Confirm { connection: Arc<ConnectionHandle>, channel: ChannelId, number: u64 },
    /// Sends a waiting task the first refusal, or `None` if every queue accepted the message.
    Wake(oneshot::Sender<Option<FlowCause>>),
}

impl FanoutConfirm {
    /// Expects `count` results. Completes immediately if `count` is 0. With `requires_queue`, at least
    /// one queue must take the message.
    pub fn new(count: u32, requires_queue: bool, on_complete: OnComplete) -> Arc<Self> {
        let fanout = Arc::new(Self {
            remaining: AtomicU32::new(count),
            refusal: OnceLock::new(),
            spare_queues: AtomicU32::new(count.saturating_sub(requires_queue.into())),
            on_complete: Mutex::new(Some(on_complete)),
        });
        if count == 0 {
            fanout.finish();
        }
        fanout
    }

    /// Records that a queue misses the message, unless it is the last one and one is required.
    pub(crate) fn try_miss_queue(&self) -> bool {
        let take = |spare: u32| spare.checked_sub(1);
        self.spare_queues.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }

    /// Records one queue's result. `None` means that the message is stored with the requested
    /// durability.
    pub fn complete_one(&self, refusal: Option<FlowCause>) {
        if let Some(cause) = refusal {
            self.refusal.get_or_init(|| cause);
        }
        if self.remaining.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.finish();
        }
    }

    fn finish(&self) {
        let refusal = self.refusal.get().cloned();
        let on_complete = self.on_complete.lock().expect("fan-out confirm lock poisoned").take();
        match on_complete {
            Some(OnComplete::Confirm { connection, channel, number }) => {
                let nack = refusal.map(|cause| Event::Nacked { channel, number, cause });
                connection.sink.post_one(nack.unwrap_or(Event::Confirmed { channel, number }));
            }
            // The send fails only if the connection has closed.
            Some(OnComplete::Wake(sender)) => drop(sender.send(refusal)),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use runtime::memory::MemoryBudget;

    use super::*;

    #[test]
    fn the_connections_of_a_virtual_host_share_a_few_windows() {
        let (node, window) = (MemoryBudget::default(), 1 << 20);
        let [busy, idle, other] = ["a", "a", "b"].map(|vhost| {
            let connection = InFlightBytes::default();
            connection.join(&node.account(vhost));
            connection
        });
        let windows = || [idle.window(window), other.window(window)];
        busy.add(WINDOWS_PER_VHOST * window);
        assert_eq!(windows(), [REDUCED_WINDOW, window]);
        busy.release(1);
        assert_eq!(windows(), [window; 2]);
        busy.add(1);
        drop(busy);
        assert_eq!(windows(), [window; 2]);
    }

    #[test]
    fn an_unavailable_queue_reduces_only_the_windows_of_its_publishers() {
        let (node, window) = (MemoryBudget::default(), 1 << 20);
        let [stalled, healthy] = [(); 2].map(|()| {
            let connection = InFlightBytes::default();
            connection.join(&node.account("a"));
            connection
        });
        let windows = || [stalled.window(window), healthy.window(window)];
        stalled.add(WINDOWS_PER_VHOST * window);
        let outage = Arc::new(model::flow::FlowReason::QueueUnavailable.of_queue(&"q".into()));
        stalled.mark_stalled(&outage);
        assert_eq!([stalled.outage(), healthy.outage()], [Some((*outage).clone()), None]);
        drop(outage);
        assert_eq!(stalled.outage(), None);
        assert_eq!(windows(), [REDUCED_WINDOW, window]);
        stalled.release(WINDOWS_PER_VHOST * window);
        assert_eq!(windows(), [window; 2]);
        stalled.add(WINDOWS_PER_VHOST * window);
        assert_eq!(windows(), [REDUCED_WINDOW; 2], "the queue is available again");
    }
}
