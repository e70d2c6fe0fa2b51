//! Clocks, files, sockets and tasks for drivers.
//!
//! Each uses the operating system or Tokio, unless a simulation has installed an [`env::Env`].

pub mod clock;
pub mod critical_task;
pub mod disk;
pub mod env;
pub mod lease_clock;
pub mod net;
pub mod task;
