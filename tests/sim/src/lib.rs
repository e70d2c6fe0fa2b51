//! Deterministic simulations. Each runs production code against a simulated clock, disk and network,
//! injects faults chosen by a seed, and checks invariants with an oracle.
//!
//! `SIM_SEEDS=N` runs more seeds, and `SIM_SEED=N SIM_TRACE=1` replays one with a trace.

#![expect(
    clippy::cast_possible_truncation,
    clippy::duration_suboptimal_units,
    clippy::needless_pass_by_value,
    clippy::print_stdout,
    reason = "simulations use small numbers and print their progress"
)]
#![cfg(test)]

mod membership;
mod pair;
mod quorum_queue;
