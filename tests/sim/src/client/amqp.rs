//! An AMQP connection with one channel. Callers apply their own timeouts.

use amq_protocol::frame::{AMQPContentHeader, AMQPFrame, WriteContext, gen_frame, parse_frame};
use amq_protocol::protocol::{
    AMQPClass, BasicProperties, basic, channel, confirm, connection, queue, tx,
};
use amq_protocol::types::FieldTable;
use anyhow::{Result, bail, ensure};
use bytes::BytesMut;
use runtime::net::TcpStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::network::address;

const FRAME_MAX: u32 = 128 << 10;
/// The size of a frame without its payload.
const FRAME_OVERHEAD: usize = 8;

/// Builds a method, with defaults for the fields that are not given.
macro_rules! method {
    ($class:ident, $module:ident::$name:ident $(, $field:ident: $value:expr)*) => {{
        #[allow(clippy::needless_update, reason = "only some uses set every field")]
        let method = $module::$name { $($field: $value,)* ..Default::default() };
        AMQPClass::$class($module::AMQPMethod::$name(method))
    }};
}

pub(crate) struct Client {
    stream: TcpStream,
    input: BytesMut,
}

pub(crate) struct Delivery {
    pub(crate) tag: u64,
    pub(crate) redelivered: bool,
    pub(crate) headers: FieldTable,
    pub(crate) body: Vec<u8>,
}

/// A `basic.ack` or `basic.nack` from the broker.
pub(crate) struct Confirm {
    pub(crate) tags: std::ops::RangeInclusive<u64>,
    pub(crate) is_ack: bool,
}

/// The broker's response to a publish or commit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// `basic.ack` or `tx.commit-ok`.
    Accepted,
    /// `connection.blocked`, with its reason.
    Blocked(String),
    Unblocked,
}

impl Client {
    /// Logs in with the user name as the password, and opens the channel.
    pub(crate) async fn connect(node: usize, user: &str) -> Result<Self> {
        Self::connect_with(node, user, FieldTable::default()).await
    }

    /// Like [`Self::connect`], for a client that is told when the broker cancels its consumer.
    pub(crate) async fn connect_with_cancel_notify(node: usize, user: &str) -> Result<Self> {
        Self::connect_with_capability(node, user, "consumer_cancel_notify").await
    }

    /// Connects as `guest`, for a client that is told when it is blocked; see [`Self::next_answer`].
    pub(crate) async fn connect_with_blocked_notify(node: usize) -> Result<Self> {
        Self::connect_with_capability(node, "guest", "connection.blocked").await
    }

    async fn connect_with_capability(node: usize, user: &str, name: &str) -> Result<Self> {
        let (mut capabilities, mut properties) = (FieldTable::default(), FieldTable::default());
        capabilities.insert(name.into(), true.into());
        properties.insert("capabilities".into(), capabilities.into());
        Self::connect_with(node, user, properties).await
    }

    async fn connect_with(node: usize, user: &str, properties: FieldTable) -> Result<Self> {
        let stream = TcpStream::connect(&address(node, super::AMQP_PORT).to_string()).await?;
        let mut client = Self { stream, input: BytesMut::new() };
        client.stream.write_all(b"AMQP\0\0\x09\x01").await?;
        client.receive().await?;
        let response = format!("\0{user}\0{user}").into();
        client.call(method!(Connection, connection::StartOk, mechanism: "PLAIN".into(), response: response, client_properties: properties)).await?;
        client
            .send(method!(Connection, connection::TuneOk, channel_max: 1, frame_max: FRAME_MAX))
            .await?;
        client.call(method!(Connection, connection::Open, virtual_host: "/".into())).await?;
        client.call(method!(Channel, channel::Open)).await?;
        Ok(client)
    }

    pub(crate) async fn close_channel(&mut self) -> Result<()> {
        self.send(method!(Channel, channel::Close, reply_code: 200)).await
    }

    pub(crate) async fn select_confirms(&mut self) -> Result<()> {
        self.call(method!(Confirm, confirm::Select)).await
    }

    pub(crate) async fn select_transactions(&mut self) -> Result<()> {
        self.call(method!(Tx, tx::Select)).await
    }

    pub(crate) async fn commit(&mut self) -> Result<()> {
        self.call(method!(Tx, tx::Commit)).await
    }

    /// Like [`Self::commit`], without waiting for the answer.
    pub(crate) async fn send_commit(&mut self) -> Result<()> {
        self.send(method!(Tx, tx::Commit)).await
    }

    pub(crate) async fn roll_back(&mut self) -> Result<()> {
        self.call(method!(Tx, tx::Rollback)).await
    }

    pub(crate) async fn declare_exclusive(&mut self, name: &str) -> Result<()> {
        self.call(method!(Queue, queue::Declare, queue: name.into(), exclusive: true)).await
    }

