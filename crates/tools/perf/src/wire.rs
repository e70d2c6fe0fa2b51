//! The operations that publishers and consumers need of a protocol.

mod amqp;
mod amqp10;

use amqp_codec::ack::Settlement;
use anyhow::Result;

pub(crate) use self::amqp::{AmqpReceiver, AmqpSender};
pub(crate) use self::amqp10::{Amqp10Receiver, Amqp10Sender};

/// The properties of `--properties`, which are as long as those of a typical application.
const MESSAGE_ID: &str = "3f2b8c1e-7d4a-4b6f-9e0c-5a1d2c3b4e5f";
const CORRELATION_ID: &str = "order-2027-000004711";
const CONTENT_TYPE: &str = "application/json";
const TIMESTAMP: u64 = 1_800_000_000;
const HEADERS: [(&str, &str); 3] = [
    ("tenant", "customer-1042"),
    ("event", "order.created"),
    ("traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"),
];

/// An event that a broker sends to a publisher.
#[derive(Debug)]
pub(crate) enum Notice {
    /// Delivery tags count from 1.
    Confirm(Settlement),
    Returned,
    /// The reason, or `None` once the publisher may continue.
    Blocked(Option<String>),
}

pub(crate) trait Sender {
    async fn drive_io(&mut self) -> Result<()>;

    fn next_notice(&mut self) -> Result<Option<Notice>>;

    /// How many messages the broker accepts now.
    fn quota(&self) -> u64;

    /// Appends a message, with its send time and its ID if the body has room.
    fn send(&mut self, sent_at: u64, id: u64);

    /// The bytes that have not been written, and the size of one message.
    fn backlog(&self) -> (usize, usize);

    fn server_version(&self) -> &str;

    async fn close(self) -> Result<()>;
}

pub(crate) trait Receiver {
    async fn drive_io(&mut self) -> Result<()>;

    /// Returns whether the next complete delivery is a redelivery, and puts the stamp of its body in
    /// `prefix`. Acknowledges earlier deliveries as the options say.
    fn next_delivery(&mut self, prefix: &mut Vec<u8>) -> Result<Option<bool>>;

    fn is_subscribed(&self) -> bool;

    /// Acknowledges the remaining deliveries, and disconnects.
    async fn close(self) -> Result<()>;
}
