//! A connection's use of the node's memory budget.
//!
//! Input: the socket is read only while the announced size of partial messages and open
//! transactions is reserved. Output: credit requests of queues and large replies to a get wait
//! for a reservation, and whatever is buffered for the socket is charged. A connection that holds
//! memory of a full pool without making progress is closed. Meanwhile, a small spare pool, the
//! *overflow pool*, serves the newest requests.
//! Unacknowledged deliveries are charged to a third pool.
//!
//! In this file, a grant is reserved credit, not prefetch slots, and a get is any request whose
//! reply contains messages.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::task::{Context, Poll};

use client_api::mailbox::Mailbox;
use client_api::request::{CreditRequest, Delivery};
use model::id::{ConsumerId, Seq};
use runtime::memory::{MemoryBudget, Pool, Reservation, Reserve};

use crate::session::Session;

/// Bytes per direction that need no reservation. Small messages therefore touch no shared
/// counter and pass while a pool is full.
const UNRESERVED_BYTES: u64 = 128 << 10;
/// How long a connection may hold memory of a full pool without progress.
const STALL_TIMEOUT_MS: u64 = 5_000;
/// The stall timeout when output that needs no credit (direct replies, returns) has overrun the
/// pool.
const OVERRUN_STALL_TIMEOUT_MS: u64 = 200;
/// How long a request may use the overflow pool: long enough for its holders to be closed.
const OVERFLOW_WINDOW_MS: u64 = STALL_TIMEOUT_MS + 2_000;
/// Credit is reclaimed if its deliveries do not arrive, for example because the queue has failed.
const CREDIT_TIMEOUT_MS: u64 = 10_000;
/// Interval of checks while a connection holds or awaits memory.
const CHECK_INTERVAL_MS: u64 = 200;

/// Estimated memory of an unacknowledged delivery in its session and its queue.
const UNSETTLED_BYTES: u64 = 128;
/// The unacknowledged deliveries that need no reservation. They take about as much memory as an idle
/// connection, and are counted again after as many output frames.
const UNRESERVED_DELIVERIES: u64 = 256;

/// Socket byte counters and broker backpressure, as seen by the driver.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IoState {
    pub(crate) read_total: u64,
    pub(crate) written_total: u64,
    /// The broker accepts more publishes.
    pub(crate) has_capacity: bool,
    /// The driver has a message that the broker has not accepted yet.
    pub(crate) holds_publish: bool,
}

/// A get whose message needs this many bytes.
#[derive(Debug, Clone, Copy)]
enum PendingGet {
    Waiting(u64),
    Granted(u64),
}

/// The reservations of one connection. Times are milliseconds since it was accepted.
#[derive(Debug)]
pub(crate) struct ConnectionMemory {
    budget: MemoryBudget,
    input: MemoryAccount,
    output: MemoryAccount,
    unsettled: UnsettledAccount,
    /// The part of `InputUsage::released` that has been returned to the pool.
    input_released: u64,
    /// The pending request of each consumer; `order` holds their arrival order.
    waiting: BTreeMap<ConsumerId, CreditRequest>,
    order: VecDeque<ConsumerId>,
    /// Credit whose last delivery has not arrived, with its expiry.
    granted: BTreeMap<(ConsumerId, Seq), (CreditRequest, u64)>,
    granted_bytes: u64,
    /// Credit that is reserved but not yet reported to the broker.
    pub(crate) new_grants: Vec<CreditRequest>,
    pending_get: Option<PendingGet>,
    /// The largest message to expect; stored ones may exceed the configured limit.
    max_message_size: u64,
    now: u64,
    check_at: Option<u64>,
}

impl ConnectionMemory {
    pub(crate) fn new(budget: &MemoryBudget, max_message_size: u64) -> Self {
        Self {
            budget: budget.clone(),
            input: MemoryAccount::new(&budget.incoming, &budget.overflow),
            output: MemoryAccount::new(&budget.deliveries, &budget.overflow),
            unsettled: UnsettledAccount::new(&budget.unacknowledged),
            input_released: 0,
            waiting: BTreeMap::new(),
            order: VecDeque::new(),
            granted: BTreeMap::new(),
            granted_bytes: 0,
            new_grants: Vec::new(),
            pending_get: None,
            max_message_size,
            now: 0,
            check_at: None,
        }
    }

