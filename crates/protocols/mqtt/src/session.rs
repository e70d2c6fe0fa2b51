//! The state machine of one connection.
//!
//! `CONNECT`, `SUBSCRIBE` and `UNSUBSCRIBE` each become a list of [`Action`]s, which run one at a
//! time. Deliveries are withheld meanwhile, so that they follow the acknowledgement and the retained
//! messages.

mod connect;
mod deliver;
mod publish;
mod state;
mod subscribe;

use std::collections::VecDeque;
use std::num::{NonZeroU16, NonZeroU32};

use amq_protocol_types::{AMQPValue, FieldTable};
use bytes::{Buf as _, Bytes, BytesMut};
use client_api::mqtt::{SessionExpiry, StoredSubscription};
use client_api::request::{ChannelId, Delivery, Error, Event, Reply, Request};
use client_api::status::{ChannelCounts, ChannelStatus, ConsumerStatus, SessionStatus};
use connection_driver::protocol::{CHANNEL, Core, InputUsage, Phase, Protocol, Step};
use model::id::ConsumerId;
use model::refusal::code;
use rmqtt_codec::v5::{
    ConnectAckReason, DisconnectReasonCode as Reason, Packet, SubscriptionOptions,
};

use crate::Config;
use crate::packet::{self, CONNECT, Failure, Header, PUBLISH, Version};
use crate::session::deliver::Backlog;
use crate::session::publish::Publishes;
use crate::session::state::Saving;
use crate::subscription::{Source, Subscription, Subscriptions};
use crate::window::{Origin, Window};

/// The MQTT state of one connection.
#[derive(Debug)]
pub struct Session {
    core: Core,
    config: Config,
    phase: Phase,
    /// MQTT 3.1.1 until `CONNECT` has been read.
    version: Version,
    client: Client,
    has_channel: bool,
    /// The remaining steps for the current packet. The first is in progress while a reply is pending.
    actions: VecDeque<Action>,
    /// The reason codes for the filters of the current packet.
    reason_codes: Vec<u8>,
    consumers: Vec<Consumer>,
    subscriptions: Subscriptions,
    publishes: Publishes,
    window: Window,
    backlog: Backlog,
    saving: Saving,
    usage: InputUsage,
    /// The encoding of the packet that is being written.
    scratch: (BytesMut, Vec<u8>),
    counts: ChannelCounts,
}

/// The options that the client has sent in `CONNECT`.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent properties of the client")]
struct Client {
    id: String,
    mechanism: &'static str,
    keep_alive: u16,
    max_packet_size: usize,
    max_topic_alias: u16,
    /// Whether its subscriptions have No Local and Retain As Published, which MQTT 3 cannot ask for.
    is_bridge: bool,
    /// The topics that have been given an alias, starting with alias 1.
    aliased_topics: Vec<String>,
    expiry: SessionExpiry,
    /// Whether `CONNACK` has accepted the client, and its session has not been closed yet.
    has_session: bool,
    publishes_will: bool,
    /// Whether it may hold packet IDs of an earlier session, here or on another broker. It discards
    /// them when it reads in the `CONNACK` that its session is new, but need not wait for that.
    may_hold_old_ids: bool,
    /// When the last block of packet IDs was released.
    released_at: u64,
}

#[derive(Debug)]
struct Consumer {
    source: Source,
    status: ConsumerStatus,
}

#[derive(Debug)]
enum Action {
    /// Taken when it is sent.
    Call(Option<Box<Request>>),
    Declare(Source),
    /// Checks the permissions for a shared subscription whose queue may not exist yet.
    TryBind(Box<StoredSubscription>),
    Consume {
        source: Source,
        prefetch: u16,
    },
    Cancel(ConsumerId),
    Accept(Box<rmqtt_codec::v5::ConnectAck>),
    Subscribe(String, SubscriptionOptions, Option<NonZeroU32>),
    /// Ends the actions of one filter.
    Subscribed(String, Box<Subscription>),
    SubscribeAck(NonZeroU16),
    Unsubscribe(String),
    /// Ends the actions of one filter.
    Unsubscribed(String),
    UnsubscribeAck(NonZeroU16),
    Close(Failure),
}

