//! The summary of a segment, from which recovery and reads learn its records without scanning it.
//!
//! ```text
//!  table · table · …        one per page: a packed row for each of its records
//!  directory                the tombstones, and for each table its page, length and live records
//! ```
//!
//! A *page* is [`PAGE_LEN`] consecutive sequence numbers of a keyspace. Only a bitmap of each page
//! stays in memory, and its table is read when a record is needed.

use std::collections::BTreeMap;
use std::io;
use std::ops::{BitAnd, BitOr, RangeInclusive, Sub};

use model::id::{KeyspaceId, Seq};
use model::{codec, packed, varint};
use serde::{Deserialize, Serialize};

use crate::disk::File;
use crate::format::{
    Entry, PART_LEN, PREFIX_LEN, PUT_PREFIX_LEN, RecordFields, ReleaseRanges, SegmentHeader,
    TRAILER_SPACE, Trailer, checksum, padded,
};
use crate::op::{Key, RecordMeta};

/// Sequence numbers per page.
pub(crate) const PAGE_LEN: u64 = 256;
/// Size charged for a ref record, whose actual length is not tracked.
const REF_BYTES: u64 = 64;
const COLUMNS: usize = 10;
/// Upper bounds for the encoded length of a row, a directory entry, and the directory's own fields.
const MAX_ROW_BYTES: usize = 56;
const MAX_ENTRY_BYTES: usize = 84;
pub(crate) const EMPTY_SUMMARY_BYTES: usize = 32;
/// Upper bound for what one put, ref or metadata update adds to a summary.
pub(crate) const MAX_BYTES_PER_RECORD: usize = MAX_ROW_BYTES + MAX_ENTRY_BYTES;

/// Records and their metadata updates are tracked separately, because they can be in different
/// segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Layer {
    Records,
    Updates,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PageId {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) layer: Layer,
    /// The first sequence number divided by [`PAGE_LEN`].
    pub(crate) number: u64,
}

impl PageId {
    pub(crate) fn of((keyspace, seq): Key, layer: Layer) -> Self {
        Self { keyspace, layer, number: seq.0 / PAGE_LEN }
    }

    pub(crate) fn seq(self, position: u8) -> Seq {
        Seq(self.number.wrapping_mul(PAGE_LEN) + u64::from(position))
    }
}

/// A set of positions in a page.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Bitmap([u64; 4]);

impl Bitmap {
    pub(crate) const ALL: Self = Self([u64::MAX; 4]);

    pub(crate) fn of(seq: Seq) -> Self {
        let mut words = [0; 4];
        words[usize::from(seq.0 as u8 / 64)] = 1 << (seq.0 % 64);
        Self(words)
    }

    /// The positions of page `number` that are in `seqs`.
    pub(crate) fn within(number: u64, seqs: &RangeInclusive<Seq>) -> Self {
        Self(std::array::from_fn(|word| {
            let base = number * PAGE_LEN + 64 * word as u64;
            let (below, above) =
                (seqs.start().0.saturating_sub(base), (base + 63).saturating_sub(seqs.end().0));
            u64::MAX.unbounded_shl(below.min(64) as u32)
                & u64::MAX.unbounded_shr(above.min(64) as u32)
        }))
    }

    pub(crate) fn contains(self, position: u8) -> bool {
        self.0[usize::from(position / 64)] >> (position % 64) & 1 == 1
    }

    pub(crate) fn len(self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum()
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == [0; 4]
    }

    /// The positions in ascending order.
    pub(crate) fn iter(self) -> impl DoubleEndedIterator<Item = u8> {
        (0..=u8::MAX).filter(move |&position| self.contains(position))
    }
}

impl BitAnd for Bitmap {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] & other.0[word]))
    }
}

impl BitOr for Bitmap {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] | other.0[word]))
    }
}

impl Sub for Bitmap {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] & !other.0[word]))
    }
}

