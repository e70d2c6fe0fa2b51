//! Named journals on this node: runs the activation state machine and replication for each.
//!
//! ```text
//!  supervisor ─ one driver per journal assigned to this node
//!    driver ── state machine ──► lock and register   (lock_client, via the metadata group)
//!      │                    ├──► state file, copies  (dir)
//!      │                    ├──► active node: a dedicated shard on a ReplicatedJournal
//!      │                    │      submit ─► local journal ─┐
//!      │                    │             └► backup ────────┴► confirms
//!      │                    └──► backup: stores and acknowledges requests (backup_session)
//!      └─ messages to and from the other node of the pair (transport)
//!
//!  queue of a journal, on every node:  regular shard ─ commands ──► journal's shard on the active node
//!                                                   ◄─ responses ─┘
//! ```
//!
//! Every node, including the active node, reaches a journal's queues through queue commands and
//! responses, like a classic queue with a remote home node. A command is confirmed once the
//! replicated journal reports it durable. After a failover or switchover, unconfirmed commands are
//! resent to the new active node.

pub(crate) mod abandoned;
pub(crate) mod active;
pub(crate) mod backup_session;
pub(crate) mod cluster_handle;
pub(crate) mod config;
pub(crate) mod dir;
pub(crate) mod driver;
pub(crate) mod initial_sync;
mod integrity;
pub(crate) mod io_progress;
pub(crate) mod lease_deadline;
pub(crate) mod listener;
pub(crate) mod lock_client;
pub(crate) mod loss_log;
pub(crate) mod observer;
pub(crate) mod ops;
pub(crate) mod registry;
pub(crate) mod replicated_journal;
mod stats;
pub(crate) mod storage;
pub(crate) mod supervisor;
pub(crate) mod transport;

#[cfg(test)]
mod fixture;
#[cfg(test)]
#[allow(
    clippy::cast_possible_truncation,
    clippy::duration_suboptimal_units,
    clippy::needless_pass_by_value,
    clippy::print_stdout,
    reason = "the simulation uses small numbers and prints a trace"
)]
pub(crate) mod sim;
