//! Runs many seeds. Each gets its own process, so that no global state carries over.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::process::{Command, ExitCode};

use parking_lot::Mutex;

use crate::faults::Fault;
use crate::plan::Plan;

/// The number of further seeds that may be run for each kind of fault that has had no effect.
const EXTRA_SEEDS: u64 = 4;

#[derive(clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "command-line flags")]
pub(crate) struct Options {
    /// The first seed.
    #[arg(env = "SIM_FIRST", default_value_t = 0)]
    first: u64,
    /// The number of seeds; by default one for each kind of fault.
    #[arg(env = "SIM_SEEDS", default_value_t = Fault::ALL.len() as u64)]
    count: u64,
    /// Run only seeds that begin with this kind of fault, such as `DiskAlarm`.
    #[arg(long, env = "SIM_FAULT", value_parser = parse_fault)]
    fault: Option<Fault>,
    /// Run only seeds that include the work-queue workload.
    #[arg(long, env = "SIM_WORK_QUEUES")]
    work_queues: bool,
    /// Run only seeds that include the MQTT workload.
    #[arg(long, env = "SIM_MQTT")]
    mqtt: bool,
    /// Run only seeds that include links of AMQP 1.0.
    #[arg(long, env = "SIM_LINKS")]
    links: bool,
    /// Run only seeds that include the workload with default settings.
    #[arg(long, env = "SIM_DEFAULTS")]
    defaults: bool,
    /// Compare the balances of queues with what clients see, instead of the other workloads.
    #[arg(long, env = "SIM_BALANCE", conflicts_with = "fault")]
    balance: bool,
    /// Stop after the first failure.
    #[arg(long, env = "SIM_FAIL_FAST")]
    fail_fast: bool,
}

fn parse_fault(name: &str) -> Result<Fault, String> {
    let fault = Fault::ALL.iter().find(|fault| format!("{fault:?}") == name);
    fault.copied().ok_or_else(|| format!("expected one of {:?}", Fault::ALL))
}

/// Fails if a seed fails, or if a kind of fault had no effect although it was selected or the sweep
/// had a seed for each kind.
pub(crate) fn run(options: &Options) -> ExitCode {
    let (end, kinds) = (options.first + options.count, Fault::ALL.len() as u64);
    let is_selected = |fault| options.fault.is_none_or(|selected| selected == fault);
    let seeds = (options.first..).filter(|seed| is_selected(Fault::first_for_seed(*seed)));
    let seeds = seeds.filter(|seed| !options.work_queues || Plan::includes_work_queues(*seed));
    let seeds = seeds.filter(|seed| !options.mqtt || Plan::includes_mqtt(*seed));
    let seeds = seeds.filter(|seed| !options.links || Plan::includes_links(*seed));
    let seeds = seeds.filter(|seed| !options.defaults || Plan::includes_defaults(*seed));
    let seeds = Mutex::new(seeds.zip(0..options.count).map(|(seed, _)| seed));
    let counts = Mutex::new(BTreeMap::<String, u64>::new());
    let has_failed = || counts.lock().contains_key("seeds failed");
    let next_seed = || seeds.lock().next().filter(|_| !(options.fail_fast && has_failed()));
    let has_all_kinds = options.count >= kinds
        && !(options.work_queues
            || options.mqtt
            || options.links
            || options.defaults
            || options.balance);
    let is_expected = |fault| options.fault.map_or(has_all_kinds, |only| only == fault);
    let is_missed =
        |fault: Fault| is_expected(fault) && !counts.lock().contains_key(&format!("{fault:?}"));
    let run_and_count = |seed| {
        for (name, count) in run_seed(seed, options.balance) {
            *counts.lock().entry(name).or_default() += count;
        }
    };
    let worker = || {
        while let Some(seed) = next_seed() {
            run_and_count(seed);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(worker);
        }
    });
    // Any code change reshuffles the runs, so the result must not depend on the luck of one seed.
    for seed in end..end + EXTRA_SEEDS * kinds {
        if !has_failed() && is_missed(Fault::first_for_seed(seed)) {
            run_and_count(seed);
        }
    }
    println!("{:?}", *counts.lock());
    if has_failed() {
        println!("replay a seed with: make sim SEED=N");
        return ExitCode::FAILURE;
    }
    if let Some(fault) = Fault::ALL.iter().find(|fault| is_missed(**fault)) {
        println!("the fault {fault:?} never took effect");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run_seed(seed: u64, balance: bool) -> BTreeMap<String, u64> {
    let mut command = Command::new(std::env::current_exe().expect("the executable has a path"));
    command.args(["run", &seed.to_string()]).args(balance.then_some("--balance"));
    let output = command.output().expect("failed to run a seed");
    if !output.status.success() {
        let text = [output.stdout, output.stderr].concat();
        println!("seed {seed} failed {}", String::from_utf8_lossy(&text).trim());
        return [("seeds failed".into(), 1)].into();
    }
    let mut summary: serde_json::Value = serde_json::from_slice(&output.stdout).expect("a summary");
    summary["counts"]["seeds passed"] = 1.into();
    serde_json::from_value(summary["counts"].take()).expect("the counts are integers")
}
