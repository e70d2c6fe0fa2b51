//! Tests of the commands of a stream.

use model::id::ConnectionId;
use queue_core::command::RestoredState;
use queue_shard::command::DeleteConditions;
use queue_shard::dead_letter::with_header;
use queue_shard::settings::StreamSettings;

use super::*;

pub(super) fn settings(shrink_epoch: u64) -> TypeSettings {
    TypeSettings::Stream(StreamSettings { shrink_epoch, ..StreamSettings::default() })
}

fn offsets(fixture: &Fixture) -> Vec<u64> {
    fixture.machine.stream().unwrap().messages_from(0).map(|message| message.offset).collect()
}

#[test]
fn resent_publish_takes_no_offset() {
    let mut fixture = Fixture::with_settings(&settings(0));
    fixture.apply(A, 1, &[publish()]);
    fixture.apply(A, 1, &[publish(), publish()]);
    assert_eq!(offsets(&fixture), [0, 1]);
    assert_eq!([1, 2, 3].map(|seq| fixture.machine.is_live(Seq(seq))), [true, false, true]);
}

#[test]
fn restored_message_keeps_its_offset_and_size() {
    let mut fixture = Fixture::with_settings(&settings(0));
    fixture.apply_next(A, &[publish()]);
    let size = fixture.machine.store().body_bytes();
    let QueueCommand::Publish(mut restored) = publish() else { unreachable!() };
    restored.restored = Some(RestoredState::default());
    restored.message = with_header(&restored.message, "x-stream-offset", 40);
    fixture.apply_next(A, &[QueueCommand::Publish(restored)]);
    assert_eq!((offsets(&fixture), fixture.machine.store().body_bytes()), (vec![0, 40], 2 * size));
}

#[test]
fn forced_shrink_skips_offsets_once() {
    let mut fixture = Fixture::with_settings(&settings(0));
    for _ in 0..3 {
        fixture.apply_next(A, &[publish()]);
        fixture.configure(&settings(7));
    }
    assert_eq!(offsets(&fixture), [0, (1 << 30) + 1, (1 << 30) + 2]);

    let mut empty_survivor = Fixture::with_settings(&settings(7));
    empty_survivor.apply_next(A, &[publish()]);
    assert_eq!(offsets(&empty_survivor), [1 << 30]);
}

#[test]
fn resent_subscription_of_a_lost_node_is_cancelled_but_not_refused() {
    let mut fixture = Fixture::with_settings(&settings(0));
    fixture.apply(A, 1, &[consume(A, 5, 1)]);
    fixture.apply_internal(QueueCommand::NodeLost { node: A.node });
    let attach = QueueCommand::Attach { consumers: vec![ConsumerId(5)], received: Vec::new() };
    let outputs = fixture.apply(A, 1, &[consume(A, 5, 1), attach]);
    assert_eq!(replies(&outputs), ["Consumed(Subscribed)"]);
    assert!(
        outputs
            .iter()
            .any(|output| matches!(output, Output::Attached { unknown, .. } if unknown.len() == 1))
    );
}

#[test]
fn first_offset_is_repeated_after_a_leader_change() {
    let mut fixture = Fixture::with_settings(&settings(0));
    fixture.apply_next(A, &[publish(), consume(A, 5, 1), publish()]);
    fixture.reload();
    let attach = QueueCommand::Attach { consumers: vec![ConsumerId(5)], received: Vec::new() };
    let outputs = fixture.apply_next(A, &[attach]);
    assert!(outputs.iter().any(|output| matches!(output, Output::Started { offset: 1, .. })));
}

#[test]
fn deletion_respects_and_cancels_consumers() {
    let mut fixture = Fixture::with_settings(&settings(0));
    fixture.apply_next(A, &[consume(A, 5, 1)]);
    let outputs = fixture.apply_next(A, &[QueueCommand::Delete(DeleteConditions::UNUSED)]);
    assert_eq!(replies(&outputs), ["Deleted(InUse)"]);
    let outputs = fixture.apply_next(A, &[QueueCommand::Delete(DeleteConditions::default())]);
    assert!(matches!(outputs[0], Output::Effect(Effect::ConsumerCancelled { .. })), "{outputs:?}");
}

#[test]
fn requests_for_other_types_get_a_reply() {
    let get = QueueCommand::get(ConnectionId(9), AckMode::Client, u64::MAX);
    let commands = [get, move_step(7, MoveStep::Acquire, &[1]), QueueCommand::Purge];
    let outputs = Fixture::with_settings(&settings(0)).apply_next(A, &commands);
    assert_eq!(replies(&outputs), ["Empty", "Empty", "Purged(0)"]);
}

/// Node A has the active consumer, and node B two standbys.
pub(super) fn with_standbys() -> Fixture {
    let mut fixture = Fixture::with_settings(&settings(0));
    for (origin, id) in [(A, 1), (B, 2), (B, 3)] {
        let QueueCommand::Consume(mut spec) = consume(origin, id, 1) else { unreachable!() };
        spec.tag = "billing".into();
        std::sync::Arc::make_mut(&mut spec.arguments)
            .insert("x-single-active-consumer".into(), true.into());
        fixture.apply_next(origin, &[QueueCommand::Consume(spec)]);
    }
    fixture
}

#[test]
fn one_standby_takes_over_when_the_active_consumer_is_lost() {
    let mut fixture = with_standbys();
    fixture.reload();
    assert_eq!(fixture.machine.standbys(), [ConsumerId(2), ConsumerId(3)]);
    fixture.apply_internal(QueueCommand::NodeLost { node: A.node });
    assert_eq!(fixture.machine.standbys(), [ConsumerId(3)]);
}
