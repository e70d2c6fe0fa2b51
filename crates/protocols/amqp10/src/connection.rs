//! The state machine of one connection, which passes frames, replies and events to its sessions.

mod frames;
mod handshake;

use std::collections::{BTreeMap, BTreeSet};

use amq_protocol_types::FieldTable;
use amqp10_codec::frame::HEARTBEAT;
use bytes::BytesMut;
use client_api::request::{ChannelId, Delivery, Error, Event, Publish, Reply, Request};
use client_api::status::SessionStatus;
use connection_driver::protocol::{Core, InputUsage, Phase, Protocol, Step};
use fe2o3_amqp_types::definitions::AmqpError;
use fe2o3_amqp_types::performatives::{Close, End};
use model::id::ConsumerId;

use crate::context::{Context, LinkId, Pending};
use crate::failure::{Failure, Scope};
use crate::session::Session;
use crate::{Config, PROTOCOL};

/// The next step of the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    SaslHeader,
    SaslInit,
    AmqpHeader,
    Open,
    /// The broker's `open` is sent, but its virtual host has not admitted the connection yet.
    Admission,
    Running,
    /// The client has sent `close`, and the broker removes its exclusive queues.
    Closing,
    Closed,
}

/// The AMQP 1.0 state of one connection.
#[derive(Debug)]
pub struct Connection {
    cx: Context,
    config: Config,
    stage: Stage,
    mechanism: &'static str,
    client_properties: FieldTable,
    /// By the client's channel number.
    sessions: BTreeMap<u16, Session>,
    /// The sessions that the broker has ended. Their frames are ignored until the client has too.
    ended: BTreeSet<u16>,
    /// The part of the input usage that is an incomplete frame.
    partial_bytes: u64,
    /// The next frame would end a link that has parked a settled message.
    awaits_parked: bool,
}

impl Connection {
    /// Creates a connection that expects a protocol header. `seed` must differ between connections.
    pub fn boxed(config: Config, seed: u64) -> Box<dyn connection_driver::session::Session> {
        Box::new(Self {
            cx: Context::new(Core::new(config.limits, seed, 0)),
            config,
            stage: Stage::SaslHeader,
            mechanism: "",
            client_properties: FieldTable::default(),
            sessions: BTreeMap::new(),
            ended: BTreeSet::new(),
            partial_bytes: 0,
            awaits_parked: false,
        })
    }

    /// Runs `action` on a session, unless that has ended, and then ends whatever its failure concerns.
    #[inline]
    fn with_session(
        &mut self,
        channel: u16,
        action: impl FnOnce(&mut Session, &mut Context) -> Result<(), Failure>,
    ) {
        if let Some(session) = self.sessions.get_mut(&channel)
            && let Err(failure) = action(session, &mut self.cx)
        {
            self.fail(channel, &failure);
        }
    }

    /// Ends the session on `channel` or the connection. Sessions handle the failures of their links.
    fn fail(&mut self, channel: u16, failure: &Failure) {
        if failure.scope == Scope::Connection {
            return self.close_with(failure);
        }
        if let Some(session) = self.sessions.remove(&channel) {
            session.release(&mut self.cx, false);
            self.ended.insert(channel);
            self.cx.log(channel, failure);
            self.cx.send(channel, &End { error: Some(failure.to_error()) });
        }
    }

    fn close_with(&mut self, failure: &Failure) {
        match self.stage {
            Stage::Open => {
                self.send_open();
                return self.close_with(failure);
            }
            Stage::Admission | Stage::Running | Stage::Closing => {
                self.cx.send(0, &Close { error: Some(failure.to_error()) });
            }
            _ => {}
        }
        self.close_now(&failure.description);
    }

    fn release_sessions(&mut self) {
        for session in std::mem::take(&mut self.sessions).into_values() {
            session.release(&mut self.cx, true);
        }
    }

