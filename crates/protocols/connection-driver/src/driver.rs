//! The connection driver, which connects a stream, a [`Session`] and a [`ClientSession`].
//!
//! ```text
//!             ┌──────────────────── process_batch ─────────────────────┐
//!   wait ────►│ time, events, bytes ► session ► requests ► broker      │────► wait
//!    ▲        └────────────────────────────────────────────────────────┘       │
//!    └─ one of: readable · writable · mailbox event · timer · broker capacity ─┘
//! ```
//!
//! Reading does not wait for writing, so a client that does not read its deliveries can still
//! acknowledge. Queues bound the buffered deliveries and are notified as these are written. Reading
//! pauses when too much other output is buffered.

use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use client_api::mailbox::Mailbox;
use client_api::request::{Error, Event, Publish, Reply, Request, WrittenDeliveries};
use client_api::session::{BoxFuture, ClientSession, Hold};
use client_api::status::ConnectionStatus;
use model::flow::{FlowCause, FlowReason};
use model::time::Millis;
use runtime::clock;
use runtime::memory::MemoryBudget;
use runtime::sockets::Permit;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep};

use crate::linger;
use crate::memory::{ConnectionMemory, IoState};
use crate::outbox::Framing;
use crate::read_ahead::ReadAhead;
use crate::session::Session;
use crate::websocket::{self, Closure, WebSocket};

/// The read size at first and after a pause, which keeps idle connections small.
const IDLE_READ_BYTES: usize = 512;
/// The least read size after a burst.
const MIN_READ_BYTES: usize = 4 * 1024;
/// The read size under load.
const MAX_READ_BYTES: usize = 128 * 1024;
/// The most that one read takes if the buffer has more room than was asked for.
const MAX_READ_AHEAD_BYTES: usize = 2 * MAX_READ_BYTES;
/// The input that a client may send before it has logged in, in frames of the initial size. Empty
/// frames and heartbeats would otherwise be unlimited.
const LOGIN_FRAMES: u64 = 8;
/// Input after which a connection lets other tasks run. Being smaller than a consumer's window, it
/// gives deliveries priority when the node is the bottleneck.
const YIELD_BYTES: u64 = 64 * 1024;
/// How long a batch may run if its permission checks wait for an external service. Confirms and
/// forced closes are handled only between batches.
const MAX_REMOTE_BATCH_MS: u64 = 10;
/// The same for any batch with requests that have a reply. Each batch may wait for a disk sync.
const MAX_BATCH_MS: u64 = 250;
/// How long after reading a request a disconnect counts as giving up on it. A client that needs no
/// reply may disconnect right after sending it.
const SLOW_CALL_TIME: Duration = Duration::from_secs(1);
/// How often a connection that waits for a reply checks whether a heartbeat is due. The interval grows
/// with the wait, because thousands of connections may be waiting.
const MIN_KEEP_ALIVE_INTERVAL_MS: u64 = 250;
const MAX_KEEP_ALIVE_INTERVAL_MS: u64 = 2000;
/// How long a connection may run for each turn that other tasks get.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// Limits the effect of a batch during which the process was suspended.
const MAX_SKIPPED_TURNS: u128 = 250;
const EVENTS_PER_TIME_CHECK: usize = 16;
const MAX_WRITE_SLICES: usize = 64;
/// How often buffer capacity left over from a burst is released.
const TRIM_INTERVAL_MS: u64 = 1000;
/// Until it has transferred this much, a connection trims after each batch, because thousands of
/// clients can connect and subscribe within one interval.
const SETUP_BYTES: u64 = 4 * 1024;
/// The timer also fires at each multiple of this, so that a distant deadline cannot overflow it.
const MAX_SLEEP_MS: u64 = 365 * 24 * 60 * 60 * 1000;
/// Time allowed for writing the remaining output of a closed session.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the broker's cleanup may delay closing the socket. It can wait long for an unreachable
/// queue, and some protocols have no other way to tell the client to connect elsewhere.
const CLEANUP_DELAY: Duration = Duration::from_secs(1);
/// Time allowed for the confirms that a closed session still needs.
const FINAL_CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// The resources needed to serve a connection, except for its stream.
pub struct Connection {
    /// The broker side of this connection.
    pub broker: Box<dyn ClientSession>,
    /// Receives the broker's events.
    pub mailbox: Mailbox,
    /// A new session, whose clock starts at 0.
    pub session: Box<dyn Session>,
    /// Present if the listener serves a second protocol.
    pub alternative: Option<Alternative>,
    pub memory: MemoryBudget,
}

