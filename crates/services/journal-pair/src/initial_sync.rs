//! Initial sync of a journal that is being written to. Tracks which records remain to be sent and
//! which live operations the backup can already apply. Performs no I/O.
//!
//! ```text
//!  keyspace of a queue   1 2 3 4 5 6 7 8 9 …
//!    sent                ──────►                 releases and metadata updates are forwarded
//!    being read                  ──►             they are applied to the pending chunk
//!    not yet scanned                 ────────►   puts are skipped: a later scan finds them
//! ```
//!
//! Apart from late puts, the backup must receive the sequence numbers of a keyspace in ascending
//! order, so each queue is copied in chunks, oldest message first.
//! Records put in the meantime are found by a later scan.
//! Records put after the last scan are deferred until the last chunk is sent. From then on the
//! keyspace is live: all its operations are forwarded.
//!
//! A drained node also stores its transient messages, which a scan may already have passed. Such a
//! *late put* is forwarded at once.
//!
//! If the queue's newest message has been removed, the last chunk puts and releases a *placeholder*
//! with its sequence number, so that a node that opens the copy does not reuse it.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use journal::op::{Op, Payload, PutClass, RecordMeta};
use model::id::{KeyspaceId, Seq};
use queue_classic::persistence::MessageScan;

/// Progress of the initial sync to one backup.
#[derive(Debug)]
pub(crate) struct InitialSync {
    /// Keyspaces that are not live yet.
    remaining: BTreeMap<KeyspaceId, KeyspaceProgress>,
    order: VecDeque<KeyspaceId>,
    chunk: Option<PendingChunk>,
}

/// Sync progress of one keyspace.
#[derive(Debug, Clone, Copy)]
struct KeyspaceProgress {
    /// The first sequence number not yet scanned.
    scan_from: Seq,
    /// The highest sequence number sent, in a chunk or by a late put.
    last_sent: Seq,
}

/// Scanned records whose payloads are being read.
#[derive(Debug)]
struct PendingChunk {
    keyspace: KeyspaceId,
    records: BTreeMap<Seq, RecordMeta>,
    last_scanned: Seq,
    /// Whether this is the last chunk of its keyspace.
    is_last: bool,
    /// Live operations beyond `last_scanned`, to be sent after the last chunk.
    deferred: Vec<Op>,
}

impl InitialSync {
    /// Starts a sync of `keyspaces`. Keyspaces created later are live from the start.
    pub(crate) fn new(keyspaces: impl IntoIterator<Item = KeyspaceId>) -> Self {
        let order: VecDeque<KeyspaceId> = keyspaces.into_iter().collect();
        let initial = KeyspaceProgress { scan_from: Seq(1), last_sent: Seq(0) };
        let remaining = order.iter().map(|keyspace| (*keyspace, initial)).collect();
        Self { remaining, order, chunk: None }
    }

    /// Returns the keyspace to scan next and where to start, or `None` if everything has been sent.
    pub(crate) fn next_scan(&mut self) -> Option<(KeyspaceId, Seq)> {
        while let Some(keyspace) = self.order.front() {
            if let Some(progress) = self.remaining.get(keyspace) {
                return Some((*keyspace, progress.scan_from));
            }
            self.order.pop_front();
        }
        None
    }

    /// Records a scan and returns the records whose payloads must be read.
    ///
    /// Must be called between two submissions of the queue, together with the scan itself. A
    /// deleted queue yields an empty last scan.
    pub(crate) fn on_scanned(
        &mut self,
        keyspace: KeyspaceId,
        scan: MessageScan,
    ) -> Vec<(Seq, RecordMeta)> {
        let Some(progress) = self.remaining.get_mut(&keyspace) else { return Vec::new() };
        progress.scan_from = scan.last_scanned.next();
        let to_read = scan.records.clone();
        let records: BTreeMap<Seq, RecordMeta> = scan.records.into_iter().collect();
        let (last_scanned, is_last) = (scan.last_scanned, scan.last_scanned >= scan.last_assigned);
        self.chunk =
            Some(PendingChunk { keyspace, records, last_scanned, is_last, deferred: Vec::new() });
        to_read
    }

