//! The rules that apply to every protocol and need no I/O: when input is parsed, alarms and timeouts.
//!
//! ```text
//!            bytes                          requests
//!   client ─────────►  next_request  ─────────────────────►  broker
//!          ◄─────────  output        ◄── on_reply, on_event ──
//! ```
//!
//! The driver sets the time with [`Session::on_tick`], passes input to [`Session::next_request`]
//! until that returns `None`, performs each request before pulling the next, and writes
//! [`Session::output`] to the socket.
//!
//! No input is parsed while a reply is pending, an alarm blocks the connection, or the client
//! leaves too much output unread.

use amqp_codec::output::OutputBuffer;
use bytes::BytesMut;
use client_api::request::{Error, Event, Reply, Request, WrittenDeliveries};
use client_api::status::SessionStatus;
use model::flow::FlowCause;
use model::refusal::code;

use crate::protocol::{Core, Phase, Protocol, Step};

/// Input pauses when buffered replies, confirms and returns exceed this size. One read may contain
/// thousands of requests that each return a large message.
const MAX_UNREAD_BYTES: u64 = 4 * 1024 * 1024;

/// A [`Protocol`] under the common rules. It is implemented for every protocol, which therefore
/// cannot override them.
pub trait Session: Protocol {
    /// Returns the next request, or `None` if more input is needed, a reply is pending or input is
    /// paused ([`Self::wants_read`]).
    ///
    /// Consumes from `input`. Unconsumed bytes must be passed again in the next call.
    fn next_request(&mut self, input: &mut BytesMut) -> Option<Request> {
        loop {
            if let Some(request) = self.core_mut().pop_request() {
                return Some(request);
            }
            if self.core().is_awaiting_reply {
                return self.queued_request();
            }
            if self.resume() {
                continue;
            }
            if !self.wants_read() {
                return self.queued_request();
            }
            // The frame stays in `input`. Otherwise each new connection could add one message.
            if let Some(reason) = self.core().alarm
                && self.is_running()
                && self.starts_with_publish(input)
            {
                self.set_blocked(Some(reason.into()));
                return self.queued_request();
            }
            match self.step(input) {
                Step::Consumed => {}
                Step::Publish(publish) => {
                    let requests = &mut self.core_mut().requests;
                    if !requests.has_batch() {
                        return Some(Request::Publish(publish));
                    }
                    requests.push(Request::Publish(publish));
                }
                Step::NeedMoreInput => return self.queued_request(),
            }
        }
    }

    /// Like [`Self::next_request`], without starting anything new.
    fn queued_request(&mut self) -> Option<Request> {
        let core = self.core_mut();
        core.requests.flush_batch();
        core.pop_request()
    }

    /// Whether the driver should read input. `false` while the connection is blocked, while
    /// responses pile up, and after the session has ended.
    fn wants_read(&self) -> bool {
        !self.is_blocked()
            && !matches!(self.phase(), Phase::Lingering | Phase::Closed)
            && !self.has_unread_replies()
    }

    /// Whether enough replies, confirms and returns are buffered to pause reading.
    fn has_unread_replies(&self) -> bool {
        self.core().outbox.unmarked_len() > MAX_UNREAD_BYTES || self.has_response_backlog()
    }

    /// Whether an alarm or a held publish keeps the socket from being read. A closing connection is
    /// read again, so that the client's answer is received.
    fn is_blocked(&self) -> bool {
        self.core().blocked_by.is_some() && self.is_running() && !self.reads_while_blocked()
    }

    /// Whether heartbeats are due regardless of their interval, because the socket is not read.
    fn needs_probes(&self) -> bool {
        self.is_blocked()
            || (self.core().is_throttled && self.expects_ping_responses() && self.is_running())
    }

    /// Stops reading for `cause`, or resumes it. Tells the client when either happens.
    fn set_blocked(&mut self, cause: Option<FlowCause>) {
        if self.core().blocked_by.is_some() != cause.is_some() && self.is_running() {
            self.on_blocked(cause.as_ref());
        }
        self.core_mut().blocked_by = cause;
    }

    /// Whether the handshake has completed and the connection is not closing.
    fn is_running(&self) -> bool {
        self.phase() == Phase::Running
    }

    /// Whether the socket is to be closed as soon as the output is written.
    fn wants_close(&self) -> bool {
        self.phase() == Phase::Closed
    }

    /// Handles the reply to the pending request.
    fn on_reply(&mut self, reply: Reply) {
        self.core_mut().is_awaiting_reply = false;
        self.handle_reply(reply);
    }

