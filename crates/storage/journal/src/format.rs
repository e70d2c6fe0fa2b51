//! On-disk encoding of segment headers, records and trailers. See `FORMAT.md`.
//!
//! ```text
//! record   crc u32 · length u32 · kind u8 · meta length u8 · flags u16 · extra u32     16 bytes
//!   put          keyspace u64 · seq u64 · meta · parts · payload   extra: number of parts
//!   body         payload                                    (shared by several refs)
//!   ref          keyspace u64 · seq u64 · length u64 · meta   extra: offset of the body
//!   meta update  keyspace u64 · seq u64 · meta
//!   release      keyspace u64 · ranges                        extra: number of ranges
//!   drop         keyspace u64
//!   sync mark    end u32 · zero u32                         extra: synced up to this offset
//! ```
//!
//! Integers are little-endian. `length` includes the prefix, and the next record starts at the next
//! multiple of eight. The checksum covers the rest of the record and is initialized with
//! [`checksum_seed`]. The seed differs per generation, so stale records in a recycled segment fail
//! validation.

use std::ops::Range;

use model::id::{KeyspaceId, Seq};
use model::varint;

use crate::op::{Key, RecordMeta};

/// The only format version that this build reads and writes.
pub(crate) const VERSION: u32 = 3;
/// Offset of the first record in a segment.
pub(crate) const RECORDS_OFFSET: u32 = 4096;
/// Offset of the second header copy, which is in a separate sector.
pub(crate) const SECOND_HEADER_OFFSET: u64 = 512;
/// Distance from the start of the trailer to the end of the file.
pub(crate) const TRAILER_SPACE: u64 = 512;

/// Length of an encoded segment header or trailer.
pub(crate) const BLOCK_LEN: usize = 64;
/// Length of the prefix common to all records.
pub(crate) const PREFIX_LEN: usize = 16;
/// Length of a put record, excluding metadata and payload.
pub(crate) const PUT_PREFIX_LEN: usize = PREFIX_LEN + 16;
/// Length of a ref record, excluding metadata.
pub(crate) const REF_PREFIX_LEN: usize = PREFIX_LEN + 24;
/// Length of the description of one part: start u32, end u32 and checksum u32.
pub(crate) const PART_LEN: usize = 12;
pub(crate) const SYNC_MARK_LEN: usize = PREFIX_LEN + 8;
/// Length of a release record, excluding the ranges.
pub(crate) const RELEASE_PREFIX_LEN: usize = PREFIX_LEN + 8;

const LAYOUT_TAG: u8 = 1 << 4;
const SEGMENT_MAGIC: [u8; 8] = *b"LVTSEGMT";
const TRAILER_MAGIC: [u8; 8] = *b"LVTTRAIL";
const IDENTITY_MAGIC: [u8; 8] = *b"LVTJOURN";

/// Marks a put or ref whose payload was found corrupt during compaction.
pub(crate) const FLAG_LOST: u16 = 1;

/// The record type, stored in the low bits of the `kind` byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordKind {
    Put = 1,
    Body = 2,
    Ref = 3,
    MetaUpdate = 4,
    Release = 5,
    Drop = 6,
    SyncMark = 7,
}

/// Rounds `length` up to a multiple of eight.
pub(crate) const fn padded(length: usize) -> usize {
    (length + 7) & !7
}

/// The initial checksum of all records of one generation in one journal.
pub(crate) fn checksum_seed(uid: u64, generation: u64) -> u32 {
    ((uid ^ (uid >> 32)) as u32) ^ (generation as u32).wrapping_mul(0x9e37_79b1)
}

fn u16_at(bytes: &[u8], offset: usize) -> u16 {
    u16::from_le_bytes(bytes[offset..offset + 2].try_into().expect("two bytes"))
}

pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}

pub(crate) fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
}

pub(crate) fn checksum(seed: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed);
    hasher.update(bytes);
    hasher.finalize()
}

/// Appends records to a buffer, each padded to eight bytes.
#[derive(Debug)]
pub(crate) struct Encoder<'a> {
    pub(crate) out: &'a mut Vec<u8>,
    pub(crate) seed: u32,
}

