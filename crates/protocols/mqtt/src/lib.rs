//! The MQTT 3.1, 3.1.1 and 5 front end: a connection state machine without I/O.
//!
//! As in RabbitMQ, messages are routed by a topic exchange, a subscription is a binding, and a
//! session has one queue. [`model::mqtt`] defines the names.

mod history;
mod message;
mod packet;
mod session;
mod subscription;
mod window;

use client_api::mqtt::SessionExpiry;
use connection_driver::login::ImplicitLogin;
use connection_driver::protocol::Limits;
use connection_driver::websocket::Subprotocol;
pub use session::Session;

/// MQTT over WebSocket.
pub const SUBPROTOCOL: Subprotocol =
    Subprotocol { names: &["mqtt", "mqttv3.1"], is_required: true, allows_text: false };

/// The settings of one connection.
#[derive(Debug, Clone)]
pub struct Config {
    pub limits: Limits,
    pub implicit_login: ImplicitLogin,
    /// The virtual host, unless the user name has one. Default `/`.
    pub vhost: String,
    /// Whether a user name may have the form `VHOST:USER`. Default `true`.
    pub vhost_in_user_name: bool,
    /// The topic exchange. Default `amq.topic`.
    pub exchange: String,
    /// Whether a session that outlives its connection gets quorum queues. `None` leaves the type to the
    /// broker. Default `Some(false)`.
    pub uses_quorum_queues: Option<bool>,
    /// Default: one day.
    pub max_session_expiry: SessionExpiry,
    /// Maximum number of unacknowledged deliveries, at most 16,000. Default 10.
    pub prefetch: u16,
    /// Whether a refused permission closes the connection. Default `true`.
    pub disconnect_on_unauthorized: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            implicit_login: ImplicitLogin::Disabled,
            vhost: "/".to_owned(),
            vhost_in_user_name: true,
            exchange: "amq.topic".to_owned(),
            uses_quorum_queues: Some(false),
            max_session_expiry: SessionExpiry(86_400),
            prefetch: 10,
            disconnect_on_unauthorized: true,
        }
    }
}

#[cfg(test)]
#[path = "../../../../tests/golden/messages.rs"]
mod golden;
