//! Tracks a node's part in a group's elections, driven by saved votes and vote responses.
//!
//! A campaign ends as soon as the outcome is certain: this node won, another node leads, or too
//! many voters rejected it. The supervisor is notified immediately, so the timeout matters only if
//! responses are missing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use model::id::NodeId;
use openraft::Instant;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::InstantOf;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::group::GroupId;
use crate::supervisor::Wakeup;
use crate::supervisor::plan::can_win;
use crate::types::{Types, Vote};

/// How long an undecided election blocks the next one. Doubles with each timeout, up to a factor of
/// eight, so that slow disks cannot cause endless retries.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(1500);
const MAX_TIMEOUT_DOUBLINGS: u32 = 3;
/// Consecutive losses at which backoff begins. Two are expected: one because the other logs grew
/// after the probe, and one from a split vote.
const LOSSES_BEFORE_BACKOFF: u32 = 3;
/// Bounds of the backoff, which doubles with each further loss.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// This node's current campaign or granted vote in one group.
#[derive(Debug)]
pub(crate) struct Ballot {
    state: Mutex<State>,
    group: GroupId,
    wakeup: Arc<Wakeup>,
    /// Notified when the election state or the role changes.
    pub(crate) changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    campaign: Option<Campaign>,
    /// The candidate that this node voted for and when, until the election is decided.
    granted: Option<(NodeId, InstantOf<Types>)>,
    /// Consecutive elections lost.
    losses: u32,
    /// Consecutive elections that timed out.
    timeouts: u32,
    backoff_until: Option<InstantOf<Types>>,
}

/// An election in which this node is a candidate.
#[derive(Debug)]
struct Campaign {
    /// 0 until the vote is cast.
    term: u64,
    started_at: InstantOf<Types>,
    /// The voter sets, each of which must grant a majority. Empty if unknown.
    voters: Vec<BTreeSet<NodeId>>,
    rejected_by: BTreeSet<NodeId>,
}

impl Ballot {
    /// `wakeup` is triggered whenever an election is lost.
    pub(crate) fn new(group: GroupId, wakeup: Arc<Wakeup>) -> Self {
        let (state, changed) = Default::default();
        Self { state, group, wakeup, changed }
    }

    /// Records that this node is about to campaign.
    pub(crate) fn start_campaign(&self, voters: Vec<BTreeSet<NodeId>>) {
        let mut state = self.state.lock();
        if state.campaign.is_some() {
            state.timeouts += 1;
        }
        let rejected_by = BTreeSet::new();
        state.campaign = Some(Campaign { term: 0, started_at: Types::now(), voters, rejected_by });
    }

    /// Updates the state for a vote that this node is saving.
    pub(crate) fn on_vote(&self, local_id: NodeId, vote: &Vote) {
        let mut state = self.state.lock();
        let (term, node) = (vote.leader_id.term, NodeId(vote.leader_id.voted_for));
        state.granted = None;
        if vote.committed {
            *state = State::default();
        } else if node != local_id {
            state.campaign = None;
            state.granted = Some((node, Types::now()));
        } else if let Some(campaign) = state.campaign.as_mut().filter(|campaign| campaign.term == 0)
        {
            campaign.term = term;
        } else {
            let (voters, rejected_by) = (Vec::new(), BTreeSet::new());
            state.campaign = Some(Campaign { term, started_at: Types::now(), voters, rejected_by });
        }
        drop(state);
        self.changed.notify_one();
    }

    /// Records that `node` rejected the vote request for `term` or was unreachable.
    pub(crate) fn on_rejected(&self, term: u64, node: NodeId) {
        let mut state = self.state.lock();
        let campaign = state.campaign.as_mut().filter(|campaign| campaign.term == term);
        let Some(campaign) = campaign else { return };
        campaign.rejected_by.insert(node);
        if can_win(&campaign.voters, &campaign.rejected_by) {
            return;
        }
        state.campaign = None;
        state.losses += 1;
        if let Some(exponent) = state.losses.checked_sub(LOSSES_BEFORE_BACKOFF) {
            let backoff = MIN_BACKOFF.saturating_mul(1 << exponent.min(16)).min(MAX_BACKOFF);
            state.backoff_until = Some(Types::now() + backoff);
        }
        drop(state);
        self.changed.notify_one();
        self.wakeup.check_group(self.group);
    }