impl Encoder<'_> {
    fn begin(&mut self, kind: RecordKind, meta_len: usize, flags: u16, extra: u32) -> usize {
        let start = self.out.len();
        let mut prefix = [0; PREFIX_LEN];
        prefix[8] = LAYOUT_TAG | kind as u8;
        prefix[9] = meta_len as u8;
        prefix[10..12].copy_from_slice(&flags.to_le_bytes());
        prefix[12..16].copy_from_slice(&extra.to_le_bytes());
        self.out.extend_from_slice(&prefix);
        start
    }

    fn end(&mut self, start: usize) {
        let length = self.out.len() - start;
        let length_u32 = u32::try_from(length).expect("records stay below 1 GiB");
        self.out[start + 4..start + 8].copy_from_slice(&length_u32.to_le_bytes());
        let crc = checksum(self.seed, &self.out[start + 4..]);
        self.out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
        self.out.resize(start + padded(length), 0);
    }

    fn write_key(&mut self, (keyspace, seq): Key) {
        self.out.extend_from_slice(&keyspace.0.to_le_bytes());
        self.out.extend_from_slice(&seq.0.to_le_bytes());
    }

    pub(crate) fn write_put(
        &mut self,
        key: Key,
        meta: &RecordMeta,
        flags: u16,
        parts: &[Range<u32>],
        payload: impl FnOnce(&mut Vec<u8>),
    ) {
        let meta = meta.as_slice();
        let start = self.begin(RecordKind::Put, meta.len(), flags, parts.len() as u32);
        self.write_key(key);
        self.out.extend_from_slice(meta);
        let (parts_at, payload_at) = (self.out.len(), self.out.len() + parts.len() * PART_LEN);
        self.out.resize(payload_at, 0);
        payload(self.out);
        let (descriptions, payload) = self.out[parts_at..].split_at_mut(payload_at - parts_at);
        for (part, out) in parts.iter().zip(descriptions.as_chunks_mut::<PART_LEN>().0) {
            let bytes = payload.get(part.start as usize..part.end as usize).unwrap_or_default();
            let fields = [part.start, part.end, checksum(self.seed, bytes)];
            out.copy_from_slice(fields.map(u32::to_le_bytes).as_flattened());
        }
        self.end(start);
    }

    pub(crate) fn write_body(&mut self, payload: impl FnOnce(&mut Vec<u8>)) {
        let start = self.begin(RecordKind::Body, 0, 0, 0);
        payload(self.out);
        self.end(start);
    }

    pub(crate) fn write_ref(
        &mut self,
        key: Key,
        meta: &RecordMeta,
        flags: u16,
        body_offset: u32,
        body_length: u64,
    ) {
        let meta = meta.as_slice();
        let start = self.begin(RecordKind::Ref, meta.len(), flags, body_offset);
        self.write_key(key);
        self.out.extend_from_slice(&body_length.to_le_bytes());
        self.out.extend_from_slice(meta);
        self.end(start);
    }

    pub(crate) fn write_meta_update(&mut self, key: Key, meta: &RecordMeta) {
        let meta = meta.as_slice();
        let start = self.begin(RecordKind::MetaUpdate, meta.len(), 0, 0);
        self.write_key(key);
        self.out.extend_from_slice(meta);
        self.end(start);
    }

    pub(crate) fn write_release(&mut self, keyspace: KeyspaceId, count: u32, ranges: &[u8]) {
        let start = self.begin(RecordKind::Release, 0, 0, count);
        self.out.extend_from_slice(&keyspace.0.to_le_bytes());
        self.out.extend_from_slice(ranges);
        self.end(start);
    }

    pub(crate) fn write_drop(&mut self, keyspace: KeyspaceId) {
        let start = self.begin(RecordKind::Drop, 0, 0, 0);
        self.out.extend_from_slice(&keyspace.0.to_le_bytes());
        self.end(start);
    }

    pub(crate) fn write_sync_mark(&mut self, synced: u32, end: u32) {
        let start = self.begin(RecordKind::SyncMark, 0, 0, synced);
        self.out.extend_from_slice(&u64::from(end).to_le_bytes());
        self.end(start);
    }
}

/// Decodes the description of a part: its range in the payload, and its checksum.
pub(crate) fn decode_part(bytes: &[u8]) -> (Range<u32>, u32) {
    (u32_at(bytes, 0)..u32_at(bytes, 4), u32_at(bytes, 8))
}

/// The fixed part of a record, checked for plausibility only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordPrefix {
    pub(crate) length: u32,
    pub(crate) kind: RecordKind,
    pub(crate) meta_len: u8,
    pub(crate) flags: u16,
    pub(crate) extra: u32,
}

