//! Callbacks for journal events.

use std::io;
use std::time::Duration;

use model::id::{KeyspaceId, Seq};

use crate::op::Lsn;

/// Receives journal events in order. Methods run on the writer thread and should return quickly.
pub trait Listener: Send + Sync {
    /// All operations up to `lsn` are durable. `lsn` increases monotonically.
    fn on_durable(&self, lsn: Lsn);

    /// All operations up to `lsn` are durable, except bulk puts that are waiting for space. `lsn`
    /// increases monotonically. Only needed by callers that submit log puts.
    fn on_log_durable(&self, _lsn: Lsn) {}

    /// All operations up to `lsn` are durable, except bulk and log puts that are waiting for space.
    ///
    /// `lsn` increases monotonically. It is reported after the other watermarks, so such a put
    /// that only this LSN covers is blocked. Only needed by callers that submit reserved puts.
    fn on_reserved_durable(&self, _lsn: Lsn) {}

    /// The disk has no space for another segment (`true`) or has space again (`false`).
    ///
    /// Bulk puts can normally still fill about one segment, and log puts also the log reserve. After
    /// that they wait in order, while reserved puts, releases, metadata updates and drops proceed.
    /// The journal resumes automatically.
    fn on_full(&self, is_full: bool);

    /// The scrub or a read has found that the live `records` are damaged on disk. They are reported
    /// again, by every scrub pass and failed read, until they are released.
    ///
    /// An empty slice means damage of unknown extent: a segment in use was deleted, replaced or
    /// truncated.
    /// The journal then relocates the records that it can still read and reports the others.
    fn on_damage(&self, _records: &[(KeyspaceId, Seq)]) {}

    /// No pending operation has become durable for `duration`, although the disk is not full.
    /// Repeated while the stall lasts. Called from the Tokio runtime that opened the journal.
    fn on_stalled(&self, _duration: Duration) {}

    /// A write or sync failed permanently, and the node must stop.
    ///
    /// Nothing more is written or reported durable. Operations not yet reported durable may or may
    /// not survive a restart. A full disk is not a failure, even during close.
    fn on_failed(&self, error: &io::Error);
}

/// A listener that ignores all events.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoopListener;

impl Listener for NoopListener {
    fn on_durable(&self, _: Lsn) {}
    fn on_full(&self, _: bool) {}
    fn on_failed(&self, _: &io::Error) {}
}
