//! Round-trip and validation tests for the command encoding.

use amq_protocol_types::{AMQPValue, FieldTable};
use client_api::request::Outcome;
use model::groups::ParkedAction;
use model::id::QueueId;
use model::job::Note;
use model::scheduling::GroupId;
use proptest::prelude::*;
use queue_core::effect::DeadLetterReason;

use super::*;
use crate::command::IfEmpty;
use crate::command::MoveStep;
use crate::rpc::golden;
use crate::rpc::version::LATEST;

fn table() -> FieldTable {
    let mut table = FieldTable::default();
    table.insert("x-priority".into(), AMQPValue::LongInt(3));
    table
}

fn job_commands() -> Vec<QueueCommand> {
    let notes = [Note::Error("timeout".into()), Note::Working, Note::Trace(Bytes::from("trace"))];
    let notes = notes.map(|note| DeliveryNote { holder: Some(ConsumerId(5)), seq: Seq(3), note });
    let settle = |it| QueueCommand::Settle { ranges: vec![], outcome: Settlement::Client(it) };
    let step = MoveStep::EndDelay(Some(GroupId(7)));
    vec![
        QueueCommand::Notes(notes.into()),
        settle(Outcome::Reschedule { is_failure: true, delay_ms: Some(500) }),
        settle(Outcome::GiveUp),
        QueueCommand::Move(MoveCommand { connection: ConnectionId(2), step, seqs: vec![] }),
    ]
}

fn sample_commands() -> Vec<QueueCommand> {
    let message = golden::sample_message();
    vec![
        QueueCommand::Publish(PublishedMessage {
            persistent: true,
            priority: Some(9),
            ttl: Some(Millis(5)),
            restored: None,
            is_forwarded: false,
            admission: Admission::Normal,
            message: message.clone(),
        }),
        QueueCommand::Publish(PublishedMessage {
            persistent: false,
            priority: None,
            ttl: None,
            restored: None,
            is_forwarded: false,
            admission: Admission::Normal,
            message,
        }),
        QueueCommand::Settle {
            ranges: vec![
                SeqRange { holder: Some(ConsumerId(4)), first: Seq(1), last: Seq(2) },
                SeqRange { holder: None, first: Seq(3), last: Seq(3) },
            ],
            outcome: Settlement::Client(Outcome::Retry),
        },
        QueueCommand::Settle { ranges: vec![], outcome: Settlement::AutoAck },
        QueueCommand::Sent { consumer: ConsumerId(1), messages: 2, bytes: 3 },
        QueueCommand::Credit { consumer: ConsumerId(1), last: Seq(2) },
        QueueCommand::Grant { consumer: ConsumerId(1), count: 2 },
        QueueCommand::Detach {
            connection: ConnectionId(2),
            detach: Box::new(Detach {
                consumers: [ConsumerId(1), ConsumerId(3)].into(),
                gets: [Seq(4)].into(),
                acquired: [Seq(5)].into(),
                failed: true,
            }),
        },
        QueueCommand::Cancel { consumer: ConsumerId(1) },
        QueueCommand::Consume(Box::new(ConsumerSpec {
            node_boot: NodeBoot { node: NodeId(1), boot: 2 },
            connection: ConnectionId(2),
            channel: 3,
            consumer: ConsumerId(4),
            tag: "tag".into(),
            acks: AckMode::Node,
            exclusive: false,
            priority: -7,
            timeout: Some(Millis(8)),
            flow: Flow::Prefetch(9),
            window: 10,
            credit: 5,
            arguments: table().into(),
            user: "guest".into(),
            user_incarnation: 1,
        })),
        QueueCommand::Limit { consumer: ConsumerId(1) },
        QueueCommand::ConnectionLost { connection: ConnectionId(1) },
        QueueCommand::Get { connection: ConnectionId(2), acks: AckMode::Node, max_bytes: u64::MAX },
        QueueCommand::Count,
        QueueCommand::Purge,
        QueueCommand::Delete(DeleteConditions { unused: true, empty: IfEmpty::No, expired: true }),
        QueueCommand::Hello,
        QueueCommand::Attach {
            consumers: vec![ConsumerId(3), ConsumerId(4)],
            received: vec![SeqRange { holder: Some(ConsumerId(3)), first: Seq(5), last: Seq(7) }],
        },
        QueueCommand::Noop,
        QueueCommand::Touch,
        QueueCommand::Configure(Bytes::from_static(b"settings")),
        QueueCommand::Tick,
        QueueCommand::NodeRestarted { current: NodeBoot { node: NodeId(6), boot: 2 } },
        QueueCommand::NodeLost { node: NodeId(6) },
        QueueCommand::Forwarded(ForwardProgress {
            finished: vec![Seq(4), Seq(9)],
            confirmed: vec![(Seq(5), QueueId(6))],
        }),
        QueueCommand::CancelDelayed { seq: Seq(4) },
        QueueCommand::Version(3),
    ]
}

