//! Publishing, consuming and settling.

use super::{Client, ClientResult, Event, METHOD};
use crate::codec::{Malformed, Reader, Table, Writer};
use crate::content::{Delivery, Properties, ReturnedMessage};

/// `basic.publish` flag: return the message if it is unroutable.
pub const MANDATORY: u8 = 1;
/// `basic.publish` flag: return the message if no consumer is ready.
pub const IMMEDIATE: u8 = 2;
/// `basic.consume` flag: deliveries are settled when sent.
pub const NO_ACK: u8 = 2;
/// `basic.consume` flag: request exclusive access to the queue.
pub const EXCLUSIVE_CONSUMER: u8 = 4;

fn parse_delivery(event: Event) -> Result<Delivery, Malformed> {
    let mut reader = Reader(&event.arguments);
    let is_deliver = event.id == (60, 60);
    let consumer = if is_deliver { reader.short_str()? } else { String::new() };
    let tag = reader.u64()?;
    let redelivered = reader.u8()? != 0;
    let exchange = reader.short_str()?;
    let routing_key = reader.short_str()?;
    let remaining = if is_deliver { 0 } else { reader.u32()? };
    let (properties, body) = event.content.ok_or(Malformed("delivery without content"))?;
    Ok(Delivery { tag, consumer, redelivered, exchange, routing_key, remaining, properties, body })
}

fn parse_return(event: Event) -> Result<ReturnedMessage, Malformed> {
    let mut reader = Reader(&event.arguments);
    let (code, text) = (reader.u16()?, reader.short_str()?);
    let (exchange, routing_key) = (reader.short_str()?, reader.short_str()?);
    let (properties, body) = event.content.ok_or(Malformed("return without content"))?;
    Ok(ReturnedMessage { code, text, exchange, routing_key, properties, body })
}

impl Client {
    /// Publishes with `flags`, a combination of [`MANDATORY`] and [`IMMEDIATE`].
    pub fn publish_with(
        &mut self,
        channel: u16,
        exchange: &str,
        key: &str,
        flags: u8,
        properties: &Properties,
        body: &[u8],
    ) -> ClientResult<()> {
        let publish = Writer::method(60, 40).u16(0).short_str(exchange).short_str(key).u8(flags);
        let mut frames = publish.frame(METHOD, channel);
        self.encode_content(channel, properties, body, &mut frames);
        self.buffer(&frames)
    }

    /// Publishes without flags.
    pub fn publish(
        &mut self,
        channel: u16,
        exchange: &str,
        key: &str,
        properties: &Properties,
        body: impl AsRef<[u8]>,
    ) -> ClientResult<()> {
        self.publish_with(channel, exchange, key, 0, properties, body.as_ref())
    }

    /// Publishes a persistent message through the default exchange.
    pub fn publish_to_queue(
        &mut self,
        channel: u16,
        queue: &str,
        body: impl AsRef<[u8]>,
    ) -> ClientResult<()> {
        self.publish(channel, "", queue, &Properties::persistent(), body)
    }

    /// Waits for the next `basic.return`.
    pub fn await_return(&mut self, channel: u16) -> ClientResult<ReturnedMessage> {
        let event = self.await_event(channel, |event| event.id == (60, 50))?;
        Ok(parse_return(event)?)
    }

    /// Sets the prefetch limit.
    pub fn qos(&mut self, channel: u16, count: u16, global: bool) -> ClientResult<()> {
        let qos = Writer::method(60, 10).u32(0).u16(count).u8(u8::from(global));
        self.call(channel, &qos, (60, 11)).map(drop)
    }

    /// Starts a consumer and returns its tag, which the broker generates if `tag` is empty.
    pub fn consume_with(
        &mut self,
        channel: u16,
        queue: &str,
        tag: &str,
        flags: u8,
        arguments: &Table,
    ) -> ClientResult<String> {
        let consume = Writer::method(60, 20)
            .u16(0)
            .short_str(queue)
            .short_str(tag)
            .u8(flags)
            .table(arguments);
        let event = self.call(channel, &consume, (60, 21))?;
        Ok(Reader(&event.arguments).short_str()?)
    }

    /// Subscribes with manual acknowledgement.
    pub fn consume(&mut self, channel: u16, queue: &str, tag: &str) -> ClientResult<String> {
        self.consume_with(channel, queue, tag, 0, &Table::default())
    }

    /// Cancels a consumer.
    pub fn cancel(&mut self, channel: u16, tag: &str) -> ClientResult<()> {
        self.call(channel, &Writer::method(60, 30).short_str(tag).u8(0), (60, 31)).map(drop)
    }

