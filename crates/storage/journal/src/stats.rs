//! Counters of a running journal.

use model::latency::LatencyHistogram;

use crate::index::Index;

/// A snapshot of journal statistics. Counters start at zero when the journal is opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Segment files on disk, free ones included.
    pub segments: u64,
    /// Preallocated, empty segments.
    pub segments_free: u64,
    /// Total size of the segment files.
    pub disk_bytes: u64,
    /// Total size of the live records, including headers. Records of unequal size that were
    /// released in the last seconds make it an estimate.
    pub live_bytes: u64,
    /// Records that were put and not released.
    pub live_records: u64,
    /// Payload bytes submitted but not yet written.
    pub pending_bytes: u64,
    /// Operations submitted but not yet durable.
    pub pending_ops: u64,
    /// Bulk and log puts waiting for disk space.
    pub blocked_puts: u64,
    /// Reserved puts waiting for disk space, plus later operations on their keyspaces.
    pub blocked_reserved_ops: u64,
    /// fdatasync calls of the writer.
    pub syncs: u64,
    /// pwrite calls of the writer.
    pub writes: u64,
    /// Bytes written by the writer.
    pub written_bytes: u64,
    /// Writer steps that took new operations.
    pub batches: u64,
    /// pread calls.
    pub reads: u64,
    /// Bytes read from disk to serve payload reads.
    pub read_bytes: u64,
    /// Total time that the writer spent in `fdatasync`, in microseconds.
    pub sync_us: u64,
    /// The durations that add up to `sync_us`.
    pub sync_latency: LatencyHistogram,
    /// Total time that the writer spent in `pwrite`, in microseconds.
    pub write_us: u64,
    /// Total time spent reading and verifying payloads, in microseconds.
    pub read_us: u64,
    /// Records relocated by compaction.
    pub relocated_records: u64,
    /// Times that the tombstones for a segment were rewritten so that other segments could be
    /// freed.
    pub tombstone_rewrites: u64,
    pub recycled_segments: u64,
    /// Corrupt records encountered, including during recovery.
    pub quarantined: u64,
    /// Bytes verified by the scrub.
    pub scrubbed_bytes: u64,
    /// Completed scrub passes.
    pub scrub_passes: u64,
    /// Files that the scrub found corrupt, truncated or deleted.
    pub damaged_files: u64,
    /// Memory usage of the index.
    pub index_bytes: u64,
    /// Whether the disk is full.
    pub full: bool,
    /// Whether the writer has failed permanently.
    pub failed: bool,
}

impl Stats {
    /// Fills in the fields that the index tracks.
    pub(crate) fn with_index(mut self, index: &Index) -> Self {
        self.live_bytes = index.live_bytes();
        self.live_records = index.live_records;
        self.quarantined = index.quarantined;
        self.damaged_files += index.damaged_segments;
        self.index_bytes = index.heap_bytes() as u64;
        self
    }
}
