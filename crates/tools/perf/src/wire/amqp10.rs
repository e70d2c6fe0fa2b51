//! Publishes and consumes over AMQP 1.0, with one link per connection.

use std::ops::Range;

use amqp_codec::ack::Settlement;
use amqp10_client::{Client, Event, LinkOptions};
use amqp10_codec::sections::{Sections, section};
use amqp10_codec::value::code;
use amqp10_codec::{address, write};
use anyhow::{Result, bail};

use super::{
    CONTENT_TYPE, CORRELATION_ID, HEADERS, MESSAGE_ID, Notice, Receiver, Sender, TIMESTAMP,
};
use crate::options::Options;
use crate::{client, stamp};

/// The credit of a consumer without a prefetch count.
const UNLIMITED_CREDIT: u32 = 65_535;

fn encode_message(options: &Options) -> Vec<u8> {
    let mut out = Vec::new();
    write::descriptor(&mut out, section::HEADER);
    write::compound(&mut out, code::LIST, |out| {
        write::boolean(out, options.persistent);
        1
    });
    if options.properties {
        write::descriptor(&mut out, section::PROPERTIES);
        write::compound(&mut out, code::LIST, |out| {
            write::text(out, MESSAGE_ID.as_bytes());
            out.extend([code::NULL; 4]);
            write::text(out, CORRELATION_ID.as_bytes());
            write::symbol(out, CONTENT_TYPE);
            out.extend([code::NULL; 2]);
            write::timestamp(out, TIMESTAMP);
            10
        });
        write::descriptor(&mut out, section::APPLICATION);
        write::compound(&mut out, code::MAP, |out| {
            for text in HEADERS.into_iter().flat_map(<[&str; 2]>::from) {
                write::text(out, text.as_bytes());
            }
            2 * HEADERS.len()
        });
    }
    write::descriptor(&mut out, section::DATA);
    write::bytes(&mut out, code::BINARY, &vec![b'x'; options.size as usize]);
    out
}

pub(crate) struct Amqp10Sender {
    client: Client,
    message: Vec<u8>,
    body_offset: usize,
    is_settled: bool,
    sent: u64,
    /// The delivery tags of the last disposition that have not been reported, and its outcome.
    settled: (Range<u64>, bool),
}

impl Amqp10Sender {
    pub(crate) async fn connect(options: &Options, name: &str, queue: &str) -> Result<Self> {
        let key = options.routing_key.as_deref().unwrap_or(queue).as_bytes();
        let address = match options.exchange.as_bytes() {
            [] => address::of_queue(key),
            exchange => {
                format!("/exchanges/{}/{}", address::encode(exchange), address::encode(key))
            }
        };
        let is_settled = options.confirms.is_none();
        let link = LinkOptions { address: &address, is_receiver: false, is_settled };
        let (client, message) =
            (client::connect_amqp10(name, options, link).await?, encode_message(options));
        let body_offset = message.len() - options.size as usize;
        Ok(Self { client, message, body_offset, is_settled, sent: 0, settled: (0..0, true) })
    }
}

impl Sender for Amqp10Sender {
    async fn drive_io(&mut self) -> Result<()> {
        self.client.drive_io().await
    }

    fn next_notice(&mut self) -> Result<Option<Notice>> {
        loop {
            if let Some(delivery_tag) = self.settled.0.next() {
                return Ok(Some(Notice::Confirm(if self.settled.1 {
                    Settlement::Ack { delivery_tag, multiple: false }
                } else {
                    Settlement::Nack { delivery_tag, multiple: false, requeue: false }
                })));
            }
            match self.client.next_event()? {
                Some(Event::Settled { first, last, is_accepted }) => {
                    // Delivery IDs count from 0, and wrap around.
                    let tag = |id: u32| {
                        self.sent + 1 - u64::from(self.client.delivery_count().wrapping_sub(id))
                    };
                    self.settled = (tag(first)..tag(last) + 1, is_accepted);
                }
                Some(Event::Flow { .. }) => {}
                Some(other) => bail!("the broker sent {other:?} to a publisher"),
                None => return Ok(None),
            }
        }
    }

    fn quota(&self) -> u64 {
        self.client.quota(self.message.len()).into()
    }

    #[inline]
    fn send(&mut self, sent_at: u64, id: u64) {
        stamp::write(&mut self.message[self.body_offset..], sent_at, id);
        self.client.send(&self.message, self.is_settled);
        self.sent += 1;
    }

    fn backlog(&self) -> (usize, usize) {
        (self.client.output.len(), self.message.len())
    }

    fn server_version(&self) -> &str {
        &self.client.server_version
    }

    async fn close(self) -> Result<()> {
        self.client.close().await
    }
}

pub(crate) struct Amqp10Receiver {
    client: Client,
    ack_every: Option<u32>,
    credit: u32,
    /// The first and the last delivery that are not accepted yet.
    unsettled: Option<(u32, u32)>,
}

impl Amqp10Receiver {
    pub(crate) async fn connect(options: &Options, name: &str, queue: &str) -> Result<Self> {
        let address = address::of_queue(queue.as_bytes());
        let link = LinkOptions {
            address: &address,
            is_receiver: true,
            is_settled: options.ack_every.is_none(),
        };
        let mut client = client::connect_amqp10(name, options, link).await?;
        let credit = options.prefetch().filter(|it| *it > 0).map_or(UNLIMITED_CREDIT, u32::from);
        client.set_credit(credit, false, false);
        Ok(Self { client, ack_every: options.ack_every, credit, unsettled: None })
    }

    /// Accepts all deliveries if there are at least `threshold`.
    fn accept(&mut self, threshold: u32) {
        if let Some((first, last)) =
            self.unsettled.take_if(|it| it.1.wrapping_sub(it.0) + 1 >= threshold)
        {
            self.client.accept(first, last);
        }
    }
}

impl Receiver for Amqp10Receiver {
    async fn drive_io(&mut self) -> Result<()> {
        self.client.drive_io().await
    }

    #[inline]
    fn next_delivery(&mut self, prefix: &mut Vec<u8>) -> Result<Option<bool>> {
        while let Some(event) = self.client.next_event()? {
            let (id, message) = match event {
                Event::Delivery { id, message } => (id, message),
                Event::Flow { .. } => continue,
                other => bail!("the broker sent {other:?} to a consumer"),
            };
            let sections = Sections::parse(&message)?;
            let body = sections.data.unwrap_or_default();
            prefix.clear();
            prefix.extend_from_slice(&body[..body.len().min(stamp::MAX_LEN)]);
            if let Some(threshold) = self.ack_every {
                self.unsettled.get_or_insert((id, id)).1 = id;
                self.accept(threshold);
            }
            // As client libraries do.
            if self.client.credit() <= self.credit / 2 {
                self.client.set_credit(self.credit, false, false);
            }
            let [.., is_first_acquirer] = sections.header.value.fields::<4>();
            return Ok(Some(is_first_acquirer.as_bool() != Some(true)));
        }
        Ok(None)
    }

    fn is_subscribed(&self) -> bool {
        true
    }

    async fn close(mut self) -> Result<()> {
        self.accept(1);
        self.client.close().await
    }
}
