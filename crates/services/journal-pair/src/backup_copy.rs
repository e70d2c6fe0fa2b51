//! The copy that a backup is writing, and the task that answers the active node's lookups.
//!
//! Every initial sync builds a new journal. The *previous copy*, which is the newest saved copy,
//! supplies each payload whose digest matches the active node's. It can therefore be stale,
//! divergent or damaged without affecting the result.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Buf;
use journal::error::{OpenError, ReadError};
use journal::op::Lsn;
use journal::read_only::ReadOnlyJournal;
use journal_activation::replication::message::{Digest, Lookup, LookupResult};
use model::id::{KeyspaceId, Seq};
use parking_lot::Mutex;
use runtime::task;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;

use crate::ops::ComparedPayloads;
use crate::storage::{JournalDir, JournalStore};

/// The previous copy is closed after this long without a lookup, to free its index and files.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn digest(payload: &[u8]) -> Digest {
    ring::digest::digest(&ring::digest::SHA256, payload).as_ref().get_u128()
}

/// The state shared by a backup's session and its lookup task.
#[derive(Debug)]
pub(crate) struct BackupCopy {
    pub(crate) journal: Box<dyn JournalStore>,
    pub(crate) dir: Arc<dyn JournalDir>,
    /// Holds the payloads of at most one chunk.
    pub(crate) compared: Mutex<ComparedPayloads>,
}

/// The two newest saved copies, opened on demand. The newest can be partial if the state file was
/// lost during an initial sync.
type Previous = [Option<Result<Option<ReadOnlyJournal>, OpenError>>; 2];

/// Closes saved copies on a blocking thread, because closing a deleted file frees its blocks.
fn close(previous: &mut Previous) {
    if previous.iter().any(Option::is_some) {
        let opened = std::mem::take(previous);
        task::spawn_blocking(move || drop(opened));
    }
}

/// Waits for a lookup, and closes the saved copies if that takes long.
async fn next_lookup(
    lookups: &mut UnboundedReceiver<(u64, Lookup)>,
    previous: &mut Previous,
) -> Option<(u64, Lookup)> {
    if let Ok(next) = tokio::time::timeout(IDLE_TIMEOUT, lookups.recv()).await {
        return next;
    }
    close(previous);
    lookups.recv().await
}

impl BackupCopy {
    /// Answers lookups in order until the session ends.
    pub(crate) async fn serve_lookups(
        copy: Weak<Self>,
        mut durable: watch::Receiver<Lsn>,
        mut lookups: UnboundedReceiver<(u64, Lookup)>,
        respond: impl Fn(u64, LookupResult),
    ) {
        let mut previous = Previous::default();
        let serve = async {
            while let Some((id, lookup)) = next_lookup(&mut lookups, &mut previous).await {
                // An unwritten record would appear to be absent. Waiting also bounds the memory of
                // compared payloads, which do not count towards the sender's window.
                let submitted = copy.upgrade()?.journal.submit(Vec::new());
                durable.wait_for(|durable| *durable >= submitted).await.ok()?;
                let (copy, mut opened) = (copy.upgrade()?, std::mem::take(&mut previous));
                let answer = task::spawn_blocking(move || {
                    let result = match lookup {
                        Lookup::Fetch(keyspace, seq) => copy.fetch(&mut opened, keyspace, seq),
                        Lookup::Compare(keyspace, digests) => {
                            copy.compare(&mut opened, keyspace, &digests)
                        }
                    };
                    (
                        if result == LookupResult::Failed { Previous::default() } else { opened },
                        result,
                    )
                });
                let (opened, result) = answer.await.ok()?;
                previous = opened;
                respond(id, result);
            }
            Some(())
        };
        serve.await;
        close(&mut previous);
    }

