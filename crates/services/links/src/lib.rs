//! Links: long-running transfers from a queue or exchange to another, in this cluster or on another
//! broker. Shovels and federation differ only in how they are defined and set up.
//!
//! ```text
//!  supervisor ─ one task per link that this node owns
//!                 │
//!   source ── events ──► Link ── commands ──► destination
//!   (local or remote)  ◄─ acks ─┘ ▲─ confirms ─┘ (local or remote)
//! ```
//!
//! `job` says what must run, and `ownership` on which node. `link` is the state machine, `task` drives
//! it, and the endpoints in `local` and `remote` speak the protocol in `endpoint`. A link stores no
//! messages: whatever is not confirmed is still unacknowledged in the source. A stream does not
//! redeliver, so `stream` tracks where to subscribe again, and `checkpoint` saves that position in the
//! metadata.

pub mod budget;
mod checkpoint;
mod context;
mod control;
mod endpoint;
mod exchange_queue;
mod federation;
mod job;
mod link;
mod local;
mod ownership;
mod redelivery;
mod remote;
mod rewrite;
pub mod static_shovel;
mod stream;
pub mod supervisor;
mod task;

use futures_util::future::BoxFuture;
use metadata::state::State;
use model::id::QueueId;

/// The services of a node that links use, besides its gateway.
pub trait LinkHost: Send + Sync {
    fn cluster_name(&self, state: &State) -> String;

    /// Whether the name was set, and does not follow from that of a node.
    fn has_cluster_name(&self, state: &State) -> bool;

    /// Returns whether a queue wants messages, once that differs from `known` or after a few seconds.
    /// `None` if no node serves the queue.
    fn demand(&self, queue: QueueId, known: Option<bool>) -> BoxFuture<'_, Option<bool>>;
}
