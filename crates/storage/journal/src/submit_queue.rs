//! The writer thread's input queue.

use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::op::{Lsn, Op, PutClass};
use crate::segment_worker::JobResult;

/// Log puts below this size wait for those of the Raft groups that are about to run. Larger ones gain
/// more from an early start than from a shared sync.
const MAX_GATHERED_BYTES: usize = 16 << 10;

/// Passes operations and the segment worker's job results to the writer, and wakes the writer when
/// needed.
#[derive(Debug, Default)]
pub(crate) struct SubmitQueue {
    pending: Mutex<PendingWork>,
    wakeup: Condvar,
    /// Replaces `wakeup` for a writer that runs as a task.
    pub(crate) task_wakeup: tokio::sync::Notify,
}

/// Input that the writer has not taken yet.
#[derive(Debug, Default)]
pub(crate) struct PendingWork {
    pub(crate) batches: Vec<Vec<Op>>,
    pub(crate) job_results: Vec<JobResult>,
    /// Total number of operations submitted.
    pub(crate) submitted: u64,
    /// Payload bytes submitted but not yet written.
    pub(crate) bytes: usize,
    /// The writer should run without waiting for `Options::write_delay`.
    pub(crate) urgent: bool,
    pub(crate) force_sync: bool,
    /// Submission time of the oldest operation that may be delayed.
    pub(crate) deferred_since: Option<Instant>,
    pub(crate) shutdown: ShutdownMode,
    /// The writer has stopped or failed, so new operations are discarded.
    pub(crate) closed: bool,
}

/// Whether and how the writer should stop.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShutdownMode {
    #[default]
    Running,
    /// Stop once all operations are durable.
    Close,
    /// Stop immediately, as if the process had been killed.
    Abort,
}

impl SubmitQueue {
    fn notify(&self) {
        self.wakeup.notify_one();
        self.task_wakeup.notify_one();
    }

    /// Queues operations and returns the LSN of the last operation. With `may_defer`, even puts wait
    /// for `Options::write_delay`.
    pub(crate) fn submit(self: &Arc<Self>, ops: Vec<Op>, may_defer: bool) -> Lsn {
        let (mut urgent, mut has_log_put, mut bytes) = (false, false, 0);
        for op in &ops {
            urgent |= op.is_urgent();
            if let Op::Put { payload, class, .. } = op {
                has_log_put |= *class == PutClass::Log;
                let length = payload.len();
                assert!(length < Op::MAX_PAYLOAD_BYTES, "payload of {length} bytes is too large");
                bytes += length;
            }
        }
        let mut pending = self.pending.lock();
        pending.submitted += ops.len() as u64;
        let lsn = Lsn(pending.submitted);
        if ops.is_empty() || pending.closed {
            return lsn;
        }
        pending.batches.push(ops);
        pending.bytes += bytes;
        if has_log_put && !may_defer && bytes < MAX_GATHERED_BYTES {
            drop(pending);
            runtime::task::wake_after_ready_tasks(&Waker::from(Arc::clone(self)));
            return lsn;
        }
        // The writer was already notified of earlier input. Wake it only if its deadline changes.
        let should_wake = if urgent && !may_defer {
            !std::mem::replace(&mut pending.urgent, true)
        } else if pending.deferred_since.is_none() {
            pending.deferred_since = Some(Instant::now());
            true
        } else {
            false
        };
        drop(pending);
        if should_wake {
            self.notify();
        }
        lsn
    }

    pub(crate) fn push_job_result(&self, result: JobResult) {
        self.pending.lock().job_results.push(result);
        self.notify();
    }

    pub(crate) fn request_sync(&self) {
        let mut pending = self.pending.lock();
        pending.force_sync = true;
        pending.urgent = true;
        drop(pending);
        self.notify();
    }

    /// Makes the writer run a step now, without requesting a sync.
    pub(crate) fn wake_writer(&self) {
        self.pending.lock().urgent = true;
        self.notify();
    }

