//! The links over which queue commands and responses travel.

use bytes::Bytes;
use journal_activation::file::JournalUid;
use model::id::{NodeId, QueueId};
use model::sequencing::NodeBoot;

use crate::cluster_status::ClusterStatus;
use crate::rpc::response::QueueResponse;

/// Carries queue RPC between nodes. No method blocks.
pub trait QueueTransport: ClusterStatus {
    /// The current boot of this node.
    fn local_boot(&self) -> NodeBoot;

    /// The boot of `node` if it is connected or is the local node.
    fn boot_of(&self, node: NodeId) -> Option<NodeBoot>;

    /// Whether `node` reports that its disk is full.
    fn is_disk_full(&self, node: NodeId) -> bool;

    /// Whether the link is far behind, and the commands of `queue` are one of the causes.
    fn is_overloaded(&self, to: NodeId, queue: QueueId) -> bool;

    /// Drops the command batches of `queue` that still wait for a link.
    fn discard_commands(&self, queue: QueueId);

    /// Sends a command batch to a queue's leader. If the node is unreachable, the batch is dropped
    /// and the shards are notified that the node is lost.
    fn send_commands(&self, to: NodeId, queue: QueueId, batch: Bytes);

    /// Passes a command batch to a queue in a journal pair, if the journal is active on this node.
    fn send_to_journal(&self, journal: JournalUid, queue: QueueId, batch: Bytes);

    /// Sends a leader's response to the client on another node.
    fn send_response(&self, to: NodeId, response: &QueueResponse);
}
