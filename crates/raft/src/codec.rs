//! Binary encoding of integers, log IDs, votes and memberships, shared by journal records and
//! messages. Integers are little-endian and nothing is compressed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes};
use model::DecodeError;

use crate::types::{LogId, Membership, StoredMembership, Vote, log_id, vote};

/// Memberships with more nodes are treated as corrupt.
const MAX_NODES: usize = 1024;

/// Decodes values from the front of a buffer.
#[derive(Debug)]
pub(crate) struct Reader {
    bytes: Bytes,
}

impl Reader {
    pub(crate) fn new(bytes: Bytes) -> Self {
        Self { bytes }
    }

    pub(crate) fn into_remaining(self) -> Bytes {
        self.bytes
    }

    /// Fails if any input is left.
    pub(crate) fn finish(self) -> Result<(), DecodeError> {
        if self.bytes.is_empty() { Ok(()) } else { Err(DecodeError("trailing bytes")) }
    }

    pub(crate) fn u8(&mut self) -> Result<u8, DecodeError> {
        self.bytes.try_get_u8().map_err(|_| DecodeError("truncated u8"))
    }

    pub(crate) fn bool(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError("invalid boolean")),
        }
    }

    pub(crate) fn u32(&mut self) -> Result<u32, DecodeError> {
        self.bytes.try_get_u32_le().map_err(|_| DecodeError("truncated u32"))
    }

    pub(crate) fn u64(&mut self) -> Result<u64, DecodeError> {
        self.bytes.try_get_u64_le().map_err(|_| DecodeError("truncated u64"))
    }

    /// Reads an item count and checks it against the remaining input, so that a corrupt count
    /// cannot cause a huge allocation.
    pub(crate) fn count(&mut self, min_item_bytes: usize) -> Result<usize, DecodeError> {
        let count = self.u32()? as usize;
        if count.saturating_mul(min_item_bytes) > self.bytes.len() {
            return Err(DecodeError("count exceeds the remaining input"));
        }
        Ok(count)
    }

    /// Reads length-prefixed bytes without copying.
    pub(crate) fn slice(&mut self) -> Result<Bytes, DecodeError> {
        let length = self.count(1)?;
        Ok(self.bytes.split_to(length))
    }

    pub(crate) fn log_id(&mut self) -> Result<LogId, DecodeError> {
        Ok(log_id(self.u64()?, self.u64()?))
    }

    pub(crate) fn optional_log_id(&mut self) -> Result<Option<LogId>, DecodeError> {
        Ok(if self.bool()? { Some(self.log_id()?) } else { None })
    }

    pub(crate) fn vote(&mut self) -> Result<Vote, DecodeError> {
        Ok(vote(self.u64()?, self.u64()?, self.bool()?))
    }

    pub(crate) fn membership(&mut self) -> Result<Membership, DecodeError> {
        let mut configs = Vec::new();
        for _ in 0..self.count(4)? {
            configs.push(self.nodes()?);
        }
        let nodes: BTreeMap<u64, ()> = self.nodes()?.into_iter().map(|node| (node, ())).collect();
        Membership::new(configs, nodes).map_err(|_| DecodeError("a voter is not a member"))
    }

    fn nodes(&mut self) -> Result<BTreeSet<u64>, DecodeError> {
        let count = self.count(8)?;
        if count > MAX_NODES {
            return Err(DecodeError("too many nodes"));
        }
        (0..count).map(|_| self.u64()).collect()
    }

    pub(crate) fn stored_membership(&mut self) -> Result<StoredMembership, DecodeError> {
        let id = self.optional_log_id()?;
        Ok(StoredMembership::new(id, self.membership()?))
    }
}

/// Encodes the values that [`Reader`] decodes.
pub(crate) trait WriteExt: BufMut {
    fn put_bool(&mut self, value: bool) {
        self.put_u8(u8::from(value));
    }

    fn put_count(&mut self, count: usize) {
        self.put_u32_le(u32::try_from(count).expect("counts and lengths fit in u32"));
    }

    fn put_len_prefixed(&mut self, bytes: &[u8]) {
        self.put_count(bytes.len());
        self.put_slice(bytes);
    }

    fn put_log_id(&mut self, id: &LogId) {
        self.put_u64_le(id.leader_id.term);
        self.put_u64_le(id.index);
    }

    fn put_optional_log_id(&mut self, id: Option<&LogId>) {
        self.put_bool(id.is_some());
        if let Some(id) = id {
            self.put_log_id(id);
        }
    }

    fn put_vote(&mut self, vote: &Vote) {
        self.put_u64_le(vote.leader_id.term);
        self.put_u64_le(vote.leader_id.voted_for);
        self.put_bool(vote.committed);
    }

    fn put_membership(&mut self, membership: &Membership) {
        let configs = membership.get_joint_config();
        self.put_count(configs.len());
        for config in configs {
            self.put_count(config.len());
            for node in config {
                self.put_u64_le(*node);
            }
        }
        let nodes: Vec<u64> = membership.nodes().map(|(node, ())| *node).collect();
        self.put_count(nodes.len());
        for node in nodes {
            self.put_u64_le(node);
        }
    }

    fn put_stored_membership(&mut self, membership: &StoredMembership) {
        self.put_optional_log_id(membership.log_id().as_ref());
        self.put_membership(membership.membership());
    }
}

impl<B: BufMut> WriteExt for B {}
