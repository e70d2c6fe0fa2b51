use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const TERM: u64 = 2;

fn span(index: u64, first: u64, count: u32) -> EntrySpan {
    EntrySpan { index, term: TERM, first: Seq(first), count }
}

#[test]
fn record_is_freed_after_purge_and_release() {
    let mut body_index = BodyIndex::default();
    body_index.add_entry(span(1, 1, 2), Seq(10));
    body_index.add_entry(span(2, 3, 0), Seq(11));
    body_index.release(&[(Seq(1), Seq(1))]);
    assert_eq!(body_index.take_free(), []);
    body_index.on_purged(2);
    assert_eq!(body_index.take_free(), [Seq(11)], "record 10 still has a live message");
    assert_eq!(body_index.compaction_candidate(Seq(0)), Some((Seq(1), 2)));
    body_index.on_compacted(Seq(1), [(Seq(2), Seq(12))], |_| true);
    assert_eq!(body_index.locate(Seq(2)), Some(BodyLocation { position: Seq(12), ordinal: None }));
    body_index.release(&[(Seq(2), Seq(2))]);
    assert_eq!(body_index.take_free(), [Seq(10), Seq(12)]);
}

#[test]
fn unreadable_container_does_not_block_compaction() {
    let mut body_index = BodyIndex::default();
    for (index, first) in [(1, 1), (2, 3)] {
        body_index.add_entry(span(index, first, 2), Seq(10 + index));
        body_index.release(&[(Seq(first), Seq(first))]);
    }
    body_index.on_purged(2);
    assert_eq!(body_index.compaction_candidate(Seq(0)), Some((Seq(1), 2)));
    body_index.mark_unreadable(Seq(1));
    assert_eq!(body_index.compaction_candidate(Seq(0)), Some((Seq(3), 2)));
    body_index.release(&[(Seq(2), Seq(2))]);
    assert_eq!(body_index.take_free(), [Seq(11)], "an unreadable record is freed once it is empty");
}

#[test]
fn container_is_freed_once_it_is_purged_and_all_its_messages_are_restored() {
    for is_purged_first in [true, false] {
        let mut body_index = BodyIndex::default();
        body_index.add_entry(span(1, 1, 2), Seq(10));
        if is_purged_first {
            body_index.on_purged(1);
        }
        body_index.add_standalone_records([(Seq(1), Seq(11))], |_| true);
        assert_eq!(body_index.take_free(), []);
        body_index.add_standalone_records([(Seq(2), Seq(12))], |_| true);
        body_index.on_purged(1);
        assert_eq!(body_index.take_free(), [Seq(10)]);
    }
}

#[test]
fn snapshot_that_omits_the_entry_of_a_live_message_is_rejected() {
    let mut body_index = BodyIndex::default();
    body_index.add_entry(span(1, 1, 1), Seq(10));
    body_index.on_purged(1);
    assert!(
        body_index
            .install(
                &EntrySpans::default(),
                &BodyRecords::default(),
                std::iter::once(Seq(1)..=Seq(1)),
                |_| true
            )
            .is_err()
    );
    assert_eq!(body_index.take_free(), []);
    assert!(body_index.locate(Seq(1)).is_some());
}

/// A committed entry, with the messages that are live after it.
struct Committed {
    span: EntrySpan,
    released: Vec<Range<u64>>,
    live: BTreeSet<u64>,
}

/// A body index with models of its journal and Raft log. Log indexes are offsets in the history.
#[derive(Default)]
struct Member {
    index: BodyIndex,
    /// Each record with the messages in it.
    journal: BTreeMap<Seq, (BodyRecord, Range<u64>)>,
    last_position: u64,
    applied: usize,
    purged: usize,
    snapshot: (usize, EntrySpans),
    compaction: Option<(Seq, Vec<(Seq, Seq)>)>,
}

impl Member {
    fn store(&mut self, record: impl Fn(Seq) -> BodyRecord, messages: Range<u64>) -> Seq {
        self.last_position += 1;
        let position = Seq(self.last_position);
        self.journal.insert(position, (record(position), messages));
        position
    }

    fn apply_next(&mut self, history: &[Committed]) {
        let Some(Committed { span, released, .. }) = history.get(self.applied + 1) else { return };
        let record = |position| BodyRecord::Entry { index: span.index, term: TERM, position };
        let stored = self.journal.keys().copied().find(|at| self.journal[at].0 == record(*at));
        let position = stored.unwrap_or_else(|| self.store(record, span.first.0..span.end()));
        self.index.add_entry(*span, position);
        for range in released {
            self.index.release(&[(Seq(range.start), Seq(range.end - 1))]);
        }
        self.applied += 1;
    }

    fn take_snapshot(&mut self) {
        self.snapshot = (self.applied, self.index.containers().spans().collect());
    }

    fn purge(&mut self) {
        self.purged = self.snapshot.0;
        self.index.on_purged(self.purged as u64);
    }

    /// Starts a compaction, or finishes the one that is running.
    fn advance_compaction(&mut self, history: &[Committed]) {
        let live = &history[self.applied].live;
        if let Some((first, relocated)) = self.compaction.take() {
            self.index.on_compacted(first, relocated, |seq| live.contains(&seq.0));
        } else if let Some((first, count)) = self.index.compaction_candidate(Seq(0)) {
            let relocate = |&seq: &u64| {
                let key = encode_body_key(Seq(seq), false);
                (
                    Seq(seq),
                    self.store(|position| BodyRecord::Standalone { key, position }, seq..seq + 1),
                )
            };
            let relocated = live.range(first.0..first.0 + u64::from(count)).map(relocate).collect();
            self.compaction = Some((first, relocated));
        }
    }