    /// Charges the connection to its virtual host. Call it once, before anything is reserved.
    pub(crate) fn on_open(&mut self, vhost: &str) {
        let account = self.budget.account(vhost);
        self.input = MemoryAccount::new(&account.incoming, &self.budget.overflow);
        self.output = MemoryAccount::new(&account.deliveries, &self.budget.overflow);
        self.unsettled = UnsettledAccount::new(&account.unacknowledged);
    }

    /// Runs periodic checks on the session's clock. Returns the deadline for the next call.
    pub(crate) fn on_tick(&mut self, session: &mut dyn Session, mailbox: &Mailbox) -> u64 {
        let now = session.core().timers.now();
        session.core_mut().incoming_capacity = self.input.pool.capacity();
        if now - self.now > STALL_TIMEOUT_MS / 2 {
            // The server did not serve the socket meanwhile, which is not the client's fault.
            (self.input.progress, self.output.progress) = (None, None);
        }
        self.now = now;
        let is_check_due = self.check_at.take_if(|at| *at <= now).is_some();
        if is_check_due || session.core().outbox.frames_total() >= self.unsettled.count_at {
            self.unsettled.update(session, mailbox);
        }
        if is_check_due {
            session.core_mut().outbox.compact_if_stalled();
            let mut has_consumer = |request: &CreditRequest| {
                session.describe_consumer(request.channel, request.consumer).is_some()
            };
            self.waiting.retain(|_, request| has_consumer(request));
            self.granted
                .retain(|_, (request, expires_at)| *expires_at > now && has_consumer(request));
            self.granted_bytes = self.granted.values().map(|(request, _)| request.bytes).sum();
        }
        let is_active = session.core().outbox.retained_bytes() + session.withheld_bytes()
            > amqp_codec::output::MAX_COPY_LEN as u64
            || session.input_usage().held > UNRESERVED_BYTES
            || self.input.reserved() + self.granted_bytes + self.unsettled.charge.bytes() > 0
            || !self.waiting.is_empty()
            || self.pending_get.is_some();
        if is_active {
            self.check_at.get_or_insert(now + CHECK_INTERVAL_MS);
        }
        self.check_at.unwrap_or(u64::MAX)
    }

    pub(crate) fn on_credit_request(&mut self, request: CreditRequest) {
        // A new leader repeats a request whose response it may not have seen.
        self.release_grant(request.consumer, request.last);
        if self.waiting.insert(request.consumer, request).is_none() {
            self.order.push_back(request.consumer);
        }
    }

    #[inline]
    pub(crate) fn on_delivery(&mut self, delivery: &Delivery) {
        let Some(consumer) = delivery.consumer else { return };
        self.release_grant(consumer, delivery.seq);
        if self.waiting.get(&consumer).is_some_and(|request| request.last == delivery.seq) {
            self.waiting.remove(&consumer);
        }
    }

    fn release_grant(&mut self, consumer: ConsumerId, last: Seq) {
        if let Some((request, _)) = self.granted.remove(&(consumer, last)) {
            self.granted_bytes -= request.bytes;
        }
    }

    /// Takes the size limit for the get that is about to be performed.
    pub(crate) fn take_get_limit(&mut self, session: &dyn Session) -> u64 {
        let free = UNRESERVED_BYTES.saturating_sub(session.core().outbox.retained_bytes());
        match self.pending_get.take() {
            Some(PendingGet::Granted(bytes)) => bytes.max(free),
            _ => free,
        }
    }

    /// Reserves memory for a get that exceeded its limit.
    pub(crate) fn reserve_for_get(&mut self, bytes: u64) {
        self.pending_get = Some(PendingGet::Waiting(bytes));
    }

    pub(crate) fn is_get_granted(&self) -> bool {
        matches!(self.pending_get, Some(PendingGet::Granted(_)))
    }

    /// Whether reading must wait for a reservation.
    pub(crate) fn is_input_paused(&self) -> bool {
        self.input.request.is_some()
    }

