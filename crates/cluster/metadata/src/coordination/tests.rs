//! Tests for locks and registers, including their recovery from snapshots, the store and log
//! replay.

use proptest::prelude::*;

use super::*;
use crate::command::{Command, PutNode};
use crate::fixture::{records, state};
use crate::objects::node::NodeRole;
use crate::refusal::RefusalKind;
use crate::state::State;
use crate::store::{self, KvStore, MemoryStore, dump};

const LEASE_MS: u64 = 2000;

fn apply(state: &mut State, change: CoordinationCommand) -> CoordinationResult {
    state.apply(Command::Coordinate(change)).unwrap().coordination.unwrap()
}

fn acquire(state: &mut State, id: &str, node: u64, attempt: u64) -> CoordinationResult {
    apply(
        state,
        CoordinationCommand::Acquire { id: id.into(), node, boot: 1, attempt, lease_ms: LEASE_MS },
    )
}

fn expect_token(result: &CoordinationResult) -> u64 {
    let CoordinationResult::Granted { token } = result else { panic!("{result:?}") };
    *token
}

fn release(state: &mut State, id: &str, token: u64) -> CoordinationResult {
    apply(state, CoordinationCommand::Release { id: id.into(), token })
}

fn create(state: &mut State, id: &str) -> CoordinationResult {
    apply(state, CoordinationCommand::Create { id: id.into(), initial_node: 1, incarnation: 9 })
}

fn compare_and_set(
    state: &mut State,
    id: &str,
    expected: i64,
    new: i64,
    token: u64,
) -> CoordinationResult {
    apply(
        state,
        CoordinationCommand::CompareAndSet { id: id.into(), incarnation: 9, expected, new, token },
    )
}

fn value(state: &State, id: &str) -> Option<i64> {
    state.coordination_view(id).register.map(|register| register.value)
}

fn lock_token(state: &State, id: &str) -> Option<u64> {
    state.coordination_view(id).lock_token
}

/// Runs `test`, then checks that the resulting state survives cloning, a snapshot and the store.
fn run_with_round_trips(test: impl Fn(&mut State)) {
    for variant in 0..3 {
        let mut state = state();
        test(&mut state);
        let copy = match variant {
            0 => state.clone(),
            1 => {
                let mut bytes = bytes::BytesMut::new();
                dump::write(&state, &mut bytes);
                dump::read(&bytes).unwrap()
            }
            _ => round_trip(&MemoryStore::new(), &state),
        };
        assert_eq!(records(&copy), records(&state));
        assert_eq!((copy.last_token, copy.cluster_id), (state.last_token, state.cluster_id));
        for lock in state.locks() {
            assert_eq!(copy.coordination_view(&lock.id), state.coordination_view(&lock.id));
        }
    }
}

fn round_trip(kv: &dyn KvStore, state: &State) -> State {
    store::save_all(kv, state, 1).unwrap();
    store::load(kv).unwrap().unwrap().0
}

#[test]
fn lock_has_one_holder_at_a_time() {
    run_with_round_trips(|state| {
        let token = expect_token(&acquire(state, "j", 1, 1));
        assert_eq!(acquire(state, "j", 2, 1), CoordinationResult::Busy { node: 1 });
        assert_eq!(lock_token(state, "j"), Some(token));
        // Locks with different IDs are independent.
        expect_token(&acquire(state, "k", 2, 1));
        assert_eq!(release(state, "j", token), CoordinationResult::Done);
        assert_eq!(lock_token(state, "j"), None);
        expect_token(&acquire(state, "j", 2, 2));
    });
}

#[test]
fn only_the_holder_stores_a_value_and_the_next_holder_finds_it() {
    let store = |token, value: &str| CoordinationCommand::Store {
        id: "j".into(),
        token,
        value: value.to_owned(),
    };
    run_with_round_trips(|state| {
        let former = expect_token(&acquire(state, "j", 1, 1));
        assert_eq!(apply(state, store(former, "kept")), CoordinationResult::Done);
        release(state, "j", former);
        expect_token(&acquire(state, "j", 2, 1));
        assert_eq!(apply(state, store(former, "late")), CoordinationResult::NotHeld);
        assert_eq!(state.lock("j").unwrap().value.as_deref(), Some("kept"));
    });
}

/// A retry after a lost response gets the same token. A different attempt by the holder fails.
#[test]
fn acquire_is_idempotent_per_attempt() {
    run_with_round_trips(|state| {
        let token = expect_token(&acquire(state, "j", 1, 1));
        assert_eq!(acquire(state, "j", 1, 1), CoordinationResult::Granted { token });
        assert_eq!(acquire(state, "j", 1, 2), CoordinationResult::Busy { node: 1 });
        assert_eq!(state.lock("j").unwrap().holder.as_ref().unwrap().renewals, 0);
    });
}

