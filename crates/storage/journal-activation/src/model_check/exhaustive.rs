//! Checks safety and liveness in every reachable state.
//!
//! State counts are pinned to detect changes to the reachable state space.

use crate::model_check::invariants::{Invariant, is_active};
use crate::model_check::search::Search;
use crate::model_check::world::{Bounds, World};

pub(super) const SMALL_BOUNDS: Bounds = Bounds {
    nodes: 2,
    faults: 1,
    pauses: 0,
    operations: 1,
    max_sequence: 3,
    power_loss: false,
    stale_reads: false,
    delayed_commands: false,
    stops_and_disk_faults: false,
    register_losses: 0,
    forces: 0,
    wipes: 0,
    wipe_last_copy: false,
};

fn check(name: &str, bounds: Bounds, expected_states: usize) {
    let result = Search::new(bounds).run(&World::new(), |_| {});
    eprintln!("{name}: {} states", result.states);
    assert!(result.violation.is_none(), "{name}: {:?}", result.violation);
    assert_eq!(result.states, expected_states, "{name}");
}

#[test]
fn safe_with_crashes() {
    check("two crashes", Bounds { faults: 2, ..SMALL_BOUNDS }, 211_594);
    check("two operations", Bounds { operations: 2, ..SMALL_BOUNDS }, 105_610);
}

#[test]
fn safe_with_power_loss_pauses_stale_reads_and_stops() {
    let bounds = Bounds {
        power_loss: true,
        pauses: 1,
        stale_reads: true,
        stops_and_disk_faults: true,
        ..SMALL_BOUNDS
    };
    check("power loss, pause, stale reads, stops", bounds, 811_870);
}

#[test]
fn safe_with_lost_responses_and_delayed_commands() {
    check(
        "late commands",
        Bounds { delayed_commands: true, power_loss: true, ..SMALL_BOUNDS },
        589_684,
    );
}

#[test]
fn safe_with_three_nodes() {
    check("three nodes", Bounds { nodes: 3, faults: 0, ..SMALL_BOUNDS }, 339_951);
}

/// Service continues if another copy has all confirmed operations. Otherwise no stale or empty copy
/// is served in its place.
#[test]
fn safe_with_wiped_nodes() {
    let bounds =
        Bounds { wipes: 1, power_loss: true, pauses: 1, stale_reads: true, ..SMALL_BOUNDS };
    check("a wiped node", bounds, 926_235);
    let mut search = Search::new(Bounds { wipe_last_copy: true, ..bounds });
    // Wiping the last in-sync copy can make a claim unrepairable.
    search.invariants.retain(|invariant| *invariant != Invariant::RepairableClaim);
    let result = search.run(&World::new(), |_| {});
    assert!(result.violation.is_none(), "{:?}", result.violation);
    assert_eq!(result.states, 966_510);
}

/// Run with `make test-full SUITE=activation`. The state counts are lower bounds.
#[test]
#[ignore = "takes minutes: explores 15 million states"]
fn safe_with_large_bounds() {
    let all = Bounds {
        power_loss: true,
        pauses: 1,
        stale_reads: true,
        delayed_commands: true,
        stops_and_disk_faults: true,
        ..SMALL_BOUNDS
    };
    for (name, bounds, min_states) in [
        ("all at once", all, 4_880_576),
        ("two pauses", Bounds { pauses: 2, ..SMALL_BOUNDS }, 2_455_327),
        ("three nodes, a crash", Bounds { nodes: 3, ..SMALL_BOUNDS }, 4_372_042),
        ("three crashes", Bounds { faults: 3, max_sequence: 4, ..SMALL_BOUNDS }, 211_594),
    ] {
        let result = Search::new(bounds).run(&World::new(), |_| {});
        eprintln!("{name}: {} states", result.states);
        assert!(result.violation.is_none(), "{name}: {:?}", result.violation);
        assert!(result.states >= min_states, "{name}: only {} states", result.states);
    }
}

/// From every state, some node can become active without operator intervention.
#[test]
fn activation_is_always_reachable() {
    let goal = |world: &World| world.nodes.iter().any(is_active);
    for (name, bounds) in [
        (
            "power loss, stops",
            Bounds {
                power_loss: true,
                stops_and_disk_faults: true,
                max_sequence: 4,
                ..SMALL_BOUNDS
            },
        ),
        (
            "late commands",
            Bounds { delayed_commands: true, operations: 0, max_sequence: 4, ..SMALL_BOUNDS },
        ),
        (
            "a pause",
            Bounds { pauses: 1, operations: 0, faults: 0, max_sequence: 4, ..SMALL_BOUNDS },
        ),
        ("a wiped node", Bounds { wipes: 1, max_sequence: 4, ..SMALL_BOUNDS }),
    ] {
        let search = Search { goal: Some(&goal), ..Search::new(bounds) };
        let result = search.run(&World::new(), |_| {});
        eprintln!("{name}: {} states, {} stuck", result.states, result.count_stuck());
        assert_eq!(result.count_stuck(), 0, "{name}");
    }
}
