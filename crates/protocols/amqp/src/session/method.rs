//! Dispatches channel methods: validates them against session state and turns them into requests.

use amq_protocol::protocol::{AMQPClass, access, basic, channel, confirm, exchange, queue, tx};
use amqp_codec::frame::FrameKind;
use amqp_codec::{ack, method};
use client_api::request::{
    Binding, ChannelId, Error, ExchangeDeclare, MethodFailure, QueueDeclare, Request,
};
use model::refusal::code;

use super::content::expected_method;
use super::malformed::malformed_method;
use super::reply::{ClientResponse, PendingRequest};
use super::{FrameResult, Session, unknown_frame};
use crate::channel::ContentState;
use crate::confirms::ConfirmTracker;
use crate::frames::Frames as _;

impl Session {
    /// Handles a frame on a channel that is not open. Only `channel.open` is valid.
    pub(super) fn on_free_channel_frame(
        &mut self,
        kind: FrameKind,
        number: ChannelId,
        payload: &[u8],
    ) -> Result<(), MethodFailure> {
        let failure = |ids, error| Err(MethodFailure { channel: number, ids, error });
        if kind != FrameKind::Method {
            return Err(expected_method(number));
        }
        let Some(ids) = method::ids(payload) else {
            return Err(unknown_frame(kind, number, payload));
        };
        let max = match self.channel_max {
            0 => ChannelId::MAX,
            max => max,
        };
        if self.channels.in_use() >= usize::from(max) {
            let count = self.channels.in_use();
            let text = format!(
                "number of channels opened ({count}) has reached the negotiated channel_max ({max})"
            );
            return failure(ids, Error::not_allowed(text));
        }
        if number > max {
            let text =
                format!("channel number {number} exceeds the negotiated channel_max ({max})");
            return failure(ids, Error::not_allowed(text));
        }
        if ids != (20, 10) {
            let error = Error::new(code::CHANNEL_ERROR, "expected 'channel.open'");
            return failure(ids, error);
        }
        method::parse(payload).map_err(|error| malformed_method(number, payload, &error))?;
        self.core.requests.push(Request::ChannelOpen { channel: number });
        self.pending = Some(PendingRequest::ChannelOpen { channel: number });
        Ok(())
    }

    /// Handles a frame on a running channel.
    pub(super) fn on_channel_frame(
        &mut self,
        kind: FrameKind,
        number: ChannelId,
        payload: &[u8],
    ) -> FrameResult {
        let channel = self.channels.get_mut(number);
        let idle = channel.is_some_and(|channel| matches!(channel.content, ContentState::Idle));
        if kind != FrameKind::Method || !idle {
            return self.on_content_frame(kind, number, payload);
        }
        let Some(ids) = method::ids(payload) else {
            return Err(unknown_frame(kind, number, payload));
        };
        if ids == amqp_codec::publish::IDS {
            return self.on_publish_method(number, payload);
        }
        let result = if let Some(settlement) = ack::parse(payload) {
            self.on_settlement(number, settlement)
        } else if ids == (60, 10) && payload.get(4..8).is_some_and(|size| size != [0; 4]) {
            // `amq-protocol` skips `prefetch_size`, so it is decoded here.
            let size = payload[4..8].iter().fold(0, |size, &byte| size << 8 | u32::from(byte));
            Err(Error::not_implemented(format!("prefetch_size!=0 ({size})")))
        } else {
            let parsed = method::parse(payload)
                .map_err(|error| malformed_method(number, payload, &error))?;
            self.on_method(number, ids, parsed)
        };
        result.map(|()| None).map_err(|error| MethodFailure { channel: number, ids, error })
    }

