//! Writes the log with which a classic queue with one copy starts as a Raft group of one member.
//!
//! The log looks like a compacted one: a snapshot, and a record for the body of each message. The
//! entries that the snapshot lists have never existed. They only divide the messages for a transfer.

use std::io;

use bytes::Bytes;
use model::id::Seq;
use queue_core::queue::Queue;
use queue_shard::conversion::RunningQueue;
use raft::offline::LogEnd;
use raft::recovered::RecoveredLog;
use raft::salvage::StoredLog;

use crate::body_index::encode_body_key;
use crate::entry_span::EntrySpan;
use crate::replica::snapshot;
use crate::state_machine::QueueStateMachine;

/// Limits of a listed entry, in sequence numbers and in bytes.
const MAX_SPAN_LEN: u32 = 1024;
const MAX_SPAN_BYTES: u64 = 1 << 20;

/// A log that is being written. See [`crate::local_replicas::LocalReplicas::new_log`].
#[derive(Debug)]
pub struct ConvertedLog(pub(crate) StoredLog);

impl ConvertedLog {
    /// Stores an encoded message. The replica frees it if the queue no longer has it by then.
    pub async fn store_body(&mut self, seq: Seq, body: Bytes) -> io::Result<()> {
        self.0.store_body(encode_body_key(seq, false), body).await
    }

    /// Durably stores the state of the queue, all of whose bodies must have been stored.
    pub async fn finish(mut self, running: RunningQueue) -> io::Result<RecoveredLog> {
        let (start, now) = (self.0.unused_id(), runtime::clock::now());
        let encode = move || {
            let spans = spans(&running.queue, start);
            let end = LogEnd { index: start.index + spans.len() as u64, ..start };
            (end, snapshot::encode(&QueueStateMachine::converted(running, now), spans.into_iter()))
        };
        let (end, state) = runtime::task::spawn_blocking(encode).await.map_err(io::Error::other)?;
        self.0.replace(end, &state).await?;
        Ok(self.0.into_recovered())
    }
}

/// Divides the messages of `queue` among entries from `start` on.
fn spans(queue: &Queue, start: LogEnd) -> Vec<EntrySpan> {
    let (mut spans, mut bytes) = (Vec::<EntrySpan>::new(), 0);
    for (seq, meta, _) in queue.browse(Seq(0)) {
        bytes += meta.size();
        if let Some(span) = spans.last_mut()
            && let Ok(offset @ ..MAX_SPAN_LEN) = u32::try_from(seq.0 - span.first.0)
            && bytes <= MAX_SPAN_BYTES
        {
            span.count = offset + 1;
        } else {
            let index = start.index + spans.len() as u64;
            spans.push(EntrySpan { index, term: start.term, first: seq, count: 1 });
            bytes = meta.size();
        }
    }
    spans
}
