//! The queue state machine: message order, dispatch to consumers, expiry and limits, without I/O.
//!
//! Classic and quorum queues run the same state machine. They differ in [`settings::Semantics`] and
//! in how their drivers make commands durable. The state holds sequence numbers
//! ([`model::id::Seq`]) and a little metadata per message, never bodies. Each transition depends
//! only on the state, the command and its timestamp: there are no clocks, random numbers or
//! unordered maps.
//!
//! ```text
//!  Command ──► Queue::apply(now, ·) ──► Reply            exactly one, synchronous
//!                     │
//!                     └──────────────► Vec<Effect>       performed by the driver, in order
//! ```

pub mod command;
pub mod effect;
pub mod error;
pub mod meta;
pub mod queue;
pub mod settings;
mod varint;

mod arrivals;
mod consumers;
mod credit;
mod dead_letters;
mod delayed;
mod groups;
mod message;
mod notes;
mod rate;
mod ready;
mod run_length;
mod unsettled;
