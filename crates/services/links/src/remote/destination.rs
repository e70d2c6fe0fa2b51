//! Publishes to another broker.

use std::collections::BTreeMap;

use admin_api::links::Target;
use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::confirm::{AMQPMethod as Confirm, Select};
use amqp_client::{CHANNEL, Client, Error, Event, Start};
use amqp_codec::ack::Settlement;
use amqp_codec::{content, publish};
use crc32fast::Hasher;

use super::ensure_queue;
use crate::budget::HeldMessage;
use crate::endpoint::{DestinationChannels, DestinationEvent, Publish, PublishRefusal};

/// Enough to make a system call worthwhile.
const WRITE_BATCH_BYTES: usize = 64 << 10;

/// Runs a destination; see [`crate::endpoint`].
pub(crate) async fn serve(
    mut client: Client,
    target: &Target,
    mut channels: DestinationChannels,
) -> Result<(), Error> {
    if let Target::Queue { queue, .. } = target {
        ensure_queue(&mut client, queue).await?;
    }
    client.call(AMQPClass::Confirm(Confirm::Select(Select { nowait: false }))).await?;
    channels.emit(DestinationEvent::Opened);

    let mut unconfirmed = Unconfirmed::default();
    let result = forward(&mut client, &mut channels, &mut unconfirmed).await;
    if let Err(Error::Closed { code, text, .. }) = &result
        && let Some(refusal) = PublishRefusal::for_error(target, *code, text)
    {
        // The error does not say which message has caused it.
        let is_known = unconfirmed.publishes.len() == 1;
        let refusal = if is_known { refusal } else { PublishRefusal::Suspected };
        for Sent { number, .. } in unconfirmed.publishes.into_values() {
            channels.emit(DestinationEvent::Settled(number, Err(refusal.clone())));
        }
    }
    result?;
    client.close().await
}

/// Publishes until the command channel closes.
async fn forward(
    client: &mut Client,
    channels: &mut DestinationChannels,
    unconfirmed: &mut Unconfirmed,
) -> Result<(), Error> {
    // The output stays reserved even if the broker confirms messages that it has not read.
    let (mut charges, mut alarm) = (Vec::new(), None);
    loop {
        // Once per read, so that a flood of these methods cannot fill the channel.
        if client.input.blocked() != alarm.as_deref() {
            alarm = client.input.blocked().map(str::to_owned);
            channels.emit(DestinationEvent::Blocked(alarm.clone()));
        }
        if client.output.is_empty() {
            charges.clear();
        }
        let mut next = tokio::select! {
            biased;
            command = channels.commands.recv(), if charges.is_empty() => match command {
                None => return Ok(()),
                command => command,
            },
            result = client.drive_io() => result.map(|()| None)?,
        };
        while let Some(Publish { number, held: HeldMessage { message, charge, .. } }) = next {
            let limit = content::max_payload_len(client.frame_max) - content::FIXED_LEN;
            if message.encoded_properties().len() > limit {
                let reason = format!("its properties exceed the {limit} bytes of a frame");
                let refusal = PublishRefusal::Invalid(reason);
                channels.emit(DestinationEvent::Settled(number, Err(refusal)));
            } else {
                publish::write_mandatory(&mut client.output, CHANNEL, &message, client.frame_max);
                unconfirmed.on_publish(number, message.route(), message.body());
                charges.push(charge);
            }
            let has_room = client.output.len() < WRITE_BATCH_BYTES;
            next = has_room.then(|| channels.commands.try_recv().ok()).flatten();
        }
        while let Some(event) = client.input.next_event()? {
            unconfirmed.on_event(&event, |result| channels.emit(result))?;
            if matches!(event, Event::Blocked) {
                tokio::task::yield_now().await;
            }
        }
    }
}

/// The publishes that wait for a confirm.
///
/// A returned message has no sequence number, and brokers may change its properties. It counts
/// against every publish with the same route and body, or against all if none has them.
#[derive(Debug, Default)]
struct Unconfirmed {
    /// By sequence number.
    publishes: BTreeMap<u64, Sent>,
    last_sequence: u64,
    /// The publishes by checksum.
    groups: BTreeMap<u32, Group>,
    /// The last sequence number at the time of a return that matched no publish.
    returned_through: u64,
    /// The checksum of the message that is being returned.
    returned: Hasher,
}

