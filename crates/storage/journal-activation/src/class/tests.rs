//! Tests for the classification table.

use super::*;
use crate::copy_state::StateRecord;
use crate::register::{Adoption, Incarnation};

const INCARNATION: Incarnation = Incarnation(7);

fn class(
    register: Option<i64>,
    state: CopyState,
    is_empty: bool,
    is_initial_member: bool,
) -> CopyClass {
    let incarnation = (state != CopyState::None).then_some(INCARNATION);
    let local =
        LocalState { record: StateRecord { state, incarnation }, is_empty, is_initial_member };
    let register = register.map(|number| Register::from_signed(number).unwrap());
    classify(
        &local,
        &RegisterView { register, incarnation: INCARNATION, adopted: None, holder: None },
    )
}

fn valid(sequence: u64) -> CopyState {
    CopyState::Valid(ActivationSequence::new(sequence).unwrap())
}

fn check(register: i64, local: u64, expected: CopyClass) {
    for is_empty in [false, true] {
        for is_initial_member in [false, true] {
            assert_eq!(class(Some(register), valid(local), is_empty, is_initial_member), expected);
        }
    }
}

#[test]
fn valid_copy_is_classified_by_sequence() {
    check(5, 5, CopyClass::InSync);
    check(5, 4, CopyClass::Stale);
    check(5, 0, CopyClass::Stale);
    check(-5, 4, CopyClass::InSyncPeerClaim);
    check(-5, 5, CopyClass::InSyncOwnClaim);
    check(-1, 1, CopyClass::InSyncOwnClaim);
    check(-5, 3, CopyClass::Stale);
    check(5, 6, CopyClass::Blocked(BlockReason::LocalAhead));
    check(0, 1, CopyClass::Blocked(BlockReason::LocalAhead));
    check(-5, 6, CopyClass::Blocked(BlockReason::LocalAhead));
}

/// Lost metadata must not be mistaken for a new journal.
#[test]
fn missing_or_foreign_register_blocks_copy() {
    for state in [CopyState::None, CopyState::Syncing, valid(0), valid(5)] {
        for (is_empty, is_initial_member) in
            [(true, true), (false, true), (true, false), (false, false)]
        {
            let expected = CopyClass::Blocked(BlockReason::RegisterLost);
            assert_eq!(class(None, state, is_empty, is_initial_member), expected);
        }
    }
    // A different incarnation blocks the copy even if the sequence matches.
    let record = StateRecord { state: valid(5), incarnation: Some(Incarnation(6)) };
    let local = LocalState { record, is_empty: false, is_initial_member: true };
    let register = Register::from_signed(5);
    let view = RegisterView { register, incarnation: INCARNATION, adopted: None, holder: None };
    assert_eq!(classify(&local, &view), CopyClass::Blocked(BlockReason::RegisterLost));
    // An incomplete copy is replaceable in any incarnation.
    let local = LocalState { record: StateRecord { state: CopyState::Syncing, ..record }, ..local };
    assert_eq!(classify(&local, &view), CopyClass::Incomplete);
}

#[test]
fn only_initial_member_activates_new_journal() {
    for (state, register) in [(CopyState::None, 0), (valid(0), 0), (valid(0), -1)] {
        let expected = if register == 0 { CopyClass::InSync } else { CopyClass::InSyncPeerClaim };
        assert_eq!(class(Some(register), state, true, true), expected);
        assert_eq!(class(Some(register), state, true, false), CopyClass::Blank);
    }
    assert_eq!(class(Some(-1), CopyState::None, true, true), CopyClass::Blank);
    assert_eq!(class(Some(1), CopyState::None, true, true), CopyClass::Blank);
    // A journal that had data before it got a register (see `docs/design/journal-pairs.md`).
    assert_eq!(class(Some(0), valid(0), false, true), CopyClass::InSync);
    assert_eq!(class(Some(-1), valid(0), false, true), CopyClass::InSyncPeerClaim);
}

#[test]
fn data_without_state_file_needs_adoption() {
    for register in [0, -1, 1, -5, 5] {
        for is_initial_member in [false, true] {
            let expected = CopyClass::Blocked(BlockReason::NeedsAdoption);
            assert_eq!(class(Some(register), CopyState::None, false, is_initial_member), expected);
        }
    }
    assert_eq!(
        class(Some(0), valid(0), false, false),
        CopyClass::Blocked(BlockReason::NeedsAdoption)
    );
}

#[test]
fn incomplete_copy_is_never_a_candidate() {
    for register in [0, -1, 1, -5, 5] {
        assert_eq!(class(Some(register), CopyState::Syncing, false, true), CopyClass::Incomplete);
    }
}

#[test]
fn damaged_copy_is_replaced() {
    let damaged = CopyState::Damaged(ActivationSequence::new(5));
    for register in [0, 5, -5, -6, 6] {
        assert_eq!(class(Some(register), damaged, true, true), CopyClass::Incomplete);
    }
    assert_eq!(class(None, damaged, false, true), CopyClass::Blocked(BlockReason::RegisterLost));
}

#[test]
fn quarantine_takes_precedence() {
    let quarantined = CopyState::Quarantined(ActivationSequence::new(5));
    for register in [None, Some(5), Some(-6)] {
        let expected = CopyClass::Blocked(BlockReason::Quarantined);
        assert_eq!(class(register, quarantined, false, true), expected);
    }
}

/// A copy ahead of a forced value stays blocked even when the register reaches its sequence,
/// because the histories have diverged (`docs/design/journal-pairs.md`).
#[test]
fn forced_value_starts_new_incarnation() {
    let previous = Incarnation(6);
    let adopted =
        Some(Adoption { incarnation: previous, sequence: ActivationSequence::new(5).unwrap() });
    let class = |register: i64, local: u64, incarnation: Incarnation| {
        let record = StateRecord { state: valid(local), incarnation: Some(incarnation) };
        let local = LocalState { record, is_empty: false, is_initial_member: true };
        let register = Register::from_signed(register);
        classify(
            &local,
            &RegisterView { register, incarnation: INCARNATION, adopted, holder: None },
        )
    };
    assert_eq!(class(5, 5, previous), CopyClass::InSync);
    assert_eq!(class(-6, 5, previous), CopyClass::InSyncPeerClaim);
    assert_eq!(class(5, 4, previous), CopyClass::Stale);
    for register in [5, -6, 6, -7, 7, 9] {
        assert_eq!(
            class(register, 6, previous),
            CopyClass::Blocked(BlockReason::LocalAhead),
            "{register}"
        );
        assert_eq!(
            class(register, 5, Incarnation(5)),
            CopyClass::Blocked(BlockReason::RegisterLost)
        );
    }
    assert_eq!(class(6, 6, INCARNATION), CopyClass::InSync);
    assert_eq!(class(6, 5, previous), CopyClass::Stale);
}

/// Candidates are at most one step from the register, and stale copies are behind it.
#[test]
fn class_matches_distance_from_register() {
    for register in -8..=8_i64 {
        for local in 0..=8_u64 {
            let class = class(Some(register), valid(local), false, true);
            let distance = register.abs() - local.cast_signed();
            match class {
                CopyClass::InSync => assert!(register >= 0 && distance == 0),
                CopyClass::InSyncOwnClaim => assert!(register < 0 && distance == 0),
                CopyClass::InSyncPeerClaim => assert!(register < 0 && distance == 1),
                CopyClass::Stale => assert!(distance > i64::from(register < 0)),
                CopyClass::Blocked(BlockReason::LocalAhead) => assert!(distance < 0),
                other => panic!("{register} {local}: {other:?}"),
            }
        }
    }
}