    /// Declares a queue passively, and returns the number of its ready messages.
    pub(crate) async fn count(&mut self, name: &str) -> Result<u32> {
        self.send(method!(Queue, queue::Declare, queue: name.into(), passive: true)).await?;
        match self.receive().await? {
            AMQPClass::Queue(queue::AMQPMethod::DeclareOk(ok)) => Ok(ok.message_count),
            other => panic!("expected queue.declare-ok, got {other:?}"),
        }
    }

    /// Fetches a message with automatic acknowledgement. Returns `None` if the queue is empty.
    pub(crate) async fn take(&mut self, name: &str) -> Result<Option<Delivery>> {
        self.get(name, true).await
    }

    pub(crate) async fn get(&mut self, name: &str, no_ack: bool) -> Result<Option<Delivery>> {
        self.send(method!(Basic, basic::Get, queue: name.into(), no_ack: no_ack)).await?;
        let AMQPClass::Basic(basic::AMQPMethod::GetOk(ok)) = self.receive().await? else {
            return Ok(None);
        };
        self.read_content(ok.delivery_tag, ok.redelivered).await.map(Some)
    }

    pub(crate) async fn bind(&mut self, name: &str, exchange: &str) -> Result<()> {
        self.call(method!(Queue, queue::Bind, queue: name.into(), exchange: exchange.into())).await
    }

    pub(crate) async fn delete_queue(&mut self, name: &str) -> Result<()> {
        self.call(method!(Queue, queue::Delete, queue: name.into())).await
    }

    /// Publishes a persistent, mandatory message.
    pub(crate) async fn publish(&mut self, exchange: &str, key: &str, body: Vec<u8>) -> Result<()> {
        self.publish_with(exchange, key, body, BasicProperties::default()).await
    }

    /// Like [`Self::publish`], with further properties.
    pub(crate) async fn publish_with(
        &mut self,
        exchange: &str,
        key: &str,
        body: Vec<u8>,
        properties: BasicProperties,
    ) -> Result<()> {
        let publish = method!(Basic, basic::Publish, exchange: exchange.into(), routing_key: key.into(), mandatory: true);
        self.send_message(publish, &body, properties.with_delivery_mode(2)).await
    }

    /// Like [`Self::publish`], but not mandatory.
    pub(crate) async fn publish_without_return(
        &mut self,
        exchange: &str,
        key: &str,
        body: Vec<u8>,
    ) -> Result<()> {
        self.publish_plainly(exchange, key, body, BasicProperties::default().with_delivery_mode(2))
            .await
    }

    /// Publishes a message that is not mandatory, with exactly these properties.
    pub(crate) async fn publish_plainly(
        &mut self,
        exchange: &str,
        key: &str,
        body: Vec<u8>,
        properties: BasicProperties,
    ) -> Result<()> {
        let publish =
            method!(Basic, basic::Publish, exchange: exchange.into(), routing_key: key.into());
        self.send_message(publish, &body, properties).await
    }

    async fn send_message(
        &mut self,
        publish: AMQPClass,
        body: &[u8],
        properties: BasicProperties,
    ) -> Result<()> {
        let header = AMQPContentHeader { class_id: 60, body_size: body.len() as u64, properties };
        let mut frames = vec![AMQPFrame::Method(1, publish), AMQPFrame::Header(1, header)];
        let chunks = body.chunks(FRAME_MAX as usize - FRAME_OVERHEAD);
        frames.extend(chunks.map(|chunk| AMQPFrame::Body(1, chunk.to_vec())));
        self.write(&frames).await
    }

    pub(crate) async fn next_confirm(&mut self) -> Result<Confirm> {
        let (tag, multiple, is_ack) = match self.receive().await? {
            AMQPClass::Basic(basic::AMQPMethod::Ack(ack)) => (ack.delivery_tag, ack.multiple, true),
            AMQPClass::Basic(basic::AMQPMethod::Nack(nack)) => {
                (nack.delivery_tag, nack.multiple, false)
            }
            other => panic!("expected a confirm, got {other:?}"),
        };
        Ok(Confirm { tags: if multiple { 0..=tag } else { tag..=tag }, is_ack })
    }

    /// For a client with one publish or commit in flight. Fails on a nack.
    pub(crate) async fn next_answer(&mut self) -> Result<Answer> {
        Ok(match self.receive().await? {
            AMQPClass::Basic(basic::AMQPMethod::Ack(_))
            | AMQPClass::Tx(tx::AMQPMethod::CommitOk(_)) => Answer::Accepted,
            AMQPClass::Basic(basic::AMQPMethod::Nack(_)) => bail!("a publish was nacked"),
            AMQPClass::Connection(connection::AMQPMethod::Blocked(blocked)) => {
                Answer::Blocked(blocked.reason.to_string())
            }
            AMQPClass::Connection(connection::AMQPMethod::Unblocked(_)) => Answer::Unblocked,
            other => panic!("expected the answer to a publish, got {other:?}"),
        })
    }

    pub(crate) async fn consume(&mut self, queue: &str, prefetch: u16) -> Result<()> {
        self.consume_with(queue, prefetch, "", FieldTable::default()).await
    }

