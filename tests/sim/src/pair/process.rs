//! Simulated processes. All tasks of one boot of a node are paused (SIGSTOP) or killed (SIGKILL,
//! power loss) together.

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use model::sequencing::NodeBoot;
use parking_lot::Mutex;
use runtime::env::Task;
use tokio::task::JoinHandle;

use crate::quorum_queue::rng::Rng;

thread_local! {
    static CURRENT_PROCESS: RefCell<Option<Arc<SimProcess>>> = const { RefCell::new(None) };
}

/// Returns the process whose code is running on this thread, if any.
pub(crate) fn current_process() -> Option<Arc<SimProcess>> {
    CURRENT_PROCESS.with_borrow(Clone::clone)
}

/// Controls whether the tasks of one boot of a node are polled.
#[derive(Debug)]
pub(crate) struct SimProcess {
    pub(crate) local: NodeBoot,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    rng: Rng,
    /// Maximum simulated duration of a blocking operation.
    max_blocking_ms: u64,
    paused: bool,
    dead: bool,
    /// While set, blocking operations do not complete.
    hung: bool,
    /// Tasks waiting for the process to resume.
    waiting: Vec<Waker>,
    /// Blocking operations waiting for `hung` to clear.
    blocked: Vec<Waker>,
}

impl SimProcess {
    pub(crate) fn new(local: NodeBoot, rng: Rng, max_blocking_ms: u64) -> Arc<Self> {
        let (waiting, blocked) = (Vec::new(), Vec::new());
        let state = State {
            rng,
            max_blocking_ms,
            paused: false,
            dead: false,
            hung: false,
            waiting,
            blocked,
        };
        Arc::new(Self { local, state: Mutex::new(state) })
    }

    /// Runs `work` with `self` as the current process.
    pub(crate) fn enter<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        let _guard = EnterGuard(CURRENT_PROCESS.replace(Some(Arc::clone(self))));
        work()
    }

    pub(crate) fn spawn<F>(self: &Arc<Self>, task: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        tokio::spawn(self.wrap_task(task))
    }

    /// Makes `task` run as part of this process.
    pub(crate) fn wrap_task<F: Future>(
        self: &Arc<Self>,
        task: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        ProcessTask { process: Arc::clone(self), task: Box::pin(task) }
    }

    /// Simulates a blocking operation: waits a random time, then runs `work` atomically.
    pub(crate) fn wrap_blocking(self: &Arc<Self>, work: Task) -> Task {
        let delay = {
            let mut state = self.state.lock();
            let max_blocking_ms = state.max_blocking_ms;
            state.rng.millis(0, max_blocking_ms)
        };
        let process = Arc::clone(self);
        Box::pin(self.wrap_task(async move {
            if delay > Duration::ZERO {
                tokio::time::sleep(delay).await;
            }
            std::future::poll_fn(|context| {
                let mut state = process.state.lock();
                if !state.hung {
                    return Poll::Ready(());
                }
                state.blocked.push(context.waker().clone());
                Poll::Pending
            })
            .await;
            work.await
        }))
    }

    /// Stalls all blocking operations, as a hung disk would.
    pub(crate) fn hang_io(&self) {
        self.state.lock().hung = true;
    }

    /// Lets stalled blocking operations complete.
    pub(crate) fn resume_io(&self) {
        let blocked = {
            let mut state = self.state.lock();
            state.hung = false;
            std::mem::take(&mut state.blocked)
        };
        blocked.into_iter().for_each(Waker::wake);
    }

    pub(crate) fn is_hung(&self) -> bool {
        self.state.lock().hung
    }

    pub(crate) fn random(&self) -> u64 {
        self.state.lock().rng.next()
    }

    /// Suspends all tasks until `resume` is called.
    pub(crate) fn pause(&self) {
        self.state.lock().paused = true;
    }

    pub(crate) fn resume(&self) {
        let waiting = {
            let mut state = self.state.lock();
            state.paused = false;
            std::mem::take(&mut state.waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Suspends all tasks permanently, without dropping them.
    pub(crate) fn kill(&self) {
        let mut state = self.state.lock();
        state.dead = true;
        state.waiting.clear();
        state.blocked.clear();
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.state.lock().paused
    }

    pub(crate) fn is_dead(&self) -> bool {
        self.state.lock().dead
    }

    fn park_if_stopped(&self, waker: &Waker) -> bool {
        let mut state = self.state.lock();
        if !state.dead && !state.paused {
            return false;
        }
        if !state.dead {
            state.waiting.push(waker.clone());
        }
        true
    }
}

/// Restores the previous current process on drop.
struct EnterGuard(Option<Arc<SimProcess>>);

impl Drop for EnterGuard {
    fn drop(&mut self) {
        CURRENT_PROCESS.set(self.0.take());
    }
}

struct ProcessTask<F> {
    process: Arc<SimProcess>,
    task: Pin<Box<F>>,
}

impl<F: Future> Future for ProcessTask<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        if self.process.park_if_stopped(context.waker()) {
            return Poll::Pending;
        }
        let process = Arc::clone(&self.process);
        process.enter(|| self.task.as_mut().poll(context))
    }
}

#[cfg(test)]
mod tests {
    use model::id::NodeId;
    use runtime::task;

    use super::super::env;
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn paused_tasks_resume_and_killed_tasks_never_run() {
        env::install();
        let local = NodeBoot { node: NodeId(1), boot: 1 };
        let process = SimProcess::new(local, Rng::new(1), 5);
        let nested = process.enter(|| {
            task::spawn(async {
                tokio::time::sleep(Duration::from_millis(10)).await;
                task::spawn_blocking(task::random).await.unwrap()
            })
        });
        process.pause();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(!nested.is_finished() && process.is_paused());
        process.resume();
        assert_eq!(nested.await.unwrap(), {
            let mut reference = Rng::new(1);
            reference.next();
            reference.next()
        });
        let dead = process.enter(|| task::spawn(async {}));
        process.kill();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(!dead.is_finished() && process.is_dead());
    }
}
