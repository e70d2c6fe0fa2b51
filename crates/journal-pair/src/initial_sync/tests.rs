use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const STREAMS: u64 = 3;

/// An in-memory journal that panics on out-of-order puts.
#[derive(Debug, Default, Clone, PartialEq)]
struct JournalModel {
    records: BTreeMap<(StreamId, Seq), (Vec<u8>, Vec<u8>)>,
    highest: BTreeMap<StreamId, Seq>,
}

impl JournalModel {
    fn apply(&mut self, op: &Op) {
        match op {
            Op::Put { stream, seq, meta, payload: Payload::Bytes(bytes), .. } => {
                let highest = self.highest.entry(*stream).or_insert(Seq(0));
                assert!(*seq > *highest, "{seq} after {highest}");
                *highest = *seq;
                let record = (meta.as_slice().to_vec(), bytes.to_vec());
                self.records.insert((*stream, *seq), record);
            }
            Op::Put { .. } => panic!("the model supports only byte payloads"),
            Op::UpdateMeta { stream, seq, meta: bytes } => {
                if let Some((meta, _)) = self.records.get_mut(&(*stream, *seq)) {
                    *meta = bytes.as_slice().to_vec();
                }
            }
            Op::Release { stream, first, last } => {
                self.records
                    .retain(|(stream_id, seq), _| stream_id != stream || seq < first || seq > last);
            }
            Op::Drop { stream } => self.records.retain(|(stream_id, _), _| stream_id != stream),
        }
    }

    fn scan(&self, stream: StreamId, from: Seq, limit: usize) -> MessageScan {
        let all = self.records.range((stream, from)..=(stream, Seq(u64::MAX)));
        let records: Vec<(Seq, RecordMeta)> =
            all.take(limit).map(|((_, seq), (meta, _))| (*seq, RecordMeta::new(meta))).collect();
        let highest = self.highest.get(&stream).copied().unwrap_or(Seq(0));
        let is_last = records.len() < limit;
        let last_scanned = match records.last() {
            Some((last, _)) if !is_last => *last,
            _ => highest.max(Seq(from.0 - 1)),
        };
        MessageScan { records, last_scanned, is_last }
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
    let stream = || 0..STREAMS;
    prop_oneof![
        4 => stream().prop_map(Step::Put),
        2 => (stream(), 1..20_u64).prop_map(|(stream, seq)| Step::UpdateMeta(stream, seq)),
        2 => (stream(), 1..20_u64, 0..4_u64).prop_map(|(stream, first, span)| Step::Release(stream, first, first + span)),
        1 => stream().prop_map(Step::Drop),
        3 => Just(Step::Scan),
        3 => (1..4_usize).prop_map(Step::Read),
    ]
}

struct Fixture {
    active: JournalModel,
    backup: JournalModel,
    initial_sync: Option<InitialSync>,
    /// Records that were scanned but not yet read.
    pending: Option<(StreamId, Vec<Seq>)>,
    dropped: Vec<StreamId>,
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
        let Some((stream, from)) = initial_sync.next_scan() else { return false };
        let scan = self.active.scan(stream, from, 3);
        let to_read = initial_sync.on_scanned(stream, scan);
        self.pending = Some((stream, to_read.into_iter().map(|(seq, _)| seq).collect()));
        true
    }

    fn read(&mut self, limit: usize) {
        let Some(initial_sync) = &mut self.initial_sync else { return };
        let Some((stream, seqs)) = self.pending.take() else { return };
        let up_to = seqs.get(limit.max(1) - 1).copied();
        let payloads = seqs.into_iter().take(limit).filter_map(|seq| {
            let (_, payload) = self.active.records.get(&(stream, seq))?;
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
                let stream = StreamId(number);
                if self.dropped.contains(&stream) {
                    return;
                }
                let seq = self.active.highest.get(&stream).copied().unwrap_or(Seq(0)).next();
                let payload = Payload::Bytes(Bytes::copy_from_slice(&self.count.to_be_bytes()));
                self.submit(Op::Put { stream, seq, class: PutClass::Bulk, meta, payload });
            }
            Step::UpdateMeta(stream, seq) => {
                self.submit(Op::UpdateMeta { stream: StreamId(stream), seq: Seq(seq), meta });
            }
            Step::Release(stream, first, last) => {
                let stream = StreamId(stream);
                self.submit(Op::Release { stream, first: Seq(first), last: Seq(last) });
            }
            Step::Drop(stream) => {
                self.dropped.push(StreamId(stream));
                self.submit(Op::Drop { stream: StreamId(stream) });
            }
            Step::Scan => drop(self.scan()),
            Step::Read(limit) => self.read(limit),
        }
    }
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
        let streams = (0..STREAMS).map(StreamId).filter(|stream| !fixture.dropped.contains(stream));
        fixture.initial_sync = Some(InitialSync::new(streams));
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
        for (stream, highest) in &fixture.active.highest {
            if !fixture.dropped.contains(stream) {
                prop_assert_eq!(Some(highest), fixture.backup.highest.get(stream));
            }
        }
    }
}
