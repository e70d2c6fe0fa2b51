//! Reserved puts that do not fit even in the reserve, and later operations on their keyspaces.
//!
//! Unlike a bulk put, a reserved put is never overtaken within its keyspace. A caller can submit a
//! new record together with the release of the old record, and a crash never loses both.

use std::collections::{BTreeMap, VecDeque};

use model::id::KeyspaceId;

use crate::op::Op;

/// Blocked operations with their LSNs, in submission order.
#[derive(Debug, Default)]
pub(crate) struct BlockedReserved {
    ops: VecDeque<(u64, Op)>,
    count_by_keyspace: BTreeMap<KeyspaceId, usize>,
}

impl BlockedReserved {
    pub(crate) fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.ops.len()
    }

    pub(crate) fn contains_keyspace(&self, keyspace: KeyspaceId) -> bool {
        !self.ops.is_empty() && self.count_by_keyspace.contains_key(&keyspace)
    }

    /// Returns the oldest operation and its LSN.
    pub(crate) fn first(&self) -> Option<(u64, &Op)> {
        self.ops.front().map(|(lsn, op)| (*lsn, op))
    }

    pub(crate) fn push(&mut self, lsn: u64, op: Op) {
        *self.count_by_keyspace.entry(op.keyspace()).or_insert(0) += 1;
        self.ops.push_back((lsn, op));
    }

    pub(crate) fn pop(&mut self) -> Option<(u64, Op)> {
        let (lsn, op) = self.ops.pop_front()?;
        let keyspace = op.keyspace();
        match self.count_by_keyspace.get_mut(&keyspace) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.count_by_keyspace.remove(&keyspace)),
        }
        Some((lsn, op))
    }
}
