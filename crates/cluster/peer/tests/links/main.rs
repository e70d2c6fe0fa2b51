//! Link tests over loopback sockets.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod delivery;
mod encryption;
mod failure_detection;
mod node;
mod proxy;
mod tls;
