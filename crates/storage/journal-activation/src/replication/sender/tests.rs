//! Tests of the sender, in isolation and together with a receiver.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::file::JournalUid;
use crate::gate::ConfirmGate;
use crate::replication::confirms::ConfirmTracker;
use crate::replication::receiver::{self, Receiver};

const SMALL_LIMITS: Limits = Limits {
    backup_timeout: Millis(3000),
    sync_window: 20,
    sync_done_threshold: 12,
    sync_done_timeout: Millis(500),
    max_backlog: 60,
    backlog_timeout: Millis(1000),
};

fn sequence() -> ActivationSequence {
    ActivationSequence::new(3).unwrap()
}

fn chunk(number: u64) -> (u64, u64, Bytes) {
    (1, number * 10, Bytes::from(vec![b'p'; 10]))
}

fn bytes() -> Bytes {
    Bytes::from_static(b"batch")
}

fn ack(sender: &mut Sender, number: u64) -> Vec<Effect> {
    let mut out = Vec::new();
    sender.on_message(&BackupMessage::Durable(RequestNumber(number)), &mut out);
    out
}

fn new_sender() -> Sender {
    let mut out = Vec::new();
    let sender = Sender::new(SMALL_LIMITS, &mut out);
    assert_eq!(out, [Effect::Send(ActiveMessage::Accepted), Effect::ReadChunk]);
    sender
}

/// Returns a sender that has emitted `SyncSent`.
fn sender_after_sync() -> Sender {
    let mut sender = new_sender();
    let mut out = Vec::new();
    sender.send_chunk(Millis(0), None, &mut out);
    assert_eq!(out, [Effect::SyncSent]);
    sender
}

#[test]
fn window_bounds_initial_sync() {
    let mut sender = new_sender();
    let mut out = Vec::new();
    sender.send_chunk(Millis(0), Some(chunk(0)), &mut out);
    assert_eq!(out.pop(), Some(Effect::ReadChunk));
    sender.send_chunk(Millis(0), Some(chunk(1)), &mut out);
    assert!(!out.contains(&Effect::ReadChunk), "20 bytes are in flight");
    // The window does not apply to batches of new operations.
    out.clear();
    sender.send_batch(Millis(0), 1, bytes(), &mut out);
    assert_eq!(out.len(), 1);
    assert_eq!(ack(&mut sender, 1), [Effect::ReadChunk]);
}

/// Waiting for a small backlog limits the pause in confirms to one round trip.
#[test]
fn sync_done_waits_for_small_backlog() {
    let mut sender = new_sender();
    let mut out = Vec::new();
    sender.send_chunk(Millis(0), Some(chunk(0)), &mut out);
    for position in 1..=3 {
        sender.send_batch(Millis(0), position, bytes(), &mut out);
    }
    out.clear();
    sender.send_chunk(Millis(0), None, &mut out);
    assert_eq!(out, [], "the chunk is unacknowledged");
    assert_eq!(ack(&mut sender, 1), [], "15 bytes of batches are unacknowledged");
    assert_eq!(ack(&mut sender, 2), [Effect::SyncSent]);
    let mut out = Vec::new();
    sender.send_sync_done(Millis(0), sequence(), &mut out);
    let sync_done =
        ActiveMessage::Request(RequestNumber(5), Request::SyncDone { sequence: sequence() });
    assert_eq!(out, [Effect::Send(sync_done)]);
    // Acknowledgements count, retroactively, once the activation sequence is written.
    assert_eq!(ack(&mut sender, 5), []);
    let mut out = Vec::new();
    sender.send_batch(Millis(0), 4, bytes(), &mut out);
    out.clear();
    sender.on_message(&BackupMessage::InSync, &mut out);
    assert_eq!(out, [Effect::InSync, Effect::Acked(3)]);
    assert_eq!(ack(&mut sender, 6), [Effect::Acked(4)]);
}

/// Under steady load the backlog never drops below the threshold.
#[test]
fn sync_done_is_sent_after_timeout() {
    let mut out = Vec::new();
    let mut sender = Sender::new(Limits::DEFAULT, &mut out);
    out.clear();
    sender.send_chunk(Millis(0), Some(chunk(0)), &mut out);
    sender.send_chunk(Millis(0), None, &mut out);
    let batch = Bytes::from(vec![b'b'; 300 << 10]);
    sender.send_batch(Millis(0), 1, batch.clone(), &mut out);
    for now in (10..=3_000).step_by(10) {
        // Each batch is sent before the previous batch is acknowledged.
        let position = now / 10;
        sender.send_batch(Millis(now), position + 1, batch.clone(), &mut out);
        sender.on_message(&BackupMessage::Durable(RequestNumber(position)), &mut out);
        sender.tick(Millis(now), &mut out);
        if out.contains(&Effect::SyncSent) {
            assert!((500..=520).contains(&now), "at {now} ms");
            return;
        }
    }
    panic!("SyncSent was never emitted");
}