impl Action {
    fn call(request: Request) -> Self {
        Self::Call(Some(Box::new(request)))
    }
}

impl Session {
    /// Creates a session that expects `CONNECT`. `seed` must differ between sessions.
    pub fn boxed(config: Config, seed: u64) -> Box<dyn connection_driver::session::Session> {
        Box::new(Self {
            core: Core::new(config.limits, seed, 0),
            config,
            phase: Phase::Opening,
            version: Version::V3_1_1,
            client: Client {
                id: String::new(),
                mechanism: "",
                keep_alive: 0,
                max_packet_size: usize::MAX,
                max_topic_alias: 0,
                is_bridge: false,
                aliased_topics: Vec::new(),
                expiry: SessionExpiry::AT_CLOSE,
                has_session: false,
                publishes_will: true,
                may_hold_old_ids: false,
                released_at: 0,
            },
            has_channel: false,
            actions: VecDeque::new(),
            reason_codes: Vec::new(),
            consumers: Vec::new(),
            subscriptions: Subscriptions::default(),
            publishes: Publishes::default(),
            window: Window::default(),
            backlog: Backlog::default(),
            saving: Saving::Never,
            usage: InputUsage::default(),
            scratch: Default::default(),
            counts: ChannelCounts::default(),
        })
    }

    fn read_packet(&mut self, input: &mut BytesMut) -> Result<Step, Failure> {
        if self.phase == Phase::Opening && input.first().is_some_and(|byte| *byte != CONNECT << 4) {
            // The client may not speak MQTT at all, so it gets no answer.
            return Err(Failure::protocol_error("the first packet is not CONNECT"));
        }
        let Some(header) = Header::peek(input)? else { return Ok(Step::NeedMoreInput) };
        let limits = &self.core.limits;
        let max_len = match header.kind {
            CONNECT => limits.initial_frame_size.into(),
            PUBLISH => limits.message_size + u64::from(limits.frame_size),
            _ => limits.frame_size.into(),
        };
        if header.len as u64 > max_len {
            let text = format!("a packet of {} bytes exceeds the limit of {max_len}", header.len);
            return Err(Failure::new(Reason::PacketTooLarge, text));
        }
        let is_complete = input.len() >= header.len;
        self.usage.replace(self.usage.held, if is_complete { 0 } else { header.len as u64 });
        if !is_complete || (header.kind == PUBLISH && self.awaits_token(input)) {
            return Ok(Step::NeedMoreInput);
        }
        self.core.frames_in += 1;
        if self.phase == Phase::Opening {
            (self.version, self.client.is_bridge) = packet::version(header, input)?;
        }
        let packet = packet::decode(self.version, header, input, self.core.limits.frame_size)?;
        match packet {
            Packet::Connect(connect) if self.phase == Phase::Opening => {
                self.on_connect(*connect)?;
            }
            Packet::Publish(publish) => return self.on_publish(*publish),
            Packet::PublishRelease(release) => self.on_release(release.packet_id),
            Packet::PublishAck(ack) => self.on_ack(&ack, false)?,
            Packet::PublishReceived(ack) => self.on_ack(&ack, true)?,
            Packet::PublishComplete(ack) => self.on_complete(ack.packet_id)?,
            Packet::Subscribe(subscribe) => self.on_subscribe(subscribe)?,
            Packet::Unsubscribe(unsubscribe) => self.on_unsubscribe(unsubscribe)?,
            Packet::PingRequest => self.write(Packet::PingResponse),
            Packet::Disconnect(disconnect) => self.on_disconnect(&disconnect)?,
            _ => return Err(Failure::protocol_error("the packet is not allowed here")),
        }
        Ok(Step::Consumed)
    }

