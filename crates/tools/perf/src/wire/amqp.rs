//! Publishes copies of pre-encoded messages over AMQP 0.9.1, and parses deliveries in place.

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::basic::{AMQPMethod as Basic, Consume, Qos};
use amq_protocol::protocol::confirm::{AMQPMethod as Confirm, Select};
use amqp_client::{CHANNEL, Client, Event, Start};
use amqp_codec::ack::{self, Settlement};
use amqp_codec::{frame, publish};
use anyhow::{Result, bail};
use bytes::BytesMut;
use message::properties::Properties;
use message::table::{self, Value};

use super::{
    CONTENT_TYPE, CORRELATION_ID, HEADERS, MESSAGE_ID, Notice, Receiver, Sender, TIMESTAMP,
};
use crate::options::Options;
use crate::state::RunState;
use crate::{client, stamp};

/// An encoded message for one queue.
struct Template {
    frames: BytesMut,
    body_offset: usize,
}

impl Template {
    fn new(options: &Options, queue: &str, frame_max: u32) -> Self {
        let Options { ref exchange, mandatory, .. } = *options;
        let key = options.routing_key.as_deref().unwrap_or(queue);
        let mut headers = Vec::new();
        for (name, text) in HEADERS {
            table::append(&mut headers, name, Value::string(text.as_bytes()));
        }
        let typical = Properties {
            message_id: Some(MESSAGE_ID.as_bytes()),
            correlation_id: Some(CORRELATION_ID.as_bytes()),
            content_type: Some(CONTENT_TYPE.as_bytes()),
            timestamp: Some(TIMESTAMP),
            headers: Some(&headers),
            ..Properties::default()
        };
        let properties = Properties {
            delivery_mode: Some(1 + u8::from(options.persistent)),
            ..if options.properties { typical } else { Properties::default() }
        };
        let encode = |body: &[u8]| {
            let mut out = BytesMut::new();
            publish::write(
                &mut out,
                CHANNEL,
                exchange,
                key,
                mandatory,
                &properties.encode(),
                body,
                frame_max,
            );
            out
        };
        // An empty message consists of exactly the frames that precede the first body frame.
        let body_offset = encode(&[]).len() + frame::HEADER_LEN;
        Self { frames: encode(&vec![b'x'; options.size as usize]), body_offset }
    }
}

pub(crate) struct AmqpSender {
    client: Client,
    /// One per queue, used in turn.
    templates: Vec<Template>,
    next_template: usize,
}

impl AmqpSender {
    pub(crate) async fn connect(options: &Options, name: &str, queues: &[&str]) -> Result<Self> {
        let mut client = client::connect(&options.uri, name, options).await?;
        if options.confirms.is_some() {
            client.call(AMQPClass::Confirm(Confirm::Select(Select { nowait: false }))).await?;
        }
        let templates =
            queues.iter().map(|queue| Template::new(options, queue, client.frame_max)).collect();
        Ok(Self { client, templates, next_template: 0 })
    }
}

impl Sender for AmqpSender {
    async fn drive_io(&mut self) -> Result<()> {
        Ok(self.client.drive_io().await?)
    }

    fn next_notice(&mut self) -> Result<Option<Notice>> {
        while let Some(event) = self.client.input.next_event()? {
            return Ok(Some(match event {
                Event::Confirm(settlement) => Notice::Confirm(settlement),
                Event::Blocked => Notice::Blocked(self.client.input.blocked().map(str::to_owned)),
                Event::Start(_) => Notice::Returned,
                Event::Properties(_) | Event::Body(_) | Event::End => continue,
                Event::Method(other) => bail!("the broker sent {other:?} to a publisher"),
            }));
        }
        Ok(None)
    }

    fn quota(&self) -> u64 {
        if self.client.input.blocked().is_some() { 0 } else { u64::MAX }
    }

