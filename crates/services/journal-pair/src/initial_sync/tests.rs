use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const KEYSPACES: u64 = 3;

/// An in-memory journal that panics on out-of-order puts.
#[derive(Debug, Default, Clone, PartialEq)]
struct JournalModel {
    records: BTreeMap<(KeyspaceId, Seq), (Vec<u8>, Vec<u8>)>,
    highest: BTreeMap<KeyspaceId, Seq>,
}

impl JournalModel {
    fn apply(&mut self, op: &Op) {
        match op {
            Op::Put { keyspace, seq, meta, payload: Payload::Bytes(bytes), .. } => {
                let highest = self.highest.entry(*keyspace).or_insert(Seq(0));
                assert!(*seq > *highest, "{seq} after {highest}");
                *highest = *seq;
                let record = (meta.as_slice().to_vec(), bytes.to_vec());
                self.records.insert((*keyspace, *seq), record);
            }
            Op::Put { .. } => panic!("the model supports only byte payloads"),
            Op::UpdateMeta { keyspace, seq, meta: bytes } => {
                if let Some((meta, _)) = self.records.get_mut(&(*keyspace, *seq)) {
                    *meta = bytes.as_slice().to_vec();
                }
            }
            Op::Release { keyspace, first, last } => {
                self.records.retain(|(keyspace_id, seq), _| {
                    keyspace_id != keyspace || seq < first || seq > last
                });
            }
            Op::Drop { keyspace } => {
                self.records.retain(|(id, _), _| id != keyspace);
            }
        }
    }

    fn scan(&self, keyspace: KeyspaceId, from: Seq, limit: usize) -> MessageScan {
        let all = self.records.range((keyspace, from)..=(keyspace, Seq(u64::MAX)));
        let records: Vec<(Seq, RecordMeta)> =
            all.take(limit).map(|((_, seq), (meta, _))| (*seq, RecordMeta::new(meta))).collect();
        let highest = self.highest.get(&keyspace).copied().unwrap_or(Seq(0));
        let is_last = records.len() < limit;
        let last_scanned = match records.last() {
            Some((last, _)) if !is_last => *last,
            _ => highest.max(Seq(from.0 - 1)),
        };
        let last_assigned = if is_last { last_scanned } else { last_scanned.next() };
        MessageScan { records, last_scanned, last_assigned, retained: Vec::new() }
    }
}

#[derive(Debug, Clone)]
enum Step {
    Put(u64),
    UpdateMeta(u64, u64),
    Release(u64, u64, u64),
    Drop(u64),
    Scan,
    /// Reads at most this many of the scanned records.
    Read(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let keyspace = || 0..KEYSPACES;
    prop_oneof![
        4 => keyspace().prop_map(Step::Put),
        2 => (keyspace(), 1..20_u64).prop_map(|(keyspace, seq)| Step::UpdateMeta(keyspace, seq)),
        2 => (keyspace(), 1..20_u64, 0..4_u64).prop_map(|(keyspace, first, span)| Step::Release(keyspace, first, first + span)),
        1 => keyspace().prop_map(Step::Drop),
        3 => Just(Step::Scan),
        3 => (1..4_usize).prop_map(Step::Read),
    ]
}

struct Fixture {
    active: JournalModel,
    backup: JournalModel,
    initial_sync: Option<InitialSync>,
    /// Records that were scanned but not yet read.
    pending: Option<(KeyspaceId, Vec<Seq>)>,
    dropped: Vec<KeyspaceId>,
    count: u64,
}

impl Fixture {
    fn submit(&mut self, op: Op) {
        self.active.apply(&op);
        if let Some(initial_sync) = &mut self.initial_sync {
            for op in initial_sync.filter_live(vec![op]) {
                self.backup.apply(&op);
            }
        }
    }

    fn scan(&mut self) -> bool {
        let Some(initial_sync) = &mut self.initial_sync else { return false };
        if self.pending.is_some() {
            return false;
        }
        let Some((keyspace, from)) = initial_sync.next_scan() else { return false };
        let scan = self.active.scan(keyspace, from, 3);
        let to_read = initial_sync.on_scanned(keyspace, scan);
        self.pending = Some((keyspace, to_read.into_iter().map(|(seq, _)| seq).collect()));
        true
    }

    fn read(&mut self, limit: usize) {
        let Some(initial_sync) = &mut self.initial_sync else { return };
        let Some((keyspace, seqs)) = self.pending.take() else { return };
        let up_to = seqs.get(limit.max(1) - 1).copied();
        let payloads = seqs.into_iter().take(limit).filter_map(|seq| {
            let (_, payload) = self.active.records.get(&(keyspace, seq))?;
            Some((seq, Bytes::copy_from_slice(payload)))
        });
        for op in initial_sync.on_read(payloads.collect(), up_to) {
            self.backup.apply(&op);
        }
    }