fn sample_entry() -> Bytes {
    let mut out = BytesMut::new();
    begin_entry(&mut out, LATEST, Timestamp(77));
    let sender = NodeBoot { node: NodeId(5), boot: 6 };
    write_batch(&mut out, sender, 100, sample_commands().iter());
    write_batch(&mut out, LEADER_SENDER, 0, [QueueCommand::Tick].iter());
    write_batch(&mut out, sender, 200, sample_commands()[..1].iter());
    out.freeze()
}

#[test]
fn round_trips() {
    let (timestamp, batches) = read_entry(sample_entry(), LATEST).expect("valid entry");
    assert_eq!((timestamp, batches.len()), (Timestamp(77), 3));
    let headers: Vec<_> =
        batches.iter().map(|batch| (batch.sender.node.0, batch.first, batch.count)).collect();
    assert_eq!(
        headers,
        [
            (5, 100, u32::try_from(sample_commands().len()).expect("fits in u32")),
            (0, 0, 1),
            (5, 200, 1)
        ]
    );
    let mut first = batches[0].clone();
    for expected in sample_commands() {
        let decoded = first.next_command().expect("every command is decoded");
        let (mut reencoded, mut encoded) = (BytesMut::new(), BytesMut::new());
        decoded.encode(&mut reencoded);
        expected.encode(&mut encoded);
        assert_eq!(reencoded, encoded, "{decoded:?}");
    }
    assert!(first.next_command().is_none());
}

#[test]
fn messages_are_found_by_ordinal() {
    let found = messages_at(sample_entry(), &[0, 2]).expect("both messages exist");
    assert_eq!(found.iter().map(Message::body).collect::<Vec<_>>(), [b"body", b"body"]);
    assert_eq!(
        messages_at(sample_entry(), &[3]).err(),
        Some(DecodeError("message not found in entry").into())
    );
}

#[test]
fn consecutive_acks_are_coalesced() {
    use model::id::QueueId;
    let delivery = |consumer, seq| Unsettled { queue: QueueId(1), seq: Seq(seq), consumer };
    let (a, b) = (Some(ConsumerId(1)), Some(ConsumerId(2)));
    let ranges: Vec<_> = to_ranges(vec![
        delivery(a, 1),
        delivery(a, 2),
        delivery(b, 3),
        delivery(b, 2),
        delivery(None, 3),
    ])
    .into_iter()
    .map(|range| (range.holder, range.first.0, range.last.0))
    .collect();
    assert_eq!(ranges, [(a, 1, 2), (b, 3, 3), (b, 2, 2), (None, 3, 3)]);
}

