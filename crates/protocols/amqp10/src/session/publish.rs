//! Transfers from the client, their outcomes, and the credit for more.

use amqp10_codec::frame::Transfer;
use amqp10_codec::sections::{Sections, requested_delay};
use client_api::request::{Error, Event, Publish, PublishOptions};
use connection_driver::protocol::Core;
use fe2o3_amqp_types::definitions::{AmqpError, LinkError};
use fe2o3_amqp_types::messaging::{Rejected, Released};
use message::properties::Properties;
use model::flow::FlowReason;
use model::message::Message;
use model::refusal::code;

use super::{Session, unattached};
use crate::address::{Address, Form};
use crate::context::{Context, Origin, Pending, encode};
use crate::failure::{Failure, Scope};
use crate::link::{Incoming, Link, MAX_CREDIT, Target};
use crate::{management, outcome};

/// A link with this many unconfirmed messages gets no credit, so that a queue without a leader does not
/// take the publish window of the whole connection.
const MAX_UNCONFIRMED: u32 = 3 * MAX_CREDIT;

impl Session {
    /// Returns the publish that the frame completes, if the broker may have it now.
    pub(crate) fn on_transfer(
        &mut self,
        cx: &mut Context,
        transfer: &Transfer<'_>,
        payload: &[u8],
    ) -> Result<Option<Publish>, Failure> {
        let &Transfer { handle, delivery_id, format, .. } = transfer;
        let transaction = transfer.state.and_then(|state| outcome::split_state(Some(state)).0);
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        let sender = match self.links.get_mut(&handle) {
            Some(Link::Sender(sender)) => sender,
            Some(Link::Detached) => {
                self.fail_transaction(transaction, "one of its links was detached");
                return Ok(None);
            }
            _ => return Err(unattached(handle)),
        };
        let (mut incoming, mut bytes) = if let Some(partial) = sender.partial.take() {
            partial
        } else {
            let id = delivery_id
                .ok_or_else(|| Failure::malformed("a first transfer has no delivery ID"))?;
            // The memory budget limits a client that ignores its credit.
            sender.credit = sender.credit.saturating_sub(1);
            sender.delivery_count = sender.delivery_count.wrapping_add(1);
            (Incoming { id, format, is_settled: false, transaction: None }, Vec::new())
        };
        incoming.is_settled |= transfer.settled;
        incoming.transaction = incoming.transaction.or(transaction);
        let (held, limit) = (bytes.len() as u64, cx.core.limits.message_size);
        let is_too_large = held + payload.len() as u64 > limit;
        if transfer.more && !transfer.aborted && !is_too_large {
            cx.usage.replace(0, payload.len() as u64);
            bytes.extend_from_slice(payload);
            sender.partial = Some((incoming, bytes));
            return Ok(None);
        }
        cx.usage.replace(held, 0);
        sender.on_message(held + payload.len() as u64);
        let result = if transfer.aborted {
            Ok(None)
        } else if is_too_large {
            let text =
                format!("the message is larger than {limit} bytes; raise limits.message_size");
            self.fail_transaction(incoming.transaction, &text);
            self.detach(cx, handle, &Failure::link(LinkError::MessageSizeExceeded, text));
            Ok(None)
        } else if bytes.is_empty() {
            self.on_message(cx, handle, &incoming, payload)
        } else {
            bytes.extend_from_slice(payload);
            self.on_message(cx, handle, &incoming, &bytes)
        };
        self.replenish(cx, handle);
        result
            .or_else(|failure| self.refuse_transfer(cx, handle, &incoming, failure).map(|()| None))
    }

