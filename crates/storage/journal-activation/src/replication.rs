//! The protocol that replicates a journal to its backup, as state machines without I/O.
//!
//! ```text
//!   active node                                        backup
//!   Sender   ──── numbered requests, in order ─────►   Receiver
//!     │           sync chunks, new batches,              │  stores requests and
//!     │           sync done, stopping, switched over     │  acknowledges them once durable
//!     │      ◄─── cumulative acks, in sync ──────────    │
//!   ConfirmTracker                                     activation state machine
//!     confirms what is durable locally and, if the gate requires it, on the backup
//! ```
//!
//! Neither side reads a clock or a socket: callers pass in the time, and [`wire`] encodes the
//! messages. [`crate::machine`] decides which node may serve and when the activation
//! sequence is incremented. This module reports replication progress to it.

pub mod message;
pub mod wire;

pub mod confirms;
pub mod receiver;
pub mod sender;

#[cfg(test)]
#[path = "../../../../tests/golden/messages.rs"]
mod golden;
