//! Bounded model checker for two or three nodes and the register.
//!
//! ```text
//!   world       global state: nodes, disks, register, lock, links, client operations
//!   steps       transitions
//!   invariants  the six invariants of `machine`, as predicates on states and transitions
//!   search      breadth-first search, which yields shortest counterexamples
//! ```
//!
//! Any step may be followed by a crash, a power loss, lease expiry or a link failure. Writes become
//! visible before they are durable. Register commands may be applied after their sender timed out
//! or crashed, and non-linearizable reads may be stale.
//!
//! The checker runs the production state machine and models only its environment.
//! `world::DriverModel` selects deliberate violations of the driver contract.

mod invariants;
mod search;
mod steps;
mod world;

mod fixtures;

mod crash_points;
mod exhaustive;
mod forced;
mod mutations;
mod scenarios;
