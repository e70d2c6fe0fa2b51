//! Reads the records of a segment, from its summary if present and by scanning otherwise.
//!
//! When a scan finds invalid bytes, it determines whether they were ever synced. Each write starts
//! with a sync mark that records the synced offset at that time. If a later mark covers the bytes,
//! they are *corruption*, and the scan skips them and continues. Otherwise they start the *torn
//! tail*, and the rest of the segment is discarded. A sealed segment is fully synced.

use std::io;

use model::id::KeyspaceId;

use crate::disk::File;
use crate::format::{
    BLOCK_LEN, BlockError, Entry, PREFIX_LEN, RECORDS_OFFSET, RecordFields, RecordKind,
    RecordPrefix, SECOND_HEADER_OFFSET, SYNC_MARK_LEN, SegmentHeader, TRAILER_SPACE, Trailer,
    is_intact, padded,
};
use crate::options::Options;
use crate::recovery::CorruptRange;
use crate::summary::Summary;

/// Read size for scans.
const WINDOW_BYTES: usize = 1 << 20;

/// A corrupt byte range in a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Corruption {
    pub(crate) offset: u32,
    pub(crate) bytes: u32,
    pub(crate) keyspace: Option<KeyspaceId>,
}

impl Corruption {
    pub(crate) fn in_file(&self, file: &str) -> CorruptRange {
        let (offset, bytes) = (self.offset.into(), self.bytes.into());
        CorruptRange { file: file.into(), offset, bytes, keyspace: self.keyspace.map(|id| id.0) }
    }
}

/// The outcome of reading a segment.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ScanResult {
    /// Offset just past the last record.
    pub(crate) records_end: u32,
    /// The segment has a trailer of its current generation.
    pub(crate) sealed: bool,
    /// The trailer records a clean shutdown.
    pub(crate) clean: bool,
    /// The summary was read instead of the records.
    pub(crate) summarized: bool,
    /// A torn tail follows `records_end`.
    pub(crate) torn: bool,
    pub(crate) corruptions: Vec<Corruption>,
}

impl ScanResult {
    fn sealed(&Trailer { records_end, clean, .. }: &Trailer) -> Self {
        Self { records_end, sealed: true, clean, ..Self::default() }
    }
}

/// Reads the header of a segment file.
pub(crate) fn read_header(file: &dyn File) -> io::Result<Result<SegmentHeader, BlockError>> {
    let mut block = [0; SECOND_HEADER_OFFSET as usize + BLOCK_LEN];
    let read = file.read_at(&mut block, 0)?;
    if read < block.len() {
        return Ok(Err(BlockError::Corrupt));
    }
    Ok(SegmentHeader::newest(&block, &block[SECOND_HEADER_OFFSET as usize..]))
}

/// A sliding view of a file.
struct ReadWindow<'a> {
    file: &'a dyn File,
    bytes: Vec<u8>,
    start: u64,
    /// Exclusive upper bound for reads.
    end: u64,
}

impl ReadWindow<'_> {
    /// Returns up to `length` bytes at `offset`.
    fn get(&mut self, offset: u64, length: usize) -> io::Result<&[u8]> {
        let length = length.min(usize::try_from(self.end.saturating_sub(offset)).unwrap_or(0));
        let in_bounds =
            offset >= self.start && offset + length as u64 <= self.start + self.bytes.len() as u64;
        if !in_bounds {
            // The padding of the last record may extend past the end of a truncated file.
            let read_len = length.max(WINDOW_BYTES).min(self.end.saturating_sub(offset) as usize);
            self.bytes.resize(read_len, 0);
            let read = self.file.read_at(&mut self.bytes, offset)?;
            self.bytes.truncate(read);
            self.start = offset;
        }
        let from = ((offset - self.start) as usize).min(self.bytes.len());
        let to = (from + length).min(self.bytes.len());
        Ok(&self.bytes[from..to])
    }
}

