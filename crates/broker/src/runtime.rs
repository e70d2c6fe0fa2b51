//! Clocks, task spawning and randomness for drivers.

pub(crate) mod clock;
pub(crate) mod critical_task;
pub(crate) mod env;
pub(crate) mod lease_clock;
pub(crate) mod task;
