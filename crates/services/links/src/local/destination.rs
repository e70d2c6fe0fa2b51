//! The local destination.

use std::collections::VecDeque;

use admin_api::links::{EndpointUri, QueueTarget, Target};
use client_api::request::{self, Event, ExchangeDeclare, PublishOptions, Request};
use client_api::session::{ClientSession, Hold};
use futures_util::future::OptionFuture;
use model::message::Message;

use super::{CHANNEL, Connection, LinkContext, connect, ensure_queue, failure};
use crate::endpoint::{
    DestinationChannels, DestinationEvent, EndpointResult, MAX_COMMANDS_PER_BATCH, Publish,
    PublishRefusal, YIELD_BYTES,
};

/// Runs a destination in this cluster; see [`crate::endpoint`].
pub(crate) async fn run_destination(
    cx: &LinkContext,
    uri: &EndpointUri,
    mut channels: DestinationChannels,
) -> EndpointResult {
    let mut connection = connect(cx, "destination", uri).await?;
    let destination = &cx.spec.destination;
    if destination.trusts_user_id {
        connection.trust_user_id();
    }
    ensure_target(&mut connection, &destination.target).await?;
    channels.emit(DestinationEvent::Opened);

    connection.channel.confirm = true;
    let (mut received, mut backlog) = (Vec::new(), VecDeque::<Publish>::new());
    let (mut confirms, mut hold) = (PendingConfirms::default(), None::<Hold>);
    let mut blocked_by = None;
    loop {
        backlog.extend(received.drain(..));
        let mut bytes = 0;
        while hold.is_none()
            && bytes < YIELD_BYTES
            && connection.gateway.has_capacity()
            && let Some(Publish { number, held }) = backlog.front()
        {
            let number = *number;
            bytes += held.message.encoded_len();
            match publish(cx, &mut connection, number, &held.message).await? {
                Attempt::Sent => confirms.count += 1,
                Attempt::Refused(why) => channels.emit(DestinationEvent::Settled(number, Err(why))),
                Attempt::Held(new) => {
                    hold = Some(new);
                    break;
                }
            }
            backlog.pop_front();
            connection.channel.counts.published += 1;
        }
        let cause = hold.as_ref().map(|hold| hold.cause.clone());
        if cause != blocked_by {
            channels.emit(DestinationEvent::Blocked(cause.as_ref().map(ToString::to_string)));
            blocked_by = cause;
        }
        connection.channel.unconfirmed = confirms.count as u64;
        connection.gateway.end_of_batch();
        connection.gateway.set_wait(blocked_by.clone());
        // Returns are posted at once, so the wait below may not yield.
        if bytes > 0 {
            tokio::task::yield_now().await;
        }
        tokio::select! {
            biased;
            events = connection.wait(blocked_by.is_none() && !backlog.is_empty()) => {
                for event in &events {
                    if let Event::Close(error) | Event::CloseChannel { error, .. } = event {
                        return Err(failure("publish in vhost", &uri.vhost, error));
                    }
                    let Some(result) = confirms.on_event(event) else { continue };
                    if matches!(result, DestinationEvent::Settled(_, Ok(()))) {
                        connection.gateway.on_confirm_sent();
                        connection.channel.counts.confirmed += 1;
                    }
                    channels.emit(result);
                }
            }
            Some(()) = OptionFuture::from(hold.as_mut().map(|it| &mut it.release)) => hold = None,
            count = channels.commands.recv_many(&mut received, MAX_COMMANDS_PER_BATCH) => {
                if count == 0 {
                    connection.close().await;
                    return Ok(());
                }
            }
        }
    }
}

/// Declares a missing queue, and fails for a missing exchange before any message is consumed.
async fn ensure_target(connection: &mut Connection, target: &Target) -> EndpointResult {
    match target {
        Target::Queue { queue, .. } => {
            let opened = ensure_queue(connection, queue).await;
            opened.map_err(|error| failure("open queue", &queue.name, &error))?;
        }
        Target::Exchange { name: Some(name), .. } if !name.is_empty() => {
            let declare = ExchangeDeclare {
                channel: CHANNEL,
                exchange: name.clone(),
                passive: true,
                ..ExchangeDeclare::default()
            };
            let reply = connection.call(Request::ExchangeDeclare(declare)).await;
            reply.map_err(|error| failure("open exchange", name, &error))?;
        }
        Target::Exchange { .. } => {}
    }
    Ok(())
}

