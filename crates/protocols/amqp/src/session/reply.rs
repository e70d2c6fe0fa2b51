//! Matches the broker's replies to pending requests and responds to the client.

use amq_protocol::protocol::{AMQPClass, basic, channel, connection, queue};
use amqp_codec::deliver;
use client_api::request::{
    ChannelId, Delivery, Error, FetchedMessage, MethodFailure, Outcome, Reply, Request, Unsettled,
};
use model::id::ConsumerId;
use model::refusal::code;

use super::jobs::JobCommand;
use super::{Phase, Session};
use crate::consumers::Consumer;
use crate::frames::Frames as _;

/// The request awaiting a reply, with the state needed to handle that reply.
#[derive(Debug)]
pub(super) enum PendingRequest {
    Authenticate,
    Open,
    UpdateSecret,
    Closing,
    ChannelOpen {
        channel: ChannelId,
    },
    Channel {
        channel: ChannelId,
        ids: (u16, u16),
        response: ClientResponse,
    },
    /// Cancellation of a consumer whose channel closed while `basic.consume` was pending.
    OrphanCancel,
}

/// The response to send to the client if its request succeeds. `no_wait` suppresses it.
#[derive(Debug)]
pub(super) enum ClientResponse {
    Method { method: AMQPClass, no_wait: bool },
    QueueDeclare { no_wait: bool },
    Purge { no_wait: bool },
    Delete { no_wait: bool },
    Consume(PendingConsumer),
    Cancel { consumer: ConsumerId, tag: String, no_wait: bool },
    Get { no_ack: bool },
    Job(JobCommand),
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "these are flags of the method")]
pub(super) struct PendingConsumer {
    pub(super) queue_name: String,
    pub(super) tag: String,
    pub(super) no_ack: bool,
    pub(super) exclusive: bool,
    pub(super) prefetch: u16,
    pub(super) limited: bool,
    pub(super) no_wait: bool,
}

impl PendingRequest {
    /// Whether the response must be sent before queued events: `consume-ok` precedes the first
    /// delivery, and a client that consumes from a queue expects `delete-ok` before `basic.cancel`,
    /// as in RabbitMQ.
    pub(super) fn precedes_events(&self) -> bool {
        let Self::Channel { response, .. } = self else { return false };
        matches!(response, ClientResponse::Consume(_) | ClientResponse::Delete { .. })
    }
}

impl Session {
    /// Handles the reply to the pending request.
    ///
    /// # Panics
    /// Panics if no request is pending.
    pub(super) fn complete_request(&mut self, reply: Reply) {
        let pending = self.pending.take().expect("received a reply with no pending request");
        // An event closed the connection while the request was pending.
        if matches!(self.phase, Phase::Closing | Phase::Lingering | Phase::Closed)
            && !matches!(pending, PendingRequest::Closing)
        {
            if let PendingRequest::Channel { channel, .. } = pending {
                self.release_orphaned_reply(channel, reply);
            }
            return;
        }
        if let Reply::Refused(error) = reply {
            self.on_refused(&pending, error);
            return;
        }
        match (pending, reply) {
            (PendingRequest::Authenticate, Reply::Authenticated { user }) => {
                self.on_authenticated(user);
            }
            (PendingRequest::Open, Reply::Done) => self.on_opened(),
            (PendingRequest::UpdateSecret, Reply::Done) => {
                self.send_connection_method(connection::AMQPMethod::UpdateSecretOk(
                    connection::UpdateSecretOk {},
                ));
            }
            (PendingRequest::Closing, Reply::Done) => self.send_close_ok(),
            (PendingRequest::ChannelOpen { channel: number }, Reply::Done) => {
                self.channels.open(number, self.core.limits.default_prefetch);
                let ok = channel::AMQPMethod::OpenOk(channel::OpenOk {});
                self.core.outbox.write_method(number, &AMQPClass::Channel(ok));
            }
            (PendingRequest::OrphanCancel, _) => {}
            (PendingRequest::Channel { channel, response: ClientResponse::Job(it), .. }, _) => {
                self.finish_job_command(channel, &it);
            }
            (PendingRequest::Channel { channel, ids, response }, reply) => {
                if let Err(reply) = self.on_channel_reply(channel, response, reply) {
                    self.on_mismatched_reply(channel, ids, &reply);
                }
            }
            (_, reply) => self.on_mismatched_reply(0, (0, 0), &reply),
        }
    }

    fn on_refused(&mut self, pending: &PendingRequest, error: Error) {
        match pending {
            PendingRequest::Authenticate if error.code == code::ACCESS_REFUSED => {
                self.refuse_login(&error);
            }
            PendingRequest::Authenticate if error.code == code::INTERNAL_ERROR => {
                self.login_failure = Some(Box::new(error));
                self.send_tune();
            }
            PendingRequest::Authenticate => self.close_connection(&error, (10, 11)),
            PendingRequest::Open => self.close_connection(&error, (10, 40)),
            PendingRequest::UpdateSecret => self.close_connection(&error, (10, 70)),
            // The client is disconnecting anyway.
            PendingRequest::Closing => self.send_close_ok(),
            &PendingRequest::ChannelOpen { channel } => {
                self.fail(MethodFailure { channel, ids: (20, 10), error });
            }
            &PendingRequest::Channel { channel, response: ClientResponse::Job(_), .. } => {
                self.refuse_job_command(channel, error);
            }
            &PendingRequest::Channel { channel, ids, .. } => {
                self.fail(MethodFailure { channel, ids, error });
            }
            PendingRequest::OrphanCancel => {}
        }
    }

