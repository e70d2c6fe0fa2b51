//! Randomized workloads on the simulated disk, with crashes and failed syncs at arbitrary steps.
//!
//! After each crash:
//!
//! - Durable, unreleased records are recovered byte for byte.
//! - Durably released records do not reappear.
//! - A put not reported durable may survive, but only with all earlier puts of its `PutClass`.
//! - Metadata is the last durable version or newer.
//!
//! Runs 200 seeds by default. Use `SEEDS=1000` for a full run and `SEED=N SEEDS=1` to reproduce a
//! failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::id::{KeyspaceId, Seq};
use model::message::Message;

use crate::inline::InlineJournal;
use crate::manifest::INITIAL_BYTES;
use crate::op::{Op, Payload, PutClass, RecordMeta, SharedMessage};
use crate::options::Options;
use crate::recovery::Recovery;
use crate::sim::{Fault, SimDisk, SimRng};

type RecordKey = (KeyspaceId, Seq);

/// The history of a record, with the LSN of each operation.
#[derive(Debug, Clone)]
struct Record {
    put_lsn: u64,
    class: PutClass,
    payload: Bytes,
    metas: Vec<(u64, RecordMeta)>,
    released: Option<u64>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Watermarks {
    durable: u64,
    log_durable: u64,
    reserved_durable: u64,
}

impl Watermarks {
    fn from_journal(journal: &InlineJournal) -> Self {
        Self {
            durable: journal.durable().0,
            log_durable: journal.log_durable().0,
            reserved_durable: journal.reserved_durable().0,
        }
    }

    fn class(&mut self, class: PutClass) -> &mut u64 {
        match class {
            PutClass::Bulk => &mut self.durable,
            PutClass::Log => &mut self.log_durable,
            PutClass::Reserved => &mut self.reserved_durable,
        }
    }
}

#[derive(Debug, Default)]
struct Oracle {
    records: BTreeMap<RecordKey, Record>,
}

impl Oracle {
    fn apply(&mut self, lsn: u64, op: &Op) {
        match op {
            Op::Put { keyspace, seq, class, meta, payload } => {
                let payload = match payload {
                    Payload::Bytes(bytes) => bytes.clone(),
                    Payload::Divided(divided) => divided.bytes.clone(),
                    Payload::Message(message) => encode_message(message),
                    Payload::Shared(shared) => encode_message(shared.message()),
                };
                let metas = vec![(lsn, *meta)];
                let record = Record { put_lsn: lsn, class: *class, payload, metas, released: None };
                self.records.insert((*keyspace, *seq), record);
            }
            Op::UpdateMeta { keyspace, seq, meta } => {
                if let Some(record) = self.records.get_mut(&(*keyspace, *seq))
                    && record.released.is_none()
                {
                    record.metas.push((lsn, *meta));
                }
            }
            Op::Release { keyspace, first, last } => self.release(lsn, *keyspace, *first, *last),
            Op::Drop { keyspace } => self.release(lsn, *keyspace, Seq(0), Seq(u64::MAX)),
        }
    }

    fn release(&mut self, lsn: u64, keyspace: KeyspaceId, first: Seq, last: Seq) {
        for (_, record) in self.records.range_mut((keyspace, first)..=(keyspace, last)) {
            record.released.get_or_insert(lsn);
        }
    }

    fn live_keys(&self) -> Vec<RecordKey> {
        let live = self.records.iter().filter(|(_, record)| record.released.is_none());
        live.map(|(&key, _)| key).collect()
    }

