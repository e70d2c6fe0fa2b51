//! Pure state machine that decides which copy of a replicated journal may be served.
//!
//! A lock ensures that one node serves at a time, but not that its copy is the newest. Every
//! journal therefore has an *activation sequence*, stored next to each copy and in a cluster-wide
//! register (the coordinated sequence). A node increments the sequence before it serves without a
//! backup, and never serves a copy that is behind the committed sequence.
//!
//! ```text
//!   events from the driver ──► ActivationMachine::step ──► ordered outputs for the driver
//!     register responses          │                          read, acquire, swap, release
//!     completed state writes      │                          write the state file
//!     replication events          │                          load and close the queues
//!     timers, operator commands   │                          sync, switch over, disconnect
//!                                 └─ gate(): which operations may be confirmed
//! ```
//!
//! The crate performs no I/O and reads no clock. The `model_check` test module verifies the
//! invariants of [`machine`] by a bounded exhaustive search over two or three nodes, with crashes,
//! power loss, lease expiry, delayed commands and stale reads between any two steps.

pub mod register;
pub mod replication;
pub mod sequence;
pub mod status;

pub mod class;
pub mod copy_state;

pub mod file;
pub mod force;
pub mod lease;

pub mod diagnostic;
pub mod event;
pub mod gate;
pub mod output;

pub mod machine;

#[cfg(test)]
mod model_check;
