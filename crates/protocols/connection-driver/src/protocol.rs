//! The trait that a protocol implements, and the state that all protocols share.

use bytes::{Bytes, BytesMut};
use client_api::request::{
    ChannelId, Delivery, Error, Event, MethodFailure, Publish, Reply, Request,
};
use client_api::status::SessionStatus;
use message::properties::Properties;
use model::flow::{FlowCause, FlowReason};
use model::id::ConsumerId;
use model::message::Message;

use crate::outbox::Outbox;
use crate::request_queue::RequestQueue;
use crate::timers::Timers;

/// Allowance for the route and properties of a maximum-size message, in addition to one frame.
const MESSAGE_MARGIN: u64 = 1 << 20;

/// The only channel of a protocol that has no channels.
pub const CHANNEL: ChannelId = 1;

/// The state machine of one connection. It is deterministic and performs no I/O.
///
/// The driver calls it through [`Session`](crate::session::Session), which decides when input may
/// be parsed and when the connection has timed out.
pub trait Protocol: Send {
    fn core(&self) -> &Core;

    fn core_mut(&mut self) -> &mut Core;

    fn phase(&self) -> Phase;

    // Input.

    /// Consumes the frame at the start of `input`. Not called while a reply is pending.
    fn step(&mut self, input: &mut BytesMut) -> Step;

    /// Starts the next part of an operation that takes several requests, and returns whether there
    /// was one. Takes precedence over [`Self::step`].
    fn resume(&mut self) -> bool {
        false
    }

    /// Whether [`Self::resume`] waits for the output to be written.
    fn resumes_when_written(&self) -> bool {
        false
    }

    /// Whether the first frame of `input`, which may be incomplete, would add messages to queues.
    /// During an alarm, such a frame blocks the connection.
    fn starts_with_publish(&mut self, input: &[u8]) -> bool;

    /// Whether so many responses wait for earlier confirms that no input may be parsed.
    fn has_response_backlog(&self) -> bool {
        false
    }

    /// The memory of partial messages and open transactions. The driver reserves it before it reads
    /// more, so it must include the announced size of a message.
    fn input_usage(&self) -> InputUsage;

    // From the broker.

    /// Handles the reply to the last request that expects one.
    fn handle_reply(&mut self, reply: Reply);

    /// Whether queued events must be handled before the pending reply.
    fn wants_events_before_reply(&self) -> bool;

    /// Handles any event but deliveries, credit requests and alarms.
    fn handle_event(&mut self, event: Event);

    /// Takes a delivery, which must eventually be marked in the [`Outbox`]. Returns the consumer's
    /// `no_ack` flag, or `None` if the message is not sent because its consumer has ended.
    fn on_delivery(&mut self, delivery: &Delivery) -> Option<bool>;

    /// Handles the broker's refusal of the most recently pulled publish.
    fn on_publish_refused(&mut self, channel: ChannelId, error: Error);

    /// An alarm or a held publish has stopped the reading of this connection, or has ended (`None`).
    fn on_blocked(&mut self, _cause: Option<&FlowCause>) {}

    /// Whether the session keeps the publishes that must wait, so that it can go on reading.
    fn parks_publishes(&self) -> bool {
        false
    }

    /// Takes back the most recently pulled publish until [`Self::unpark`]. It must count in
    /// [`Self::input_usage`]. Called only if [`Self::parks_publishes`].
    fn park(&mut self, _: Publish) {}

    /// The parked publishes may be offered again, by [`Self::resume`].
    fn unpark(&mut self) {}

    /// Whether input is read although publishes are parked.
    fn reads_while_blocked(&self) -> bool {
        false
    }

    // Output.

    /// Writes the output that was held back in order to coalesce it.
    fn flush(&mut self) {}

    /// Whether the output must not be written before the result of [`Self::save_state`] is durable.
    fn has_unsaved_state(&self) -> bool {
        false
    }

    /// Returns the state for [`Request::SaveSession`]. If that fails, nothing more is written.
    fn save_state(&mut self) -> Bytes {
        Bytes::new()
    }

    /// Bytes of messages that were received from the broker and are not in the outbox yet.
    fn withheld_bytes(&self) -> u64 {
        0
    }

    /// The number of deliveries that the broker still waits to have settled.
    fn unsettled_count(&self) -> usize;

    /// Writes a frame that the client ignores.
    fn write_heartbeat(&mut self);

    /// Whether the client expects answers to pings instead of heartbeats. It then gets heartbeats
    /// whenever its pings are not read.
    fn expects_ping_responses(&self) -> bool {
        false
    }

