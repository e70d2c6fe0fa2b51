//! Pure logic that decides when a group may hibernate.
//!
//! A hibernating group has no openraft instance and no tasks. Its log, vote and state machine are
//! retained, so to Raft it is merely a slow node. See `docs/design/raft.md` for the safety
//! argument.
//!
//! The leader hibernates first, once all connected members have caught up, and notifies the
//! followers. They hibernate when their append sessions have ended. A group wakes only on use.

use std::time::Duration;

use crate::types::LogId;

/// Controls when idle groups hibernate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HibernationPolicy {
    /// Idle time after which a group hibernates. `None` disables hibernation.
    pub idle_timeout: Option<Duration>,
    /// Soft limit on awake groups. Above it, the least recently used groups hibernate early.
    pub max_awake: usize,
    /// Like `max_awake`, for the estimated memory of the awake groups in bytes.
    pub max_bytes: u64,
}

impl HibernationPolicy {
    /// No group hibernates.
    pub const NEVER: Self = Self { idle_timeout: None, max_awake: usize::MAX, max_bytes: u64::MAX };
}

/// Estimates the memory of an openraft instance that has appended `entries`. The estimate is
/// cautious: it was measured with a version whose buffers had a fixed size.
pub(crate) fn instance_bytes(entries: u64, last_entry_bytes: u64) -> u64 {
    (120 << 10) + entries.saturating_mul(1280).max(last_entry_bytes).min(1 << 20)
}

/// Idle timeout while the awake groups exceed a limit of the policy.
pub(crate) const OVER_LIMIT_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Idle timeout while they use half as much memory again as allowed, as when a backup visits them all.
pub(crate) const SHORT_IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// Leaders that proposals may wake at the same time on one node. Without a limit, closing a connection with
/// thousands of consumers starts enough tasks to delay the heartbeats between nodes. Followers wake
/// without a limit, because their leaders are waiting for them.
pub(crate) const MAX_WAKING_LEADERS: usize = 64;
/// A leader that no majority has acknowledged stops counting towards [`MAX_WAKING_LEADERS`] after
/// this long, so that it does not hold up healthy groups.
pub(crate) const WAKE_PERMIT_TIMEOUT: Duration = Duration::from_millis(500);
/// Extra time a leader stays awake for a connected member that is not catching up. A leader probe
/// from that member wakes the leader again.
const LAGGING_FOLLOWER_TIMEOUT: Duration = Duration::from_mins(1);

/// The state of a group that determines whether it may hibernate.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct Activity {
    /// Time since the last use.
    pub(crate) idle: Duration,
    pub(crate) last: Option<LogId>,
    pub(crate) committed: Option<LogId>,
    pub(crate) applied: Option<LogId>,
    /// Whether all records, including votes, are synced.
    pub(crate) is_durable: bool,
    /// Whether openraft has stopped with an error.
    pub(crate) has_failed: bool,
    /// The current term, if this node won its election.
    pub(crate) elected_term: Option<u64>,
    /// The term in which this node may propose.
    pub(crate) leader_term: Option<u64>,
    /// Whether a membership change is in progress.
    pub(crate) is_changing: bool,
    /// Whether a connected member is missing entries.
    pub(crate) has_lagging_follower: bool,
    /// Whether an incoming append session or snapshot transfer is open.
    pub(crate) is_receiving: bool,
    pub(crate) is_sending_snapshot: bool,
    /// Whether this node is campaigning or has recently granted a vote.
    pub(crate) is_voting: bool,
}

/// The reason why a group cannot hibernate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StayAwake {
    RecentlyUsed,
    /// The failure must remain visible to callers.
    Failed,
    Unsynced,
    /// Some entries are uncommitted or unapplied.
    PendingEntries,
    MembershipChange,
    LaggingFollower,
    /// A leader is sending entries or a snapshot.
    Receiving,
    SendingSnapshot,
    Election,
}

impl Activity {
    /// Returns `Ok` if the group may hibernate.
    pub(crate) fn check_hibernation(&self, idle_timeout: Duration) -> Result<(), StayAwake> {
        let stay_awake_if =
            |condition: bool, reason: StayAwake| if condition { Err(reason) } else { Ok(()) };
        stay_awake_if(self.idle < idle_timeout, StayAwake::RecentlyUsed)?;
        stay_awake_if(self.has_failed, StayAwake::Failed)?;
        stay_awake_if(!self.is_durable, StayAwake::Unsynced)?;
        stay_awake_if(self.is_voting, StayAwake::Election)?;
        stay_awake_if(self.is_receiving, StayAwake::Receiving)?;
        stay_awake_if(self.is_sending_snapshot, StayAwake::SendingSnapshot)?;
        stay_awake_if(self.is_changing, StayAwake::MembershipChange)?;
        stay_awake_if(self.committed != self.applied, StayAwake::PendingEntries)?;
        if self.elected_term.is_none() {
            // The leader wakes a follower to send missing entries.
            return Ok(());
        }
        // Elected but unable to propose: the no-op entry is unapplied, or a transfer is running.
        stay_awake_if(self.elected_term != self.leader_term, StayAwake::Election)?;
        stay_awake_if(self.last != self.committed, StayAwake::PendingEntries)?;
        stay_awake_if(
            self.has_lagging_follower && self.idle < idle_timeout + LAGGING_FOLLOWER_TIMEOUT,
            StayAwake::LaggingFollower,
        )
    }
}