/// Returns the summary of a segment. If it has no intact one, visits its records in log order
/// instead, skipping sync marks. Corruption is reported in the result, not as an error.
///
/// `is_last` is set for the newest segment, whose tail may be torn.
pub(crate) fn read_segment(
    file: &dyn File,
    header: &SegmentHeader,
    seed: u32,
    is_last: bool,
    visit: &mut dyn FnMut(Entry<'_>),
) -> io::Result<(ScanResult, Option<Summary>)> {
    if let Some(trailer) = read_trailer(file, header)?
        && let Some(summary) = Summary::read(file, seed, &trailer)?
    {
        return Ok((
            ScanResult { summarized: true, ..ScanResult::sealed(&trailer) },
            Some(summary),
        ));
    }
    Ok((scan_segment(file, header, seed, is_last, visit)?, None))
}

/// Whether the summary matches its checksum. Returns `true` if the segment has no summary.
pub(crate) fn is_summary_intact(
    file: &dyn File,
    header: &SegmentHeader,
    seed: u32,
) -> io::Result<bool> {
    let trailer = read_trailer(file, header)?.filter(|trailer| trailer.summary_bytes > 0);
    trailer.map_or(Ok(true), |trailer| Ok(Summary::read(file, seed, &trailer)?.is_some()))
}

/// Checksums the records of a segment that is known to be written up to `end`.
pub(crate) fn find_corruptions(
    file: &dyn File,
    end: u32,
    seed: u32,
    visit: &mut dyn FnMut(Entry<'_>),
) -> io::Result<Vec<Corruption>> {
    let mut scanned = ScanResult { sealed: true, ..ScanResult::default() };
    scan(file, end.into(), seed, TailState::Synced, &mut scanned, visit)?;
    Ok(scanned.corruptions)
}

/// Like [`read_segment`], but reads and checksums every record even if there is a summary.
pub(crate) fn scan_segment(
    file: &dyn File,
    header: &SegmentHeader,
    seed: u32,
    is_last: bool,
    visit: &mut dyn FnMut(Entry<'_>),
) -> io::Result<ScanResult> {
    if let Some(trailer) = read_trailer(file, header)? {
        let mut scanned = ScanResult::sealed(&trailer);
        let tail = TailState::Synced;
        scan(file, u64::from(trailer.records_end), seed, tail, &mut scanned, visit)?;
        scanned.records_end = trailer.records_end;
        return Ok(scanned);
    }
    let mut scanned = ScanResult::default();
    let tail = if is_last { TailState::Unknown } else { TailState::Synced };
    // The header is untrusted: limit the scan to the file length and the addressable range.
    let end = header.bytes.min(Options::MAX_SEGMENT_BYTES).saturating_sub(TRAILER_SPACE);
    scan(file, end.min(file.length()?), seed, tail, &mut scanned, visit)?;
    Ok(scanned)
}

/// Returns the trailer if it belongs to this generation and its offsets are plausible.
pub(crate) fn read_trailer(file: &dyn File, header: &SegmentHeader) -> io::Result<Option<Trailer>> {
    let Some(pos) = header.bytes.checked_sub(TRAILER_SPACE) else { return Ok(None) };
    if header.bytes > Options::MAX_SEGMENT_BYTES {
        return Ok(None);
    }
    let mut block = [0; BLOCK_LEN];
    if file.read_at(&mut block, pos)? < BLOCK_LEN {
        return Ok(None);
    }
    let is_plausible = |trailer: &Trailer| {
        trailer.generation == header.generation
            && trailer.records_end >= RECORDS_OFFSET
            && u64::from(trailer.records_end) + u64::from(trailer.summary_bytes) <= pos
    };
    Ok(Trailer::decode(&block).filter(is_plausible))
}

/// Whether the tail of a segment is known to have been synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TailState {
    /// Everything up to the end of the scan was synced.
    Synced,
    /// The synced offset must be derived from sync marks.
    Unknown,
}

fn scan(
    file: &dyn File,
    end: u64,
    seed: u32,
    tail: TailState,
    scanned: &mut ScanResult,
    visit: &mut dyn FnMut(Entry<'_>),
) -> io::Result<()> {
    let mut window = ReadWindow { file, bytes: Vec::new(), start: 0, end };
    let mut pos = RECORDS_OFFSET;
    // The offset known to be synced (`None`: the whole segment), and the end of the current write.
    let mut known_synced = if tail == TailState::Synced { None } else { Some(0) };
    let mut write_end = 0;
    // Limit the bytes checksummed for false candidates, so that scanning a corrupt segment with
    // adversarial payloads takes linear time.
    let mut budget = 4 * end;
    scanned.records_end = RECORDS_OFFSET;
    loop {
        let mut unlimited = u64::MAX;
        if let Some(length) = intact_record_len(&mut window, pos, seed, &mut unlimited)? {
            let bytes = window.get(pos.into(), length as usize)?;
            let prefix = RecordPrefix::decode(bytes).expect("an intact record has a prefix");
            if let Some(entry) = Entry::decode(pos, &prefix, bytes) {
                match entry.fields {
                    RecordFields::SyncMark { end, .. } => write_end = end,
                    _ => visit(entry),
                }
            }
            pos += padded(length as usize) as u32;
            scanned.records_end = pos;
            continue;
        }
        // No valid record: this is the end of the data, a torn tail or corruption.
        if known_synced.is_some_and(|known_synced| known_synced <= pos) {
            let (synced, has_marks) = scan_sync_marks(&mut window, pos, seed)?;
            if synced <= pos {
                scanned.torn = has_marks || write_end > pos;
                return Ok(());
            }
            known_synced = Some(synced);
        }
        let limit = known_synced.map_or(end, |known_synced| end.min(known_synced.into()));
        if u64::from(pos) >= limit {
            return Ok(());
        }
        // If the segment lost its trailer, the remainder is more likely unused than corrupt.
        let Some(next) = find_next_intact(&mut window, pos, seed, &mut budget)? else {
            let is_limit_known = scanned.sealed || known_synced.is_some();
            if is_limit_known || write_end > pos {
                let to = if is_limit_known { limit } else { write_end.into() };
                record_corruption(&mut window, scanned, pos, to as u32)?;
                scanned.records_end = to as u32;
            }
            return Ok(());
        };
        // Bytes between the synced offset and the next intact record may be torn rather than
        // corrupt.
        let next =
            if tail == TailState::Unknown { u64::from(next).min(limit) as u32 } else { next };
        record_corruption(&mut window, scanned, pos, next)?;
        pos = next;
    }
}

fn record_corruption(
    window: &mut ReadWindow<'_>,
    scanned: &mut ScanResult,
    from: u32,
    to: u32,
) -> io::Result<()> {
    let bytes = window.get(from.into(), 64)?;
    let keyspace = RecordPrefix::decode(bytes).and_then(|prefix| {
        match Entry::decode(from, &prefix, bytes)?.fields {
            RecordFields::Put { key, .. }
            | RecordFields::Ref { key, .. }
            | RecordFields::MetaUpdate { key, .. } => Some(key.0),
            RecordFields::Release { keyspace, .. } | RecordFields::Drop { keyspace } => {
                Some(keyspace)
            }
            RecordFields::Body { .. } | RecordFields::SyncMark { .. } => None,
        }
    });
    scanned.corruptions.push(Corruption { offset: from, bytes: to.saturating_sub(from), keyspace });
    Ok(())
}

/// Returns the length of the record at `pos` if it is intact. Failed checksums are charged to
/// `budget`, and records larger than the budget are rejected.
fn intact_record_len(
    window: &mut ReadWindow<'_>,
    pos: u32,
    seed: u32,
    budget: &mut u64,
) -> io::Result<Option<u32>> {
    let end = window.end;
    let Some(prefix) = RecordPrefix::decode(window.get(pos.into(), PREFIX_LEN)?) else {
        return Ok(None);
    };
    if u64::from(pos) + u64::from(prefix.length) > end || u64::from(prefix.length) > *budget {
        return Ok(None);
    }
    let bytes = window.get(pos.into(), prefix.length as usize)?;
    if bytes.len() == prefix.length as usize && is_intact(seed, bytes) {
        return Ok(Some(prefix.length));
    }
    *budget -= u64::from(prefix.length);
    Ok(None)
}

/// Returns the offset of the first intact record after the invalid record at `pos`.
fn find_next_intact(
    window: &mut ReadWindow<'_>,
    pos: u32,
    seed: u32,
    budget: &mut u64,
) -> io::Result<Option<u32>> {
    // Corruption usually leaves the length field intact.
    if let Some(prefix) = RecordPrefix::decode(window.get(pos.into(), PREFIX_LEN)?) {
        let next = u64::from(pos) + padded(prefix.length as usize) as u64;
        if next < window.end && intact_record_len(window, next as u32, seed, budget)?.is_some() {
            return Ok(Some(next as u32));
        }
    }
    let mut candidate = u64::from(pos) + 8;
    while candidate + PREFIX_LEN as u64 <= window.end {
        let bytes = window.get(candidate, PREFIX_LEN)?;
        if bytes.len() < PREFIX_LEN {
            break;
        }
        let is_mark =
            RecordPrefix::decode(bytes).is_some_and(|prefix| prefix.kind == RecordKind::SyncMark);
        let mut unlimited = u64::MAX;
        let budget = if is_mark { &mut unlimited } else { &mut *budget };
        if intact_record_len(window, candidate as u32, seed, budget)?.is_some() {
            return Ok(Some(candidate as u32));
        }
        candidate += 8;
    }
    Ok(None)
}

/// Returns the highest synced offset in the sync marks after `pos`, and whether any mark was found.
fn scan_sync_marks(window: &mut ReadWindow<'_>, pos: u32, seed: u32) -> io::Result<(u32, bool)> {
    let mut synced = 0;
    let mut has_marks = false;
    let mut candidate = u64::from(pos) + 8;
    while candidate + SYNC_MARK_LEN as u64 <= window.end {
        let bytes = window.get(candidate, SYNC_MARK_LEN)?;
        if bytes.len() < SYNC_MARK_LEN {
            break;
        }
        if let Some(prefix) = RecordPrefix::decode(bytes)
            && prefix.kind == RecordKind::SyncMark
            && is_intact(seed, bytes)
        {
            has_marks = true;
            if u64::from(prefix.extra) <= candidate && prefix.extra % 8 == 0 {
                synced = synced.max(prefix.extra);
            }
        }
        candidate += 8;
    }
    Ok((synced, has_marks))
}
