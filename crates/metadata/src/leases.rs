//! Lease timing on the leader, which expires locks that are no longer renewed.
//!
//! ```text
//!   holder   │ sends a renewal ........ stops confirming, a tenth early
//!            │     ╲                   │
//!   leader   │      ╲ applies it ......│......... proposes Expire
//!            └───────┴─────────────────┴─────────┴──► time (independent clocks)
//! ```
//!
//! The leader times a lease on its monotonic clock, starting when it applied the last renewal or
//! became leader, whichever is later. A renewal applied by the previous leader is therefore never
//! cut short, at the cost of up to one extra lease after an election. `Expire` carries the renewal
//! count, so a renewal that is applied first cancels the expiry.

use std::collections::BTreeMap;

use model::time::Millis;

use crate::coordination::CoordinationCommand;
use crate::objects::Name;
use crate::objects::lock::{Lock, LockHolder};
use crate::state::State;

/// Tracks the leases of all held locks. Times are milliseconds on the local monotonic clock.
#[derive(Debug, Clone, Default)]
pub struct LeaseTracker {
    leader_since: Option<Millis>,
    last_renewals: BTreeMap<Name, Renewal>,
}

/// The latest acquisition or renewal of a lock.
#[derive(Debug, Clone, Copy)]
struct Renewal {
    token: u64,
    renewals: u64,
    applied_at: Millis,
}

impl LeaseTracker {
    /// Creates an empty tracker in the follower state.
    pub fn new() -> Self {
        Self::default()
    }

    /// Starts timing leases. Call this once the new leader has applied all previously committed
    /// entries.
    pub fn on_became_leader(&mut self, now: Millis) {
        self.leader_since = Some(now);
    }

    /// Stops timing leases.
    pub fn on_stepped_down(&mut self) {
        self.leader_since = None;
    }

    /// Records new acquisitions and renewals. Call this after applying commands and before applying
    /// more. Takes time linear in the number of locks.
    pub fn on_applied(&mut self, state: &State, now: Millis) {
        self.last_renewals.retain(|id, renewal| {
            with_holder(state.lock(id)).is_some_and(|(lock, _)| lock.token == renewal.token)
        });
        for (lock, holder) in state.locks().filter_map(|lock| with_holder(Some(lock))) {
            let (token, renewals) = (lock.token, holder.renewals);
            let previous = self.last_renewals.get(&lock.id);
            if previous
                .is_none_or(|previous| (previous.token, previous.renewals) != (token, renewals))
            {
                self.last_renewals
                    .insert(Name::clone(&lock.id), Renewal { token, renewals, applied_at: now });
            }
        }
    }

    /// Returns the `Expire` commands that the leader should propose. Each command is returned again
    /// until it has been applied.
    pub fn expired(&self, state: &State, now: Millis) -> Vec<CoordinationCommand> {
        self.expiry_times(state)
            .filter(|(expires_at, ..)| *expires_at <= now)
            .map(|(_, id, renewal)| CoordinationCommand::Expire {
                id: Name::clone(id),
                token: renewal.token,
                renewals: renewal.renewals,
            })
            .collect()
    }

    /// Returns the next expiry time, or `None` if no lock is held or this node is not the leader.
    pub fn deadline(&self, state: &State) -> Option<Millis> {
        self.expiry_times(state).map(|(expires_at, ..)| expires_at).min()
    }

    fn expiry_times<'l>(
        &'l self,
        state: &'l State,
    ) -> impl Iterator<Item = (Millis, &'l Name, &'l Renewal)> {
        let leader_since = self.leader_since;
        self.last_renewals.iter().filter_map(move |(id, renewal)| {
            let (_, holder) = with_holder(state.lock(id))?;
            let start = renewal.applied_at.max(leader_since?);
            Some((Millis(start.0.saturating_add(holder.lease_ms)), id, renewal))
        })
    }
}

