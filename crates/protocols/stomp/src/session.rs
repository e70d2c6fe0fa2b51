//! The state machine of one connection.
//!
//! A frame becomes a list of [`Action`]s, which run one at a time. A refusal drops the rest, so each
//! frame gets either its `RECEIPT` or an `ERROR`. Both are sent in the order of the frames.

mod send;
mod subscribe;

use std::collections::{BTreeMap, VecDeque};

use amq_protocol_types::FieldTable;
use bytes::{Buf, BytesMut};
use client_api::request::{
    ChannelId, Consume, Delivery, Error, Event, Publish, QueueDeclare, Reply, Request,
};
use client_api::status::{ChannelCounts, ChannelStatus, SessionStatus};
use connection_driver::protocol::{CHANNEL, Core, InputUsage, Phase, Protocol, Step};
use connection_driver::responses::OrderedResponses;
use model::id::ConsumerId;
use model::refusal::{RefusalKind, code};

use crate::Config;
use crate::frame::{Decoder, Failure, Frame, Head, Version};
use crate::session::send::Transaction;
use crate::session::subscribe::{Options, QueueUse, Subscriptions};

const VERSIONS: &str = "1.0,1.1,1.2";
const MIN_HEARTBEAT_MS: u64 = 1000;

/// The STOMP state of one connection.
#[derive(Debug)]
pub struct Session {
    core: Core,
    config: Config,
    phase: Phase,
    /// Set by `CONNECT`.
    version: Option<Version>,
    mechanism: &'static str,
    /// The intervals at which heartbeats are sent and expected, in milliseconds; 0 means never.
    heartbeats: (u64, u64),
    has_channel: bool,
    decoder: Decoder,
    /// A remaining step for the current frame.
    actions: VecDeque<Action>,
    /// The request that awaits its reply.
    pending: Pending,
    /// The `receipt` header of the current frame.
    receipt: Option<String>,
    responses: OrderedResponses<Response>,
    /// The latest `SEND` to a `/queue/` destination, in case the queue does not exist.
    retry: Option<(QueueDeclare, Publish)>,
    /// The confirm number of the latest publish.
    last_confirm: Option<u64>,
    subscriptions: Subscriptions,
    transactions: BTreeMap<String, Transaction>,
    usage: InputUsage,
    /// The part of `usage` that is the incomplete frame.
    partial_bytes: u64,
    counts: ChannelCounts,
}

#[derive(Debug)]
enum Action {
    Call(Request, Pending),
    /// Processes the frame at the start of the input again.
    RepeatFrame,
    Publish(Publish),
    Connected,
    /// Sends this receipt once the earlier ones are sent.
    Receipt(String),
}

/// The purpose of a request that awaits its reply.
#[derive(Debug, Default)]
enum Pending {
    #[default]
    Nothing,
    Login,
    Open,
    ChannelOpen,
    /// A passive declaration, and the real one for when the queue does not exist.
    QueueCheck(QueueDeclare),
    /// A declaration or binding of the queue of a subscription. A queue that is only for this
    /// subscription is named here, and deleted if the subscription fails.
    Subscribe(Option<String>),
    /// The declaration of the queue of this `/temp-queue/` address.
    TempQueue(String),
    Consume(Consume, Options),
    Cancel(ConsumerId),
    /// A declaration for the publish with this confirm number.
    Redeclare(Option<u64>),
    Commit,
    Disconnect,
}

/// A `RECEIPT`, or the `ERROR` in its place.
#[derive(Debug)]
struct Response {
    receipt: Option<String>,
    failure: Option<Failure>,
}

impl Session {
    /// Creates a session that expects `CONNECT`. `seed` must differ between sessions.
    pub fn boxed(config: Config, seed: u64) -> Box<dyn connection_driver::session::Session> {
        Box::new(Self {
            core: Core::new(config.limits, seed, 0),
            config,
            phase: Phase::Opening,
            version: None,
            mechanism: "",
            heartbeats: (0, 0),
            has_channel: false,
            decoder: Decoder::default(),
            actions: VecDeque::new(),
            pending: Pending::Nothing,
            receipt: None,
            responses: OrderedResponses::default(),
            retry: None,
            last_confirm: None,
            subscriptions: Subscriptions::default(),
            transactions: BTreeMap::new(),
            usage: InputUsage::default(),
            partial_bytes: 0,
            counts: ChannelCounts::default(),
        })
    }

    fn head(&self, command: &str) -> Head {
        Head::new(command, self.version.unwrap_or(Version::V1_0))
    }

    fn call(&mut self, request: Request, pending: Pending) {
        self.actions.push_back(Action::Call(request, pending));
    }

