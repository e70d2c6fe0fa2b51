//! Bootstraps a group without any messages between its members.
//!
//! The creator of a group records the initial members where all of them can read the list. Each
//! member starts in the state that initialization and a first election would have produced:
//!
//! ```text
//!  log    entry 0: the membership         as openraft initializes a group, before any term
//!  vote   term 1: for the first member    so no other node can win that term
//! ```
//!
//! The first member leads term 1 only if it is *still in the boot during which the group was
//! recorded*, and so cannot have led before. A later boot must not lead, because an earlier boot
//! may have replicated entries that never reached its own disk. A later boot, like any
//! member that is not connected to the initial leader, treats term 1 as over.
//!
//! The bootstrap state need not be durable before use. A member whose journal has no records of the
//! group bootstraps again: it cannot have voted or accepted an entry, because both are journaled
//! after the bootstrap records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::id::NodeId;

use crate::hibernation::MembershipSummary;
use crate::types::{LogId, Membership, StoredMembership, Vote, log_id, vote};

/// The term of the initial leader.
pub(crate) const INITIAL_TERM: u64 = 1;

/// The initial configuration of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bootstrap {
    /// The initial voters. Must be non-empty and identical, including order, on every member.
    pub members: Vec<NodeId>,
    /// Whether the first member can lead term 1: it is this node or a connected peer, and has not
    /// restarted since the group was recorded.
    pub has_leader: bool,
}

impl Bootstrap {
    pub(crate) fn initial_leader(&self) -> Option<NodeId> {
        self.members.first().copied()
    }

    /// The vote that every member starts with.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.initial_leader().map(|leader| vote(INITIAL_TERM, leader.0, true))
    }

    /// The log ID of the initial membership entry.
    pub(crate) fn entry_id() -> LogId {
        log_id(0, 0)
    }

    pub(crate) fn membership(&self) -> Membership {
        let voters: BTreeSet<u64> = self.members.iter().map(|node| node.0).collect();
        let nodes: BTreeMap<u64, ()> = voters.iter().map(|node| (*node, ())).collect();
        Membership::new(vec![voters], nodes).expect("every voter is in the node map")
    }

    /// The membership summary with which the group starts out hibernating.
    pub(crate) fn summary(&self, is_leader: bool) -> MembershipSummary {
        let membership = StoredMembership::new(Some(Self::entry_id()), self.membership());
        let matched = if is_leader { self.members.as_slice() } else { &[] };
        MembershipSummary {
            membership: Arc::new(membership),
            is_changing: false,
            matched: matched.iter().map(|node| (*node, None)).collect(),
        }
    }
}

/// Returns whether a log ending at `last` contains only the bootstrap entry.
pub(crate) fn is_initial_log(last: Option<LogId>) -> bool {
    last == Some(Bootstrap::entry_id())
}
