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
use queue_classic::local_queues::{ClassicEvent, ScanCallback};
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

/// Classic queues that run in the node's own journal.
#[derive(Debug)]
pub struct LiveQueues<'a> {
    pub ids: BTreeSet<QueueId>,
    pub journal: &'a Arc<Journal>,
    pub shards: &'a Shards,
    pub metadata: &'a MetadataStore,
}

impl LiveQueues<'_> {
    /// See [`ClassicEvent::Seal`].
    pub fn set_sealed(&self, is_sealed: bool) {
        self.ids.iter().for_each(|id| self.post(*id, ClassicEvent::Seal(is_sealed)));
    }

    /// Durably copies the persistent messages into a new journal, and leaves the queues sealed.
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
        let (_dir, journal, mut durable) = blocking(move || {
            let dir = FsJournalDir::open(&path, &label, uid)?;
            open_target(&dir, &label, settings).map(|(journal, _, durable)| (dir, journal, durable))
        })
        .await?;
        let passes = async {
            let mut ends = Vec::new();
            for id in &self.ids {
                ends.push(self.copy_queue(*id, Seq(0), &journal, &mut durable).await?);
            }
            self.set_sealed(true);
            for (id, end) in self.ids.iter().zip(ends) {
                self.copy_queue(*id, end, &journal, &mut durable).await?;
            }
            write(&journal, &mut durable, Vec::new()).await
        };
        let result = passes.await;
        close_journal(name, Box::new(journal)).await;
        result
    }

    /// Updates the records up to `copied`, and adds later ones. Returns the last number covered.
    async fn copy_queue(
        &self,
        id: QueueId,
        copied: Seq,
        target: &Journal,
        durable: &mut watch::Receiver<Lsn>,
    ) -> io::Result<Seq> {
        let (keyspace, mut first, mut end) = (KeyspaceId::from(id), Seq(1), Seq(u64::MAX));
        while first <= end {
            let MessageScan { mut records, last_scanned, last_assigned, .. } =
                self.scan(id, first).await?;
            // Later publishes must not keep the scan from ending.
            end = end.min(last_assigned);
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
            // Updates are paced by their sync. A lone release can wait for the next one.
            if known > 1 {
                write(target, durable, ops).await?;
            } else if !ops.is_empty() {
                target.submit(ops);
            }
            while !records.is_empty() {
                let chunk = records.drain(..records_in_next_chunk(&records)).collect::<Vec<_>>();
                let source = Arc::clone(self.journal);
                let puts = blocking(move || read(&source, keyspace, chunk)).await?;
                write(target, durable, puts).await?;
            }
        }
        Ok(Seq(first.0 - 1))
    }

    /// Lists messages from `from` on, and waits until their records can be read.
    async fn scan(&self, id: QueueId, from: Seq) -> io::Result<MessageScan> {
        let (scan_tx, scan_rx) = oneshot::channel();
        let callback = ScanCallback(Box::new(move |scan| drop(scan_tx.send(scan))));
        self.post(id, ClassicEvent::Scan { from, max_records: SCAN_RECORDS, callback });
        let scan = async {
            let scan = scan_rx.await.ok()?;
            if !scan.records.is_empty() {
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

/// Returns puts for the `records`, except for transient and since removed messages. Blocks.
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
