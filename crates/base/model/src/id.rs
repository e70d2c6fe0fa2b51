//! Identifiers that remain valid across restarts.

use serde::{Deserialize, Serialize};

macro_rules! ids {
    ($($(#[$attribute:meta])* pub struct $name:ident;)*) => {$(
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        $(#[$attribute])*
        pub struct $name(pub u64);
    )*};
}

ids! {
    /// Identifies one incarnation of a queue. Assigned by the metadata state machine and never reused,
    /// so operations on a deleted queue cannot affect a new queue with the same name.
    ///
    /// The same number identifies the queue's keyspace (see [`KeyspaceId`]).
    #[derive(Default, derive_more::Display)]
    #[display("queue#{_0}")]
    pub struct QueueId;

    /// The records of one classic queue or Raft member in a journal. Never reused once deleted.
    #[derive(derive_more::Display)]
    #[display("keyspace#{_0}")]
    pub struct KeyspaceId;

    /// The sequence number of a message in its queue, strictly increasing in arrival order.
    ///
    /// A classic queue assigns consecutive numbers, which are also the keys in its keyspace. A
    /// quorum queue derives the number from the Raft index and the position within the entry.
    #[derive(derive_more::Display)]
    #[display("{_0}")]
    pub struct Seq;

    /// Identifies a client connection across the cluster; see [`unique_id`].
    pub struct ConnectionId;

    /// Identifies a consumer across the cluster; see [`unique_id`].
    pub struct ConsumerId;

    /// Identifies one incarnation of a node. Generated randomly when the data directory is created, so
    /// a node that loses its data gets a new ID even if it keeps its name.
    #[derive(derive_more::Display)]
    #[display("{_0:016x}")]
    pub struct NodeId;
}

impl Seq {
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Builds a cluster-wide unique ID from a node number (12 bits), a boot number (16 bits) and a
/// local counter (36 bits).
///
/// Each part is truncated to its low bits. IDs from 65,536 boots ago are assumed to be out of use.
pub fn unique_id(node: u16, boot: u64, counter: u64) -> u64 {
    let low_bits = |value: u64, bits: u32| value & ((1 << bits) - 1);
    (low_bits(node.into(), 12) << 52) | (low_bits(boot, 16) << 36) | low_bits(counter, 36)
}

impl ConnectionId {
    pub fn new(node: u16, boot: u64, counter: u64) -> Self {
        Self(unique_id(node, boot, counter))
    }

    /// The number of the node that accepted the connection.
    pub fn node(self) -> u16 {
        (self.0 >> 52) as u16
    }

    /// Whether the node with this number accepted the connection in this boot.
    pub fn is_of_boot(self, node: u16, boot: u64) -> bool {
        Self::new(node, boot, self.0) == self
    }
}

impl From<QueueId> for KeyspaceId {
    fn from(queue: QueueId) -> Self {
        Self(queue.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_unique_across_nodes_and_boots() {
        assert_eq!(unique_id(0, 0, 7), 7);
        let ids = [(0, 1, 1), (1, 0, 1), (1, 1, 0), (1, 1, 1), (4095, 65_535, (1 << 36) - 1)];
        let mut all: Vec<u64> =
            ids.map(|(node, boot, counter)| unique_id(node, boot, counter)).into();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), ids.len());
        assert_eq!(unique_id(1, 65_536 + 3, 5), unique_id(1, 3, 5));
        assert_eq!(ConnectionId::new(4095, 9, 9).node(), 4095);
    }
}