#[test]
fn check_batches_rejects_invalid_and_leader_only_commands() {
    let sender = NodeBoot { node: NodeId(5), boot: 6 };
    let batch = |command: &QueueCommand| {
        let mut out = BytesMut::new();
        write_batch(&mut out, sender, 1, std::iter::once(command));
        out
    };
    let is_leader_only = |command: &QueueCommand| {
        use QueueCommand::{Configure, Forwarded, NodeLost, NodeRestarted, Tick, Version};
        matches!(
            command,
            Configure(_)
                | Tick
                | NodeRestarted { .. }
                | NodeLost { .. }
                | Forwarded(_)
                | Version(_)
        )
    };
    let mut all = BytesMut::new();
    for command in sample_commands() {
        let encoded = batch(&command);
        assert_eq!(check_batches(&encoded).is_ok(), !is_leader_only(&command), "{command:?}");
        if !is_leader_only(&command) {
            all.extend_from_slice(&encoded);
            assert!(
                (1..encoded.len()).all(|offset| check_batches(&encoded[..offset]).is_err()),
                "{command:?}"
            );
        }
    }
    assert_eq!(check_batches(&all), Ok(()));
    let mut unknown_kind = batch(&QueueCommand::Tick);
    *unknown_kind.last_mut().expect("the batch ends with the kind byte") = 99;
    assert_eq!(check_batches(&unknown_kind), Ok(()));
    let mut reserved_sender = BytesMut::new();
    write_batch(&mut reserved_sender, LEADER_SENDER, 0, [QueueCommand::Touch].iter());
    assert!(check_batches(&reserved_sender).is_err());
}

proptest! {
    #[test]
    fn truncated_or_corrupt_entry_does_not_panic(cut in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let valid = sample_entry();
        let offset = cut.index(valid.len());
        let decoded = read_entry(valid.slice(..offset), LATEST);
        prop_assert!(decoded.map_or(true, |(_, batches)| batches.len() < 3));
        let mut changed = valid.to_vec();
        changed[offset] = byte;
        if let Ok((_, batches)) = read_entry(changed.into(), LATEST) {
            for mut batch in batches {
                while batch.next_command().is_some() {}
            }
        }
    }
}

