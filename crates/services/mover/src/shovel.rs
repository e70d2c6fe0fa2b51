//! Shovels: long-running transfers from a queue or exchange to another, in this cluster or on
//! another broker.
//!
//! ```text
//!  supervisor ─ one task per shovel that this node owns
//!                 │
//!   source ── events ──► Link ── commands ──► destination
//!   (local or remote)  ◄─ acks ─┘ ▲─ confirms ─┘ (local or remote)
//! ```
//!
//! `link` is the state machine, `task` drives it, and the endpoints in `local` and `remote` speak
//! the protocol in `endpoint`. A shovel stores no messages: whatever is not confirmed is still
//! unacknowledged in the source. A stream does not redeliver, so `stream` tracks where to subscribe
//! again, and `checkpoint` saves that position in the metadata.

pub mod budget;
mod checkpoint;
mod endpoint;
mod exchange_queue;
mod link;
mod local;
mod ownership;
mod redelivery;
mod remote;
mod rewrite;
mod stream;
pub mod supervisor;
mod task;
