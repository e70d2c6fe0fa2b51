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
//!
//! A missing renewal may be the fault of the leader, which could be isolated or paused. When three
//! quarters of a lease have passed, the leader therefore commits a no-op as a probe. The last
//! quarter starts only once an entry is applied, and is extended if that took long.

use std::collections::BTreeMap;

use model::time::Millis;

use crate::coordination::CoordinationCommand;
use crate::objects::Name;
use crate::objects::lock::{Lock, LockHolder};
use crate::state::State;

/// Tracks the leases of all held locks. Times are milliseconds on the local monotonic clock.
#[derive(Debug, Clone, Default)]
pub struct LeaseTracker {
    is_leader: bool,
    last_renewals: BTreeMap<Name, Renewal>,
}

/// The latest acquisition or renewal of a lock.
#[derive(Debug, Clone, Copy)]
struct Renewal {
    token: u64,
    renewals: u64,
    /// The start of the lease.
    started_at: Millis,
    lease_ms: u64,
    /// `None` until an entry is applied while the next renewal is overdue.
    expires_at: Option<Millis>,
}

impl Renewal {
    fn overdue_at(&self) -> Millis {
        Millis(self.started_at.0 + self.lease_ms - self.lease_ms / 4)
    }

    fn deadline(&self) -> Millis {
        self.expires_at.unwrap_or_else(|| self.overdue_at())
    }

    fn on_entry_applied(&mut self, now: Millis) {
        if let Some(delay) = now.0.checked_sub(self.overdue_at().0) {
            // After a long stall, the holder may have to reconnect before it can renew.
            let grace = (4 * delay).clamp(self.lease_ms / 4, self.lease_ms);
            self.expires_at.get_or_insert(Millis(now.0 + grace));
        }
    }
}

impl LeaseTracker {
    /// Creates an empty tracker in the follower state.
    pub fn new() -> Self {
        Self::default()
    }

    /// Starts timing leases. Call this once the new leader has applied all previously committed
    /// entries.
    pub fn on_became_leader(&mut self, now: Millis) {
        self.is_leader = true;
        for renewal in self.last_renewals.values_mut() {
            (renewal.started_at, renewal.expires_at) = (now, None);
        }
    }

    /// Stops timing leases.
    pub fn on_stepped_down(&mut self) {
        self.is_leader = false;
    }

    /// Records new acquisitions and renewals. Call this after applying commands and before applying
    /// more. Takes time linear in the number of locks.
    pub fn on_applied(&mut self, state: &State, now: Millis) {
        self.last_renewals.retain(|id, renewal| {
            with_holder(state.lock(id)).is_some_and(|(lock, _)| lock.token == renewal.token)
        });
        for (lock, holder) in state.locks().filter_map(|lock| with_holder(Some(lock))) {
            let (token, renewals) = (lock.token, holder.renewals);
            match self.last_renewals.get_mut(&lock.id) {
                Some(renewal) if renewal.renewals == renewals => renewal.on_entry_applied(now),
                _ => {
                    let lease_ms = holder.lease_ms;
                    let renewal =
                        Renewal { token, renewals, started_at: now, lease_ms, expires_at: None };
                    self.last_renewals.insert(Name::clone(&lock.id), renewal);
                }
            }
        }
    }

    /// Returns the probes and `Expire` commands that the leader should propose. Each command is
    /// returned again until it has been applied.
    pub fn due_commands(&self, now: Millis) -> Vec<CoordinationCommand> {
        let due = self
            .last_renewals
            .iter()
            .filter(|(_, renewal)| self.is_leader && renewal.deadline() <= now);
        due.map(|(id, &Renewal { token, renewals, expires_at, .. })| match expires_at {
            Some(_) => CoordinationCommand::Expire { id: Name::clone(id), token, renewals },
            None => CoordinationCommand::noop(id),
        })
        .collect()
    }

