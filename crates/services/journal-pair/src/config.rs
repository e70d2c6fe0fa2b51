//! Configuration of journals and their replication.

use std::path::PathBuf;
use std::time::Duration;

use journal::options::Options;

/// The `journal.*` settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalConfig {
    /// Segment size in bytes, 1 MiB to 1 GiB.
    pub segment_size: u64,
    /// Number of empty segments that are unavailable to publishers, 2 to 64.
    pub reserve_segments: u32,
    /// Number of further empty segments for Raft logs, up to 64. Only the node's journal has them.
    pub log_reserve_segments: u32,
    /// How long acknowledgements may wait for an `fdatasync`, up to 1 s.
    pub sync_delay: Duration,
    /// How long acknowledgements may wait to be written, at most `sync_delay`.
    pub write_delay: Duration,
    /// Read rate of the scrub of each journal, in bytes per second; 0 disables the scrub.
    pub scrub_rate: u64,
    /// Minimum time between the starts of two scrub passes.
    pub scrub_interval: Duration,
    /// Lease duration of a journal pair's lock, 500 ms to 1 min.
    pub lease: Duration,
    /// How long the active node waits for a response from the passive node, 100 ms to 1 min.
    pub backup_timeout: Duration,
    /// Whether a pair switches back to its primary once that is in sync.
    pub allow_failback: bool,
    /// Number of saved copies to retain; `None` retains all.
    pub max_saved_copies: Option<u64>,
}

impl JournalConfig {
    /// The options of a journal in `dir` that holds no Raft logs.
    pub fn options(&self, dir: PathBuf, position_file: Option<PathBuf>) -> Options {
        Options {
            position_file,
            segment_bytes: self.segment_size,
            reserve_segments: self.reserve_segments,
            sync_delay: self.sync_delay,
            write_delay: self.write_delay,
            scrub_rate: self.scrub_rate,
            scrub_interval: self.scrub_interval,
            ..Options::new(dir)
        }
    }
}

impl JournalConfig {
    /// Returns `self` with the settings that can change at runtime taken from `new`. The lease
    /// cannot change, because both nodes of a pair must agree on it.
    #[must_use]
    pub fn with_reloadable_from(self, new: Self) -> Self {
        Self {
            backup_timeout: new.backup_timeout,
            allow_failback: new.allow_failback,
            max_saved_copies: new.max_saved_copies,
            ..self
        }
    }
}
