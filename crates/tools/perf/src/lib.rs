//! `leveret-perf`, a load generator for any AMQP 0.9.1 broker.
//!
//! ```text
//!  run ──┬── control connections: declare, bind and delete queues
//!        ├── publisher 1…P   one thread and connection each   ┐ share the counters and delivery
//!        ├── consumer 1…C    one thread and connection each   ┘ trackers in state::RunState
//!        └── calling thread: progress output, termination, resource sampling
//! ```
//!
//! The client must use much less CPU than the broker it measures. Messages are therefore copied
//! from a template and deliveries are parsed in place, with no allocation per message.

#![expect(
    clippy::cast_precision_loss,
    reason = "reported statistics need only a few significant digits"
)]

pub mod bench;
pub mod client;
pub mod confirms;
pub mod consumer;
pub mod options;
pub mod pacing;
pub mod process;
pub mod publisher;
pub mod repeat;
pub mod report;
pub mod run;
pub mod stamp;
pub mod state;
pub mod tracker;
mod wire;