#[derive(Debug)]
struct Sent {
    number: u64,
    checksum: u32,
}

/// Publishes with the same route and body.
#[derive(Debug, Default)]
struct Group {
    count: usize,
    /// The last sequence number at the time when one of them was returned.
    returned_through: u64,
}

impl Unconfirmed {
    fn on_publish(&mut self, number: u64, route: &[u8], body: &[u8]) {
        let mut hasher = Hasher::new();
        hasher.update(route);
        hasher.update(body);
        self.last_sequence += 1;
        let sent = Sent { number, checksum: hasher.finalize() };
        self.groups.entry(sent.checksum).or_default().count += 1;
        self.publishes.insert(self.last_sequence, sent);
    }

    fn on_event(
        &mut self,
        event: &Event<'_>,
        mut emit: impl FnMut(DestinationEvent),
    ) -> Result<(), Error> {
        match *event {
            Event::Start(Start { delivery: None, route: bytes, .. }) | Event::Body(bytes) => {
                self.returned.update(bytes);
            }
            Event::Properties(_) | Event::Blocked => {}
            Event::End => {
                let checksum = std::mem::take(&mut self.returned).finalize();
                match self.groups.get_mut(&checksum) {
                    Some(group) => group.returned_through = self.last_sequence,
                    None => self.returned_through = self.last_sequence,
                }
            }
            Event::Confirm(
                confirm @ (Settlement::Ack { delivery_tag, multiple }
                | Settlement::Nack { delivery_tag, multiple, .. }),
            ) => {
                let first = if multiple { 0 } else { delivery_tag };
                while let Some((&sequence, _)) = self.publishes.range(first..=delivery_tag).next()
                    && let Some(Sent { number, checksum }) = self.publishes.remove(&sequence)
                {
                    let group = self.groups.get_mut(&checksum).expect("a publish has a group");
                    let is_returned = sequence <= group.returned_through.max(self.returned_through);
                    group.count -= 1;
                    if group.count == 0 {
                        self.groups.remove(&checksum);
                    }
                    let result = match confirm {
                        _ if is_returned => Err(PublishRefusal::Unroutable),
                        Settlement::Ack { .. } => Ok(()),
                        _ => Err(PublishRefusal::Nacked),
                    };
                    emit(DestinationEvent::Settled(number, result));
                }
            }
            _ => return Err(Error::UNSOLICITED),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Publishes `before`, receives the return of `returned`, and publishes `after`. Returns the
    /// numbers that an acknowledgement of all messages confirms.
    fn confirmed(before: &[u8], returned: u8, after: &[u8]) -> Vec<u64> {
        let (mut unconfirmed, mut numbers) = (Unconfirmed::default(), Vec::new());
        let mut next = 1..;
        let mut publish = |unconfirmed: &mut Unconfirmed, bodies: &[u8]| {
            for body in bodies {
                unconfirmed.on_publish(next.next().unwrap(), b"r", &[*body]);
            }
        };
        publish(&mut unconfirmed, before);
        let start =
            Start { delivery: None, consumer_tag: "", route: b"r", properties_len: 2, body_len: 1 };
        for event in [Event::Start(start), Event::Body(&[returned]), Event::End] {
            unconfirmed.on_event(&event, |_| unreachable!()).unwrap();
        }
        publish(&mut unconfirmed, after);
        let ack = Event::Confirm(Settlement::Ack { delivery_tag: 9, multiple: true });
        let record = |event| {
            if let DestinationEvent::Settled(number, Ok(())) = event {
                numbers.push(number);
            }
        };
        unconfirmed.on_event(&ack, record).unwrap();
        numbers
    }

    #[test]
    fn a_return_refuses_earlier_identical_publishes_or_else_all_earlier_ones() {
        assert_eq!(confirmed(b"aba", b'a', b"a"), [2, 4]);
        assert_eq!(confirmed(b"ab", b'c', b"c"), [3]);
    }
}