    /// Completes the pending chunk and returns the operations to send.
    ///
    /// `up_to` is the last sequence number read, or `None` if the whole chunk was read. Later
    /// records are scanned again. `payloads` omits records that are not in the journal.
    pub(crate) fn on_read(&mut self, payloads: Vec<(Seq, Bytes)>, up_to: Option<Seq>) -> Vec<Op> {
        let Some(mut chunk) = self.chunk.take() else { return Vec::new() };
        let keyspace = chunk.keyspace;
        let Some(progress) = self.remaining.get_mut(&keyspace) else { return Vec::new() };
        let mut ops = Vec::with_capacity(payloads.len() + 2);
        for (seq, payload) in payloads {
            // Skip records released since the scan.
            let Some(meta) = chunk.records.remove(&seq) else { continue };
            ops.push(put_op(keyspace, seq, meta, payload));
            progress.last_sent = progress.last_sent.max(seq);
        }
        if let Some(up_to) = up_to.filter(|up_to| *up_to < chunk.last_scanned) {
            // The deferred operations are in the journal, so the next scan reflects them.
            progress.scan_from = up_to.next();
        } else if chunk.is_last {
            let seq = chunk.last_scanned;
            // A transient message may still be put, and the journal forbids that after a release.
            if progress.last_sent < seq && !chunk.records.contains_key(&seq) {
                ops.push(put_op(keyspace, seq, RecordMeta::default(), Bytes::from_static(b"-")));
                ops.push(Op::Release { keyspace, first: seq, last: seq });
            }
            ops.append(&mut chunk.deferred);
            self.remaining.remove(&keyspace);
        }
        ops
    }

    /// Filters operations submitted to the local journal down to those to forward now.
    pub(crate) fn filter_live(&mut self, ops: Vec<Op>) -> Vec<Op> {
        if self.remaining.is_empty() {
            return ops;
        }
        ops.into_iter().filter_map(|op| self.filter_live_op(op)).collect()
    }

    fn filter_live_op(&mut self, op: Op) -> Option<Op> {
        let keyspace_id = match &op {
            Op::Put { keyspace, .. }
            | Op::UpdateMeta { keyspace, .. }
            | Op::Release { keyspace, .. }
            | Op::Drop { keyspace } => *keyspace,
        };
        let Some(progress) = self.remaining.get_mut(&keyspace_id) else { return Some(op) };
        let KeyspaceProgress { scan_from, last_sent } = *progress;
        let mut chunk = self.chunk.as_mut().filter(|chunk| chunk.keyspace == keyspace_id);
        match &op {
            Op::Put { seq, .. } => {
                if *seq < scan_from {
                    progress.last_sent = last_sent.max(*seq);
                    if let Some(chunk) = chunk {
                        chunk.records.remove(seq);
                    }
                    return Some(op);
                }
                if let Some(chunk) = chunk.filter(|chunk| chunk.is_last) {
                    chunk.deferred.push(op);
                }
                None
            }
            Op::UpdateMeta { seq, meta: updated, .. } => {
                if let Some(chunk) = &mut chunk {
                    if let Some(meta) = chunk.records.get_mut(seq) {
                        *meta = *updated;
                        return None;
                    }
                    if chunk.is_last && *seq > chunk.last_scanned {
                        chunk.deferred.push(op);
                        return None;
                    }
                }
                // An unscanned record will be scanned with the updated metadata.
                (*seq < scan_from).then_some(op)
            }
            Op::Release { first, last, .. } => {
                if let Some(chunk) = chunk {
                    let released: Vec<Seq> =
                        chunk.records.range(*first..=*last).map(|(seq, _)| *seq).collect();
                    for seq in released {
                        chunk.records.remove(&seq);
                    }
                    if chunk.is_last && *last > chunk.last_scanned {
                        chunk.deferred.push(op.clone());
                    }
                }
                // After a partial read, a late put may be ahead of the scan.
                (*first < scan_from || *first <= last_sent).then_some(op)
            }
            Op::Drop { .. } => {
                self.remaining.remove(&keyspace_id);
                if chunk.is_some() {
                    self.chunk = None;
                }
                Some(op)
            }
        }
    }
}

fn put_op(keyspace: KeyspaceId, seq: Seq, meta: RecordMeta, payload: Bytes) -> Op {
    Op::Put { keyspace, seq, class: PutClass::Bulk, meta, payload: Payload::Bytes(payload) }
}

#[cfg(test)]
mod tests;