    /// Handles one event. This may queue requests, so call [`Self::next_request`] afterwards.
    fn on_event(&mut self, event: Event) {
        match event {
            Event::Deliver(delivery) => _ = self.on_delivery(&delivery),
            Event::CreditRequest(_) => {}
            Event::Blocked(reason) => self.core_mut().alarm = Some(reason),
            Event::Unblocked => {
                self.core_mut().alarm = None;
                self.set_blocked(None);
            }
            event => self.handle_event(event),
        }
    }

    /// Returns the output to write.
    fn output(&mut self) -> &OutputBuffer {
        self.flush();
        self.core().outbox.output()
    }

    fn has_output(&mut self) -> bool {
        !self.output().is_empty()
    }

    /// Consumes `count` bytes of output and calls `report` for completely written deliveries.
    fn on_written(&mut self, count: usize, report: &mut dyn FnMut(WrittenDeliveries)) {
        self.core_mut().outbox.advance(count, report);
    }

    /// The latest time for the next call of [`Self::on_tick`]; `u64::MAX` if no timer is set.
    fn deadline(&self) -> u64 {
        self.core().timers.deadline(self.needs_probes())
    }

    /// Advances the time and handles expired timers. Cheap if nothing is due, so it may be called
    /// before each batch.
    ///
    /// `read_total` counts all bytes read. `reading` is `false` while the driver has paused
    /// reading; missed heartbeats are ignored then.
    fn on_tick(&mut self, now_ms: u64, read_total: u64, reading: bool) {
        let (is_reading, is_blocked) = (reading && self.wants_read(), self.needs_probes());
        let core = self.core_mut();
        let due = core.timers.advance(now_ms, read_total, is_reading, is_blocked, &core.outbox);
        if let Some(reason) = due.close {
            return self.close_now(reason);
        }
        if self.wants_close() {
            return;
        }
        if let Some(reason) = due.silence {
            return self.on_silence(&reason);
        }
        if due.protocol_deadline {
            self.on_deadline();
        }
        if due.heartbeat {
            self.send_heartbeat();
        }
    }

    /// Like [`Self::on_tick`] while a reply has been pending since `since_ms`: it handles only outgoing
    /// heartbeats.
    fn keep_alive(&mut self, since_ms: u64, now_ms: u64) {
        let is_running = self.is_running();
        let Core { timers, outbox, .. } = self.core_mut();
        timers.on_unblocked(since_ms);
        let is_probe_due = is_running && timers.is_probe_due(now_ms);
        if (timers.is_heartbeat_due(now_ms, outbox) || is_probe_due) && outbox.is_empty() {
            self.send_heartbeat();
        }
    }

    fn send_heartbeat(&mut self) {
        self.write_heartbeat();
        let core = self.core_mut();
        core.timers.on_heartbeat_written(&core.outbox);
    }

    /// Frees the output and closes the connection for lack of memory.
    fn evict(&mut self, text: &str) {
        self.core_mut().outbox.discard();
        if self.is_running() {
            self.close(&Error::new(code::RESOURCE_ERROR, text));
        } else {
            self.close_now(text);
        }
    }

    /// Handles the loss of the socket. Afterwards, [`Self::next_request`] returns the remaining
    /// cleanup requests and then `None`.
    fn on_disconnected(&mut self) {
        if self.is_running() {
            self.close_now("client unexpectedly closed the connection");
        }
        self.handle_disconnect();
    }

    /// Why the connection closed, for the log; `None` if the client closed it cleanly.
    fn close_reason(&self) -> Option<&str> {
        self.core().close_reason.as_deref()
    }

    /// Takes a snapshot for the management API.
    fn status(&self) -> SessionStatus {
        let core = self.core();
        let mut status = SessionStatus {
            state: match self.phase() {
                Phase::Opening => "starting",
                Phase::Running if core.blocked_by.is_some() => "blocked",
                Phase::Running if core.alarm.is_some() => "blocking",
                Phase::Running => "running",
                Phase::Closing | Phase::Lingering => "closing",
                Phase::Closed => "closed",
            },
            user: core.user.clone(),
            vhost: core.vhost.clone(),
            frames_in: core.frames_in,
            frames_out: core.outbox.frames_total(),
            ..SessionStatus::default()
        };
        self.describe(&mut status);
        if core.outbox.is_websocket() {
            status.protocol.insert_str(0, "Web ");
        }
        status
    }
}

impl<P: Protocol> Session for P {}
