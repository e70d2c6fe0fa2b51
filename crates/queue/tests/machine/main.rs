//! Tests of the queue machine through its public interface.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod ages;
mod cases;
mod credit;
mod delays;
mod kept;
mod model;
mod random;
mod requeue;
mod rig;
mod rules;
