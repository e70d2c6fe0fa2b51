//! Reads on the active node. A record that cannot be read locally is fetched from the backup and
//! rewritten.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use journal::error::ReadError;
use journal::op::{Lsn, Op, Payload, PutClass, RecordMeta};
use journal_activation::replication::message::{ActiveMessage, Lookup, LookupResult};
use journal_activation::replication::sender::LossReason;
use model::id::{KeyspaceId, QueueId, Seq};
use queue_classic::local_queues::{ClassicEvent, ScanCallback};
use queue_classic::persistence::{MessageScan, StoredMeta};
use queue_shard::command::{Batch, Command};
use runtime::task;
use tokio::sync::{oneshot, watch};

use super::{AttachedBackup, MAX_CHUNK_RECORDS, ReplicatedJournal, ReplicationEvent};
use crate::backup_copy::digest;
use crate::transport::PairSession;

/// Approximate payload size of one initial sync chunk.
const TARGET_CHUNK_BYTES: u64 = 1 << 20;
/// How long a queue's read, which holds a memory reservation, waits for the backup.
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// No fetch is sent while this many lookups are unanswered.
const MAX_LOOKUPS: usize = 256;

type ReadResult = Result<Bytes, ReadError>;

/// Reads from an active journal without delaying its close, because waits for the backup or for
/// disk space are unbounded. Methods return `None` once the journal is closed or the session has
/// ended.
#[derive(Debug, Clone)]
pub(crate) struct Reader {
    replicated: Weak<ReplicatedJournal>,
    durable: watch::Receiver<Lsn>,
}

impl Reader {
    pub(crate) fn new(replicated: &Arc<ReplicatedJournal>) -> Self {
        Self { replicated: Arc::downgrade(replicated), durable: replicated.durable.clone() }
    }

    /// Reads payloads and repairs the unreadable records. `timeout` applies to each fetch.
    pub(crate) async fn read(
        &self,
        keyspace: KeyspaceId,
        seqs: &[Seq],
        timeout: Option<Duration>,
    ) -> Vec<ReadResult> {
        let Some(mut results) = self.read_local(keyspace, seqs.to_vec()).await else {
            return vec![Err(ReadError::Unavailable); seqs.len()];
        };
        self.repair(keyspace, seqs, &mut results, timeout).await;
        results
    }

    async fn read_local(&self, keyspace: KeyspaceId, seqs: Vec<Seq>) -> Option<Vec<ReadResult>> {
        let replicated = self.replicated.upgrade()?;
        let read = task::spawn_blocking(move || {
            let durable = *replicated.durable.borrow();
            let mut results = Vec::with_capacity(seqs.len());
            replicated.journal.read(keyspace, &seqs, &mut results);
            // Adjacent records share one read, so an error may belong to another record.
            for (seq, result) in seqs.iter().zip(&mut results) {
                if seqs.len() > 1 && matches!(result, Err(ReadError::Io(_))) {
                    let mut single = Vec::with_capacity(1);
                    replicated.journal.read(keyspace, &[*seq], &mut single);
                    *result = single.remove(0);
                }
            }
            if replicated.state.lock().last_repair > durable {
                // A record reads as missing while it is being rewritten.
                for result in &mut results {
                    if matches!(result, Err(ReadError::Missing)) {
                        *result = Err(ReadError::Unavailable);
                    }
                }
            }
            results
        });
        read.await.ok()
    }

    /// Reads locally once `lsn` and any repairs of the records are durable.
    async fn read_durable(
        &mut self,
        keyspace: KeyspaceId,
        seqs: &[Seq],
        mut lsn: Lsn,
    ) -> Option<Vec<ReadResult>> {
        loop {
            self.durable.wait_for(|durable| *durable >= lsn).await.ok()?;
            let results = self.read_local(keyspace, seqs.to_vec()).await?;
            if !results.iter().any(|result| matches!(result, Err(ReadError::Unavailable))) {
                return Some(results);
            }
            lsn = self.replicated.upgrade()?.state.lock().last_repair;
        }
    }

