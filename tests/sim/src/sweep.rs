//! Runs many seeds. Each gets its own process, so that no global state carries over.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::process::{Command, ExitCode};

use parking_lot::Mutex;

use crate::faults::Fault;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The first seed.
    first: u64,
    /// The number of seeds.
    count: u64,
    /// Stop after the first failure.
    #[arg(long, env = "SIM_FAIL_FAST")]
    fail_fast: bool,
}

/// Fails if a seed fails, or if a sweep with a seed for each kind of fault missed one.
pub(crate) fn run(options: &Options) -> ExitCode {
    let seeds = Mutex::new(options.first..options.first + options.count);
    let counts = Mutex::new(BTreeMap::<String, u64>::new());
    let has_failed = || counts.lock().contains_key("seeds failed");
    let next_seed = || seeds.lock().next().filter(|_| !(options.fail_fast && has_failed()));
    let worker = || {
        while let Some(seed) = next_seed() {
            for (name, count) in run_seed(seed) {
                *counts.lock().entry(name).or_default() += count;
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(worker);
        }
    });
    println!("{:?}", *counts.lock());
    if has_failed() {
        println!("replay a seed with: make sim SEED=N");
        return ExitCode::FAILURE;
    }
    let missed = Fault::ALL.iter().find(|fault| !counts.lock().contains_key(&format!("{fault:?}")));
    if let Some(fault) = missed.filter(|_| options.count >= Fault::ALL.len() as u64) {
        println!("the fault {fault:?} never took effect");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run_seed(seed: u64) -> BTreeMap<String, u64> {
    let mut command = Command::new(std::env::current_exe().expect("the executable has a path"));
    let output = command.args(["run", &seed.to_string()]).output().expect("failed to run a seed");
    if !output.status.success() {
        let text = [output.stdout, output.stderr].concat();
        println!("seed {seed} failed {}", String::from_utf8_lossy(&text).trim());
        return [("seeds failed".into(), 1)].into();
    }
    let mut summary: serde_json::Value = serde_json::from_slice(&output.stdout).expect("a summary");
    summary["counts"]["seeds passed"] = 1.into();
    serde_json::from_value(summary["counts"].take()).expect("the counts are integers")
}
