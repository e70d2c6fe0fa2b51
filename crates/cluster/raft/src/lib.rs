//! Hosts the Raft groups of a node.
//!
//! Each group is replicated by openraft and stores its log as one keyspace in the node's shared
//! journal. Committed entries are applied to an [`api::StateMachine`], and other nodes are reached
//! through an [`api::Transport`]. Proposals are opaque to this crate. Typical use:
//!
//! ```text
//! // The journal listener calls advance(lsn) and fail(error).
//! let watermark = Arc::new(Watermark::default());
//! // During journal recovery, collect the records of each group by keyspace:
//! recovered.entry(keyspace).or_insert_with(|| RecoveredLog::new(highest_position))
//!          .add_record(seq, header, bytes);
//! let host = Host::new(Options::new(local_id), journal, watermark, transport);
//! // The link handler calls on_up, on_down, on_messages and on_request.
//!
//! // On each member; `bootstrap` lists the initial members.
//! let recovered = recovered.with_bootstrap(bootstrap);
//! // With `Supervised`, the host detects a lost leader from node links, not Raft heartbeats.
//! host.start(group, FailureDetection::Supervised, state_machine, recovered).await?;
//! // The state machine receives on_open, install_snapshot (if any), apply, on_role_change, ...
//! // On the leader; the outcome is reported through apply or on_role_change.
//! host.propose(group, payload)?;
//! ```
//!
//! Each proposal is one log entry. Replication rounds dominate the cost, so callers should keep one
//! or two entries in flight and batch everything else into the next entry.

#![allow(
    clippy::zero_sized_map_values,
    reason = "openraft takes nodes as a map, and ours have no data besides their ID"
)]

// Public API.
pub mod api;
pub mod change;
pub mod damage;
pub mod group;
pub mod host;
pub mod records;
pub mod status;

// Log storage in the node's journal.
pub mod bootstrap;
mod cache_budget;
mod force_shrink;
mod group_log;
pub mod offline;
mod record;
pub mod recovered;
pub mod restore;
pub mod salvage;
mod snapshot;
pub mod watermark;

// openraft integration.
mod async_runtime;
mod config;
mod state_machine_adapter;
mod state_machine_handle;
mod types;

// Leader election and background maintenance.
mod leadership;
mod log_budget;
mod maintenance;
mod supervisor;
mod vote_guard;

// Hibernation of idle groups.
pub mod hibernation;

// Communication between hosts.
mod append_budget;
pub mod codec;
mod inbox;
mod links;
mod network;
mod rpc;
mod session;
mod snapshot_transfer;

#[cfg(test)]
mod tests;

#[cfg(test)]
#[path = "../../../../tests/golden/messages.rs"]
mod golden;