    /// Reads and repairs the messages of a queue. Fails with the first that remains unreadable.
    pub(crate) async fn verify(&mut self, queue: QueueId) -> Option<Result<(), Seq>> {
        let (keyspace, mut from, mut end) = (KeyspaceId::from(queue), Seq(1), Seq(u64::MAX));
        loop {
            let (scan_tx, scan_rx) = oneshot::channel();
            let callback = ScanCallback(Box::new(move |scan| drop(scan_tx.send(scan))));
            let scan = ClassicEvent::Scan { from, max_records: MAX_CHUNK_RECORDS, callback };
            self.replicated.upgrade()?.inbox.post(Batch::single(Command::internal(queue, scan)));
            let MessageScan { mut records, last_scanned, last_assigned, retained } =
                scan_rx.await.ok()?;
            // Later publishes must not keep the scan from ending.
            end = end.min(last_assigned);
            records.extend(retained.into_iter().map(|seq| (seq, RecordMeta::default())));
            while !records.is_empty() {
                let count = records_in_next_chunk(&records);
                let seqs = records.drain(..count).map(|(seq, _)| seq).collect();
                let damaged = self.find_unreadable(keyspace, seqs).await?;
                if !damaged.is_empty() {
                    let keys = damaged.iter().map(|seq| (keyspace, *seq)).collect();
                    self.clone().repair_all(keys).await;
                    if let Some(seq) = self.find_unreadable(keyspace, damaged).await?.first() {
                        return Some(Err(*seq));
                    }
                }
            }
            if last_scanned >= end {
                return Some(Ok(()));
            }
            from = last_scanned.next();
        }
    }

    /// See [`journal::journal::Journal::check_files`].
    pub(crate) async fn check_files(&self) -> Option<std::io::Result<()>> {
        let replicated = self.replicated.upgrade()?;
        task::spawn_blocking(move || replicated.journal.check_files()).await.ok()
    }

    async fn find_unreadable(&mut self, keyspace: KeyspaceId, seqs: Vec<Seq>) -> Option<Vec<Seq>> {
        let results = self.read_durable(keyspace, &seqs, Lsn::default()).await?;
        // A missing message is transient, released or still being written.
        let is_unreadable =
            |result: &ReadResult| !matches!(result, Ok(_) | Err(ReadError::Missing));
        Some(
            seqs.into_iter()
                .zip(&results)
                .filter(|(_, result)| is_unreadable(result))
                .map(|(seq, _)| seq)
                .collect(),
        )
    }

    /// Replaces local errors with the backup's payloads. An error is kept only if no other copy has
    /// the record.
    async fn repair(
        &self,
        keyspace: KeyspaceId,
        seqs: &[Seq],
        results: &mut [ReadResult],
        timeout: Option<Duration>,
    ) {
        let mut is_reachable = true;
        for (seq, result) in seqs.iter().zip(results) {
            if !matches!(result, Err(ReadError::Corrupt | ReadError::Io(_))) {
                continue;
            }
            let fetch = self.fetch(keyspace, *seq);
            let fetched = match timeout {
                _ if !is_reachable => None,
                Some(timeout) => tokio::time::timeout(timeout, fetch).await.ok().flatten(),
                None => fetch.await,
            };
            is_reachable = fetched.is_some();
            match fetched {
                Some(LookupResult::Payload(payload)) => {
                    drop(self.rewrite(keyspace, *seq, payload.clone()));
                    *result = Ok(payload);
                }
                Some(LookupResult::Absent) => {}
                _ => *result = Err(ReadError::Unavailable),
            }
        }
    }

    /// Repairs records that are known to be damaged. Stops if no backup is attached, because the
    /// next initial sync reads and repairs every record.
    pub(crate) async fn repair_all(mut self, records: BTreeSet<(KeyspaceId, Seq)>) -> Option<()> {
        for (keyspace, seq) in records {
            if let LookupResult::Payload(payload) = self.fetch(keyspace, seq).await? {
                // Payloads must not accumulate in the inbox of a paused shard.
                self.rewrite(keyspace, seq, payload)?.closed().await;
            }
            // Do not fetch faster than the disk writes.
            let last_repair = self.replicated.upgrade()?.state.lock().last_repair;
            self.durable.wait_for(|durable| *durable >= last_repair).await.ok()?;
        }
        Some(())
    }