    fn apply(&mut self, step: &Step) {
        self.count += 1;
        let meta = RecordMeta::new(&self.count.to_le_bytes());
        match *step {
            Step::Put(number) => {
                let keyspace = KeyspaceId(number);
                if self.dropped.contains(&keyspace) {
                    return;
                }
                let seq = self.active.highest.get(&keyspace).copied().unwrap_or(Seq(0)).next();
                let payload = Payload::Bytes(Bytes::copy_from_slice(&self.count.to_be_bytes()));
                self.submit(Op::Put { keyspace, seq, class: PutClass::Bulk, meta, payload });
            }
            Step::UpdateMeta(keyspace, seq) => {
                self.submit(Op::UpdateMeta { keyspace: KeyspaceId(keyspace), seq: Seq(seq), meta });
            }
            Step::Release(keyspace, first, last) => {
                let keyspace = KeyspaceId(keyspace);
                self.submit(Op::Release { keyspace, first: Seq(first), last: Seq(last) });
            }
            Step::Drop(keyspace) => {
                self.dropped.push(KeyspaceId(keyspace));
                self.submit(Op::Drop { keyspace: KeyspaceId(keyspace) });
            }
            Step::Scan => drop(self.scan()),
            Step::Read(limit) => self.read(limit),
        }
    }
}

const QUEUE: KeyspaceId = KeyspaceId(1);

/// Returns a sync that is reading its last chunk, which has the transient messages 1 and 2.
fn reading_transient_messages() -> InitialSync {
    let mut initial_sync = InitialSync::new([QUEUE]);
    let records = vec![(Seq(1), RecordMeta::default()), (Seq(2), RecordMeta::default())];
    let scan =
        MessageScan { records, last_scanned: Seq(2), last_assigned: Seq(2), retained: Vec::new() };
    initial_sync.on_scanned(QUEUE, scan);
    initial_sync
}

/// The put with which a drained node stores the transient message 2.
fn late_put() -> Vec<Op> {
    vec![put_op(QUEUE, Seq(2), RecordMeta::default(), Bytes::from_static(b"body"))]
}

/// Returns the payloads that a backup has after `ops`. Panics if a number is put twice.
fn stored_after(ops: &[Op]) -> Vec<Vec<u8>> {
    let mut backup = JournalModel::default();
    for op in ops {
        backup.apply(op);
    }
    backup.records.into_values().map(|(_, payload)| payload).collect()
}

#[test]
fn no_placeholder_takes_the_number_of_a_transient_message() {
    let mut during = reading_transient_messages();
    let ops = [during.filter_live(late_put()), during.on_read(Vec::new(), None)];
    assert_eq!(stored_after(&ops.concat()), [b"body"]);

    let mut after = reading_transient_messages();
    let ops = [after.on_read(Vec::new(), None), after.filter_live(late_put())];
    assert_eq!(stored_after(&ops.concat()), [b"body"]);
}

#[test]
fn release_follows_a_late_put() {
    let release = || vec![Op::Release { keyspace: QUEUE, first: Seq(2), last: Seq(2) }];
    let mut whole = reading_transient_messages();
    let ops = [
        whole.filter_live(late_put()),
        whole.filter_live(release()),
        whole.on_read(Vec::new(), None),
    ];
    assert!(stored_after(&ops.concat()).is_empty());

    // The chunk ends before the message, so the scan returns to an earlier number.
    let mut partial = reading_transient_messages();
    let ops = [
        partial.filter_live(late_put()),
        partial.on_read(Vec::new(), Some(Seq(1))),
        partial.filter_live(release()),
    ];
    assert!(stored_after(&ops.concat()).is_empty());
}

proptest! {
    /// Under any concurrent operations, the copies end up equal, the backup receives sequence
    /// numbers in order, and it learns the highest number assigned.
    #[test]
    fn copies_converge(
        before in proptest::collection::vec(step(), 0..60),
        during in proptest::collection::vec(step(), 0..80),
        after in proptest::collection::vec(step(), 0..20),
    ) {
        let mut fixture = Fixture {
            active: JournalModel::default(),
            backup: JournalModel::default(),
            initial_sync: None,
            pending: None,
            dropped: Vec::new(),
            count: 0,
        };
        for step in &before {
 fixture.apply(step);
}
        let keyspaces = (0..KEYSPACES).map(KeyspaceId).filter(|keyspace| !fixture.dropped.contains(keyspace));
        fixture.initial_sync = Some(InitialSync::new(keyspaces));
        for step in &during {
 fixture.apply(step);
}
        loop {
            fixture.read(usize::MAX);
            if !fixture.scan() {
                break;
            }
        }
        for step in &after {
 fixture.apply(step);
}
        prop_assert_eq!(&fixture.active.records, &fixture.backup.records);
        for (keyspace, highest) in &fixture.active.highest {
            if !fixture.dropped.contains(keyspace) {
                prop_assert_eq!(Some(highest), fixture.backup.highest.get(keyspace));
            }
        }
    }
}
