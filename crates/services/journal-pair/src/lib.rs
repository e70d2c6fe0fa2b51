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

pub mod abandoned;
pub mod active;
mod backup_copy;
mod backup_session;
mod cluster_handle;
pub mod config;
pub mod dir;
pub mod driver;
mod initial_sync;
mod integrity;
pub mod io_progress;
pub mod lease_deadline;
pub mod listener;
mod lock_client;
pub mod loss_log;
mod merge;
mod ops;
pub mod registry;
pub mod replicated_journal;
pub mod stats;
pub mod storage;
pub mod supervisor;
pub mod transport;

#[cfg(test)]
mod fixture;

#[cfg(test)]
#[path = "../../../../tests/golden/messages.rs"]
mod golden;
