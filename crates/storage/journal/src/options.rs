//! Journal configuration.

use std::path::PathBuf;
use std::time::Duration;

use crate::error::OpenError;
use crate::position::SyncTracker;

/// Settings of one journal.
#[derive(Debug, Clone)]
pub struct Options {
    /// The directory that the journal owns. Created when missing; its parent must exist or be
    /// creatable.
    pub dir: PathBuf,
    /// A file outside `dir` that records how far the journal is synced, so that an earlier copy of
    /// `dir` is [incomplete](crate::loss). Created when missing. Default: none.
    pub position_file: Option<PathBuf>,
    /// Is told of every sync. Default: a new tracker.
    pub sync_tracker: SyncTracker,
    /// Size of a segment file, from 64 KiB to 1 GiB. Default: 32 MiB. May change between runs;
    /// existing segments keep their size until they are recycled.
    pub segment_bytes: u64,
    /// Number of free segments that bulk puts may not use, from 2 to 64. Default: 2. The reserve
    /// lets other operations and compaction proceed on a full disk.
    pub reserve_segments: u32,
    /// Number of further free segments for [log puts](crate::op::PutClass::Log) on a full disk, up
    /// to 64. Default: 0.
    pub log_reserve_segments: u32,
    /// Maximum time before releases and metadata updates are synced, unless a put triggers an
    /// earlier sync. Default: 20 ms. At most 1 s.
    pub sync_delay: Duration,
    /// Maximum time before releases, metadata updates and deferred puts are written to the page cache,
    /// where they survive a process crash. Default: 2 ms. At most `sync_delay`.
    pub write_delay: Duration,
    /// Average read rate of a scrub pass, in bytes per second. Default: 8 MiB. 0 disables the scrub.
    pub scrub_rate: u64,
    /// Minimum time between the starts of two scrub passes. Default: 24 h. The first pass starts
    /// within seconds of opening the journal.
    pub scrub_interval: Duration,
}

impl Options {
    pub const MIN_SEGMENT_BYTES: u64 = 64 << 10;
    pub const MAX_SEGMENT_BYTES: u64 = 1 << 30;
    pub const DEFAULT_SEGMENT_BYTES: u64 = 32 << 20;

    /// Returns the default options for `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            position_file: None,
            sync_tracker: SyncTracker::default(),
            segment_bytes: Self::DEFAULT_SEGMENT_BYTES,
            reserve_segments: 2,
            log_reserve_segments: 0,
            sync_delay: Duration::from_millis(20),
            write_delay: Duration::from_millis(2),
            scrub_rate: 8 << 20,
            scrub_interval: Duration::from_hours(24),
        }
    }

    /// The number of free segments that bulk puts may not use.
    pub(crate) fn total_reserve(&self) -> usize {
        (self.reserve_segments + self.log_reserve_segments) as usize
    }

    /// Checks each option against its documented range.
    pub fn validate(&self) -> Result<(), OpenError> {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let min = Self::MIN_SEGMENT_BYTES;
        let max = Self::MAX_SEGMENT_BYTES;
        check_range("segment_bytes", self.segment_bytes, min, max)?;
        check_range("reserve_segments", self.reserve_segments.into(), 2, 64)?;
        check_range("log_reserve_segments", self.log_reserve_segments.into(), 0, 64)?;
        check_range("sync_delay (ms)", millis(self.sync_delay), 0, 1000)?;
        check_range("write_delay (ms)", millis(self.write_delay), 0, millis(self.sync_delay))
    }
}

fn check_range(key: &'static str, value: u64, min: u64, max: u64) -> Result<(), OpenError> {
    if value < min || value > max {
        return Err(OpenError::OutOfRange { key, value, min, max });
    }
    Ok(())
}
