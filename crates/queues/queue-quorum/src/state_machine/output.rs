//! The results of applying a log entry.

use model::DecodeError;
use model::id::{ConsumerId, Seq};
use model::message::Message;
use model::sequencing::NodeBoot;
use queue_core::effect::{Effect, Removals};
use queue_shard::discards::DiscardReason;
use queue_shard::rpc::command::{GetDelivery, PublishedMessage};
use queue_shard::rpc::response::Reply;

/// A result of applying an entry. Outputs must be executed in order.
#[derive(Debug)]
pub enum Output {
    /// A publish was accepted as `seq`, and its body is worth caching.
    Stored { seq: Seq, publish: PublishedMessage },
    /// A publish consumed `seq` but was not enqueued, for example a refused or duplicate one.
    Dropped { seq: Seq },
    /// An effect as `queue-core` defines it. Other stores use those that apply to them.
    Effect(Effect),
    /// The delay of a message has ended, so it must be forwarded.
    Due { seq: Seq },
    /// A purge removed the due messages: stop forwarding them. Their releases follow.
    DuePurged,
    /// The messages that an entry removed from a quorum queue without a consumer accepting them.
    Removed(Box<Removals>),
    /// Messages were removed from an internal queue. `seq` is set if it was a single one.
    Discarded { reason: DiscardReason, count: u64, seq: Option<Seq> },
    /// A publish was dropped because of its deduplication key.
    Duplicate(Message),
    /// A publish was refused.
    Refused { sender: NodeBoot, number: u64 },
    /// The reply to a request.
    Reply { sender: NodeBoot, number: u64, reply: Reply },
    /// A message for `basic.get`.
    GetDelivery(GetDelivery),
    /// Start of an attach. The unsettled deliveries of the sender's consumers follow, before any
    /// new ones.
    Attaching { sender: NodeBoot, number: u64 },
    /// An unsettled delivery that the consumer may not have received.
    Resend { consumer: ConsumerId, seq: Seq, redelivered: bool, delivery_count: u32 },
    /// End of an attach. `unknown` lists the sender's consumers that have no subscription.
    Attached { sender: NodeBoot, number: u64, unknown: Vec<ConsumerId> },
    /// The queue has taken back the earlier deliveries that a consumer has not received.
    TakenBack { sender: NodeBoot, consumer: ConsumerId },
    /// The first offset of a stream consumer.
    Started { consumer: ConsumerId, offset: u64 },
    /// A consumer was removed. `previous` is its node, if it had one.
    Unsubscribed { consumer: ConsumerId, previous: Option<NodeBoot> },
    /// The sender's commands `first..=last` have been applied.
    Applied { sender: NodeBoot, first: u64, last: u64 },
    /// A command is missing. The sender must resend from `expected`.
    Gap { sender: NodeBoot, expected: u64 },
    /// An entry or a command was rejected as malformed.
    Malformed(DecodeError),
}
