//! Merges the other node's copy into a damaged copy while neither is served.
//!
//! The *source* sends all its readable records, one page per request. The *target* stores each
//! record that it cannot read and has not released. The target stays marked as damaged until all
//! pages are durable and the source is not modified, so an interrupted merge can be repeated.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use journal::error::ReadError;
use journal::journal::Journal;
use journal::op::{Lsn, Op, Payload, PutClass, RecordMeta};
use journal::read_only::{ReadOnlyJournal, ReleasedKeys};
use metadata::objects::Name;
use model::id::{KeyspaceId, Seq};
use runtime::task;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;

use crate::active::{self, PairContext};
use crate::io_progress::IoProgress;
use crate::ops;
use crate::ops::ComparedPayloads;
use crate::storage::JournalDir;
use crate::transport::{Kind, PairSession, PairTransport};

/// A sync that takes longer is assumed to be blocked by a full or failed disk.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// A page ends with the record that reaches this size.
const PAGE_BYTES: usize = 1 << 20;
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Includes the time that the other node needs to recover its journal.
const PAGE_TIMEOUT: Duration = Duration::from_mins(30);

/// One side of a merge. Dropping it ends the session.
#[derive(Debug)]
pub(crate) struct MergeSession {
    pub(crate) session: PairSession,
    pub(crate) transport: Arc<dyn PairTransport>,
    pub(crate) dir: Arc<dyn JournalDir>,
    pub(crate) messages: UnboundedReceiver<(Kind, Bytes)>,
}

impl Drop for MergeSession {
    fn drop(&mut self) {
        self.transport.send(self.session.peer, self.session.encode_end());
    }
}

impl MergeSession {
    /// Sends a message and waits for the next message of the other node.
    async fn exchange(&mut self, kind: Kind, payload: &[u8]) -> io::Result<(Kind, Bytes)> {
        let timeout = if kind == Kind::Start { ACCEPT_TIMEOUT } else { PAGE_TIMEOUT };
        if self.transport.send(self.session.peer, kind.encode(self.session, payload))
            && let Ok(Some(message)) = tokio::time::timeout(timeout, self.messages.recv()).await
        {
            return Ok(message);
        }
        Err(io::Error::other(
            "the other node ended the merge or is unreachable; check its log and link",
        ))
    }

    /// Runs the source's side. If `is_partial`, the copy is an unfinished initial sync, and the saved
    /// copy that it was to replace is sent too.
    pub(crate) async fn send_copy(mut self, is_partial: bool) -> io::Result<()> {
        self.exchange(Kind::Page, &[]).await?;
        let dir = Arc::clone(&self.dir);
        let copies = blocking(move || {
            let saved =
                if is_partial { dir.open_previous(0).map_err(io::Error::other)? } else { None };
            Ok([dir.open_read_only()?, saved])
        })
        .await?;
        for copy in copies.into_iter().flatten() {
            let copy = Arc::new(copy);
            let listed = Arc::clone(&copy);
            let mut records = blocking(move || listed.records()).await?.into_iter();
            while !records.as_slice().is_empty() {
                let copy = Arc::clone(&copy);
                let (page, rest) =
                    blocking(move || Ok((read_page(&copy, &mut records)?, records))).await?;
                records = rest;
                self.exchange(Kind::Page, &page).await?;
            }
        }
        self.transport.send(self.session.peer, Kind::Done.encode(self.session, &[]));
        Ok(())
    }