    fn on_frame(&mut self, frame: &Frame<'_>) -> Result<(), Failure> {
        self.receipt = frame.header("receipt").map(str::to_owned);
        match (frame.command, self.phase) {
            ("CONNECT" | "STOMP", Phase::Opening) => self.on_connect(frame),
            (_, Phase::Opening) => {
                Err(Failure::fatal("Illegal command", "You must log in using CONNECT first"))
            }
            ("SEND", _) => self.on_send(frame),
            ("SUBSCRIBE", _) => self.on_subscribe(frame),
            ("UNSUBSCRIBE", _) => self.on_unsubscribe(frame),
            ("ACK" | "NACK", _) => self.on_settlement(frame),
            ("BEGIN", _) => self.on_begin(frame),
            ("COMMIT" | "ABORT", _) => self.on_transaction_end(frame),
            ("DISCONNECT", _) => {
                self.release_channel();
                self.phase = Phase::Closing;
                self.call(Request::Closing, Pending::Disconnect);
                Ok(())
            }
            (command, _) => Err(Failure::fatal(
                "Bad command",
                format!("Could not interpret command {command:.32?}\n"),
            )),
        }
    }

    fn on_connect(&mut self, frame: &Frame<'_>) -> Result<(), Failure> {
        let offered = frame.header("accept-version").unwrap_or("1.0");
        let is_offered =
            |version: &Version| offered.split(',').any(|it| it.trim() == version.name());
        self.version = Version::ALL.into_iter().rfind(is_offered);
        if self.version.is_none() {
            return Err(Failure::fatal(
                "Version mismatch",
                format!("Supported versions are {VERSIONS}\n"),
            ));
        }
        let text = frame.header("heart-beat").unwrap_or("0,0");
        let interval = |text: &str| match text.trim().parse::<u32>().ok()? {
            0 => Some(0),
            interval => Some(MIN_HEARTBEAT_MS.max(interval.into())),
        };
        let intervals =
            text.split_once(',').and_then(|(sent, wanted)| interval(wanted).zip(interval(sent)));
        self.heartbeats = intervals.ok_or_else(|| Failure::invalid_header("heart-beat", text))?;
        let password = frame.header("passcode").map(str::as_bytes);
        let mechanism = self.config.implicit_login.credentials(frame.header("login"), password);
        let mechanism = mechanism.map_err(|reason| {
            self.core.set_close_reason(reason);
            login_refused()
        })?;
        self.mechanism = mechanism.mechanism();
        self.core.vhost = frame.header("host").unwrap_or(&self.config.vhost).to_owned();
        self.receipt = None;
        self.call(
            Request::Authenticate {
                mechanism,
                client_properties: FieldTable::default(),
                vhost: None,
            },
            Pending::Login,
        );
        self.call(Request::Open { vhost: self.core.vhost.clone() }, Pending::Open);
        self.call(Request::ChannelOpen { channel: CHANNEL }, Pending::ChannelOpen);
        self.actions.push_back(Action::Connected);
        Ok(())
    }

    fn on_connected(&mut self) {
        let (sent, expected) = self.heartbeats;
        let frame = Head::new("CONNECTED", Version::V1_0)
            .header("server", &self.config.server)
            .header("session", &self.core.generate_name("session-"))
            .header("heart-beat", &format!("{sent},{expected}"))
            .header("version", self.version.map_or("", Version::name))
            .finish("");
        self.core.outbox.write_frame(&frame);
        self.core.timers.end_handshake();
        self.core.timers.set_heartbeats(sent, 2 * expected);
        self.phase = Phase::Running;
    }

    /// Drops the rest of the current frame and reports why.
    fn fail(&mut self, failure: Failure) {
        self.actions.clear();
        let receipt = self.receipt.take();
        self.respond(Response { receipt, failure: Some(failure) });
    }

    /// Sends a response after the earlier ones, or at once if it closes the connection.
    fn respond(&mut self, response: Response) {
        if let Some(failure) =
            response.failure.as_ref().filter(|it| it.is_fatal || self.phase == Phase::Opening)
        {
            let reason = format!("{}: {}", failure.summary, failure.detail.trim_end());
            self.write_response(&response);
            return self.close_now(&reason);
        }
        let bytes = response.receipt.as_ref().map_or(0, String::len)
            + response.failure.as_ref().map_or(0, |it| it.detail.len());
        let number = self.responses.push(response, bytes);
        self.resolve(number, None);
    }

    /// Completes a response that has waited for its confirm.
    fn resolve(&mut self, number: u64, failure: Option<Failure>) {
        if let Some(response) = self.responses.resolve(number) {
            response.failure = response.failure.take().or(failure);
        }
        while let Some(response) = self.responses.pop() {
            self.write_response(&response);
            if let Some(failure) = response.failure.filter(|failure| failure.is_fatal) {
                return self.close_now(&failure.detail);
            }
        }
    }