    // Lifecycle.

    /// The node cannot check logins. A protocol in which the server speaks first closes now, because
    /// its clients take a later refusal for wrong credentials. The others get `error` at the login.
    fn on_unavailable(&mut self, _error: &Error) {}

    /// Called when [`Timers::protocol_deadline`] has passed.
    fn on_deadline(&mut self) {}

    /// Closes the connection, and tells the client why if the protocol can.
    fn close(&mut self, error: &Error);

    /// Enters [`Phase::Closed`] at once, and queues the requests that release the session's
    /// consumers and messages.
    fn close_now(&mut self, reason: &str);

    /// Closes the connection because the client has missed its heartbeats.
    fn on_silence(&mut self, reason: &str) {
        self.close_now(reason);
    }

    /// Whether the state that outlives the connection depends on confirms that are still to come.
    fn awaits_confirms(&self) -> bool {
        false
    }

    /// Shows the input that was received, but not processed, before the connection ended.
    fn on_unread_input(&mut self, _: &mut BytesMut) {}

    /// Handles the loss of the socket, in any phase, and queues the last requests.
    fn handle_disconnect(&mut self);

    /// If it is up to the client to close the socket, the function that answers its input meanwhile.
    fn close_responder(&self) -> Option<CloseResponder> {
        None
    }

    // Reporting.

    /// The queue name and tag of a consumer that has not ended.
    fn describe_consumer(&mut self, channel: ChannelId, id: ConsumerId) -> Option<(&str, &str)>;

    fn is_channel_open(&self, _: ChannelId) -> bool {
        self.phase() == Phase::Running
    }

    /// Completes a snapshot. It must list every consumer, because revocation finds them there.
    fn describe(&self, status: &mut SessionStatus);
}

/// Consumes the complete frames of its first argument, and appends any responses to the second.
pub type CloseResponder = fn(&mut BytesMut, &mut BytesMut);

/// The lifecycle phase of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The handshake is in progress.
    Opening,
    Running,
    /// A closing handshake is in progress, which may need more input.
    Closing,
    /// Nothing more is read, but the socket stays open.
    Lingering,
    /// To be closed once the output is written.
    Closed,
}

/// The result of [`Protocol::step`].
#[derive(Debug)]
pub enum Step {
    /// Input was consumed; requests may have been queued.
    Consumed,
    /// A complete publish was decoded.
    Publish(Publish),
    NeedMoreInput,
}

/// See [`Protocol::input_usage`].
#[derive(Debug, Clone, Copy, Default)]
pub struct InputUsage {
    /// Bytes that are held now.
    pub held: u64,
    /// The sum of all decreases of `held`.
    pub released: u64,
}

impl InputUsage {
    /// Replaces the `before` bytes of one holder with `after` bytes.
    pub fn replace(&mut self, before: u64, after: u64) {
        self.held = self.held + after - before;
        self.released += before.saturating_sub(after);
    }
}

/// The limits of one connection. Sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum frame size before authentication. Default 8192.
    pub initial_frame_size: u32,
    /// Maximum size of a frame without its message body, and of the properties of a message.
    /// Default 131072.
    pub frame_size: u32,
    /// Maximum size of a message body. Default 16 MiB.
    pub message_size: u64,
    /// Maximum number of consumers per channel. Default: unlimited.
    pub consumers: Option<usize>,
    /// Prefetch count of a consumer whose client sets none. Default 0, which means unlimited.
    pub default_prefetch: u16,
    /// Time allowed for the protocol's handshake. Default 10,000.
    pub handshake_timeout_ms: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            initial_frame_size: 8192,
            frame_size: 131_072,
            message_size: 16 << 20,
            consumers: None,
            default_prefetch: 0,
            handshake_timeout_ms: 10_000,
        }
    }
}

impl Limits {
    /// Checks the size of a message body.
    #[inline]
    pub fn check_message_size(&self, size: u64) -> Result<(), Error> {
        let max = self.message_size;
        if size <= max {
            return Ok(());
        }
        let text = format!("message size {size} is larger than configured max size {max}");
        Err(Error::precondition(text))
    }