    async fn fetch(&self, keyspace: KeyspaceId, seq: Seq) -> Option<LookupResult> {
        let response = {
            let replicated = self.replicated.upgrade()?;
            let mut state = replicated.state.lock();
            if state.is_only_copy && state.backup.is_none() {
                return Some(LookupResult::Absent);
            }
            let backup =
                state.backup.as_mut().filter(|backup| backup.lookups.len() < MAX_LOOKUPS)?;
            replicated.send_lookup(backup, Lookup::Fetch(keyspace, seq))
        };
        response.await.ok()
    }

    /// Stores a payload again. The put is made between two batches of the shard, so that it has the
    /// current metadata and cannot revive a released record. The returned channel closes once the
    /// put has been submitted or discarded.
    fn rewrite(
        &self,
        keyspace: KeyspaceId,
        seq: Seq,
        payload: Bytes,
    ) -> Option<oneshot::Sender<()>> {
        let (done, guard) = oneshot::channel::<()>();
        let replicated = Weak::clone(&self.replicated);
        let put = move |scan: MessageScan| {
            let _guard = guard;
            let record = scan.records.first().filter(|(found, _)| *found == seq);
            let (Some(&(_, meta)), Some(replicated)) = (record, replicated.upgrade()) else {
                return;
            };
            let (class, payload) = (PutClass::Bulk, Payload::Bytes(payload));
            let durable = *replicated.durable.borrow();
            let mut state = replicated.state.lock();
            state.pending_repairs.retain(|_, lsn| *lsn > durable);
            // On a full disk, a release cancels only one blocked put of a key. A second put would
            // revive the record.
            if state.gate.is_open() && !state.pending_repairs.contains_key(&(keyspace, seq)) {
                let lsn = replicated.journal.submit(vec![Op::Put {
                    keyspace,
                    seq,
                    class,
                    meta,
                    payload,
                }]);
                state.last_repair = lsn;
                state.pending_repairs.insert((keyspace, seq), lsn);
            }
        };
        let replicated = self.replicated.upgrade()?;
        if let Some(session) = replicated.session() {
            replicated.notify_driver(ReplicationEvent::Fetched(QueueId(keyspace.0), seq), session);
        }
        let scan =
            ClassicEvent::Scan { from: seq, max_records: 1, callback: ScanCallback(Box::new(put)) };
        replicated.inbox.post(Batch::single(Command::internal(QueueId(keyspace.0), scan)));
        Some(done)
    }

    /// Sends as many of the scanned `records` as fit into a chunk, once `last_lsn` is durable.
    pub(super) async fn sync_chunk(
        mut self,
        session: PairSession,
        keyspace: KeyspaceId,
        records: Vec<(Seq, RecordMeta)>,
        last_lsn: Lsn,
    ) -> Option<()> {
        let seqs: Vec<Seq> =
            records[..records_in_next_chunk(&records)].iter().map(|(seq, _)| *seq).collect();
        let up_to = seqs.last().copied().filter(|_| seqs.len() < records.len());
        let mut results = self.read_durable(keyspace, &seqs, last_lsn).await?;
        self.repair(keyspace, &seqs, &mut results, None).await;
        self.replicated.upgrade()?.track_media_errors(keyspace, &seqs, &mut results);
        let mut payloads = Vec::with_capacity(seqs.len());
        for (seq, result) in seqs.into_iter().zip(results) {
            match result {
                Ok(payload) => payloads.push((seq, payload)),
                // The message is transient or has been released.
                Err(ReadError::Missing) => {}
                // Failing the sync would leave all other messages with a single copy.
                Err(ReadError::Corrupt) => {
                    let lost = ReplicationEvent::Lost(QueueId(keyspace.0), seq);
                    self.replicated.upgrade()?.notify_driver(lost, session);
                }
                Err(ReadError::Io(_) | ReadError::Unavailable) => {
                    self.replicated.upgrade()?.on_read_failed(session, keyspace, seq);
                    return None;
                }
            }
        }
        let compared = self.compare(session, keyspace, &payloads).await?;
        self.replicated.upgrade()?.send_chunk(session, keyspace, payloads, up_to, &compared);
        Some(())
    }