    /// Writes a packet other than `PUBLISH`, and returns whether the client accepts its size.
    fn try_write(&mut self, packet: Packet) -> bool {
        if let Packet::PublishReceived(_) | Packet::PublishRelease(_) | Packet::PublishComplete(_) =
            packet
        {
            self.saving.request();
        }
        let encoded = &mut self.scratch.0;
        encoded.clear();
        packet::encode(self.version, packet, encoded);
        let fits = encoded.len() <= self.client.max_packet_size;
        if fits && !encoded.is_empty() {
            self.core.outbox.write_frame(encoded);
        }
        fits
    }

    fn write(&mut self, packet: Packet) {
        self.try_write(packet);
    }

    /// Closes the connection, and tells the client why if its version can.
    fn fail(&mut self, failure: &Failure) {
        if self.phase == Phase::Closed {
            return;
        }
        if let Some(packet) = failure.to_packet(self.version, self.phase == Phase::Running)
            && !self.try_write(packet)
            && self.phase == Phase::Running
            && let Ok(reason) = failure.code.try_into()
        {
            self.write(Packet::Disconnect(rmqtt_codec::v5::Disconnect::new(reason)));
        }
        self.close_now(&failure.text);
    }

    /// Starts the first action. It stays in the list if it awaits a reply.
    fn start_action(&mut self, mut action: Action) {
        let request = match &mut action {
            Action::Call(request) => request.take().map(|request| *request),
            Action::TryBind(binding) => Some(Request::Bind(self.to_request(binding))),
            Action::Declare(source) => Some(self.declaration(source)),
            Action::Consume { source, prefetch } => Some(self.consume_request(source, *prefetch)),
            Action::Cancel(id) => self.consumer(*id).map(|it| Request::Cancel {
                channel: CHANNEL,
                consumer: *id,
                queue: it.status.queue,
            }),
            _ => None,
        };
        if let Some(request) = request {
            // `ChannelOpen` has succeeded by now.
            self.has_channel |= matches!(request, Request::OpenSession(_));
            self.core.requests.push(request);
            return self.actions.push_front(action);
        }
        match action {
            Action::Accept(ack) => self.accept(ack),
            Action::Subscribe(filter, options, id) => self.subscribe(filter, options, id),
            Action::Subscribed(filter, subscription) => self.on_subscribed(filter, *subscription),
            Action::SubscribeAck(id) => self.write_subscribe_ack(id),
            Action::Unsubscribe(filter) => self.unsubscribe(filter),
            Action::Unsubscribed(filter) => self.on_unsubscribed(&filter),
            Action::UnsubscribeAck(id) => self.write_unsubscribe_ack(id),
            Action::Close(failure) => self.fail(&failure),
            _ => {}
        }
    }

    /// Inserts actions before the remaining ones.
    fn run_first(&mut self, actions: Vec<Action>) {
        actions.into_iter().rev().for_each(|action| self.actions.push_front(action));
    }

    fn consumer(&self, id: ConsumerId) -> Option<&Consumer> {
        self.consumers.iter().find(|consumer| consumer.status.id == id)
    }

    fn client_properties(&self) -> FieldTable {
        let mut properties = FieldTable::default();
        properties
            .insert("client_id".into(), AMQPValue::LongString(self.client.id.as_str().into()));
        properties
    }

    /// Releases the consumers and their messages.
    fn release_channel(&mut self) {
        self.phase = Phase::Closed;
        self.actions.clear();
        self.usage.replace(self.usage.held, 0);
        let mut unsettled = self.backlog.take_live();
        if std::mem::take(&mut self.has_channel) {
            let origins = self.window.in_flight.values().map(|in_flight| &in_flight.origin);
            unsettled.extend(origins.filter_map(|origin| {
                if let Origin::Queue(it) = origin { Some(*it) } else { None }
            }));
            let consumers =
                self.consumers.drain(..).map(|it| (it.status.id, it.status.queue)).collect();
            self.core.requests.push(Request::ChannelClosed {
                channel: CHANNEL,
                consumers,
                unsettled,
            });
        }
    }
}

impl Protocol for Session {
    fn core(&self) -> &Core {
        &self.core
    }

