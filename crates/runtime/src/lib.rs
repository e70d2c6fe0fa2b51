//! Clocks, task spawning and randomness for drivers.

pub mod clock;
pub mod critical_task;
pub mod env;
pub mod lease_clock;
pub mod task;