    /// Like [`Self::consume`], with a consumer tag and arguments.
    pub(crate) async fn consume_with(
        &mut self,
        queue: &str,
        prefetch: u16,
        tag: &str,
        arguments: FieldTable,
    ) -> Result<()> {
        self.call(method!(Basic, basic::Qos, prefetch_count: prefetch)).await?;
        let consume = method!(Basic, basic::Consume, queue: queue.into(), consumer_tag: tag.into(), arguments: arguments);
        self.call(consume).await
    }

    /// Subscribes with automatic acknowledgement.
    pub(crate) async fn consume_without_acks(&mut self, queue: &str, tag: &str) -> Result<()> {
        self.call(method!(Basic, basic::Consume, queue: queue.into(), consumer_tag: tag.into(), no_ack: true)).await
    }

    /// Cancels a consumer, whose deliveries end with [`Self::next_delivery_until_cancelled`].
    pub(crate) async fn send_cancel(&mut self, tag: &str) -> Result<()> {
        self.send(method!(Basic, basic::Cancel, consumer_tag: tag.into())).await
    }

    pub(crate) async fn next_delivery(&mut self) -> Result<Delivery> {
        Ok(self.next_delivery_until_cancelled().await?.expect("a delivery instead of cancel-ok"))
    }

    /// Returns `None` for `basic.cancel-ok`.
    pub(crate) async fn next_delivery_until_cancelled(&mut self) -> Result<Option<Delivery>> {
        match self.receive().await? {
            AMQPClass::Basic(basic::AMQPMethod::Deliver(deliver)) => {
                self.read_content(deliver.delivery_tag, deliver.redelivered).await.map(Some)
            }
            AMQPClass::Basic(basic::AMQPMethod::CancelOk(_)) => Ok(None),
            other => panic!("expected a delivery, got {other:?}"),
        }
    }

    async fn read_content(&mut self, tag: u64, redelivered: bool) -> Result<Delivery> {
        let AMQPFrame::Header(_, header) = self.read().await? else {
            panic!("a delivery has no header")
        };
        let mut body = Vec::<u8>::new();
        while (body.len() as u64) < header.body_size {
            let AMQPFrame::Body(_, chunk) = self.read().await? else {
                panic!("a delivery has an incomplete body")
            };
            body.extend_from_slice(&chunk);
        }
        let headers = header.properties.headers().clone().unwrap_or_default();
        Ok(Delivery { tag, redelivered, headers, body })
    }

    pub(crate) async fn ack(&mut self, tag: u64) -> Result<()> {
        self.send(method!(Basic, basic::Ack, delivery_tag: tag)).await
    }

    pub(crate) async fn reject(&mut self, tag: u64, requeue: bool) -> Result<()> {
        self.send(method!(Basic, basic::Reject, delivery_tag: tag, requeue: requeue)).await
    }

    async fn call(&mut self, method: AMQPClass) -> Result<()> {
        self.send(method).await?;
        self.receive().await.map(drop)
    }

    async fn send(&mut self, method: AMQPClass) -> Result<()> {
        let channel = u16::from(!matches!(method, AMQPClass::Connection(_)));
        self.write(&[AMQPFrame::Method(channel, method)]).await
    }

    /// Returns the next method. Fails on a close, a cancel or a returned message.
    async fn receive(&mut self) -> Result<AMQPClass> {
        let AMQPFrame::Method(_, method) = self.read().await? else { panic!("expected a method") };
        match method {
            AMQPClass::Connection(connection::AMQPMethod::Close(close)) => bail!(close.reply_text),
            AMQPClass::Channel(channel::AMQPMethod::Close(close)) => bail!(close.reply_text),
            AMQPClass::Basic(basic::AMQPMethod::Return(returned)) => bail!(returned.reply_text),
            AMQPClass::Basic(basic::AMQPMethod::Cancel(_)) => bail!("the consumer was cancelled"),
            method => Ok(method),
        }
    }

    async fn write(&mut self, frames: &[AMQPFrame]) -> Result<()> {
        let encode = |out, frame| gen_frame(frame)(out).expect("the frame is valid");
        let out = frames.iter().fold(WriteContext::from(Vec::new()), encode);
        Ok(self.stream.write_all(&out.write).await?)
    }

    async fn read(&mut self) -> Result<AMQPFrame> {
        loop {
            if let [_, _, _, a, b, c, d, ..] = *self.input
                && let length = u32::from_be_bytes([a, b, c, d]) as usize + FRAME_OVERHEAD
                && length <= self.input.len()
            {
                match parse_frame(&*self.input.split_to(length)).expect("a valid frame").1 {
                    AMQPFrame::Heartbeat => continue,
                    frame => return Ok(frame),
                }
            }
            self.input.reserve(4096);
            ensure!(self.stream.read_buf(&mut self.input).await? > 0, "the connection was closed");
        }
    }
}