/// A table's entry for a put, a ref or a metadata update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) seq: Seq,
    pub(crate) meta: RecordMeta,
    /// The offset of the record, or of the body if it `is_shared`.
    pub(crate) offset: u32,
    pub(crate) payload_len: u32,
    pub(crate) parts: u32,
    pub(crate) is_shared: bool,
    /// Compaction found the payload corrupt.
    pub(crate) is_lost: bool,
}

impl Row {
    /// Returns `None` for a record that has no row.
    pub(crate) fn from_entry(entry: &Entry<'_>) -> Option<(PageId, Self)> {
        let new = |(_, seq): Key, meta, payload_len, is_lost| Self {
            seq,
            meta: RecordMeta::new(meta),
            offset: entry.offset,
            payload_len,
            parts: 0,
            is_shared: false,
            is_lost,
        };
        Some(match entry.fields {
            RecordFields::Put { key, meta, payload_len, parts, lost } => (
                PageId::of(key, Layer::Records),
                Self { parts, ..new(key, meta, payload_len, lost) },
            ),
            RecordFields::Ref { key, meta, body_offset: offset, payload_len, lost } => {
                let row = Self { offset, is_shared: true, ..new(key, meta, payload_len, lost) };
                (PageId::of(key, Layer::Records), row)
            }
            RecordFields::MetaUpdate { key, meta } => {
                (PageId::of(key, Layer::Updates), new(key, meta, 0, false))
            }
            RecordFields::Body { .. }
            | RecordFields::Release { .. }
            | RecordFields::Drop { .. }
            | RecordFields::SyncMark { .. } => return None,
        })
    }

    /// The length of the record at `offset`, up to its parts.
    pub(crate) fn header_len(&self) -> usize {
        if self.is_shared { PREFIX_LEN } else { PUT_PREFIX_LEN + self.meta.as_slice().len() }
    }

    /// The length of the record at `offset`, without padding.
    pub(crate) fn record_len(&self) -> usize {
        self.header_len() + self.parts as usize * PART_LEN + self.payload_len as usize
    }

    pub(crate) fn padded_len(&self) -> u64 {
        padded(self.record_len()) as u64
    }

    /// The bytes that the record adds to the usage of its segment. A shared body counts for one of its refs.
    pub(crate) fn live_bytes(&self, is_body_counted: bool) -> u64 {
        u64::from(!is_body_counted) * self.padded_len() + u64::from(self.is_shared) * REF_BYTES
    }

    /// The columns that change most often come first, which keeps the header of a run short.
    fn to_columns(self) -> [u64; COLUMNS] {
        let [w0, w1, w2, w3, w4, w5] = self.meta.words().map(u64::from);
        let flags = self.meta.as_slice().len() as u64
            | u64::from(self.is_shared) << 5
            | u64::from(self.is_lost) << 6
            | u64::from(self.parts) << 7;
        let (offset, position) = (u64::from(self.offset / 8), self.seq.0 % PAGE_LEN);
        [offset, self.payload_len.into(), w1, position, w0, w3, w2, w4, w5, flags]
    }

    fn from_columns(page: PageId, columns: [u64; COLUMNS]) -> Self {
        let [offset, payload_len, w1, position, w0, w3, w2, w4, w5, flags] = columns;
        let meta = [w0, w1, w2, w3, w4, w5].map(|word| (word as u32).to_le_bytes());
        let meta_len = (flags as usize & 31).min(RecordMeta::MAX_LEN);
        Self {
            seq: page.seq(position as u8),
            meta: RecordMeta::new(&meta.as_flattened()[..meta_len]),
            offset: (offset as u32).wrapping_mul(8),
            payload_len: payload_len as u32,
            parts: (flags >> 7) as u32,
            is_shared: flags & 1 << 5 != 0,
            is_lost: flags & 1 << 6 != 0,
        }
    }
}

