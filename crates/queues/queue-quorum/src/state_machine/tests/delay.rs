//! Tests of the commands of a delay queue.

use model::cursor::{Cursor, DelayedPosition};
use queue_core::command::RestoredState;
use queue_shard::forwarder::Cause;
use queue_shard::forwarder::ForwardProgress;
use queue_shard::settings::DelaySettings;

use super::*;

const ALL: Cursor = Cursor::Range(model::cursor::SeqRange { first: 0, last: u64::MAX });
const PENDING: Cursor = Cursor::Due(DelayedPosition { due_ms: 0, id: 0 });

pub(super) fn settings(max_length: Option<u64>, max_length_bytes: Option<u64>) -> TypeSettings {
    TypeSettings::Delay(DelaySettings { exchange: "later".into(), max_length, max_length_bytes })
}

/// The fixture publishes at time 1, so the message is due at `delay` + 2.
pub(super) fn schedule(delay: &str, id: &str) -> QueueCommand {
    publish_with_headers(&[("x-delay", delay), ("x-delay-id", id)])
}

fn cancel(id: &str) -> QueueCommand {
    publish_with_headers(&[("x-delay-cancel", id)])
}

fn forwarded(finished: &[u64], confirmed: &[(u64, u64)]) -> QueueCommand {
    QueueCommand::Forwarded(ForwardProgress {
        finished: finished.iter().copied().map(Seq).collect(),
        confirmed: confirmed.iter().map(|&(seq, target)| (Seq(seq), QueueId(target))).collect(),
    })
}

impl Fixture {
    /// Returns the messages that become due.
    pub(super) fn tick(&mut self, now: u64) -> Vec<u64> {
        self.machine.timestamp = Timestamp(now);
        let due = |output| if let Output::Due { seq } = output { Some(seq.0) } else { None };
        self.apply_internal(QueueCommand::Tick).into_iter().filter_map(due).collect()
    }

    fn browse(&self, cursor: Cursor) -> Vec<u64> {
        self.machine.store().browse(cursor).map(|(seq, ..)| seq.0).collect()
    }
}

#[test]
fn messages_fall_due_in_order_and_only_at_a_tick() {
    let mut fixture = Fixture::with_settings(&settings(None, None));
    fixture.apply_next(A, &[schedule("35", "a"), schedule("12", "b"), schedule("500", "c")]);
    fixture.reload();
    assert_eq!(fixture.machine.next_deadline(), Some(Timestamp(20)));
    assert_eq!(fixture.browse(PENDING), [2, 1, 3]);
    assert!(fixture.tick(13).is_empty());
    assert_eq!(fixture.tick(40), [2, 1]);
    assert_eq!((fixture.browse(PENDING), fixture.browse(ALL)), (vec![2, 1, 3], vec![1, 2, 3]));
    fixture.apply_internal(forwarded(&[2, 3], &[]));
    assert_eq!(fixture.browse(ALL), [1, 3]);
    assert_eq!(fixture.machine.store().letters(), [(Seq(1), Cause::Due)]);
}

#[test]
fn only_a_pending_message_can_be_cancelled_or_replaced() {
    let mut fixture = Fixture::with_settings(&settings(None, None));
    fixture.apply_next(A, &[schedule("1", "a"), schedule("50", "b")]);
    fixture.tick(10);
    let commands = [1, 2].map(|seq| QueueCommand::CancelDelayed { seq: Seq(seq) });
    let outputs = fixture.apply_next(A, &commands);
    assert_eq!(replies(&outputs), ["DelayedCancelled(false)", "DelayedCancelled(true)"]);
    fixture.apply_next(A, &[schedule("50", "a"), cancel("a")]);
    assert_eq!((fixture.browse(ALL), fixture.machine.next_deadline()), (vec![1], None));
}

#[test]
fn a_message_without_a_delay_replaces_a_pending_one_and_cannot_be_replaced() {
    let mut fixture = Fixture::with_settings(&settings(None, None));
    fixture.apply_next(A, &[schedule("500", "a"), schedule("0", "a"), schedule("500", "a")]);
    assert_eq!(fixture.browse(ALL), [2, 3]);
    assert_eq!(fixture.machine.store().letters(), [(Seq(2), Cause::Due)]);
}