impl RecordPrefix {
    /// Returns `None` if `bytes` does not start with a plausible prefix.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..PREFIX_LEN)?;
        let kind = match bytes[8] ^ LAYOUT_TAG {
            1 => RecordKind::Put,
            2 => RecordKind::Body,
            3 => RecordKind::Ref,
            4 => RecordKind::MetaUpdate,
            5 => RecordKind::Release,
            6 => RecordKind::Drop,
            7 => RecordKind::SyncMark,
            _ => return None,
        };
        let prefix = Self {
            length: u32_at(bytes, 4),
            kind,
            meta_len: bytes[9],
            flags: u16_at(bytes, 10),
            extra: u32_at(bytes, 12),
        };
        let meta_fits = prefix.meta_len as usize <= RecordMeta::MAX_LEN;
        let length_fits = match kind {
            RecordKind::Put | RecordKind::Body => prefix.length as usize >= prefix.payload_offset(),
            RecordKind::Ref | RecordKind::MetaUpdate | RecordKind::Drop | RecordKind::SyncMark => {
                prefix.length as usize == prefix.header_len()
            }
            RecordKind::Release => prefix.length as usize >= RELEASE_PREFIX_LEN,
        };
        (meta_fits && length_fits).then_some(prefix)
    }

    /// The offset of the payload in the record.
    pub(crate) fn payload_offset(&self) -> usize {
        let parts = if self.kind == RecordKind::Put { self.extra as usize } else { 0 };
        self.header_len() + parts * PART_LEN
    }

    /// Length of the record without its parts and payload.
    fn header_len(&self) -> usize {
        let meta_len = self.meta_len as usize;
        match self.kind {
            RecordKind::Put | RecordKind::MetaUpdate => PUT_PREFIX_LEN + meta_len,
            RecordKind::Body => PREFIX_LEN,
            RecordKind::SyncMark => SYNC_MARK_LEN,
            RecordKind::Ref => REF_PREFIX_LEN + meta_len,
            RecordKind::Release => self.length as usize,
            RecordKind::Drop => PREFIX_LEN + 8,
        }
    }
}

/// Verifies the checksum of a complete record (without padding).
pub(crate) fn is_intact(seed: u32, record: &[u8]) -> bool {
    record.len() >= PREFIX_LEN && u32_at(record, 0) == checksum(seed, &record[4..])
}

/// Recomputes the checksum of `record` in place.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn update_checksum(seed: u32, record: &mut [u8]) {
    let crc = checksum(seed, &record[4..]);
    record[..4].copy_from_slice(&crc.to_le_bytes());
}

/// A decoded record without its payload, as used by recovery and compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry<'a> {
    /// Offset of the record in its segment.
    pub(crate) offset: u32,
    /// Record length without padding.
    pub(crate) length: u32,
    pub(crate) fields: RecordFields<'a>,
}

