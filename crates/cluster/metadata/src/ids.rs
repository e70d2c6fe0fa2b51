//! Serde helpers that omit absent IDs from records.

use model::id::NodeId;

/// The placeholder for a node ID that is omitted from a record.
pub(crate) fn no_node() -> NodeId {
    NodeId(0)
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "signature required by serde")]
pub(crate) fn is_no_node(id: &NodeId) -> bool {
    id.0 == 0
}
