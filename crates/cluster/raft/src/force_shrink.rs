//! Shrinks a running group to one member after the permanent loss of its majority.
//!
//! The member is given a synthetic append from a nonexistent leader in a much higher term. The
//! append contains a single-voter membership and commits the whole log, including entries that the
//! other members may never have accepted. The member then elects itself.
//!
//! The former members could form a majority again if they return, so they must not reach the new
//! group. The group therefore moves to a new address.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::id::NodeId;

use crate::group::{Group, GroupId};
use crate::host::{GroupError, Host};
use crate::snapshot_transfer::IncomingTransfer;
use crate::types::{AppendRequest, Entry, Membership, Payload, log_id, vote};

/// Number of terms skipped to stay ahead of the former members.
pub(crate) const TERM_GAP: u64 = 1_000_000;

impl Host {
    /// Changes the ID under which the group sends and receives messages.
    pub fn set_address(&self, id: GroupId, address: GroupId) -> Result<(), GroupError> {
        let group = self.group(id)?;
        let has_changed = group.address.get() != address;
        group.address.set(address);
        self.shared.update_address(id, address);
        // Responses to the old address are dropped, so open sessions would wait for them forever.
        if has_changed && let Some(sessions) = group.sessions.lock().clone() {
            sessions.close_all();
        }
        Ok(())
    }

    /// Makes the local replica the only member of its group, under a new address. Entries missing
    /// locally are lost, and uncommitted local entries are committed. Idempotent.
    ///
    /// # Errors
    /// Fails if the group is not running on this node or its log is empty.
    pub async fn force_shrink(&self, id: GroupId, address: GroupId) -> Result<(), GroupError> {
        let group = self.group(id)?;
        self.set_address(id, address)?;
        let local_id = self.shared.options.local_id;
        if group.voter_sets() != [BTreeSet::from([local_id])] {
            // Discard everything in flight from the former members.
            group.inbox.clear();
            IncomingTransfer::abort(&mut group.incoming_snapshot.lock(), &group.log);
            *group.contact.lock() = None;
            group.become_sole_voter(local_id).await?;
        }
        self.shared.wakeup.check_all();
        Ok(())
    }
}

impl Group {
    async fn become_sole_voter(self: &Arc<Self>, local_id: NodeId) -> Result<(), GroupError> {
        let last = self.log.last().ok_or(GroupError::refused("the Raft log has no entries"))?;
        let vote_term = self.log.term();
        let term = vote_term.max(last.leader_id.term) + TERM_GAP;
        let id = log_id(term, last.index + 1);
        let members = Membership::new_with_defaults(vec![BTreeSet::from([local_id.0])], []);
        let payload = Payload::Membership(members);
        let request = AppendRequest {
            // No real node has this ID.
            vote: vote(term, u64::MAX, true),
            prev_log_id: Some(last),
            entries: vec![Entry { log_id: id, payload }],
            leader_commit: Some(id),
        };
        let response = self.wake().await?.raft.append_entries(request).await;
        let changed = |error| format!("the log changed during the forced shrink: {error}");
        response.map_err(GroupError::refused)?.map_err(changed).map_err(GroupError::Refused)?;
        self.campaign(0).await
    }
}