/// Tokens keep increasing across locks, lock removal and reloads.
#[test]
fn fencing_tokens_are_never_reused() {
    run_with_round_trips(|state| {
        let mut last = state.last_token;
        for round in 1..5 {
            for id in ["j", "k"] {
                let token = expect_token(&acquire(state, id, 1, round));
                assert!(token > last);
                last = token;
                release(state, id, token);
            }
            apply(state, CoordinationCommand::Remove { id: "j".into() });
        }
    });
    let mut state = state();
    let first = expect_token(&acquire(&mut state, "j", 1, 1));
    let mut copy = round_trip(&MemoryStore::new(), &state);
    release(&mut copy, "j", first);
    assert!(expect_token(&acquire(&mut copy, "j", 1, 2)) > first);
}

#[test]
fn only_the_holder_releases_and_renews() {
    run_with_round_trips(|state| {
        assert_eq!(release(state, "j", 1), CoordinationResult::NotHeld);
        let old = expect_token(&acquire(state, "j", 1, 1));
        release(state, "j", old);
        assert_eq!(release(state, "j", old), CoordinationResult::NotHeld);
        let token = expect_token(&acquire(state, "j", 2, 1));
        assert_eq!(release(state, "j", old), CoordinationResult::NotHeld);
        let renew = |token| CoordinationCommand::Renew { id: "j".into(), token };
        assert_eq!(apply(state, renew(old)), CoordinationResult::NotHeld);
        assert_eq!(apply(state, renew(token)), CoordinationResult::Done);
        assert_eq!(lock_token(state, "j"), Some(token));
    });
}

/// `Expire` takes effect only if both the token and the renewal count match.
#[test]
fn renewal_cancels_pending_expiry() {
    run_with_round_trips(|state| {
        let token = expect_token(&acquire(state, "j", 1, 1));
        let expire = |renewals| CoordinationCommand::Expire { id: "j".into(), token, renewals };
        apply(state, CoordinationCommand::Renew { id: "j".into(), token });
        assert_eq!(apply(state, expire(0)), CoordinationResult::Renewed);
        assert_eq!(lock_token(state, "j"), Some(token));
        assert_eq!(apply(state, expire(1)), CoordinationResult::Done);
        assert_eq!(lock_token(state, "j"), None);
        // A duplicate or stale expiry has no effect.
        assert_eq!(apply(state, expire(1)), CoordinationResult::NotHeld);
        let next = expect_token(&acquire(state, "j", 2, 1));
        assert_eq!(apply(state, expire(1)), CoordinationResult::NotHeld);
        assert_eq!(lock_token(state, "j"), Some(next));
    });
}

/// After a restart, no earlier process of the node can still be using a lock.
#[test]
fn new_boot_releases_locks_of_previous_boot() {
    let put = |id, boot| {
        let (name, address, role) = ("n".into(), "n:1".into(), NodeRole::Full);
        Command::PutNode(PutNode {
            id,
            name,
            address,
            role,
            boot,
            boot_nonces: Vec::new(),
            boot_ends: Vec::new(),
            zone: None,
            max_version: None,
        })
    };
    run_with_round_trips(|state| {
        state.apply(put(1, 1)).unwrap();
        let token = expect_token(&acquire(state, "j", 1, 1));
        state.apply(put(1, 1)).unwrap();
        assert_eq!(lock_token(state, "j"), Some(token), "the same boot keeps its lock");
        state.apply(put(1, 2)).unwrap();
        assert_eq!(lock_token(state, "j"), None);
        // A wiped node is a new incarnation, and the previous process may still be running.
        let token = expect_token(&acquire(state, "j", 1, 2));
        state.apply(put(2, 3)).unwrap();
        assert_eq!(lock_token(state, "j"), Some(token));
    });
}

#[test]
fn absent_register_differs_from_zero() {
    run_with_round_trips(|state| {
        assert_eq!(value(state, "j"), None);
        let token = expect_token(&acquire(state, "j", 1, 1));
        let absent = CoordinationResult::NotSet { current: None, reason: NotSetReason::Absent };
        assert_eq!(compare_and_set(state, "j", 0, 1, token), absent);
        assert_eq!(create(state, "j"), CoordinationResult::Set { incarnation: 9 });
        assert_eq!(value(state, "j"), Some(0));
        // A retry succeeds, but another node or incarnation fails.
        assert_eq!(create(state, "j"), CoordinationResult::Set { incarnation: 9 });
        for (initial_node, incarnation) in [(2, 9), (1, 8)] {
            let result = apply(
                state,
                CoordinationCommand::Create { id: "j".into(), initial_node, incarnation },
            );
            assert_eq!(
                result,
                CoordinationResult::NotSet {
                    current: Some(0),
                    reason: NotSetReason::IncarnationMismatch
                }
            );
        }
    });
}