    fn on_mismatched_reply(&mut self, channel: ChannelId, ids: (u16, u16), reply: &Reply) {
        debug_assert!(false, "reply {reply:?} does not match method {ids:?}");
        let error = Error::new(code::INTERNAL_ERROR, "internal error");
        self.fail(MethodFailure { channel, ids, error });
    }

    /// # Errors
    /// Returns the reply if its type does not match the request.
    fn on_channel_reply(
        &mut self,
        number: ChannelId,
        response: ClientResponse,
        reply: Reply,
    ) -> Result<(), Box<Reply>> {
        // An event may have closed the channel while the request was pending.
        let Some(state) = self.channels.get_mut(number) else {
            self.release_orphaned_reply(number, reply);
            return Ok(());
        };
        let (method, no_wait) = match (response, reply) {
            (ClientResponse::Method { method, no_wait }, Reply::Done) => (method, no_wait),
            (
                ClientResponse::QueueDeclare { no_wait },
                Reply::QueueDeclared { queue, messages, consumers },
            ) => {
                state.last_queue.clone_from(&queue);
                let ok = queue::DeclareOk {
                    queue: queue.into(),
                    message_count: messages,
                    consumer_count: consumers,
                };
                (AMQPClass::Queue(queue::AMQPMethod::DeclareOk(ok)), no_wait)
            }
            (ClientResponse::Purge { no_wait }, Reply::Count(message_count)) => {
                let ok = queue::PurgeOk { message_count };
                (AMQPClass::Queue(queue::AMQPMethod::PurgeOk(ok)), no_wait)
            }
            (ClientResponse::Delete { no_wait }, Reply::Count(message_count)) => {
                let ok = queue::DeleteOk { message_count };
                (AMQPClass::Queue(queue::AMQPMethod::DeleteOk(ok)), no_wait)
            }
            (ClientResponse::Consume(pending), Reply::Consuming { consumer, queue, timeout }) => {
                let no_wait = pending.no_wait;
                let ok = basic::ConsumeOk { consumer_tag: pending.tag.clone().into() };
                state.consumers.insert(Consumer {
                    id: consumer,
                    queue,
                    queue_name: pending.queue_name,
                    tag: pending.tag,
                    no_ack: pending.no_ack,
                    exclusive: pending.exclusive,
                    ack_timeout: timeout,
                    prefetch: pending.prefetch,
                    limited: pending.limited,
                    granted: 0,
                    unsettled: 0,
                    has_demand: false,
                    is_revoked: false,
                });
                (AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(ok)), no_wait)
            }
            (ClientResponse::Cancel { consumer, tag, no_wait }, Reply::Done) => {
                if let Some(timeout) =
                    state.consumers.get_mut(consumer).and_then(|entry| entry.ack_timeout)
                {
                    for tag in state.unsettled.tags_for_consumer(consumer) {
                        self.start_ack_timeout(number, tag, timeout);
                    }
                }
                self.remove_consumer(number, consumer);
                let ok = basic::CancelOk { consumer_tag: tag.into() };
                (AMQPClass::Basic(basic::AMQPMethod::CancelOk(ok)), no_wait)
            }
            (ClientResponse::Get { .. }, Reply::Get(None)) => {
                state.counts.get_empty += 1;
                (AMQPClass::Basic(basic::AMQPMethod::GetEmpty(basic::GetEmpty {})), false)
            }
            (ClientResponse::Get { no_ack }, Reply::Get(Some(fetched))) => {
                let FetchedMessage { delivery, remaining, timeout } = fetched;
                let tag = state.next_tag();
                state.counts.redelivered += u64::from(delivery.redelivered);
                if no_ack {
                    state.counts.get_no_ack += 1;
                } else {
                    state.counts.get += 1;
                    let message =
                        Unsettled { queue: delivery.queue, seq: delivery.seq, consumer: None };
                    state.unsettled.push(tag, message);
                    if let Some(timeout) = timeout {
                        self.start_ack_timeout(number, tag, timeout);
                    }
                }
                let Delivery { redelivered, message, .. } = &delivery;
                let (out, max) = (self.core.outbox.next_frame(), self.frame_max_out);
                deliver::write_get_ok(out, number, tag, *redelivered, remaining, message, max);
                self.core.outbox.record_body(message, max);
                return Ok(());
            }
            (_, reply) => return Err(Box::new(reply)),
        };
        if !no_wait {
            self.core.outbox.write_method(number, &method);
        }
        Ok(())
    }

    /// Cancels the consumer or requeues the message of a reply whose channel has closed.
    fn release_orphaned_reply(&mut self, channel: ChannelId, reply: Reply) {
        match reply {
            Reply::Consuming { consumer, queue, .. } => {
                self.core.requests.push(Request::Cancel { channel, consumer, queue });
                self.pending = Some(PendingRequest::OrphanCancel);
            }
            Reply::Get(Some(FetchedMessage { delivery, .. })) => {
                let batch = self.core.requests.settle_batch(channel, Outcome::Return);
                batch.push(Unsettled { queue: delivery.queue, seq: delivery.seq, consumer: None });
            }
            _ => {}
        }
    }

    /// Removes a consumer. Its unsettled deliveries stay with the channel.
    pub(super) fn remove_consumer(
        &mut self,
        number: ChannelId,
        consumer: ConsumerId,
    ) -> Option<Consumer> {
        let state = self.channels.get_mut(number)?;
        let removed = state.consumers.remove(consumer)?;
        state.limiter.on_unused(removed.granted);
        self.issue_grants(number);
        Some(removed)
    }

    /// Grants the channel's free prefetch slots to its consumers.
    pub(super) fn issue_grants(&mut self, number: ChannelId) {
        let Some(state) = self.channels.get_mut(number) else { return };
        if state.limiter.is_active() {
            state.limiter.grant(&mut state.consumers, |grant| self.core.requests.push(grant));
        }
    }
}
