//! The state with which a classic queue with one copy continues as a Raft group.
//!
//! It has everything that a new leader knows, so to the queue's clients a conversion is a failover.

use std::collections::BTreeMap;

use model::id::{ConnectionId, QueueId, Seq};
use model::sequencing::NodeBoot;
use queue_core::queue::Queue;

use crate::rpc::command::{ConsumerSpec, GetDelivery};
use crate::settings::TypeSettings;

/// A running classic queue, without its message bodies.
#[derive(Debug)]
pub struct RunningQueue {
    pub settings: TypeSettings,
    /// No message is paged out, and every consumer is tracked.
    pub queue: Queue,
    /// The highest sequence number that has been assigned.
    pub last_seq: Seq,
    pub subscriptions: Vec<ConsumerSpec>,
    /// The cancelled consumers that still have unsettled messages.
    pub cancelled: Vec<ConsumerSpec>,
    pub gets: Vec<GetDelivery>,
    /// The messages that moves have acquired.
    pub moves: Vec<(Seq, (NodeBoot, ConnectionId))>,
    pub senders: Vec<SenderProgress>,
    /// See [`crate::forwarder::Forwarder::confirmed_targets`].
    pub confirmed_targets: BTreeMap<Seq, Vec<QueueId>>,
}

/// The commands of a queue client that the queue has applied.
#[derive(Debug, Clone, Copy)]
pub struct SenderProgress {
    pub sender: NodeBoot,
    pub last_applied: u64,
    /// Any publish before this command may have been refused.
    pub after_refusal: u64,
}
