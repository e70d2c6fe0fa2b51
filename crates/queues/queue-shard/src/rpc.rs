//! Queue RPC: the protocol by which a node uses a queue that another node leads or hosts.
//!
//! ```text
//!  QueueCommand ─► QueueProxy ─► QueueClient ── numbered batches ──► leader
//!       confirms, replies, deliveries ◄─┴─────── QueueResponse ◄───────┘
//! ```
//!
//! The leader is the Raft leader of a quorum queue, the home node of a classic queue or the active
//! node of a journal pair. Commands are numbered per node boot and resent until acknowledged; the
//! leader deduplicates them. A local classic queue takes the same commands and gives the same
//! replies, without this protocol.
//!
//! This module contains the wire format ([`command`], [`response`]) and the sending side ([`proxy`],
//! [`client`]). A queue type supplies leader tracking by implementing [`queues::RpcQueue`], and
//! the node supplies the links by implementing [`transport::QueueTransport`].

pub mod client;
pub mod command;
mod local_consumer;
pub mod proxy;
pub mod queues;
pub mod reply_to;
pub mod response;
mod stall;
pub mod stream;
pub mod transport;
pub mod version;

#[cfg(test)]
#[path = "../../../../tests/golden/messages.rs"]
mod golden;