enum Attempt {
    Sent,
    /// The message must be offered again.
    Held(Hold),
    /// The message itself is at fault.
    Refused(PublishRefusal),
}

/// Returns an error if the destination is at fault.
async fn publish(
    cx: &LinkContext,
    connection: &mut Connection,
    number: u64,
    message: &Message,
) -> Result<Attempt, String> {
    if let Err(reason) = cx.budget.check_size(message.body().len() as u64) {
        return Ok(Attempt::Refused(PublishRefusal::Invalid(reason)));
    }
    if !message.has_utf8_route() {
        return Ok(Attempt::Refused(PublishRefusal::Invalid(
            "its routing key is not UTF-8".to_owned(),
        )));
    }
    // A queue link fetches a backlog in bursts, which must not push each other out of the queue.
    let options = || Box::new(PublishOptions { needs_room: true, ..PublishOptions::default() });
    let publish = request::Publish {
        options: cx.spec.is_on_demand.then(options),
        channel: CHANNEL,
        confirm: Some(number),
        mandatory: cx.spec.destination.is_mandatory,
        message: message.clone(),
    };
    let target = &cx.spec.destination.target;
    let (gateway, exchange) = (&mut connection.gateway, message.exchange());
    let hold = match target {
        Target::Queue { queue, .. } => gateway.resource_hold_of_queue(&queue.name),
        Target::Exchange { .. } => gateway.resource_hold(&publish).await,
    };
    if let Some(hold) = hold {
        return Ok(Attempt::Held(hold));
    }
    let (action, name, result) = match target {
        Target::Queue { queue: QueueTarget { name, .. }, .. } => {
            ("publish to queue", name.as_str(), gateway.publish_to_queue(name, publish).await)
        }
        Target::Exchange { .. } => {
            ("publish to exchange", exchange, gateway.authorize_and_publish(publish).await)
        }
    };
    let Err(error) = result else { return Ok(Attempt::Sent) };
    let refusal = PublishRefusal::for_error(target, error.code, &error.text);
    refusal.map(Attempt::Refused).ok_or_else(|| failure(action, name, &error))
}

/// Turns the events of the gateway into one result per publish.
#[derive(Debug, Default)]
struct PendingConfirms {
    /// Publishes without a result.
    count: usize,
    /// The next `ConfirmedUnrouted` belongs to a returned message. Otherwise it belongs to a direct
    /// reply, which is delivered without a queue.
    is_returned: bool,
}

impl PendingConfirms {
    fn on_event(&mut self, event: &Event) -> Option<DestinationEvent> {
        let (number, result) = match *event {
            Event::Returned { .. } => {
                self.is_returned = true;
                return None;
            }
            Event::ConfirmedUnrouted { number, .. } => {
                let is_returned = std::mem::take(&mut self.is_returned);
                (number, if is_returned { Err(PublishRefusal::Unroutable) } else { Ok(()) })
            }
            Event::Confirmed { number, .. } => (number, Ok(())),
            Event::Nacked { number, .. } => (number, Err(PublishRefusal::Nacked)),
            _ => return None,
        };
        self.count = self.count.saturating_sub(1);
        Some(DestinationEvent::Settled(number, result))
    }
}

#[cfg(test)]
mod tests {
    use model::flow::FlowReason;

    use super::*;

    #[test]
    fn the_confirm_of_a_returned_message_is_a_refusal() {
        let (channel, message) = (CHANNEL, Message::from_parts("", "q", &[0, 0], b""));
        let events = [
            Event::Returned { channel, reply_code: 312, reply_text: "NO_ROUTE", message },
            Event::Confirmed { channel, number: 1 },
            Event::ConfirmedUnrouted { channel, number: 3 },
            Event::ConfirmedUnrouted { channel, number: 4 },
            Event::Nacked { channel, number: 2, cause: FlowReason::QueueFull.into() },
        ];
        let mut confirms = PendingConfirms { count: 4, is_returned: false };
        let results: Vec<_> = events.iter().filter_map(|event| confirms.on_event(event)).collect();
        let expected = [
            DestinationEvent::Settled(1, Ok(())),
            DestinationEvent::Settled(3, Err(PublishRefusal::Unroutable)),
            DestinationEvent::Settled(4, Ok(())),
            DestinationEvent::Settled(2, Err(PublishRefusal::Nacked)),
        ];
        assert_eq!((results, confirms.count), (expected.to_vec(), 0));
    }
}
