//! The STOMP 1.0, 1.1 and 1.2 front end: a connection state machine without I/O.
//!
//! Destinations, headers and queue names are those of RabbitMQ's STOMP plugin. The session turns
//! frames into the requests of [`client_api`], so the broker checks the same permissions as for AMQP.

mod destination;
mod frame;
mod headers;
mod session;

use connection_driver::login::ImplicitLogin;
use connection_driver::protocol::Limits;
use connection_driver::websocket::Subprotocol;
pub use session::Session;

/// STOMP over WebSocket.
pub const SUBPROTOCOL: Subprotocol = Subprotocol {
    names: &["v12.stomp", "v11.stomp", "v10.stomp"],
    is_required: false,
    allows_text: true,
};

/// The settings of one connection.
#[derive(Debug, Clone)]
pub struct Config {
    pub limits: Limits,
    pub implicit_login: ImplicitLogin,
    /// The virtual host of a client that sends no `host` header. Default `/`.
    pub vhost: String,
    /// The exchange of `/topic/` destinations. Default `amq.topic`.
    pub topic_exchange: String,
    /// Whether a `NACK` without a `requeue` header requeues. Default `true`.
    pub nack_requeue: bool,
    /// The `server` header of `CONNECTED`.
    pub server: String,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            implicit_login: ImplicitLogin::Disabled,
            vhost: "/".to_owned(),
            topic_exchange: "amq.topic".to_owned(),
            nack_requeue: true,
            server: "Leveret".to_owned(),
        }
    }
}
