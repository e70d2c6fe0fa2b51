//! The stored forms of memberships and snapshot metadata. They have the derived encoding, but of
//! this crate's own types, so that an upgrade of openraft cannot change the data directory.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use model::{DecodeError, codec};
use serde::{Deserialize, Serialize};

use crate::types::{LogId, Membership, SnapshotMeta, StoredMembership, log_id};

/// Memberships with more nodes are treated as corrupt.
const MAX_NODES: usize = 1024;

#[derive(Serialize, Deserialize)]
struct Members {
    /// The voters; two sets during a joint configuration.
    configs: Vec<BTreeSet<u64>>,
    /// Voters and learners.
    nodes: Vec<u64>,
}

impl Members {
    fn new(membership: &Membership) -> Self {
        let nodes = membership.nodes().map(|(node, ())| *node).collect();
        Self { configs: membership.get_joint_config().clone(), nodes }
    }

    fn validate(self) -> Result<Membership, DecodeError> {
        if self.nodes.len() > MAX_NODES {
            return Err(DecodeError("too many nodes"));
        }
        if self.configs.iter().any(BTreeSet::is_empty) {
            return Err(DecodeError("a set of voters is empty"));
        }
        let nodes: BTreeMap<u64, ()> = self.nodes.into_iter().map(|node| (node, ())).collect();
        Membership::new(self.configs, nodes).map_err(|_| DecodeError("a voter is not a member"))
    }
}

pub(crate) fn encode_membership(membership: &Membership) -> Bytes {
    codec::encode(&Members::new(membership))
}

pub(crate) fn decode_membership(bytes: &[u8]) -> Result<Membership, DecodeError> {
    codec::decode::<Members>(bytes)?.validate()
}

pub(crate) fn encode_meta(meta: &SnapshotMeta) -> Bytes {
    let ids = [meta.last_log_id, *meta.last_membership.log_id()];
    let ids = ids.map(|id| id.map(|id: LogId| (id.leader_id.term, id.index)));
    codec::encode(&(ids, Members::new(meta.last_membership.membership())))
}

/// Removes the output of [`encode_meta`] from the front of `bytes`.
pub(crate) fn take_meta(bytes: &mut Bytes) -> Result<SnapshotMeta, DecodeError> {
    let (ids, members): ([Option<(u64, u64)>; 2], Members) = codec::take(bytes)?;
    let [last_log_id, membership_id] = ids.map(|id| id.map(|(term, index)| log_id(term, index)));
    let last_membership = StoredMembership::new(membership_id, members.validate()?);
    Ok(SnapshotMeta { last_log_id, last_membership })
}
