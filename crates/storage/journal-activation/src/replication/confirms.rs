//! Decides which batches may be confirmed to clients, using watermarks over their positions
//! (consecutive batch numbers).
//!
//! ```text
//!   positions:                  1 2 3 4 5 6 7 8 9
//!     confirmed                 ──►
//!     acked by the backup       ────►
//!     durable locally           ──────────►
//!     appended                  ────────────────►
//! ```
//!
//! With [`ConfirmGate::LocalOnly`], a batch is confirmed once it is durable locally.
//! [`ConfirmGate::Replicated`] also requires the backup's acknowledgement. [`ConfirmGate::Hold`]
//! pauses confirms, and [`ConfirmGate::Closed`] drops all unconfirmed batches.
//!
//! `confirmed ≤ durable ≤ appended` and `acked ≤ appended` always hold. Every batch is either
//! confirmed exactly once or dropped when the gate closes.

use crate::gate::ConfirmGate;

/// The watermarks of an active journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfirmTracker {
    gate: ConfirmGate,
    appended: u64,
    durable: u64,
    /// Applies to the currently attached backup only.
    acked: u64,
    confirmed: u64,
}

/// An inclusive range of positions to confirm. Each position is returned only once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfirmRange {
    pub from: u64,
    pub through: u64,
}

impl ConfirmTracker {
    /// Creates a tracker with a closed gate. Everything up to `position` counts as durable and
    /// already confirmed.
    pub fn new(position: u64) -> Self {
        Self {
            gate: ConfirmGate::Closed,
            appended: position,
            durable: position,
            acked: position,
            confirmed: position,
        }
    }

    /// Assigns the next position to a batch.
    ///
    /// # Panics
    /// Panics if the gate is closed.
    pub fn append(&mut self) -> u64 {
        assert!(self.gate.is_open(), "cannot append while the gate is closed");
        self.appended += 1;
        self.appended
    }

    /// Records that all positions up to `through` are durable locally.
    ///
    /// # Panics
    /// Panics if `through` was never appended.
    pub fn on_durable(&mut self, through: u64) {
        assert!(
            through <= self.appended,
            "durable position {through} exceeds appended position {}",
            self.appended
        );
        self.durable = self.durable.max(through);
    }

    /// Records that the backup has acknowledged all positions up to `through`. Must not be called
    /// for a lost backup.
    ///
    /// # Panics
    /// Panics if `through` was never appended.
    pub fn on_acked(&mut self, through: u64) {
        assert!(
            through <= self.appended,
            "acked position {through} exceeds appended position {}",
            self.appended
        );
        self.acked = self.acked.max(through);
    }

    /// Resets the acknowledged watermark for a new backup. Positions up to `through` reach the
    /// backup by initial sync, and its acknowledgement of `SyncDone` covers them.
    pub fn on_attached(&mut self, through: u64) {
        self.acked = through;
    }

    /// Changes the gate. Returns the number of unconfirmed batches dropped by closing it.
    pub fn set_gate(&mut self, gate: ConfirmGate) -> u64 {
        self.gate = gate;
        if gate.is_open() {
            return 0;
        }
        let dropped = self.appended - self.confirmed;
        self.confirmed = self.appended;
        self.durable = self.appended;
        self.acked = self.appended;
        dropped
    }

    /// Takes the positions that may be confirmed now. Returns `None` unless `has_lease`, which
    /// means that the lease is currently valid or not required.
    pub fn take_confirmable(&mut self, has_lease: bool) -> Option<ConfirmRange> {
        let through = match self.gate {
            ConfirmGate::Closed | ConfirmGate::Hold => return None,
            ConfirmGate::LocalOnly => self.durable,
            ConfirmGate::Replicated => self.durable.min(self.acked),
        };
        if !has_lease || through <= self.confirmed {
            return None;
        }
        let from = self.confirmed + 1;
        self.confirmed = through;
        Some(ConfirmRange { from, through })
    }

    /// Returns the number of batches waiting for a confirm.
    pub fn unconfirmed(&self) -> u64 {
        self.appended - self.confirmed
    }

    pub fn is_acked(&self, position: u64) -> bool {
        position <= self.acked
    }