    #[inline]
    fn send(&mut self, sent_at: u64, id: u64) {
        let (template, output) = (&self.templates[self.next_template], self.client.output.tail());
        self.next_template += 1;
        if self.next_template == self.templates.len() {
            self.next_template = 0;
        }
        let offset = output.len() + template.body_offset;
        output.extend_from_slice(&template.frames);
        let frame_end = output.len() - 1;
        stamp::write(output.get_mut(offset..frame_end).unwrap_or_default(), sent_at, id);
    }

    fn backlog(&self) -> (usize, usize) {
        (self.client.output.len(), self.templates[0].frames.len())
    }

    fn server_version(&self) -> &str {
        &self.client.server_version
    }

    async fn close(self) -> Result<()> {
        client::close(self.client).await
    }
}

pub(crate) struct AmqpReceiver {
    client: Client,
    ack_every: Option<u32>,
    pending_subscriptions: usize,
    /// The flag of the delivery that is arriving.
    redelivered: bool,
    /// The client guarantees that delivery tags count from 1 without gaps.
    last_tag: u64,
    last_acked_tag: u64,
}

impl AmqpReceiver {
    pub(crate) async fn connect(state: &RunState, name: &str, queues: &[&str]) -> Result<Self> {
        let options = &state.options;
        let mut client = client::connect(&options.uri, name, options).await?;
        if options.exclusive {
            crate::run::declare(&mut client, state, queues[0]).await?;
        }
        if let Some(prefetch) = options.prefetch().filter(|prefetch| *prefetch > 0) {
            let qos = Qos { prefetch_count: prefetch, global: false };
            client.call(AMQPClass::Basic(Basic::Qos(qos))).await?;
        }
        for (number, &queue) in queues.iter().enumerate() {
            let consume = Consume {
                queue: queue.into(),
                consumer_tag: format!("p{number}").into(),
                no_ack: options.ack_every.is_none(),
                arguments: options.consumer_args.clone().unwrap_or_default(),
                ..Consume::default()
            };
            client.send(&AMQPClass::Basic(Basic::Consume(consume)));
        }
        let (ack_every, pending_subscriptions) = (options.ack_every, queues.len());
        Ok(Self {
            client,
            ack_every,
            pending_subscriptions,
            redelivered: false,
            last_tag: 0,
            last_acked_tag: 0,
        })
    }

    /// Acknowledges all deliveries if at least `threshold` are unacknowledged.
    #[inline]
    fn acknowledge(&mut self, threshold: Option<u32>) {
        if threshold
            .is_some_and(|threshold| self.last_tag - self.last_acked_tag >= u64::from(threshold))
        {
            let ack = Settlement::Ack { delivery_tag: self.last_tag, multiple: true };
            ack::write(self.client.output.tail(), CHANNEL, ack);
            self.last_acked_tag = self.last_tag;
        }
    }
}

impl Receiver for AmqpReceiver {
    async fn drive_io(&mut self) -> Result<()> {
        Ok(self.client.drive_io().await?)
    }

    #[inline]
    fn next_delivery(&mut self, prefix: &mut Vec<u8>) -> Result<Option<bool>> {
        while let Some(event) = self.client.input.next_event()? {
            match event {
                Event::Start(Start { delivery: Some(delivery), .. }) => {
                    self.redelivered = delivery.redelivered;
                    prefix.clear();
                }
                Event::Body(chunk) => {
                    let count = chunk.len().min(stamp::MAX_LEN - prefix.len());
                    prefix.extend_from_slice(&chunk[..count]);
                }
                Event::End => {
                    self.last_tag += 1;
                    self.acknowledge(self.ack_every);
                    return Ok(Some(self.redelivered));
                }
                Event::Method(AMQPClass::Basic(Basic::ConsumeOk(_)))
                    if self.pending_subscriptions > 0 =>
                {
                    self.pending_subscriptions -= 1;
                }
                Event::Properties(_) | Event::Blocked => {}
                other => bail!("the broker sent {other:?} to a consumer"),
            }
        }
        Ok(None)
    }

    fn is_subscribed(&self) -> bool {
        self.pending_subscriptions == 0
    }

    async fn close(mut self) -> Result<()> {
        self.acknowledge(self.ack_every.and(Some(1)));
        client::close(self.client).await
    }
}
