//! Pure logic that picks the candidate for a leaderless group.
//!
//! A node campaigns only if a majority of voters, itself included, report having no leader, and it
//! ranks first among them. Voters are ranked by last log ID, then by whether they are already
//! campaigning, then by a hash of group and node that spreads leaders over the survivors.
//!
//! All survivors compute the same ranking, which avoids split votes. The candidate uses a term
//! above every reported term, in which none of them has voted. If it does not win in time, the next
//! node in the ranking campaigns too.

use std::collections::BTreeSet;
use std::time::Duration;

use model::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::group::GroupId;
use crate::types::LogId;

/// A node's view of the leader of one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaderProbeReply {
    /// The group is not started on the node or has failed, or the node is still asking its leader.
    Unknown,
    /// The node is the leader.
    Leader { term: u64 },
    /// The node is in contact with `leader`.
    Following { leader: NodeId, term: u64 },
    /// The node has no leader. `term` is its latest term and `last` its last log entry.
    Leaderless { term: u64, last: Option<LogId>, is_candidate: bool },
}

/// The supervisor's next step for a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Plan {
    /// Start an election in a term greater than `above_term`.
    Campaign { above_term: u64 },
    /// A leader was found.
    Follow { leader: NodeId, term: u64 },
    /// A better candidate should campaign.
    Defer,
    /// Too few voters have lost the leader, or this node is a learner; probe again later.
    Wait,
}

/// Time given to each higher-ranked candidate before this node campaigns.
const DEFER_TIMEOUT: Duration = Duration::from_secs(3);

/// The local state of a node that considers a group leaderless.
#[derive(Debug, Clone)]
pub(crate) struct ElectionPlanner<'a> {
    pub(crate) group: GroupId,
    pub(crate) local_id: NodeId,
    pub(crate) term: u64,
    pub(crate) last: Option<LogId>,
    pub(crate) voters: &'a [NodeId],
    /// How long this node has been deferring to better candidates.
    pub(crate) deferred_for: Duration,
}

impl ElectionPlanner<'_> {
    /// Decides based on the replies of the other voters that responded.
    pub(crate) fn decide(&self, replies: &[(NodeId, LeaderProbeReply)]) -> Plan {
        let mut above_term = self.term;
        let mut candidates =
            vec![(self.last, false, tie_breaker(self.group, self.local_id), self.local_id)];
        for &(node, reply) in replies.iter().filter(|(node, _)| self.voters.contains(node)) {
            match reply {
                LeaderProbeReply::Leader { term } if term >= self.term => {
                    return Plan::Follow { leader: node, term };
                }
                // A leader of an older term has not yet learned that it was deposed.
                LeaderProbeReply::Leader { .. } | LeaderProbeReply::Unknown => {}
                LeaderProbeReply::Following { term, .. } => above_term = above_term.max(term),
                LeaderProbeReply::Leaderless { term, last, is_candidate } => {
                    above_term = above_term.max(term);
                    candidates.push((last, is_candidate, tie_breaker(self.group, node), node));
                }
            }
        }
        if !self.voters.contains(&self.local_id) || candidates.len() <= self.voters.len() / 2 {
            return Plan::Wait;
        }
        candidates.sort_unstable_by(|left, right| right.cmp(left));
        let rank = candidates.iter().position(|(_, _, _, node)| *node == self.local_id);
        let rank = u32::try_from(rank.expect("the local node is a candidate")).unwrap_or(u32::MAX);
        if self.deferred_for >= DEFER_TIMEOUT.saturating_mul(rank) {
            Plan::Campaign { above_term }
        } else {
            Plan::Defer
        }
    }
}

/// Returns whether a majority of each voter set is still possible. Always true if the sets are
/// unknown (empty).
pub(crate) fn can_win(voters: &[BTreeSet<NodeId>], rejected_by: &BTreeSet<NodeId>) -> bool {
    is_majority(voters, |node| !rejected_by.contains(&node))
}

/// Returns whether a majority of each voter set satisfies `predicate`.
pub(crate) fn is_majority(voters: &[BTreeSet<NodeId>], predicate: impl Fn(NodeId) -> bool) -> bool {
    voters.iter().all(|set| set.iter().filter(|node| predicate(**node)).count() > set.len() / 2)
}

