//! On-disk journal fixtures.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use journal::disk::real::RealDisk;
use journal::journal::Journal;
use journal::listener::NoopListener;
use journal::op::{Op, Payload, PutClass, RecordMeta};
use journal::options::Options;
use model::id::{KeyspaceId, Seq};

/// Creates a cleanly closed journal with `count` records in one keyspace.
pub(crate) fn journal_with_records(directory: &Path, count: u64) {
    let options = Options { segment_bytes: 1 << 20, ..Options::new(directory) };
    let (journal, recovery) = Journal::open(options, Arc::new(RealDisk), Arc::new(NoopListener))
        .expect("an empty directory");
    drop(recovery);
    let put = |seq| Op::Put {
        keyspace: KeyspaceId(1024),
        seq: Seq(seq),
        class: PutClass::Bulk,
        meta: RecordMeta::default(),
        payload: Payload::Bytes(Bytes::from_static(b"payload")),
    };
    journal.submit((1..=count).map(put).collect());
    journal.close().expect("a working disk");
}
