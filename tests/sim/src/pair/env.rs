//! Runs the production code in virtual time and attributes its tasks to simulated processes.

use std::cell::Cell;

use model::time::Millis;
use runtime::env::{self, Env, Task};
use tokio::time::Instant;

use super::process::current_process;

/// Clock value at the start of a run.
const INITIAL_TIME_MS: u64 = 1_000_000;

thread_local! {
    /// Start of the simulation running on this thread.
    static EPOCH: Cell<Instant> = Cell::new(Instant::now());
}

/// Starts the virtual clock and overrides this thread's environment.
pub(super) fn install() {
    EPOCH.set(Instant::now());
    env::set(Some(&SimEnv));
}

/// Restores the system environment.
pub(super) fn uninstall() {
    env::set(None);
}

struct SimEnv;

impl Env for SimEnv {
    fn now(&self) -> Millis {
        Millis(INITIAL_TIME_MS + EPOCH.get().elapsed().as_millis() as u64)
    }

    fn wall_clock(&self) -> model::time::Timestamp {
        model::time::Timestamp(self.now().0)
    }

    fn disk(&self) -> std::sync::Arc<dyn runtime::disk::Disk> {
        unreachable!("journal directories are simulated")
    }

    fn bind(&self, _: &str) -> std::io::Result<runtime::net::TcpListener> {
        unreachable!("links are simulated")
    }

    fn connect(&self, _: &str) -> env::Connecting {
        unreachable!("links are simulated")
    }

    fn random(&self) -> u64 {
        current_process().expect("only simulated processes draw random numbers").random()
    }

    fn wrap_task(&self, task: Task) -> Task {
        match current_process() {
            Some(process) => Box::pin(process.wrap_task(task)),
            None => task,
        }
    }

    fn wrap_blocking(&self, task: Task) -> Task {
        match current_process() {
            Some(process) => process.wrap_blocking(task),
            None => task,
        }
    }
}