/// The timeout does not apply while a chunk is unacknowledged.
#[test]
fn sync_done_waits_for_chunk_acks() {
    let mut sender = new_sender();
    let mut out = Vec::new();
    sender.send_chunk(Millis(0), Some(chunk(0)), &mut out);
    sender.send_chunk(Millis(0), None, &mut out);
    for now in [0, 1_000, 2_900] {
        sender.tick(Millis(now), &mut out);
    }
    assert!(!out.contains(&Effect::SyncSent));
    assert_eq!(ack(&mut sender, 1), [Effect::SyncSent]);
    let mut out = Vec::new();
    sender.tick(Millis(9_000), &mut out);
    assert_eq!(out, [], "SyncSent is emitted once");
}

#[test]
fn read_failure_ends_session() {
    let mut sender = new_sender();
    let mut out = Vec::new();
    sender.on_read_failed(&mut out);
    assert_eq!(out, [Effect::Lost(LossReason::Unreadable)]);
    out.clear();
    sender.send_chunk(Millis(0), None, &mut out);
    assert_eq!(out, []);
}

/// The backlog of another pair may be what has taken the memory.
#[test]
fn lack_of_memory_ends_only_a_lagging_session() {
    let is_lost = |bytes: usize, age: u64| {
        let (mut sender, mut out) = (sender_after_sync(), Vec::new());
        sender.send_batch(Millis(0), 1, vec![0; bytes].into(), &mut out);
        sender.on_memory_exhausted(Millis(age), &mut out);
        out.contains(&Effect::Lost(LossReason::Backlog))
    };
    assert_eq!([is_lost(1, 1000), is_lost(100, 999), is_lost(100, 1000)], [false, false, true]);
}

/// `journal.backup_timeout` applies to the oldest request, and the loss is reported once.
#[test]
fn slow_backup_times_out() {
    let mut sender = sender_after_sync();
    assert_eq!(sender.deadline(), None, "no request is in flight");
    let mut out = Vec::new();
    sender.send_batch(Millis(1000), 1, bytes(), &mut out);
    sender.send_batch(Millis(2000), 2, bytes(), &mut out);
    out.clear();
    assert_eq!(sender.deadline(), Some(Millis(4000)));
    sender.tick(Millis(3999), &mut out);
    assert_eq!(out, []);
    ack(&mut sender, 1);
    assert_eq!(sender.deadline(), Some(Millis(5000)));
    sender.tick(Millis(5000), &mut out);
    sender.tick(Millis(9000), &mut out);
    sender.on_closed(&mut out);
    assert_eq!(out, [Effect::Lost(LossReason::Timeout)]);
    // Late acknowledgements are ignored.
    assert_eq!(ack(&mut sender, 2), []);
    sender.send_batch(Millis(9000), 3, bytes(), &mut out);
    assert_eq!(out.len(), 1);
}

#[test]
fn timeout_change_applies_to_requests_in_flight() {
    let mut sender = sender_after_sync();
    sender.send_batch(Millis(1000), 1, bytes(), &mut Vec::new());
    sender.set_backup_timeout(Millis(500));
    assert_eq!(sender.deadline(), Some(Millis(1500)));
    let mut out = Vec::new();
    sender.tick(Millis(1500), &mut out);
    assert_eq!(out, [Effect::Lost(LossReason::Timeout)]);
}

#[test]
fn protocol_violation_ends_session() {
    let lost = [Effect::Lost(LossReason::ProtocolViolation)];
    assert_eq!(ack(&mut sender_after_sync(), 1), lost, "no request was sent");
    let mut sender = sender_after_sync();
    sender.send_batch(Millis(0), 1, bytes(), &mut Vec::new());
    assert_eq!(ack(&mut sender, 2), lost, "request 2 was not sent yet");
    let mut out = Vec::new();
    sender_after_sync().on_message(&BackupMessage::InSync, &mut out);
    assert_eq!(out, lost, "SyncDone was not sent");
}

/// Throttling starts above the backlog limit and ends at half of it or when the backup is lost.
#[test]
fn writers_are_throttled() {
    let mut sender = sender_after_sync();
    let mut out = Vec::new();
    for position in 1..=13 {
        sender.send_batch(Millis(0), position, bytes(), &mut out);
    }
    assert_eq!(out.iter().filter(|effect| **effect == Effect::Throttle(true)).count(), 1);
    assert_eq!(ack(&mut sender, 6), []);
    assert_eq!(ack(&mut sender, 7), [Effect::Throttle(false)]);
    for position in 14..=20 {
        sender.send_batch(Millis(0), position, bytes(), &mut out);
    }
    out.clear();
    sender.on_closed(&mut out);
    assert_eq!(out, [Effect::Throttle(false), Effect::Lost(LossReason::Closed)]);
}