/// Returns the idle timeout that applies while `awake` groups are awake and use `bytes`.
pub(crate) fn effective_idle_timeout(
    policy: HibernationPolicy,
    awake: usize,
    bytes: u64,
) -> Option<Duration> {
    let idle_timeout = policy.idle_timeout?;
    if bytes > policy.max_bytes.saturating_add(policy.max_bytes / 2) {
        return Some(idle_timeout.min(SHORT_IDLE_TIMEOUT));
    }
    let is_over_limit = awake > policy.max_awake || bytes > policy.max_bytes;
    Some(if is_over_limit { idle_timeout.min(OVER_LIMIT_IDLE_TIMEOUT) } else { idle_timeout })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

    fn leader() -> Activity {
        let last = Some(log_id(4, 9));
        Activity {
            idle: IDLE_TIMEOUT,
            last,
            committed: last,
            applied: last,
            is_durable: true,
            has_failed: false,
            elected_term: Some(4),
            leader_term: Some(4),
            is_changing: false,
            has_lagging_follower: false,
            is_receiving: false,
            is_sending_snapshot: false,
            is_voting: false,
        }
    }

    fn follower() -> Activity {
        Activity { elected_term: None, leader_term: None, ..leader() }
    }

    #[test]
    fn only_idle_groups_hibernate() {
        assert_eq!(leader().check_hibernation(IDLE_TIMEOUT), Ok(()));
        assert_eq!(follower().check_hibernation(IDLE_TIMEOUT), Ok(()));
        let idle = Duration::from_millis(9_999);
        assert_eq!(
            Activity { idle, ..leader() }.check_hibernation(IDLE_TIMEOUT),
            Err(StayAwake::RecentlyUsed)
        );
        assert_eq!(
            Activity { idle, ..follower() }.check_hibernation(IDLE_TIMEOUT),
            Err(StayAwake::RecentlyUsed)
        );
        let empty = Activity { last: None, committed: None, applied: None, ..follower() };
        assert_eq!(
            empty.check_hibernation(IDLE_TIMEOUT),
            Ok(()),
            "an uninitialized group may hibernate"
        );
    }

    #[test]
    fn pending_work_prevents_hibernation() {
        for base in [leader(), follower()] {
            let cases = [
                (Activity { has_failed: true, ..base.clone() }, StayAwake::Failed),
                (Activity { is_durable: false, ..base.clone() }, StayAwake::Unsynced),
                (Activity { is_voting: true, ..base.clone() }, StayAwake::Election),
                (Activity { is_receiving: true, ..base.clone() }, StayAwake::Receiving),
                (
                    Activity { is_sending_snapshot: true, ..base.clone() },
                    StayAwake::SendingSnapshot,
                ),
                (Activity { is_changing: true, ..base.clone() }, StayAwake::MembershipChange),
                (Activity { applied: Some(log_id(4, 8)), ..base }, StayAwake::PendingEntries),
            ];
            for (activity, reason) in cases {
                assert_eq!(activity.check_hibernation(IDLE_TIMEOUT), Err(reason));
            }
        }
    }

    #[test]
    fn leader_hibernates_after_replication_completes() {
        let before = Some(log_id(4, 8));
        let uncommitted = Activity { committed: before, applied: before, ..leader() };
        assert_eq!(uncommitted.check_hibernation(IDLE_TIMEOUT), Err(StayAwake::PendingEntries));
        let uncommitted = Activity { committed: before, applied: before, ..follower() };
        assert_eq!(
            uncommitted.check_hibernation(IDLE_TIMEOUT),
            Ok(()),
            "committing is the leader's job"
        );
        assert_eq!(
            Activity { leader_term: None, ..leader() }.check_hibernation(IDLE_TIMEOUT),
            Err(StayAwake::Election)
        );
        let lagging = Activity { has_lagging_follower: true, ..leader() };
        assert_eq!(lagging.check_hibernation(IDLE_TIMEOUT), Err(StayAwake::LaggingFollower));
        let idle = IDLE_TIMEOUT + LAGGING_FOLLOWER_TIMEOUT;
        assert_eq!(
            Activity { idle, ..lagging }.check_hibernation(IDLE_TIMEOUT),
            Ok(()),
            "the lagging follower timed out"
        );
    }

    #[test]
    fn idle_timeout_shrinks_above_awake_limit() {
        let policy =
            HibernationPolicy { idle_timeout: Some(IDLE_TIMEOUT), max_awake: 3, max_bytes: 9 };
        assert_eq!(effective_idle_timeout(policy, 3, 9), Some(IDLE_TIMEOUT));
        assert_eq!(effective_idle_timeout(policy, 4, 9), Some(OVER_LIMIT_IDLE_TIMEOUT));
        assert_eq!(effective_idle_timeout(policy, 3, 10), Some(OVER_LIMIT_IDLE_TIMEOUT));
        assert_eq!(effective_idle_timeout(policy, 3, 14), Some(SHORT_IDLE_TIMEOUT));
        for idle_timeout in [Some(Duration::from_millis(20)), None] {
            assert_eq!(
                effective_idle_timeout(HibernationPolicy { idle_timeout, ..policy }, 4, 9),
                idle_timeout
            );
        }
    }
}
