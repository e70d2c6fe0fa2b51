//! AMQP 1.0 as a [`Protocol`](connection_driver::protocol::Protocol), without I/O.
//!
//! | AMQP 1.0 | For the broker |
//! |---|---|
//! | Session | A channel |
//! | Link from the client | Publishes, with a confirm for each unsettled transfer |
//! | Link to the client | A consumer whose grants follow the link's credit |
//! | Transaction | A commit of buffered publishes, and then the buffered settlements |
//!
//! Both ends use the client's numbers for a session and its links.

mod address;
mod connection;
mod context;
pub mod credit;
mod failure;
mod link;
mod management;
mod outcome;
mod session;
mod terminus;

use amq_protocol_types::FieldTable;
use client_api::status::SaslMechanism;
use connection_driver::protocol::Limits;
use connection_driver::websocket::Subprotocol;

pub use crate::connection::Connection;

/// The name of the protocol in listings.
pub const PROTOCOL: &str = "AMQP 1-0";

pub const SUBPROTOCOL: Subprotocol =
    Subprotocol { names: &["amqp"], is_required: true, allows_text: false };

/// Whether a client that sends `header` first speaks AMQP 1.0, with or without a security layer.
pub fn is_protocol_header(header: [u8; 8]) -> bool {
    matches!(header, [b'A', b'M', b'Q', b'P', 0 | 2 | 3, 1, 0, 0])
}

/// The settings of one connection.
#[derive(Debug, Clone)]
pub struct Config {
    pub limits: Limits,
    /// 0 means 65535.
    pub max_sessions: u16,
    /// The client may be silent for twice this many seconds; 0 means forever.
    pub heartbeat: u16,
    pub mechanisms: Vec<SaslMechanism>,
    /// For a client that names none.
    pub vhost: String,
    /// The properties of the server's `open`.
    pub properties: FieldTable,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            max_sessions: 2047,
            heartbeat: 60,
            mechanisms: vec![SaslMechanism::Plain],
            vhost: "/".to_owned(),
            properties: FieldTable::default(),
        }
    }
}
