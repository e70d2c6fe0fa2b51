//! The AMQP 0.9.1 server: a sans-I/O connection state machine and its socket driver.
//!
//! [`session`] implements the protocol for one connection and exchanges the types of
//! [`client_api`] with the broker. [`server`] drives a session over a stream, and [`listener`]
//! accepts connections.

pub mod certificate;
mod channel;
pub mod config;
mod confirms;
mod consumers;
mod limiter;
mod linger;
pub mod listener;
mod memory;
mod outbox;
mod request_queue;
pub mod server;
pub mod session;
mod tls;
mod transaction;
mod unsettled;
