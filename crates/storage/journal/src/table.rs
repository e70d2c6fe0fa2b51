//! Reads the rows of live records from the tables of their segments.
//!
//! The index is locked only to take a [`Table`], which is then read without the lock. If a table is
//! corrupt, the segment is scanned instead, and keeps its tables in memory until it is removed.
//! A scan that meets read errors replaces no table, because the errors may be temporary.

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use model::id::{KeyspaceId, Seq};
use parking_lot::Mutex;
use rustix::io::Errno;

use crate::disk::File;
use crate::disk::tolerant::TolerantReader;
use crate::error::ReadError;
use crate::format::checksum;
use crate::index::{Index, Slot, Tables};
use crate::op::{Key, Listing};
use crate::read::ReadStats;
use crate::scan::find_corruptions;
use crate::summary::{
    Bitmap, Layer, PAGE_LEN, PageId, Row, StoredTable, SummaryBuilder, decode_table,
};

/// A scan that met read errors is repeated after it has been used this often.
const MAX_PARTIAL_SCAN_USES: u32 = 64;

/// The table of a page in one segment, and the positions to read from it.
#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) page: PageId,
    pub(crate) slot: Slot,
    pub(crate) wanted: Bitmap,
    pub(crate) file: Arc<dyn File>,
    pub(crate) seed: u32,
    /// See [`Segment::written`](crate::index::Segment::written).
    pub(crate) written: u32,
    contents: Contents,
}

#[derive(Debug)]
enum Contents {
    Copied(Vec<u8>),
    OnDisk(StoredTable),
}

/// The wanted rows of a table.
#[derive(Debug, Default)]
pub(crate) struct Rows {
    /// In ascending order.
    pub(crate) found: Vec<Row>,
    /// Others may exist in sectors that could not be read.
    pub(crate) is_partial: bool,
}

impl Rows {
    /// Returns the row of a live record.
    pub(crate) fn get(&self, seq: Seq) -> Result<Row, ReadError> {
        match self.found.binary_search_by_key(&seq, |row| row.seq) {
            Ok(found) => Ok(self.found[found]),
            Err(_) if self.is_partial => Err(ReadError::Io(Arc::new(Errno::IO.into()))),
            Err(_) => Err(ReadError::Corrupt),
        }
    }
}

impl Table {
    pub(crate) fn new(index: &Index, page: PageId, slot: Slot, wanted: Bitmap) -> Self {
        let segment = &index.segments[slot as usize];
        let contents = match &segment.tables {
            Tables::InMemory(builder) => Contents::Copied(builder.table(page).to_vec()),
            Tables::OnDisk(tables) => match tables.binary_search_by_key(&page, |it| it.page) {
                Ok(found) => Contents::OnDisk(tables[found]),
                Err(_) => Contents::Copied(Vec::new()),
            },
        };
        let file = segment.file.clone().expect("a segment with records has a file");
        Self { page, slot, wanted, file, seed: segment.seed, written: segment.written, contents }
    }

    /// The tables with the live records among `wanted`.
    pub(crate) fn of_page(index: &Index, page: PageId, wanted: Bitmap) -> Vec<Self> {
        let bitmaps = index.bitmaps(page).filter(|(_, live)| !(*live & wanted).is_empty());
        bitmaps.map(|(slot, live)| Self::new(index, page, slot, live & wanted)).collect()
    }

    /// Returns `None` if the segment has been freed in the meantime.
    pub(crate) fn read(
        &self,
        index: &Mutex<Index>,
        stats: &mut ReadStats,
    ) -> io::Result<Option<Rows>> {
        let stored = match &self.contents {
            Contents::Copied(bytes) => return Ok(Some(self.decode(bytes, false))),
            Contents::OnDisk(stored) => stored,
        };
        let mut bytes = vec![0; stored.len as usize];
        stats.add(stored.len.into());
        let read = TolerantReader::new(&*self.file).read_at(&mut bytes, stored.offset.into())?;
        if read == bytes.len() && checksum(self.seed, &bytes) == stored.crc {
            return Ok(Some(self.decode(&bytes, false)));
        }
        self.read_from_scan(index)
    }

    fn decode(&self, table: &[u8], is_partial: bool) -> Rows {
        // An update may have been superseded by one that could not be read.
        let is_usable = !is_partial || self.page.layer == Layer::Records;
        let table = if is_usable { table } else { &[] };
        Rows { found: decode_table(self.page, table, self.wanted), is_partial }
    }

