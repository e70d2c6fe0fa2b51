//! The read path. Adjacent records are coalesced into one `pread`.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use model::id::{KeyspaceId, Seq};
use parking_lot::Mutex;

use crate::disk::File;
use crate::error::ReadError;
use crate::format::{
    Entry, PART_LEN, RecordFields, RecordPrefix, checksum, decode_part, is_intact,
};
use crate::index::Index;
use crate::options::Options;
use crate::summary::{Bitmap, Layer, PageId, Row};
use crate::table::{Rows, Table};

/// Size limit for a read that covers several records.
const MAX_COALESCED_BYTES: u64 = 256 << 10;
/// Largest gap between two records that a coalesced read may span.
const MAX_GAP_BYTES: u64 = 2 << 10;
/// Retry limit for a record that fails validation because it was relocated concurrently.
const MAX_RETRIES: usize = 4;

/// The result of an index lookup.
#[derive(Clone)]
struct LocatedRecord {
    row: Row,
    /// Differs for each use of each segment.
    seed: u32,
    file: Arc<dyn File>,
}

impl LocatedRecord {
    fn start(&self) -> u64 {
        self.row.offset.into()
    }

    fn end(&self) -> u64 {
        self.start() + self.row.padded_len()
    }
}

/// The I/O performed by one call to [`read`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReadStats {
    pub(crate) preads: u64,
    pub(crate) bytes: u64,
}