    /// Checks the recovered records, then takes them as the expected state.
    fn check(&mut self, watermarks: Watermarks, recovery: Recovery, journal: &InlineJournal) {
        assert!(recovery.report().quarantined.is_empty(), "{:?}", recovery.report());
        let recovered: BTreeMap<KeyspaceId, Seq> = recovery
            .keyspaces()
            .iter()
            .map(|recovered| (recovered.keyspace, recovered.highest_seq))
            .collect();
        let mut found: BTreeMap<RecordKey, (RecordMeta, u32)> = BTreeMap::new();
        let mut last: BTreeMap<KeyspaceId, Seq> = BTreeMap::new();
        recovery
            .for_each(|keyspace, seq, meta, payload| {
                let before = last.insert(keyspace, seq);
                assert!(before.is_none_or(|before| before < seq), "order in {keyspace}");
                found.insert((keyspace, seq), (RecordMeta::new(meta), payload));
            })
            .unwrap();
        let mut last_put = watermarks;
        // Releases and metadata updates must take effect regardless of blocked bulk puts.
        let durable = watermarks.reserved_durable;
        for (key, (meta, length)) in &found {
            let record = self.records.get(key).unwrap_or_else(|| panic!("{key:?} was never put"));
            assert!(
                record.released.is_none_or(|released| released > durable),
                "{key:?} reappeared after a durable release"
            );
            assert_eq!(*length as usize, record.payload.len(), "{key:?}");
            let mut out = Vec::new();
            journal.read(key.0, &[key.1], &mut out);
            assert_eq!(out[0].as_ref().unwrap(), &record.payload, "{key:?}");
            let since = record.metas.iter().rposition(|&(lsn, _)| lsn <= durable).unwrap_or(0);
            let allowed = &record.metas[since..];
            assert!(allowed.iter().any(|(_, other)| other == meta), "{key:?} has stale metadata");
            let last_put = last_put.class(record.class);
            *last_put = record.put_lsn.max(*last_put);
            assert!(recovered[&key.0] >= key.1);
        }
        for (key, record) in &self.records {
            if record.put_lsn <= *last_put.class(record.class) && record.released.is_none() {
                assert!(
                    found.contains_key(key),
                    "{key:?} is lost: {:?} {}",
                    record.class,
                    record.put_lsn
                );
            }
        }
        self.records = found
            .into_iter()
            .map(|(key, (meta, _))| {
                let Record { payload, class, .. } = self.records[&key].clone();
                (key, Record { put_lsn: 0, class, payload, metas: vec![(0, meta)], released: None })
            })
            .collect();
    }
}

fn encode_message(message: &Message) -> Bytes {
    let mut bytes = Vec::new();
    message.encode_into(&mut bytes);
    bytes.into()
}

/// A simulated disk, a workload generator and the expected journal contents.
struct Simulation {
    disk: SimDisk,
    /// The disk only has space for a few segments.
    is_small: bool,
    rng: SimRng,
    oracle: Oracle,
    next_seq: BTreeMap<u64, u64>,
    next_keyspace: u64,
    shared: Option<Arc<SharedMessage>>,
    now: Duration,
    torn: u64,
    resumed: u64,
    blocked_reserved: u64,
    reserved_ahead: bool,
}

impl Simulation {
    fn new(seed: u64, segments: Option<u64>) -> Self {
        let next_seq = (1..5).map(|keyspace| (keyspace, 1)).collect();
        let disk = SimDisk::new(seed);
        if let Some(segments) = segments {
            // One more for the log reserve.
            disk.set_capacity(INITIAL_BYTES + (segments + 1) * (64 << 10));
        }
        Self {
            disk,
            is_small: segments.is_some(),
            rng: SimRng(seed ^ 0x5eed),
            oracle: Oracle::default(),
            next_seq,
            next_keyspace: 5,
            shared: None,
            now: Duration::ZERO,
            torn: 0,
            resumed: 0,
            blocked_reserved: 0,
            reserved_ahead: false,
        }
    }

    fn options() -> Options {
        Options { segment_bytes: 64 << 10, log_reserve_segments: 1, ..Options::new("/journal") }
    }

    fn random_bytes(&mut self) -> Bytes {
        let length = match self.rng.below(100) {
            0 => self.rng.below(100 << 10),
            1..6 => self.rng.below(40 << 10),
            6..30 => self.rng.below(4 << 10),
            _ => self.rng.below(200),
        };
        let mut bytes = vec![self.rng.next_u64() as u8; length as usize];
        for byte in bytes.iter_mut().take(16) {
            *byte = self.rng.next_u64() as u8;
        }
        bytes.into()
    }

    fn random_meta(&mut self) -> RecordMeta {
        let length = self.rng.below(RecordMeta::MAX_LEN as u64 + 1) as usize;
        RecordMeta::new(&self.rng.next_u64().to_le_bytes().repeat(3)[..length])
    }

