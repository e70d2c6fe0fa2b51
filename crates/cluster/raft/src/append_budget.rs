//! Bounds the memory of the appends that wait to be written to one node.
//!
//! Each session has a window, but a node has thousands of sessions. Entries are therefore reserved
//! before they are read from the log, and released when the transport drops their append.

use std::sync::Arc;

use parking_lot::Mutex;
use runtime::memory::{LinkBudget, Reservation};

/// One session's use of the budget that all sessions to a node share.
#[derive(Debug)]
pub(crate) struct SessionBudget {
    budget: LinkBudget,
    /// The memory of the append that is being read.
    reserved: Mutex<Option<Reservation>>,
}

tokio::task_local! {
    /// openraft does not tell the log for which follower it reads.
    static READER: Arc<SessionBudget>;
}

impl SessionBudget {
    pub(crate) fn new(budget: LinkBudget) -> Arc<Self> {
        Arc::new(Self { budget, reserved: Mutex::default() })
    }

    /// Runs `poll`, in which [`read_within_budget`] uses this budget.
    pub(crate) fn scope<T>(self: &Arc<Self>, poll: impl FnOnce() -> T) -> T {
        READER.sync_scope(Arc::clone(self), poll)
    }

    /// Takes the reservation of the last read.
    pub(crate) fn take_reservation(&self) -> Option<Reservation> {
        self.reserved.lock().take()
    }
}

/// Runs `read` once the session that polls this future has reserved `bytes`.
pub(crate) async fn read_within_budget<T, E>(
    bytes: u64,
    read: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let Ok(session) = READER.try_with(Arc::clone) else { return read.await };
    let reservation = session.budget.pool(bytes).reserve(bytes).await;
    read.await.inspect(|_| *session.reserved.lock() = Some(reservation))
}