/// Takes the first eight bytes of a client, and returns the session for them if it is not the usual one.
/// That one must not act on fewer bytes.
pub type Alternative = Box<dyn FnOnce([u8; 8]) -> Option<Box<dyn Session>> + Send>;

/// How a connection ended, for the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CloseSummary {
    /// `None` after a clean close.
    pub reason: Option<String>,
    /// Whether the protocol's handshake completed.
    pub was_open: bool,
    /// Empty if the client did not authenticate.
    pub user: String,
    /// Empty if the client did not name a virtual host.
    pub vhost: String,
    /// The ID of an MQTT client.
    pub client_id: Option<String>,
}

/// Serves a connection until it closes. Marks `permit` as authenticated once the client has logged
/// in.
///
/// If the future is dropped, [`ClientSession::on_disconnected`] is not called.
pub fn serve<S>(
    stream: S,
    websocket: Option<WebSocket>,
    connection: Connection,
    permit: Option<Permit>,
) -> impl Future<Output = CloseSummary> + Send
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    let Connection { broker, mailbox, mut session, alternative, memory } = connection;
    if let Some(WebSocket { allows_text, .. }) = websocket {
        session.core_mut().outbox.framing = Framing::WebSocket { allows_text };
    }
    let mut driver = Box::new(Driver {
        memory: ConnectionMemory::new(&memory, session.core().limits.message_size),
        parked_get: None,
        held: None,
        release: None,
        session,
        alternative,
        socket: Socket { stream: ReadAhead::new(stream), written_total: 0, unflushed: false },
        websocket,
        closure: None,
        broker,
        mailbox,
        input: BytesMut::new(),
        backpressured: false,
        read_size: IDLE_READ_BYTES,
        read_at: Instant::now(),
        read_total: 0,
        read_total_at_yield: 0,
        events: Vec::new(),
        status_requests: Vec::new(),
        started_at: Instant::now(),
        trim_at: 0,
        is_resting: false,
        was_open: false,
        permit,
    });
    async move {
        let reason = driver.run().await;
        Box::pin(driver.shut_down(reason)).await
    }
}

struct Driver<S> {
    session: Box<dyn Session>,
    alternative: Option<Alternative>,
    memory: ConnectionMemory,
    /// A request that waits for memory for the messages in its reply.
    parked_get: Option<Request>,
    /// A publish that the broker cannot accept yet. All later requests wait for it.
    held: Option<Box<Publish>>,
    /// Completes when that publish, or those that the session has parked, may be offered again.
    release: Option<BoxFuture<'static, ()>>,
    socket: Socket<S>,
    websocket: Option<WebSocket>,
    /// Set when the WebSocket has ended. The input before that is still processed.
    closure: Option<Closure>,
    broker: Box<dyn ClientSession>,
    mailbox: Mailbox,
    input: BytesMut,
    /// The batch ended early, for lack of broker capacity or of time; unprocessed bytes remain in
    /// `input`.
    backpressured: bool,
    read_size: usize,
    read_at: Instant,
    read_total: u64,
    read_total_at_yield: u64,
    events: Vec<Event>,
    status_requests: Vec<oneshot::Sender<ConnectionStatus>>,
    started_at: Instant,
    trim_at: u64,
    /// The last batch has trimmed the buffers, and let the broker [rest](ClientSession::rest).
    is_resting: bool,
    /// Present until the client has logged in.
    permit: Option<Permit>,
    was_open: bool,
}