    fn put(&mut self, keyspace: u64, payload: Payload) -> Op {
        let seq = self.next_seq.get_mut(&keyspace).unwrap();
        // Leave occasional gaps in the sequence numbers.
        *seq += 1 + if self.rng.one_in(20) { self.rng.below(1000) } else { 0 };
        let seq = *seq;
        let class = if self.rng.one_in(5) {
            PutClass::Reserved
        } else if self.rng.one_in(3) {
            PutClass::Log
        } else {
            PutClass::Bulk
        };
        Op::Put {
            keyspace: KeyspaceId(keyspace),
            seq: Seq(seq),
            class,
            meta: self.random_meta(),
            payload,
        }
    }

    fn random_keyspace(&mut self) -> u64 {
        let keyspaces: Vec<_> = self.next_seq.keys().copied().collect();
        keyspaces[self.rng.below(keyspaces.len() as u64) as usize]
    }

    fn random_ops(&mut self) -> Vec<Op> {
        let mut ops = Vec::new();
        let live = self.oracle.live_keys();
        // Long phases of growing and of shrinking.
        let shrinks = live.len() > 300 || self.now.as_millis() / 1000 % 2 == 1;
        for _ in 0..self.rng.below(12) {
            let keyspace = self.random_keyspace();
            let pick = |rng: &mut SimRng| live[rng.below(live.len() as u64) as usize];
            match self.rng.below(if shrinks { 300 } else { 100 }) {
                0..45 => {
                    let payload = Payload::Bytes(self.random_bytes());
                    ops.push(self.put(keyspace, payload));
                }
                45..60 => {
                    if self.shared.is_none() || self.rng.one_in(3) {
                        let body = self.random_bytes();
                        let message = Message::from_parts("exchange", "key", &[0, 0], &body);
                        self.shared = Some(Arc::new(SharedMessage::new(message)));
                    }
                    let shared = self.shared.clone().unwrap();
                    let keyspaces: Vec<_> = self.next_seq.keys().copied().collect();
                    for keyspace in keyspaces {
                        if self.rng.one_in(2) {
                            ops.push(self.put(keyspace, Payload::Shared(Arc::clone(&shared))));
                        }
                    }
                }
                60..64 => {
                    let message = Message::from_parts("", "q", &[0, 0], &self.random_bytes());
                    ops.push(self.put(keyspace, Payload::Message(message)));
                }
                64..75 if !live.is_empty() => {
                    let (keyspace, seq) = pick(&mut self.rng);
                    ops.push(Op::UpdateMeta { keyspace, seq, meta: self.random_meta() });
                }
                75..76 if self.rng.one_in(8) && self.next_seq.len() > 2 => {
                    self.next_seq.remove(&keyspace);
                    self.next_seq.insert(self.next_keyspace, 0);
                    self.next_keyspace += 1;
                    ops.push(Op::Drop { keyspace: KeyspaceId(keyspace) });
                }
                76..80 => {
                    let last = Seq(self.next_seq[&keyspace].saturating_sub(self.rng.below(300)));
                    let first = Seq(last.0.saturating_sub(self.rng.below(100)));
                    ops.push(Op::Release { keyspace: KeyspaceId(keyspace), first, last });
                }
                _ if !live.is_empty() => {
                    // Keep the first few records live for a long time.
                    let pos = self.rng.below(live.len() as u64) as usize;
                    if pos > 3 || self.rng.one_in(50) {
                        let (keyspace, seq) = live[pos];
                        ops.push(Op::Release { keyspace, first: seq, last: seq });
                    }
                }
                _ => {}
            }
        }
        ops
    }

    /// Opens the journal, sometimes crashing during recovery, and checks its contents.
    fn open(&mut self, watermarks: Watermarks) -> InlineJournal {
        loop {
            if self.rng.one_in(4) {
                let step = self.disk.steps() + self.rng.below(12);
                self.disk.fail_at(step, Fault::Offline);
            }
            let disk = Arc::new(self.disk.clone());
            match InlineJournal::open(Self::options(), disk) {
                Ok((journal, recovery)) => {
                    self.disk.clear_faults();
                    self.torn += u64::from(recovery.report().torn.is_some());
                    self.resumed += u64::from(recovery.resumed.is_some());
                    for recovered in recovery.keyspaces() {
                        // Sequence numbers that left no trace on disk may be reused.
                        if let Some(next_seq) = self.next_seq.get_mut(&recovered.keyspace.0) {
                            *next_seq = recovered.highest_seq.0;
                        }
                    }
                    self.oracle.check(watermarks, recovery, &journal);
                    return journal;
                }
                Err(error) => {
                    assert!(error.to_string().contains("offline"), "{error}");
                    self.crash_or_kill();
                }
            }
        }
    }