/// The fields of a record by kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordFields<'a> {
    Put { key: Key, meta: &'a [u8], payload_len: u32, parts: u32, lost: bool },
    Body { payload_len: u32 },
    Ref { key: Key, meta: &'a [u8], body_offset: u32, payload_len: u32, lost: bool },
    MetaUpdate { key: Key, meta: &'a [u8] },
    Release { keyspace: KeyspaceId, ranges: ReleaseRanges<'a> },
    Drop { keyspace: KeyspaceId },
    SyncMark { synced: u32, end: u32 },
}

impl<'a> Entry<'a> {
    /// Decodes the record at the start of `bytes`, which need not include the payload.
    pub(crate) fn decode(offset: u32, prefix: &RecordPrefix, bytes: &'a [u8]) -> Option<Self> {
        let bytes = bytes.get(..prefix.header_len())?;
        let keyspace = || KeyspaceId(u64_at(bytes, PREFIX_LEN));
        let key = || (keyspace(), Seq(u64_at(bytes, PREFIX_LEN + 8)));
        let meta = &bytes[bytes.len().checked_sub(prefix.meta_len as usize)?..];
        let payload_len = prefix.length.saturating_sub(prefix.payload_offset() as u32);
        let lost = prefix.flags & FLAG_LOST != 0;
        let fields = match prefix.kind {
            RecordKind::Put => {
                RecordFields::Put { key: key(), meta, payload_len, parts: prefix.extra, lost }
            }
            RecordKind::Body => RecordFields::Body { payload_len },
            RecordKind::Ref => {
                let body_offset = prefix.extra;
                let payload_len = u32::try_from(u64_at(bytes, PREFIX_LEN + 16)).ok()?;
                RecordFields::Ref { key: key(), meta, body_offset, payload_len, lost }
            }
            RecordKind::MetaUpdate => RecordFields::MetaUpdate { key: key(), meta },
            RecordKind::Release => {
                let bytes = &bytes[RELEASE_PREFIX_LEN..];
                let ranges = ReleaseRanges::new(bytes, prefix.extra);
                RecordFields::Release { keyspace: keyspace(), ranges }
            }
            RecordKind::Drop => RecordFields::Drop { keyspace: keyspace() },
            RecordKind::SyncMark => {
                RecordFields::SyncMark { synced: prefix.extra, end: u32_at(bytes, PREFIX_LEN) }
            }
        };
        Some(Self { offset, length: prefix.length, fields })
    }
}

/// Iterator over the inclusive ranges of a release record. Ends early on malformed input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReleaseRanges<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) remaining: u32,
    prev_end: u64,
}

impl<'a> ReleaseRanges<'a> {
    pub(crate) fn new(bytes: &'a [u8], count: u32) -> Self {
        Self { bytes, remaining: count, prev_end: 0 }
    }
}

#[expect(clippy::copy_iterator, reason = "`Entry` is `Copy`, and is only copied before iteration")]
impl Iterator for ReleaseRanges<'_> {
    type Item = (Seq, Seq);

    fn next(&mut self) -> Option<(Seq, Seq)> {
        self.remaining = self.remaining.checked_sub(1)?;
        let gap = varint::take_delta(&mut self.bytes)?;
        let span = varint::take(&mut self.bytes)?;
        let first = self.prev_end.wrapping_add(gap);
        let last = first.checked_add(span)?;
        self.prev_end = last;
        Some((Seq(first), Seq(last)))
    }
}

/// Appends a range, delta-encoded against `prev_end` (0 for the first range).
pub(crate) fn push_range(out: &mut Vec<u8>, prev_end: u64, first: u64, last: u64) {
    varint::put_delta(out, first.wrapping_sub(prev_end));
    varint::put(out, last - first);
}

/// Maximum number of bytes that [`push_range`] appends.
pub(crate) const MAX_RANGE_LEN: usize = 2 * varint::MAX_LEN;

/// The header of a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    /// Whether the segment is unused. Its contents are then ignored.
    pub(crate) free: bool,
    /// Position in log order. Incremented each time the writer starts a segment.
    pub(crate) generation: u64,
    /// Length of the file.
    pub(crate) bytes: u64,
    /// ID of the owning journal.
    pub(crate) uid: u64,
}

fn encode_block(magic: [u8; 8], fields: impl FnOnce(&mut [u8])) -> [u8; BLOCK_LEN] {
    let mut block = [0; BLOCK_LEN];
    block[..8].copy_from_slice(&magic);
    block[8..12].copy_from_slice(&VERSION.to_le_bytes());
    fields(&mut block[12..BLOCK_LEN - 4]);
    let crc = checksum(0, &block[..BLOCK_LEN - 4]);
    block[BLOCK_LEN - 4..].copy_from_slice(&crc.to_le_bytes());
    block
}

/// Returns the format version, supported or not, if the magic and checksum are valid.
fn block_version(magic: [u8; 8], block: &[u8]) -> Option<u32> {
    let block = block.get(..BLOCK_LEN)?;
    let intact =
        block[..8] == magic && u32_at(block, BLOCK_LEN - 4) == checksum(0, &block[..BLOCK_LEN - 4]);
    intact.then(|| u32_at(block, 8))
}