/// A hash, identical on all nodes, that spreads leaders evenly.
pub(crate) fn tie_breaker(group: GroupId, node: NodeId) -> u64 {
    model::hash::mix(group.0.wrapping_mul(model::hash::GOLDEN_RATIO) ^ node.0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::log_id;

    const VOTERS: &[NodeId] = &[NodeId(1), NodeId(2), NodeId(3)];
    const CAMPAIGN: Plan = Plan::Campaign { above_term: 4 };

    fn planner(local_id: u64, last: (u64, u64)) -> ElectionPlanner<'static> {
        let last = Some(log_id(last.0, last.1));
        let deferred_for = Duration::ZERO;
        ElectionPlanner {
            group: GroupId(9),
            local_id: NodeId(local_id),
            term: 4,
            last,
            voters: VOTERS,
            deferred_for,
        }
    }

    fn leaderless(node: u64, last: (u64, u64)) -> (NodeId, LeaderProbeReply) {
        let last = Some(log_id(last.0, last.1));
        (NodeId(node), LeaderProbeReply::Leaderless { term: 4, last, is_candidate: false })
    }

    #[test]
    fn learner_follows_but_never_campaigns() {
        let learner = planner(7, (4, 9));
        assert_eq!(learner.decide(&[leaderless(1, (4, 8)), leaderless(2, (4, 8))]), Plan::Wait);
        let plan = learner.decide(&[(NodeId(1), LeaderProbeReply::Leader { term: 4 })]);
        assert_eq!(plan, Plan::Follow { leader: NodeId(1), term: 4 });
    }

    #[test]
    fn campaign_requires_leaderless_majority() {
        let following = LeaderProbeReply::Following { leader: NodeId(3), term: 4 };
        assert_eq!(planner(1, (4, 9)).decide(&[]), Plan::Wait);
        assert_eq!(planner(1, (4, 9)).decide(&[(NodeId(2), following)]), Plan::Wait);
        assert_eq!(planner(1, (4, 9)).decide(&[leaderless(2, (4, 8))]), CAMPAIGN);
        // Replies from non-voters are ignored.
        assert_eq!(planner(1, (4, 9)).decide(&[leaderless(7, (4, 8))]), Plan::Wait);
    }

    #[test]
    fn most_up_to_date_log_campaigns() {
        assert_eq!(planner(1, (4, 9)).decide(&[leaderless(2, (4, 10))]), Plan::Defer);
        assert_eq!(planner(1, (4, 9)).decide(&[leaderless(2, (3, 100))]), CAMPAIGN);
    }

    #[test]
    fn follows_leader_unless_term_is_stale() {
        let leader = |term| (NodeId(3), LeaderProbeReply::Leader { term });
        let follow = Plan::Follow { leader: NodeId(3), term: 4 };
        assert_eq!(planner(1, (4, 9)).decide(&[leaderless(2, (4, 9)), leader(4)]), follow);
        assert_eq!(planner(1, (4, 9)).decide(&[leaderless(2, (4, 8)), leader(3)]), CAMPAIGN);
    }

    #[test]
    fn runner_up_campaigns_after_timeout() {
        let mut second = planner(1, (4, 9));
        second.deferred_for = DEFER_TIMEOUT;
        assert_eq!(second.decide(&[leaderless(2, (4, 10))]), CAMPAIGN);
        assert_eq!(second.decide(&[leaderless(2, (4, 10)), leaderless(3, (4, 11))]), Plan::Defer);
    }

    #[test]
    fn existing_candidate_wins_only_ties() {
        let candidate = |node, index| {
            let last = Some(log_id(4, index));
            (NodeId(node), LeaderProbeReply::Leaderless { term: 5, last, is_candidate: true })
        };
        for (local_id, other) in [(1, 2), (2, 1)] {
            assert_eq!(planner(local_id, (4, 9)).decide(&[candidate(other, 9)]), Plan::Defer);
            let campaign = Plan::Campaign { above_term: 5 };
            assert_eq!(planner(local_id, (4, 9)).decide(&[candidate(other, 8)]), campaign);
        }
    }

    #[test]
    fn campaign_exceeds_all_reported_terms() {
        let following = (NodeId(3), LeaderProbeReply::Following { leader: NodeId(2), term: 7 });
        let plan = planner(1, (4, 9)).decide(&[leaderless(2, (4, 8)), following]);
        assert_eq!(plan, Plan::Campaign { above_term: 7 });
    }

    #[test]
    fn joint_voters_need_two_majorities() {
        let set = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let joint = [set(&[1, 2, 3]), set(&[1, 4, 5])];
        assert!(can_win(&joint, &set(&[2, 4])));
        assert!(!can_win(&joint, &set(&[4, 5])));
        assert!(can_win(&[], &set(&[1, 2, 3])), "the voters are unknown");
    }

    proptest! {
        #[test]
        fn exactly_one_connected_voter_campaigns(
            group: u64,
            lasts in proptest::collection::vec((0_u64..3, 0_u64..3), 3),
        ) {
            let last = |node: usize| Some(log_id(lasts[node].0, lasts[node].1));
            let candidates = (0..3).filter(|local_id| {
                let planner = ElectionPlanner {
                    group: GroupId(group), local_id: VOTERS[*local_id], term: 4, last: last(*local_id),
                    voters: VOTERS, deferred_for: Duration::ZERO,
                };
                let others = (0..3).filter(|other| other != local_id);
                let reply = |other| LeaderProbeReply::Leaderless { term: 4, last: last(other), is_candidate: false };
                let replies: Vec<_> = others.map(|other| (VOTERS[other], reply(other))).collect();
                matches!(planner.decide(&replies), Plan::Campaign { .. })
            });
            prop_assert_eq!(candidates.count(), 1);
        }
    }
}
