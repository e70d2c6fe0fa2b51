//! Runs the simulator. `SIM_FIRST` and `SIM_SEEDS` select other seeds than the default ones.

use std::process::Command;

fn simulate(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_leveret-sim"))
        .args(arguments)
        .output()
        .expect("the simulator starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{text}");
    text
}

/// The default is one seed for each kind of fault.
#[test]
fn invariants_hold_under_faults() {
    simulate(&["sweep"]);
}

#[test]
fn balances_match_what_clients_observed() {
    let counts = simulate(&["sweep", "0", "2", "--balance"]);
    assert!(counts.contains(r#""balances compared with clients": 2,"#), "{counts}");
    assert!(counts.contains("balances checked"), "{counts}");
}

#[test]
fn same_seed_gives_same_trace() {
    for seed in ["2", "18", "21"] {
        assert_eq!(simulate(&["run", seed]), simulate(&["run", seed]));
    }
}
