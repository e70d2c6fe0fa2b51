//! The segment that the writer is appending to.

use std::io;
use std::sync::Arc;

use crate::disk::File;
use crate::format::{MAX_INDEX_DIVISOR, SegmentHeader, TRAILER_SPACE, Trailer, checksum};
use crate::index::{Index, SegmentState, Slot};
use crate::manifest::{Manifest, ManifestEntry};
use crate::segment_worker::write_header;

/// Write position and pending index of the current segment.
#[derive(Debug)]
pub(super) struct CurrentSegment {
    pub(super) slot: Slot,
    pub(super) file: Arc<dyn File>,
    pub(super) header: SegmentHeader,
    pub(super) header_written: bool,
    /// The segment may have been taken from the reserve.
    pub(super) from_reserve: bool,
    pub(super) seed: u32,
    /// Offset of the next write.
    pub(super) end: u32,
    /// Offset up to which the segment is synced.
    pub(super) synced: u32,
    /// Encoded index entries, or `None` once the index has exceeded its size limit.
    pub(super) index: Option<Vec<u8>>,
    pub(super) entry_count: u32,
}

/// A recovered segment that the writer continues appending to. All bytes after its records are
/// zero.
#[derive(Debug)]
pub(crate) struct ResumedSegment {
    pub(crate) slot: Slot,
    pub(crate) records_end: u32,
    /// Encoded index entries.
    pub(crate) entries: Vec<u8>,
    pub(crate) entry_count: u32,
}

impl CurrentSegment {
    pub(super) fn resume(resumed: ResumedSegment, index: &mut Index, uid: u64) -> Self {
        let ResumedSegment { slot, records_end, entries, entry_count } = resumed;
        let segment = &mut index.segments[slot as usize];
        segment.state = SegmentState::Current;
        segment.written = records_end;
        let (generation, bytes) = (segment.generation, segment.bytes);
        let keep_index = entries.len() as u64 <= bytes / MAX_INDEX_DIVISOR;
        Self {
            slot,
            file: segment.file.clone().expect("a segment with records has a file"),
            header: SegmentHeader { free: false, generation, bytes, uid },
            header_written: true,
            from_reserve: true,
            seed: segment.seed,
            end: records_end,
            synced: records_end,
            index: keep_index.then_some(entries),
            entry_count,
        }
    }

    /// Makes the header durable before the first record is written. If a crash lost only the
    /// header, the next process would reuse the generation, and the stale records would pass
    /// validation.
    pub(super) fn ensure_header(&mut self, manifest: &Manifest) -> io::Result<()> {
        if !self.header_written {
            write_header(&*self.file, &self.header)?;
            self.file.sync()?;
            manifest.set(self.slot, Some(ManifestEntry::synced(self.header.generation, 0)))?;
            self.header_written = true;
        }
        Ok(())
    }

    pub(super) fn add_entry(&mut self, buffer: &[u8], start: usize, length: usize) {
        let Some(entries) = &mut self.index else { return };
        if (entries.len() + length) as u64 > self.header.bytes / MAX_INDEX_DIVISOR {
            self.index = None;
            return;
        }
        let offset = self.end + start as u32;
        entries.extend_from_slice(&offset.to_le_bytes());
        entries.extend_from_slice(&buffer[start + 4..start + length]);
        self.entry_count += 1;
    }

    /// Writes the index and trailer without syncing.
    pub(super) fn seal(&self, clean: bool) -> io::Result<Trailer> {
        let entries = self.index.as_deref().unwrap_or_default();
        let trailer = Trailer {
            generation: self.header.generation,
            records_end: self.end,
            index_bytes: entries.len() as u32,
            index_crc: checksum(self.seed, entries),
            entries: self.entry_count,
            clean,
        };
        if !entries.is_empty() {
            self.file.write_at(entries, self.end.into())?;
        }
        self.file.write_at(&trailer.encode(), self.header.bytes - TRAILER_SPACE)?;
        Ok(trailer)
    }
}
