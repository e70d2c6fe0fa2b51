//! Task spawning that an [`Env`](env::Env) can override.

use std::pin::Pin;

use tokio::task::JoinHandle;

use crate::env::{self, Task};

/// Spawns a task on the current Tokio runtime.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    spawn_boxed(Box::pin(task))
}

/// Tokio's task harness is large, and this way it is compiled once per output type instead of once
/// per future.
fn spawn_boxed<T: Send + 'static>(task: Pin<Box<dyn Future<Output = T> + Send>>) -> JoinHandle<T> {
    tokio::spawn(match env::current() {
        Some(env) => downcast(env.wrap_task(Box::pin(async { Box::new(task.await) as _ }))),
        None => task,
    })
}

/// Runs `work` on a thread that may block.
pub fn spawn_blocking<T>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T>
where
    T: Send + 'static,
{
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    match env::current() {
        Some(env) => {
            tokio::spawn(downcast(env.wrap_blocking(Box::pin(async { Box::new(work()) as _ }))))
        }
        None => tokio::task::spawn_blocking(work),
    }
}

fn downcast<T: 'static>(task: Task) -> Pin<Box<dyn Future<Output = T> + Send>> {
    Box::pin(async { *task.await.downcast().expect("the wrapper returns the task's output") })
}