    /// Adjusts the reservations to what the session holds. Returns whether the server has
    /// something to act on: a completed reservation, or the closing of the connection.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        session: &mut dyn Session,
        io: IoState,
    ) -> bool {
        let result =
            self.poll_input(cx, session, io).and_then(|()| self.poll_output(cx, session, io));
        if let Err(text) = result {
            session.evict(&text);
            self.waiting.clear();
            (self.input.progress, self.output.progress) = (None, None);
            return true;
        }
        !self.new_grants.is_empty() || self.is_get_granted()
    }

    fn poll_input(
        &mut self,
        cx: &mut Context<'_>,
        session: &dyn Session,
        io: IoState,
    ) -> Result<(), String> {
        let (input, held) = (&mut self.input, session.input_usage().held);
        let needed = if held > UNRESERVED_BYTES { held } else { 0 };
        let is_stalled =
            input.stalled_ms(self.now, input.reserved(), io.read_total) >= STALL_TIMEOUT_MS;
        // Other queues have space, and the worker that would end the shortage may need the pool.
        if let Some(cause) = session.core().blocked_by.as_ref().filter(|it| it.reason.is_shortage())
            && is_stalled
            && input.pool.is_full()
        {
            return Err(format!(
                "the node's memory for incoming messages is exhausted and this connection holds a \
                 message that is blocked: {cause}; consume that queue or raise memory.limit"
            ));
        }
        // A complete message stays reserved while it is in flight to its queues, but not for as
        // long as a queue may be unavailable.
        if io.holds_publish || (!io.has_capacity && !is_stalled) {
            return Ok(());
        }
        let released = session.input_usage().released - self.input_released;
        if released > 0 || needed == 0 {
            // Not reused for the next message, which must queue behind other connections.
            self.input_released += released;
            // A publish that is offered and parked again was not released.
            let released = if session.core().blocked_by.is_some() { 0 } else { released };
            input.resize(input.reserved().saturating_sub(released).min(needed));
        }
        if session.is_blocked() || !io.has_capacity || needed == 0 {
            (input.progress, input.request) = (None, None);
            return Ok(());
        }
        let reserved = input.reserved();
        if needed <= reserved {
            input.request = None;
        } else if input.poll_grow(cx, self.now, (needed - reserved).max(reserved / 4)) {
            input.progress = None;
            return Ok(());
        }
        if is_stalled && reserved > 0 && input.pool.is_full() {
            return Err(format!(
                "the node's memory for incoming messages is exhausted and this connection holds \
                 {held} bytes of incomplete messages or uncommitted transactions; commit more \
                 often or raise memory.limit"
            ));
        }
        Ok(())
    }

    fn poll_output(
        &mut self,
        cx: &mut Context<'_>,
        session: &dyn Session,
        io: IoState,
    ) -> Result<(), String> {
        let withheld = session.withheld_bytes();
        let unread = session.core().outbox.retained_bytes() + withheld;
        let capacity = self.output.pool.capacity();
        let stalled_ms = self.output.stalled_ms(self.now, unread, io.written_total);
        let is_overrun = |pool: &Pool| {
            pool.used().saturating_sub(self.max_message_size) > pool.capacity() / 2 * 3
        };
        let should_evict = unread > capacity.saturating_add(self.max_message_size)
            || (stalled_ms >= STALL_TIMEOUT_MS && self.output.pool.is_full())
            || (stalled_ms >= OVERRUN_STALL_TIMEOUT_MS
                && self.output.pool.with_ancestors().any(is_overrun));
        if should_evict {
            return Err(format!(
                "the node's memory for deliveries is exhausted and this connection has not read \
                 {unread} bytes; read faster, lower the prefetch count or raise memory.limit"
            ));
        }
        while !self.is_get_granted() {
            let held = unread + self.granted_bytes;
            let charged = if held > UNRESERVED_BYTES { held } else { 0 };
            self.output.resize(charged.next_multiple_of(UNRESERVED_BYTES));
            let next = self.next_request();
            let (bytes, ahead) = match self.pending_get {
                // The withheld messages may be waiting for this reply.
                Some(PendingGet::Waiting(bytes)) => (Some(bytes), held - withheld),
                _ => (next.map(|request| request.bytes), held),
            };
            let Some(bytes) = bytes.filter(|_| ahead < (capacity / 16).min(16 << 20)) else {
                self.output.request = None;
                break;
            };
            if held + bytes > UNRESERVED_BYTES && !self.output.poll_grow(cx, self.now, bytes) {
                break;
            }
            self.max_message_size = self.max_message_size.max(bytes);
            if self.pending_get.is_some() {
                self.pending_get = Some(PendingGet::Granted(bytes));
            } else if let Some(request) = next {
                self.waiting.remove(&request.consumer);
                let expires_at = self.now + CREDIT_TIMEOUT_MS;
                self.granted.insert((request.consumer, request.last), (request, expires_at));
                self.granted_bytes += bytes;
                self.new_grants.push(request);
            }
        }
        Ok(())
    }

    fn next_request(&mut self) -> Option<CreditRequest> {
        loop {
            if let Some(request) = self.waiting.get(self.order.front()?) {
                return Some(*request);
            }
            self.order.pop_front();
        }
    }
}

