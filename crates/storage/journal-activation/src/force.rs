//! Previews the effect of an operator forcing the register to sequence N.
//!
//! ```text
//!  incarnation of the copy   sequence   result
//!  adopted                   N          in sync
//!  adopted                   below N    stale, will be overwritten
//!  adopted                   above N    blocked
//!  other                     any        blocked
//! ```

use crate::class::{CopyClass, classify};
use crate::copy_state::{CopyState, LocalState};
use crate::register::{Adoption, Incarnation, Register, RegisterView};
use crate::sequence::ActivationSequence;

/// Describes the risk of any change to the sequence of a single copy.
pub const LOCAL_SEQUENCE_RISK: &str = "with the new sequence, this copy may overwrite the other \
    or be overwritten by it, which can lose confirmed messages; compare the copies with \
    `leveretctl activation list`";

/// An operator's request to overwrite a journal's register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForcedSequence {
    /// The sequence a copy must have to be in sync.
    pub to: ActivationSequence,
    /// The register incarnation whose copies remain usable.
    pub adopted_incarnation: Incarnation,
    /// The new register incarnation.
    pub incarnation: Incarnation,
}

/// A risk of forcing a sequence. Copies are identified by their index in the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ForceRisk {
    /// Operations may have been confirmed under a sequence above the forced value.
    Rollback {
        /// The last sequence under which operations may have been confirmed.
        confirmed: ActivationSequence,
    },
    /// The copy may be served afterwards, although the register does not show it to be current.
    BecomesEligible(usize),
    /// The copy may be served now, but not afterwards.
    BecomesIneligible(usize),
    /// The copy's sequence is above the forced value.
    Newer(usize, ActivationSequence),
    /// The copy could not be inspected and may be newer than the others.
    Unavailable(usize),
    /// The copy has data but no sequence, and there is no register to show that it is not newer.
    UnknownAge(usize),
    /// None of the inspected copies could be served afterwards.
    NoCandidate,
}

impl ForcedSequence {
    /// The register as it would read afterwards.
    pub fn view(&self) -> RegisterView {
        let adopted = Adoption { incarnation: self.adopted_incarnation, sequence: self.to };
        RegisterView {
            register: Some(Register::Committed(self.to)),
            incarnation: self.incarnation,
            adopted: Some(adopted),
            holder: None,
        }
    }

    /// Returns the class a copy would have afterwards.
    pub fn classify(&self, local: &LocalState) -> CopyClass {
        classify(local, &self.view())
    }