    /// Reads a payload from this copy or else from a saved copy. Blocks.
    fn fetch(&self, previous: &mut Previous, keyspace: KeyspaceId, seq: Seq) -> LookupResult {
        let mut read = Vec::new();
        self.journal.read(keyspace, &[seq], &mut read);
        let mut otherwise = match read.pop() {
            Some(Ok(payload)) => return LookupResult::Payload(payload),
            Some(Err(ReadError::Missing | ReadError::Corrupt)) => LookupResult::Absent,
            _ => LookupResult::Failed,
        };
        for (skip, slot) in previous.iter_mut().enumerate() {
            match slot.get_or_insert_with(|| self.dir.open_previous(skip)) {
                Ok(Some(saved)) => match saved.read(keyspace, seq) {
                    Ok(payload) => return LookupResult::Payload(payload),
                    Err(ReadError::Missing | ReadError::Corrupt) => {}
                    Err(_) => otherwise = LookupResult::Failed,
                },
                Err(OpenError::Io { .. } | OpenError::ReadOnly { .. }) => {
                    otherwise = LookupResult::Failed;
                }
                Ok(None) | Err(_) => {}
            }
        }
        otherwise
    }

    /// Keeps the payloads of the previous copy that match `digests` for the next chunk. Blocks.
    fn compare(
        &self,
        previous: &mut Previous,
        keyspace: KeyspaceId,
        digests: &[(Seq, Digest)],
    ) -> LookupResult {
        let (mut found, mut highest) = (ComparedPayloads::new(), Seq(0));
        if let Ok(Some(previous)) = previous[0].get_or_insert_with(|| self.dir.open_previous(0)) {
            highest = previous.highest_seq(keyspace);
            for &(seq, expected) in digests {
                if let Ok(payload) = previous.read(keyspace, seq)
                    && digest(&payload) == expected
                {
                    found.insert((keyspace, seq), payload);
                }
            }
        }
        let matches =
            digests.iter().map(|(seq, _)| found.contains_key(&(keyspace, *seq))).collect();
        *self.compared.lock() = found;
        LookupResult::Compared { highest, matches }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use journal::journal::Journal;
    use journal::listener::NoopListener;
    use journal::op::{Op, Payload, PutClass, RecordMeta};
    use journal::options::Options;
    use journal_activation::copy_state::StateRecord;
    use journal_activation::file::JournalUid;

    use super::*;
    use crate::dir::FsJournalDir;

    #[test]
    fn only_identical_payloads_are_taken_from_the_previous_copy() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = FsJournalDir::open(tmp.path(), "orders", JournalUid(7)).unwrap();
        let open = || {
            let mut options = Options::new(dir.data_path());
            options.segment_bytes = 1 << 20;
            Journal::open(options, runtime::disk::current(), Arc::new(NoopListener)).unwrap().0
        };
        let (journal, keyspace) = (open(), KeyspaceId(1));
        for (seq, text) in [(Seq(1), "same"), (Seq(2), "lost tail")] {
            let (meta, payload) = (RecordMeta::default(), Payload::Bytes(text.into()));
            journal.submit(vec![Op::Put { keyspace, seq, class: PutClass::Bulk, meta, payload }]);
        }
        journal.close().unwrap();
        dir.save_copy(&StateRecord::NONE).unwrap();
        let copy = BackupCopy {
            journal: Box::new(open()),
            dir: Arc::new(dir),
            compared: Mutex::default(),
        };

        let digests =
            [(Seq(1), digest(b"same")), (Seq(2), digest(b"reused")), (Seq(3), digest(b"new"))];
        let expected =
            LookupResult::Compared { highest: Seq(2), matches: vec![true, false, false] };
        assert_eq!(copy.compare(&mut [None, None], keyspace, &digests), expected);
        assert_eq!(*copy.compared.lock(), [((keyspace, Seq(1)), Bytes::from("same"))].into());
        assert_eq!(
            copy.fetch(&mut [None, None], keyspace, Seq(1)),
            LookupResult::Payload("same".into())
        );
        assert_eq!(copy.fetch(&mut [None, None], keyspace, Seq(3)), LookupResult::Absent);

        // A newer, unusable saved copy does not hide the older copy.
        let newer = format!("journals/orders-{}/saved/none-2/data", JournalUid(7));
        std::fs::create_dir_all(tmp.path().join(newer)).unwrap();
        assert_eq!(
            copy.fetch(&mut [None, None], keyspace, Seq(1)),
            LookupResult::Payload("same".into())
        );
    }
}