/// A former lock holder must not be able to overwrite the register.
#[test]
fn compare_and_set_is_atomic_and_fenced() {
    run_with_round_trips(|state| {
        create(state, "j");
        let not_set =
            |current, reason| CoordinationResult::NotSet { current: Some(current), reason };
        assert_eq!(
            compare_and_set(state, "j", 0, -1, 0),
            not_set(0, NotSetReason::Fenced),
            "the lock is not held"
        );
        let old = expect_token(&acquire(state, "j", 1, 1));
        assert_eq!(
            compare_and_set(state, "j", 0, -1, old),
            CoordinationResult::Set { incarnation: 9 }
        );
        assert_eq!(
            compare_and_set(state, "j", 0, -1, old),
            not_set(-1, NotSetReason::ValueMismatch)
        );
        // The token of a different lock is rejected.
        let other = expect_token(&acquire(state, "k", 1, 1));
        assert_eq!(compare_and_set(state, "j", -1, 1, other), not_set(-1, NotSetReason::Fenced));
        release(state, "j", old);
        let token = expect_token(&acquire(state, "j", 2, 1));
        // A delayed command from the previous holder is fenced even though its expected value
        // matches.
        assert_eq!(compare_and_set(state, "j", -1, 1, old), not_set(-1, NotSetReason::Fenced));
        assert_eq!(
            compare_and_set(state, "j", -1, 1, token),
            CoordinationResult::Set { incarnation: 9 }
        );
        assert_eq!(value(state, "j"), Some(1));
    });
}

#[test]
fn force_starts_new_incarnation_and_respects_lock() {
    let force = |expected| CoordinationCommand::Force {
        id: "j".into(),
        expected: Some(expected),
        value: 5,
        incarnation: 10,
        adopted_incarnation: 9,
        initial_node: 3,
    };
    run_with_round_trips(|state| {
        create(state, "j");
        let token = expect_token(&acquire(state, "j", 1, 1));
        compare_and_set(state, "j", 0, -1, token);
        let locked = CoordinationResult::NotSet { current: Some(-1), reason: NotSetReason::Locked };
        assert_eq!(apply(state, force((-1, 9))), locked);
        release(state, "j", token);
        // A holder changed the register after the operator inspected it, then released the lock.
        let changed =
            CoordinationResult::NotSet { current: Some(-1), reason: NotSetReason::ValueMismatch };
        assert_eq!(apply(state, force((0, 9))), changed);
        assert_eq!(apply(state, force((-1, 8))), changed);
        assert_eq!(apply(state, force((-1, 9))), CoordinationResult::Set { incarnation: 10 });
        assert_eq!(
            apply(state, force((-1, 9))),
            CoordinationResult::NotSet { current: Some(5), reason: NotSetReason::ValueMismatch }
        );
        let register = state.coordination_view("j").register.unwrap().clone();
        let adopted = Some(crate::objects::register::RegisterAdoption { incarnation: 9, value: 5 });
        assert_eq!((register.value, register.adopted, register.initial_node), (5, adopted, 1));
        // A command for the previous incarnation has no effect.
        let token = expect_token(&acquire(state, "j", 1, 2));
        let result = compare_and_set(state, "j", 5, -6, token);
        assert_eq!(
            result,
            CoordinationResult::NotSet {
                current: Some(5),
                reason: NotSetReason::IncarnationMismatch
            }
        );
    });
}

/// After recovery from a single node, all locks are free and registers read as absent until an
/// operator forces them.
#[test]
fn new_cluster_id_hides_registers() {
    run_with_round_trips(|state| {
        create(state, "j");
        let token = expect_token(&acquire(state, "j", 1, 1));
        apply(state, CoordinationCommand::SetClusterId { cluster_id: 77 });
        assert_eq!((value(state, "j"), lock_token(state, "j")), (None, None));
        assert_eq!(state.coordination_view("j").cluster_id, 77);
        assert_eq!(state.registers.len(), 1, "the register is hidden, not deleted");
        let result = compare_and_set(state, "j", 0, -1, token);
        assert_eq!(
            result,
            CoordinationResult::NotSet { current: None, reason: NotSetReason::Absent }
        );
        let result = create(state, "j");
        assert_eq!(
            result,
            CoordinationResult::NotSet {
                current: Some(0),
                reason: NotSetReason::IncarnationMismatch
            }
        );
        assert!(expect_token(&acquire(state, "j", 1, 2)) > token);
    });
}

