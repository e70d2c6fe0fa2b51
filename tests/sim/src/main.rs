//! Deterministic simulation of a Leveret cluster.
//!
//! Up to five production nodes run on one thread, on simulated clocks, disks and sockets.
//! Clients and an operator use them while faults are injected. A seed determines the whole run.
//!
//! ```text
//!  sweep ─► one process per seed ─► scenario ─┬─ workload ─► oracle
//!                                             ├─ definitions
//!                                             ├─ auto_ack
//!                                             ├─ defaults
//!                                             ├─ delayed
//!                                             ├─ shovel
//!                                             ├─ stream
//!                                             ├─ mqtt
//!                                             ├─ stomp
//!                                             ├─ work_queues
//!                                             ├─ tenants
//!                                             ├─ sole_consumer
//!                                             ├─ twins
//!                                             ├─ balance
//!                                             ├─ faults
//!                                             ├─ baseline
//!                                             └─ operator
//!  world ─► steps each host (clock, disk, store) and the network
//! ```

mod auto_ack;
mod balance;
mod baseline;
mod client;
mod deduplication;
mod defaults;
mod definitions;
mod delayed;
mod entropy;
mod faults;
mod host;
mod links;
mod mqtt;
mod network;
mod operator;
mod oracle;
mod plan;
mod polling;
mod scenario;
mod shovel;
mod sole_consumer;
mod stomp;
mod stream;
mod sweep;
mod tenants;
mod trace;
mod twins;
mod work_queues;
mod workload;
mod world;

use std::process::ExitCode;

use clap::Parser;

/// Simulates Leveret clusters under faults.
#[derive(Parser)]
enum Command {
    /// Run one seed.
    Run {
        seed: u64,
        /// Print faults, client events and the logs of all nodes, with this log filter.
        #[arg(long, value_name = "FILTER", num_args = 0..=1, default_missing_value = "info")]
        trace: Option<String>,
        /// Compare the balances of queues with what clients see, instead of the other workloads.
        #[arg(long, env = "SIM_BALANCE")]
        balance: bool,
    },
    /// Run consecutive seeds on all cores.
    Sweep(sweep::Options),
}

fn main() -> ExitCode {
    match Command::parse() {
        Command::Run { seed, trace, balance } => {
            entropy::seed(seed);
            // A new thread has not drawn its hash keys or seeded its generators yet.
            let thread = std::thread::Builder::new().stack_size(64 << 20).spawn(move || {
                trace::init(trace.as_deref());
                let plan = plan::Plan::new(seed);
                world::run(scenario::run(if balance { plan.for_balance() } else { plan }));
                trace::print_summary();
                // The nodes are still running, and dropping them serves no purpose.
                std::process::exit(0)
            });
            std::thread::spawn(|| {
                world::await_standstill();
                eprintln!("simulated time stands still: a node is probably in a busy loop");
                std::process::exit(1)
            });
            thread.expect("failed to spawn a thread").join().unwrap_or(ExitCode::FAILURE)
        }
        Command::Sweep(options) => sweep::run(&options),
    }
}