fn with_holder(lock: Option<&std::sync::Arc<Lock>>) -> Option<(&Lock, &LockHolder)> {
    let lock = lock?;
    Some((lock, lock.holder.as_ref()?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::command::Command;
    use crate::coordination::CoordinationResult;
    use crate::fixture::state;

    const LEASE_MS: u64 = 2000;

    fn apply(state: &mut State, change: CoordinationCommand) -> CoordinationResult {
        state.apply(Command::Coordinate(change)).unwrap().coordination.unwrap()
    }

    fn acquire(state: &mut State, id: &str) -> u64 {
        let (id, node, boot, attempt) = (id.into(), 1, 1, 1);
        let result = apply(
            state,
            CoordinationCommand::Acquire { id, node, boot, attempt, lease_ms: LEASE_MS },
        );
        let CoordinationResult::Granted { token } = result else { panic!("{result:?}") };
        token
    }

    fn expire(id: &str, token: u64, renewals: u64) -> CoordinationCommand {
        CoordinationCommand::Expire { id: id.into(), token, renewals }
    }

    #[test]
    fn lock_expires_one_lease_after_last_renewal() {
        let (mut state, mut leases) = (state(), LeaseTracker::new());
        leases.on_became_leader(Millis(0));
        assert_eq!(leases.deadline(&state), None);
        let token = acquire(&mut state, "j");
        leases.on_applied(&state, Millis(100));
        assert_eq!(leases.expired(&state, Millis(2099)), []);
        apply(&mut state, CoordinationCommand::Renew { id: "j".into(), token });
        leases.on_applied(&state, Millis(2099));
        // Applying unrelated commands does not extend the lease.
        leases.on_applied(&state, Millis(3000));
        assert_eq!(leases.deadline(&state), Some(Millis(4099)));
        assert_eq!(leases.expired(&state, Millis(4098)), []);
        assert_eq!(leases.expired(&state, Millis(4099)), [expire("j", token, 1)]);
        let [change] = leases.expired(&state, Millis(4099)).try_into().unwrap();
        assert_eq!(apply(&mut state, change), CoordinationResult::Done);
        leases.on_applied(&state, Millis(4100));
        assert_eq!(leases.deadline(&state), None);
    }

    #[test]
    fn new_leader_restarts_leases() {
        let (mut state, mut leases) = (state(), LeaseTracker::new());
        let token = acquire(&mut state, "j");
        leases.on_applied(&state, Millis(0));
        assert_eq!(leases.expired(&state, Millis(9000)), [], "followers must not expire leases");
        leases.on_became_leader(Millis(9000));
        assert_eq!(leases.expired(&state, Millis(10_999)), []);
        assert_eq!(leases.expired(&state, Millis(11_000)), [expire("j", token, 0)]);
        leases.on_stepped_down();
        assert_eq!(leases.expired(&state, Millis(20_000)), []);
    }

    #[test]
    fn reacquired_lock_starts_new_lease() {
        let (mut state, mut leases) = (state(), LeaseTracker::new());
        leases.on_became_leader(Millis(0));
        let token = acquire(&mut state, "j");
        leases.on_applied(&state, Millis(0));
        apply(&mut state, CoordinationCommand::Release { id: "j".into(), token });
        let next = acquire(&mut state, "j");
        leases.on_applied(&state, Millis(1500));
        assert_eq!(leases.expired(&state, Millis(2000)), []);
        assert_eq!(leases.expired(&state, Millis(3500)), [expire("j", next, 0)]);
    }

    proptest! {
        /// For any sequence of renewals and leader changes, a lock is held for a full lease after
        /// its last renewal was applied.
        #[test]
        fn lease_never_expires_early(steps in proptest::collection::vec((0..4_u8, 0..3000_u64), 0..60)) {
            let (mut state, mut leases) = (state(), LeaseTracker::new());
            let token = acquire(&mut state, "j");
            leases.on_applied(&state, Millis(0));
            let (mut now, mut renewed) = (0, 0);
            for (step, elapsed) in steps {
                now += elapsed;
                match step {
                    0 => {
                        apply(&mut state, CoordinationCommand::Renew { id: "j".into(), token });
                        leases.on_applied(&state, Millis(now));
                        renewed = now;
                    }
                    1 => leases.on_became_leader(Millis(now)),
                    2 => leases.on_stepped_down(),
                    _ => {
                        let expired = leases.expired(&state, Millis(now));
                        prop_assert!(expired.is_empty() || now >= renewed + LEASE_MS);
                        // A leader does expire the lease once it is due.
                        if leases.leader_since.is_some_and(|since| now >= since.0.max(renewed) + LEASE_MS) {
                            prop_assert_eq!(expired.len(), 1);
                        }
                    }
                }
            }
        }
    }
}