    /// Runs the target's side. `expected` is the payload of [`Kind::Start`].
    pub(crate) async fn receive_copy(
        mut self,
        cx: PairContext,
        name: Name,
        expected: Bytes,
    ) -> io::Result<()> {
        self.exchange(Kind::Start, &expected).await?;
        // The local copy stays unchanged unless the source can be read.
        let mut message = self.exchange(Kind::Next, &[]).await?;
        let (dir, journal_name) = (Arc::clone(&self.dir), Name::clone(&name));
        let (released, (journal, recovery, listener)) = blocking(move || {
            let path = dir.prepare_merge()?;
            let released = dir.open_read_only()?.map(|copy| copy.released()).transpose()?;
            let opened = active::open_journal(&cx, &journal_name, path, &IoProgress::default())
                .map_err(|failure| io::Error::other(failure.reason))?;
            Ok((Arc::new(released.unwrap_or_default()), opened))
        })
        .await?;
        let (journal, mut durable) = (Arc::new(journal), listener.watch_durable());
        let receive = async {
            let mut restored = 0;
            while message.0 != Kind::Done {
                let page = std::mem::take(&mut message.1);
                let (local, released) = (Arc::clone(&journal), Arc::clone(&released));
                let puts = blocking(move || select_missing(&local, &released, page)).await?;
                restored += puts.len();
                write(&journal, &mut durable, puts).await?;
                message = self.exchange(Kind::Next, &[]).await?;
            }
            Ok::<usize, io::Error>(restored)
        };
        let result = receive.await;
        let journal = active::into_unique(journal).await;
        active::close_journal(&name, Box::new(journal)).await;
        // Compaction stays suspended until here, so that no rewritten release covers a lost record.
        drop(recovery);
        let restored = result?;
        tracing::warn!(journal = %name, restored, "merged the other node's copy into the damaged copy");
        Ok(())
    }
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    task::spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Encodes the next readable records as puts. Blocks.
fn read_page(
    copy: &ReadOnlyJournal,
    records: &mut impl Iterator<Item = (KeyspaceId, Seq, RecordMeta)>,
) -> io::Result<Bytes> {
    let mut page = BytesMut::new();
    for (keyspace, seq, meta) in records {
        let payload = match copy.read(keyspace, seq) {
            Ok(payload) => Payload::Bytes(payload),
            Err(error) if error.is_damage() => continue,
            Err(ReadError::Missing) => continue,
            Err(error) => return Err(io::Error::other(error)),
        };
        ops::encode(
            &Op::Put { keyspace, seq, class: PutClass::Bulk, meta, payload },
            false,
            &mut page,
        );
        if page.len() >= PAGE_BYTES {
            break;
        }
    }
    Ok(page.freeze())
}

/// Returns the puts in `page` whose records `journal` has lost. Blocks.
fn select_missing(journal: &Journal, released: &ReleasedKeys, page: Bytes) -> io::Result<Vec<Op>> {
    let mut puts = ops::decode(page, &mut ComparedPayloads::new())
        .map_err(|error| io::Error::other(error.to_string()))?;
    puts.retain(|op| {
        let Op::Put { keyspace, seq, .. } = op else { return false };
        let mut read = Vec::with_capacity(1);
        journal.read(*keyspace, &[*seq], &mut read);
        read[0].is_err() && !released.contains(*keyspace, *seq)
    });
    Ok(puts)
}

/// Submits `ops` and waits until they are durable.
async fn write(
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

#[cfg(test)]
mod tests {
    use journal_activation::file::JournalUid;
    use model::id::NodeId;

    use super::*;
    use crate::golden;

    #[test]
    fn merge_messages_match_golden() {
        let session = PairSession { journal: JournalUid(7), peer: NodeId(2), id: 9 };
        let kinds = [
            Kind::Offer,
            Kind::Start,
            Kind::Next,
            Kind::Page,
            Kind::Done,
            Kind::Verify,
            Kind::Verified,
        ];
        golden::assert_covers! { kinds;
            Kind::Offer, Kind::Start, Kind::Next, Kind::Page, Kind::Done,
            Kind::Verify, Kind::Verified,
        };
        golden::assert_values(
            "pair-merge",
            &kinds,
            |kind| kind.encode(session, b"x"),
            |frame| {
                let (_, message) = PairSession::decode(NodeId(2), frame).unwrap();
                let (kind, payload) = Kind::decode(message).unwrap();
                assert_eq!(payload, Bytes::from_static(b"x"));
                kind
            },
        );
    }
}