#[test]
fn an_overdue_backlog_takes_several_ticks() {
    let mut fixture = Fixture::with_settings(&settings(None, None));
    fixture.apply_next(A, &vec![publish(); 5_000]);
    let first = fixture.tick(10).len();
    assert!(first < 5_000 && fixture.machine.next_deadline() == Some(Timestamp(10)));
    assert_eq!(first + fixture.tick(10).len(), 5_000);
}

#[test]
fn pending_and_due_messages_count_towards_changed_limits() {
    for limited in [settings(Some(2), None), settings(None, Some(8))] {
        let mut fixture = Fixture::with_settings(&settings(None, None));
        fixture.apply_next(A, &[schedule("1", "a")]);
        fixture.tick(10);
        fixture.configure(&limited);
        let commands = [schedule("50", "b"), schedule("50", "c"), schedule("60", "b")];
        assert_eq!(applied_and_refused(&fixture.apply_next(A, &commands)).1, [3]);
        assert_eq!(fixture.browse(ALL), [1, 4]);
    }
}

#[test]
fn delay_ids_replace_and_cancel_once_and_survive_a_snapshot() {
    let mut fixture = Fixture::with_settings(&settings(Some(2), None));
    let commands = ["a", "b", "a", "c"].map(|id| schedule("50", id));
    fixture.apply_next(B, &[cancel("a")]);
    fixture.apply_next(A, &commands);
    assert_eq!(fixture.browse(ALL), [3, 4]);
    fixture.apply(A, 1, &commands);
    assert_eq!(fixture.browse(ALL), [3, 4], "resent commands have no effect");
    fixture.reload();
    fixture.apply_next(B, &[cancel("a")]);
    assert_eq!(fixture.browse(ALL), [3]);
    assert_eq!(replies(&fixture.apply_next(B, &[QueueCommand::Purge])), ["Purged(1)"]);
    assert_eq!(fixture.machine.store().body_bytes(), 0);
}

#[test]
fn restored_messages_keep_their_state_and_exceed_the_limits() {
    let mut source = Fixture::with_settings(&settings(None, None));
    source.apply_next(A, &[schedule("1", "a")]);
    source.tick(10);
    source.apply_next(A, &[schedule("90", "a")]);
    let mut target = Fixture::with_settings(&settings(Some(0), None));
    for (_, meta, _) in source.machine.store().browse(ALL) {
        let QueueCommand::Publish(mut publish) = schedule("1", "a") else { unreachable!() };
        let dead_letter_reason = meta.dead_letter_reason;
        publish.restored = Some(RestoredState { dead_letter_reason, ..RestoredState::default() });
        publish.ttl = meta.expires_at.map(|due_at| Millis(due_at.0 - 10));
        target.apply_next(A, &[QueueCommand::Publish(publish)]);
    }
    assert_eq!(target.machine.store().letters(), [(Seq(1), Cause::Due)]);
    assert_eq!((target.tick(91), target.tick(92)), (vec![], vec![2]));
}

#[test]
fn confirmed_targets_are_kept_until_the_message_is_released() {
    let mut fixture = Fixture::with_settings(&settings(None, None));
    fixture.apply_next(A, &[publish(), publish()]);
    fixture.tick(10);
    fixture.apply_internal(forwarded(&[], &[(1, 8), (1, 7), (1, 8), (2, 7), (3, 7)]));
    fixture.reload();
    assert_eq!(fixture.machine.confirmed_targets(Seq(1)), [QueueId(7), QueueId(8)]);
    fixture.apply_internal(forwarded(&[1], &[]));
    assert!(fixture.machine.confirmed_targets.keys().eq([&Seq(2)]));
    fixture.apply_next(A, &[QueueCommand::Purge]);
    assert!(fixture.machine.confirmed_targets.is_empty());
}

#[test]
fn salvage_drops_lost_messages_and_cancels_nothing() {
    let mut fixture = Fixture::with_settings(&settings(None, None));
    fixture.apply_next(A, &[schedule("70", "a"), schedule("30", "b")]);
    let Store::Delay(store) = &mut fixture.machine.store else { unreachable!() };
    store.retain(|seq| seq == Seq(1));
    for (seq, command) in [(8, cancel("a")), (9, schedule("10", "a"))] {
        let QueueCommand::Publish(publish) = command else { unreachable!() };
        store.add_salvaged(Timestamp(1), Seq(seq), &publish);
    }
    assert_eq!((fixture.browse(PENDING), fixture.machine.store().body_bytes()), (vec![9, 1], 8));
}