    fn on_message(
        &mut self,
        cx: &mut Context,
        handle: u32,
        incoming: &Incoming,
        bytes: &[u8],
    ) -> Result<Option<Publish>, Failure> {
        if incoming.format != 0 {
            return Err(Failure::not_implemented("message formats other than 0, such as batches"));
        }
        let (link, channel) = (self.link_id(handle), self.id());
        let Some(Link::Sender(sender)) = self.links.get_mut(&handle) else { return Ok(None) };
        // RabbitMQ's Python client puts the empty body of a request first.
        let is_management = matches!(sender.target, Target::Management(_));
        let bytes =
            bytes.strip_prefix(b"\x00\x53\x77\x40").filter(|_| is_management).unwrap_or(bytes);
        let sections = Sections::parse(bytes).map_err(|error| {
            Failure::link(AmqpError::DecodeError, format!("cannot decode the message: {error}"))
        })?;
        // A conversion takes a multiple of its input.
        let is_request = is_management || matches!(sender.target, Target::Coordinator);
        let converted_bytes = bytes.len() - if is_request { 0 } else { sections.tail.len() };
        if converted_bytes > cx.core.limits.frame_size as usize {
            return Err(too_many_properties(&cx.core));
        }
        let relayed;
        let address = match &sender.target {
            Target::Fixed(address) => address,
            Target::Relay => {
                relayed = relay_address(&sections)?;
                &relayed
            }
            Target::Coordinator => {
                return self.on_control(cx, handle, incoming, &sections).map(|()| None);
            }
            Target::Management(_) => {
                if !incoming.is_settled {
                    cx.accept(self.channel, incoming.id);
                }
                match management::Call::parse(&sections, channel) {
                    (call, Ok(request)) => cx.call(request, Pending::Manage(link, call)),
                    (call, Err(error)) => self.respond(
                        cx,
                        handle,
                        &call,
                        &client_api::request::Reply::Refused(error),
                    )?,
                }
                return Ok(None);
            }
        };
        let delay = requested_delay(sections.annotations.value, cx.core.timers.wall_time())
            .map_err(|error| Failure::link(AmqpError::InvalidField, error.to_string()))?
            .filter(|delay| *delay > 0);
        let (message, claims_other_user) = convert(cx, address, &sections, delay)?;
        // The outcome of a message in a transaction cannot say that it was unroutable.
        let requires_route = incoming.transaction.is_some() && address.form != Form::Topic;
        let requires_queue = address.queue().is_some()
            && (requires_route || matches!(sender.target, Target::Fixed(_)));
        let options = (requires_queue || requires_route || delay.is_some()).then(|| {
            Box::new(PublishOptions {
                requires_queue,
                requires_route,
                is_scheduled: delay.is_some(),
                ..PublishOptions::default()
            })
        });
        let mut publish = Publish { channel, confirm: None, mandatory: false, message, options };
        self.counts.published += 1;
        if let Some(id) = incoming.transaction {
            return self.enlist(cx, id, incoming, publish).map(|()| None);
        }
        if !incoming.is_settled {
            // Only a return tells an unrouted message from a direct reply that was delivered.
            publish.mandatory = address.form != Form::Topic;
            cx.last_confirm += 1;
            publish.confirm = Some(cx.last_confirm);
            sender.unconfirmed += 1;
            self.unconfirmed.insert(cx.last_confirm, (handle, incoming.id));
        }
        let origin = Origin { link, confirm: publish.confirm, claims_other_user };
        if !sender.parked.is_empty() {
            sender.park(cx, sender.parked.len(), origin, publish);
            return Ok(None);
        }
        cx.last_publish = origin;
        Ok(Some(publish))
    }

    /// Rejects a message. The client would not learn of that if it has settled it, so its link ends.
    pub(super) fn refuse_transfer(
        &mut self,
        cx: &mut Context,
        handle: u32,
        incoming: &Incoming,
        failure: Failure,
    ) -> Result<(), Failure> {
        if failure.scope != Scope::Link {
            return Err(failure);
        }
        self.fail_transaction(incoming.transaction, &failure.description);
        if incoming.is_settled {
            self.detach(cx, handle, &failure);
        } else {
            self.reject(cx, incoming.id, &failure);
        }
        Ok(())
    }

    fn reject(&self, cx: &mut Context, id: u32, failure: &Failure) {
        cx.send_outcome(self.channel, id, &encode(&Rejected { error: Some(failure.to_error()) }));
    }

    /// Renews the credit of a sender that can use it.
    #[inline]
    pub(super) fn replenish(&mut self, cx: &mut Context, handle: u32) {
        if let Some(sender) = self.sender(handle)
            && let credit = sender.full_credit(cx)
            && sender.credit <= credit / 2
            && sender.unconfirmed < MAX_UNCONFIRMED
            && sender.parked.is_empty()
        {
            sender.credit = credit;
            self.send_flow(cx, Some(handle));
        }
    }

    /// Returns the delivery ID of a publish that gets its outcome now.
    #[inline]
    fn take_unconfirmed(&mut self, cx: &mut Context, number: u64) -> Option<u32> {
        let (handle, id) = self.unconfirmed.remove(&number)?;
        let sender = self.sender(handle)?;
        sender.unconfirmed -= 1;
        if sender.unconfirmed == MAX_UNCONFIRMED - 1 {
            self.replenish(cx, handle);
        }
        Some(id)
    }

