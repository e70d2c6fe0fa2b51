//! Tasks that share one Tokio task.
//!
//! Tokio wakes another thread whenever a task wakes two others, which costs more than a small step
//! itself. The tasks of a group wake each other without involving the scheduler.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::{fmt, future};

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;

/// A busy group lets other Tokio tasks run after polling its ready tasks this often.
const MAX_ROUNDS: usize = 32;

tokio::task_local! {
    static CURRENT: TaskGroup;
}

/// Runs tasks one at a time. It has a Tokio task only while it has tasks.
#[derive(Clone, Default)]
pub struct TaskGroup(Arc<Shared>);

#[derive(Default)]
struct Shared(Mutex<State>);

#[derive(Default)]
struct State {
    /// Tasks that have not been polled yet.
    spawned: Vec<BoxFuture<'static, ()>>,
    is_running: bool,
    /// A task has been woken or spawned since the current round began.
    is_notified: bool,
    /// The waker of the Tokio task, while that is not being polled.
    waker: Option<Waker>,
}

impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut state = self.0.lock();
        state.is_notified = true;
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl TaskGroup {
    /// The group of the calling task.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// Adds a task. If it panics, the others continue.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(AssertUnwindSafe(task).catch_unwind().map(drop)));
    }

    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        let mut state = self.0.0.lock();
        state.spawned.push(super::wrap(task));
        let was_running = std::mem::replace(&mut state.is_running, true);
        drop(state);
        if was_running {
            return self.0.wake_by_ref();
        }
        let mut runner = Runner { shared: Arc::clone(&self.0), tasks: FuturesUnordered::new() };
        super::spawn(CURRENT.scope(self.clone(), future::poll_fn(move |cx| runner.poll(cx))));
    }
}

impl fmt::Debug for TaskGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskGroup").finish_non_exhaustive()
    }
}

/// The Tokio task of a group.
struct Runner {
    shared: Arc<Shared>,
    tasks: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl Runner {
    fn poll(&mut self, cx: &Context<'_>) -> Poll<()> {
        let waker = Waker::from(Arc::clone(&self.shared));
        let mut state = self.shared.0.lock();
        state.waker = None;
        for _ in 0..MAX_ROUNDS {
            state.is_notified = false;
            self.tasks.extend(std::mem::take(&mut state.spawned));
            drop(state);
            let polled = self.tasks.poll_next_unpin(&mut Context::from_waker(&waker));
            state = self.shared.0.lock();
            match polled {
                Poll::Ready(None) if state.spawned.is_empty() => {
                    state.is_running = false;
                    return Poll::Ready(());
                }
                Poll::Pending if !state.is_notified => {
                    state.waker = Some(cx.waker().clone());
                    return Poll::Pending;
                }
                _ => {}
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn tasks_share_a_tokio_task_and_survive_a_panic() {
        let group = TaskGroup::default();
        // The second round finds the group without tasks.
        for _ in 0..2 {
            let (sender, ids) = oneshot::channel();
            group.spawn(async { panic!("expected") });
            group.spawn(async {
                let (to_parent, from_child) = oneshot::channel();
                let child = async { to_parent.send(tokio::task::id()).unwrap() };
                TaskGroup::current().unwrap().spawn(child);
                sender.send((from_child.await.unwrap(), tokio::task::id())).unwrap();
            });
            let (child, parent) = ids.await.unwrap();
            assert_eq!(child, parent);
        }
        assert!(TaskGroup::current().is_none());
    }

    #[tokio::test]
    async fn busy_group_lets_other_tasks_run() {
        TaskGroup::default().spawn(future::poll_fn(|cx| {
            cx.waker().wake_by_ref();
            Poll::Pending
        }));
        tokio::spawn(async {}).await.unwrap();
    }
}