    fn core_mut(&mut self) -> &mut Core {
        &mut self.core
    }

    fn phase(&self) -> Phase {
        self.phase
    }

    fn step(&mut self, input: &mut BytesMut) -> Step {
        self.read_packet(input).unwrap_or_else(|failure| {
            self.fail(&failure);
            Step::Consumed
        })
    }

    #[inline]
    fn resume(&mut self) -> bool {
        let Some(action) = self.actions.pop_front() else { return self.send_backlog() };
        self.start_action(action);
        if self.actions.is_empty() {
            self.actions = VecDeque::new();
        }
        true
    }

    fn resumes_when_written(&self) -> bool {
        self.backlog.has_retained()
    }

    fn starts_with_publish(&mut self, input: &[u8]) -> bool {
        // A short retained message may delete another. The broker holds it if it does not.
        let is_long = input.get(1..3).is_some_and(|length| length[0] & length[1] & 0x80 != 0);
        input.first().is_some_and(|byte| byte >> 4 == PUBLISH && (byte & 1 == 0 || is_long))
    }

    fn has_response_backlog(&self) -> bool {
        self.publishes.is_full()
    }

    fn input_usage(&self) -> InputUsage {
        self.usage
    }

    fn unsettled_count(&self) -> usize {
        self.window.in_flight.len()
    }

    fn handle_reply(&mut self, reply: Reply) {
        if self.phase == Phase::Closed {
            return;
        }
        match (self.actions.pop_front(), reply) {
            (None, Reply::Retained { messages, next }) => self.backlog.add_page(messages, next),
            (None | Some(Action::Cancel(_)), Reply::Refused(error)) => self.close(&error),
            // Without the permission to store a session, a client can still publish.
            (Some(Action::Declare(_)), Reply::Refused(_)) if self.phase == Phase::Opening => {
                self.actions.pop_front_if(|next| matches!(next, Action::Consume { .. }));
            }
            (Some(Action::Consume { .. }), Reply::Refused(error))
                if self.phase == Phase::Opening
                    && error.code == code::ACCESS_REFUSED
                    && self.subscriptions.is_empty() => {}
            (Some(Action::TryBind(_)), Reply::Refused(error)) if error.code == code::NOT_FOUND => {}
            // Another member has declared the queue, with other settings.
            (Some(Action::Declare(Source::Shared(_))), Reply::Refused(error))
                if error.code == code::PRECONDITION_FAILED => {}
            (_, Reply::Refused(error)) if self.phase == Phase::Opening => {
                self.on_connect_refused(&error);
            }
            (Some(action), Reply::Refused(error)) => self.on_filter_refused(&action, &error),
            (_, Reply::Checked(result)) => self.backlog.checked = Some(result),
            (_, Reply::Authenticated { user }) => self.core.user = user,
            (_, Reply::Session(stored)) => self.on_session_opened(*stored),
            (
                Some(Action::Consume { source, prefetch }),
                Reply::Consuming { consumer: id, queue, .. },
            ) => {
                let (queue_name, tag) = (source.queue_name(&self.client.id), self.consumer_tag());
                let no_ack = source == Source::Own(0);
                let status = ConsumerStatus {
                    id,
                    queue,
                    queue_name,
                    tag,
                    no_ack,
                    exclusive: false,
                    prefetch,
                };
                self.consumers.reserve_exact(1);
                self.consumers.push(Consumer { source, status });
            }
            (Some(Action::Cancel(id)), _) => self.consumers.retain(|it| it.status.id != id),
            _ => {}
        }
    }

