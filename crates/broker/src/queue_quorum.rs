//! Quorum queues: queues that are replicated with Raft, with one group per queue.
//!
//! ```text
//!                 ┌──────────────── queue ─────────────────┐
//!  connections ─► │ client ── batches ──► replica ──► Raft │ ─► other members
//!  connections ◄─ │    ▲                     │ committed   │
//!                 │    └── responses ◄── state machine     │ ─► responses to other nodes
//!                 └────────────────────────────────────────┘
//! ```
//!
//! Every node has a `client` for the queue; only members have a `replica`. The leader batches the
//! commands of all nodes into log entries and executes the outputs of the state machine.
//!
//! [`queue::QuorumQueue`] connects both to the shard. The [`state_machine`] is deterministic and
//! applies only committed entries, so a publish is confirmed once a majority has stored it. Bodies
//! stay in the log, where the [`body_index`] locates them. Raft runs outside the shard: queues call
//! it through [`replica_host::ReplicaHost`] and receive its events through the [`raft_adapter`].

pub(crate) mod body_fetch;
pub(crate) mod body_index;
pub(crate) mod handle;
pub(crate) mod local_replicas;
pub(crate) mod queue;
pub(crate) mod raft_adapter;
pub(crate) mod refusals;
pub(crate) mod replica;
pub(crate) mod replica_host;
pub(crate) mod state_machine;

#[cfg(test)]
#[allow(
    clippy::cast_possible_truncation,
    clippy::duration_suboptimal_units,
    clippy::needless_pass_by_value,
    clippy::print_stdout,
    clippy::unused_async,
    reason = "the simulation uses small numbers and prints its progress"
)]
pub(crate) mod sim;