/// Returns the latest row of each `wanted` position of a table, in ascending order.
pub(crate) fn decode_table(page: PageId, table: &[u8], wanted: Bitmap) -> Vec<Row> {
    /// More rows than fit in a segment.
    const MAX_ROWS: usize = 1 << 25;
    let mut rows: Vec<Row> = Vec::new();
    for columns in packed::rows::<COLUMNS>(table).take(MAX_ROWS) {
        if !wanted.contains(columns[3] as u8) {
            continue;
        }
        let row = Row::from_columns(page, columns);
        if rows.last().is_none_or(|last| last.seq < row.seq) {
            rows.push(row);
            continue;
        }
        match rows.binary_search_by_key(&row.seq, |other| other.seq) {
            Ok(index) => rows[index] = row,
            Err(index) => rows.insert(index, row),
        }
    }
    rows
}

/// A summary in memory: that of the current segment, or of one whose stored summary is unusable.
#[derive(Debug, Default)]
pub(crate) struct SummaryBuilder {
    tables: BTreeMap<PageId, TableBuilder>,
    /// See [`Directory::tombstones`].
    tombstones: Vec<u8>,
    table_bytes: usize,
}

#[derive(Debug, Default)]
struct TableBuilder {
    rows: packed::Encoder<COLUMNS>,
    count: u64,
    /// The highest position.
    last: u8,
    tag: u32,
    /// The total weight, if all rows have `tag`.
    weight: Option<u64>,
}

impl SummaryBuilder {
    pub(crate) fn add_row(&mut self, page: PageId, row: &Row) {
        let table = self.tables.entry(page).or_default();
        if table.count == 0 {
            (table.tag, table.weight) = (row.meta.tag(), Some(0));
        }
        let weight = table.weight.filter(|_| table.tag == row.meta.tag());
        table.weight = weight.map(|sum| sum + u64::from(row.meta.weight()));
        (table.count, table.last) = (table.count + 1, table.last.max(row.seq.0 as u8));
        self.table_bytes -= table.rows.bytes().len();
        table.rows.push(row.to_columns());
        self.table_bytes += table.rows.bytes().len();
    }

    /// Keeps a page in [`Self::pages`] even if it has no rows, so that their loss is noticed.
    pub(crate) fn add_page(&mut self, page: PageId) {
        self.tables.entry(page).or_default();
    }

    /// Adds a release or a drop, in fewer bytes than its record has. Ignores other records.
    pub(crate) fn add_tombstone(&mut self, fields: &RecordFields<'_>) {
        let (keyspace, count, ranges) = match fields {
            RecordFields::Release { keyspace, ranges } if ranges.remaining > 0 => {
                (keyspace, ranges.remaining, ranges.bytes)
            }
            RecordFields::Drop { keyspace } => (keyspace, 0, &[][..]),
            RecordFields::Release { .. }
            | RecordFields::Put { .. }
            | RecordFields::Body { .. }
            | RecordFields::Ref { .. }
            | RecordFields::MetaUpdate { .. }
            | RecordFields::SyncMark { .. } => return,
        };
        for field in [keyspace.0, count.into(), ranges.len() as u64] {
            varint::put(&mut self.tombstones, field);
        }
        self.tombstones.extend_from_slice(ranges);
    }

    pub(crate) fn pages(&self) -> impl Iterator<Item = PageId> {
        self.tables.keys().copied()
    }

    pub(crate) fn table(&self, page: PageId) -> &[u8] {
        self.tables.get(&page).map_or(&[], |table| table.rows.bytes())
    }

    /// An upper bound for the encoded length.
    pub(crate) fn max_len(&self) -> u64 {
        let directory = self.tables.len() * MAX_ENTRY_BYTES + self.tombstones.len();
        (EMPTY_SUMMARY_BYTES + self.table_bytes + directory) as u64
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        2 * (self.table_bytes
            + self.tombstones.len()
            + self.tables.len() * size_of::<TableBuilder>())
    }

