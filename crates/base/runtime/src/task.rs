//! Spawns tasks on the node's runtime. An [`Env`](env::Env) can wrap them.

use std::cell::OnceCell;
use std::pin::pin;
use std::task::{Context, Waker};

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinHandle};

use crate::env::{self, Task};

pub mod group;

thread_local! {
    static NODE_RUNTIME: OnceCell<Handle> = const { OnceCell::new() };
}

/// Sends the tasks that this thread spawns to `runtime`. A thread with a runtime of its own must call
/// this before it calls into the node, or the node's tasks would end with that thread.
///
/// # Panics
/// Panics if called twice on one thread.
pub fn set_node_runtime(runtime: Handle) {
    NODE_RUNTIME.with(|cell| cell.set(runtime)).expect("a thread serves one node");
}

fn node_runtime() -> Handle {
    NODE_RUNTIME.with(|cell| cell.get().cloned()).unwrap_or_else(Handle::current)
}

/// Spawns a task on the node's runtime, which by default is the current one.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    spawn_boxed(Box::pin(task))
}

/// Tokio's task harness is large, and this way it is compiled once per output type instead of once
/// per future.
fn spawn_boxed<T: Send + 'static>(task: BoxFuture<'static, T>) -> JoinHandle<T> {
    node_runtime().spawn(wrap(task))
}

fn wrap<T: Send + 'static>(task: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    match env::current() {
        Some(env) => downcast(env.wrap_task(Box::pin(async { Box::new(task.await) as _ }))),
        None => task,
    }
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
        None => node_runtime().spawn_blocking(work),
    }
}

/// Wakes `waker` once this worker has run its ready tasks, or some dozens of them, so that their work
/// shares the wake-up. Outside a worker, it wakes at once.
pub fn wake_after_ready_tasks(waker: &Waker) {
    // Yielding is the only way to put a waker on the scheduler's deferred list.
    let yielded = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(waker));
    debug_assert!(yielded.is_pending());
}

/// Aborts a task when dropped. The task's [`JoinHandle`] can be awaited or dropped independently.
#[derive(Debug)]
pub struct AbortOnDrop(pub AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn downcast<T: 'static>(task: Task) -> BoxFuture<'static, T> {
    Box::pin(async { *task.await.downcast().expect("the wrapper returns the task's output") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn task_outlives_the_runtime_of_the_thread_that_spawned_it() {
        let (node, (sender, receiver)) = (Handle::current(), tokio::sync::oneshot::channel());
        let thread = std::thread::spawn(move || {
            set_node_runtime(node);
            let own = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let _context = own.enter();
            spawn(receiver)
        });
        let task = thread.join().unwrap();
        sender.send(7).unwrap();
        assert_eq!(task.await.unwrap(), Ok(7));
    }
}
