//! Shorthands for `fe2o3-amqp`.

use std::net::SocketAddr;

use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::link::receiver::CreditMode;
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::messaging::{AmqpValue, Body, Message, MessageAnnotations, Outcome, Source};
use fe2o3_amqp::types::primitives::Value;
use fe2o3_amqp::{Connection, Delivery, Receiver, Sender, Session};

pub type Received = Delivery<Body<Value>>;

/// A connection with one session.
pub struct Client {
    pub session: SessionHandle<()>,
    _connection: ConnectionHandle<()>,
    links: u32,
}

impl Client {
    pub async fn connect(address: SocketAddr) -> Self {
        let url = format!("amqp://guest:guest@{address}");
        let mut connection = Connection::open("test", &*url).await.expect("connect");
        let session = Session::begin(&mut connection).await.expect("begin a session");
        Self { session, _connection: connection, links: 0 }
    }

    fn link_name(&mut self) -> String {
        self.links += 1;
        format!("link-{}", self.links)
    }

    pub async fn sender(&mut self, address: &str) -> Sender {
        let name = self.link_name();
        Sender::attach(&mut self.session, name, address).await.expect("attach")
    }

    pub async fn receiver(&mut self, source: impl Into<Source>, credit: u32) -> Receiver {
        let builder = Receiver::builder().name(self.link_name()).source(source);
        let attach = builder.credit_mode(CreditMode::Manual).attach(&mut self.session);
        let mut receiver = attach.await.expect("attach");
        receiver.set_credit(credit).await.expect("grant credit");
        receiver
    }

    pub async fn send(&mut self, address: &str, message: Message<Body<Value>>) -> Outcome {
        self.sender(address).await.send(message).await.expect("send")
    }
}

pub fn text(body: &str) -> Message<Body<Value>> {
    Message::builder().body(Body::Value(AmqpValue(body.into()))).build()
}

pub fn scheduled(body: &str, delay_ms: i64) -> Message<Body<Value>> {
    let annotations = MessageAnnotations::builder().insert("x-opt-delivery-delay", delay_ms);
    Message { message_annotations: Some(annotations.build()), ..text(body) }
}

pub fn text_of(delivery: &Received) -> &str {
    let Body::Value(AmqpValue(Value::String(text))) = delivery.body() else {
        panic!("{:?} is no text", delivery.body())
    };
    text
}

/// Receives and accepts `count` messages.
pub async fn take(receiver: &mut Receiver, count: usize) -> Vec<String> {
    let mut bodies = Vec::new();
    for _ in 0..count {
        let delivery: Received = receiver.recv().await.expect("receive");
        receiver.accept(&delivery).await.expect("accept");
        bodies.push(text_of(&delivery).to_owned());
    }
    bodies
}