    /// Encodes the summary. `live` returns the live positions of a page, or `None` to omit it.
    pub(crate) fn finish(
        &self,
        seed: u32,
        usage: Usage,
        live: impl Fn(PageId, u8) -> Option<Bitmap>,
    ) -> Summary {
        let (mut bytes, mut pages) = (Vec::with_capacity(self.max_len() as usize), Vec::new());
        for (&id, TableBuilder { rows, count, last, weight, .. }) in &self.tables {
            let Some(live) = live(id, *last) else { continue };
            let (len, crc) = (rows.bytes().len() as u32, checksum(seed, rows.bytes()));
            let weight = weight.filter(|_| live.len() == *count);
            pages.push(PageEntry { id, len, crc, live, last: *last, weight });
            bytes.extend_from_slice(rows.bytes());
        }
        let table_bytes = bytes.len() as u32;
        let directory = Directory { usage, tombstones: self.tombstones.clone(), pages };
        bytes.extend_from_slice(&codec::encode(&directory));
        Summary { bytes, table_bytes, directory }
    }
}

/// The size of a segment's live records.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) bytes: u64,
    /// Records have died since the size was measured, and have counted as being of average size.
    pub(crate) is_estimate: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Directory {
    pub(crate) usage: Usage,
    /// For each release and drop: the keyspace, the number of ranges (0 for a drop), their length
    /// and the ranges. They take effect before the pages.
    tombstones: Vec<u8>,
    /// In ascending order, like their tables.
    pub(crate) pages: Vec<PageEntry>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct PageEntry {
    pub(crate) id: PageId,
    /// The length and checksum of the table.
    len: u32,
    crc: u32,
    /// The records that were live when the segment was sealed.
    pub(crate) live: Bitmap,
    /// The highest position in the table.
    pub(crate) last: u8,
    /// The total weight, if all rows are live and have the same tag.
    pub(crate) weight: Option<u64>,
}

/// Where the table of a page is in its segment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StoredTable {
    pub(crate) page: PageId,
    pub(crate) offset: u32,
    pub(crate) len: u32,
    pub(crate) crc: u32,
}

/// An encoded summary with its directory.
#[derive(Debug)]
pub(crate) struct Summary {
    bytes: Vec<u8>,
    table_bytes: u32,
    pub(crate) directory: Directory,
}

impl Summary {
    /// Returns `None` if the summary is absent or corrupt.
    pub(crate) fn read(file: &dyn File, seed: u32, trailer: &Trailer) -> io::Result<Option<Self>> {
        let mut bytes = vec![0; trailer.summary_bytes as usize];
        let read = file.read_at(&mut bytes, trailer.records_end.into())?;
        if read < bytes.len() || checksum(seed, &bytes) != trailer.summary_crc {
            return Ok(None);
        }
        let table_bytes = trailer.table_bytes;
        let is_consistent = |Directory { pages, .. }: &Directory| {
            pages.is_sorted_by(|page, next| page.id < next.id)
                && pages.iter().all(|page| page.id.number <= u64::MAX / PAGE_LEN)
                && pages.iter().map(|page| u64::from(page.len)).sum::<u64>()
                    == u64::from(table_bytes)
        };
        let directory = bytes.get(table_bytes as usize..).and_then(|it| codec::decode(it).ok());
        Ok(directory.filter(is_consistent).map(|directory| Self { bytes, table_bytes, directory }))
    }

    /// Writes the summary after the records, and then the trailer, without syncing. Returns `false`
    /// if only the trailer fits.
    pub(crate) fn write(
        &self,
        file: &dyn File,
        header: &SegmentHeader,
        seed: u32,
        mut trailer: Trailer,
    ) -> io::Result<bool> {
        let trailer_offset = header.bytes - TRAILER_SPACE;
        let fits = u64::from(trailer.records_end) + self.len() <= trailer_offset;
        if fits {
            file.write_at(&self.bytes, trailer.records_end.into())?;
            trailer.summary_bytes = self.bytes.len() as u32;
            trailer.summary_crc = checksum(seed, &self.bytes);
            trailer.table_bytes = self.table_bytes;
        }
        file.write_at(&trailer.encode(), trailer_offset)?;
        Ok(fits)
    }