    /// Waits for `basic.cancel` from the broker and returns the consumer tag.
    pub fn await_cancel(&mut self, channel: u16) -> ClientResult<String> {
        let event = self.await_event(channel, |event| event.id == (60, 30))?;
        Ok(Reader(&event.arguments).short_str()?)
    }

    pub fn await_delivery(&mut self, channel: u16) -> ClientResult<Delivery> {
        let event = self.await_event(channel, |event| event.id == (60, 60))?;
        Ok(parse_delivery(event)?)
    }

    pub fn await_deliveries(&mut self, channel: u16, count: usize) -> ClientResult<Vec<Delivery>> {
        (0..count).map(|_| self.await_delivery(channel)).collect()
    }

    /// Takes a buffered delivery without reading from the socket.
    pub fn take_delivery(&mut self, channel: u16) -> Option<Delivery> {
        let event = self.take_event(channel, |event| event.id == (60, 60))?;
        parse_delivery(event).ok()
    }

    /// Fetches one message.
    pub fn get(
        &mut self,
        channel: u16,
        queue: &str,
        no_ack: bool,
    ) -> ClientResult<Option<Delivery>> {
        let get = Writer::method(60, 70).u16(0).short_str(queue).u8(u8::from(no_ack));
        self.send(channel, &get)?;
        let event = self.await_event(channel, |event| matches!(event.id, (60, 71 | 72)))?;
        if event.id == (60, 72) {
            return Ok(None);
        }
        Ok(Some(parse_delivery(event)?))
    }

    /// Removes all ready messages with `basic.get`.
    pub fn drain_queue(&mut self, channel: u16, queue: &str) -> ClientResult<Vec<Delivery>> {
        let mut messages = Vec::new();
        while let Some(message) = self.get(channel, queue, true)? {
            messages.push(message);
        }
        Ok(messages)
    }

    /// Removes all ready messages with a consumer, which is faster than `basic.get` for long
    /// queues.
    pub fn consume_ready(&mut self, channel: u16, queue: &str) -> ClientResult<Vec<Delivery>> {
        let ready = self.inspect_queue(channel, queue)?.messages as usize;
        self.consume_with(channel, queue, "take-ready", NO_ACK, &Table::default())?;
        let messages = self.await_deliveries(channel, ready)?;
        self.cancel(channel, "take-ready")?;
        Ok(messages)
    }

    /// Polls with `basic.get` until a message is available. The message is settled automatically.
    pub fn await_get(&mut self, channel: u16, queue: &str) -> Delivery {
        crate::wait::until_some(&format!("queue {queue} has a message"), || {
            self.get(channel, queue, true).expect("basic.get")
        })
    }

    /// Polls with `basic.get` until a message is available, and leaves it unacknowledged.
    pub fn await_get_unacked(&mut self, channel: u16, queue: &str) -> Delivery {
        crate::wait::until_some(&format!("queue {queue} has a message"), || {
            self.get(channel, queue, false).expect("basic.get")
        })
    }

    /// Buffers a `basic.ack`.
    pub fn ack(&mut self, channel: u16, tag: u64, multiple: bool) -> ClientResult<()> {
        self.send(channel, &Writer::method(60, 80).u64(tag).u8(u8::from(multiple)))
    }

    /// Buffers a `basic.nack`.
    pub fn nack(
        &mut self,
        channel: u16,
        tag: u64,
        multiple: bool,
        requeue: bool,
    ) -> ClientResult<()> {
        let bits = u8::from(multiple) | (u8::from(requeue) << 1);
        self.send(channel, &Writer::method(60, 120).u64(tag).u8(bits))
    }

    /// Buffers a `basic.reject`.
    pub fn reject(&mut self, channel: u16, tag: u64, requeue: bool) -> ClientResult<()> {
        self.send(channel, &Writer::method(60, 90).u64(tag).u8(u8::from(requeue)))
    }

    pub fn recover(&mut self, channel: u16, requeue: bool) -> ClientResult<()> {
        self.call(channel, &Writer::method(60, 110).u8(u8::from(requeue)), (60, 111)).map(drop)
    }

    /// Makes a round trip, which guarantees that the channel has processed all earlier methods.
    pub fn round_trip(&mut self, channel: u16) -> ClientResult<()> {
        self.declare_exchange(
            channel,
            "amq.direct",
            "direct",
            super::topology::PASSIVE,
            &Table::default(),
        )
    }
}
