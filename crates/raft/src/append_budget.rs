//! Bounds the memory of the appends that wait to be written to one node.
//!
//! Each session has a window, but a node has thousands of sessions. Entries are therefore reserved
//! before they are read from the log, and released when the transport drops their append.

use std::sync::Arc;

use parking_lot::Mutex;
use runtime::memory::{Pool, Reservation};

/// The largest append of each size class, and the budget of the class. With one budget for all, a
/// small append would wait until the link has carried the large ones of all other groups.
const SIZE_CLASSES: [(u64, u64); 6] = [
    (16 << 10, 2 << 20),
    (64 << 10, 2 << 20),
    (256 << 10, 4 << 20),
    (1 << 20, 8 << 20),
    (4 << 20, 8 << 20),
    (u64::MAX, 24 << 20),
];

/// The budget of all sessions to one node.
#[derive(Debug, Clone)]
pub(crate) struct AppendBudget([Pool; SIZE_CLASSES.len()]);

impl Default for AppendBudget {
    fn default() -> Self {
        Self(SIZE_CLASSES.map(|(_, budget)| Pool::new(budget)))
    }
}

/// One session's use of an [`AppendBudget`].
#[derive(Debug)]
pub(crate) struct SessionBudget {
    budget: AppendBudget,
    /// The memory of the append that is being read.
    reserved: Mutex<Option<Reservation>>,
}

tokio::task_local! {
    /// openraft does not tell the log for which follower it reads.
    static READER: Arc<SessionBudget>;
}

impl SessionBudget {
    pub(crate) fn new(budget: AppendBudget) -> Arc<Self> {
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
    let class = SIZE_CLASSES.partition_point(|(largest, _)| *largest < bytes);
    let reservation = session.budget.0[class].reserve(bytes).await;
    read.await.inspect(|_| *session.reserved.lock() = Some(reservation))
}