    /// Takes the rows from a scan of the segment, which is kept for its other tables.
    fn read_from_scan(&self, index: &Mutex<Index>) -> io::Result<Option<Rows>> {
        let mut scanned: Option<(SummaryBuilder, bool)> = None;
        loop {
            let mut index = index.lock();
            let segment = &mut index.segments[self.slot as usize];
            if !segment.is_sealed() || segment.seed != self.seed {
                return Ok(None);
            }
            if let Tables::InMemory(builder) = &segment.tables {
                return Ok(Some(self.decode(builder.table(self.page), false)));
            }
            if let Some((mut builder, is_partial)) = scanned.take() {
                if is_partial {
                    segment.partial_scan = Some(Box::new((builder, 0)));
                } else {
                    segment.pages().into_iter().for_each(|page| builder.add_page(page));
                    (segment.tables, segment.partial_scan) = (Tables::InMemory(builder), None);
                }
                index.mark_damaged(self.slot);
                continue;
            }
            if let Some((builder, uses @ ..MAX_PARTIAL_SCAN_USES)) =
                segment.partial_scan.as_deref_mut()
            {
                *uses += 1;
                return Ok(Some(self.decode(builder.table(self.page), true)));
            }
            drop(index);
            let (file, mut builder) = (TolerantReader::new(&*self.file), SummaryBuilder::default());
            find_corruptions(&file, self.written, self.seed, &mut |entry| {
                if let Some((page, row)) = Row::from_entry(&entry) {
                    builder.add_row(page, &row);
                }
            })?;
            scanned = Some((builder, !file.unreadable_ranges().is_empty()));
        }
    }

    /// Pairs each wanted sequence number with its row.
    fn join(&self, rows: Rows) -> impl Iterator<Item = (Seq, Result<Row, ReadError>)> + use<> {
        let page = self.page;
        let seqs = self.wanted.iter().map(move |position| page.seq(position));
        seqs.map(move |seq| (seq, rows.get(seq)))
    }
}

/// Reads the live records among the positions `wanted` of a page, in ascending order and with their
/// latest metadata.
pub(crate) fn read_page(
    index: &Mutex<Index>,
    page: PageId,
    wanted: Bitmap,
    stats: &mut ReadStats,
) -> io::Result<Vec<(Seq, Result<Row, ReadError>)>> {
    'lookup: loop {
        let tables = {
            let index = index.lock();
            [Layer::Records, Layer::Updates]
                .map(|layer| Table::of_page(&index, PageId { layer, ..page }, wanted))
        };
        let mut records = Vec::with_capacity(wanted.len() as usize);
        for table in &tables[0] {
            let Some(rows) = table.read(index, stats)? else { continue 'lookup };
            records.extend(table.join(rows));
        }
        if tables[0].len() > 1 {
            records.sort_by_key(|(seq, _)| *seq);
        }
        for table in &tables[1] {
            let Some(updates) = table.read(index, stats)? else { continue 'lookup };
            for (seq, update) in table.join(updates) {
                let Ok(found) = records.binary_search_by_key(&seq, |(seq, _)| *seq) else {
                    continue;
                };
                match (&mut records[found].1, update) {
                    (Ok(row), Ok(update)) => row.meta = update.meta,
                    // A destroyed update leaves the earlier metadata in effect.
                    (_, Ok(_) | Err(ReadError::Corrupt)) => {}
                    (row, error) => *row = error,
                }
            }
        }
        return Ok(records);
    }
}

/// See [`Journal::list`](crate::journal::Journal::list).
pub(crate) fn list(
    index: &Mutex<Index>,
    keyspace: KeyspaceId,
    seqs: &RangeInclusive<Seq>,
    stats: &mut ReadStats,
) -> io::Result<Listing> {
    let (mut records, mut from) = (Vec::new(), seqs.start().0 / PAGE_LEN);
    loop {
        let next = index.lock().next_page(keyspace, from);
        let Some(number) = next.filter(|number| *number <= seqs.end().0 / PAGE_LEN) else {
            return Ok(records);
        };
        let page = PageId { keyspace, layer: Layer::Records, number };
        let rows = read_page(index, page, Bitmap::within(number, seqs), stats)?;
        records.extend(rows.into_iter().map(|(seq, row)| (seq, row.map(|row| row.meta))));
        from = number + 1;
    }
}

/// Visits the live records and metadata updates of a segment that cannot be freed meanwhile, and
/// corrects its usage. Reports those whose row is corrupt as damaged, and returns those whose row
/// cannot be read.
pub(crate) fn measure_live(
    index: &Mutex<Index>,
    slot: Slot,
    mut visit: impl FnMut(PageId, Row),
) -> io::Result<Vec<Key>> {
    let (pages, was_estimate) = {
        let segment = &mut index.lock().segments[slot as usize];
        (segment.pages(), std::mem::take(&mut segment.usage.is_estimate))
    };
    let (mut records, mut bytes, mut bodies) = (0, 0, BTreeSet::new());
    let mut unreadable = Vec::new();
    for page in pages {
        // The lock is taken per page, so that the writer does not wait for all of them.
        let table = {
            let index = index.lock();
            let live = Some(index.live_in(page, slot)).filter(|live| !live.is_empty());
            live.map(|live| Table::new(&index, page, slot, live))
        };
        let Some(table) = table else { continue };
        let rows = table.read(index, &mut ReadStats::default()).inspect_err(|_| {
            index.lock().segments[slot as usize].usage.is_estimate |= was_estimate;
        })?;
        for (seq, row) in table.join(rows.unwrap_or_default()) {
            records += 1;
            match row {
                Ok(row) => {
                    bytes += row.live_bytes(row.is_shared && !bodies.insert(row.offset));
                    visit(page, row);
                }
                Err(ReadError::Corrupt) => {
                    index.lock().damaged_records.insert((page.keyspace, seq));
                }
                Err(_) => unreadable.push((page.keyspace, seq)),
            }
        }
    }
    index.lock().segments[slot as usize].scale_usage(bytes, records);
    Ok(unreadable)
}
