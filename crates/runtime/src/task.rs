//! Task spawning that an [`Env`](env::Env) can override.

use tokio::task::JoinHandle;

use crate::env::{self, Task};

/// Spawns a task on the current Tokio runtime.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    match env::current() {
        Some(env) => spawn_erased(env.wrap_task(Box::pin(async { Box::new(task.await) as _ }))),
        None => tokio::spawn(task),
    }
}

/// Runs `work` on a thread that may block.
pub fn spawn_blocking<T>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T>
where
    T: Send + 'static,
{
    match env::current() {
        Some(env) => spawn_erased(env.wrap_blocking(Box::pin(async { Box::new(work()) as _ }))),
        None => tokio::task::spawn_blocking(work),
    }
}

fn spawn_erased<T: Send + 'static>(task: Task) -> JoinHandle<T> {
    tokio::spawn(async { *task.await.downcast().expect("the wrapper returns the task's output") })
}
