//! Callbacks that run once the journal is durable up to an LSN.
//!
//! The journal listener advances the watermarks on the writer thread, so callbacks must be short.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::{fmt, io};

use journal::listener::Listener;
use journal::op::{Lsn, PutClass};
use parking_lot::Mutex;

use crate::damage::DamagedKeyspaces;

type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// The journal's durable watermarks and their waiters.
///
/// There are two because reserved puts overtake log puts that are blocked on a full disk. The
/// durable watermark is the journal's log watermark, and covers all operations of the host. The
/// reserved watermark covers all except blocked log puts, and is never lower.
#[derive(Default)]
pub struct Watermark {
    /// The journal listener adds the keyspaces in which it finds damage.
    pub damaged: DamagedKeyspaces,
    is_full: AtomicBool,
    /// Total size of the queue entries that were allowed to use the reserve and are not purged.
    pub(crate) reserved_bytes: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    durable: WaitQueue,
    reserved: WaitQueue,
    /// The journal error, after which nothing becomes durable.
    failure: Option<String>,
    /// Orders callbacks for the same LSN by registration.
    next_seq: u64,
}

/// One watermark and its waiters.
#[derive(Default)]
struct WaitQueue {
    reached: Lsn,
    /// Keyed by LSN and registration order.
    waiters: BTreeMap<(Lsn, u64), Callback>,
}

impl WaitQueue {
    fn advance(&mut self, lsn: Lsn, due: &mut Vec<Callback>) {
        self.reached = self.reached.max(lsn);
        while let Some(first) = self.waiters.first_entry()
            && first.key().0 <= self.reached
        {
            due.push(first.remove());
        }
    }
}

/// Selects the watermark to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durability {
    /// All operations of the host are durable.
    Log,
    /// All of them are durable except log puts blocked on a full disk.
    Reserved,
}

impl From<PutClass> for Durability {
    fn from(class: PutClass) -> Self {
        match class {
            PutClass::Bulk | PutClass::Log => Self::Log,
            PutClass::Reserved => Self::Reserved,
        }
    }
}

impl fmt::Debug for Watermark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state.lock();
        f.debug_struct("Watermark")
            .field("durable", &state.durable.reached)
            .field("reserved", &state.reserved.reached)
            .field("failure", &state.failure)
            .finish_non_exhaustive()
    }
}

impl Watermark {
    /// Returns the LSN through which all operations are durable.
    pub fn durable(&self) -> Lsn {
        self.state.lock().durable.reached
    }

    /// Whether the journal has reported a full disk.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Advances both watermarks to `lsn` and runs the due callbacks in order before returning.
    pub fn advance(&self, lsn: Lsn) {
        let mut due = Vec::new();
        let mut state = self.state.lock();
        state.reserved.advance(lsn, &mut due);
        state.durable.advance(lsn, &mut due);
        drop(state);
        for callback in due {
            callback(Ok(()));
        }
    }

    /// Advances only the reserved watermark to `lsn`.
    pub fn advance_reserved(&self, lsn: Lsn) {
        let mut due = Vec::new();
        self.state.lock().reserved.advance(lsn, &mut due);
        for callback in due {
            callback(Ok(()));
        }
    }

    /// Reports a journal failure to all current and future waiters whose LSN was not reached.
    pub fn fail(&self, error: &io::Error) {
        let mut state = self.state.lock();
        state.failure = Some(error.to_string());
        let reserved = std::mem::take(&mut state.reserved.waiters);
        let durable = std::mem::take(&mut state.durable.waiters);
        drop(state);
        for callback in reserved.into_values().chain(durable.into_values()) {
            callback(Err(io::Error::other(error.to_string())));
        }
    }

    /// Invokes `callback` once `lsn` is reached, immediately if it already is.
    pub(crate) fn on_reached(
        &self,
        durability: Durability,
        lsn: Lsn,
        callback: impl FnOnce(io::Result<()>) + Send + 'static,
    ) {
        let mut state = self.state.lock();
        let seq = state.next_seq;
        state.next_seq += 1;
        let failure = state.failure.clone();
        let queue = match durability {
            Durability::Log => &mut state.durable,
            Durability::Reserved => &mut state.reserved,
        };
        if lsn <= queue.reached {
            drop(state);
            return callback(Ok(()));
        }
        if let Some(reason) = failure {
            drop(state);
            return callback(Err(io::Error::other(reason)));
        }
        queue.waiters.insert((lsn, seq), Box::new(callback));
    }

    /// Waits until `lsn` is reached.
    pub(crate) async fn wait_for(&self, durability: Durability, lsn: Lsn) -> io::Result<()> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        // The receiver is gone if the group was stopped in the meantime.
        self.on_reached(durability, lsn, move |result| drop(sender.send(result)));
        receiver.await.unwrap_or_else(|_| Err(io::Error::other("the journal was closed")))
    }
}

/// For a journal used only by a host. Other users forward these events from their own listener.
impl Listener for Watermark {
    fn on_durable(&self, _: Lsn) {}

    fn on_log_durable(&self, lsn: Lsn) {
        self.advance(lsn);
    }

    fn on_reserved_durable(&self, lsn: Lsn) {
        self.advance_reserved(lsn);
    }

    fn on_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }

    fn on_failed(&self, error: &io::Error) {
        self.fail(error);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn callbacks_run_in_order_once_durable() {
        let watermark = Watermark::default();
        let calls = Arc::new(Mutex::new(Vec::new()));
        let wait = |lsn: u64, id: u32| {
            let calls = Arc::clone(&calls);
            watermark.on_reached(Durability::Log, Lsn(lsn), move |result| {
                calls.lock().push((id, result.is_ok()));
            });
        };
        wait(2, 1);
        wait(1, 2);
        wait(2, 3);
        wait(5, 4);
        watermark.advance(Lsn(2));
        assert_eq!(*calls.lock(), [(2, true), (1, true), (3, true)]);
        wait(2, 5);
        assert_eq!(calls.lock().last(), Some(&(5, true)));
        let reserved = Arc::clone(&calls);
        watermark.on_reached(Durability::Reserved, Lsn(4), move |result| {
            reserved.lock().push((8, result.is_ok()));
        });
        watermark.advance_reserved(Lsn(6));
        assert_eq!(calls.lock().last(), Some(&(8, true)));
        watermark.fail(&io::Error::other("broken"));
        wait(6, 6);
        wait(1, 7);
        assert_eq!(calls.lock()[5..], [(4, false), (6, false), (7, true)]);
    }
}
