//! Basic behaviour, on both the real and the simulated disk.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use model::id::{KeyspaceId, Seq};

use super::support::{
    SEGMENT_BYTES, apply, on_both_disks, open, open_only, options, put, put_shared, read,
    read_body, recovered_records, release, shared_message, update_meta,
};
use crate::error::ReadError;
use crate::inline::InlineJournal;
use crate::op::{Lsn, Op};
use crate::options::Options;
use crate::sim::SimDisk;

#[test]
fn puts_are_readable_and_recovered() {
    on_both_disks(|disk, dir| {
        let (mut journal, recovery) = open(disk, dir);
        assert!(recovery.is_clean());
        assert_eq!(recovery.keyspaces(), []);
        drop(recovery);
        let mut now = Duration::ZERO;
        let ops = vec![put(1, 1, b"one"), put(1, 2, b"two"), put(2, 7, b"")];
        apply(&mut journal, &mut now, ops);
        assert_eq!(read(&journal, 1, 1).unwrap(), "one");
        assert_eq!(read(&journal, 1, 2).unwrap(), "two");
        assert_eq!(read(&journal, 2, 7).unwrap(), "");
        assert!(matches!(read(&journal, 2, 8), Err(ReadError::Missing)));
        apply(&mut journal, &mut now, vec![release(1, 1, 1)]);
        assert!(matches!(read(&journal, 1, 1), Err(ReadError::Missing)));
        journal.close(now).unwrap();

        let (journal, recovery) = open(disk, dir);
        assert!(recovery.is_clean(), "{:?}", recovery.report());
        assert_eq!(recovery.report().records, 2);
        let keyspaces: Vec<_> = recovery
            .keyspaces()
            .iter()
            .map(|k| (k.keyspace.0, k.records, k.highest_seq.0))
            .collect();
        assert_eq!(keyspaces, [(1, 1, 2), (2, 1, 7)]);
        let records = recovered_records(recovery);
        let meta = |seq: u64| seq.to_le_bytes().to_vec();
        assert_eq!(records, [(1, 2, meta(2), 3), (2, 7, meta(7), 0)]);
        assert_eq!(read(&journal, 1, 2).unwrap(), "two");
    });
}

#[test]
fn unclean_shutdown_is_reported_once() {
    on_both_disks(|disk, dir| {
        let mut journal = open_only(disk, dir);
        let mut now = Duration::ZERO;
        apply(&mut journal, &mut now, vec![put(1, 1, b"one")]);
        drop(journal);
        let (journal, recovery) = open(disk, dir);
        assert!(!recovery.is_clean());
        assert_eq!(recovery.report().torn, None);
        assert_eq!(recovered_records(recovery).len(), 1);
        journal.close(now).unwrap();
        for _ in 0..3 {
            let (mut journal, recovery) = open(disk, dir);
            assert!(recovery.is_clean(), "{:?}", recovery.report());
            drop(recovery);
            now = journal.run_until_idle(now, 50).unwrap();
            assert_eq!(read(&journal, 1, 1).unwrap(), "one");
            journal.close(now).unwrap();
        }
    });
}

#[test]
fn latest_meta_update_is_recovered() {
    on_both_disks(|disk, dir| {
        let mut now = Duration::ZERO;
        let mut journal = open_only(disk, dir);
        let ops = vec![
            put(1, 1, b"one"),
            put(1, 2, b"two"),
            update_meta(1, 1, b"a"),
            update_meta(1, 9, b"x"),
        ];
        apply(&mut journal, &mut now, ops);
        apply(&mut journal, &mut now, vec![update_meta(1, 1, b"b"), update_meta(1, 2, b"")]);
        apply(&mut journal, &mut now, vec![release(1, 2, 2), update_meta(1, 2, b"late")]);
        drop(journal);
        let (_, recovery) = open(disk, dir);
        assert_eq!(recovered_records(recovery), [(1, 1, b"b".to_vec(), 3)]);
    });
}

/// Covers both contiguous and scattered updates.
#[test]
fn meta_updates_are_recovered_across_segments() {
    on_both_disks(|disk, dir| {
        let mut now = Duration::ZERO;
        let mut journal = open_only(disk, dir);
        for keyspace in [1, 2] {
            apply(&mut journal, &mut now, (1..=400).map(|seq| put(keyspace, seq, b"x")).collect());
        }
        for round in 0..8 {
            let seqs = (1..=400).filter(|seq| seq % 8 == round);
            let ops = seqs.map(|seq| update_meta(1, seq, &seq.to_be_bytes())).collect();
            apply(&mut journal, &mut now, ops);
            // Push the next round of updates into another segment.
            apply(&mut journal, &mut now, vec![put(3, 1 + round, &[7; 60_000])]);
        }
        let ops = (1..=400).map(|seq| update_meta(2, seq, &seq.to_be_bytes())).collect();
        apply(&mut journal, &mut now, ops);
        drop(journal);
        let (_, recovery) = open(disk, dir);
        let records = recovered_records(recovery);
        assert_eq!(records.len(), 808);
        for (_, seq, meta, _) in records.iter().filter(|record| record.0 < 3) {
            assert_eq!(meta, &seq.to_be_bytes());
        }
    });
}

