//! Copies queues from the node's journal into a named journal that is not in use.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use journal::error::ReadError;
use journal::journal::Journal;
use journal::op::{Lsn, Op, Payload, PutClass, RecordMeta};
use journal::recovery::Recovery;
use metadata::objects::journal::Journal as JournalRecord;
use model::id::{KeyspaceId, QueueId, Seq};
use queue_shard::spec::parse_uid;
use runtime::disk;
use tokio::sync::watch;

use crate::active::{TERM_BITS, close_journal};
use crate::config::JournalConfig;
use crate::dir::FsJournalDir;
use crate::listener::JournalListener;
use crate::loss_log;

/// Copied records are numbered above this: apart from the numbers that the node's journal used, which
/// clients on other nodes can still acknowledge, and before those of term 1.
const BASE_SEQ: Seq = Seq(1 << (TERM_BITS - 1));
/// Bytes that are submitted between two waits for the sync.
const BATCH_BYTES: usize = 4 << 20;
/// A sync that takes longer is assumed to be blocked by a full or failed disk.
pub(crate) const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// Durably copies the records of `queues` into `target`, replacing those of an earlier attempt.
/// After an unacknowledged data loss the earlier records are kept: they may be the only copy, left
/// by a completed move that the metadata no longer records.
///
/// Corrupt records are skipped. Returns their number for each affected queue.
///
/// # Errors
/// Fails if a read fails, `target` is damaged or the disk is full. `source` is never
/// modified.
pub async fn copy_queues(
    data_dir: &Path,
    settings: JournalConfig,
    source: &Journal,
    recovery: &Recovery,
    queues: &BTreeSet<QueueId>,
    target: &JournalRecord,
) -> io::Result<BTreeMap<QueueId, u64>> {
    let mut keyspaces: BTreeMap<KeyspaceId, Vec<(Seq, RecordMeta)>> =
        queues.iter().map(|queue| ((*queue).into(), Vec::new())).collect();
    for (keyspace, records) in &mut keyspaces {
        recovery.visit(*keyspace, &mut |seq, meta: &[u8], _| {
            records.push((seq, RecordMeta::new(meta)));
        })?;
    }

    let keep_existing = loss_log::unacknowledged(data_dir).is_some();
    let uid = parse_uid(&target.uid).ok_or_else(|| io::Error::other("invalid journal UID"))?;
    let dir = FsJournalDir::open(data_dir, &target.name, uid)?;
    dir.accept_loss(target.term > 0)?;
    let (journal, found, mut durable) = open_target(&dir, &target.name, settings)?;
    let highest: BTreeMap<KeyspaceId, Seq> =
        found.keyspaces().iter().map(|info| (info.keyspace, info.highest_seq)).collect();
    let is_damaged = !found.report().quarantined.is_empty();
    drop(found);
    if is_damaged {
        close_journal(&target.name, Box::new(journal)).await;
        return Err(io::Error::other("parts of the named journal are damaged"));
    }

    // The range to release in each keyspace if the copy fails.
    let mut written: BTreeMap<KeyspaceId, (Seq, Seq)> = BTreeMap::new();
    let mut skipped: BTreeMap<QueueId, u64> = BTreeMap::new();
    let copy = async {
        let (mut ops, mut bytes, mut payloads) = (Vec::new(), 0, Vec::new());
        for (keyspace, mut records) in keyspaces {
            let (first, last) = written.entry(keyspace).or_insert((Seq(0), Seq(0)));
            if let Some(highest) = highest.get(&keyspace) {
                *last = *highest;
                if keep_existing {
                    *first = last.next();
                } else {
                    ops.push(Op::Release { keyspace, first: Seq(0), last: *last });
                }
            }
            *last = BASE_SEQ.max(*last);
            records.sort_unstable_by_key(|(seq, _)| *seq);
            for (seq, meta) in records {
                source.read(keyspace, &[seq], &mut payloads);
                let payload = match payloads.remove(0) {
                    Ok(payload) => Payload::Bytes(payload),
                    Err(ReadError::Corrupt) => {
                        *skipped.entry(QueueId(keyspace.0)).or_default() += 1;
                        continue;
                    }
                    Err(error) => return Err(io::Error::other(error)),
                };
                bytes += payload.len() + size_of::<Op>();
                *last = last.next();
                ops.push(Op::Put { keyspace, seq: *last, class: PutClass::Bulk, meta, payload });
                if bytes >= BATCH_BYTES {
                    write(&journal, &mut durable, std::mem::take(&mut ops)).await?;
                    bytes = 0;
                }
            }
        }
        write(&journal, &mut durable, ops).await
    };
    let result = copy.await;
    if result.is_err() {
        written.retain(|_, (first, last)| *first <= *last);
        let release = |(keyspace, (first, last))| Op::Release { keyspace, first, last };
        journal.submit(written.into_iter().map(release).collect());
    }
    close_journal(&target.name, Box::new(journal)).await;
    result.map(|()| skipped)
}

/// Opens a named journal, and returns it with its durable watermark. Blocks.
pub(crate) fn open_target(
    dir: &FsJournalDir,
    name: &str,
    settings: JournalConfig,
) -> io::Result<(Journal, Recovery, watch::Receiver<Lsn>)> {
    let listener = Arc::new(JournalListener::new(name, watch::channel(None).0, Arc::default()));
    let durable = listener.watch_durable();
    let options = settings.options(dir.data_path(), crate::dir::position_file(&dir.data_path()));
    let (journal, found) =
        Journal::open(options, disk::current(), listener).map_err(io::Error::other)?;
    Ok((journal, found, durable))
}

/// Submits `ops` and waits until they are durable.
pub(crate) async fn write(
    journal: &Journal,
    durable: &mut watch::Receiver<Lsn>,
    ops: Vec<Op>,
) -> io::Result<()> {
    let lsn = journal.submit(ops);
    journal.request_sync();
    match tokio::time::timeout(SYNC_TIMEOUT, durable.wait_for(|durable| *durable >= lsn)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) | Err(_) => Err(io::Error::other("the disk is full or has failed")),
    }
}
