//! Support for deterministic simulation.
//!
//! Provides a seeded random source and a FIFO watch channel, because the Tokio equivalents use a
//! generator that cannot be seeded. Also injects task stalls.

pub mod stall;
pub mod watch;

pub(crate) mod runtime;

use std::cell::Cell;
use std::hash::{BuildHasher, RandomState};

thread_local! {
    /// `None` if the feature is enabled but no simulation is running, as in a workspace build.
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Initializes a simulation run on this thread.
pub fn init(seed: u64) {
    SEED.set(Some(seed));
    stall::set_rate(0);
}

/// Returns the next seed of this thread's run, or a random seed outside a simulation.
fn next_seed() -> u64 {
    let Some(seed) = SEED.get() else { return RandomState::new().hash_one(0) };
    let seed = seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
    SEED.set(Some(seed));
    seed
}
