//! Keeps tenants, the users who are not administrators, from delaying others.
//!
//! Their requests run on a thread of their own, and only a few of each user at a time. Probes, the
//! control socket and administrators therefore never wait for them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use metadata::objects::Name;
use parking_lot::Mutex;
use runtime::task::AbortOnDrop;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum requests of one tenant that are handled at once. Further ones wait.
const MAX_CONCURRENT_REQUESTS: usize = 4;

/// Schedules the requests of tenants.
#[derive(Debug)]
pub struct Tenants {
    runtime: Handle,
    turns: Mutex<BTreeMap<Name, Weak<Semaphore>>>,
}

impl Tenants {
    /// Runs requests on `runtime`.
    pub fn new(runtime: Handle) -> Self {
        Self { runtime, turns: Mutex::default() }
    }

    /// Runs a request on the tenants' thread. Dropping the future cancels it.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        request: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let task = self.runtime.spawn(request);
        let _cancel = AbortOnDrop(task.abort_handle());
        task.await.ok()
    }

    /// Waits until another request of `user` may be handled.
    pub(super) async fn take_turn(&self, user: &Name) -> OwnedSemaphorePermit {
        let turns = {
            let mut all = self.turns.lock();
            all.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
                let turns = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
                all.retain(|_, turns| turns.strong_count() > 0);
                all.insert(Arc::clone(user), Arc::downgrade(&turns));
                turns
            })
        };
        turns.acquire_owned().await.expect("the semaphore is never closed")
    }
}
