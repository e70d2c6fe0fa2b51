//! A shard's inbox: commands from connections, other shards and background tasks.
//!
//! Posting never blocks. The inbox is bounded because each sender limits itself: a connection by
//! its in-flight bytes (`InFlightBytes`), a consumer by its window, and a caller
//! by waiting for the reply. Senders time out and try again, so a paused shard also has a limit of
//! its own.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

use crate::command::{Batch, Command, QueueOp};

/// The size in bytes of the requests that a paused shard keeps.
const MAX_PAUSED_BYTES: usize = 32 << 20;
/// The approximate size in bytes of a request without its payload.
const REQUEST_OVERHEAD: usize = 512;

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
    /// While the shard is paused, the size of the requests that have been posted since.
    paused_bytes: Option<usize>,
}

/// The size of a request that may be dropped, because its sender resends it or reports a timeout.
fn droppable_bytes(batch: &Batch) -> Option<usize> {
    match &batch.commands[..] {
        [Command::Queue(_, QueueOp::RemoteCommands { batch })] => {
            Some(REQUEST_OVERHEAD + batch.len())
        }
        [
            Command::ViewAll { .. }
            | Command::Demand(..)
            | Command::Queue(_, QueueOp::Browse(_) | QueueOp::Unacknowledged(_) | QueueOp::Groups(_)),
        ] => Some(REQUEST_OVERHEAD),
        _ => None,
    }
}

impl InboxState {
    fn admit(&mut self, batch: &Batch) -> bool {
        if let Some(used) = &mut self.paused_bytes
            && let Some(bytes) = droppable_bytes(batch)
        {
            if *used >= MAX_PAUSED_BYTES {
                return false;
            }
            *used += bytes;
        }
        !self.closed
    }
}

impl Inbox {
    /// Appends a batch. If the shard has stopped, the batch is dropped, which closes its reply
    /// channels. So is a request beyond the limit of a paused shard.
    pub fn post(&self, batch: Batch) {
        let mut state = self.state.lock().expect("inbox lock poisoned");
        if !state.admit(&batch) {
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

    /// Records whether the shard has stopped draining the inbox for an unknown time.
    pub fn set_paused(&self, is_paused: bool) {
        let mut state = self.state.lock().expect("inbox lock poisoned");
        state.paused_bytes = is_paused.then_some(state.paused_bytes.unwrap_or(0));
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
