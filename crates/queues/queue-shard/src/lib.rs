//! Queue shards: the tasks that run a node's queues, and the parts common to all queue types.
//!
//! ```text
//!  inbox ─► commands in order ─► deadlines ─► one journal write ─► due confirms ─► outboxes
//! ```
//!
//! The shard processes everything in its inbox as one batch, so that under load many messages share
//! the fixed costs: a lock, a wake-up, a journal write and one mailbox post per connection.
//! Processing never blocks and yields after a few thousand commands, because client connections and
//! peer links run on the same threads.
//!
//! A [`Shard`] owns the [`inbox`], the timers, the journal write and the [`confirms`] that wait for
//! it. The queues belong to implementations of [`queue_type::QueueType`], which access the shard
//! through [`context::ShardContext`]. Other tasks post a [`command`] through [`shards::Shards`].
//!
//! Queue types share the [`body_cache`], the dead-letter [`forwarder`], [`memory`] reservations and
//! the statistics in [`view`] and [`totals`].

pub mod body_cache;
pub mod browse;
pub mod capacity;
pub mod cc_bcc;
pub mod cluster_status;
pub mod command;
pub mod confirms;
pub mod connection_handle;
pub mod context;
pub mod conversion;
pub mod credit;
pub mod dead_letter;
pub mod delivery;
pub mod demand;
pub mod discards;
pub mod emptied;
pub mod event_sink;
mod floods;
pub mod forwarder;
pub mod groups;
pub mod head_timestamp;
pub mod inbox;
pub mod memory;
pub mod outboxes;
pub mod queue_type;
pub mod read_retry;
pub mod returning;
pub mod router;
pub mod rpc;
pub mod settings;
mod shard;
pub mod shards;
mod sparse_map;
pub mod spec;
pub mod storage;
mod sums;
pub mod taps;
pub mod totals;
pub mod traffic;
pub mod unacknowledged;
pub mod view;

pub use crate::shard::Shard;