    /// Builds a message from the fields of another protocol.
    ///
    /// # Errors
    /// 406 if a field is too long for the stored format, or a consumer could not receive it.
    pub fn build_message(
        &self,
        exchange: &str,
        routing_key: &str,
        properties: &Properties<'_>,
        body: &[u8],
    ) -> Result<Message, Error> {
        self.check_message_size(body.len() as u64)?;
        let route = [("exchange", exchange), ("routing key", routing_key)];
        let route = route.map(|(name, text)| (name, Some(text.as_bytes())));
        for (name, text) in route.into_iter().chain(properties.short_strings()) {
            if text.is_some_and(|text| text.len() > 255) {
                return Err(Error::precondition(format!("the {name} is longer than 255 bytes")));
            }
        }
        let properties = properties.encode();
        if !Properties::fit_in_frame(&properties, self.frame_size) {
            let text = format!("the headers of the message exceed {} bytes", self.frame_size);
            return Err(Error::precondition(text));
        }
        Ok(Message::from_parts(exchange, routing_key, &properties, body))
    }
}

/// The part of a session that is the same for every protocol.
#[derive(Debug)]
pub struct Core {
    pub limits: Limits,
    pub outbox: Outbox,
    pub requests: RequestQueue,
    pub timers: Timers,
    /// Empty before authentication.
    pub user: String,
    /// Empty until the client has named it.
    pub vhost: String,
    /// The ID of an MQTT client, for the log.
    pub client_id: Option<String>,
    pub frames_in: u64,
    /// Why the connection ended, for the log; `None` if the client closed it cleanly.
    pub close_reason: Option<String>,
    /// Channel errors that the driver has not collected for the log yet.
    pub channel_failures: Vec<MethodFailure>,
    pub(crate) is_awaiting_reply: bool,
    /// Why the connection may publish nothing.
    pub(crate) alarm: Option<FlowReason>,
    /// Set if the client has published during the alarm, or the broker holds its last publish.
    pub(crate) blocked_by: Option<FlowCause>,
    /// Whether reading pauses until earlier publishes are stored, or for a similar reason.
    pub(crate) is_throttled: bool,
    /// The capacity of the node's pool for incoming messages.
    pub(crate) incoming_capacity: u64,
    rng_state: u64,
}

impl Core {
    /// `seed` is used to generate names, and must differ between connections. The session's clock
    /// starts at `now_ms`.
    pub fn new(limits: Limits, seed: u64, now_ms: u64) -> Self {
        Self {
            limits,
            outbox: Outbox::default(),
            requests: RequestQueue::default(),
            timers: Timers::new(now_ms, limits.handshake_timeout_ms),
            user: String::new(),
            vhost: String::new(),
            client_id: None,
            frames_in: 0,
            close_reason: None,
            channel_failures: Vec::new(),
            is_awaiting_reply: false,
            alarm: None,
            blocked_by: None,
            is_throttled: false,
            incoming_capacity: u64::MAX,
            rng_state: seed,
        }
    }

    #[inline]
    pub(crate) fn pop_request(&mut self) -> Option<Request> {
        let request = self.requests.pop()?;
        self.is_awaiting_reply |= request.expects_reply();
        Some(request)
    }

    /// Records why the connection ends, unless an earlier cause is known.
    pub fn set_close_reason(&mut self, reason: &str) {
        self.close_reason.get_or_insert_with(|| reason.to_owned());
    }

    /// Checks that `usage` is within a connection's share of the memory for incoming messages.
    pub fn check_input_usage(&self, usage: InputUsage) -> Result<(), Error> {
        let margin = MESSAGE_MARGIN + u64::from(self.limits.frame_size);
        let single_message_limit = self.limits.message_size.saturating_add(margin);
        let limit = single_message_limit.max(self.incoming_capacity / 4 * 3);
        if usage.held <= limit {
            return Ok(());
        }
        Err(Error::precondition(format!(
            "uncommitted transactions and incomplete messages of this connection exceed {limit} \
             bytes; commit more often or raise memory.limit"
        )))
    }

    /// A session that has parked this many bytes must stop reading.
    pub fn parking_capacity(&self) -> u64 {
        self.incoming_capacity / 2
    }

    /// Returns `prefix` followed by 22 random URL-safe characters.
    pub fn generate_name(&mut self, prefix: &str) -> String {
        const ALPHABET: &[u8; 64] =
            b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        let mut name = String::from(prefix);
        for _ in 0..2 {
            let mut bits = self.next_random();
            for _ in 0..11 {
                // 64 bits yield 11 characters of 6 bits; the last gets only 4 bits.
                name.push(char::from(ALPHABET[(bits & 63) as usize]));
                bits >>= 6;
            }
        }
        name
    }

    /// Generated names must be unique, but need not be unpredictable.
    pub fn next_random(&mut self) -> u64 {
        model::hash::split_mix(&mut self.rng_state)
    }
}
