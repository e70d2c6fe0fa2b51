//! Golden tests of the settings and snapshots that cluster version 2 adds.

use model::job::{DeliveryNote, Note};
use model::scheduling::{
    GroupBy, GroupId, GroupMode, GroupRules, Grouping, Rate, RatePeriod, Scheduling,
};
use model::settings::{
    AtLimit, DeadLetterFallback, DelayedRetry, Downtime, Exemption, Multiplier, Retention,
    RetryType, Safeguards,
};
use model::version::V2;
use queue_shard::settings::StreamSettings;

use super::*;

const DOWNTIME: Downtime = Downtime { from: Timestamp(3), to: Timestamp(400) };

fn guarded(semantics: Semantics, at_delivery_limit: AtLimit) -> Settings {
    let safeguards = Some(Safeguards { at_delivery_limit, ..Safeguards::default() });
    Settings { safeguards, history_length: 1000, ..Settings::new(semantics) }
}

fn ordered() -> Settings {
    let rules =
        GroupRules { mode: GroupMode::Ordered, concurrency: Some(1), ..GroupRules::UNLIMITED };
    let groups = Some(Box::new(Grouping { by: GroupBy::Header("key".to_owned()), rules }));
    Settings {
        delivery_limit: Some(0),
        scheduling: Scheduling { groups, ..Scheduling::default() },
        paused_groups: [GroupId(7)].into(),
        ..guarded(Semantics::Quorum, AtLimit::Park)
    }
}

#[test]
fn settings_match_golden() {
    let retry = DelayedRetry {
        multiplier: Multiplier::new(1.5),
        ..DelayedRetry::linear(RetryType::Failed, Millis(20), Millis(900))
    };
    let rate = Rate { count: 100, period: RatePeriod::Seconds(10), burst: 5 };
    let scheduling = Scheduling { retry: Some(retry), rate: Some(rate), ..Scheduling::default() };
    let retention = Retention { exemption: Exemption::Downtime(DOWNTIME), ..Retention::default() };
    let mut samples = vec![
        ordered().into(),
        Settings { scheduling, ..guarded(Semantics::Classic, AtLimit::SetAside) }.into(),
        TypeSettings::Stream(StreamSettings { retention, ..StreamSettings::default() }),
    ];
    // Each flag is set in another sample, so that reordered fields change the encoding.
    let fallbacks = [
        DeadLetterFallback::SetAside,
        DeadLetterFallback::Discard,
        DeadLetterFallback::PolicySkipped,
    ];
    samples.extend(fallbacks.into_iter().enumerate().map(|(index, dead_letters)| {
        let safeguards = Some(Safeguards {
            at_delivery_limit: AtLimit::Discard,
            parks_rejected: index == 0,
            dead_letters,
            is_expiry_imposed: index == 1,
            is_store: index == 2,
            unverified_downtime: Some(DOWNTIME),
        });
        Settings { safeguards, ..Settings::new(Semantics::Quorum) }.into()
    }));
    golden::assert_values("queue-settings-2", &samples, model::codec::encode, |bytes| {
        model::codec::decode(&bytes).unwrap()
    });
}

/// Fetches the message `seq`, and notes its trace and an error.
fn fetch_with_notes(fixture: &mut Fixture, seq: u64) {
    let notes = [Note::Trace(Bytes::from(vec![b't'; 1000])), Note::Error("timeout".into())];
    let notes = notes.map(|note| DeliveryNote { holder: None, seq: Seq(seq), note });
    let get = QueueCommand::get(ConnectionId(9), AckMode::Client, u64::MAX);
    fixture.apply_next(A, &[get, QueueCommand::Notes(notes.into())]);
}

/// A classic queue whose history has a compressed block and an open one.
fn with_history() -> Fixture {
    let mut fixture = Fixture::at_version(V2, &guarded(Semantics::Classic, AtLimit::SetAside));
    for seq in 1..=34 {
        fixture.apply_next(A, &[publish()]);
        fetch_with_notes(&mut fixture, seq);
        fixture.apply_next(A, &[settle(None, seq, Outcome::Accept)]);
    }
    fixture
}

/// The group `a` is parked, and the group `b` has a replayed message.
fn with_parked_group() -> Fixture {
    let mut fixture = Fixture::at_version(V2, &ordered());
    let publish_for = |key: &str| publish_with_headers(&[("key", key)]);
    fixture.apply_next(A, &[publish_for("a")]);
    fetch_with_notes(&mut fixture, 1);
    let QueueCommand::Publish(replayed) = publish_for("b") else { unreachable!() };
    let replayed = PublishedMessage { admission: Admission::Replayed, ..replayed };
    let commands =
        [settle(None, 1, Outcome::GiveUp), publish_for("b"), QueueCommand::Publish(replayed)];
    fixture.apply_next(A, &commands);
    assert_eq!(fixture.machine.queue().unwrap().group_totals().unwrap().parked, 1);
    fixture
}

/// The queue has become ordered while it had a message.
fn with_older_backlog() -> Fixture {
    let mut fixture = Fixture::at_version(V2, &guarded(Semantics::Quorum, AtLimit::SetAside));
    fixture.apply_next(A, &[publish()]);
    fixture.configure(&ordered());
    fixture
}

/// A failed job waits to be set aside, and the messages of lost consumers are suspects.
fn with_failures() -> Fixture {
    let settings = guarded(Semantics::Quorum, AtLimit::SetAside);
    let mut fixture = Fixture::at_version(V2, &Settings { delivery_limit: Some(20), ..settings });
    fixture.apply_next(A, &vec![publish(); 3]);
    fetch_with_notes(&mut fixture, 1);
    fixture.apply_next(A, &[settle(None, 1, Outcome::GiveUp)]);
    for id in 1..=2 {
        let consumers = [ConsumerId(id)].into();
        let detach = Box::new(Detach { consumers, failed: true, ..Detach::default() });
        let detach = QueueCommand::Detach { connection: ConnectionId(B.node.0), detach };
        fixture.apply_next(B, &[consume(B, id, 2), detach]);
    }
    fixture.apply_next(A, &[consume(A, 9, 2)]);
    let queue = fixture.machine.queue().unwrap();
    assert_eq!((queue.dead_letters().count(), queue.unsettled_count()), (1, 1));
    fixture
}

/// A consumer of AMQP 1.0 has asked for a drain.
fn with_link() -> Fixture {
    let mut fixture = Fixture::at_version(V2, &guarded(Semantics::Quorum, AtLimit::SetAside));
    let QueueCommand::Consume(mut spec) = consume(A, 1, 0) else { unreachable!() };
    (spec.flow, spec.credit) = (Flow::Link, 5);
    let drain = QueueCommand::Reclaim { consumer: ConsumerId(1), drain: true };
    fixture.apply_next(A, &[QueueCommand::Consume(spec), publish(), drain]);
    fixture
}

#[test]
fn snapshots_match_golden() {
    let states = [
        ("History", with_history()),
        ("Parked", with_parked_group()),
        ("Backlog", with_older_backlog()),
        ("Failures", with_failures()),
        ("Link", with_link()),
        ("Ahead", ahead::running_ahead()),
        ("Standby", stream::with_standbys()),
    ];
    let states = states.map(|(name, mut fixture)| {
        fixture.reload();
        (name, fixture.machine.encode().freeze())
    });
    golden::assert_bytes("queue-snapshots-2", &states);
}