    fn on_reply(&mut self, pending: Pending, reply: Reply) {
        let refusal =
            if let Reply::Refused(error) = &reply { Some(Failure::from(error)) } else { None };
        match (pending, refusal) {
            (Pending::Nothing, _) => {}
            (Pending::Login, _) => self.on_login(reply),
            (Pending::Close, _) => {
                self.cx.send(0, &Close { error: None });
                self.stage = Stage::Closed;
            }
            (Pending::Open | Pending::Begin(_) | Pending::Detach(..), Some(failure)) => {
                self.close_with(&failure);
            }
            (Pending::Open, None) => self.on_admitted(),
            (Pending::Begin(channel), None) => self.with_session(channel, |session, cx| {
                session.send_begin(cx);
                Ok(())
            }),
            (Pending::Detach(LinkId { channel, handle }, closed), None) => {
                self.with_session(channel, |session, cx| {
                    session.finish_detach(cx, handle, closed);
                    Ok(())
                });
            }
            (Pending::Manage(link, _), Some(failure)) if failure.scope != Scope::Link => {
                self.fail(link.channel, &failure);
            }
            (Pending::Manage(link, call), _) => {
                self.with_session(link.channel, |session, cx| {
                    session.respond(cx, link.handle, &call, &reply)
                });
            }
            (Pending::Attach(attaching), _) => {
                match (self.sessions.contains_key(&attaching.link.channel), reply) {
                    (true, reply) => {
                        self.with_session(attaching.link.channel, |session, cx| {
                            session.on_attach_reply(cx, attaching, reply)
                        });
                    }
                    (false, Reply::Linked { consumer, queue, .. }) => {
                        self.cx.core.requests.push(Request::ConsumerEnded { consumer, queue });
                    }
                    (false, _) => {}
                }
            }
            (Pending::Commit(channel), _) => {
                self.with_session(channel, |session, cx| session.on_commit_reply(cx, reply));
            }
        }
    }
}

impl Protocol for Connection {
    fn core(&self) -> &Core {
        &self.cx.core
    }

    fn core_mut(&mut self) -> &mut Core {
        &mut self.cx.core
    }

    fn phase(&self) -> Phase {
        match self.stage {
            Stage::Running => Phase::Running,
            Stage::Closing => Phase::Closing,
            Stage::Closed => Phase::Closed,
            _ => Phase::Opening,
        }
    }

    fn step(&mut self, input: &mut BytesMut) -> Step {
        let step = self.read(input).unwrap_or_else(|failure| {
            self.close_with(&failure);
            Step::Consumed
        });
        // Parked publishes stop the reading instead.
        let usage = InputUsage { held: self.cx.usage.held - self.cx.parked_bytes, ..self.cx.usage };
        if usage.held > 0
            && let Err(error) = self.cx.core.check_input_usage(usage)
        {
            self.close_with(&Failure::connection(AmqpError::ResourceLimitExceeded, error.text));
            return Step::Consumed;
        }
        if matches!(step, Step::NeedMoreInput) {
            // A client may raise its credit with every message, but each grant can cost a log entry.
            while let Some(LinkId { channel, handle }) = self.cx.credited.pop_first() {
                self.sessions
                    .entry(channel)
                    .and_modify(|it| it.follow_credit(&mut self.cx, handle));
            }
            self.cx.trim();
        }
        step
    }

    fn resume(&mut self) -> bool {
        let Some(&link) = self.cx.unparked.first() else {
            // A commit follows the publishes that were sent before it.
            let channel = self.cx.unparked_commits.pop_first();
            return channel.map(|it| self.with_session(it, Session::start_commit)).is_some();
        };
        match self
            .sessions
            .get_mut(&link.channel)
            .and_then(|it| it.unpark(&mut self.cx, link.handle))
        {
            Some(publish) => self.cx.core.requests.push(Request::Publish(publish)),
            None => _ = self.cx.unparked.remove(&link),
        }
        true
    }

    /// An alarm parks publishes instead.
    fn starts_with_publish(&mut self, _: &[u8]) -> bool {
        false
    }

    fn input_usage(&self) -> InputUsage {
        self.cx.usage
    }

    fn handle_reply(&mut self, reply: Reply) {
        if let Some(pending) = self.cx.calls.pop_front() {
            self.on_reply(pending, reply);
        }
    }

    /// Only the deliveries that precede the end of their consumer cannot wait.
    fn wants_events_before_reply(&self) -> bool {
        matches!(self.cx.calls.front(), Some(Pending::Detach(..)))
    }