#[test]
fn chunks_do_not_throttle_writers() {
    let mut sender = new_sender();
    let mut out = Vec::new();
    sender.send_chunk(Millis(0), Some((1, 0, Bytes::from(vec![b'p'; 1000]))), &mut out);
    for position in 1..=12 {
        sender.send_batch(Millis(0), position, bytes(), &mut out);
    }
    assert!(!out.contains(&Effect::Throttle(true)), "60 bytes of batches are unacknowledged");
    sender.send_batch(Millis(0), 13, bytes(), &mut out);
    assert_eq!(out.pop(), Some(Effect::Throttle(true)));
    // The chunk is acknowledged first.
    assert_eq!(ack(&mut sender, 1), [Effect::ReadChunk]);
    let mut out = Vec::new();
    sender.send_chunk(Millis(0), Some((1, 0, Bytes::from(vec![b'p'; 1000]))), &mut out);
    assert_eq!(ack(&mut sender, 8), [Effect::Throttle(false)]);
}

/// Two nodes and a connection that can drop at any time.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct Pair {
    sender: Sender,
    receiver: Receiver,
    confirms: ConfirmTracker,
    /// Initial sync chunks not yet sent.
    chunks: u64,
    /// Whether a chunk has been requested.
    reading: bool,
    to_backup: VecDeque<ActiveMessage>,
    to_active: VecDeque<BackupMessage>,
    /// Requests written to the backup's disk but not synced.
    written: BTreeMap<RequestNumber, Request>,
    /// Chunks that are durable on the backup.
    chunks_durable: BTreeSet<u64>,
    batches_durable: BTreeSet<u64>,
    /// Whether the backup's state file records a complete copy and its activation sequence.
    sequence_written: bool,
    sequence_write_pending: bool,
    /// The first position appended after the sync began.
    first_batch: u64,
    confirmed: BTreeSet<u64>,
    /// Whether the activation sequence was incremented after the backup was lost.
    incremented: bool,
    lost: bool,
}

impl Pair {
    const CHUNKS: u64 = 5;

    fn new() -> Self {
        let mut out = Vec::new();
        let receiver = Receiver::new(JournalUid(7), &mut out);
        let mut out = Vec::new();
        let sender = Sender::new(SMALL_LIMITS, &mut out);
        let mut confirms = ConfirmTracker::new(100);
        confirms.set_gate(ConfirmGate::LocalOnly);
        let mut pair = Self {
            sender,
            receiver,
            confirms,
            chunks: Self::CHUNKS,
            reading: false,
            to_backup: VecDeque::new(),
            to_active: VecDeque::new(),
            written: BTreeMap::new(),
            chunks_durable: BTreeSet::new(),
            batches_durable: BTreeSet::new(),
            sequence_written: false,
            sequence_write_pending: false,
            first_batch: 101,
            confirmed: BTreeSet::new(),
            incremented: false,
            lost: false,
        };
        pair.apply_sender_effects(out);
        pair
    }

    fn apply_sender_effects(&mut self, effects: Vec<Effect>) {
        let mut follow_ups = Vec::new();
        for effect in effects {
            match effect {
                Effect::Send(message) => self.to_backup.push_back(message),
                Effect::ReadChunk => self.reading = true,
                Effect::Throttle(_) => {}
                // Like the activation state machine, pause confirms before sending `SyncDone`.
                Effect::SyncSent => {
                    self.confirms.set_gate(ConfirmGate::Hold);
                    self.sender.send_sync_done(Millis(0), sequence(), &mut follow_ups);
                }
                Effect::InSync => {
                    let confirmed = self.confirms.last_appended() - self.confirms.unconfirmed();
                    self.confirms.on_attached(confirmed);
                    self.confirms.set_gate(ConfirmGate::Replicated);
                }
                Effect::Acked(position) => self.confirms.on_acked(position),
                Effect::Lost(_) => self.lost = true,
            }
        }
        if !follow_ups.is_empty() {
            self.apply_sender_effects(follow_ups);
        }
    }

    fn apply_receiver_effects(&mut self, effects: Vec<receiver::Effect>) {
        let mut follow_ups = Vec::new();
        for effect in effects {
            match effect {
                receiver::Effect::Send(message) => self.to_active.push_back(message),
                receiver::Effect::Store(number, request) => {
                    self.written.insert(number, request);
                }
                receiver::Effect::Accepted => self.receiver.start_sync(&mut follow_ups),
                receiver::Effect::SyncDone(_) => self.sequence_write_pending = true,
                receiver::Effect::Ended(_) => {}
                other => panic!("{other:?}"),
            }
        }
        if !follow_ups.is_empty() {
            self.apply_receiver_effects(follow_ups);
        }
    }

