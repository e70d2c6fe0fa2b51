//! A per-thread replacement for the system's clocks, disk, network and threads.

use std::any::Any;
use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use model::time::{Millis, Timestamp};

use crate::clock::Clock;
use crate::disk::Disk;
use crate::net::{TcpListener, TcpStream};

/// A connection attempt.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<TcpStream>> + Send>>;

/// A type-erased task.
pub type Task = Pin<Box<dyn Future<Output = Box<dyn Any + Send>> + Send>>;

/// The sources of nondeterminism that a deterministic simulation must control.
pub trait Env {
    /// Returns the reading of [`crate::lease_clock`].
    fn now(&self) -> Millis;

    fn system_time(&self) -> Timestamp;

    /// Returns the state of [`crate::clock`].
    fn clock(&self) -> &Clock;

    fn disk(&self) -> Arc<dyn Disk>;

    fn bind(&self, address: &str) -> io::Result<TcpListener>;

    fn connect(&self, address: &str) -> Connecting;

    /// Wraps a task that is about to be spawned. The wrapper must return the task's output.
    fn wrap_task(&self, task: Task) -> Task;

    /// Like [`Self::wrap_task`], for blocking work. The work runs when `task` is first polled.
    fn wrap_blocking(&self, task: Task) -> Task;
}

thread_local! {
    static CURRENT: Cell<Option<&'static dyn Env>> = const { Cell::new(None) };
}

/// Replaces the environment of the current thread. `None` restores the system's.
pub fn set(env: Option<&'static dyn Env>) {
    CURRENT.set(env);
}

/// Returns whether this thread runs a simulation, in which no other threads may be started.
pub fn is_simulated() -> bool {
    current().is_some()
}

pub(super) fn current() -> Option<&'static dyn Env> {
    CURRENT.get()
}