    fn on_method(
        &mut self,
        number: ChannelId,
        ids: (u16, u16),
        method: AMQPClass,
    ) -> Result<(), Error> {
        match method {
            AMQPClass::Channel(method) => self.on_channel_method(number, &method),
            AMQPClass::Access(access::AMQPMethod::Request(_)) => {
                let ok = access::AMQPMethod::RequestOk(access::RequestOk {});
                self.core.outbox.write_method(number, &AMQPClass::Access(ok));
                Ok(())
            }
            AMQPClass::Exchange(method) => self.on_exchange_method(number, ids, method),
            AMQPClass::Queue(method) => self.on_queue_method(number, ids, method),
            AMQPClass::Basic(method) => self.on_basic_method(number, ids, method),
            AMQPClass::Tx(method) => self.on_tx_method(number, ids, &method),
            AMQPClass::Confirm(confirm::AMQPMethod::Select(select)) => {
                self.on_confirm_select(number, select.nowait)
            }
            AMQPClass::Connection(_)
            | AMQPClass::Access(access::AMQPMethod::RequestOk(_))
            | AMQPClass::Confirm(confirm::AMQPMethod::SelectOk(_)) => Err(unimplemented_method()),
        }
    }

    /// Queues a request and records how to respond to the client when the reply arrives.
    pub(super) fn submit_request(
        &mut self,
        channel: ChannelId,
        ids: (u16, u16),
        request: Request,
        response: ClientResponse,
    ) {
        self.core.requests.push(request);
        self.pending = Some(PendingRequest::Channel { channel, ids, response });
    }

    fn on_channel_method(
        &mut self,
        number: ChannelId,
        method: &channel::AMQPMethod,
    ) -> Result<(), Error> {
        use channel::AMQPMethod as M;
        match method {
            M::Open(_) => Err(Error::new(code::CHANNEL_ERROR, "second 'channel.open' seen")),
            M::Close(_) => {
                self.on_channel_close(number);
                Ok(())
            }
            M::Flow(channel::Flow { active: true }) => {
                let ok = M::FlowOk(channel::FlowOk { active: true });
                self.core.outbox.write_method(number, &AMQPClass::Channel(ok));
                Ok(())
            }
            M::Flow(channel::Flow { active: false }) => Err(Error::not_implemented("active=false")),
            M::OpenOk(_) | M::FlowOk(_) | M::CloseOk(_) => Err(unimplemented_method()),
        }
    }

    fn on_exchange_method(
        &mut self,
        number: ChannelId,
        ids: (u16, u16),
        method: exchange::AMQPMethod,
    ) -> Result<(), Error> {
        use exchange::AMQPMethod as M;
        let (request, ok, no_wait) = match method {
            M::Declare(declare) => (
                Request::ExchangeDeclare(ExchangeDeclare {
                    channel: number,
                    exchange: strip_line_breaks(declare.exchange.into()),
                    kind: declare.kind.into(),
                    passive: declare.passive,
                    durable: declare.durable,
                    auto_delete: declare.auto_delete,
                    internal: declare.internal,
                    arguments: declare.arguments,
                }),
                M::DeclareOk(exchange::DeclareOk {}),
                declare.nowait,
            ),
            M::Delete(exchange::Delete { exchange, if_unused, nowait }) => {
                let exchange = strip_line_breaks(exchange.into());
                let request = Request::ExchangeDelete { channel: number, exchange, if_unused };
                (request, M::DeleteOk(exchange::DeleteOk {}), nowait)
            }
            M::Bind(bind) => (
                Request::Bind(Binding {
                    channel: number,
                    source: strip_line_breaks(bind.source.into()),
                    destination: strip_line_breaks(bind.destination.into()),
                    to_queue: false,
                    routing_key: bind.routing_key.into(),
                    arguments: bind.arguments,
                }),
                M::BindOk(exchange::BindOk {}),
                bind.nowait,
            ),
            M::Unbind(unbind) => (
                Request::Unbind(Binding {
                    channel: number,
                    source: strip_line_breaks(unbind.source.into()),
                    destination: strip_line_breaks(unbind.destination.into()),
                    to_queue: false,
                    routing_key: unbind.routing_key.into(),
                    arguments: unbind.arguments,
                }),
                M::UnbindOk(exchange::UnbindOk {}),
                unbind.nowait,
            ),
            M::DeclareOk(_) | M::DeleteOk(_) | M::BindOk(_) | M::UnbindOk(_) => {
                return Err(unimplemented_method());
            }
        };
        let response = ClientResponse::Method { method: AMQPClass::Exchange(ok), no_wait };
        self.submit_request(number, ids, request, response);
        Ok(())
    }

