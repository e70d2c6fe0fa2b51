//! A minimal frame-level AMQP client.

use amq_protocol::protocol::{AMQPClass, basic, channel, confirm, connection};
use amqp_codec::frame::{self, Frame, FrameKind};
use amqp_codec::method;
use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub(crate) struct Client<S> {
    pub(crate) stream: S,
    input: BytesMut,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    /// Performs the handshake and opens channel 1.
    pub(crate) async fn open(stream: S, mechanism: &str) -> Self {
        Self::open_vhost(stream, mechanism, "").await
    }

    pub(crate) async fn open_vhost(stream: S, mechanism: &str, vhost: &str) -> Self {
        let mut client = Self { stream, input: BytesMut::new() };
        client.stream.write_all(b"AMQP\x00\x00\x09\x01").await.unwrap();
        client.next_method().await;
        let start_ok = connection::StartOk {
            mechanism: mechanism.into(),
            response: "\0u\0p".into(),
            ..connection::StartOk::default()
        };
        client.send(0, connection::AMQPMethod::StartOk(start_ok)).await;
        client.next_method().await;
        let tune_ok = connection::TuneOk { channel_max: 10, frame_max: 131_072, heartbeat: 10 };
        client.send(0, connection::AMQPMethod::TuneOk(tune_ok)).await;
        let open = connection::Open { virtual_host: vhost.into() };
        client.send(0, connection::AMQPMethod::Open(open)).await;
        client.next_method().await;
        client.call(AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {}))).await;
        client
    }

    async fn send(&mut self, channel: u16, method: connection::AMQPMethod) {
        let mut bytes = BytesMut::new();
        method::write_method(&mut bytes, channel, &AMQPClass::Connection(method));
        self.stream.write_all(&bytes).await.unwrap();
    }

    pub(crate) async fn cast(&mut self, class: AMQPClass) {
        let mut bytes = BytesMut::new();
        method::write_method(&mut bytes, 1, &class);
        self.stream.write_all(&bytes).await.unwrap();
    }

    pub(crate) async fn call(&mut self, class: AMQPClass) -> AMQPClass {
        self.cast(class).await;
        self.next_method().await
    }

    pub(crate) async fn consume(&mut self) {
        let consume = basic::Consume {
            queue: "q".into(),
            consumer_tag: "c".into(),
            ..basic::Consume::default()
        };
        self.call(AMQPClass::Basic(basic::AMQPMethod::Consume(consume))).await;
    }

    pub(crate) async fn enable_confirms(&mut self) {
        let select = confirm::Select { nowait: false };
        self.call(AMQPClass::Confirm(confirm::AMQPMethod::Select(select))).await;
    }

    pub(crate) async fn publish(&mut self, size: usize) {
        let mut bytes = BytesMut::new();
        let body = vec![7; size];
        amqp_codec::publish::write(&mut bytes, 1, "", "q", false, &[0, 0], &body, 131_072);
        self.stream.write_all(&bytes).await.unwrap();
    }

    pub(crate) async fn ack(&mut self, tag: u64, multiple: bool) {
        let mut bytes = BytesMut::new();
        let ack = amqp_codec::ack::Settlement::Ack { delivery_tag: tag, multiple };
        amqp_codec::ack::write(&mut bytes, 1, ack);
        self.stream.write_all(&bytes).await.unwrap();
    }

    /// Sends `connection.close` and waits for `close-ok`, leaving the socket open.
    pub(crate) async fn close_session(&mut self) {
        self.send(0, connection::AMQPMethod::Close(connection::Close::default())).await;
        assert!(matches!(
            self.next_method().await,
            AMQPClass::Connection(connection::AMQPMethod::CloseOk(_))
        ));
    }

    pub(crate) async fn close(&mut self) {
        self.close_session().await;
        self.stream.shutdown().await.unwrap();
        assert_eq!(self.next_frame().await, None);
    }

    /// Returns `None` at the end of the stream.
    pub(crate) async fn next_frame(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = frame::decode(&mut self.input, 0).expect("invalid frame") {
                return Some(frame);
            }
            if self.stream.read_buf(&mut self.input).await.unwrap() == 0 {
                assert!(self.input.is_empty(), "stream ended with a partial frame");
                return None;
            }
        }
    }

    /// Skips heartbeats and content frames.
    pub(crate) async fn next_method(&mut self) -> AMQPClass {
        loop {
            let frame = self.next_frame().await.expect("connection closed unexpectedly");
            if frame.kind == FrameKind::Method {
                return method::parse(&frame.payload).expect("invalid method");
            }
        }
    }
}
