//! I/O and size statistics of the named journals on this node, active copies and backups alike.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use journal::error::ReadError;
use journal::handle::JournalHandle;
use journal::journal::Journal;
use journal::op::{Listing, Lsn, Op};
use journal::stats::Stats;
use model::counters::JournalStats;
use model::id::{KeyspaceId, Seq};
use parking_lot::Mutex;

use crate::storage::JournalStore;

/// The named journals that are open.
#[derive(Debug, Clone, Default)]
pub struct OpenJournals(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    open: Vec<Arc<Journal>>,
    /// The I/O of closed journals, so that the node's counters never fall.
    closed: JournalStats,
}

impl OpenJournals {
    /// Includes a journal in the statistics until the result is closed or dropped.
    pub fn register(&self, journal: Journal) -> RegisteredJournal {
        let journal = Arc::new(journal);
        self.0.lock().open.push(Arc::clone(&journal));
        RegisteredJournal { journal, registry: self.clone() }
    }

    /// See [`Journal::size_reader`].
    pub fn size_readers(&self) -> Vec<journal::size::SizeReader> {
        self.0.lock().open.iter().map(|journal| journal.size_reader()).collect()
    }

    /// The sum over the named journals and the node's own.
    pub fn total_with(&self, node_journal: &Journal) -> JournalStats {
        let inner = self.0.lock();
        let mut total = inner.closed;
        for stats in inner.open.iter().map(|journal| journal.stats()).chain([node_journal.stats()])
        {
            add_io(&mut total, &stats);
            total.segments += stats.segments;
            total.disk_bytes += stats.disk_bytes;
            total.live_bytes += stats.live_bytes;
            total.live_records += stats.live_records;
        }
        total
    }
}

fn add_io(total: &mut JournalStats, stats: &Stats) {
    total.writes += stats.writes;
    total.written_bytes += stats.written_bytes;
    total.syncs += stats.syncs;
    total.sync_micros += stats.sync_us;
    total.sync_latency.add(&stats.sync_latency);
    total.write_micros += stats.write_us;
    total.read_micros += stats.read_us;
    total.reads += stats.reads;
    total.read_bytes += stats.read_bytes;
    total.scrubbed_bytes += stats.scrubbed_bytes;
    total.scrub_passes += stats.scrub_passes;
    total.damaged_files += stats.damaged_files;
}

/// A journal that is listed in [`OpenJournals`].
#[derive(Debug)]
pub struct RegisteredJournal {
    journal: Arc<Journal>,
    registry: OpenJournals,
}

impl Drop for RegisteredJournal {
    fn drop(&mut self) {
        let mut inner = self.registry.0.lock();
        inner.open.retain(|journal| !Arc::ptr_eq(journal, &self.journal));
        add_io(&mut inner.closed, &self.journal.stats());
    }
}

impl JournalHandle for RegisteredJournal {
    fn submit(&self, ops: Vec<Op>) -> Lsn {
        Journal::submit(&self.journal, ops)
    }

    fn read(&self, keyspace: KeyspaceId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>) {
        Journal::read(&self.journal, keyspace, seqs, out);
    }

    fn list(&self, keyspace: KeyspaceId, seqs: &RangeInclusive<Seq>) -> io::Result<Listing> {
        self.journal.list(keyspace, seqs)
    }

    fn check_files(&self) -> io::Result<()> {
        self.journal.check_files()
    }
}

impl JournalStore for RegisteredJournal {
    fn request_sync(&self) {
        Journal::request_sync(&self.journal);
    }

    fn close(self: Box<Self>) -> io::Result<()> {
        let journal = Arc::clone(&self.journal);
        drop(self);
        Arc::into_inner(journal).expect("the registry has released the journal").close()
    }
}