    /// Handles a return, a confirm or a nack.
    #[inline]
    pub(crate) fn on_publish_event(&mut self, cx: &mut Context, event: &Event) {
        if let Event::Returned { .. } = event {
            self.counts.returned += 1;
            self.is_returned = true;
        }
        let is_returned = matches!(event, Event::ConfirmedUnrouted { .. })
            && std::mem::take(&mut self.is_returned);
        let Some((number, nack)) = event.confirm() else { return };
        let Some(id) = self.take_unconfirmed(cx, number) else { return };
        self.counts.confirmed += u64::from(nack.is_none());
        match nack {
            None if is_returned => cx.send_outcome(self.channel, id, &encode(&Released {})),
            None => cx.accept(self.channel, id),
            Some(cause) => {
                let condition = match cause.reason {
                    FlowReason::QueueDeleted => AmqpError::ResourceDeleted,
                    reason if reason == FlowReason::QueueFull || reason.is_shortage() => {
                        AmqpError::ResourceLimitExceeded
                    }
                    _ => AmqpError::InternalError,
                };
                self.reject(cx, id, &Failure::link(condition, cause.to_string()));
            }
        }
    }

    pub(crate) fn on_publish_refused(
        &mut self,
        cx: &mut Context,
        origin: Origin,
        error: &Error,
    ) -> Result<(), Failure> {
        let (handle, mut failure) = (origin.link.handle, Failure::from(error));
        let is_relay = self.sender(handle).is_some_and(|it| matches!(it.target, Target::Relay));
        let ends_link = match error.code {
            code::PRECONDITION_FAILED if origin.claims_other_user => {
                Some(AmqpError::UnauthorizedAccess)
            }
            code::NOT_FOUND if !is_relay => Some(AmqpError::ResourceDeleted),
            _ if failure.scope != Scope::Link => return Err(failure),
            _ => None,
        };
        failure.condition = ends_link.clone().map_or(failure.condition, Into::into);
        let id = origin.confirm.and_then(|number| self.take_unconfirmed(cx, number));
        // As in RabbitMQ, a forged user gets no outcome.
        if let Some(id) = id.filter(|_| ends_link != Some(AmqpError::UnauthorizedAccess)) {
            self.reject(cx, id, &failure);
        }
        if id.is_none() || ends_link.is_some() {
            self.detach(cx, handle, &failure);
        }
        Ok(())
    }

    /// Keeps the publish that was pulled last. Its link gets no more credit, but keeps what it has: Proton
    /// would take credit that is withdrawn under a transfer as unlimited.
    pub(crate) fn park(&mut self, cx: &mut Context, publish: Publish) {
        let origin @ Origin { link, .. } = cx.last_publish;
        let Some(sender) = self.sender(link.handle) else { return };
        sender.park(cx, 0, origin, publish);
        cx.unparked.remove(&link);
        cx.parked.insert(link);
    }

    /// Takes the oldest parked publish of a link. If there is none, the link gets credit again.
    pub(crate) fn unpark(&mut self, cx: &mut Context, handle: u32) -> Option<Publish> {
        let Some((origin, publish)) = self.sender(handle)?.unpark(cx) else {
            self.replenish(cx, handle);
            return None;
        };
        cx.last_publish = origin;
        Some(publish)
    }
}

fn relay_address(sections: &Sections<'_>) -> Result<Address, Failure> {
    let missing = || {
        Failure::link(
            AmqpError::PreconditionFailed,
            "a message on a link without an address needs 'to'",
        )
    };
    // JMS numbers the kinds of destinations.
    let is_topic = sections.annotations.value.get("x-opt-jms-dest").as_integer() == Some(1);
    Address::parse(sections.to().ok_or_else(missing)?, is_topic)
}

fn too_many_properties(core: &Core) -> Failure {
    let text = format!(
        "the properties and annotations of the message are stored twice, and must then fit in {} bytes; move \
         data to the body, or raise limits.frame_size",
        core.limits.frame_size
    );
    Failure::link(LinkError::MessageSizeExceeded, text)
}

/// Returns the stored message, and whether it names another user as its sender.
#[inline]
fn convert(
    cx: &mut Context,
    address: &Address,
    sections: &Sections<'_>,
    delay: Option<u64>,
) -> Result<(Message, bool), Failure> {
    let key = if address.form == Form::KeyedBySubject {
        sections.subject().unwrap_or_default()
    } else {
        &address.key
    };
    let core = &cx.core;
    let build = |properties: &Properties<'_>, body: &[u8]| {
        let is_too_large =
            properties.headers.is_some_and(|it| it.len() > core.limits.frame_size as usize);
        let message = core.limits.build_message(&address.exchange, key, properties, body);
        let message = message.map_err(|error| {
            if is_too_large { too_many_properties(core) } else { Failure::from(&error) }
        })?;
        Ok((message, properties.user_id.is_some_and(|name| name != core.user.as_bytes())))
    };
    cx.converter.store(sections, delay, build)
}