    pub(crate) fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    /// The tables of a summary that starts at `offset`.
    pub(crate) fn tables(&self, mut offset: u32) -> impl Iterator<Item = StoredTable> {
        self.directory.pages.iter().map(move |&PageEntry { id, len, crc, .. }| {
            offset += len;
            StoredTable { page: id, offset: offset - len, len, crc }
        })
    }

    /// The row that was written first in each table.
    pub(crate) fn first_rows(&self) -> impl Iterator<Item = Option<Row>> {
        self.tables(0).map(|StoredTable { page, offset, len, .. }| {
            let table = &self.bytes[offset as usize..][..len as usize];
            packed::rows(table).next().map(|columns| Row::from_columns(page, columns))
        })
    }

    /// The releases and drops, in log order.
    pub(crate) fn tombstones(&self) -> impl Iterator<Item = RecordFields<'_>> {
        let mut bytes = &self.directory.tombstones[..];
        std::iter::from_fn(move || {
            let keyspace = KeyspaceId(varint::take(&mut bytes)?);
            let (count, len) = (varint::take(&mut bytes)? as u32, varint::take(&mut bytes)?);
            let ranges = ReleaseRanges::new(bytes.split_off(..len as usize)?, count);
            Some(match count {
                0 => RecordFields::Drop { keyspace },
                _ => RecordFields::Release { keyspace, ranges },
            })
        })
    }

    /// Reverses [`SummaryBuilder::finish`], so that the segment can take more records.
    pub(crate) fn reopen(&self) -> SummaryBuilder {
        let tombstones = self.directory.tombstones.clone();
        let mut builder = SummaryBuilder { tombstones, ..SummaryBuilder::default() };
        for StoredTable { page, offset, len, .. } in self.tables(0) {
            let table = &self.bytes[offset as usize..][..len as usize];
            for row in decode_table(page, table, Bitmap::ALL) {
                builder.add_row(page, &row);
            }
        }
        builder
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extreme_rows_round_trip_within_the_size_bound() {
        let page = PageId::of((KeyspaceId(u64::MAX), Seq(u64::MAX)), Layer::Records);
        let row = |position: u8| {
            let value = if position.is_multiple_of(2) { u32::MAX } else { 0 };
            Row {
                seq: page.seq(position),
                meta: RecordMeta::new(&[value as u8; RecordMeta::MAX_LEN]),
                offset: value & !7,
                payload_len: value,
                parts: value,
                is_shared: value > 0,
                is_lost: value > 0,
            }
        };
        let mut builder = SummaryBuilder::default();
        for position in [254, 1, 254, 0] {
            let before = builder.max_len();
            builder.add_row(page, &row(position));
            assert!(builder.max_len() <= before + MAX_BYTES_PER_RECORD as u64);
            let usage = Usage { bytes: u64::MAX, is_estimate: true };
            assert!(builder.finish(1, usage, |_, _| Some(Bitmap::ALL)).len() <= builder.max_len());
        }
        assert_eq!(decode_table(page, builder.table(page), Bitmap::ALL), [0, 1, 254].map(row));
    }

    #[test]
    fn bitmap_of_a_range_is_exact() {
        for (first, last) in
            [(0, u64::MAX), (300, 300), (319, 320), (0, 255), (100, 448), (511, 900)]
        {
            let expected = (256..512).filter(|seq| (first..=last).contains(seq));
            let bitmap = Bitmap::within(1, &(Seq(first)..=Seq(last)));
            assert!(bitmap.iter().map(|position| 256 + u64::from(position)).eq(expected));
        }
    }
}