    fn write_response(&mut self, Response { receipt, failure }: &Response) {
        let mut head = match failure {
            Some(failure) => self.error_head(&failure.summary),
            None => self.head("RECEIPT"),
        };
        if let Some(receipt) = receipt {
            head.header("receipt-id", receipt);
        }
        self.core.outbox.write_frame(&head.finish(failure.as_ref().map_or("", |it| &it.detail)));
    }

    fn error_head(&self, summary: &str) -> Head {
        let mut head = self.head("ERROR");
        head.header("message", summary)
            .header("content-type", "text/plain")
            .header("version", VERSIONS);
        head
    }

    fn on_refused(&mut self, pending: Pending, error: &Error) {
        match pending {
            Pending::Login if error.code == code::ACCESS_REFUSED => self.fail(login_refused()),
            Pending::Open
                if matches!(error.kind, RefusalKind::NotFound | RefusalKind::NotAllowed) =>
            {
                self.core.set_close_reason(&error.text);
                let detail = format!("Virtual host '{}' access denied", self.core.vhost);
                self.fail(Failure::fatal("Bad CONNECT", detail));
            }
            Pending::QueueCheck(declare) if error.code == code::NOT_FOUND => {
                self.actions
                    .push_front(Action::Call(Request::QueueDeclare(declare), Pending::Nothing));
            }
            Pending::Subscribe(Some(queue))
            | Pending::Consume(Consume { queue, .. }, Options { queue: QueueUse::Private, .. }) => {
                self.fail(error.into());
                self.delete_queue(queue);
            }
            Pending::Redeclare(confirm) => self.refuse_publish(confirm, error.into()),
            // The broker has detached the consumers whose messages the transaction settled.
            Pending::Commit => self.fail(Failure { is_fatal: true, ..error.into() }),
            // The frame is still in the input.
            _ if matches!(self.actions.back(), Some(Action::RepeatFrame)) => {
                self.fail(Failure { is_fatal: true, ..error.into() });
            }
            _ => self.fail(error.into()),
        }
    }

    fn set_partial_bytes(&mut self, bytes: u64) {
        self.usage.replace(std::mem::replace(&mut self.partial_bytes, bytes), bytes);
    }

    /// Releases the consumers, unsettled messages and transactions.
    fn release_channel(&mut self) {
        self.actions.clear();
        self.transactions.clear();
        self.usage.replace(self.usage.held, 0);
        self.partial_bytes = 0;
        if std::mem::take(&mut self.has_channel) {
            self.core.requests.push(std::mem::take(&mut self.subscriptions).into_close_request());
        }
    }
}

