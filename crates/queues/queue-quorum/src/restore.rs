//! Copies the records that a member cannot read from the other members: before a forced shrink, and
//! when all members are damaged.
//!
//! The copies are durable before a shrink is committed, because the other members then delete
//! their data. Each request transfers one record.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use cluster::{Cluster, channel};
use model::codec;
use model::id::{KeyspaceId, NodeId, QueueId, Seq};
use queue_shard::rpc::command;
use raft::group::GroupId;
use raft::host::Host;
use raft::offline::LogEnd;
use raft::restore::EntryHeader;
use raft::salvage::StoredLog;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::body_index::{decode_body_key, encode_body_key};
use crate::salvage::{Replayed, replay};

const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);
/// Consecutive unavailable entries after which the rest of a gap is presumed to be gone.
const MAX_MISSES: u32 = 1024;
const BATCH_BYTES: usize = 4 << 20;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum RecordId {
    /// Entry `index` of the log that contains `anchor`.
    Entry { index: u64, anchor: LogEnd },
    /// A body record of the committed entry `index`.
    Body { index: u64, key: u64 },
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct RecordRequest {
    pub(crate) queue: QueueId,
    /// Excludes a former member on the same node, whose log may have another history.
    pub(crate) keyspace: KeyspaceId,
    pub(crate) record: RecordId,
}

impl RecordId {
    pub(crate) fn find_stored(self, log: &StoredLog) -> Option<(EntryHeader, Seq)> {
        match self {
            Self::Entry { index, anchor } => log.find_entry(index, anchor),
            Self::Body { key, .. } => Some((EntryHeader::default(), find_key(log.bodies(), key)?)),
        }
    }

    pub(crate) fn find_running(self, host: &Host, group: GroupId) -> Option<(EntryHeader, Seq)> {
        let find_bodies = |index: u64| host.find_bodies(group, index..index.saturating_add(1));
        match self {
            Self::Entry { index, anchor } => host.find_entry(group, index, anchor).or_else(|| {
                let (span, bodies) = find_bodies(index)?;
                let position = find_key(&bodies.records, encode_body_key(span.first, true))?;
                (span.term == anchor.term).then_some((EntryHeader::proposal(span.term), position))
            }),
            Self::Body { index, key } => {
                Some((EntryHeader::default(), find_key(&find_bodies(index)?.1.records, key)?))
            }
        }
    }
}

fn find_key(records: &[(u64, Seq)], key: u64) -> Option<Seq> {
    records.iter().rfind(|(stored, _)| *stored == key).map(|(_, position)| *position)
}

/// Encodes a record; a body has the default header. An empty response means that there is no copy.
pub(crate) fn encode_response(header: EntryHeader, payload: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(codec::encoded_len(&header) + payload.len());
    codec::put(&mut out, &header);
    out.put_slice(payload);
    out.freeze()
}

fn decode_response(mut bytes: Bytes) -> Option<(EntryHeader, Bytes)> {
    Some((codec::take(&mut bytes).ok()?, bytes))
}

/// The other reachable members of a queue.
#[derive(Debug)]
pub struct RestoreSources {
    pub cluster: Arc<Cluster>,
    pub queue: QueueId,
    pub members: Vec<(NodeId, KeyspaceId)>,
}

impl RestoreSources {
    /// Returns `None` only if every member has responded that it has no readable copy.
    async fn fetch(&self, record: RecordId) -> io::Result<Option<(EntryHeader, Bytes)>> {
        let mut newest: Option<(EntryHeader, Bytes)> = None;
        for &(node, keyspace) in &self.members {
            let request = codec::encode(&RecordRequest { queue: self.queue, keyspace, record });
            let transport = &self.cluster.transport;
            let response = transport.request(node, channel::BODY_FETCH, request, REQUEST_TIMEOUT);
            let Some(response) = response.await else {
                let name = self.cluster.peer_name(node);
                return Err(io::Error::other(format!(
                    "the request to node {name} failed; retry, or stop that node to continue \
                     without its copy"
                )));
            };
            // After the end of the local log, the logs of the other members can diverge.
            let copies = newest.into_iter().chain(decode_response(response));
            newest = copies.max_by_key(|(header, _)| header.term);
        }
        Ok(newest)
    }

    async fn fetch_payload(&self, record: RecordId) -> io::Result<Option<Bytes>> {
        Ok(self.fetch(record).await?.map(|(_, payload)| payload))
    }

    /// Fetches the messages `seqs` of a committed entry whose first message is `first`, as
    /// single-message records. Together they are no larger than the entry.
    async fn fetch_messages(
        &self,
        entry: LogEnd,
        first: Seq,
        seqs: Vec<Seq>,
    ) -> io::Result<Vec<(u64, Bytes)>> {
        let (index, mut records) = (entry.index, Vec::new());
        if seqs.is_empty() {
            return Ok(records);
        }
        let mut container = self.fetch_payload(RecordId::Entry { index, anchor: entry }).await?;
        if container.is_none() {
            let key = encode_body_key(first, true);
            container = self.fetch_payload(RecordId::Body { index, key }).await?;
        }
        for seq in seqs {
            let key = encode_body_key(seq, false);
            let body = match &container {
                Some(container) => extract_message(container.clone(), seq.0 - first.0),
                None => self.fetch_payload(RecordId::Body { index, key }).await?,
            };
            records.extend(body.map(|body| (key, body)));
        }
        Ok(records)
    }

    /// Restores the records of a replica that runs on `keyspace`. Checks only those whose position
    /// `is_suspect`. Must not be cancelled, which would leak the records that are being stored.
    ///
    /// # Errors
    /// Fails if a member does not respond, the replica stops, or a copy ends after `deadline`. The
    /// records copied until then are kept, so that the next call gets further.
    pub async fn restore_running(
        &self,
        keyspace: KeyspaceId,
        is_suspect: impl Fn(Seq) -> bool,
        deadline: Option<Instant>,
    ) -> io::Result<()> {
        let check_deadline = || match deadline {
            Some(deadline) if Instant::now() >= deadline => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out; the records copied so far are kept",
            )),
            _ => Ok(()),
        };
        let (host, group) = (&self.cluster.host, GroupId::from(self.queue));
        // Treat a read error as an unreadable record: the replica may have just released it.
        for (anchor, position) in host.entries_after_snapshot(group) {
            let record = RecordId::Entry { index: anchor.index, anchor };
            if is_suspect(position)
                && host.read_record(keyspace, position).await.ok().flatten().is_none()
                && let Some(payload) = self.fetch_payload(record).await?
            {
                host.restore_entry(group, anchor, payload).await?;
                check_deadline()?;
            }
        }
        let (mut next, mut batch, mut bytes) = (0, Vec::new(), 0);
        let mut result = Ok(());
        while result.is_ok()
            && let Some((span, bodies)) = host.find_bodies(group, next..u64::MAX)
        {
            tokio::task::consume_budget().await;
            next = bodies.index + 1;
            let mut seqs = Vec::new();
            for (key, position) in bodies.records {
                if is_suspect(position)
                    && host.read_record(keyspace, position).await.ok().flatten().is_none()
                {
                    let (first, is_container) = decode_body_key(key);
                    let count = if is_container { u64::from(span.count) } else { 1 };
                    seqs.extend((first.0..first.0 + count).map(Seq));
                }
            }
            let entry = LogEnd { term: span.term, index: bodies.index };
            result = self.fetch_messages(entry, span.first, seqs).await.and_then(|records| {
                if records.is_empty() {
                    return Ok(());
                }
                bytes += records.iter().map(|(_, body)| body.len()).sum::<usize>();
                batch.extend(records);
                check_deadline()
            });
            if bytes >= BATCH_BYTES {
                host.restore_bodies(group, std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
        }
        if !batch.is_empty() {
            host.restore_bodies(group, batch).await?;
        }
        result
    }

    /// Restores the records of a replica that has not been started. The caller must sync `log`.
    pub(crate) async fn restore_stored(&self, log: &mut StoredLog) -> io::Result<()> {
        self.restore_entries(log).await?;
        log.sync().await?;
        let Replayed { machine, body_index, .. } = replay(log).await?;
        let spans: Vec<_> = body_index.containers().spans().collect();
        for span in spans {
            let (mut seqs, mut checked, mut readable) = (Vec::new(), None, BTreeSet::new());
            for seq in (span.first.0..span.end()).map(Seq) {
                if !machine.is_live(seq) {
                    continue;
                }
                let position = body_index.locate(seq).map(|location| location.position);
                if let Some(position) = position
                    && checked.replace(position) != Some(position)
                    && log.read(position).await?.is_some()
                {
                    readable.insert(position);
                }
                if position.is_none_or(|position| !readable.contains(&position)) {
                    seqs.push(seq);
                }
            }
            let entry = LogEnd { term: span.term, index: span.index };
            for (key, body) in self.fetch_messages(entry, span.first, seqs).await? {
                log.store_body(key, body).await?;
            }
        }
        Ok(())
    }

    async fn restore_entries(&self, log: &mut StoredLog) -> io::Result<()> {
        let snapshot = log.read_snapshot().await?.map(|(end, _)| end);
        let first = snapshot.map_or(0, |end| end.index + 1);
        let mut entries: BTreeMap<u64, _> =
            log.entries().into_iter().map(|entry| (entry.index, entry)).collect();
        let mut last = snapshot;
        for entry in entries.split_off(&first).into_values() {
            let index = entry.index;
            let anchor = LogEnd { term: entry.term, index };
            let gap_start = last.replace(anchor).map_or(0, |previous| previous.index + 1);
            if log.read(entry.position).await?.is_none() {
                self.restore_entry(log, index, anchor).await?;
            }
            self.restore_gap(log, (gap_start.max(log.first_index())..index).rev(), anchor).await?;
        }
        // Lost trailing entries cannot be detected, so request entries until the members have no
        // more.
        let Some(anchor) = last else { return Ok(()) };
        self.restore_gap(log, anchor.index + 1..u64::MAX, anchor).await
    }

    /// Restores the entries `indexes`, which lead away from `anchor`.
    async fn restore_gap(
        &self,
        log: &mut StoredLog,
        indexes: impl Iterator<Item = u64>,
        mut anchor: LogEnd,
    ) -> io::Result<()> {
        let mut misses = 0;
        for index in indexes {
            match self.restore_entry(log, index, anchor).await? {
                Some(restored) => (anchor, misses) = (restored, 0),
                None if misses == MAX_MISSES => break,
                None => misses += 1,
            }
        }
        Ok(())
    }

    /// Returns the ID of the entry if a member has it.
    async fn restore_entry(
        &self,
        log: &mut StoredLog,
        index: u64,
        anchor: LogEnd,
    ) -> io::Result<Option<LogEnd>> {
        let Some((header, payload)) = self.fetch(RecordId::Entry { index, anchor }).await? else {
            return Ok(None);
        };
        log.restore_entry(index, header, payload).await?;
        Ok(Some(LogEnd { term: header.term, index }))
    }
}

/// Returns `None` for an invalid publish, which has a sequence number but no message.
fn extract_message(container: Bytes, ordinal: u64) -> Option<Bytes> {
    let message = command::messages_at(container, &[u32::try_from(ordinal).ok()?]).ok()?.pop()?;
    let mut out = BytesMut::new();
    message.encode_into(&mut out);
    Some(out.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn messages_match_golden() {
        let records = [
            RecordId::Entry { index: 3, anchor: LogEnd { term: 4, index: 5 } },
            RecordId::Body { index: 3, key: 6 },
        ];
        let samples = records.map(|record| RecordRequest {
            queue: QueueId(1),
            keyspace: KeyspaceId(2),
            record,
        });
        golden::assert_values("record-requests", &samples, codec::encode, |bytes| {
            codec::decode(&bytes).unwrap()
        });
        let (header, payload) = (EntryHeader::proposal(4), Bytes::from_static(b"payload"));
        let response = encode_response(header, &payload);
        golden::assert_bytes("record-responses", &[("Record", response.clone())]);
        assert_eq!(decode_response(response), Some((header, payload)));
        assert_eq!(decode_response(Bytes::new()), None);
    }
}