#[test]
fn dropped_keyspace_is_not_recovered() {
    on_both_disks(|disk, dir| {
        let mut now = Duration::ZERO;
        let mut journal = open_only(disk, dir);
        apply(&mut journal, &mut now, vec![put(1, 1, b"one"), put(2, 1, b"two")]);
        apply(&mut journal, &mut now, vec![Op::Drop { keyspace: KeyspaceId(1) }]);
        assert!(matches!(read(&journal, 1, 1), Err(ReadError::Missing)));
        drop(journal);
        let (_, recovery) = open(disk, dir);
        assert_eq!(recovery.keyspaces().len(), 1);
        assert_eq!(recovered_records(recovery).len(), 1);
    });
}

#[test]
fn shared_body_is_stored_once_and_outlives_first_ref() {
    on_both_disks(|disk, dir| {
        let mut now = Duration::ZERO;
        let mut journal = open_only(disk, dir);
        let body = vec![9; 10_000];
        let message = shared_message(&body);
        let ops = (1..=10).map(|keyspace| put_shared(keyspace, 1, &message)).collect();
        apply(&mut journal, &mut now, ops);
        let live = journal.stats().live_bytes;
        assert!(live < 12_000, "{live} live bytes");
        apply(&mut journal, &mut now, vec![release(1, 1, 1)]);
        for keyspace in 2..=10 {
            assert_eq!(read_body(&journal, keyspace, 1), body);
        }
        drop(journal);
        let (mut journal, recovery) = open(disk, dir);
        let length = u32::try_from(message.message().encoded_len()).unwrap();
        let records = recovered_records(recovery);
        assert_eq!(records.len(), 9);
        assert!(records.iter().all(|&(_, _, _, payload)| payload == length));
        assert_eq!(read_body(&journal, 10, 1), body);
        let ops = (2..=10).map(|keyspace| release(keyspace, 1, 1)).collect();
        apply(&mut journal, &mut now, ops);
        assert_eq!(journal.stats().live_bytes, 0);
    });
}

/// A few old records stay live while many segments are recycled. Recovery visits them first,
/// although compaction has moved them past newer records.
#[test]
fn compaction_bounds_disk_usage_and_preserves_order() {
    on_both_disks(|disk, dir| {
        let mut now = Duration::ZERO;
        let mut journal = open_only(disk, dir);
        let message = shared_message(b"shared and old");
        let ops = vec![
            put(1, 1, b"old"),
            put_shared(1, 2, &message),
            put_shared(2, 2, &message),
            put(1, 3, b"noted"),
        ];
        apply(&mut journal, &mut now, ops);
        let payload = vec![7; 3000];
        for round in 0..100 {
            let first = 10 + round * 10;
            let ops = (first..first + 10).map(|seq| put(1, seq, &payload)).collect();
            apply(&mut journal, &mut now, ops);
            if round == 40 {
                apply(&mut journal, &mut now, vec![update_meta(1, 3, b"again")]);
            }
            apply(&mut journal, &mut now, vec![release(1, first, first + 9)]);
            let stats = journal.stats();
            let bound = 3 * stats.live_bytes + 6 * SEGMENT_BYTES;
            assert!(stats.disk_bytes <= bound, "{} > {bound}", stats.disk_bytes);
        }
        let stats = journal.stats();
        assert!(stats.relocated_records > 0 && stats.recycled_segments > 10, "{stats:?}");
        apply(&mut journal, &mut now, vec![put(1, 9000, b"young"), put(2, 3, b"young")]);
        assert_eq!(read(&journal, 1, 1).unwrap(), "old");
        assert_eq!(read_body(&journal, 2, 2), "shared and old");
        drop(journal);

        let (journal, recovery) = open(disk, dir);
        let records: Vec<_> = recovered_records(recovery);
        let seqs_in = |keyspace| {
            let in_keyspace = records.iter().filter(move |record| record.0 == keyspace);
            in_keyspace.map(|record| record.1).collect::<Vec<_>>()
        };
        assert_eq!(seqs_in(1), [1, 2, 3, 9000]);
        assert_eq!(seqs_in(2), [2, 3]);
        assert!(records.contains(&(1, 3, b"again".to_vec(), 5)));
        assert_eq!(read(&journal, 1, 3).unwrap(), "noted");
    });
}