    /// Retained messages must not be sent if the connection was closed while they were read.
    fn wants_events_before_reply(&self) -> bool {
        self.actions.is_empty()
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Confirmed { number, .. } => self.on_confirmed(number, true),
            Event::ConfirmedUnrouted { number, .. } => self.on_confirmed(number, false),
            Event::Nacked { number, cause, .. } => self.on_nacked(number, &cause),
            // MQTT cannot end a single subscription, and the client must learn that it has ended.
            Event::ConsumerRevoked { consumer, .. } if self.consumer(consumer).is_some() => {
                self.fail(&Failure::new(
                    Reason::NotAuthorized,
                    "the permission to read a queue of the session was revoked",
                ));
            }
            Event::ConsumerCancelled { consumer, reason, .. } => {
                if let Some(Consumer { status, .. }) = self.consumer(consumer) {
                    let text = format!(
                        "queue '{}' has cancelled its consumer: {}",
                        status.queue_name,
                        reason.label()
                    );
                    self.fail(&Failure::new(ConnectAckReason::ServerBusy, text));
                }
            }
            Event::ConsumerTimedOut { error, .. }
            | Event::CloseChannel { error, .. }
            | Event::Close(error) => self.close(&error),
            _ => {}
        }
    }

    fn on_delivery(&mut self, delivery: &Delivery) -> Option<bool> {
        self.deliver(delivery)
    }

    fn on_publish_refused(&mut self, _: ChannelId, error: Error) {
        self.refuse_publish(&error);
    }

    fn on_deadline(&mut self) {
        self.check_release_timeout();
    }

    fn withheld_bytes(&self) -> u64 {
        self.backlog.bytes
    }

    /// MQTT has no heartbeat from the server, but clients ignore a response that they do not expect.
    fn write_heartbeat(&mut self) {
        self.write(Packet::PingResponse);
    }

    fn expects_ping_responses(&self) -> bool {
        true
    }

    fn close(&mut self, error: &Error) {
        if self.phase == Phase::Opening {
            self.fail(&Failure::new(ConnectAckReason::ServerUnavailable, &error.text));
        } else {
            self.fail(&error.into());
        }
    }

    fn close_now(&mut self, reason: &str) {
        self.core.set_close_reason(reason);
        self.release_channel();
    }

    fn on_silence(&mut self, reason: &str) {
        self.fail(&Failure::new(Reason::KeepAliveTimeout, reason));
    }

    fn has_unsaved_state(&self) -> bool {
        matches!(self.saving, Saving::Due | Saving::DueWithTokens)
    }

    fn save_state(&mut self) -> Bytes {
        self.saving = Saving::Done;
        self.encode_state()
    }

    fn awaits_confirms(&self) -> bool {
        self.client.expiry != SessionExpiry::AT_CLOSE && self.publishes.has_unconfirmed()
    }

    /// A client that reconnects at once can overtake its own `DISCONNECT`, which cancels the will.
    fn on_unread_input(&mut self, input: &mut BytesMut) {
        while self.core.close_reason.as_deref() == Some(model::mqtt::TAKEN_OVER)
            && let Ok(Some(header)) = Header::peek(input)
            && header.len <= input.len()
        {
            if header.kind == packet::DISCONNECT {
                self.step(input);
                return;
            }
            input.advance(header.len);
        }
    }

    fn handle_disconnect(&mut self) {
        self.release_channel();
        self.close_session();
    }

    fn describe_consumer(&mut self, _: ChannelId, id: ConsumerId) -> Option<(&str, &str)> {
        self.consumer(id).map(|it| (&*it.status.queue_name, &*it.status.tag))
    }

    fn describe(&self, status: &mut SessionStatus) {
        status.protocol = format!("MQTT {}", ["3-1", "3-1-1", "5-0"][self.version as usize]);
        status.mechanism = self.client.mechanism;
        status.client_properties = self.client_properties();
        status.heartbeat = self.client.keep_alive.into();
        status.channel_max = CHANNEL;
        status.channels.extend(self.has_channel.then(|| ChannelStatus {
            number: CHANNEL,
            prefetch: self.window.limit,
            unsettled: self.window.in_flight.len(),
            unconfirmed: self.publishes.unconfirmed(),
            confirm: true,
            counts: self.counts,
            consumers: self.consumers.iter().map(|consumer| consumer.status.clone()).collect(),
            ..ChannelStatus::default()
        }));
    }
}
