//! A shard's inbox: commands from connections, other shards and background tasks.
//!
//! Posting never blocks. The inbox is bounded because each sender limits itself: a connection by
//! its in-flight bytes (`InFlightBytes`), a consumer by its window, and a caller
//! by waiting for the reply.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

use crate::command::Batch;

/// A multi-producer queue of command batches with a wake-up signal for the shard.
#[derive(Debug, Default)]
pub struct Inbox {
    state: Mutex<InboxState>,
    woken: AtomicBool,
    notify: Notify,
}

#[derive(Debug, Default)]
struct InboxState {
    batches: VecDeque<Batch>,
    /// The shard has stopped.
    closed: bool,
    /// The shard has work to do after the next journal sync.
    awaits_sync: bool,
}

impl Inbox {
    /// Appends a batch. If the shard has stopped, the batch is dropped, which closes its reply
    /// channels.
    pub fn post(&self, batch: Batch) {
        let mut state = self.state.lock().expect("inbox lock poisoned");
        if state.closed {
            drop(state);
            return;
        }
        let was_empty = state.batches.is_empty();
        state.batches.push_back(batch);
        drop(state);
        if was_empty {
            self.wake();
        }
    }

    /// Makes the next [`Self::on_sync`] wake the shard. The caller must check the durable watermark
    /// afterwards, because it may just have advanced.
    pub(crate) fn wake_on_next_sync(&self) {
        self.state.lock().expect("inbox lock poisoned").awaits_sync = true;
    }

    /// Wakes the shard if it waits for a sync. Call after advancing the durable watermark.
    pub(crate) fn on_sync(&self) {
        if std::mem::take(&mut self.state.lock().expect("inbox lock poisoned").awaits_sync) {
            self.wake();
        }
    }

    /// Wakes the shard without a command.
    pub fn wake(&self) {
        if !self.woken.swap(true, Ordering::AcqRel) {
            self.notify.notify_one();
        }
    }

    /// Waits for a post or a wake-up. May return spuriously.
    pub async fn notified(&self) {
        self.notify.notified().await;
    }

    /// Moves all queued batches to the end of `out`.
    pub fn drain_into(&self, out: &mut VecDeque<Batch>) {
        self.woken.store(false, Ordering::Release);
        let mut state = self.state.lock().expect("inbox lock poisoned");
        if out.is_empty() {
            std::mem::swap(&mut state.batches, out);
        } else {
            out.append(&mut state.batches);
        }
    }

    /// Drops the queued batches and all batches posted later.
    pub fn close(&self) {
        let mut state = self.state.lock().expect("inbox lock poisoned");
        state.closed = true;
        let discarded = std::mem::take(&mut state.batches);
        drop(state);
        drop(discarded);
    }
}