    fn step(&mut self, choice: u8) {
        let mut out = Vec::new();
        let mut receiver_out = Vec::new();
        match choice {
            0 if std::mem::take(&mut self.reading) => {
                self.chunks = self.chunks.saturating_sub(1);
                let next = (self.chunks > 0).then(|| (1, self.chunks, Bytes::from(vec![0; 10])));
                self.sender.send_chunk(Millis(0), next, &mut out);
            }
            1 | 2 => {
                let position = self.confirms.append();
                if !self.lost {
                    self.sender.send_batch(Millis(0), position, bytes(), &mut out);
                }
            }
            3 => self.confirms.on_durable(self.confirms.last_appended()),
            4 | 5 => {
                if let Some(message) = self.to_backup.pop_front() {
                    self.receiver.on_message(message, &mut receiver_out);
                }
            }
            6 => {
                // One sync covers all written requests.
                if let Some(last) = self.written.keys().last().copied() {
                    for request in std::mem::take(&mut self.written).into_values() {
                        match request {
                            Request::Chunk { offset, .. } => self.chunks_durable.insert(offset),
                            Request::Batch { position, .. } => {
                                self.batches_durable.insert(position)
                            }
                            Request::SyncDone { .. } => unreachable!("SyncDone is never stored"),
                        };
                    }
                    self.receiver.on_durable(last, &mut receiver_out);
                }
            }
            7 if std::mem::take(&mut self.sequence_write_pending) => {
                self.sequence_written = true;
                self.receiver.send_in_sync(&mut receiver_out);
            }
            8 | 9 => {
                if let Some(message) = self.to_active.pop_front() {
                    self.sender.on_message(&message, &mut out);
                }
            }
            10 => {
                if let Some(confirmable) = self.confirms.take_confirmable(true) {
                    self.confirmed.extend(confirmable.from..=confirmable.through);
                }
            }
            _ => {}
        }
        self.apply_sender_effects(out);
        self.apply_receiver_effects(receiver_out);
        self.check();
    }

    /// Closes both ends and drops the messages in flight.
    fn disconnect(&mut self) {
        let mut out = Vec::new();
        self.sender.on_closed(&mut out);
        self.apply_sender_effects(out);
        let mut out = Vec::new();
        self.receiver.on_closed(&mut out);
        self.apply_receiver_effects(out);
        self.to_backup.clear();
        self.to_active.clear();
        self.check();
    }

    /// Invariant: until the activation sequence is incremented, a backup that has persisted it
    /// holds every confirmed batch.
    fn check(&self) {
        if self.sequence_written && !self.incremented {
            let chunks: BTreeSet<u64> = (1..Self::CHUNKS).collect();
            assert!(self.chunks_durable.is_superset(&chunks), "{:?}", self.chunks_durable);
            let missing: Vec<_> = self
                .confirmed
                .iter()
                .filter(|position| **position >= self.first_batch)
                .filter(|position| !self.batches_durable.contains(position))
                .collect();
            assert!(missing.is_empty(), "confirmed but missing on the backup: {missing:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, ..ProptestConfig::default() })]

    /// Holds for any interleaving of reads, appends, syncs, messages and confirms, and a disconnect
    /// at any point.
    #[test]
    fn in_sync_backup_has_all_confirmed_batches(
        steps in proptest::collection::vec(0..12_u8, 0..250),
        cut in any::<prop::sample::Index>(),
        is_cut: bool,
    ) {
        let mut pair = Pair::new();
        let cut_at = cut.index(steps.len().max(1));
        for (number, step) in steps.into_iter().enumerate() {
            if is_cut && number == cut_at {
                pair.disconnect();
            }
            pair.step(step);
        }
        if !is_cut {
            prop_assert!(!pair.lost);
        }
    }

    /// Once appends stop, the sync completes and all batches are confirmed.
    #[test]
    fn initial_sync_always_completes(steps in proptest::collection::vec(0..12_u8, 0..120)) {
        let mut pair = Pair::new();
        for step in steps {
            pair.step(step);
        }
        for _ in 0..200 {
            for step in [0, 3, 4, 6, 7, 8, 10] {
                pair.step(step);
            }
        }
        prop_assert!(pair.sequence_written);
        prop_assert_eq!(pair.confirms.unconfirmed(), 0);
        prop_assert_eq!(pair.sender.unacked_bytes(), 0);
    }
}