    /// Returns the records whose payloads the backup has found in its previous copy.
    async fn compare(
        &self,
        session: PairSession,
        keyspace: KeyspaceId,
        payloads: &[(Seq, Bytes)],
    ) -> Option<BTreeSet<Seq>> {
        let end = self.replicated.upgrade()?.state.lock().backup_of(session)?.previous_end;
        let may_match = |(seq, _): &&(Seq, Bytes)| {
            end.is_none_or(|(compared, highest)| compared != keyspace || *seq <= highest)
        };
        let candidates: Vec<_> = payloads.iter().take_while(may_match).cloned().collect();
        if candidates.is_empty() {
            return Some(BTreeSet::new());
        }
        let hash =
            move || candidates.iter().map(|(seq, payload)| (*seq, digest(payload))).collect();
        let lookup = Lookup::Compare(keyspace, task::spawn_blocking(hash).await.ok()?);
        let response = {
            let replicated = self.replicated.upgrade()?;
            let mut state = replicated.state.lock();
            replicated.send_lookup(state.backup_of(session)?, lookup)
        };
        let LookupResult::Compared { highest, matches } = response.await.ok()? else {
            return Some(BTreeSet::new());
        };
        self.replicated.upgrade()?.state.lock().backup_of(session)?.previous_end =
            Some((keyspace, highest));
        let matching = payloads.iter().zip(matches).filter(|(_, is_match)| *is_match);
        Some(matching.map(|((seq, _), _)| *seq).collect())
    }
}

impl ReplicatedJournal {
    /// Treats a record as corrupt if its media error also occurred in the previous initial sync. A
    /// transient error must not leave an in-sync backup without the record.
    fn track_media_errors(&self, keyspace: KeyspaceId, seqs: &[Seq], results: &mut [ReadResult]) {
        let mut state = self.state.lock();
        for (seq, result) in seqs.iter().zip(results) {
            if !matches!(&*result, Err(error @ ReadError::Io(_)) if error.is_damage()) {
                state.media_errors.remove(&(keyspace, *seq));
            } else if !state.media_errors.insert((keyspace, *seq)) {
                *result = Err(ReadError::Corrupt);
            }
        }
    }

    /// The returned channel closes without a result if the session ends.
    fn send_lookup(
        &self,
        backup: &mut AttachedBackup,
        lookup: Lookup,
    ) -> oneshot::Receiver<LookupResult> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let id = backup.lookups.last_key_value().map_or(0, |(id, _)| id + 1);
        backup.lookups.insert(id, reply_tx);
        let session = backup.session;
        let frame = session.encode_to_backup(&ActiveMessage::Lookup(id, lookup));
        if !self.transport.send(session.peer, frame) {
            self.notify_driver(ReplicationEvent::BackupLost(LossReason::Closed), session);
        }
        reply_rx
    }
}

/// Returns how many records fit into one chunk, judging by the sizes in their metadata. The first
/// record always fits.
pub(crate) fn records_in_next_chunk(records: &[(Seq, RecordMeta)]) -> usize {
    let mut bytes = 0;
    let fits = |(_, meta): &&(Seq, RecordMeta)| {
        let is_first = bytes == 0;
        let header = StoredMeta::decode(meta.as_slice());
        // Assume that a record of unknown size is large.
        bytes += 1 + header.map_or(TARGET_CHUNK_BYTES, |header| header.meta.size());
        is_first || bytes <= TARGET_CHUNK_BYTES
    };
    records.iter().take_while(fits).count()
}