    /// Installs the snapshot with the entries after `purged` and the bodies after `last_owned`.
    fn install(&mut self, history: &[Committed], purged: usize, last_owned: u64) {
        self.applied = self.snapshot.0;
        let records =
            self.journal.values().map(|(record, _)| *record).filter(|record| match *record {
                BodyRecord::Entry { index, .. } => {
                    index > purged as u64 && index <= self.applied as u64
                }
                BodyRecord::Standalone { position, .. } => position.0 > last_owned,
            });
        let live = &history[self.applied].live;
        let seqs = live.iter().copied().map(Seq);
        self.index
            .install(&self.snapshot.1, &records.collect(), seqs.map(|seq| seq..=seq), |seq| {
                live.contains(&seq.0)
            })
            .unwrap();
        self.index.on_purged(self.purged as u64);
    }

    /// Loses the index, including the releases that have not reached the journal.
    fn restart(&mut self, history: &[Committed]) {
        (self.index, self.compaction) = (BodyIndex::default(), None);
        self.install(history, 0, 0);
    }

    /// Receives a snapshot, and crashes after `steps` steps unless the transfer has fewer.
    fn receive(&mut self, history: &[Committed], sender: &Self, steps: u8) {
        let mut missed = self.applied as u64 + 1..sender.snapshot.0 as u64 + 1;
        let is_next = |(record, _): &(BodyRecord, _)| matches!(record, BodyRecord::Entry { index, .. } if *index == missed.start);
        if steps > 0 && !self.journal.values().any(is_next) {
            // A deposed leader has left an uncommitted entry.
            self.store(
                |position| BodyRecord::Entry { index: missed.start, term: 1, position },
                0..0,
            );
        }
        let last_owned = self.last_position;
        let mut next_seq = history[self.applied].span.end();
        while let Some(EntryBodies { index, records }) = sender.index.export(missed.clone()) {
            for (key, position) in records {
                let messages = sender.journal[&position].1.clone();
                assert!(messages.start >= next_seq, "only missed messages are sent, each once");
                next_seq = messages.end;
                self.store(|position| BodyRecord::Standalone { key, position }, messages);
            }
            missed.start = index + 1;
        }
        for step in 0..3 {
            match step {
                _ if step == steps => return self.restart(history),
                0 => self.snapshot.clone_from(&sender.snapshot),
                1 => self.install(history, self.purged, last_owned),
                _ => self.purge(),
            }
        }
    }

    fn release_free(&mut self) {
        for position in self.index.take_free() {
            let (record, _) = self.journal.remove(&position).expect("a record is freed only once");
            assert!(
                !matches!(record, BodyRecord::Entry { index, .. } if index > self.purged as u64)
            );
        }
    }

    /// Checks the body of every message. Only messages released by entry `committed` may lack one.
    fn check(&self, history: &[Committed], committed: usize) {
        let live = &history[self.applied].live;
        assert_eq!(self.index.live_messages(), live.len() as u64);
        for &seq in live {
            if let Some(BodyLocation { position, ordinal }) = self.index.locate(Seq(seq)) {
                let mut messages = self.journal[&position].1.clone();
                assert_eq!(messages.nth(ordinal.unwrap_or(0) as usize), Some(seq));
            } else {
                assert!(!history[committed].live.contains(&seq), "message {seq} has no body");
            }
        }
    }
}

/// Builds a log from message counts and masks of the messages to release. The queue ends empty.
fn build_history(entries: Vec<(u32, u64)>) -> Vec<Committed> {
    let mut history = Vec::new();
    let (mut live, mut next) = (BTreeSet::new(), 1);
    for (index, (count, mask)) in
        (0..).zip([(0, 0)].into_iter().chain(entries).chain([(0, u64::MAX)]))
    {
        let span = span(index, next, count);
        live.extend(next..span.end());
        next = span.end();
        let seqs: Vec<u64> =
            live.extract_if(.., |seq| (mask >> (*seq % 32 * 2)) & 3 == 3).collect();
        let runs = seqs.chunk_by(|seq, next| seq + 1 == *next);
        let released = runs.map(|run| run[0]..run[0] + run.len() as u64).collect();
        history.push(Committed { span, released, live: live.clone() });
    }
    history
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn bodies_survive_transfers_compaction_and_crashes(
        entries in prop::collection::vec((0u32..7, any::<u64>()), 1..30),
        steps in prop::collection::vec((0usize..3, 1usize..3, 0u8..12, 0u8..6), 0..250),
    ) {
        let history = build_history(entries);
        let mut members: [Member; 3] = Default::default();
        members.iter_mut().for_each(Member::take_snapshot);
        let mut committed = 0;
        for (id, distance, action, transfer_steps) in steps {
            let [member, other] = members.get_disjoint_mut([id, (id + distance) % 3]).unwrap();
            match action {
                0..3 => member.apply_next(&history),
                3 | 4 => member.take_snapshot(),
                5 => member.purge(),
                6 | 7 => member.advance_compaction(&history),
                8 => member.restart(&history),
                9 | 10 if other.snapshot.0 > member.applied => {
                    member.receive(&history, other, transfer_steps);
                }
                _ => member.release_free(),
            }
            committed = committed.max(member.applied);
            member.check(&history, committed);
        }
        for member in &mut members {
            while member.applied + 1 < history.len() {
                member.apply_next(&history);
            }
            member.advance_compaction(&history);
            member.take_snapshot();
            member.purge();
            member.release_free();
            prop_assert!(member.journal.is_empty(), "never freed: {:?}", member.journal);
        }
    }
}
