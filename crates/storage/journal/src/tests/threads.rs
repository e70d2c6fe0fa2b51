//! Tests of [`Journal`] with its background threads.

use std::sync::{Arc, mpsc};

use bytes::Bytes;
use model::id::{KeyspaceId, Seq};

use crate::disk::real::RealDisk;
use crate::journal::Journal;
use crate::listener::Listener;
use crate::manifest::INITIAL_BYTES;
use crate::op::{Lsn, Op, Payload, PutClass, RecordMeta};
use crate::options::Options;
use crate::sim::SimDisk;

/// Forwards the durable watermark to the test.
struct DurableListener(mpsc::Sender<Lsn>);

impl Listener for DurableListener {
    fn on_durable(&self, lsn: Lsn) {
        self.0.send(lsn).unwrap();
    }
    fn on_full(&self, _: bool) {}
    fn on_failed(&self, error: &std::io::Error) {
        panic!("{error}");
    }
}

#[test]
fn puts_become_durable_and_survive_close_and_drop() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { segment_bytes: 1 << 20, ..Options::new(dir.path().join("j")) };
    let count = 20_000;
    for round in 0..4 {
        let (sender, receiver) = mpsc::channel();
        let (journal, recovery) =
            Journal::open(options.clone(), Arc::new(RealDisk), Arc::new(DurableListener(sender)))
                .unwrap();
        assert_eq!(recovery.report().records, round * count);
        assert_eq!(recovery.is_clean(), round % 2 == 0, "round {round}");
        let mut seen = 0;
        recovery
            .for_each(|keyspace, seq, meta, payload| {
                seen += 1;
                assert_eq!((keyspace, seq), (KeyspaceId(9), Seq(seen)));
                assert_eq!((meta, payload), (&seq.0.to_be_bytes()[..], 100));
            })
            .unwrap();
        assert_eq!(seen, round * count);
        let mut last = Lsn(0);
        for batch in 0..count / 100 {
            let ops = (1..=100).map(|offset| {
                let seq = round * count + batch * 100 + offset;
                Op::Put {
                    keyspace: KeyspaceId(9),
                    seq: Seq(seq),
                    class: PutClass::Bulk,
                    meta: RecordMeta::new(&seq.to_be_bytes()),
                    payload: Payload::Bytes(Bytes::from(vec![seq as u8; 100])),
                }
            });
            last = journal.submit(ops.collect());
        }
        assert_eq!(last, Lsn(count));
        while receiver.recv().unwrap() < last {}
        let seqs: Vec<_> = (1..=(round + 1) * count).map(Seq).collect();
        let mut out = Vec::new();
        journal.read(KeyspaceId(9), &seqs, &mut out);
        for (seq, bytes) in seqs.iter().zip(out) {
            assert_eq!(bytes.unwrap(), vec![seq.0 as u8; 100]);
        }
        let stats = journal.stats();
        assert_eq!(stats.live_records, (round + 1) * count);
        assert_eq!((stats.pending_ops, stats.pending_bytes), (0, 0));
        assert!(stats.write_us > 0 && stats.read_us > 0);
        assert_eq!(stats.sync_latency.buckets.iter().sum::<u64>(), stats.syncs);
        if round % 2 == 0 {
            drop(journal);
        } else {
            journal.close().unwrap();
        }
    }
}

/// Forwards disk-full changes and failures to the test.
struct DiskFullListener(mpsc::Sender<Result<bool, String>>);

impl Listener for DiskFullListener {
    fn on_durable(&self, _: Lsn) {}
    fn on_full(&self, full: bool) {
        self.0.send(Ok(full)).unwrap();
    }
    fn on_failed(&self, error: &std::io::Error) {
        self.0.send(Err(error.to_string())).unwrap();
    }
}

/// Closing with blocked puts returns an error to the caller. The listener must not see a failure,
/// which would stop the node.
#[test]
fn close_on_full_disk_does_not_report_failure() {
    let disk = SimDisk::new(1);
    disk.set_capacity(INITIAL_BYTES + 7 * (1 << 20) + 100);
    let options = Options { segment_bytes: 1 << 20, ..Options::new("/journal") };
    let (sender, events) = mpsc::channel();
    let listener = Arc::new(DiskFullListener(sender));
    let (journal, _) = Journal::open(options.clone(), Arc::new(disk.clone()), listener).unwrap();
    let ops = (1..=12).map(|seq| Op::Put {
        keyspace: KeyspaceId(9),
        seq: Seq(seq),
        class: PutClass::Bulk,
        meta: RecordMeta::new(&[]),
        payload: Payload::Bytes(Bytes::from(vec![7; 700 << 10])),
    });
    let last = journal.submit(ops.collect());
    assert_eq!(events.recv().unwrap(), Ok(true));
    let durable = journal.durable();
    assert!(durable < last);
    let error = journal.close().unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    let remaining: Vec<_> = events.iter().collect();
    assert_eq!(remaining, [], "no failure should be reported");
    // The durable records are recovered.
    let (_, recovery) =
        Journal::open(options, Arc::new(disk), Arc::new(crate::listener::NoopListener)).unwrap();
    assert_eq!(recovery.report().quarantined, []);
    assert!(recovery.report().records >= durable.0);
}
