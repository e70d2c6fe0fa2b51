//! The segment that the writer is appending to.

use std::io;
use std::sync::Arc;

use crate::disk::File;
use crate::format::{SegmentHeader, TRAILER_SPACE};
use crate::index::{Index, SegmentState, Slot};
use crate::manifest::{Manifest, ManifestEntry};
use crate::segment_worker::{FILL_AHEAD_BYTES, fill_with_zeros, write_header};

/// The write position of the current segment.
#[derive(Debug)]
pub(super) struct CurrentSegment {
    pub(super) slot: Slot,
    pub(super) file: Arc<dyn File>,
    pub(super) header: SegmentHeader,
    pub(super) header_written: bool,
    /// The segment may have been taken from a reserve, so [`super::reserve`] limits its use.
    pub(super) from_reserve: bool,
    pub(super) seed: u32,
    /// Offset of the next write.
    pub(super) end: u32,
    /// Offset up to which the segment is synced.
    pub(super) synced: u32,
    /// See [`Segment::filled`](crate::index::Segment::filled).
    pub(super) filled: u64,
    /// An upper bound for the length of the summary, which the segment must have room for.
    pub(super) summary_bytes: u64,
}

impl CurrentSegment {
    /// Makes a segment current and continues after its records, where a recovered segment must have
    /// only zeros. For a new one, the caller sets `header_written`, `from_reserve` and `filled`.
    pub(super) fn resume(slot: Slot, index: &mut Index, uid: u64) -> Self {
        let segment = &mut index.segments[slot as usize];
        segment.state = SegmentState::Current;
        let (generation, bytes) = (segment.generation, segment.bytes);
        Self {
            slot,
            file: segment.file.clone().expect("a free or recovered segment has a file"),
            header: SegmentHeader { free: false, generation, bytes, uid },
            header_written: true,
            from_reserve: true,
            seed: segment.seed,
            end: segment.written,
            synced: segment.written,
            filled: bytes,
            summary_bytes: segment.builder().max_len(),
        }
    }

    /// Writes `records` at the end of the segment. Not synced.
    ///
    /// The first sync of a block that is only allocated also commits file system metadata. Zeros
    /// after a small write let many later syncs share one such commit.
    pub(super) fn append(&mut self, records: &[u8]) -> io::Result<()> {
        let length = records.len() as u64;
        let end = u64::from(self.end) + length;
        if end > self.filled.max(FILL_AHEAD_BYTES) {
            let ahead = if length < FILL_AHEAD_BYTES / 2 { FILL_AHEAD_BYTES } else { 0 };
            self.filled = (end + ahead).min(self.header.bytes - TRAILER_SPACE);
            fill_with_zeros(&*self.file, end, self.filled)?;
        }
        self.file.write_at(records, self.end.into())?;
        self.end = end as u32;
        Ok(())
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
}
