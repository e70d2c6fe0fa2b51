//! Vote filtering, which replaces leader leases in groups without heartbeats.
//!
//! With unrestricted voting, any node could depose a leader that all others can still reach. A node
//! therefore grants a vote only if it has lost contact with the leader itself, or if the leader
//! requested a transfer. A leader in contact with a majority cannot be deposed.

use model::id::NodeId;

use crate::types::{LogId, Vote, VoteRequest};

/// The local state against which a vote request is checked.
#[derive(Debug, Clone)]
pub(crate) struct VoteGuard<'a> {
    pub(crate) local_id: NodeId,
    /// This node's latest vote.
    pub(crate) vote: Option<Vote>,
    pub(crate) is_leader: bool,
    /// Voters of the latest membership; empty if the replica is uninitialized.
    pub(crate) voters: &'a [NodeId],
    /// The last entry of this node's log.
    pub(crate) last: Option<LogId>,
    /// The latest contact with a leader. A node that reconnects is not considered the leader until
    /// it asserts leadership on the new connection.
    pub(crate) contact: Option<LeaderContact>,
}

/// Evidence that a node asserted leadership of a term on a specific connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeaderContact {
    pub(crate) leader: NodeId,
    pub(crate) term: u64,
    /// Generation of the connection.
    pub(crate) link: u64,
    pub(crate) source: ContactSource,
}

/// The evidence for a contact with the leader. It determines which events end the contact.
///
/// Probes and appends travel separately and can overtake each other. A probe or probe reply may
/// therefore be older than an append session that is already open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContactSource {
    /// The open append session with this ID. The leader reports its end, so neither a probe from
    /// the leader, nor a probe reply, nor the end of another session affects the contact.
    Session(u64),
    /// A probe reply, the initial membership, a heartbeat, or a session that ended in hibernation.
    /// No particular message will end the contact, so any sign that the leader has stopped does: a
    /// probe from it, or the end of any of its sessions in a group without heartbeats.
    Sessionless,
}

/// The reason for rejecting a vote request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VoteRejection {
    NotVoter,
    /// The leader is connected, or is this node.
    LeaderAlive,
}