/// An error from decoding a segment header or identity block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockError {
    Corrupt,
    /// The block is intact but has another format version.
    UnsupportedVersion(u32),
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> [u8; BLOCK_LEN] {
        encode_block(SEGMENT_MAGIC, |fields| {
            fields[0..4].copy_from_slice(&u32::from(self.free).to_le_bytes());
            fields[4..12].copy_from_slice(&self.generation.to_le_bytes());
            fields[12..20].copy_from_slice(&self.bytes.to_le_bytes());
            fields[20..28].copy_from_slice(&self.uid.to_le_bytes());
        })
    }

    pub(crate) fn decode(block: &[u8]) -> Option<Self> {
        if block_version(SEGMENT_MAGIC, block)? != VERSION {
            return None;
        }
        let header = Self {
            free: u32_at(block, 12) != 0,
            generation: u64_at(block, 16),
            bytes: u64_at(block, 24),
            uid: u64_at(block, 32),
        };
        (header.bytes >= u64::from(RECORDS_OFFSET) + TRAILER_SPACE).then_some(header)
    }

    /// Decodes both header copies and returns the newer. Within a generation, "free" supersedes "in
    /// use".
    pub(crate) fn newest(first: &[u8], second: &[u8]) -> Result<Self, BlockError> {
        for copy in [first, second] {
            if let Some(version) = block_version(SEGMENT_MAGIC, copy)
                && version != VERSION
            {
                return Err(BlockError::UnsupportedVersion(version));
            }
        }
        let copies = [Self::decode(first), Self::decode(second)];
        let newest =
            copies.into_iter().flatten().max_by_key(|header| (header.generation, header.free));
        newest.ok_or(BlockError::Corrupt)
    }
}

/// The last block of a sealed segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Trailer {
    pub(crate) generation: u64,
    /// Offset just past the last record.
    pub(crate) records_end: u32,
    /// Length of the summary, which directly follows the records; 0 if there is none.
    pub(crate) summary_bytes: u32,
    pub(crate) summary_crc: u32,
    /// Length of the tables at the start of the summary.
    pub(crate) table_bytes: u32,
    /// Whether the segment was sealed by a clean shutdown.
    pub(crate) clean: bool,
}

impl Trailer {
    /// The trailer of a segment without a summary.
    pub(crate) fn new(generation: u64, records_end: u32) -> Self {
        Self {
            generation,
            records_end,
            summary_bytes: 0,
            summary_crc: 0,
            table_bytes: 0,
            clean: false,
        }
    }

    pub(crate) fn encode(&self) -> [u8; BLOCK_LEN] {
        encode_block(TRAILER_MAGIC, |fields| {
            fields[0..4].copy_from_slice(&u32::from(self.clean).to_le_bytes());
            fields[4..12].copy_from_slice(&self.generation.to_le_bytes());
            fields[12..16].copy_from_slice(&self.records_end.to_le_bytes());
            fields[16..20].copy_from_slice(&self.summary_bytes.to_le_bytes());
            fields[20..24].copy_from_slice(&self.summary_crc.to_le_bytes());
            fields[24..28].copy_from_slice(&self.table_bytes.to_le_bytes());
        })
    }

    pub(crate) fn decode(block: &[u8]) -> Option<Self> {
        if block_version(TRAILER_MAGIC, block)? != VERSION {
            return None;
        }
        Some(Self {
            clean: u32_at(block, 12) != 0,
            generation: u64_at(block, 16),
            records_end: u32_at(block, 24),
            summary_bytes: u32_at(block, 28),
            summary_crc: u32_at(block, 32),
            table_bytes: u32_at(block, 36),
        })
    }
}

/// The block at the start of the `JOURNAL` file that identifies the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Identity {
    /// Random ID, used to detect segment files of another journal.
    pub(crate) uid: u64,
}

impl Identity {
    pub(crate) fn encode(self) -> [u8; BLOCK_LEN] {
        encode_block(IDENTITY_MAGIC, |fields| fields[0..8].copy_from_slice(&self.uid.to_le_bytes()))
    }

    pub(crate) fn decode(block: &[u8]) -> Result<Self, BlockError> {
        match block_version(IDENTITY_MAGIC, block) {
            Some(VERSION) => Ok(Self { uid: u64_at(block, 12) }),
            Some(version) => Err(BlockError::UnsupportedVersion(version)),
            None => Err(BlockError::Corrupt),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recovery decodes records that failed their checksum, to name the affected keyspace.
    #[test]
    fn corrupt_kind_and_lengths_do_not_panic() {
        let mut bytes = [0; 64];
        let mut decoded = 0;
        for kind in 1..=7 {
            for (length, meta_len) in (0..80).flat_map(|length| (0..40).map(move |n| (length, n))) {
                (bytes[4], bytes[8], bytes[9]) = (length, kind ^ LAYOUT_TAG, meta_len);
                if let Some(prefix) = RecordPrefix::decode(&bytes) {
                    decoded += usize::from(Entry::decode(0, &prefix, &bytes).is_some());
                }
            }
        }
        assert!(decoded > 0);
    }
}
