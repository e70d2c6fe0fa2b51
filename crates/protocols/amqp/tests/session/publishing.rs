//! Tests of confirms, returns, transactions and resource alarms.

use amq_protocol::protocol::{AMQPClass, basic, channel, connection, tx};
use amq_protocol::types::FieldTable;
use amqp::config::SessionConfig;
use client_api::request::{Error, Event, Outcome, Publish, Reply, Request};
use connection_driver::session::Session as _;
use model::flow::FlowReason;
use model::message::Message;

use crate::harness::{Harness, ReceivedFrame, ack, confirm_select, nack};

fn select() -> AMQPClass {
    AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {}))
}

fn commit() -> AMQPClass {
    AMQPClass::Tx(tx::AMQPMethod::Commit(tx::Commit {}))
}

fn rollback() -> AMQPClass {
    AMQPClass::Tx(tx::AMQPMethod::Rollback(tx::Rollback {}))
}

fn recover(requeue: bool) -> AMQPClass {
    AMQPClass::Basic(basic::AMQPMethod::Recover(basic::Recover { requeue }))
}

fn with_unconfirmed(count: usize) -> Harness {
    let mut harness = Harness::open();
    harness.send_methods(1, [confirm_select(), confirm_select()]);
    for _ in 0..count {
        harness.publish(1, "", "q", b"x");
    }
    let numbers: Vec<_> = harness
        .requests
        .drain(..)
        .map(|request| match request {
            Request::Publish(publish) => publish.confirm,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(numbers, (1..=count as u64).map(Some).collect::<Vec<_>>());
    harness.take_frames();
    harness
}

#[test]
fn multiple_ack_never_covers_refused_publish() {
    let mut harness = with_unconfirmed(6);
    for (number, accepted) in [(2, true), (1, false), (4, true), (3, false), (6, true), (5, false)]
    {
        let (channel, cause) = (1, FlowReason::QueueFull.into());
        harness.session.on_event(if accepted {
            Event::Confirmed { channel, number }
        } else {
            Event::Nacked { channel, number, cause }
        });
    }
    harness.feed(b"");
    let expected = [
        nack(1, false, true),
        ack(2, false),
        nack(3, false, true),
        ack(4, false),
        nack(5, false, true),
        ack(6, false),
    ];
    assert_eq!(harness.take_frames(), expected.map(|method| ReceivedFrame::Method(1, method)));
    assert_eq!(harness.session.status().channels[0].unconfirmed, 0);
}

#[test]
fn unroutable_messages_are_confirmed_one_by_one() {
    let mut harness = with_unconfirmed(4);
    harness.session.on_event(Event::Confirmed { channel: 1, number: 1 });
    harness.session.on_event(Event::ConfirmedUnrouted { channel: 1, number: 2 });
    harness.session.on_event(Event::ConfirmedUnrouted { channel: 1, number: 3 });
    harness.event(Event::Confirmed { channel: 1, number: 4 });
    assert_eq!(
        harness.take_frames(),
        [1, 2, 3, 4].map(|number| ReceivedFrame::Method(1, ack(number, false)))
    );
}

#[test]
fn a_batch_of_confirms_is_one_frame() {
    let mut harness = with_unconfirmed(1000);
    for number in 1..=1000 {
        harness.session.on_event(Event::Confirmed { channel: 1, number });
    }
    harness.feed(b"");
    assert_eq!(harness.take_frames(), [ReceivedFrame::Method(1, ack(1000, true))]);
}

#[test]
fn late_confirm_is_ignored_after_channel_reopens() {
    let mut harness = with_unconfirmed(2);
    let close = channel::Close::default();
    harness.send_method(1, AMQPClass::Channel(channel::AMQPMethod::Close(close)));
    harness.open_channel(1);
    harness.send_method(1, confirm_select());
    harness.requests.clear();
    harness.publish(1, "", "q", b"new");
    let Some(Request::Publish(Publish { confirm: Some(new_number), .. })) = harness.requests.pop()
    else {
        panic!("expected a publish with a confirm number");
    };
    harness.take_frames();
    for number in [1, 2] {
        harness.event(Event::Confirmed { channel: 1, number });
    }
    assert_eq!(harness.take_frames(), []);
    harness.event(Event::Confirmed { channel: 1, number: new_number });
    assert_eq!(harness.take_frames(), [ReceivedFrame::Method(1, ack(1, false))]);
}

#[test]
fn a_return_comes_before_its_confirm() {
    let mut harness = with_unconfirmed(1);
    harness.session.on_event(Event::Returned {
        channel: 1,
        reply_code: 312,
        reply_text: "NO_ROUTE",
        message: Message::from_parts("x", "k", &[0, 0], b"body"),
    });
    harness.event(Event::Confirmed { channel: 1, number: 1 });
    let frames = harness.take_frames();
    assert!(matches!(
        &frames[0],
        ReceivedFrame::Method(1, AMQPClass::Basic(basic::AMQPMethod::Return(returned)))
            if returned.reply_code == 312 && returned.reply_text.as_str() == "NO_ROUTE"
                && returned.exchange.as_str() == "x" && returned.routing_key.as_str() == "k"
    ));
    assert_eq!(frames[2], ReceivedFrame::Body(1, b"body".to_vec()));
    assert_eq!(frames[3], ReceivedFrame::Method(1, ack(1, false)));
}

#[test]
fn refused_publish_closes_channel_or_connection() {
    let mut harness = Harness::open();
    harness.take_frames();
    harness.refuse_publish = Some(Error::not_found("no exchange 'x' in vhost '/'"));
    harness.publish(1, "x", "q", b"x");
    harness.expect_channel_close(1, 404, "NOT_FOUND - no exchange 'x' in vhost '/'");
    let mut harness = Harness::open();
    harness.refuse_publish = Some(Error::new(541, "oops"));
    harness.publish(1, "x", "q", b"x");
    harness.expect_close(541, "INTERNAL_ERROR - oops");
}

#[test]
fn confirm_and_tx_modes_are_mutually_exclusive() {
    let mut harness = Harness::open();
    harness.send_method(1, confirm_select());
    harness.take_frames();
    harness.send_method(1, select());
    harness.expect_channel_close(
        1,
        406,
        "PRECONDITION_FAILED - cannot switch from confirm to tx mode",
    );
    let mut harness = Harness::open();
    harness.send_method(1, select());
    harness.take_frames();
    harness.send_method(1, confirm_select());
    harness.expect_channel_close(
        1,
        406,
        "PRECONDITION_FAILED - cannot switch from tx to confirm mode",
    );
    for method in [commit(), rollback()] {
        let mut harness = Harness::open();
        harness.take_frames();
        harness.send_method(1, method);
        harness.expect_channel_close(1, 406, "PRECONDITION_FAILED - channel is not transactional");
    }
}

#[test]
fn commit_submits_transaction_as_one_request() {
    let mut harness = Harness::open();
    let consumer = harness.consume("c", false);
    for seq in 1..=5 {
        harness.deliver(1, consumer, seq);
    }
    harness.send_methods(1, [select(), select()]);
    harness.requests.clear();
    harness.publish(1, "", "q", b"one");
    harness.send_methods(1, [ack(1, false), ack(3, true), nack(4, false, true)]);
    harness.publish(1, "", "q", b"two");
    assert!(harness.requests.is_empty());
    let status = &harness.session.status().channels[0];
    assert_eq!((status.uncommitted, status.uncommitted_settlements, status.unsettled), (2, 4, 1));
    harness.take_frames();
    harness.send_method(1, commit());
    assert_eq!(harness.take_method(1), AMQPClass::Tx(tx::AMQPMethod::CommitOk(tx::CommitOk {})));
    match &harness.requests[..] {
        [Request::Commit { channel: 1, publishes, settlements }] => {
            let bodies: Vec<_> = publishes.iter().map(|publish| publish.message.body()).collect();
            assert_eq!(bodies, [b"one", b"two"]);
            let settled: Vec<(Vec<u64>, Outcome)> = settlements
                .iter()
                .map(|(unsettled, outcome)| {
                    (unsettled.iter().map(|unsettled| unsettled.seq.0).collect(), *outcome)
                })
                .collect();
            assert_eq!(settled, [(vec![1, 2, 3], Outcome::Accept), (vec![4], Outcome::Nack)]);
        }
        other => panic!("{other:?}"),
    }
    // A second commit is empty.
    harness.requests.clear();
    harness.send_method(1, commit());
    assert!(matches!(
        &harness.requests[..],
        [Request::Commit { publishes, settlements, .. }]
            if publishes.is_empty() && settlements.is_empty()
    ));
}

#[test]
fn rollback_discards_publishes_and_restores_unsettled() {
    let mut harness = Harness::open();
    let consumer = harness.consume("c", false);
    for seq in 1..=4 {
        harness.deliver(1, consumer, seq);
    }
    harness.send_method(1, select());
    harness.publish(1, "", "q", b"one");
    harness.send_methods(1, [ack(2, false), ack(3, true)]);
    harness.requests.clear();
    harness.take_frames();
    harness.send_method(1, rollback());
    assert_eq!(
        harness.take_method(1),
        AMQPClass::Tx(tx::AMQPMethod::RollbackOk(tx::RollbackOk {}))
    );
    assert!(harness.requests.is_empty());
    harness.send_methods(1, [ack(2, false), ack(0, true), commit()]);
    match &harness.requests[..] {
        [Request::Commit { publishes, settlements, .. }] => {
            assert!(publishes.is_empty());
            assert_eq!(settlements[0].0.len(), 4);
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_failed_commit_closes_the_channel() {
    let mut harness = Harness::open();
    harness.send_method(1, select());
    harness.publish(1, "", "q", b"one");
    harness.take_frames();
    harness.replies.push(Reply::Refused(Error::precondition("partial tx completion")));
    harness.send_method(1, commit());
    harness.expect_channel_close(1, 406, "PRECONDITION_FAILED - partial tx completion");
}

#[test]
fn ack_all_without_deliveries_commits() {
    let mut harness = Harness::open();
    harness.send_methods(1, [select(), ack(0, true)]);
    harness.take_frames();
    harness.send_method(1, commit());
    assert_eq!(harness.take_method(1), AMQPClass::Tx(tx::AMQPMethod::CommitOk(tx::CommitOk {})));
}

#[test]
fn message_with_uncommitted_ack_is_requeued_on_close() {
    for end in [rollback(), commit()] {
        let is_rollback = end == rollback();
        let mut harness = Harness::open();
        let consumer = harness.consume("c", false);
        harness.deliver(1, consumer, 1);
        harness.send_methods(1, [select(), ack(1, false), recover(true)]);
        harness.requests.clear();
        if is_rollback {
            harness.send_method(1, end);
        }
        harness.send_method(1, AMQPClass::Channel(channel::AMQPMethod::Close(Default::default())));
        assert!(matches!(
            &harness.requests[..],
            [Request::ChannelClosed { unsettled, .. }] if unsettled.len() == 1
        ));
    }
}

fn with_alarm() -> (Harness, AMQPClass) {
    let mut harness = Harness::open();
    harness.take_frames();
    harness.event(Event::Blocked(FlowReason::MemoryAlarm));
    let blocked = connection::Blocked { reason: "low on memory".into() };
    (harness, AMQPClass::Connection(connection::AMQPMethod::Blocked(blocked)))
}

#[test]
fn alarm_blocks_only_publishers() {
    let (mut harness, blocked) = with_alarm();
    assert_eq!(harness.take_frames(), []);
    let consumer = harness.consume("c", false);
    harness.deliver(1, consumer, 1);
    harness.send_method(1, ack(1, false));
    assert_eq!(harness.take_settlements(), [(vec![1], Outcome::Accept)]);
    assert_eq!(harness.session.status().state, "blocking");
    harness.take_frames();
    // Not even the first message is accepted.
    harness.publish(1, "", "q", b"one");
    harness.publish(1, "", "q", b"two");
    assert_eq!(harness.take_method(0), blocked);
    assert_eq!(harness.session.status().state, "blocked");
    assert!(!harness.session.wants_read());
    assert!(harness.requests.is_empty());
    // Deliveries continue.
    harness.deliver(1, consumer, 2);
    assert_eq!(harness.take_frames().len(), 3);
    harness.event(Event::Unblocked);
    assert_eq!(
        harness.take_method(0),
        AMQPClass::Connection(connection::AMQPMethod::Unblocked(connection::Unblocked {}))
    );
    assert_eq!(harness.requests.len(), 2);
}

#[test]
fn alarm_blocks_the_commit_of_earlier_publishes() {
    let (mut harness, blocked) = with_alarm();
    harness.event(Event::Unblocked);
    harness.send_method(1, AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {})));
    harness.publish(1, "", "q", b"one");
    harness.take_frames();
    harness.event(Event::Blocked(FlowReason::MemoryAlarm));
    harness.send_method(1, AMQPClass::Tx(tx::AMQPMethod::Commit(tx::Commit {})));
    assert_eq!(harness.take_method(0), blocked);
    assert!(!harness.session.wants_read());
}

#[test]
fn blocked_notification_requires_capability() {
    let mut harness = Harness::open_with(SessionConfig::default(), &FieldTable::default());
    harness.take_frames();
    harness.event(Event::Blocked(FlowReason::StorageLimit));
    harness.publish(1, "", "q", b"one");
    assert!(!harness.session.wants_read());
    harness.event(Event::Unblocked);
    assert!(harness.session.wants_read());
    assert_eq!(harness.take_frames(), []);
}

#[test]
fn a_blocked_publisher_can_be_closed() {
    let (mut harness, _) = with_alarm();
    harness.publish(1, "", "q", b"one");
    harness.event(Event::Close(Error::new(320, "bye")));
    assert!(harness.session.wants_read());
    harness.send_method(
        0,
        AMQPClass::Connection(connection::AMQPMethod::CloseOk(connection::CloseOk {})),
    );
    assert!(harness.session.wants_close());
}

#[test]
fn alarm_blocks_within_multi_frame_publish() {
    // Each channel can hold a partial message in memory, so reading stops within the message.
    let (mut harness, blocked) = with_alarm();
    harness.event(Event::Unblocked);
    let mut bytes = bytes::BytesMut::new();
    amqp_codec::publish::write(&mut bytes, 1, "", "q", false, &[0, 0], &[1; 9000], 4096);
    harness.feed(&bytes[..5000]);
    assert_eq!(harness.take_frames(), []);
    harness.event(Event::Blocked(FlowReason::MemoryAlarm));
    harness.feed(&bytes[5000..]);
    assert_eq!(harness.take_method(0), blocked);
    assert!(harness.requests.is_empty() && !harness.session.wants_read());
    harness.event(Event::Unblocked);
    assert!(matches!(
        &harness.requests[..],
        [Request::Publish(publish)] if publish.message.body() == [1; 9000]
    ));
}