enum WakeReason {
    /// Input, an event or capacity is available, or a timer has expired.
    Work,
    /// The client has closed its side of the stream.
    EndOfStream,
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Driver<S> {
    /// Runs until the socket should be closed. Returns the I/O error, if there was any.
    async fn run(&mut self) -> Option<String> {
        if let Err(error) = self.broker.admit().await {
            self.session.on_unavailable(&error);
        }
        // That wait does not count towards the handshake timeout.
        self.started_at = Instant::now();
        let mut timer = pin!(tokio::time::sleep_until(self.started_at));
        let mut timer_at = 0;
        self.decode_websocket();
        loop {
            self.wake_broker();
            self.process_batch_in_turn().await;
            let is_idle = self.report_status();
            if self.session.has_unsaved_state()
                && let Err(error) = Box::pin(self.save_state()).await
            {
                self.session.close_now(&error.text);
                return None;
            }
            let core = self.session.core();
            let limit = LOGIN_FRAMES * u64::from(core.limits.initial_frame_size);
            if core.user.is_empty() && self.read_total > limit && !self.session.wants_close() {
                self.session
                    .close_now(&format!("the client sent over {limit} bytes without logging in"));
            }
            if self.session.wants_close() || (self.closure.is_some() && !self.backpressured) {
                let error = self.closure.and_then(|closure| closure.error);
                if let Some(error) = error {
                    self.session.core_mut().set_close_reason(error);
                }
                return self.final_flush().await;
            }
            let now = self.session.core().timers.now();
            if now >= self.trim_at {
                self.trim_at = now + TRIM_INTERVAL_MS;
                self.trim();
            } else if is_idle
                || self.read_total + self.session.core().outbox.queued_total() < SETUP_BYTES
            {
                // Waking up for that later would make an idle connection count as active again, and
                // be too late for a new one.
                self.trim();
            }
            let deadline = self.memory.on_tick(&mut *self.session, &self.mailbox);
            let deadline = deadline.min(self.session.deadline()).min(self.trim_deadline());
            let deadline = deadline.min((now + 1).next_multiple_of(MAX_SLEEP_MS));
            if deadline != timer_at {
                timer_at = deadline;
                timer.as_mut().reset(self.started_at + Duration::from_millis(deadline));
            }
            match self.wait(timer.as_mut()).await {
                Ok(WakeReason::Work) => {}
                Ok(WakeReason::EndOfStream) => return None,
                Err(error) => return Some(error.to_string()),
            }
        }
    }

    /// Processes a batch, and then lets other tasks run once for each time slice that it has used.
    /// Input that is expensive to process therefore slows down only its own connection.
    async fn process_batch_in_turn(&mut self) {
        let (mut batch, mut slices) = (pin!(self.process_batch()), 0);
        poll_fn(|cx| {
            let started_at = Instant::now();
            let result = batch.as_mut().poll(cx);
            slices += started_at.elapsed().as_micros() / TIME_SLICE.as_micros();
            result
        })
        .await;
        for _ in 0..slices.min(MAX_SKIPPED_TURNS) {
            tokio::task::yield_now().await;
        }
    }

    /// Feeds time, events and input to the session and performs the resulting requests.
    async fn process_batch(&mut self) {
        if let Some(header) = self.input.first_chunk()
            && let Some(session) = self.alternative.take().and_then(|choose| choose(*header))
        {
            (self.session, self.trim_at) = (session, 0);
        }
        let now = self.now();
        let is_throttled = self.is_throttled();
        // Probes are due only after a pause that has lasted from the end of the previous batch.
        self.session.core_mut().is_throttled &= is_throttled;
        let reading = !is_throttled && !self.backpressured;
        self.session.on_tick(now, self.read_total, reading);
        if now >= self.trim_at {
            self.session.core_mut().timers.set_wall_time(clock::to_wall_time(clock::now().0));
        }
        for request in self.memory.new_grants.drain(..) {
            self.broker.grant_credit(request);
        }
        self.process_events().await;
        self.backpressured = false;
        let has_large_input = self.input.len() > MAX_READ_AHEAD_BYTES;
        if let Some(held) = self.held.take().filter(|_| self.session.is_running()) {
            self.release = None;
            self.publish_or_hold(*held, now).await;
        }
        while self.held.is_none()
            && let Some(request) = self.next_request()
        {
            match request {
                Request::Publish(publish) => {
                    let channel = publish.channel;
                    if self.may_be_held(&publish) {
                        self.publish_or_hold(publish, now).await;
                    } else if let Err(error) = self.broker.publish(publish) {
                        self.session.on_publish_refused(channel, error);
                    }
                }
                Request::Commit { publishes, .. } if self.parks_commit(&publishes).await => {
                    self.session.on_reply(Reply::Held(publishes));
                }
                request if request.expects_reply() => {
                    // An alarm of the virtual host must stop the publishes that have already been read.
                    let is_open = matches!(request, Request::Open { .. });
                    let Some(reply) = self.call(request).await else { continue };
                    if is_open || self.session.wants_events_before_reply() {
                        self.mailbox.take_events(&mut self.events);
                        self.process_events().await;
                    }
                    let replied_at = self.now();
                    self.session.core_mut().timers.set_time(replied_at);
                    self.session.on_reply(reply);
                    self.end_batch_if_slow(now);
                    let is_logged_in = !self.session.core().user.is_empty();
                    if let Some(permit) = self.permit.take_if(|_| is_logged_in) {
                        permit.mark_authenticated();
                    }
                }
                request => self.broker.cast(request),
            }
        }
        if has_large_input && self.input.len() <= MAX_READ_AHEAD_BYTES {
            // The rest would keep the buffer of a large frame alive, without a reservation.
            self.input = BytesMut::from(&self.input[..]);
        }
        self.broker.on_transferred(self.read_total, self.socket.written_total);
        self.broker.end_of_batch();
        self.broker.wait_until_durable().await;
        for failure in std::mem::take(&mut self.session.core_mut().channel_failures) {
            self.broker.on_channel_failure(&failure);
        }
        if !self.was_open && self.session.is_running() {
            self.was_open = true;
            self.memory.on_open(&self.session.core().vhost);
        }
        self.report_wait();
        self.session.core_mut().is_throttled = self.is_throttled();
    }

    /// Returns whether a status was requested, and remains true until the next batch.
    fn report_status(&mut self) -> bool {
        let status = (!self.status_requests.is_empty()).then(|| self.status());
        // Writing changes the status without another batch.
        let is_idle = status.is_some() && self.was_open && !self.session.has_output();
        self.broker.set_idle(status.as_ref().filter(|_| is_idle));
        let requests = std::mem::take(&mut self.status_requests);
        let copies = std::iter::repeat_n(status, requests.len()).flatten();
        for (status, reply_tx) in copies.zip(requests) {
            // The requester may have dropped its receiver.
            drop(reply_tx.send(status));
        }
        is_idle
    }

    /// Writes nothing meanwhile, not even heartbeats, which would have to overtake the output.
    async fn save_state(&mut self) -> Result<(), Error> {
        let request = Request::SaveSession(self.session.save_state());
        if let Reply::Refused(error) = self.broker.call(request).await {
            return Err(error);
        }
        self.broker.wait_until_durable().await;
        // A publish may have waited for this.
        self.backpressured |= !self.input.is_empty() && self.session.wants_read();
        Ok(())
    }

    #[inline]
    fn may_be_held(&mut self, publish: &Publish) -> bool {
        // In an alarm, any other session has stopped reading before the publish.
        (self.session.core().alarm.is_some() && self.session.parks_publishes())
            || !self.broker.can_publish_at_once(publish)
    }

    /// Returns whether `publish` must wait. If so, the connection is blocked until that may have changed.
    async fn hold(&mut self, publish: &Publish) -> bool {
        let Some(Hold { cause, release }) = self.broker.hold(publish).await else {
            if self.release.is_none() {
                self.session.set_blocked(None);
            }
            return false;
        };
        self.session.set_blocked(Some(cause));
        self.release.get_or_insert(release);
        true
    }

    /// A commit would otherwise wait in the broker, and stop the receivers of its connection.
    async fn parks_commit(&mut self, publishes: &[Publish]) -> bool {
        if !self.session.parks_publishes() {
            return false;
        }
        for publish in publishes {
            if self.may_be_held(publish) && self.hold(publish).await {
                return true;
            }
        }
        false
    }

    /// Performs a publish that may have to wait, or blocks the connection until the broker accepts it.
    async fn publish_or_hold(&mut self, publish: Publish, batch_started_at: u64) {
        if self.hold(&publish).await {
            if self.session.parks_publishes() {
                return self.session.park(publish);
            }
            self.held = Some(Box::new(publish));
            return;
        }
        let channel = publish.channel;
        if let Err(error) = self.broker.authorize_and_publish(publish).await {
            self.session.on_publish_refused(channel, error);
        }
        self.end_batch_if_slow(batch_started_at);
    }

    fn end_batch_if_slow(&mut self, batch_started_at: u64) {
        let limit =
            if self.broker.has_remote_permissions() { MAX_REMOTE_BATCH_MS } else { MAX_BATCH_MS };
        self.backpressured |= self.now() - batch_started_at >= limit;
    }

    /// Performs a request that has a reply. Returns `None` if it must wait for memory.
    async fn call(&mut self, request: Request) -> Option<Reply> {
        let (channel, limited) = match request {
            Request::Get { channel, ref queue, no_ack, .. } => {
                let max_bytes = self.memory.take_get_limit(&*self.session);
                (channel, Request::Get { channel, queue: queue.clone(), no_ack, max_bytes })
            }
            Request::ReadRetained { channel, ref cursor, .. } => {
                let max_bytes = self.memory.take_get_limit(&*self.session);
                (channel, Request::ReadRetained { channel, cursor: cursor.clone(), max_bytes })
            }
            _ => return Some(self.call_broker(request).await),
        };
        // The channel can close while the request waits for memory.
        if !self.session.is_channel_open(channel) {
            return Some(Reply::Get(None));
        }
        match self.call_broker(limited).await {
            Reply::TooLarge(bytes) => {
                self.memory.reserve_for_get(bytes);
                self.parked_get = Some(request);
                None
            }
            reply => Some(reply),
        }
    }

    /// Calls the broker. Before a slow call continues, the broker learns if the client has left.
    /// Output and heartbeats are still written, so that the client does not give up on the connection.
    async fn call_broker(&mut self, request: Request) -> Reply {
        let is_logged_in = !self.session.core().user.is_empty();
        let may_write = !self.broker.has_unsynced_changes() && !self.session.has_unsaved_state();
        let Self { broker, session, socket, mailbox, input, read_at, started_at, .. } = self;
        let room = MAX_READ_BYTES.saturating_sub(input.len()).max(MIN_READ_BYTES);
        let (mut call, mut completed) = (broker.call(request), Vec::new());
        let called_at = Millis::from(started_at.elapsed()).0;
        let mut was_held = false;
        let reply = loop {
            let now = Millis::from(started_at.elapsed()).0;
            let due_in =
                session.core().timers.next_keep_alive(session.is_running()).saturating_sub(now);
            let interval = due_in
                .min((now - called_at) / 4)
                .clamp(MIN_KEEP_ALIVE_INTERVAL_MS, MAX_KEEP_ALIVE_INTERVAL_MS);
            let reply = poll_fn(|cx| {
                if is_logged_in
                    && read_at.elapsed() >= SLOW_CALL_TIME
                    && socket.stream.has_ended(cx, room)
                {
                    mailbox.set_client_gone();
                }
                call.as_mut().poll(cx)
            });
            match tokio::time::timeout(Duration::from_millis(interval), reply).await {
                Ok(reply) => break reply,
                Err(_) if may_write => {
                    let hold = mailbox.request_hold();
                    was_held |= hold.is_some();
                    if was_held {
                        session.set_blocked(hold);
                    }
                    session.keep_alive(called_at, Millis::from(started_at.elapsed()).0);
                    let report = |written| completed.push(written);
                    // The write after the call meets any error again.
                    drop(socket.poll_write(
                        &mut **session,
                        &mut Context::from_waker(Waker::noop()),
                        report,
                    ));
                }
                Err(_) => {}
            }
        };
        drop(call);
        if was_held {
            session.set_blocked(None);
        }
        for written in completed {
            broker.on_written(written);
        }
        reply
    }

    /// Pulls the next request. Broker capacity is checked every time, because one read may contain
    /// thousands of messages that each fan out to thousands of queues.
    fn next_request(&mut self) -> Option<Request> {
        if self.parked_get.is_some() && (self.memory.is_get_granted() || !self.session.is_running())
        {
            return self.parked_get.take();
        }
        self.backpressured |= !self.broker.has_capacity();
        if self.backpressured {
            return self.session.queued_request();
        }
        self.session.next_request(&mut self.input)
    }

    fn now(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn wake_broker(&mut self) {
        if std::mem::take(&mut self.is_resting) {
            self.broker.wake();
        }
    }

    /// When to wake up only to trim. A connection that falls silent would otherwise keep the buffers
    /// of its last burst. One that only exchanges heartbeats is never woken for it.
    fn trim_deadline(&self) -> u64 {
        if self.is_resting && self.read_size == IDLE_READ_BYTES { u64::MAX } else { self.trim_at }
    }

    fn trim(&mut self) {
        self.is_resting = true;
        self.broker.rest();
        // Waiting for input allocates a buffer of this size again.
        if self.read_at.elapsed() >= Duration::from_millis(TRIM_INTERVAL_MS / 2) {
            self.read_size = IDLE_READ_BYTES;
        }
        self.session.core_mut().outbox.trim();
        let raw = self.websocket.as_mut().map(|websocket| &mut websocket.raw);
        for buffer in raw.into_iter().chain([&mut self.input]).filter(|buffer| buffer.is_empty()) {
            *buffer = BytesMut::new();
        }
        if self.events.is_empty() {
            self.events = Vec::new();
        }
    }

    async fn process_events(&mut self) {
        let (mut events, mut slice_started_at) = (std::mem::take(&mut self.events), None);
        for (count, event) in (1_usize..).zip(events.drain(..)) {
            self.process_event(event);
            // A delivery can be expensive, such as one that is matched against many filters.
            if count.is_multiple_of(EVENTS_PER_TIME_CHECK)
                && slice_started_at.get_or_insert_with(Instant::now).elapsed() >= TIME_SLICE
            {
                tokio::task::yield_now().await;
                slice_started_at = Some(Instant::now());
            }
        }
        self.events = events;
    }

    fn process_event(&mut self, event: Event) {
        match &event {
            Event::Deliver(delivery) => {
                self.memory.on_delivery(delivery);
                self.broker.before_delivery(delivery);
                if let Some(no_ack) = self.session.on_delivery(delivery) {
                    self.broker.on_delivery_sent(delivery, no_ack);
                }
                return;
            }
            Event::Confirmed { .. } | Event::ConfirmedUnrouted { .. } => {
                self.broker.on_confirm_sent();
            }
            Event::Nacked { cause, .. } => self.broker.on_nack(cause),
            Event::CreditRequest(request) => self.memory.on_credit_request(*request),
            _ => {}
        }
        if let Some((channel, id, reason)) = event.cancellation()
            && let Some((queue, tag)) = self.session.describe_consumer(channel, id)
        {
            self.broker.on_consumer_cancelled(id, queue, tag, reason);
        }
        self.session.on_event(event);
    }

    fn status(&mut self) -> ConnectionStatus {
        let mut session = self.session.status();
        for channel in &mut session.channels {
            channel.counts.dropped = self.broker.dropped_unroutable(channel.number);
        }
        ConnectionStatus {
            session,
            bytes_in: self.read_total,
            bytes_out: self.socket.written_total,
            bytes_pending: self.session.output().remaining() as u64,
            is_throttled: self.is_throttled(),
        }
    }

    /// Tells the broker why no further publishes are read, if so.
    fn report_wait(&self) {
        let for_memory = self.is_waiting_for_memory().then_some(FlowReason::MemoryPool);
        let reason = for_memory
            .or(self.session.has_response_backlog().then_some(FlowReason::PublishWindow))
            .or(self.session.has_unread_replies().then_some(FlowReason::UnreadReplies));
        let hold = self.session.core().blocked_by.clone();
        self.broker.set_wait(hold.or(reason.map(FlowCause::from)));
    }

    fn is_throttled(&self) -> bool {
        self.session.has_unread_replies()
            || !self.broker.has_capacity()
            || self.is_waiting_for_memory()
    }

    /// Whether reading pauses for memory. While a request is parked, some input is still read, to
    /// detect a disconnect.
    fn is_waiting_for_memory(&self) -> bool {
        self.memory.is_input_paused()
            || (self.parked_get.is_some() && self.input.len() >= MAX_READ_BYTES)
    }

    /// Performs socket I/O until there is work for the next batch.
    async fn wait(&mut self, mut timer: Pin<&mut Sleep>) -> io::Result<WakeReason> {
        if self.broker.has_capacity() {
            let limit = if self.permit.is_some() { MIN_READ_BYTES as u64 } else { YIELD_BYTES };
            if self.backpressured || self.read_total - self.read_total_at_yield >= limit {
                self.read_total_at_yield = self.read_total;
                tokio::task::yield_now().await;
            }
            return poll_fn(|cx| self.poll_wait(cx, timer.as_mut())).await;
        }
        let holds_publish = self.held.is_some();
        // The capacity future borrows the broker, so written deliveries are reported afterwards.
        let Self { session, socket, broker, mailbox, events, status_requests, memory, .. } = self;
        let session = &mut **session;
        let mut completed = Vec::new();
        let woken = {
            let mut capacity = broker.wait_for_capacity();
            poll_fn(|cx| {
                let before = completed.len();
                let write_result =
                    socket.poll_write(session, cx, |written| completed.push(written));
                if let Poll::Ready(Err(error)) = write_result {
                    return Poll::Ready(Err(error));
                }
                let io_state = IoState {
                    read_total: self.read_total,
                    written_total: socket.written_total,
                    has_capacity: false,
                    holds_publish,
                };
                if memory.poll(cx, session, io_state)
                    || completed.len() > before
                    || capacity.as_mut().poll(cx).is_ready()
                    || mailbox.poll_take(cx, events, status_requests).is_ready()
                    || timer.as_mut().poll(cx).is_ready()
                {
                    return Poll::Ready(Ok(WakeReason::Work));
                }
                Poll::Pending
            })
            .await
        };
        for written in completed {
            broker.on_written(written);
        }
        woken
    }

    fn poll_wait(
        &mut self,
        cx: &mut Context<'_>,
        timer: Pin<&mut Sleep>,
    ) -> Poll<io::Result<WakeReason>> {
        let Self { session, socket, broker, mailbox, events, status_requests, .. } = self;
        let session = &mut **session;
        let mut reported = false;
        let (was_paused, had_output) = (!session.wants_read(), session.has_output());
        let write_result = socket.poll_write(session, cx, |written| {
            reported = true;
            broker.on_written(written);
        });
        if let Poll::Ready(Err(error)) = write_result {
            return Poll::Ready(Err(error));
        }
        // Buffered input may contain further requests.
        let mut woken = self.backpressured || (was_paused && session.wants_read());
        woken |= had_output && !session.has_output() && session.resumes_when_written();
        woken |= mailbox.poll_take(cx, events, status_requests).is_ready();
        woken |= timer.poll(cx).is_ready();
        if self.release.take_if(|release| release.as_mut().poll(cx).is_ready()).is_some() {
            woken = true;
            if session.parks_publishes() {
                session.set_blocked(None);
                session.unpark();
            }
        }
        let io_state = IoState {
            read_total: self.read_total,
            written_total: self.socket.written_total,
            has_capacity: true,
            holds_publish: self.held.is_some(),
        };
        woken |= self.memory.poll(cx, &mut *self.session, io_state);
        if self.is_waiting_for_memory() {
            // This wait begins between batches.
            self.report_wait();
        } else if self.session.wants_read() && !self.backpressured {
            match self.poll_read(cx) {
                Poll::Ready(Ok(0)) => return Poll::Ready(Ok(WakeReason::EndOfStream)),
                Poll::Ready(Ok(_)) => woken = true,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => {}
            }
        }
        if woken {
            return Poll::Ready(Ok(WakeReason::Work));
        }
        // No batch follows, so flush the write reports here.
        if reported {
            self.broker.end_of_batch();
        }
        Poll::Pending
    }

    /// Reads once. The read size grows while reads fill the buffer and shrinks after short reads.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let buffer =
            self.websocket.as_mut().map_or(&mut self.input, |websocket| &mut websocket.raw);
        if buffer.capacity() - buffer.len() < self.read_size / 2 {
            buffer.reserve(self.read_size);
        }
        // A buffer that has grown for a large frame has room for far more than was reserved.
        let spare_capacity = (buffer.capacity() - buffer.len()).min(MAX_READ_AHEAD_BYTES);
        let mut buffer = buffer.limit(spare_capacity);
        let read = ready!(pin!(self.socket.stream.read_buf(&mut buffer)).poll(cx))?;
        self.decode_websocket();
        tracing::trace!(target: "message_path", "read");
        self.broker.on_input();
        self.read_at = Instant::now();
        self.read_total += read as u64;
        // Before the login, small reads keep a flood of empty frames from delaying other clients.
        if read == spare_capacity && self.permit.is_none() {
            self.read_size = (self.read_size * 2).min(MAX_READ_BYTES);
        } else if read < self.read_size / 8 && self.read_size > MIN_READ_BYTES {
            self.read_size = (self.read_size / 2).max(MIN_READ_BYTES);
        }
        Poll::Ready(Ok(read))
    }

    fn decode_websocket(&mut self) {
        if let Some(websocket) = &mut self.websocket {
            let outbox = &mut self.session.core_mut().outbox;
            self.closure = websocket.decode(&mut self.input, outbox).err();
        }
    }

    /// Writes the remaining output, for at most [`FINAL_FLUSH_TIMEOUT`].
    async fn final_flush(&mut self) -> Option<String> {
        let Self { session, socket, broker, .. } = self;
        if self.websocket.is_some() {
            session.flush();
            let code = self.closure.map_or(websocket::NORMAL_CLOSURE, |closure| closure.code);
            websocket::write_close(&mut session.core_mut().outbox, code);
        }
        let write = poll_fn(|cx| {
            socket.poll_write(&mut **session, cx, |written| broker.on_written(written))
        });
        match tokio::time::timeout(FINAL_FLUSH_TIMEOUT, write).await {
            Ok(Ok(())) | Err(_) => None,
            Ok(Err(error)) => Some(error.to_string()),
        }
    }

    /// Closes all channels, notifies the broker and closes the socket.
    async fn shut_down(mut self: Box<Self>, reason: Option<String>) -> CloseSummary {
        self.wake_broker();
        let is_clean_close = self.session.wants_close() || self.closure.is_some();
        let deadline = Instant::now() + FINAL_CONFIRM_TIMEOUT;
        while self.session.awaits_confirms() {
            // The last poll may have taken events from the mailbox already.
            if self.events.is_empty() {
                let events = tokio::time::timeout_at(deadline, self.mailbox.recv()).await;
                let Ok(events) = events else { break };
                self.events = events;
            }
            self.events.retain(|event| event.confirm().is_some());
            self.process_events().await;
        }
        self.mailbox.close();
        drop(self.memory);
        self.session.on_unread_input(&mut self.input);
        self.session.on_disconnected();
        while let Some(request) = self.session.queued_request() {
            // Skip requests whose reply can no longer be sent.
            if !request.expects_reply() {
                self.broker.cast(request);
            }
        }
        self.broker.on_transferred(self.read_total, self.socket.written_total);
        self.broker.end_of_batch();
        // Only a responder needs the input, which may be a large frame that is no longer reserved.
        let responder = self.session.close_responder().filter(|_| self.was_open);
        let responder = responder.zip(Some(std::mem::take(&mut self.input)));
        let mut cleanup = self.broker.on_disconnected();
        if tokio::time::timeout(CLEANUP_DELAY, &mut cleanup).await.is_err() {
            if responder.is_none() {
                linger::shut_down(&mut self.socket.stream).await;
            }
            (&mut cleanup).await;
        }
        drop(cleanup);
        let summary = CloseSummary {
            reason: self.session.close_reason().map(str::to_owned).or(reason),
            was_open: self.was_open,
            user: self.session.core().user.clone(),
            vhost: self.session.core().vhost.clone(),
            client_id: self.session.core().client_id.clone(),
        };
        // The connection must not count against limits or appear in listings while it lingers.
        drop((self.broker, self.session));
        if let Some((responder, input)) = responder {
            linger::await_client_close(&mut self.socket.stream, input, responder).await;
        } else if is_clean_close {
            linger::shut_down(&mut self.socket.stream).await;
        }
        summary
    }
}

/// A stream and its write state.
struct Socket<S> {
    stream: ReadAhead<S>,
    written_total: u64,
    /// Whether a flush is due. TLS streams buffer written data.
    unflushed: bool,
}

impl<S: AsyncWrite + Unpin> Socket<S> {
    /// Writes until the output is empty (`Ready`) or the socket would block.
    fn poll_write(
        &mut self,
        session: &mut dyn Session,
        cx: &mut Context<'_>,
        mut report: impl FnMut(WrittenDeliveries),
    ) -> Poll<io::Result<()>> {
        // Deliveries that the session has skipped need no write.
        session.on_written(0, &mut report);
        loop {
            let output = session.output();
            if !output.has_remaining() {
                break;
            }
            let stream = Pin::new(&mut self.stream);
            let count = if stream.is_write_vectored() {
                let mut slices = [IoSlice::new(&[]); MAX_WRITE_SLICES];
                let count = output.chunks_vectored(&mut slices);
                ready!(stream.poll_write_vectored(cx, &slices[..count]))?
            } else {
                ready!(stream.poll_write(cx, output.chunk()))?
            };
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.written_total += count as u64;
            self.unflushed = true;
            session.on_written(count, &mut report);
        }
        if self.unflushed {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.unflushed = false;
        }
        Poll::Ready(Ok(()))
    }
}