/// The charge for unacknowledged deliveries. An alarm does not limit them, and each consumer of a
/// stream can hold all of its messages.
#[derive(Debug)]
struct UnsettledAccount {
    charge: Reservation,
    /// The total of output frames at which to count again.
    count_at: u64,
}

impl UnsettledAccount {
    fn new(pool: &Pool) -> Self {
        Self { charge: pool.charge(0), count_at: UNRESERVED_DELIVERIES }
    }

    /// Counts the deliveries, and closes the connection if they have grown beyond the pool.
    fn update(&mut self, session: &mut dyn Session, mailbox: &Mailbox) {
        self.count_at = session.core().outbox.frames_total() + UNRESERVED_DELIVERIES;
        let count = session.unsettled_count();
        let bytes = (count as u64).saturating_sub(UNRESERVED_DELIVERIES) * UNSETTLED_BYTES;
        let has_grown = bytes > self.charge.bytes();
        if bytes != self.charge.bytes() {
            mailbox.set_unsettled_bytes(bytes);
        }
        self.charge.resize(bytes);
        // The largest holders are closed first: those of a sixteenth of the pool when it is full,
        // and ever smaller ones until it is filled twice.
        let is_excess = |pool: &Pool| {
            pool.used() > pool.capacity() && pool.used() + 16 * bytes > 2 * pool.capacity()
        };
        if has_grown && self.charge.pool().with_ancestors().any(is_excess) {
            session.evict(&format!(
                "the node's memory for unacknowledged messages is exhausted and this connection \
                 holds {count}; acknowledge sooner, lower the prefetch count or raise memory.limit"
            ));
        }
    }
}

/// The reservation for one direction.
///
/// A request queues at its pool in FIFO order, where it may be behind hundreds of stalled
/// connections. While it is recent it also queues at the overflow pool, newest first, which
/// therefore serves the clients that are active now.
#[derive(Debug)]
struct MemoryAccount {
    pool: Pool,
    overflow_pool: Pool,
    main: Reservation,
    overflow: Reservation,
    request: Option<PendingReservation>,
    /// Time and byte count of the last progress while memory was held.
    progress: Option<(u64, u64)>,
}

#[derive(Debug)]
struct PendingReservation {
    bytes: u64,
    since: u64,
    main: Reserve,
    overflow: Option<Reserve>,
}

impl MemoryAccount {
    fn new(pool: &Pool, overflow_pool: &Pool) -> Self {
        Self {
            pool: pool.clone(),
            overflow_pool: overflow_pool.clone(),
            main: pool.charge(0),
            overflow: overflow_pool.charge(0),
            request: None,
            progress: None,
        }
    }

    fn reserved(&self) -> u64 {
        self.main.bytes() + self.overflow.bytes()
    }

    /// Sets the size without waiting. The overflow pool is repaid first.
    fn resize(&mut self, bytes: u64) {
        self.overflow.resize(self.overflow.bytes().min(bytes.saturating_sub(self.main.bytes())));
        self.main.resize(bytes - self.overflow.bytes());
    }

    /// Reserves `bytes` more; after `false` the task is woken when they are available.
    fn poll_grow(&mut self, cx: &mut Context<'_>, now: u64, bytes: u64) -> bool {
        let pending = self.request.take().filter(|request| request.bytes >= bytes);
        let mut request = pending.unwrap_or_else(|| PendingReservation {
            bytes,
            since: now,
            main: self.pool.reserve(bytes),
            overflow: Some(self.overflow_pool.reserve(bytes).with_priority()),
        });
        if let Poll::Ready(reservation) = Pin::new(&mut request.main).poll(cx) {
            self.main.merge(reservation);
            return true;
        }
        request.overflow.take_if(|_| now - request.since >= OVERFLOW_WINDOW_MS);
        if let Some(overflow) = &mut request.overflow
            && let Poll::Ready(reservation) = Pin::new(overflow).poll(cx)
        {
            self.overflow.merge(reservation);
            return true;
        }
        self.request = Some(request);
        false
    }

    /// How long `held` bytes have been held without progress. Progress is the transfer of a
    /// sixteenth of them, so that a trickle does not count.
    fn stalled_ms(&mut self, now: u64, held: u64, transferred: u64) -> u64 {
        self.progress
            .take_if(|(_, before)| held <= UNRESERVED_BYTES || transferred - *before >= held / 16);
        if held <= UNRESERVED_BYTES {
            return 0;
        }
        now - self.progress.get_or_insert((now, transferred)).0
    }
}