    pub(crate) fn shutdown(&self, shutdown: ShutdownMode) {
        self.pending.lock().shutdown = shutdown;
        self.notify();
    }

    /// Returns the pending payload bytes and the total number of operations submitted.
    pub(crate) fn load(&self) -> (usize, u64) {
        let pending = self.pending.lock();
        (pending.bytes, pending.submitted)
    }

    pub(crate) fn on_bytes_consumed(&self, bytes: usize) {
        self.pending.lock().bytes -= bytes;
    }

    /// Discards pending input and all operations submitted later.
    pub(crate) fn close(&self) {
        let mut pending = self.pending.lock();
        pending.closed = true;
        pending.batches.clear();
        pending.job_results.clear();
    }

    /// Blocks until work is due or `deadline` passes, then calls `callback` with the pending input.
    pub(crate) fn take<T>(
        &self,
        deadline: Option<Instant>,
        write_delay: Duration,
        callback: impl FnOnce(&mut PendingWork) -> T,
    ) -> T {
        let mut pending = self.pending.lock();
        loop {
            if pending.urgent
                || !pending.job_results.is_empty()
                || pending.shutdown != ShutdownMode::Running
            {
                break;
            }
            let write_deadline = pending.deferred_since.map(|since| since + write_delay);
            let until = [deadline, write_deadline].into_iter().flatten().min();
            match until {
                Some(until) if until <= Instant::now() => break,
                Some(until) => {
                    let _timed_out = self.wakeup.wait_until(&mut pending, until);
                }
                None => self.wakeup.wait(&mut pending),
            }
        }
        if pending.shutdown == ShutdownMode::Close
            && pending.job_results.is_empty()
            && pending.batches.is_empty()
        {
            // While closing, the writer only waits for job results and retry timers. Avoid
            // spinning.
            let _timed_out = self.wakeup.wait_for(&mut pending, Duration::from_millis(1));
        }
        pending.urgent = false;
        pending.deferred_since = None;
        callback(&mut pending)
    }
}

/// Starts the write of the gathered log puts, unless the writer has taken them.
impl Wake for SubmitQueue {
    fn wake(self: Arc<Self>) {
        let mut pending = self.pending.lock();
        if !pending.batches.is_empty() && !std::mem::replace(&mut pending.urgent, true) {
            drop(pending);
            self.notify();
        }
    }
}

#[cfg(test)]
mod tests {
    use model::id::{KeyspaceId, Seq};

    use super::*;
    use crate::op::{Payload, RecordMeta};

    fn submit_log_put(queue: &Arc<SubmitQueue>, bytes: usize) {
        let (meta, payload) = (RecordMeta::default(), Payload::Bytes(vec![0; bytes].into()));
        let put =
            Op::Put { keyspace: KeyspaceId(1), seq: Seq(1), class: PutClass::Log, meta, payload };
        queue.submit(vec![put], false);
    }

    #[tokio::test]
    async fn small_log_puts_of_ready_tasks_share_a_wake_up() {
        let queue = Arc::new(SubmitQueue::default());
        for _ in 0..10 {
            let queue = Arc::clone(&queue);
            tokio::spawn(async move { submit_log_put(&queue, 100) });
        }
        queue.task_wakeup.notified().await;
        let pending = queue.pending.lock();
        assert_eq!((pending.batches.len(), pending.urgent), (10, true));
    }

    #[tokio::test]
    async fn a_large_log_put_does_not_wait() {
        let queue = Arc::new(SubmitQueue::default());
        submit_log_put(&queue, MAX_GATHERED_BYTES);
        assert!(queue.pending.lock().urgent);
    }

    #[test]
    fn a_log_put_does_not_wait_outside_a_runtime() {
        let queue = Arc::new(SubmitQueue::default());
        submit_log_put(&queue, 100);
        assert!(queue.pending.lock().urgent);
    }
}
