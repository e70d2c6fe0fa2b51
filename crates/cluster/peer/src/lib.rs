//! Authenticated and encrypted links between the nodes of a cluster.
//!
//! Carries opaque messages, requests and responses on numbered channels, and is independent of
//! Raft, AMQP and queues. Every node dials every other node, so a link consists of two connections.
//! A node sends messages and requests on its outbound connection and receives the responses there.
//! A link is *up* when both connections are established to the same process.
//!
//! ```text
//!   links          public API: send, request, peers
//!   ├── task       one per peer: owns both connections and drives the link
//!   │   ├── link        (pure)  dialing, pings and failure detection
//!   │   ├── connection          one socket: write coalescing and read buffering
//!   │   │   └── frame   (pure)  frame codec
//!   │   └── outbox              send queue and pending requests
//!   │       └── backlog (pure)  fair queuing on a congested link
//!   └── connector  accepts and dials
//!       ├── handshake   (pure)  mutual authentication with the shared secret
//!       └── tls                 encryption, with or without certificates
//! ```

pub mod links;

pub mod frame;
pub mod handler;
pub mod identity;
pub mod options;
pub mod outbox;
pub mod refusal;
pub mod responder;
pub mod secret;
pub mod shared;
pub mod tls;

mod backlog;
mod codec;
mod connection;
mod connector;
mod handshake;
mod link;
mod task;

#[cfg(test)]
#[path = "../../../../tests/golden/messages.rs"]
mod golden;
