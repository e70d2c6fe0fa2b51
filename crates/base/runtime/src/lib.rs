//! Clocks, files, sockets and tasks for drivers, and the node's budgets for memory, time and sockets.
//!
//! I/O uses the operating system or Tokio, unless a simulation has installed an [`env::Env`].

pub mod account;
pub mod clock;
pub mod critical_task;
pub mod disk;
pub mod env;
pub mod lease_clock;
pub mod memory;
pub mod net;
pub mod sockets;
pub mod task;
pub mod text;
pub mod time_budget;
