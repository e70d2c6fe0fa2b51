//! Keeps the users who are not administrators from delaying others.
//!
//! Their requests run on a thread of their own, and only a few of each user at a time. Probes, the
//! control socket and administrators therefore never wait for them. A user whose request has occupied
//! the thread then leaves it to the others for as long.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use metadata::objects::Name;
use parking_lot::Mutex;
use runtime::task::AbortOnDrop;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, sleep_until};

use super::statistics::SharedCollections;

/// Maximum requests of one user that are handled at once. Further ones wait.
const MAX_CONCURRENT_REQUESTS: usize = 4;
/// How long a request may occupy the thread at a stretch without delaying the next of its user.
const MAX_BUSY_TIME: Duration = Duration::from_millis(20);
/// How long a cancelled request keeps its turn, because other nodes may still be working on it.
pub(super) const CANCELLATION_DELAY: Duration = Duration::from_secs(1);

/// The state of a user who has requests or must pause.
#[derive(Debug)]
struct Turns {
    permits: Arc<Semaphore>,
    paused_until: Mutex<Instant>,
}

/// Keeps a turn for [`CANCELLATION_DELAY`] if it is dropped while still held.
struct Turn<'a> {
    runtime: &'a Handle,
    held: Option<(Arc<Turns>, OwnedSemaphorePermit)>,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        if let Some(held) = self.held.take() {
            self.runtime.spawn(async move {
                sleep(CANCELLATION_DELAY).await;
                drop(held);
            });
        }
    }
}

/// Schedules the requests of non-administrators.
#[derive(Debug)]
pub struct UserScheduler {
    runtime: Handle,
    turns: Mutex<BTreeMap<Name, Weak<Turns>>>,
    pub(super) collections: SharedCollections,
}

impl UserScheduler {
    /// Runs requests on `runtime`.
    pub fn new(runtime: Handle) -> Self {
        Self { runtime, turns: Mutex::default(), collections: SharedCollections::default() }
    }

    /// Runs a request on the scheduler's thread. Dropping the future cancels it.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        request: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let task = self.runtime.spawn(request);
        let _cancel = AbortOnDrop(task.abort_handle());
        task.await.ok()
    }

    /// Runs `handler` once another request of `user` may be handled.
    pub(super) async fn take_turn<T>(&self, user: &Name, handler: impl Future<Output = T>) -> T {
        let turns = self.turns_of(user);
        let permit = Arc::clone(&turns.permits).acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        let paused_until = || Some(*turns.paused_until.lock()).filter(|at| *at > Instant::now());
        while let Some(at) = paused_until() {
            sleep_until(at).await;
        }
        let mut turn = Turn { runtime: &self.runtime, held: Some((Arc::clone(&turns), permit)) };
        let mut handler = pin!(handler);
        let result = poll_fn(|cx| {
            let started_at = Instant::now();
            let result = handler.as_mut().poll(cx);
            let busy = started_at.elapsed();
            if busy > MAX_BUSY_TIME {
                let (turns, until) = (Arc::clone(&turns), Instant::now() + busy);
                *turns.paused_until.lock() = until;
                // The pause outlasts the request.
                self.runtime.spawn(async move {
                    sleep_until(until).await;
                    drop(turns);
                });
            }
            result
        })
        .await;
        turn.held = None;
        result
    }

    fn turns_of(&self, user: &Name) -> Arc<Turns> {
        let mut all = self.turns.lock();
        all.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
            let turns = Arc::new(Turns { permits, paused_until: Mutex::new(Instant::now()) });
            all.retain(|_, turns| turns.strong_count() > 0);
            all.insert(Arc::clone(user), Arc::downgrade(&turns));
            turns
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cancelled_requests_keep_their_turns_for_a_while() {
        let (scheduler, user) = (UserScheduler::new(Handle::current()), Name::from("user"));
        for _ in 0..MAX_CONCURRENT_REQUESTS {
            scheduler.take_turn(&user, std::future::pending::<()>()).now_or_never();
        }
        let started_at = Instant::now();
        let waited = scheduler.take_turn(&user, async { started_at.elapsed() }).await;
        assert_eq!(waited, CANCELLATION_DELAY);
    }

    #[tokio::test]
    async fn a_user_who_has_occupied_the_thread_pauses_for_as_long() {
        let (scheduler, user) = (UserScheduler::new(Handle::current()), Name::from("user"));
        let (started_at, busy) = (Instant::now(), 2 * MAX_BUSY_TIME);
        scheduler.take_turn(&user, async { std::thread::sleep(busy) }).await;
        assert!(scheduler.take_turn(&user, async { started_at.elapsed() }).await >= 2 * busy);
    }
}
