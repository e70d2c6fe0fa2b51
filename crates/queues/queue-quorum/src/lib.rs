//! The queue types that are replicated with Raft, with one group per queue: quorum queues, classic
//! queues with copies, streams, the delay queues of delayed exchanges and the stores of retained MQTT
//! messages.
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
//! stay in the log, where the body index locates them. Raft runs outside the shard: queues call
//! it through [`replica_host::ReplicaHost`] and receive its events through the inbox.
//!
//! The types differ in the store that the state machine holds, and [`stream`] adds the readers of
//! a stream.

pub mod body_fetch;
mod body_index;
pub mod conversion;
mod entry_span;
pub mod handle;
mod key_quota;
pub mod local_replicas;
pub mod queue;
mod raft_adapter;
mod refusals;
pub mod replica;
pub mod replica_host;
pub mod restore;
mod salvage;
pub mod state_machine;
pub mod stream;

#[cfg(test)]
#[path = "../../../../tests/golden/messages.rs"]
mod golden;