#[test]
fn commands_match_golden() {
    use QueueCommand as C;
    let mut commands = sample_commands();
    let outcomes = [Outcome::Accept, Outcome::Return, Outcome::Discard].map(Settlement::Client);
    for outcome in outcomes.into_iter().chain([Settlement::AutoAck]) {
        commands.push(C::Settle { ranges: vec![], outcome });
    }
    for acks in [AckMode::Client, AckMode::Untracked] {
        commands.push(C::get(ConnectionId(2), acks, 3));
    }
    for reason in DeadLetterReason::ALL {
        let state =
            RestoredState { delivered: true, delivery_count: 2, dead_letter_reason: Some(reason) };
        commands.push(C::Publish(PublishedMessage {
            persistent: true,
            priority: None,
            ttl: None,
            restored: Some(state),
            is_forwarded: false,
            admission: Admission::Normal,
            message: golden::sample_message(),
        }));
    }
    for step in [MoveStep::Acquire, MoveStep::Remove, MoveStep::Delete] {
        commands.push(C::Move(MoveCommand {
            connection: ConnectionId(2),
            step,
            seqs: vec![Seq(9)],
        }));
    }
    let name = || "n".to_owned();
    let progress = StreamProgress { delivered: 1, acknowledged: 2, offsets: vec![(name(), 1)] };
    commands.extend([
        C::Progress(Box::new(progress)),
        C::Offsets(OffsetCommand::List),
        C::Offsets(OffsetCommand::Set { name: name(), offset: 2 }),
        C::Offsets(OffsetCommand::Delete { name: name() }),
        C::Offsets(OffsetCommand::NextOffset),
        C::Offsets(OffsetCommand::SkipTo { next_offset: 2 }),
        C::ForgetKeys { keep: 2 },
        C::Evict { connection: ConnectionId(2) },
        C::Offsets(OffsetCommand::Find { name: name() }),
        C::Settle { ranges: vec![], outcome: Settlement::Client(Outcome::Nack) },
        C::SettleFetched {
            connection: ConnectionId(2),
            ranges: vec![],
            outcome: Settlement::AutoAck,
        },
        C::Skipped,
    ]);
    commands.extend([ParkedAction::Retry, ParkedAction::RetryAll, ParkedAction::Skip].map(|it| {
        let step = MoveStep::Parked(it);
        C::Move(MoveCommand { connection: ConnectionId(2), step, seqs: vec![Seq(9)] })
    }));
    commands.push(C::Publish(PublishedMessage {
        persistent: true,
        priority: None,
        ttl: None,
        restored: None,
        is_forwarded: true,
        admission: Admission::MovedIfRoom,
        message: golden::sample_message(),
    }));
    let empty = IfEmpty::ExceptFetched(2);
    commands.push(C::Delete(DeleteConditions { empty, ..DeleteConditions::default() }));
    commands.push(C::RunAhead { consumer: ConsumerId(5), count: 128 });
    commands.push(C::TakeBack { consumer: ConsumerId(5), seen: vec![(Seq(3), Seq(4))] });
    commands.extend(job_commands());
    commands.push(C::Publish(PublishedMessage {
        persistent: true,
        priority: None,
        ttl: None,
        restored: None,
        is_forwarded: true,
        admission: Admission::Delayed { published_by: Timestamp(7) },
        message: golden::sample_message(),
    }));
    commands.push(C::Reclaim { consumer: ConsumerId(5), drain: true });
    // `Invalid` has no encoding of its own.
    golden::assert_covers! { commands;
        C::Publish(..), C::Settle { .. }, C::Sent { .. }, C::Limit { .. }, C::Grant { .. },
        C::Credit { .. }, C::Detach { .. }, C::Consume(..), C::Cancel { .. }, C::Get { .. },
        C::ConnectionLost { .. }, C::Count, C::Purge, C::Touch, C::Delete(..), C::Hello,
        C::Attach { .. }, C::Configure(..), C::Tick, C::NodeRestarted { .. }, C::NodeLost { .. },
        C::Forwarded(..), C::Version(..), C::Move(..), C::Progress(..), C::Offsets(..),
        C::ForgetKeys { .. }, C::CancelDelayed { .. }, C::Evict { .. }, C::Noop | C::Invalid { .. },
        C::SettleFetched { .. }, C::Skipped, C::RunAhead { .. }, C::TakeBack { .. }, C::Notes(..),
        C::Reclaim { .. },
    };
    golden::assert_values("queue-commands", &commands, codec::encode, |bytes| {
        C::decode(bytes).unwrap()
    });
    for command in commands {
        let bytes = golden::capture(|out| command.encode(out));
        assert_eq!(bytes[4] == PUBLISH_KIND, command.is_publish(), "{command:?}");
        assert!(bytes.len() <= command.size_hint(), "{command:?}");
    }
}

#[test]
fn padded_kind_is_rejected() {
    for command in sample_commands() {
        let bytes = codec::encode(&command);
        let padded = [&[bytes[0] | 0x80, 0][..], &bytes[1..]].concat();
        assert!(QueueCommand::decode(padded.into()).is_err(), "{command:?}");
    }
}

#[test]
fn entry_matches_golden() {
    let sender = NodeBoot { node: NodeId(5), boot: 6 };
    let entry = golden::capture(|out| {
        begin_entry(out, version::INITIAL, Timestamp(77));
        write_batch(out, sender, 100, [QueueCommand::Purge].iter());
    });
    golden::assert_bytes("queue-entries", &[("Entry", entry.clone())]);
    let (timestamp, mut batches) = read_entry(entry, LATEST).unwrap();
    assert_eq!((timestamp, batches[0].sender, batches[0].first), (Timestamp(77), sender, 100));
    assert!(matches!(batches[0].next_command(), Some(QueueCommand::Purge)));
}