impl VoteGuard<'_> {
    /// Decides whether a vote request may be passed to openraft. `link` returns the generation of
    /// the connection to a node, if connected.
    pub(crate) fn check_request(
        &self,
        candidate: NodeId,
        request: &VoteRequest,
        link: impl Fn(NodeId) -> Option<u64>,
    ) -> Result<(), VoteRejection> {
        // A new replica has no membership yet; only nodes configured with the group contact it.
        let is_outsider = !self.voters.is_empty() && !self.voters.contains(&candidate);
        // A more recent log may contain a promotion that this node has missed.
        if is_outsider && request.last_log_id <= self.last {
            return Err(VoteRejection::NotVoter);
        }
        // openraft sets this field only for elections caused by a leadership transfer.
        let next_term = self.vote.map_or(1, |vote| vote.leader_id.term + 1);
        if request.leadership_transfer_from.is_some() && request.vote.leader_id.term == next_term {
            return Ok(());
        }
        if self.is_leader {
            return Err(VoteRejection::LeaderAlive);
        }
        // A leader that campaigns for a new term has already stepped down.
        match self.live_leader(link) {
            Some(leader) if leader != candidate => Err(VoteRejection::LeaderAlive),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the leader that this follower is in contact with.
    pub(crate) fn live_leader(&self, link: impl Fn(NodeId) -> Option<u64>) -> Option<NodeId> {
        let vote = self.vote.filter(|vote| vote.committed)?;
        let (leader, term) = (NodeId(vote.leader_id.voted_for), vote.leader_id.term);
        // A vote for this node from an earlier boot does not imply a live leader.
        let link = link(leader).filter(|_| leader != self.local_id)?;
        let is_current = |contact: LeaderContact| {
            (contact.leader, contact.term, contact.link) == (leader, term, link)
        };
        self.contact.is_some_and(is_current).then_some(leader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{log_id, vote};

    const LOCAL: NodeId = NodeId(1);
    const LEADER: NodeId = NodeId(2);
    const CANDIDATE: NodeId = NodeId(3);
    const VOTERS: &[NodeId] = &[LOCAL, LEADER, CANDIDATE];

    fn follower() -> VoteGuard<'static> {
        let vote = Some(vote(5, LEADER.0, true));
        let source = ContactSource::Session(1);
        let contact = Some(LeaderContact { leader: LEADER, term: 5, link: 7, source });
        VoteGuard { local_id: LOCAL, vote, is_leader: false, voters: VOTERS, last: None, contact }
    }

    fn vote_request() -> VoteRequest {
        VoteRequest {
            vote: vote(6, CANDIDATE.0, false),
            last_log_id: None,
            leadership_transfer_from: None,
        }
    }

    fn check(guard: &VoteGuard<'_>, up: &[NodeId], expected: Result<(), VoteRejection>) {
        let link = |node| up.contains(&node).then_some(7);
        assert_eq!(guard.check_request(CANDIDATE, &vote_request(), link), expected);
    }

    #[test]
    fn rejects_vote_while_leader_is_alive() {
        check(&follower(), &[LEADER, CANDIDATE], Err(VoteRejection::LeaderAlive));
        check(&follower(), &[CANDIDATE], Ok(()));
        let leader =
            VoteGuard { is_leader: true, vote: Some(vote(5, LOCAL.0, true)), ..follower() };
        check(&leader, &[CANDIDATE], Err(VoteRejection::LeaderAlive));
    }

    #[test]
    fn transfer_is_accepted_only_for_next_term() {
        let up = |node| [LEADER, CANDIDATE].contains(&node).then_some(7);
        let mut request = vote_request();
        request.leadership_transfer_from = follower().vote;
        assert_eq!(follower().check_request(CANDIDATE, &request, up), Ok(()));
        request.vote = vote(7, CANDIDATE.0, false);
        assert_eq!(
            follower().check_request(CANDIDATE, &request, up),
            Err(VoteRejection::LeaderAlive)
        );
    }

    #[test]
    fn contact_on_previous_connection_is_ignored() {
        let source = ContactSource::Session(1);
        let stale = Some(LeaderContact { leader: LEADER, term: 5, link: 6, source });
        check(&VoteGuard { contact: stale, ..follower() }, &[LEADER, CANDIDATE], Ok(()));
        check(&VoteGuard { contact: None, ..follower() }, &[LEADER, CANDIDATE], Ok(()));
    }

    #[test]
    fn rejects_non_voter() {
        let guard = VoteGuard { voters: &[LOCAL, LEADER], ..follower() };
        check(&guard, &[CANDIDATE], Err(VoteRejection::NotVoter));
        let fresh = VoteGuard { voters: &[], vote: None, ..follower() };
        check(&fresh, &[CANDIDATE], Ok(()));
    }

    #[test]
    fn accepts_non_voter_only_with_a_more_recent_log() {
        let guard = VoteGuard { voters: &[LEADER], last: Some(log_id(5, 9)), ..follower() };
        let check = |term, index, is_leader_up: bool| {
            let request = VoteRequest { last_log_id: Some(log_id(term, index)), ..vote_request() };
            guard.check_request(CANDIDATE, &request, |_| is_leader_up.then_some(7))
        };
        assert_eq!(check(5, 10, false), Ok(()));
        assert_eq!(check(5, 10, true), Err(VoteRejection::LeaderAlive));
        assert_eq!(check(5, 9, false), Err(VoteRejection::NotVoter));
        assert_eq!(check(4, 20, false), Err(VoteRejection::NotVoter));
    }

    #[test]
    fn allows_vote_without_live_leader() {
        let candidate = VoteGuard { vote: Some(vote(6, LEADER.0, false)), ..follower() };
        check(&candidate, &[LEADER, CANDIDATE], Ok(()));
        let restarted = VoteGuard { vote: Some(vote(5, LOCAL.0, true)), ..follower() };
        check(&restarted, &[LEADER, CANDIDATE], Ok(()));
        let returned = VoteGuard { vote: Some(vote(5, CANDIDATE.0, true)), ..follower() };
        check(&returned, &[CANDIDATE], Ok(()));
    }
}
