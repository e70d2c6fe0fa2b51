//! The AMQP 0.9.1 front end: a connection state machine without I/O.
//!
//! [`session`] implements the protocol for one connection and exchanges the types of
//! [`client_api`] with the broker. [`connection_driver`] runs it over a socket.

mod channel;
pub mod config;
mod confirms;
mod consumers;
mod frames;
mod limiter;
pub mod session;
mod transaction;
mod unsettled;
