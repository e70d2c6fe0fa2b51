//! Serves the client connections of every protocol.
//!
//! ```text
//!  listener ─► PROXY header ─► TLS ─► WebSocket ─► driver ◄─► session ◄─► protocol
//!                                                    ▲
//!                                                    └─► broker (client-api)
//! ```
//!
//! A front end implements [`protocol::Protocol`]: it parses frames into requests and encodes replies
//! and events, without I/O. Everything that protects the node is here, so that no protocol has to
//! repeat it. [`session`] applies alarms and timeouts, and [`driver`] applies backpressure and the
//! memory budget. Logins, permissions and limits are checked by the broker, which sees the same
//! requests from every protocol.

pub mod certificate;
pub mod driver;
mod linger;
pub mod listener;
pub mod login;
mod memory;
pub mod outbox;
pub mod protocol;
mod read_ahead;
pub mod request_queue;
pub mod responses;
pub mod session;
pub mod timers;
mod tls;
pub mod websocket;