    /// Returns whether this node is campaigning and can still win.
    pub(crate) fn is_candidate(&self) -> bool {
        self.state.lock().campaign.is_some()
    }

    /// Returns whether an election or a backoff is in progress. A vote granted to a candidate that
    /// is down according to `is_up` is ignored.
    pub(crate) fn is_busy(&self, is_up: impl Fn(NodeId) -> bool) -> bool {
        let state = self.state.lock();
        let timeout = ELECTION_TIMEOUT * (1 << state.timeouts.min(MAX_TIMEOUT_DOUBLINGS));
        let campaign = state.campaign.as_ref();
        let is_campaigning = campaign.is_some_and(|current| current.started_at.elapsed() < timeout);
        let has_voted =
            state.granted.is_some_and(|(node, at)| is_up(node) && at.elapsed() < timeout);
        is_campaigning || has_voted || state.backoff_until.is_some_and(|until| Types::now() < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::vote;

    const LOCAL: NodeId = NodeId(1);

    fn voters() -> Vec<BTreeSet<NodeId>> {
        vec![(1..=3).map(NodeId).collect()]
    }

    fn is_busy(ballot: &Ballot) -> bool {
        ballot.is_busy(|_| true)
    }

    fn candidate_ballot(term: u64) -> Ballot {
        let ballot = Ballot::new(GroupId(1), Arc::default());
        campaign_in(&ballot, term);
        ballot
    }

    fn campaign_in(ballot: &Ballot, term: u64) {
        ballot.start_campaign(voters());
        ballot.on_vote(LOCAL, &vote(term, LOCAL.0, false));
    }

    #[tokio::test(start_paused = true)]
    async fn campaign_ends_when_majority_is_impossible() {
        let ballot = candidate_ballot(5);
        assert!(ballot.is_candidate() && is_busy(&ballot));
        ballot.on_rejected(5, NodeId(2));
        assert!(ballot.is_candidate(), "node 3 may still grant its vote");
        ballot.on_rejected(4, NodeId(3));
        assert!(ballot.is_candidate(), "the rejection was for another term");
        ballot.on_rejected(5, NodeId(3));
        assert!(!ballot.is_candidate() && !is_busy(&ballot));
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_losses_cause_backoff() {
        let ballot = Ballot::new(GroupId(1), Arc::default());
        for term in 1..=3 {
            campaign_in(&ballot, term);
            ballot.on_rejected(term, NodeId(2));
            ballot.on_rejected(term, NodeId(3));
            assert_eq!(is_busy(&ballot), term == 3);
        }
        tokio::time::advance(MIN_BACKOFF).await;
        assert!(!is_busy(&ballot));
        ballot.on_vote(LOCAL, &vote(9, 2, true));
        campaign_in(&ballot, 10);
        ballot.on_rejected(10, NodeId(2));
        ballot.on_rejected(10, NodeId(3));
        assert!(!is_busy(&ballot), "an elected leader resets the loss count");
    }

    #[tokio::test(start_paused = true)]
    async fn election_timeout_doubles_up_to_limit() {
        let ballot = candidate_ballot(5);
        for factor in [2, 4, 8, 16, 16] {
            tokio::time::advance(ELECTION_TIMEOUT * factor / 4).await;
            assert!(is_busy(&ballot));
            tokio::time::advance(ELECTION_TIMEOUT * factor / 4).await;
            assert!(!is_busy(&ballot));
            campaign_in(&ballot, 5);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn granted_vote_blocks_campaign_while_candidate_is_up() {
        let ballot = candidate_ballot(5);
        ballot.on_vote(LOCAL, &vote(6, 2, false));
        assert!(!ballot.is_candidate() && is_busy(&ballot));
        assert!(!ballot.is_busy(|node| node != NodeId(2)));
        tokio::time::advance(ELECTION_TIMEOUT).await;
        assert!(!is_busy(&ballot));
        ballot.on_vote(LOCAL, &vote(7, 2, false));
        ballot.on_vote(LOCAL, &vote(7, 2, true));
        assert!(!is_busy(&ballot), "the candidate has won");
    }
}