fn login_refused() -> Failure {
    Failure::fatal("Bad CONNECT", "Access refused. For details see the broker logfile.")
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
        // Line breaks between frames are heartbeats, and some clients add a NUL. Nothing counts
        // after `DISCONNECT`.
        let is_skipped =
            |byte: &&u8| self.phase == Phase::Closing || matches!(byte, b'\r' | b'\n' | 0);
        let skipped = input.iter().take_while(is_skipped).count();
        if skipped > 0 {
            input.advance(skipped);
            return Step::Consumed;
        }
        let version = self.version.filter(|_| self.phase != Phase::Opening);
        let decoded = self.decoder.decode(input, version, &self.core.limits);
        if matches!(decoded, Ok(None)) {
            self.set_partial_bytes(self.decoder.announced_len().max(input.len()) as u64);
        }
        self.retry = None;
        let result = match decoded {
            Ok(None) if self.core.check_input_usage(self.usage).is_ok() => {
                return Step::NeedMoreInput;
            }
            Ok(None) => Ok(()),
            Ok(Some((frame, length))) => {
                let result = self.on_frame(&frame);
                if !matches!(self.actions.back(), Some(Action::RepeatFrame)) {
                    self.core.frames_in += 1;
                    input.advance(length);
                    self.set_partial_bytes(0);
                }
                result
            }
            Err(failure) => Err(failure),
        };
        let within_share = self.core.check_input_usage(self.usage);
        if let Err(failure) = result
            .and(within_share.map_err(|error| Failure { is_fatal: true, ..Failure::from(&error) }))
        {
            self.fail(failure);
        }
        Step::Consumed
    }

    fn resume(&mut self) -> bool {
        match self.actions.pop_front() {
            Some(Action::Call(request, pending)) => {
                self.pending = pending;
                self.core.requests.push(request);
            }
            Some(Action::RepeatFrame) => self.receipt = None,
            Some(Action::Publish(publish)) => {
                self.last_confirm = publish.confirm;
                self.core.requests.push(Request::Publish(publish));
            }
            Some(Action::Connected) => self.on_connected(),
            Some(Action::Receipt(receipt)) => {
                self.respond(Response { receipt: Some(receipt), failure: None });
            }
            None => match self.receipt.take() {
                Some(receipt) => self.actions.push_back(Action::Receipt(receipt)),
                None if self.phase == Phase::Closing && self.responses.is_empty() => {
                    self.phase = Phase::Closed;
                }
                None => return false,
            },
        }
        true
    }

    fn starts_with_publish(&mut self, input: &[u8]) -> bool {
        input.starts_with(b"SEND")
            || (input.starts_with(b"COMMIT")
                && self.transactions.values().any(Transaction::has_publishes))
    }

    fn has_response_backlog(&self) -> bool {
        self.responses.is_full()
    }

    fn input_usage(&self) -> InputUsage {
        self.usage
    }

    fn unsettled_count(&self) -> usize {
        self.subscriptions.unsettled_count()
    }

    fn handle_reply(&mut self, reply: Reply) {
        match (std::mem::take(&mut self.pending), reply) {
            (Pending::Cancel(consumer), reply) => {
                self.on_cancelled(consumer);
                if let Reply::Refused(error) = reply {
                    self.close(&error);
                }
            }
            _ if self.phase == Phase::Closed => {}
            (pending, Reply::Refused(error)) => self.on_refused(pending, &error),
            (_, Reply::Authenticated { user }) => self.core.user = user,
            (Pending::ChannelOpen, _) => self.has_channel = true,
            (Pending::TempQueue(address), Reply::QueueDeclared { queue, .. }) => {
                self.consume_replies(address, queue);
            }
            (Pending::Consume(consume, options), Reply::Consuming { consumer, queue, timeout }) => {
                self.subscriptions.add(consume, options, consumer, queue, timeout);
            }
            _ => {}
        }
    }

    /// Only deliveries that precede the end of their consumer cannot wait.
    fn wants_events_before_reply(&self) -> bool {
        matches!(self.pending, Pending::Cancel(_))
    }

    fn handle_event(&mut self, event: Event) {
        if self.phase == Phase::Closed {
            return;
        }
        if let Some((number, nack)) = event.confirm() {
            self.counts.confirmed += u64::from(nack.is_none());
            let detail = nack.map(|cause| format!("The message was refused: {cause}.\n"));
            let failure = detail.map(|detail| Failure::new("Message rejected", detail));
            return self.resolve(number, failure);
        }
        match event {
            Event::ConsumerRevoked { consumer, .. } => self.subscriptions.revoke(consumer),
            Event::ConsumerCancelled { consumer, .. } => self.on_server_cancel(consumer),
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
        if let Some((declare, publish)) =
            self.retry.take().filter(|_| error.code == code::NOT_FOUND)
        {
            self.call(Request::QueueDeclare(declare), Pending::Redeclare(publish.confirm));
            self.actions.push_back(Action::Publish(publish));
        } else {
            self.refuse_publish(self.last_confirm, Failure::from(&error));
        }
    }

    fn write_heartbeat(&mut self) {
        self.core.outbox.write_frame(b"\n");
    }

    fn on_deadline(&mut self) {
        self.check_ack_timeouts();
    }

    fn close(&mut self, error: &Error) {
        if self.phase != Phase::Closed {
            self.respond(Response {
                receipt: None,
                failure: Some(Failure { is_fatal: true, ..error.into() }),
            });
        }
    }

    fn close_now(&mut self, reason: &str) {
        self.core.set_close_reason(reason);
        self.handle_disconnect();
    }

    fn handle_disconnect(&mut self) {
        self.release_channel();
        (self.phase, self.receipt, self.responses) =
            (Phase::Closed, None, OrderedResponses::default());
    }

    fn describe_consumer(&mut self, _: ChannelId, id: ConsumerId) -> Option<(&str, &str)> {
        self.subscriptions.describe(id)
    }

    fn describe(&self, status: &mut SessionStatus) {
        status.protocol = format!("STOMP {}", self.version.map_or("", Version::name));
        status.mechanism = self.mechanism;
        status.heartbeat = self.heartbeats.1 / 1000;
        status.channel_max = CHANNEL;
        let transactions = self.transactions.values();
        status.channels.extend(self.has_channel.then(|| ChannelStatus {
            number: CHANNEL,
            transactional: !self.transactions.is_empty(),
            uncommitted: transactions.map(Transaction::publish_count).sum(),
            counts: self.counts,
            ..self.subscriptions.status()
        }));
    }
}