#[test]
fn payload_larger_than_segment_is_stored() {
    on_both_disks(|disk, dir| {
        let mut now = Duration::ZERO;
        let mut journal = open_only(disk, dir);
        let large = vec![5; 5 * SEGMENT_BYTES as usize];
        let ops = vec![put(1, 1, b"before"), put(1, 2, &large), put(1, 3, b"after")];
        apply(&mut journal, &mut now, ops);
        assert_eq!(read(&journal, 1, 2).unwrap(), large);
        assert_eq!(read(&journal, 1, 3).unwrap(), "after");
        journal.close(now).unwrap();
        let mut journal = open_only(disk, dir);
        assert_eq!(read(&journal, 1, 2).unwrap(), large);
        apply(&mut journal, &mut now, vec![release(1, 1, 2)]);
        journal.run_until_idle(now, 50).unwrap();
        assert_eq!(read(&journal, 1, 3).unwrap(), "after");
        assert!(journal.stats().disk_bytes <= 7 * SEGMENT_BYTES, "{:?}", journal.stats());
    });
}

#[test]
fn batch_read_returns_adjacent_records() {
    on_both_disks(|disk, dir| {
        let mut now = Duration::ZERO;
        let mut journal = open_only(disk, dir);
        let ops = (1..=300).map(|seq| put(1, seq, &[seq as u8; 100])).collect();
        apply(&mut journal, &mut now, ops);
        let seqs: Vec<_> = (0..=301).map(Seq).collect();
        let mut out = Vec::new();
        journal.read(KeyspaceId(1), &seqs, &mut out);
        assert!(matches!(out[0], Err(ReadError::Missing)));
        assert!(matches!(out[301], Err(ReadError::Missing)));
        for (seq, bytes) in out.iter().enumerate().skip(1).take(300) {
            assert_eq!(bytes.as_ref().unwrap(), &vec![seq as u8; 100]);
        }
    });
}

/// Releases are written promptly but synced later, in batches.
#[test]
fn releases_share_delayed_syncs() {
    on_both_disks(|disk, dir| {
        let mut now = Duration::ZERO;
        let mut journal = open_only(disk, dir);
        apply(&mut journal, &mut now, (1..=1000).map(|seq| put(1, seq, b"x")).collect());
        let before = journal.stats();
        let durable = journal.durable();
        for seq in 1..=900 {
            journal.submit(vec![release(1, seq, seq)]);
            now += Duration::from_micros(100);
            journal.step(now, false).unwrap();
            while journal.run_job() {}
        }
        let stats = journal.stats();
        let (syncs, writes) = (stats.syncs - before.syncs, stats.writes - before.writes);
        assert!((3..=5).contains(&syncs), "{syncs} syncs in 90 ms");
        assert!(writes >= 900, "{writes} writes");
        assert!(journal.durable() > durable && journal.durable() < journal.submitted());
        // A forced sync skips the delay.
        journal.step(now, true).unwrap();
        assert_eq!(journal.durable(), Lsn(1900));
        // Operations on missing records write nothing and are durable immediately.
        journal.submit(vec![release(1, 1, 900), release(7, 1, 1), update_meta(7, 7, b"")]);
        journal.step(now, false).unwrap();
        assert_eq!(journal.durable(), Lsn(1903));
        assert_eq!(journal.stats().written_bytes, stats.written_bytes);
    });
}

#[test]
fn new_segments_take_their_space_without_being_written() {
    const BYTES: u64 = 4 << 20;
    let open_new = |seed| {
        let sim = SimDisk::new(seed);
        let options = Options { segment_bytes: BYTES, ..options(Path::new("/journal")) };
        let mut journal = InlineJournal::open(options, Arc::new(sim.clone())).unwrap().0;
        journal.run_until_idle(Duration::ZERO, 100).unwrap();
        assert_eq!(sim.used_bytes() / BYTES, 3);
        sim.steps()
    };
    let (allocated, filled) = (open_new(0), open_new(3));
    assert!(allocated + 3 * 60 <= filled, "{allocated} calls, and {filled} without allocation");
}

/// The zeros ahead of the writer must not touch a record, in a new or in a reopened journal.
#[test]
fn records_of_any_size_survive_in_allocated_segments() {
    let payload = |seq: u64| vec![seq as u8; if seq.is_multiple_of(30) { 200_000 } else { 9001 }];
    on_both_disks(|disk, dir| {
        let mut now = Duration::ZERO;
        for last in [0, 100, 200] {
            let options = Options { segment_bytes: 1 << 20, ..options(dir) };
            let (mut journal, recovery) = InlineJournal::open(options, Arc::clone(disk)).unwrap();
            assert_eq!(recovery.report().torn, None);
            assert_eq!(recovered_records(recovery).len() as u64, last);
            for seq in last + 1..=last + 100 {
                apply(&mut journal, &mut now, vec![put(1, seq, &payload(seq))]);
            }
            for seq in 1..=last + 100 {
                assert_eq!(read(&journal, 1, seq).unwrap(), payload(seq));
            }
        }
    });
}
