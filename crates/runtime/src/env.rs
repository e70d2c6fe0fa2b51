//! A per-thread replacement for the system's clocks, scheduling and randomness.

use std::any::Any;
use std::cell::Cell;
use std::pin::Pin;

use model::time::Millis;

/// A type-erased task.
pub type Task = Pin<Box<dyn Future<Output = Box<dyn Any + Send>> + Send>>;

/// The sources of nondeterminism that a deterministic simulation must control.
pub trait Env {
    /// Returns the reading of both `crate::clock` and `crate::lease_clock`.
    fn now(&self) -> Millis;

    /// Returns a random number.
    fn random(&self) -> u64;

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

pub(super) fn current() -> Option<&'static dyn Env> {
    CURRENT.get()
}