    fn on_queue_method(
        &mut self,
        number: ChannelId,
        ids: (u16, u16),
        method: queue::AMQPMethod,
    ) -> Result<(), Error> {
        use queue::AMQPMethod as M;
        let (request, response) = match method {
            M::Declare(declare) => (
                Request::QueueDeclare(QueueDeclare {
                    channel: number,
                    queue: strip_line_breaks(declare.queue.into()),
                    passive: declare.passive,
                    durable: declare.durable,
                    exclusive: declare.exclusive,
                    auto_delete: declare.auto_delete,
                    arguments: declare.arguments,
                }),
                ClientResponse::QueueDeclare { no_wait: declare.nowait },
            ),
            M::Bind(bind) => {
                let key = self.resolve_routing_key(number, &bind.queue, bind.routing_key.into())?;
                let request = Request::Bind(Binding {
                    channel: number,
                    source: strip_line_breaks(bind.exchange.into()),
                    destination: self.resolve_queue_name(number, bind.queue.into())?,
                    to_queue: true,
                    routing_key: key,
                    arguments: bind.arguments,
                });
                let ok = AMQPClass::Queue(M::BindOk(queue::BindOk {}));
                (request, ClientResponse::Method { method: ok, no_wait: bind.nowait })
            }
            M::Unbind(unbind) => {
                let key =
                    self.resolve_routing_key(number, &unbind.queue, unbind.routing_key.into())?;
                let request = Request::Unbind(Binding {
                    channel: number,
                    source: strip_line_breaks(unbind.exchange.into()),
                    destination: self.resolve_queue_name(number, unbind.queue.into())?,
                    to_queue: true,
                    routing_key: key,
                    arguments: unbind.arguments,
                });
                let ok = AMQPClass::Queue(M::UnbindOk(queue::UnbindOk {}));
                (request, ClientResponse::Method { method: ok, no_wait: false })
            }
            M::Purge(purge) => {
                let queue = self.resolve_queue_name(number, purge.queue.into())?;
                let request = Request::QueuePurge { channel: number, queue };
                (request, ClientResponse::Purge { no_wait: purge.nowait })
            }
            M::Delete(queue::Delete { queue, if_unused, if_empty, nowait }) => {
                let queue = self.resolve_queue_name(number, queue.into())?;
                let request = Request::QueueDelete { channel: number, queue, if_unused, if_empty };
                (request, ClientResponse::Delete { no_wait: nowait })
            }
            M::DeclareOk(_) | M::BindOk(_) | M::PurgeOk(_) | M::DeleteOk(_) | M::UnbindOk(_) => {
                return Err(unimplemented_method());
            }
        };
        self.submit_request(number, ids, request, response);
        Ok(())
    }

    /// Strips line breaks, or resolves an empty name to the channel's last declared queue.
    pub(super) fn resolve_queue_name(
        &mut self,
        number: ChannelId,
        name: String,
    ) -> Result<String, Error> {
        if !name.is_empty() {
            return Ok(strip_line_breaks(name));
        }
        let last = self.channels.get_mut(number).map(|channel| channel.last_queue.clone());
        last.filter(|last| !last.is_empty())
            .ok_or_else(|| Error::not_found("no previously declared queue"))
    }

    /// If both the queue name and the key are empty, the key is the last declared queue's name.
    fn resolve_routing_key(
        &mut self,
        number: ChannelId,
        queue: &amq_protocol::types::ShortString,
        key: String,
    ) -> Result<String, Error> {
        if queue.as_str().is_empty() && key.is_empty() {
            return self.resolve_queue_name(number, String::new());
        }
        Ok(key)
    }