    /// Returns when the next command is due, or `None` if no lock is held or this node is not the
    /// leader.
    pub fn deadline(&self) -> Option<Millis> {
        self.last_renewals.values().map(Renewal::deadline).min().filter(|_| self.is_leader)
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
        assert_eq!(leases.deadline(), None);
        let token = acquire(&mut state, "j");
        leases.on_applied(&state, Millis(100));
        leases.on_applied(&state, Millis(1600));
        assert_eq!(leases.due_commands(Millis(2099)), []);
        apply(&mut state, CoordinationCommand::Renew { id: "j".into(), token });
        leases.on_applied(&state, Millis(2099));
        // Applying unrelated commands does not extend the lease.
        leases.on_applied(&state, Millis(3000));
        leases.on_applied(&state, Millis(3599));
        leases.on_applied(&state, Millis(4000));
        assert_eq!(leases.deadline(), Some(Millis(4099)));
        assert_eq!(leases.due_commands(Millis(4098)), []);
        assert_eq!(leases.due_commands(Millis(4099)), [expire("j", token, 1)]);
        let [change] = leases.due_commands(Millis(4099)).try_into().unwrap();
        assert_eq!(apply(&mut state, change), CoordinationResult::Done);
        leases.on_applied(&state, Millis(4100));
        assert_eq!(leases.deadline(), None);
    }

    #[test]
    fn new_leader_restarts_leases() {
        let (mut state, mut leases) = (state(), LeaseTracker::new());
        let token = acquire(&mut state, "j");
        leases.on_applied(&state, Millis(0));
        assert_eq!(leases.due_commands(Millis(9000)), [], "followers must not expire leases");
        leases.on_became_leader(Millis(9000));
        leases.on_applied(&state, Millis(10_500));
        assert_eq!(leases.due_commands(Millis(10_999)), []);
        assert_eq!(leases.due_commands(Millis(11_000)), [expire("j", token, 0)]);
        leases.on_stepped_down();
        assert_eq!(leases.due_commands(Millis(20_000)), []);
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
        assert_eq!(leases.due_commands(Millis(2000)), []);
        leases.on_applied(&state, Millis(3000));
        assert_eq!(leases.due_commands(Millis(3500)), [expire("j", next, 0)]);
    }

    #[test]
    fn leader_that_cannot_commit_does_not_expire_leases() {
        let (mut state, mut leases) = (state(), LeaseTracker::new());
        leases.on_became_leader(Millis(0));
        let token = acquire(&mut state, "j");
        leases.on_applied(&state, Millis(0));
        let [probe] = leases.due_commands(Millis(9000)).try_into().unwrap();
        assert_eq!(apply(&mut state, probe), CoordinationResult::NotHeld);
        leases.on_applied(&state, Millis(9000));
        assert_eq!(leases.due_commands(Millis(10_999)), []);
        assert_eq!(leases.due_commands(Millis(11_000)), [expire("j", token, 0)]);
    }

    proptest! {
        /// For any sequence of renewals and leader changes, a lock is held for a full lease after
        /// its last renewal was applied.
        #[test]
        fn lease_never_expires_early(steps in proptest::collection::vec((0..4_u8, 0..3000_u64), 0..60)) {
            let (mut state, mut leases) = (state(), LeaseTracker::new());
            let token = acquire(&mut state, "j");
            leases.on_applied(&state, Millis(0));
            let (mut now, mut renewed, mut elected) = (0, 0, 0);
            for (step, elapsed) in steps {
                now += elapsed;
                match step {
                    0 => {
                        apply(&mut state, CoordinationCommand::Renew { id: "j".into(), token });
                        leases.on_applied(&state, Millis(now));
                        renewed = now;
                    }
                    1 => {
                        leases.on_became_leader(Millis(now));
                        elected = now;
                    }
                    2 => leases.on_stepped_down(),
                    _ => {
                        leases.on_applied(&state, Millis(now));
                        let expired = leases.due_commands(Millis(now));
                        prop_assert!(expired.is_empty() || now >= renewed + LEASE_MS);
                        // A leader that can commit does expire the lease.
                        if leases.is_leader && now >= elected.max(renewed) + LEASE_MS {
                            let due = leases.due_commands(Millis(now + LEASE_MS));
                            let is_expiry = matches!(due[..], [CoordinationCommand::Expire { .. }]);
                            prop_assert!(is_expiry);
                        }
                    }
                }
            }
        }
    }
}
