//! Serde adapters that store the ID types of `model` as plain numbers.

use model::id::{ConnectionId, NodeId, QueueId, StreamId};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Serialize, Deserialize)]
#[serde(remote = "ConnectionId")]
pub(crate) struct Connection(u64);

#[derive(Serialize, Deserialize)]
#[serde(remote = "NodeId")]
pub(crate) struct Node(u64);

#[derive(Serialize, Deserialize)]
#[serde(remote = "QueueId")]
pub(crate) struct Queue(u64);

#[derive(Serialize, Deserialize)]
#[serde(remote = "StreamId")]
pub(crate) struct Stream(u64);

/// The placeholder for a node ID that is omitted from a record.
pub(crate) fn no_node() -> NodeId {
    NodeId(0)
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "signature required by serde")]
pub(crate) fn is_no_node(id: &NodeId) -> bool {
    id.0 == 0
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "signature required by serde")]
pub(crate) fn is_zero(number: &u64) -> bool {
    *number == 0
}

pub(crate) mod nodes {
    use super::{Deserialize, Deserializer, NodeId, Serializer};

    pub(crate) fn serialize<S: Serializer>(ids: &[NodeId], output: S) -> Result<S::Ok, S::Error> {
        output.collect_seq(ids.iter().map(|id| id.0))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        input: D,
    ) -> Result<Vec<NodeId>, D::Error> {
        Ok(Vec::<u64>::deserialize(input)?.into_iter().map(NodeId).collect())
    }
}

pub(crate) mod optional_connection {
    use super::{ConnectionId, Deserialize, Deserializer, Serialize, Serializer};

    #[expect(clippy::ref_option, reason = "signature required by serde")]
    pub(crate) fn serialize<S: Serializer>(
        id: &Option<ConnectionId>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        id.map(|id| id.0).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<ConnectionId>, D::Error> {
        Ok(Option::<u64>::deserialize(deserializer)?.map(ConnectionId))
    }
}

pub(crate) mod optional_node {
    use super::{Deserialize, Deserializer, NodeId, Serialize, Serializer};

    #[expect(clippy::ref_option, reason = "signature required by serde")]
    pub(crate) fn serialize<S: Serializer>(
        id: &Option<NodeId>,
        output: S,
    ) -> Result<S::Ok, S::Error> {
        id.map(|id| id.0).serialize(output)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        input: D,
    ) -> Result<Option<NodeId>, D::Error> {
        Ok(Option::<u64>::deserialize(input)?.map(NodeId))
    }
}
