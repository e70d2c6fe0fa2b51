//! Publishes to another broker.

use std::collections::HashMap;
use std::future::ready;

use admin_api::shovels::Target;
use amqp_codec::properties::Properties;
use amqp_codec::{content, frame};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::protocol::basic::parse_properties;
use lapin::{BasicProperties, Channel};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::connection::{
    CLOSE_TIMEOUT, Session, close, failed, open_channel, open_queue, short_string, wait_for_failure,
};
use super::relay::{Incoming, fingerprint};
use crate::shovel::endpoint::{
    DestinationChannels, DestinationEvent, EndpointResult, Publish, PublishRefusal,
};

pub(super) async fn serve(
    session: Session,
    target: &Target,
    channels: DestinationChannels,
) -> EndpointResult {
    let Session { connection, mut events, incoming } = session;
    let channel = match target {
        Target::Queue { queue, .. } => open_queue(&connection, queue).await?.0,
        Target::Exchange { .. } => open_channel(&connection).await?,
    };
    let selected = channel.confirm_select(ConfirmSelectOptions::default()).await;
    selected.map_err(|error| failed("enable publisher confirms", &error))?;
    channels.emit(DestinationEvent::Opened);

    let mut destination = Destination {
        channel: channel.clone(),
        frame_max: connection.configuration().frame_max() as usize,
        channels,
        incoming,
        confirms: FuturesUnordered::new(),
        returns: ReturnTracker::default(),
    };
    let result = tokio::select! {
        biased;
        result = destination.run() => result,
        reason = wait_for_failure(&mut events, &channel) => {
            return Err(format!("failed to publish: {reason}"));
        }
    };
    // Also after a message that cannot be sent: those before it would otherwise be duplicated on
    // every attempt.
    drop(timeout(CLOSE_TIMEOUT, destination.wait_for_confirms()).await);
    close(&connection, &channel).await;
    result
}

/// The broker's answer to a publish.
struct Confirm {
    number: u64,
    ticket: Ticket,
    is_ack: bool,
}

struct Destination {
    channel: Channel,
    frame_max: usize,
    channels: DestinationChannels,
    incoming: mpsc::UnboundedReceiver<Incoming>,
    confirms: FuturesUnordered<BoxFuture<'static, Result<Confirm, String>>>,
    returns: ReturnTracker,
}

impl Destination {
    /// Publishes until the command channel closes.
    async fn run(&mut self) -> EndpointResult {
        loop {
            tokio::select! {
                biased;
                Some(incoming) = self.incoming.recv() => self.on_incoming(incoming),
                Some(confirm) = self.confirms.next() => self.on_confirm(&confirm?),
                command = self.channels.commands.recv() => match command {
                    Some(publish) => self.publish(publish)?,
                    None => return Ok(()),
                },
            }
        }
    }

    async fn wait_for_confirms(&mut self) -> EndpointResult {
        while let Some(confirm) = self.confirms.next().await {
            self.on_confirm(&confirm?);
        }
        Ok(())
    }

    fn publish(&mut self, Publish { number, message }: Publish) -> EndpointResult {
        let exchange = short_string(message.exchange())?;
        let key = short_string(message.routing_key())?;
        let properties =
            decode_properties(message.properties(), self.frame_max).map_err(|reason| {
                format!("cannot publish a message with routing key '{key}': {reason}")
            })?;
        let ticket = self.returns.on_publish(fingerprint(&message));
        let channel = self.channel.clone();
        let mut confirm = async move {
            let options = BasicPublishOptions { mandatory: true, immediate: false };
            let sent =
                channel.basic_publish(exchange, key, options, message.body(), properties).await;
            drop(message);
            let confirmation = sent.map_err(|error| failed("publish", &error))?.await;
            let is_ack = confirmation.map_err(|error| failed("publish", &error))?.is_ack();
            Ok::<_, String>(Confirm { number, ticket, is_ack })
        }
        .boxed();
        // lapin queues the message on the first poll, so polling here keeps the order.
        if let Some(result) = confirm.as_mut().now_or_never() {
            confirm = ready(result).boxed();
        }
        self.confirms.push(confirm);
        Ok(())
    }

    fn on_incoming(&mut self, incoming: Incoming) {
        match incoming {
            Incoming::Returned(fingerprint) => self.returns.on_return(fingerprint),
            Incoming::Blocked(reason) => self.channels.emit(DestinationEvent::Blocked(reason)),
            Incoming::Delivery { .. } => {}
        }
    }

