//! The read path. Adjacent records are coalesced into one `pread`.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use model::id::{KeyspaceId, Seq};
use parking_lot::Mutex;

use crate::disk::File;
use crate::error::ReadError;
use crate::format::{Entry, RecordFields, RecordPrefix, is_intact};
use crate::index::{Index, Location};

/// Size limit for a read that covers several records.
const MAX_COALESCED_BYTES: u64 = 256 << 10;
/// Largest gap between two records that a coalesced read may span.
const MAX_GAP_BYTES: u64 = 4 << 10;
/// Retry limit for a record that fails validation because it was relocated concurrently.
const MAX_RETRIES: usize = 4;

/// The result of an index lookup.
struct LocatedRecord {
    seq: Seq,
    location: Location,
    length: u64,
    seed: u32,
    file: Arc<dyn File>,
}

/// The I/O performed by one call to [`read`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReadStats {
    pub(crate) preads: u64,
    pub(crate) bytes: u64,
}

impl ReadStats {
    fn add(&mut self, bytes: u64) {
        self.preads += 1;
        self.bytes += bytes;
    }
}

/// Reads payloads and appends one result per sequence number to `out`.
pub(crate) fn read(
    index: &Mutex<Index>,
    keyspace: KeyspaceId,
    seqs: &[Seq],
    out: &mut Vec<Result<Bytes, ReadError>>,
) -> ReadStats {
    let base = out.len();
    let mut located: Vec<Option<LocatedRecord>> = {
        let index = index.lock();
        seqs.iter().map(|&seq| locate(&index, keyspace, seq)).collect()
    };
    let mut stats = ReadStats::default();
    // The records before `failed_end` were part of a failed read and are read one at a time.
    let (mut pos, mut failed_end) = (0, 0);
    while pos < located.len() {
        let Some(first) = &located[pos] else {
            out.push(Err(ReadError::Missing));
            pos += 1;
            continue;
        };
        let start = u64::from(first.location.offset());
        let mut end = start + first.length;
        let mut next = pos + 1;
        while let Some(Some(other)) = located.get(next) {
            let offset = u64::from(other.location.offset());
            let can_coalesce = pos >= failed_end
                && other.location.slot() == first.location.slot()
                && offset >= end
                && offset <= end + MAX_GAP_BYTES
                && offset + other.length <= start + MAX_COALESCED_BYTES;
            if !can_coalesce {
                break;
            }
            end = offset + other.length;
            next += 1;
        }
        stats.add(end - start);
        match read_range(&*first.file, start, end) {
            Ok(bytes) => {
                for located in &located[pos..next] {
                    let located = located.as_ref().expect("only located records are coalesced");
                    let from = (u64::from(located.location.offset()) - start) as usize;
                    out.push(extract_payload(&bytes, from, keyspace, located));
                }
            }
            Err(_) if next > pos + 1 => (failed_end, next) = (next, pos),
            Err(error) => out.push(Err(ReadError::Io(Arc::new(error)))),
        }
        pos = next;
    }
    // A record that appears corrupt may have been relocated or released during the read.
    for (pos, slot) in located.iter_mut().enumerate() {
        let mut retries = 0;
        while matches!(out[base + pos], Err(ReadError::Corrupt)) {
            let Some(old) = slot.take() else { break };
            let mut index = index.lock();
            let Some(current) = locate(&index, keyspace, old.seq) else {
                out[base + pos] = Err(ReadError::Missing);
                break;
            };
            if (current.location, current.seed) == (old.location, old.seed)
                || retries == MAX_RETRIES
            {
                index.quarantined += 1;
                break;
            }
            drop(index);
            retries += 1;
            stats.add(current.length);
            let start = u64::from(current.location.offset());
            out[base + pos] = match read_range(&*current.file, start, start + current.length) {
                Ok(bytes) => extract_payload(&bytes, 0, keyspace, &current),
                Err(error) => Err(ReadError::Io(Arc::new(error))),
            };
            *slot = Some(current);
        }
    }
    stats
}

fn locate(index: &Index, keyspace: KeyspaceId, seq: Seq) -> Option<LocatedRecord> {
    let location = index.location((keyspace, seq));
    if location.is_none() || !index.is_written(location) {
        return None;
    }
    let segment = &index.segments[location.slot() as usize];
    let file = Arc::clone(segment.file.as_ref()?);
    let length = index.record_len(location);
    Some(LocatedRecord { seq, location, length, seed: segment.seed, file })
}

fn read_range(file: &dyn File, start: u64, end: u64) -> io::Result<Bytes> {
    let mut bytes = vec![0; (end - start) as usize];
    let read = file.read_at(&mut bytes, start)?;
    bytes.truncate(read);
    Ok(Bytes::from(bytes))
}

fn extract_payload(
    bytes: &Bytes,
    from: usize,
    keyspace: KeyspaceId,
    located: &LocatedRecord,
) -> Result<Bytes, ReadError> {
    let tail = bytes.get(from..).unwrap_or_default();
    let prefix = RecordPrefix::decode(tail).ok_or(ReadError::Corrupt)?;
    let length = prefix.length as usize;
    let record = tail.get(..length).ok_or(ReadError::Corrupt)?;
    if length as u64 > located.length || !is_intact(located.seed, record) {
        return Err(ReadError::Corrupt);
    }
    let entry = Entry::decode(0, &prefix, record).ok_or(ReadError::Corrupt)?;
    let is_expected = match entry.fields {
        RecordFields::Put { key, lost, .. } => {
            !located.location.is_shared() && key == (keyspace, located.seq) && !lost
        }
        // An empty body marks a lost payload; an encoded message is never empty.
        RecordFields::Body { payload_len } => located.location.is_shared() && payload_len > 0,
        _ => false,
    };
    if !is_expected {
        return Err(ReadError::Corrupt);
    }
    Ok(bytes.slice(from + prefix.index_length()..from + length))
}