    /// Lists all risks. An empty list means that no data can be lost.
    ///
    /// Only the register shows that a copy is current. A comparison of the copies does not, because
    /// the newest one may be gone, or belong to another incarnation
    /// (`docs/design/journal-pairs.md`).
    ///
    /// `None` in `copies` stands for an unreachable node or an unreadable state file.
    pub fn risks(&self, before: &RegisterView, copies: &[Option<LocalState>]) -> Vec<ForceRisk> {
        let mut risks = Vec::new();
        let confirmed = before.register.map(Register::confirmed);
        if let Some(confirmed) = confirmed.filter(|confirmed| *confirmed > self.to) {
            risks.push(ForceRisk::Rollback { confirmed });
        }
        let mut has_candidate = false;
        for (index, copy) in copies.iter().enumerate() {
            let Some(local) = copy else {
                risks.push(ForceRisk::Unavailable(index));
                continue;
            };
            let is_candidate = self.classify(local).may_activate();
            has_candidate |= is_candidate;
            match (classify(local, before).may_activate(), is_candidate) {
                (false, true) => risks.push(ForceRisk::BecomesEligible(index)),
                (true, false) => risks.push(ForceRisk::BecomesIneligible(index)),
                _ => {}
            }
            if let Some(sequence) = local.record.state.last_sequence()
                && sequence > self.to
                // Nothing is confirmed under an open claim.
                && confirmed.is_none_or(|confirmed| confirmed > self.to || sequence > confirmed.next())
            {
                risks.push(ForceRisk::Newer(index, sequence));
            }
            // A syncing copy has nothing that its source lacks.
            let has_own_data = !local.is_empty && local.record.state != CopyState::Syncing;
            if has_own_data && confirmed.is_none() && local.record.state.last_sequence().is_none() {
                risks.push(ForceRisk::UnknownAge(index));
            }
        }
        if !has_candidate {
            risks.push(ForceRisk::NoCandidate);
        }
        risks
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::class::BlockReason;
    use crate::copy_state::StateRecord;

    const INCARNATION: Incarnation = Incarnation(7);

    fn sequence(number: u64) -> ActivationSequence {
        ActivationSequence::new(number).unwrap()
    }

    fn copy(state: CopyState) -> LocalState {
        let record = StateRecord { state, incarnation: Some(INCARNATION) };
        LocalState { record, is_empty: false, is_initial_member: false }
    }

    /// A valid copy at the given sequence, or `None` for an unavailable copy.
    fn copy_at(sequence: impl Into<Option<u64>>) -> Option<LocalState> {
        sequence.into().map(|number| copy(CopyState::Valid(self::sequence(number))))
    }

    fn view(number: Option<i64>) -> RegisterView {
        let register = number.map(|number| Register::from_signed(number).unwrap());
        RegisterView { register, incarnation: INCARNATION, adopted: None, holder: None }
    }

    fn risks(before: Option<i64>, to: u64, copies: &[Option<LocalState>]) -> Vec<ForceRisk> {
        let force = ForcedSequence {
            to: sequence(to),
            adopted_incarnation: INCARNATION,
            incarnation: Incarnation(8),
        };
        force.risks(&view(before), copies)
    }

    #[test]
    fn forcing_current_copy_has_no_risks() {
        assert_eq!(risks(Some(6), 6, &[copy_at(6), copy_at(5)]), []);
        // Rolling back an open claim loses no data. A copy that already persisted the claimed
        // sequence was a candidate and becomes blocked.
        assert_eq!(risks(Some(-6), 5, &[copy_at(5), copy_at(5)]), []);
        assert_eq!(
            risks(Some(-6), 5, &[copy_at(5), copy_at(6)]),
            [ForceRisk::BecomesIneligible(1)]
        );
    }

    #[test]
    fn risks_are_reported() {
        let rollback = ForceRisk::Rollback { confirmed: sequence(6) };
        let newer = ForceRisk::Newer(1, sequence(6));
        let eligible = ForceRisk::BecomesEligible(0);
        let older_wins = risks(Some(6), 5, &[copy_at(5), copy_at(6)]);
        assert_eq!(older_wins, [rollback, eligible, ForceRisk::BecomesIneligible(1), newer]);
        // The main use case: the newest copy is unavailable.
        assert_eq!(
            risks(Some(6), 5, &[copy_at(5), copy_at(None)]),
            [rollback, eligible, ForceRisk::Unavailable(1)]
        );
        assert_eq!(risks(None, 6, &[copy_at(6), copy_at(5)]), [eligible]);
        assert_eq!(risks(None, 5, &[copy_at(5), copy_at(6)]), [eligible, newer]);
        assert_eq!(
            risks(None, 4, &[copy_at(3), Some(copy(CopyState::Syncing))]),
            [ForceRisk::NoCandidate]
        );
        let quarantined = Some(copy(CopyState::Quarantined(Some(sequence(6)))));
        assert_eq!(risks(None, 5, &[copy_at(5), quarantined]), [eligible, newer]);
        let copies = [copy_at(5), Some(copy(CopyState::Damaged(None)))];
        assert_eq!(risks(None, 5, &copies), [eligible, ForceRisk::UnknownAge(1)]);
        assert_eq!(risks(Some(5), 5, &copies), []);
    }

    /// Every sequence up to 3, in the register's incarnation and in two others.
    fn histories() -> impl Iterator<Item = Adoption> {
        (0..12).map(|n| Adoption { incarnation: Incarnation(5 + n / 4), sequence: sequence(n % 4) })
    }

    fn all_copies() -> Vec<LocalState> {
        use CopyState::{Damaged, Quarantined, Syncing, Valid};
        let mut copies = [CopyState::None, Syncing, Damaged(None)].map(copy).to_vec();
        copies.push(LocalState { is_empty: true, is_initial_member: true, ..copies[0] });
        for Adoption { incarnation, sequence } in histories() {
            for state in [Valid(sequence), Damaged(Some(sequence)), Quarantined(Some(sequence))] {
                let record = StateRecord { state, incarnation: Some(incarnation) };
                copies.push(LocalState { record, ..copy(state) });
            }
        }
        copies
    }

    #[test]
    fn change_without_risks_neither_promotes_nor_unblocks_a_copy() {
        let copies = all_copies();
        let pairs = || copies.iter().flat_map(|a| copies.iter().map(|b| [*a, *b]));
        let views = (-3..=3).map(Some).chain([None]).flat_map(|register| {
            let adoptions = histories().filter(|adopted| adopted.incarnation == Incarnation(6));
            let adoptions = adoptions.map(Some).chain([None]);
            adoptions.map(move |adopted| RegisterView { adopted, ..view(register) })
        });
        let has_diverged = |class| {
            matches!(class, CopyClass::Blocked(BlockReason::LocalAhead | BlockReason::RegisterLost))
        };
        for before in views {
            for Adoption { incarnation: adopted_incarnation, sequence: to } in histories() {
                let force = ForcedSequence { to, adopted_incarnation, incarnation: Incarnation(8) };
                let safe = pairs().filter(|pair| force.risks(&before, &pair.map(Some)).is_empty());
                for local in safe.flatten() {
                    let (old, new) = (classify(&local, &before), force.classify(&local));
                    let case = (before, force, local);
                    assert_eq!(old.may_activate(), new.may_activate(), "{case:?}");
                    assert!(!has_diverged(old) || matches!(new, CopyClass::Blocked(_)), "{case:?}");
                }
            }
        }
    }
}
