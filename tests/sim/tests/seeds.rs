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

/// Each seed has its own test, because a run takes minutes on a slow machine.
mod same_seed_gives_same_trace {
    fn check(seed: &str) {
        assert_eq!(super::simulate(&["run", seed]), super::simulate(&["run", seed]));
    }

    #[test]
    fn seed_2() {
        check("2");
    }

    #[test]
    fn seed_18() {
        check("18");
    }

    #[test]
    fn seed_21() {
        check("21");
    }
}