impl ReadStats {
    pub(crate) fn add(&mut self, bytes: u64) {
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
    let mut stats = ReadStats::default();
    let (base, located) = (out.len(), locate(index, keyspace, seqs, &mut stats));
    // The records before `failed_end` were part of a failed read and are read one at a time.
    let (mut pos, mut failed_end) = (0, 0);
    while pos < located.len() {
        let first = match &located[pos] {
            Ok(first) => first,
            Err(error) => {
                out.push(Err(error.clone()));
                pos += 1;
                continue;
            }
        };
        let (start, mut end, mut next) = (first.start(), first.end(), pos + 1);
        while let Some(Ok(other)) = located.get(next)
            && pos >= failed_end
            && other.seed == first.seed
            && (end..=end + MAX_GAP_BYTES).contains(&other.start())
            && other.end() <= start + MAX_COALESCED_BYTES
        {
            (end, next) = (other.end(), next + 1);
        }
        match read_range(&*first.file, start, end, &mut stats) {
            Ok(bytes) => out.extend(located[pos..next].iter().flatten().map(|located| {
                extract_payload(&bytes, (located.start() - start) as usize, keyspace, located)
            })),
            Err(_) if next > pos + 1 => (failed_end, next) = (next, pos),
            Err(error) => out.push(Err(ReadError::Io(Arc::new(error)))),
        }
        pos = next;
    }
    // A record that appears corrupt may have been relocated or released during the read.
    for ((seq, mut old), result) in seqs.iter().zip(located).zip(&mut out[base..]) {
        let mut retries = 0;
        while matches!(result, Err(ReadError::Corrupt)) {
            let current = locate(index, keyspace, &[*seq], &mut stats).remove(0);
            let place =
                |it: &Result<LocatedRecord, _>| it.as_ref().ok().map(|it| (it.seed, it.start()));
            if let Err(error @ (ReadError::Missing | ReadError::Io(_))) = current {
                *result = Err(error);
            } else if place(&current) == place(&old) || retries == MAX_RETRIES {
                index.lock().quarantined += 1;
                break;
            } else {
                *result = current.clone().and_then(|current| {
                    let bytes =
                        read_range(&*current.file, current.start(), current.end(), &mut stats);
                    let bytes = bytes.map_err(|error| ReadError::Io(Arc::new(error)))?;
                    extract_payload(&bytes, 0, keyspace, &current)
                });
                (old, retries) = (current, retries + 1);
            }
        }
    }
    stats
}

/// See [`Journal::read_parts`](crate::journal::Journal::read_parts).
pub(crate) fn read_parts(
    index: &Mutex<Index>,
    keyspace: KeyspaceId,
    requests: &[(Seq, Vec<u32>)],
    stats: &mut ReadStats,
) -> Vec<Option<Vec<Bytes>>> {
    let seqs: Vec<Seq> = requests.iter().map(|(seq, _)| *seq).collect();
    let located = locate(index, keyspace, &seqs, stats);
    let read_record = |(record, (_, parts)): (Result<LocatedRecord, _>, &(Seq, Vec<u32>))| {
        let record = record.ok()?;
        let LocatedRecord { row, seed, file } = &record;
        let description =
            |part: u32| record.start() + (row.header_len() + part as usize * PART_LEN) as u64;
        let mut read = |start, end: u64| {
            let bytes = read_range(&**file, start, end, stats).ok();
            bytes.filter(|it| it.len() as u64 == end - start)
        };
        let (first, last) = (*parts.iter().min()?, *parts.iter().max()?);
        (last < row.parts).then_some(())?;
        let descriptions = read(description(first), description(last + 1))?;
        let read_part = |part: &u32| {
            let at = (part - first) as usize * PART_LEN;
            let (range, crc) = decode_part(&descriptions[at..at + PART_LEN]);
            (!range.is_empty() && range.end <= row.payload_len).then_some(())?;
            let [start, end] =
                [range.start, range.end].map(|at| description(row.parts) + u64::from(at));
            read(start, end).filter(|bytes| checksum(*seed, bytes) == crc)
        };
        parts.iter().map(read_part).collect()
    };
    located.into_iter().zip(requests).map(read_record).collect()
}

/// Looks up each record. The table of a page is read once.
fn locate(
    index: &Mutex<Index>,
    keyspace: KeyspaceId,
    seqs: &[Seq],
    stats: &mut ReadStats,
) -> Vec<Result<LocatedRecord, ReadError>> {
    let page_of = |seq: &Seq| PageId::of((keyspace, *seq), Layer::Records);
    let mut wanted: BTreeMap<PageId, Bitmap> = BTreeMap::new();
    for seq in seqs {
        let positions = wanted.entry(page_of(seq)).or_default();
        *positions = *positions | Bitmap::of(*seq);
    }
    let mut read_tables = |page, wanted| loop {
        let tables = Table::of_page(&index.lock(), page, wanted);
        let rows: io::Result<Option<Vec<_>>> =
            tables.iter().map(|it| it.read(index, stats)).collect();
        if let Some(rows) = rows.map_err(Arc::new)? {
            return Ok::<Vec<_>, _>(tables.into_iter().zip(rows).collect());
        }
    };
    let pages: BTreeMap<PageId, _> =
        wanted.into_iter().map(|(page, wanted)| (page, read_tables(page, wanted))).collect();
    let find = |seq: &Seq| {
        let tables =
            pages[&page_of(seq)].as_ref().map_err(|error| ReadError::Io(Arc::clone(error)))?;
        let found = tables.iter().find(|(table, _)| table.wanted.contains(seq.0 as u8));
        let (table, rows): &(Table, Rows) = found.ok_or(ReadError::Missing)?;
        let row = rows.get(*seq)?;
        if row.offset >= table.written {
            return Err(ReadError::Missing);
        }
        // A ref in a scanned segment states the length of its body without proof.
        if u64::from(row.offset) + row.record_len() as u64 > Options::MAX_SEGMENT_BYTES {
            return Err(ReadError::Corrupt);
        }
        Ok(LocatedRecord { row, seed: table.seed, file: Arc::clone(&table.file) })
    };
    seqs.iter().map(find).collect()
}

fn read_range(file: &dyn File, start: u64, end: u64, stats: &mut ReadStats) -> io::Result<Bytes> {
    stats.add(end - start);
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
    if length != located.row.record_len() || !is_intact(located.seed, record) {
        return Err(ReadError::Corrupt);
    }
    let entry = Entry::decode(0, &prefix, record).ok_or(ReadError::Corrupt)?;
    let is_expected = match entry.fields {
        RecordFields::Put { key, lost, .. } => {
            !located.row.is_shared && key == (keyspace, located.row.seq) && !lost
        }
        // An empty body marks a lost payload; an encoded message is never empty.
        RecordFields::Body { payload_len } => located.row.is_shared && payload_len > 0,
        _ => false,
    };
    if !is_expected {
        return Err(ReadError::Corrupt);
    }
    Ok(bytes.slice(from + prefix.payload_offset()..from + length))
}