    fn on_confirm_select(&mut self, number: ChannelId, no_wait: bool) -> Result<(), Error> {
        let Some(channel) = self.channels.get_mut(number) else { return Ok(()) };
        if channel.transaction.is_some() {
            return Err(Error::precondition("cannot switch from tx to confirm mode"));
        }
        let offset = self.max_confirm_number;
        channel.confirms.get_or_insert_with(|| Box::new(ConfirmTracker::new(offset)));
        if !no_wait {
            let ok = confirm::AMQPMethod::SelectOk(confirm::SelectOk {});
            self.core.outbox.write_method(number, &AMQPClass::Confirm(ok));
        }
        Ok(())
    }

    fn on_tx_method(
        &mut self,
        number: ChannelId,
        ids: (u16, u16),
        method: &tx::AMQPMethod,
    ) -> Result<(), Error> {
        use tx::AMQPMethod as M;
        let Some(channel) = self.channels.get_mut(number) else { return Ok(()) };
        match method {
            M::Select(_) => {
                if channel.confirms.is_some() {
                    return Err(Error::precondition("cannot switch from confirm to tx mode"));
                }
                channel.transaction.get_or_insert_default();
                self.core.outbox.write_method(number, &AMQPClass::Tx(M::SelectOk(tx::SelectOk {})));
            }
            M::Commit(_) => {
                let transaction = channel.transaction.as_mut().ok_or_else(not_transactional)?;
                let publishes = transaction.take_publishes();
                let mut settlements = Vec::new();
                for (tagged, outcome) in std::mem::take(&mut transaction.settlements) {
                    let unsettled: Vec<_> = tagged.into_iter().map(|entry| entry.message).collect();
                    channel.count_settled(&unsettled);
                    settlements.push((unsettled, outcome));
                }
                let request = Request::Commit { channel: number, publishes, settlements };
                let ok = AMQPClass::Tx(M::CommitOk(tx::CommitOk {}));
                let response = ClientResponse::Method { method: ok, no_wait: false };
                self.submit_request(number, ids, request, response);
                self.issue_grants(number);
            }
            M::Rollback(_) => {
                let transaction = channel.transaction.as_mut().ok_or_else(not_transactional)?;
                drop(transaction.take_publishes());
                let settled = transaction.take_settled();
                channel.unsettled.restore(settled);
                self.core
                    .outbox
                    .write_method(number, &AMQPClass::Tx(M::RollbackOk(tx::RollbackOk {})));
            }
            M::SelectOk(_) | M::CommitOk(_) | M::RollbackOk(_) => {
                return Err(unimplemented_method());
            }
        }
        Ok(())
    }

    fn on_basic_method(
        &mut self,
        number: ChannelId,
        ids: (u16, u16),
        method: basic::AMQPMethod,
    ) -> Result<(), Error> {
        use basic::AMQPMethod as M;
        match method {
            M::Qos(qos) => self.on_qos(number, &qos),
            M::Consume(consume) => self.on_consume(number, ids, consume)?,
            M::Cancel(cancel) => self.on_cancel(number, ids, cancel),
            M::Get(get) => {
                let queue = self.resolve_queue_name(number, get.queue.into())?;
                let no_ack = get.no_ack;
                let request = Request::Get { channel: number, queue, no_ack, max_bytes: u64::MAX };
                self.submit_request(number, ids, request, ClientResponse::Get { no_ack });
            }
            M::Recover(basic::Recover { requeue }) => {
                self.on_recover(number, requeue)?;
                let ok = AMQPClass::Basic(M::RecoverOk(basic::RecoverOk {}));
                self.core.outbox.write_method(number, &ok);
            }
            M::RecoverAsync(basic::RecoverAsync { requeue }) => self.on_recover(number, requeue)?,
            // `on_channel_frame` handles publishes and settlements; only servers send the rest.
            _ => return Err(unimplemented_method()),
        }
        Ok(())
    }
}

/// Removes CR and LF from a queue or exchange name.
fn strip_line_breaks(mut name: String) -> String {
    name.retain(|character| character != '\r' && character != '\n');
    name
}

/// The error for methods that only a server may send.
fn unimplemented_method() -> Error {
    Error::new(code::COMMAND_INVALID, "unimplemented method")
}

fn not_transactional() -> Error {
    Error::precondition("channel is not transactional")
}
