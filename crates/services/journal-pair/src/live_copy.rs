//! Copies running queues from the node's journal into a new named journal.
//!
//! A first pass copies the backlogs. The queues are then sealed, and a second pass adds what has
//! changed, so that clients wait only for that. Records keep their sequence numbers.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use cluster::metadata_store::MetadataStore;
use journal::error::ReadError;
use journal::journal::Journal;
use journal::op::{Lsn, Op, Payload, PutClass, RecordMeta};
use journal_activation::file::JournalUid;
use model::id::{KeyspaceId, QueueId, Seq};
use queue_classic::local_queues::{ClassicEvent, CopyStage, ScanCallback};
use queue_classic::persistence::MessageScan;
use queue_shard::command::{Batch, Command};
use queue_shard::shards::Shards;
use tokio::sync::{oneshot, watch};

use crate::active::close_journal;
use crate::config::JournalConfig;
use crate::dir::FsJournalDir;
use crate::import::{SYNC_TIMEOUT, open_target, write};
use crate::merge::blocking;
use crate::replicated_journal::reader::records_in_next_chunk;

const SCAN_RECORDS: usize = 8192;
/// Bounds the memory of unsynced records, without a sync for each small queue.
const BATCHES_PER_SYNC: usize = 16;

struct Target {
    journal: Journal,
    durable: watch::Receiver<Lsn>,
    batches: usize,
}

impl Target {
    async fn submit(&mut self, ops: Vec<Op>) -> io::Result<()> {
        if ops.is_empty() {
            return Ok(());
        }
        self.batches += 1;
        if self.batches.is_multiple_of(BATCHES_PER_SYNC) {
            return write(&self.journal, &mut self.durable, ops).await;
        }
        self.journal.submit(ops);
        Ok(())
    }
}

/// Classic queues that run in the node's own journal.
#[derive(Debug)]
pub struct LiveQueues<'a> {
    pub ids: BTreeSet<QueueId>,
    pub journal: &'a Arc<Journal>,
    pub shards: &'a Shards,
    pub metadata: &'a MetadataStore,
}

impl LiveQueues<'_> {
    pub fn set_stage(&self, stage: CopyStage) {
        self.ids.iter().for_each(|id| self.post(*id, ClassicEvent::SetCopyStage(stage)));
    }

    /// Durably copies all messages into a new journal, and leaves the queues sealed.
    ///
    /// # Errors
    /// Fails if a message is unreadable or the disk is full. The queues may then be sealed too.
    pub async fn copy(
        &self,
        data_dir: &Path,
        (name, uid): (&str, JournalUid),
        settings: JournalConfig,
    ) -> io::Result<()> {
        let (path, label) = (data_dir.to_owned(), name.to_owned());
        let (_dir, mut target) = blocking(move || {
            let dir = FsJournalDir::open(&path, &label, uid)?;
            let (journal, _, durable) = open_target(&dir, &label, settings)?;
            Ok((dir, Target { journal, durable, batches: 0 }))
        })
        .await?;
        let passes = async {
            self.set_stage(CopyStage::Copying);
            let mut ranges = Vec::new();
            for id in &self.ids {
                ranges.push(self.copy_queue(*id, (Seq(1), Seq(0)), &mut target).await?);
            }
            self.set_stage(CopyStage::Sealed);
            for (id, range) in self.ids.iter().zip(ranges) {
                self.copy_queue(*id, range, &mut target).await?;
            }
            write(&target.journal, &mut target.durable, Vec::new()).await
        };
        let result = passes.await;
        close_journal(name, Box::new(target.journal)).await;
        result
    }

    /// Updates the records from `first` to `copied`, and adds later ones. Returns the range for the
    /// next pass, which omits the numbers before the oldest message.
    async fn copy_queue(
        &self,
        id: QueueId,
        (mut first, copied): (Seq, Seq),
        target: &mut Target,
    ) -> io::Result<(Seq, Seq)> {
        let (keyspace, mut oldest, mut end) = (KeyspaceId::from(id), None, Seq(u64::MAX));
        while first <= end {
            let MessageScan { mut records, last_scanned, last_assigned, .. } =
                self.scan(id, first, copied).await?;
            // Later publishes must not keep the scan from ending.
            end = end.min(last_assigned);
            oldest = oldest.or(records.first().map(|(seq, _)| *seq));
            let mut ops = Vec::new();
            let known = records.partition_point(|(seq, _)| *seq <= copied);
            for (seq, meta) in records.drain(..known) {
                let last = Seq(seq.0 - 1);
                ops.extend((first <= last).then_some(Op::Release { keyspace, first, last }));
                ops.push(Op::UpdateMeta { keyspace, seq, meta });
                first = seq.next();
            }
            let last = last_scanned.min(copied);
            ops.extend((first <= last).then_some(Op::Release { keyspace, first, last }));
            first = last_scanned.next();
            target.submit(ops).await?;
            while !records.is_empty() {
                let count = records_in_next_chunk(&records);
                let (source, chunk) = (Arc::clone(self.journal), records.drain(..count).collect());
                let puts = blocking(move || read(&source, keyspace, chunk)).await?;
                target.submit(puts).await?;
            }
        }
        Ok((oldest.unwrap_or(first), Seq(first.0 - 1)))
    }

    /// Lists messages from `from` on, and waits until those after `copied` can be read.
    async fn scan(&self, id: QueueId, from: Seq, copied: Seq) -> io::Result<MessageScan> {
        let (scan_tx, scan_rx) = oneshot::channel();
        let callback = ScanCallback(Box::new(move |scan| drop(scan_tx.send(scan))));
        self.post(id, ClassicEvent::Scan { from, max_records: SCAN_RECORDS, callback });
        let scan = async {
            let scan: MessageScan = scan_rx.await.ok()?;
            if scan.records.last().is_some_and(|(seq, _)| *seq > copied) {
                let written = self.journal.submit(Vec::new());
                self.journal.request_sync();
                self.metadata.wait_durable(written).await;
            }
            Some(scan)
        };
        let scan = tokio::time::timeout(SYNC_TIMEOUT, scan).await.ok().flatten();
        scan.ok_or_else(|| io::Error::other("the disk is full or has failed"))
    }

    fn post(&self, id: QueueId, event: ClassicEvent) {
        self.shards.post(id, Batch::single(Command::internal(id, event)));
    }
}

/// Returns puts for the `records`, except for since removed messages. Blocks.
fn read(
    source: &Journal,
    keyspace: KeyspaceId,
    records: Vec<(Seq, RecordMeta)>,
) -> io::Result<Vec<Op>> {
    let (mut payloads, mut puts) = (Vec::new(), Vec::new());
    source.read(keyspace, &records.iter().map(|(seq, _)| *seq).collect::<Vec<_>>(), &mut payloads);
    for ((seq, meta), payload) in records.into_iter().zip(payloads) {
        if !matches!(payload, Err(ReadError::Missing)) {
            let payload = Payload::Bytes(payload.map_err(io::Error::other)?);
            puts.push(Op::Put { keyspace, seq, class: PutClass::Bulk, meta, payload });
        }
    }
    Ok(puts)
}