#[test]
fn invalid_ids_and_leases_are_refused() {
    let mut state = state();
    let long = "x".repeat(256);
    for id in ["", long.as_str()] {
        let id: Name = id.into();
        let refusal = state
            .apply(Command::Coordinate(CoordinationCommand::Create {
                id,
                initial_node: 1,
                incarnation: 1,
            }))
            .unwrap_err();
        assert_eq!(refusal.kind, RefusalKind::Invalid);
    }
    for lease_ms in [0, 199, 600_001] {
        let (id, node, boot, attempt) = ("j".into(), 1, 1, 1);
        let request = CoordinationCommand::Acquire { id, node, boot, attempt, lease_ms };
        let refusal = state.apply(Command::Coordinate(request)).unwrap_err();
        assert_eq!(
            refusal.text,
            format!("invalid lease of {lease_ms} ms: must be between 200 and 600000 ms")
        );
    }
}

fn changes() -> impl Strategy<Value = CoordinationCommand> {
    let id = || prop_oneof![Just(Name::from("j")), Just(Name::from("k"))];
    prop_oneof![
        (id(), 1_u64..3, 1_u64..3, 1_u64..4).prop_map(|(id, node, boot, attempt)| {
            CoordinationCommand::Acquire { id, node, boot, attempt, lease_ms: LEASE_MS }
        }),
        (id(), 0_u64..8).prop_map(|(id, token)| CoordinationCommand::Renew { id, token }),
        (id(), 0_u64..8).prop_map(|(id, token)| CoordinationCommand::Release { id, token }),
        (id(), 0_u64..8, 0_u64..2).prop_map(|(id, token, renewals)| CoordinationCommand::Expire {
            id,
            token,
            renewals
        }),
        (id(), 8_u64..10).prop_map(|(id, incarnation)| {
            CoordinationCommand::Create { id, initial_node: 1, incarnation }
        }),
        (id(), -2_i64..3, -2_i64..3, 0_u64..8).prop_map(|(id, expected, new, token)| {
            CoordinationCommand::CompareAndSet { id, incarnation: 9, expected, new, token }
        }),
        (id(), proptest::option::of(-2_i64..3), 0_i64..3).prop_map(|(id, expected, value)| {
            CoordinationCommand::Force {
                id,
                expected: expected.map(|value| (value, 9)),
                value,
                incarnation: 9,
                adopted_incarnation: 8,
                initial_node: 1,
            }
        }),
        id().prop_map(|id| CoordinationCommand::Remove { id }),
        (5_u64..7).prop_map(|cluster_id| CoordinationCommand::SetClusterId { cluster_id }),
    ]
}

proptest! {
    /// For any command sequence, tokens only increase, a register is changed only by the lock
    /// holder or by force, and a replica that replays the log reaches the same state.
    #[test]
    fn tokens_increase_and_registers_are_fenced(
        changes in proptest::collection::vec(changes(), 0..60)
    ) {
        let mut state = state();
        let mut replica = state.clone();
        let kv = MemoryStore::new();
        store::save_all(&kv, &state, 0).unwrap();
        for (applied, change) in (1..).zip(changes) {
            let before = state.clone();
            let command = Command::Coordinate(change.clone());
            let decoded = Command::decode(&command.encode()).unwrap();
            let outcome = state.apply(command).unwrap();
            replica.apply(decoded).unwrap();
            store::save(&kv, &outcome, applied).unwrap();
            match outcome.coordination.unwrap() {
                CoordinationResult::Granted { token } if token > before.last_token => {}
                CoordinationResult::Granted { token } => {
                    // A retried attempt.
                    let CoordinationCommand::Acquire { id, .. } = &change else { panic!() };
                    prop_assert_eq!(before.coordination_view(id).lock_token, Some(token));
                }
                CoordinationResult::Set { .. } if matches!(change, CoordinationCommand::CompareAndSet { .. }) => {
                    let CoordinationCommand::CompareAndSet { id, expected, new, token, .. } = &change
                    else { panic!() };
                    prop_assert_eq!(before.coordination_view(id).lock_token, Some(*token));
                    prop_assert_eq!(value(&before, id), Some(*expected));
                    prop_assert_eq!(value(&state, id), Some(*new));
                }
                CoordinationResult::NotSet { .. } | CoordinationResult::NotHeld | CoordinationResult::Busy { .. } | CoordinationResult::Renewed => {
                    prop_assert_eq!(records(&state), records(&before));
                }
                CoordinationResult::Set { .. } | CoordinationResult::Done => {}
            }
        }
        prop_assert_eq!(records(&replica), records(&state));
        prop_assert_eq!(records(&store::load(&kv).unwrap().unwrap().0), records(&state));
    }
}