    fn crash_or_kill(&mut self) {
        if self.rng.one_in(3) {
            self.disk.kill();
        } else {
            self.disk.crash();
        }
    }

    /// Submits random batches. If the disk fails, returns the watermarks at that time as the error.
    fn run_workload(
        &mut self,
        journal: &mut InlineJournal,
        batches: u64,
    ) -> Result<(), Watermarks> {
        for _ in 0..batches {
            let ops = self.random_ops();
            let first = journal.submitted().0;
            for (lsn, op) in (first + 1..).zip(&ops) {
                self.oracle.apply(lsn, op);
            }
            journal.submit(ops);
            if self.rng.one_in(3) {
                continue;
            }
            self.now += Duration::from_millis(self.rng.below(12));
            let force_sync = self.rng.one_in(16);
            journal.step(self.now, force_sync).map_err(|_| Watermarks::from_journal(journal))?;
            self.blocked_reserved = self.blocked_reserved.max(journal.stats().blocked_reserved_ops);
            self.reserved_ahead |= journal.reserved_durable() > journal.durable();
            for _ in 0..self.rng.below(4) {
                journal.run_job();
            }
        }
        Ok(())
    }
}

/// Event counts, used to check that the runs exercise every code path.
#[derive(Debug, Default, Clone, Copy)]
struct Coverage {
    relocated: u64,
    tombstone_rewrites: u64,
    recycled: u64,
    blocked_bulk: u64,
    blocked_reserved: u64,
    /// Boots in which the reserved watermark overtook the durable watermark.
    reserved_ahead: u64,
    torn: u64,
    resumed: u64,
    crashes: u64,
    closed: u64,
}

/// Runs one seed: several boots on the same disk.
fn run(seed: u64, segments: Option<u64>, boots: u64) -> Coverage {
    let mut sim = Simulation::new(seed, segments);
    let mut watermarks = Watermarks::default();
    let mut coverage = Coverage::default();
    for _ in 0..boots {
        let mut journal = sim.open(watermarks);
        let batches = if sim.rng.one_in(4) {
            100
        } else {
            let step = sim.disk.steps() + sim.rng.below(1200);
            let fault = if sim.rng.one_in(2) { Fault::FailedSync } else { Fault::Offline };
            sim.disk.fail_at(step, fault);
            600
        };
        let outcome = sim.run_workload(&mut journal, batches);
        let stats = journal.stats();
        coverage.relocated += stats.relocated_records;
        coverage.tombstone_rewrites += stats.tombstone_rewrites;
        coverage.recycled += stats.recycled_segments;
        coverage.blocked_bulk += stats.blocked_puts;
        coverage.blocked_reserved += std::mem::take(&mut sim.blocked_reserved);
        coverage.reserved_ahead += u64::from(std::mem::take(&mut sim.reserved_ahead));
        if let Err(before) = outcome {
            watermarks = before;
            coverage.crashes += 1;
        } else {
            sim.disk.clear_faults();
            watermarks = Watermarks::from_journal(&journal);
            if sim.rng.one_in(2) {
                coverage.closed += 1;
                let submitted = journal.submitted().0;
                match journal.close(sim.now) {
                    Ok(()) => {
                        watermarks = Watermarks {
                            durable: submitted,
                            log_durable: submitted,
                            reserved_durable: submitted,
                        }
                    }
                    Err(error) => assert!(sim.is_small, "{error}"),
                }
            }
        }
        sim.crash_or_kill();
    }
    drop(sim.open(watermarks));
    coverage.torn = sim.torn;
    coverage.resumed = sim.resumed;
    coverage
}

#[test]
fn durable_records_survive_random_crashes() {
    run_all(200, |seed| (seed % 4 == 3).then_some(10));
}

/// The disk is only slightly larger than the reserve and its replacement segments.
#[test]
fn durable_records_survive_crashes_on_small_disk() {
    run_all(100, |seed| Some(6 + seed % 4));
}

fn run_all(seeds: u64, segments: impl Fn(u64) -> Option<u64> + std::panic::RefUnwindSafe) {
    let seeds = std::env::var("SEEDS").map_or(seeds, |seeds| seeds.parse().unwrap());
    let boots = std::env::var("BOOTS").map_or(4, |boots| boots.parse().unwrap());
    let first = std::env::var("SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut total = Coverage::default();
    for seed in first..first + seeds {
        let result = std::panic::catch_unwind(|| run(seed, segments(seed), boots));
        let Ok(coverage) = result else { panic!("failed with SEED={seed} SEEDS=1") };
        total.relocated += coverage.relocated;
        total.tombstone_rewrites += coverage.tombstone_rewrites;
        total.recycled += coverage.recycled;
        total.blocked_bulk += coverage.blocked_bulk;
        total.blocked_reserved += coverage.blocked_reserved;
        total.reserved_ahead += coverage.reserved_ahead;
        total.torn += coverage.torn;
        total.resumed += coverage.resumed;
        total.crashes += coverage.crashes;
        total.closed += coverage.closed;
    }
    if seeds >= 100 {
        let common_paths = [
            total.relocated,
            total.tombstone_rewrites,
            total.recycled,
            total.blocked_bulk,
            total.torn,
            total.closed,
        ];
        let full_disk_paths = [total.resumed, total.blocked_reserved, total.reserved_ahead];
        assert!(
            common_paths.into_iter().chain(full_disk_paths).all(|count| count > 0),
            "{total:?}"
        );
        eprintln!("{total:?}");
    }
}

/// If a crash loses the header of a new segment but not its first records, the next boot reuses the
/// generation. The stale records must not become valid.
#[test]
fn stale_records_are_ignored_after_header_loss() {
    for seed in 0..400 {
        let disk = SimDisk::new(seed);
        let open = || InlineJournal::open(Simulation::options(), Arc::new(disk.clone())).unwrap();
        let put = |keyspace, seq| {
            let payload = Payload::Bytes(Bytes::from_static(&[7; 100]));
            let (keyspace, seq) = (KeyspaceId(keyspace), Seq(seq));
            Op::Put { keyspace, seq, class: PutClass::Bulk, meta: RecordMeta::default(), payload }
        };
        let found = |recovery: Recovery| {
            let mut keys = Vec::new();
            recovery.for_each(|keyspace, seq, _, _| keys.push((keyspace.0, seq.0))).unwrap();
            keys
        };
        let mut journal = open().0;
        let now = journal.run_until_idle(Duration::ZERO, 20).unwrap();
        journal.submit((1..=50).map(|seq| put(1, seq)).collect());
        disk.fail_at(disk.steps() + seed % 5, Fault::Offline);
        let _failed = journal.run_until_idle(now, 20).is_err();
        drop(journal);
        disk.crash();
        let (mut journal, recovery) = open();
        let mut expected = found(recovery);
        expected.push((2, 1));
        journal.submit(vec![put(2, 1)]);
        journal.run_until_idle(now, 20).unwrap();
        drop(journal);
        disk.kill();
        assert_eq!(found(open().1), expected, "seed {seed}");
    }
}

/// A recovery that is killed while it seals a torn segment may leave the trailer unsynced. If a
/// power loss removed it after the next segment was started, the torn tail would look like damage.
#[test]
fn torn_tail_stays_discarded_after_killed_recovery() {
    for seed in 0..400 {
        let disk = SimDisk::new(seed);
        let open = || InlineJournal::open(Simulation::options(), Arc::new(disk.clone()));
        let put = |seq| {
            let payload = Payload::Bytes(Bytes::from_static(&[7; 100]));
            let (keyspace, seq) = (KeyspaceId(1), Seq(seq));
            Op::Put { keyspace, seq, class: PutClass::Bulk, meta: RecordMeta::default(), payload }
        };
        let mut journal = open().unwrap().0;
        journal.submit(vec![put(1)]);
        let now = journal.run_until_idle(Duration::ZERO, 50).unwrap();
        journal.submit((2..=50).map(put).collect());
        disk.fail_at(disk.steps() + 1, Fault::Offline);
        journal.run_until_idle(now, 50).unwrap_err();
        drop(journal);
        disk.crash();

        disk.fail_at(disk.steps() + seed % 10, Fault::Offline);
        drop(open());
        disk.kill();
        disk.clear_faults();

        let mut journal = open().unwrap().0;
        journal.submit(vec![put(51)]);
        journal.run_until_idle(now, 50).unwrap();
        drop(journal);
        disk.crash();
        let (_, recovery) = open().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert!(recovery.report().quarantined.is_empty(), "seed {seed}: {:?}", recovery.report());
    }
}