    fn handle_event(&mut self, event: Event) {
        let (channel, consumer) = match event {
            Event::Close(error) => return self.close(&error),
            Event::CloseChannel { channel, error } => {
                return self.fail(
                    channel - 1,
                    &Failure { scope: Scope::Session, ..Failure::from(&error) },
                );
            }
            Event::Confirmed { channel, .. }
            | Event::ConfirmedUnrouted { channel, .. }
            | Event::Nacked { channel, .. }
            | Event::Returned { channel, .. } => (channel, None),
            Event::GrantUnused { channel, consumer, .. }
            | Event::Activity { channel, consumer, .. }
            | Event::ConsumerRevoked { channel, consumer }
            | Event::ConsumerCancelled { channel, consumer, .. }
            | Event::ConsumerTimedOut { channel, consumer, .. } => (channel, Some(consumer)),
            _ => return,
        };
        match (self.sessions.get_mut(&(channel - 1)), consumer) {
            (Some(session), Some(consumer)) => {
                session.on_consumer_event(&mut self.cx, consumer, &event);
            }
            (Some(session), None) => session.on_publish_event(&mut self.cx, &event),
            (None, _) => {}
        }
    }

    fn on_delivery(&mut self, delivery: &Delivery) -> Option<bool> {
        self.sessions.get_mut(&(delivery.channel - 1))?.on_delivery(&mut self.cx, delivery)
    }

    fn on_publish_refused(&mut self, _: ChannelId, error: Error) {
        let origin = self.cx.last_publish;
        self.with_session(origin.link.channel, |session, cx| {
            session.on_publish_refused(cx, origin, &error)
        });
    }

    fn parks_publishes(&self) -> bool {
        true
    }

    fn park(&mut self, publish: Publish) {
        if let Some(session) = self.sessions.get_mut(&self.cx.last_publish.link.channel) {
            session.park(&mut self.cx, publish);
        }
    }

    fn unpark(&mut self) {
        self.cx.unparked.append(&mut self.cx.parked);
        self.awaits_parked = false;
        self.cx.unparked_commits.append(&mut self.cx.parked_commits);
    }

    fn reads_while_blocked(&self) -> bool {
        !self.awaits_parked && self.cx.parked_bytes < self.cx.core.parking_capacity()
    }

    fn flush(&mut self) {
        self.cx.flush_accepted();
    }

    fn withheld_bytes(&self) -> u64 {
        self.cx.withheld_bytes
    }

    fn unsettled_count(&self) -> usize {
        self.sessions.values().map(Session::unsettled_count).sum()
    }

    fn write_heartbeat(&mut self) {
        if matches!(self.stage, Stage::Admission | Stage::Running | Stage::Closing) {
            self.cx.core.outbox.write_frame(&HEARTBEAT);
        }
    }

    fn close(&mut self, error: &Error) {
        self.close_with(&Failure::from(error));
    }

    fn close_now(&mut self, reason: &str) {
        if self.stage != Stage::Closed {
            self.cx.core.set_close_reason(reason);
        }
        self.handle_disconnect();
    }

    fn on_silence(&mut self, reason: &str) {
        self.close_with(&Failure::connection(AmqpError::ResourceLimitExceeded, reason));
    }

    fn handle_disconnect(&mut self) {
        self.cx.usage.replace(std::mem::take(&mut self.partial_bytes), 0);
        self.release_sessions();
        self.stage = Stage::Closed;
    }

    fn describe_consumer(&mut self, channel: ChannelId, id: ConsumerId) -> Option<(&str, &str)> {
        self.sessions.get(&(channel - 1))?.consumer(id).map(|it| (&*it.queue_name, &*it.tag))
    }

    fn describe(&self, status: &mut SessionStatus) {
        PROTOCOL.clone_into(&mut status.protocol);
        status.mechanism = self.mechanism;
        status.client_properties = self.client_properties.clone();
        status.frame_max = self.config.limits.frame_size;
        status.channel_max = self.config.max_sessions;
        status.heartbeat = self.config.heartbeat.into();
        status.channels = self.sessions.values().map(Session::status).collect();
    }
}