    pub fn last_appended(&self) -> u64 {
        self.appended
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn range(from: u64, through: u64) -> ConfirmRange {
        ConfirmRange { from, through }
    }

    #[test]
    fn gate_selects_confirm_rule() {
        let mut confirms = ConfirmTracker::new(10);
        confirms.set_gate(ConfirmGate::LocalOnly);
        for position in 11..=15 {
            assert_eq!(confirms.append(), position);
        }
        assert_eq!(confirms.take_confirmable(true), None);
        confirms.on_durable(12);
        assert_eq!(confirms.take_confirmable(false), None, "no lease");
        assert_eq!(confirms.take_confirmable(true), Some(range(11, 12)));
        assert_eq!(confirms.take_confirmable(true), None, "each position is returned once");
        confirms.set_gate(ConfirmGate::Hold);
        confirms.on_durable(15);
        assert_eq!((confirms.take_confirmable(true), confirms.unconfirmed()), (None, 3));
        confirms.set_gate(ConfirmGate::Replicated);
        assert_eq!(confirms.take_confirmable(true), None);
        confirms.on_acked(14);
        assert_eq!(confirms.take_confirmable(true), Some(range(13, 14)));
        // After the backup is lost, unacknowledged batches wait until the next activation sequence
        // is committed.
        assert_eq!(confirms.take_confirmable(true), None);
        confirms.set_gate(ConfirmGate::LocalOnly);
        assert_eq!(confirms.take_confirmable(true), Some(range(15, 15)));
    }

    #[test]
    fn replicated_confirm_requires_both_disks() {
        let mut confirms = ConfirmTracker::new(0);
        confirms.set_gate(ConfirmGate::Replicated);
        confirms.append();
        assert!(!confirms.is_acked(1));
        confirms.on_acked(1);
        assert!(confirms.is_acked(1));
        assert_eq!(confirms.take_confirmable(true), None);
        confirms.on_durable(1);
        assert_eq!(confirms.take_confirmable(true), Some(range(1, 1)));
    }

    #[test]
    fn closing_gate_drops_unconfirmed() {
        let mut confirms = ConfirmTracker::new(0);
        confirms.set_gate(ConfirmGate::Replicated);
        for _ in 0..3 {
            confirms.append();
        }
        confirms.on_durable(3);
        confirms.on_acked(1);
        assert_eq!(confirms.take_confirmable(true), Some(range(1, 1)));
        assert_eq!(confirms.set_gate(ConfirmGate::Closed), 2);
        assert_eq!((confirms.unconfirmed(), confirms.take_confirmable(true)), (0, None));
        // Late updates for dropped batches confirm nothing after the gate reopens.
        confirms.on_durable(3);
        confirms.on_acked(3);
        confirms.set_gate(ConfirmGate::LocalOnly);
        assert_eq!(confirms.take_confirmable(true), None);
    }

    proptest! {
        /// The model tracks each position individually.
        #[test]
        fn watermarks_match_model(steps in proptest::collection::vec((0..7_u8, 0..6_u64, any::<bool>()), 0..80)) {
            let mut confirms = ConfirmTracker::new(0);
            let mut gate = ConfirmGate::Closed;
            let (mut appended, mut durable, mut acked) = (0_u64, 0_u64, 0_u64);
            let mut pending: BTreeSet<u64> = BTreeSet::new();
            for (step, amount, has_lease) in steps {
                match step {
                    0 | 1 if gate.is_open() => {
                        appended += 1;
                        prop_assert_eq!(confirms.append(), appended);
                        pending.insert(appended);
                    }
                    2 => {
                        durable = durable.max((durable + amount).min(appended));
                        confirms.on_durable(durable);
                    }
                    3 => {
                        acked = acked.max((acked + amount).min(appended));
                        confirms.on_acked(acked);
                    }
                    4 => {
                        gate = [ConfirmGate::Closed, ConfirmGate::Hold, ConfirmGate::Replicated, ConfirmGate::LocalOnly, ConfirmGate::Replicated, ConfirmGate::LocalOnly]
                            [usize::try_from(amount).unwrap()];
                        let dropped = confirms.set_gate(gate);
                        if !gate.is_open() {
                            prop_assert_eq!(dropped, pending.len() as u64);
                            pending.clear();
                            (durable, acked) = (appended, appended);
                        }
                    }
                    _ => {
                        let is_confirmable = |position: &u64| has_lease && match gate {
                            ConfirmGate::Closed | ConfirmGate::Hold => false,
                            ConfirmGate::LocalOnly => *position <= durable,
                            ConfirmGate::Replicated => *position <= durable && *position <= acked,
                        };
                        let expected: Vec<u64> = pending.iter().copied().filter(is_confirmable).collect();
                        let actual: Vec<u64> = confirms
                            .take_confirmable(has_lease)
                            .map_or_default(|range| (range.from..=range.through).collect());
                        prop_assert_eq!(&actual, &expected);
                        for position in actual {
                            pending.remove(&position);
                        }
                    }
                }
                prop_assert_eq!(confirms.unconfirmed(), pending.len() as u64);
            }
        }
    }
}
