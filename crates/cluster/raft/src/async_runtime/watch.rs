//! A watch channel for few receivers.
//!
//! Tokio's is built for many receivers on many threads: each send locks eight wait lists. An
//! openraft instance updates a dozen channels for every entry, and most have no waiting receiver.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use openraft::rt::watch::{RecvError, SendError};
use openraft::rt::{Watch, WatchReceiver, WatchSender};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

pub(crate) struct SmallWatch;

struct Shared<T> {
    value: RwLock<T>,
    /// Locked after `value`.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Changes only while `value` is locked for writing.
    version: u64,
    senders: usize,
    receivers: usize,
    last_receiver_id: u64,
    /// By receiver ID. A wait that is cancelled leaves its waker, for the next wait to reuse.
    wakers: Vec<(u64, Waker)>,
}

impl State {
    fn wake_all(&mut self) {
        self.wakers.drain(..).for_each(|(_, waker)| waker.wake());
    }
}

pub(crate) struct Sender<T>(Arc<Shared<T>>);

pub(crate) struct Receiver<T> {
    shared: Arc<Shared<T>>,
    id: u64,
    seen_version: u64,
}

impl<T> Receiver<T> {
    /// Without a `seen_version`, the current value counts as seen.
    fn new(shared: &Arc<Shared<T>>, seen_version: Option<u64>) -> Self {
        let mut state = shared.state.lock();
        state.receivers += 1;
        state.last_receiver_id += 1;
        let seen_version = seen_version.unwrap_or(state.version);
        Self { shared: Arc::clone(shared), id: state.last_receiver_id, seen_version }
    }
}

impl Watch for SmallWatch {
    type Sender<T: Send + Sync> = Sender<T>;
    type Receiver<T: Send + Sync> = Receiver<T>;
    type Ref<'a, T: Send + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: Send + Sync>(value: T) -> (Sender<T>, Receiver<T>) {
        let state = Mutex::new(State { senders: 1, ..State::default() });
        let shared = Arc::new(Shared { value: RwLock::new(value), state });
        let receiver = Receiver::new(&shared, None);
        (Sender(shared), receiver)
    }
}

impl<T: Send + Sync> WatchSender<SmallWatch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.state.lock().receivers == 0 {
            return Err(SendError(value));
        }
        self.send_if_modified(|current| {
            *current = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        let is_modified = modify(&mut value);
        if is_modified {
            let mut state = self.0.state.lock();
            state.version += 1;
            drop(value);
            state.wake_all();
        }
        is_modified
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver::new(&self.0, None)
    }
}

impl<T: Send + Sync> WatchReceiver<SmallWatch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        poll_fn(|context| {
            let mut state = self.shared.state.lock();
            if std::mem::replace(&mut self.seen_version, state.version) != state.version {
                return Poll::Ready(Ok(()));
            }
            if state.senders == 0 {
                return Poll::Ready(Err(RecvError(())));
            }
            match state.wakers.iter_mut().find(|(id, _)| *id == self.id) {
                Some((_, waker)) => waker.clone_from(context.waker()),
                None => state.wakers.push((self.id, context.waker().clone())),
            }
            Poll::Pending
        })
        .await
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.shared.value.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.value.read();
        self.seen_version = self.shared.state.lock().version;
        value
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.state.lock().senders += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.senders -= 1;
        if state.senders == 0 {
            state.wake_all();
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::new(&self.shared, Some(self.seen_version))
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.receivers -= 1;
        state.wakers.retain(|(id, _)| *id != self.id);
    }
}

#[cfg(test)]
mod tests {
    type Suite = openraft::rt::testing::Suite<crate::async_runtime::Runtime>;

    #[tokio::test(start_paused = true)]
    async fn passes_the_checks_of_openraft() {
        Suite::test_watch_init_value().await;
        Suite::test_watch_overwrite_init_value().await;
        Suite::test_watch_send_error_no_receiver().await;
        Suite::test_watch_send_if_modified().await;
        Suite::test_watch_send_if_different().await;
        Suite::test_watch_send_if_greater().await;
        Suite::test_watch_wait_until_ge().await;
        Suite::test_watch_wait_until().await;
        Suite::test_watch_wait_loop_pattern().await;
        Suite::test_watch_changed_marks_as_seen().await;
        Suite::test_watch_changed_returns_immediately_when_unseen().await;
        Suite::test_watch_changed_reports_final_value_before_close().await;
        Suite::test_watch_borrow_and_update_marks_seen().await;
        Suite::test_watch_multiple_borrow_then_changed().await;
        Suite::test_watch_multiple_receivers().await;
        Suite::test_watch_subscribe().await;
    }
}