    fn on_confirm(&mut self, &Confirm { number, ticket, is_ack }: &Confirm) {
        // A broker returns a message before it confirms it, so the relay has reported the return.
        while let Ok(incoming) = self.incoming.try_recv() {
            self.on_incoming(incoming);
        }
        let refused = |refusal| DestinationEvent::Refused { number, refusal };
        let event = match (self.returns.on_confirm(ticket), is_ack) {
            (true, _) => refused(PublishRefusal::Unroutable),
            (false, false) => refused(PublishRefusal::Nacked),
            (false, true) => DestinationEvent::Confirmed { number },
        };
        self.channels.emit(event);
    }
}

/// Converts properties for lapin, which sorts the headers and writes the integer types `U` and `L`
/// as `s` and `l`. RabbitMQ's clients read those as the same types.
fn decode_properties(bytes: &[u8], frame_max: usize) -> Result<BasicProperties, String> {
    if frame::OVERHEAD + content::FIXED_LEN + bytes.len() > frame_max {
        return Err(format!("its properties exceed the frame size of {frame_max} bytes"));
    }
    // This limits the nesting of the headers, which lapin's parser does not.
    Properties::parse(bytes).map_err(|error| error.to_string())?;
    let (_, properties) =
        parse_properties(bytes).map_err(|_| "a property or header name is not valid UTF-8")?;
    Ok(properties)
}

/// Matches returned messages, which carry no sequence number, with unconfirmed publishes.
///
/// A return counts against every unconfirmed publish with its fingerprint, or against all of them
/// if none has it.
#[derive(Debug, Default)]
struct ReturnTracker {
    by_fingerprint: HashMap<u32, Candidates>,
    last_sequence: u64,
    /// The value of `last_sequence` at the latest return that matched nothing.
    unmatched_through: u64,
}

#[derive(Debug, Default)]
struct Candidates {
    unconfirmed: usize,
    /// The value of `last_sequence` at the latest return.
    returned_through: u64,
}

/// Identifies a publish to the [`ReturnTracker`].
#[derive(Debug, Clone, Copy)]
struct Ticket {
    sequence: u64,
    fingerprint: u32,
}

impl ReturnTracker {
    fn on_publish(&mut self, fingerprint: u32) -> Ticket {
        self.last_sequence += 1;
        self.by_fingerprint.entry(fingerprint).or_default().unconfirmed += 1;
        Ticket { sequence: self.last_sequence, fingerprint }
    }

    fn on_return(&mut self, fingerprint: u32) {
        match self.by_fingerprint.get_mut(&fingerprint) {
            Some(candidates) => candidates.returned_through = self.last_sequence,
            None => self.unmatched_through = self.last_sequence,
        }
    }

    /// Forgets a publish, and returns whether it may have been returned.
    fn on_confirm(&mut self, ticket: Ticket) -> bool {
        let Some(candidates) = self.by_fingerprint.get_mut(&ticket.fingerprint) else {
            return true;
        };
        let returned_through = candidates.returned_through.max(self.unmatched_through);
        candidates.unconfirmed -= 1;
        if candidates.unconfirmed == 0 {
            self.by_fingerprint.remove(&ticket.fingerprint);
        }
        ticket.sequence <= returned_through
    }
}

#[cfg(test)]
mod tests {
    use amqp_codec::table;

    use super::*;

    #[test]
    fn a_return_refuses_only_earlier_identical_publishes() {
        let mut tracker = ReturnTracker::default();
        let [first, other, second] = [7, 8, 7].map(|checksum| tracker.on_publish(checksum));
        tracker.on_return(7);
        let later = tracker.on_publish(7);
        let returned = [later, second, other, first].map(|ticket| tracker.on_confirm(ticket));
        assert_eq!(returned, [false, true, false, true]);
        assert!(tracker.by_fingerprint.is_empty());
    }

    #[test]
    fn an_unmatched_return_refuses_every_unconfirmed_publish() {
        let mut tracker = ReturnTracker::default();
        let tickets = [1, 2].map(|checksum| tracker.on_publish(checksum));
        tracker.on_return(3);
        assert_eq!(tickets.map(|ticket| tracker.on_confirm(ticket)), [true, true]);
    }

    #[test]
    fn integer_headers_keep_their_width_and_sign() {
        let headers = b"\x01as\xff\xfe\x01bu\xff\xfe\x01cl\xff\0\0\0\0\0\0\x01\x01di\xff\0\0\x01";
        let bytes = Properties { headers: Some(&headers[..]), ..Properties::default() }.encode();
        let decoded = decode_properties(&bytes, 4096).unwrap();
        assert_eq!(table::encode(decoded.headers().as_ref().unwrap())[4..], headers[..]);
    }

    #[test]
    fn properties_that_cannot_be_sent_are_errors() {
        assert!(decode_properties(&[0x04, 0, 1, 0xff], 4096).unwrap_err().contains("UTF-8"));
        assert!(decode_properties(&[0x04, 0, 1, b'a'], 23).unwrap_err().contains("frame size"));
    }
}
