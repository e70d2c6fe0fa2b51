//! Tests of consumers, settlements, prefetch limits and timeouts.

use amq_protocol::protocol::{AMQPClass, basic, tx};
use amq_protocol::types::FieldTable;
use amqp::config::SessionConfig;
use client_api::request::{Error, Event, FetchedMessage, Flow, Outcome, Reply, Request};
use connection_driver::protocol::Limits;
use connection_driver::protocol::Protocol as _;
use connection_driver::session::Session as _;
use model::cancel::CancelReason::QueueDeleted;
use model::flow::FlowReason;
use model::id::{ConsumerId, QueueId};
use model::time::Millis;

use crate::harness::{Harness, ReceivedFrame, ack, consume, delivery, nack};

fn recover(requeue: bool) -> AMQPClass {
    AMQPClass::Basic(basic::AMQPMethod::Recover(basic::Recover { requeue }))
}

fn reject(tag: u64, requeue: bool) -> AMQPClass {
    AMQPClass::Basic(basic::AMQPMethod::Reject(basic::Reject { delivery_tag: tag, requeue }))
}

fn cancel(tag: &str) -> AMQPClass {
    AMQPClass::Basic(basic::AMQPMethod::Cancel(basic::Cancel {
        consumer_tag: tag.into(),
        nowait: false,
    }))
}

fn qos(count: u16, global: bool) -> AMQPClass {
    AMQPClass::Basic(basic::AMQPMethod::Qos(basic::Qos { prefetch_count: count, global }))
}

fn with_unsettled(count: u64) -> (Harness, ConsumerId) {
    let mut harness = Harness::open();
    let consumer = harness.consume("c", false);
    for seq in 1..=count {
        harness.deliver(1, consumer, seq);
    }
    harness.requests.clear();
    harness.take_frames();
    (harness, consumer)
}

#[test]
fn missing_consumer_tag_is_generated() {
    let mut harness = Harness::open();
    harness.take_frames();
    harness.send_methods(1, [consume("q", "", false), consume("q", "", false)]);
    let tags: Vec<String> = harness
        .take_frames()
        .into_iter()
        .map(|frame| match frame {
            ReceivedFrame::Method(1, AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(ok))) => {
                ok.consumer_tag.into()
            }
            other => panic!("{other:?}"),
        })
        .collect();
    assert!(tags[0].starts_with("amq.ctag-") && tags[0].len() == 31, "{}", tags[0]);
    assert_ne!(tags[0], tags[1]);
}

#[test]
fn consumer_tags_are_unique_per_channel() {
    let mut harness = Harness::open();
    harness.consume("c", false);
    harness.open_channel(2);
    harness.send_method(2, consume("q", "c", false));
    harness.take_frames();
    harness.send_method(1, consume("q", "c", false));
    harness.expect_close(530, "NOT_ALLOWED - attempt to reuse consumer tag 'c'");
}

#[test]
fn consumer_limit_is_enforced() {
    let config = SessionConfig {
        limits: Limits { consumers: Some(1), ..Limits::default() },
        ..SessionConfig::default()
    };
    let mut harness = Harness::open_with(config, &FieldTable::default());
    harness.consume("c", false);
    harness.send_method(1, consume("q", "d", false));
    harness.expect_close(530, "NOT_ALLOWED - reached maximum (1) of consumers per channel");
}

#[test]
fn direct_reply_to_allows_one_no_ack_consumer() {
    let mut harness = Harness::open();
    harness.take_frames();
    harness.send_method(1, consume("amq.rabbitmq.reply-to", "c", false));
    harness.expect_channel_close(1, 406, "PRECONDITION_FAILED - reply consumer cannot acknowledge");
    let mut harness = Harness::open();
    harness.send_method(1, consume("amq.rabbitmq.reply-to", "c", true));
    harness.take_frames();
    harness.send_method(1, consume("amq.rabbitmq.reply-to", "d", true));
    harness.expect_channel_close(1, 406, "PRECONDITION_FAILED - reply consumer already set");
}

#[test]
fn settlements_are_batched_in_order() {
    let (mut harness, _) = with_unsettled(10);
    harness.send_methods(
        1,
        [
            ack(1, false),
            ack(3, true),
            nack(4, false, true),
            reject(5, true),
            reject(6, false),
            nack(7, false, false),
            ack(8, false),
            ack(0, true),
        ],
    );
    assert_eq!(
        harness.take_settlements(),
        [
            (vec![1, 2, 3], Outcome::Accept),
            (vec![4], Outcome::Nack),
            (vec![5], Outcome::Retry),
            (vec![6, 7], Outcome::Discard),
            (vec![8, 9, 10], Outcome::Accept),
        ]
    );
    let mut bytes = bytes::BytesMut::new();
    let (mut harness, _) = with_unsettled(2);
    amqp_codec::method::write_method(&mut bytes, 1, &ack(1, false));
    amqp_codec::publish::write(&mut bytes, 1, "", "q", false, &[0, 0], b"x", 0);
    amqp_codec::method::write_method(&mut bytes, 1, &ack(2, false));
    harness.feed(&bytes);
    assert!(matches!(
        &harness.requests[..],
        [Request::Settle { .. }, Request::Publish(_), Request::Settle { .. }]
    ));
}

#[test]
fn out_of_order_acks_are_accepted() {
    let (mut harness, _) = with_unsettled(5);
    harness.send_methods(1, [ack(4, false), ack(2, false), ack(5, true)]);
    assert_eq!(harness.take_settlements(), [(vec![4, 2, 1, 3, 5], Outcome::Accept)]);
}

#[test]
fn unknown_tags_close_the_channel() {
    for (methods, tag) in [
        (vec![ack(6, false)], 6),
        (vec![ack(6, true)], 6),
        (vec![ack(0, false)], 0),
        (vec![ack(1, false), ack(1, false)], 1),
        (vec![ack(3, true), ack(2, true)], 2),
        (vec![ack(3, false), ack(3, true)], 3),
        (vec![nack(9, false, true)], 9),
        (vec![reject(9, true)], 9),
        (vec![ack(u64::MAX, false)], u64::MAX),
    ] {
        let (mut harness, _) = with_unsettled(5);
        harness.send_methods(1, methods);
        harness.expect_channel_close(
            1,
            406,
            &format!("PRECONDITION_FAILED - unknown delivery tag {tag}"),
        );
    }
}

#[test]
fn ack_all_without_deliveries_is_a_no_op() {
    let mut harness = Harness::open();
    harness.take_frames();
    harness.send_methods(1, [ack(0, true), nack(0, true, true)]);
    assert_eq!(harness.take_frames(), []);
    assert!(harness.requests.is_empty());
}

#[test]
fn ack_after_nack_all_closes_channel() {
    let (mut harness, _) = with_unsettled(5);
    harness.send_method(1, nack(0, true, true));
    assert_eq!(harness.take_settlements(), [(vec![1, 2, 3, 4, 5], Outcome::Nack)]);
    harness.send_method(1, ack(1, false));
    harness.expect_channel_close(1, 406, "PRECONDITION_FAILED - unknown delivery tag 1");
}

#[test]
fn recover_requeues_unsettled_messages() {
    let (mut harness, _) = with_unsettled(2);
    harness.send_method(1, recover(true));
    assert_eq!(
        harness.take_method(1),
        AMQPClass::Basic(basic::AMQPMethod::RecoverOk(basic::RecoverOk {}))
    );
    assert_eq!(harness.take_settlements(), [(vec![1, 2], Outcome::Return)]);
    // `recover-ok` is sent even if nothing is unsettled.
    harness.send_method(1, recover(true));
    harness.take_method(1);
    assert!(harness.requests.is_empty());
    harness.send_method(1, recover(false));
    harness.expect_close(540, "NOT_IMPLEMENTED - requeue=false");
    let (mut harness, _) = with_unsettled(2);
    harness.send_method(
        1,
        AMQPClass::Basic(basic::AMQPMethod::RecoverAsync(basic::RecoverAsync { requeue: true })),
    );
    assert_eq!(harness.take_frames(), []);
    assert_eq!(harness.take_settlements(), [(vec![1, 2], Outcome::Return)]);
}

#[test]
fn deliveries_stay_unsettled_after_cancel() {
    let (mut harness, consumer) = with_unsettled(3);
    harness.send_method(1, cancel("c"));
    assert_eq!(
        harness.take_method(1),
        AMQPClass::Basic(basic::AMQPMethod::CancelOk(basic::CancelOk { consumer_tag: "c".into() }))
    );
    assert!(matches!(
        &harness.requests[..],
        [Request::Cancel { consumer: cancelled, .. }] if *cancelled == consumer
    ));
    harness.deliver(1, consumer, 4);
    assert_eq!(harness.take_frames(), []);
    harness.send_method(1, ack(3, true));
    assert_eq!(harness.take_settlements(), [(vec![1, 2, 3], Outcome::Accept)]);
    // The consumer tag can be reused.
    harness.consume("c", false);
}

#[test]
fn cancel_of_unknown_consumer_succeeds() {
    let mut harness = Harness::open();
    harness.take_frames();
    harness.send_method(1, cancel("nobody"));
    assert!(matches!(
        harness.take_method(1),
        AMQPClass::Basic(basic::AMQPMethod::CancelOk(ok)) if ok.consumer_tag.as_str() == "nobody"
    ));
    assert!(harness.requests.is_empty());
}

#[test]
fn in_flight_deliveries_precede_cancel_ok() {
    let mut harness = Harness::open();
    let consumer = harness.consume("c", false);
    let mut input = bytes::BytesMut::new();
    amqp_codec::method::write_method(&mut input, 1, &cancel("c"));
    assert!(matches!(harness.session.next_request(&mut input), Some(Request::Cancel { .. })));
    assert!(harness.session.wants_events_before_reply());
    harness.session.on_event(Event::Deliver(delivery(1, Some(consumer), 1, b"x")));
    harness.session.on_reply(Reply::Done);
    harness.feed(b"");
    let frames = harness.take_frames();
    assert!(matches!(
        &frames[0],
        ReceivedFrame::Method(1, AMQPClass::Basic(basic::AMQPMethod::Deliver(_)))
    ));
    assert!(matches!(
        &frames[3],
        ReceivedFrame::Method(1, AMQPClass::Basic(basic::AMQPMethod::CancelOk(_)))
    ));
    harness.requests.clear();
    harness.send_method(1, ack(1, false));
    assert_eq!(harness.take_settlements(), [(vec![1], Outcome::Accept)]);
}

#[test]
fn consume_ok_comes_before_deliveries() {
    let mut harness = Harness::open();
    let mut input = bytes::BytesMut::new();
    amqp_codec::method::write_method(&mut input, 1, &consume("q", "c", false));
    assert!(matches!(harness.session.next_request(&mut input), Some(Request::Consume(_))));
    assert!(!harness.session.wants_events_before_reply());
}

#[test]
fn cancel_notification_requires_capability() {
    let (mut harness, consumer) = with_unsettled(1);
    harness.event(Event::ConsumerCancelled { channel: 1, consumer, reason: QueueDeleted });
    harness.event(Event::ConsumerCancelled { channel: 1, consumer, reason: QueueDeleted });
    assert_eq!(
        harness.take_method(1),
        AMQPClass::Basic(basic::AMQPMethod::Cancel(basic::Cancel {
            consumer_tag: "c".into(),
            nowait: true
        }))
    );
    harness.send_method(1, ack(1, false));
    assert_eq!(harness.take_settlements().len(), 1);
    let mut harness = Harness::open_with(SessionConfig::default(), &FieldTable::default());
    let consumer = harness.consume("c", false);
    harness.event(Event::ConsumerCancelled { channel: 1, consumer, reason: QueueDeleted });
    assert_eq!(harness.take_frames(), []);
    // The connection stays open without the notification.
    assert!(harness.session.is_running());
}

#[test]
fn revoked_consumer_returns_deliveries_instead_of_sending_them() {
    let (mut harness, consumer) = with_unsettled(1);
    harness.event(Event::ConsumerRevoked { channel: 1, consumer });
    harness.deliver(1, consumer, 2);
    assert_eq!(harness.take_frames(), []);
    harness.send_method(1, ack(1, false));
    assert_eq!(
        harness.take_settlements(),
        [(vec![2], Outcome::Return), (vec![1], Outcome::Accept)]
    );
}

#[test]
fn no_ack_deliveries_use_tags_but_are_not_tracked() {
    let mut harness = Harness::open();
    let auto_ack = harness.consume("free", true);
    let manual_ack = harness.consume("held", false);
    harness.deliver(1, auto_ack, 1);
    harness.deliver(1, manual_ack, 2);
    harness.deliver(1, auto_ack, 3);
    harness.deliver(1, manual_ack, 4);
    harness.requests.clear();
    harness.take_frames();
    harness.send_method(1, ack(4, true));
    assert_eq!(harness.take_settlements(), [(vec![2, 4], Outcome::Accept)]);
    harness.send_method(1, ack(3, false));
    harness.expect_channel_close(1, 406, "PRECONDITION_FAILED - unknown delivery tag 3");
}

#[test]
fn get_returns_message_or_empty() {
    let mut harness = Harness::open();
    harness.take_frames();
    let get =
        |no_ack| AMQPClass::Basic(basic::AMQPMethod::Get(basic::Get { queue: "q".into(), no_ack }));
    harness.send_method(1, get(false));
    assert_eq!(
        harness.take_method(1),
        AMQPClass::Basic(basic::AMQPMethod::GetEmpty(basic::GetEmpty {}))
    );
    for (no_ack, seq) in [(true, 1), (false, 2)] {
        harness.replies.push(Reply::Get(Some(FetchedMessage {
            delivery: delivery(1, None, seq, b"body"),
            remaining: 7,
            timeout: None,
        })));
        harness.send_method(1, get(no_ack));
        let frames = harness.take_frames();
        assert!(matches!(
            &frames[0],
            ReceivedFrame::Method(1, AMQPClass::Basic(basic::AMQPMethod::GetOk(ok)))
                if ok.delivery_tag == seq && ok.message_count == 7 && !ok.redelivered
        ));
        assert_eq!(frames[2], ReceivedFrame::Body(1, b"body".to_vec()));
    }
    harness.requests.clear();
    harness.send_method(1, ack(0, true));
    assert_eq!(harness.take_settlements(), [(vec![2], Outcome::Accept)]);
}

#[test]
fn large_unread_replies_pause_input() {
    let mut harness = Harness::open();
    harness.take_frames();
    let get = basic::Get { queue: "q".into(), no_ack: true };
    let get = AMQPClass::Basic(basic::AMQPMethod::Get(get));
    let body = vec![7; 1 << 20];
    for seq in 1..=20 {
        harness.replies.push(Reply::Get(Some(FetchedMessage {
            delivery: delivery(1, None, seq, &body),
            remaining: 20 - seq as u32,
            timeout: None,
        })));
    }
    // All methods arrive in one read, and the harness drains the output only after parsing pauses.
    harness.send_methods(1, vec![get; 20]);
    assert_eq!(harness.requests.len(), 4);
    let mut frame_count = 0;
    for rounds in 1.. {
        frame_count += harness.take_frames().len();
        if harness.session.wants_read() && harness.replies.is_empty() {
            assert_eq!(rounds, 5);
            break;
        }
        harness.feed(b"");
    }
    // Each reply has a method frame, a header frame and nine body frames.
    assert_eq!(frame_count, 20 * 11);
}

#[test]
fn prefetch_size_is_not_implemented() {
    let mut harness = Harness::open();
    harness.feed(&[1, 0, 1, 0, 0, 0, 11, 0, 60, 0, 10, 0, 0, 1, 0, 0, 5, 0, 0xce]);
    harness.expect_close(540, "NOT_IMPLEMENTED - prefetch_size!=0 (256)");
}

#[test]
fn default_prefetch_applies_until_the_channel_sets_one() {
    let config = SessionConfig {
        limits: Limits { default_prefetch: 7, ..Limits::default() },
        ..SessionConfig::default()
    };
    let mut harness = Harness::open_with(config, &FieldTable::default());
    harness.send_methods(
        1,
        [
            consume("q", "a", false),
            consume("q", "b", true),
            qos(0, false),
            consume("q", "c", false),
        ],
    );
    let flows = harness.requests.iter().filter_map(|request| match request {
        Request::Consume(consume) => Some(consume.flow),
        _ => None,
    });
    assert_eq!(flows.collect::<Vec<_>>(), [7, 0, 0].map(Flow::Prefetch));
}

#[test]
fn prefetch_applies_only_to_new_consumers() {
    let mut harness = Harness::open();
    harness.send_methods(
        1,
        [
            consume("q", "a", false),
            qos(5, false),
            consume("q", "b", false),
            consume("q", "c", true),
            qos(0, false),
            consume("q", "d", false),
        ],
    );
    let flows: Vec<_> = harness
        .requests
        .iter()
        .map(|request| match request {
            Request::Consume(consume) => consume.flow,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(flows, [Flow::Prefetch(0), Flow::Prefetch(5), Flow::Prefetch(0), Flow::Prefetch(0)]);
}

/// Simulates demand from a queue that never runs empty. Returns the number of deliveries.
fn signal_demand(harness: &mut Harness, consumer: ConsumerId, seq: &mut u64) -> u32 {
    harness.requests.clear();
    harness.event(Event::Demand { channel: 1, consumer });
    serve_grants(harness, seq)
}

fn serve_grants(harness: &mut Harness, seq: &mut u64) -> u32 {
    let mut delivered = 0;
    while let Some(position) =
        harness.requests.iter().position(|request| matches!(request, Request::Grant { .. }))
    {
        let Request::Grant { consumer, count, .. } = harness.requests.remove(position) else {
            unreachable!()
        };
        for _ in 0..count {
            *seq += 1;
            delivered += 1;
            harness.deliver(1, consumer, *seq);
        }
        harness.event(Event::Demand { channel: 1, consumer });
    }
    delivered
}

#[test]
fn global_prefetch_limits_all_consumers() {
    let mut harness = Harness::open();
    let mut seq = 0;
    harness.send_method(1, qos(4, true));
    let a = harness.consume("a", false);
    let b = harness.consume("b", false);
    assert!(harness.requests.iter().all(
        |request| !matches!(request, Request::Consume(consume) if consume.flow != Flow::Granted)
    ));
    assert_eq!(signal_demand(&mut harness, a, &mut seq), 4);
    assert_eq!(signal_demand(&mut harness, b, &mut seq), 0);
    // Each settlement frees one slot.
    harness.send_method(1, ack(1, false));
    assert_eq!(serve_grants(&mut harness, &mut seq), 1);
    // A limit below the unsettled count stops deliveries until enough are settled.
    harness.send_method(1, qos(2, true));
    harness.send_methods(1, [ack(2, false), ack(3, false)]);
    assert_eq!(serve_grants(&mut harness, &mut seq), 0);
    harness.send_method(1, ack(4, false));
    assert_eq!(serve_grants(&mut harness, &mut seq), 1);
    // A higher limit takes effect immediately.
    harness.send_method(1, qos(10, true));
    assert_eq!(serve_grants(&mut harness, &mut seq), 8);
    assert_eq!(harness.session.status().channels[0].unsettled, 10);
    harness.send_method(1, ack(0, true));
    assert_eq!(serve_grants(&mut harness, &mut seq), 10);
}

#[test]
fn global_prefetch_applies_to_existing_consumers() {
    let mut harness = Harness::open();
    let mut seq = 0;
    let a = harness.consume("a", false);
    harness.send_method(1, qos(2, false));
    let b = harness.consume("b", false);
    harness.consume("no acks", true);
    harness.deliver(1, a, 101);
    harness.deliver(1, b, 102);
    harness.requests.clear();
    harness.send_method(1, qos(4, true));
    let limited: Vec<_> = harness
        .requests
        .iter()
        .map(|request| match request {
            Request::RequireGrants { consumer, .. } => *consumer,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(limited, [a, b]);
    // Two messages are unsettled, and the prefetch count of `b` allows one more.
    assert_eq!(signal_demand(&mut harness, b, &mut seq), 1);
    assert_eq!(signal_demand(&mut harness, a, &mut seq), 1);
    // An in-flight delivery is counted on arrival.
    harness.deliver(1, a, 103);
    harness.send_method(1, ack(1, false));
    assert_eq!(serve_grants(&mut harness, &mut seq), 0);
    harness.send_method(1, ack(4, false));
    assert_eq!(serve_grants(&mut harness, &mut seq), 1);
    // Changing the limit does not notify the queues again.
    harness.send_method(1, qos(5, true));
    assert!(
        !harness.requests.iter().any(|request| matches!(request, Request::RequireGrants { .. }))
    );
    assert_eq!(serve_grants(&mut harness, &mut seq), 1);
}

#[test]
fn global_prefetch_counts_uncommitted_acks() {
    let (mut harness, consumer) = with_unsettled(2);
    let mut seq = 2;
    harness.send_method(1, AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {})));
    harness.send_methods(1, [ack(2, true), qos(3, true)]);
    assert_eq!(signal_demand(&mut harness, consumer, &mut seq), 1);
    harness.send_method(1, AMQPClass::Tx(tx::AMQPMethod::Commit(tx::Commit {})));
    assert_eq!(serve_grants(&mut harness, &mut seq), 2);
}

#[test]
fn global_prefetch_is_shared_fairly() {
    let mut harness = Harness::open();
    harness.send_method(1, qos(10, true));
    let a = harness.consume("a", false);
    let b = harness.consume("b", false);
    harness.requests.clear();
    let grants = |harness: &mut Harness| -> Vec<(ConsumerId, u32)> {
        harness
            .requests
            .drain(..)
            .filter_map(|request| match request {
                Request::Grant { consumer, count, .. } => Some((consumer, count)),
                _ => None,
            })
            .collect()
    };
    harness.event(Event::Demand { channel: 1, consumer: a });
    assert_eq!(grants(&mut harness), [(a, 10)]);
    harness.event(Event::Demand { channel: 1, consumer: b });
    assert_eq!(grants(&mut harness), []);
    // Slots unused by `a` go to `b`.
    harness.event(Event::GrantUnused { channel: 1, consumer: a, count: 7 });
    assert_eq!(grants(&mut harness), [(b, 7)]);
    for seq in 1..=3 {
        harness.deliver(1, a, seq);
    }
    harness.event(Event::Demand { channel: 1, consumer: a });
    assert_eq!(grants(&mut harness), []);
    harness.send_method(1, ack(2, true));
    assert_eq!(grants(&mut harness), [(a, 2)]);
    // Cancelling a consumer frees its grants.
    harness.event(Event::Demand { channel: 1, consumer: a });
    harness.send_method(1, cancel("b"));
    assert_eq!(grants(&mut harness), [(a, 7)]);
}

#[test]
fn global_prefetch_skips_no_consumer() {
    let mut harness = Harness::open();
    harness.send_method(1, qos(5, true));
    let consumers = ["a", "b", "c", "d", "e"].map(|tag| harness.consume(tag, false));
    harness.requests.clear();
    harness.event(Event::Demand { channel: 1, consumer: consumers[0] });
    for seq in 1..=5 {
        harness.deliver(1, consumers[0], seq);
    }
    for consumer in consumers {
        harness.event(Event::Demand { channel: 1, consumer });
    }
    harness.requests.clear();
    // Five slots become free for five waiting consumers.
    harness.send_method(1, ack(5, true));
    let mut granted: Vec<(ConsumerId, u32)> = harness
        .requests
        .iter()
        .filter_map(|request| match request {
            Request::Grant { consumer, count, .. } => Some((*consumer, *count)),
            _ => None,
        })
        .collect();
    granted.sort_unstable();
    assert_eq!(granted, consumers.map(|consumer| (consumer, 1)));
}

#[test]
fn global_and_consumer_prefetch_both_apply() {
    let mut harness = Harness::open();
    let mut seq = 0;
    harness.send_methods(1, [qos(10, true), qos(3, false)]);
    let a = harness.consume("a", false);
    let b = harness.consume("b", false);
    assert_eq!(signal_demand(&mut harness, a, &mut seq), 3);
    assert_eq!(signal_demand(&mut harness, b, &mut seq), 3);
    harness.send_method(1, ack(1, false));
    assert_eq!(serve_grants(&mut harness, &mut seq), 1);
}

#[test]
fn global_prefetch_can_be_removed() {
    let mut harness = Harness::open();
    harness.send_method(1, qos(1, true));
    let a = harness.consume("a", false);
    harness.send_method(1, qos(0, true));
    harness.requests.clear();
    harness.event(Event::Demand { channel: 1, consumer: a });
    assert!(matches!(&harness.requests[..], [Request::Grant { count: 1000, .. }]));
}

#[test]
fn get_does_not_count_against_global_prefetch() {
    let mut harness = Harness::open();
    let mut seq = 0;
    harness.send_method(1, qos(1, true));
    let a = harness.consume("a", false);
    harness.replies.push(Reply::Get(Some(FetchedMessage {
        delivery: delivery(1, None, 100, b""),
        remaining: 0,
        timeout: None,
    })));
    harness.send_method(
        1,
        AMQPClass::Basic(basic::AMQPMethod::Get(basic::Get { queue: "q".into(), no_ack: false })),
    );
    assert_eq!(signal_demand(&mut harness, a, &mut seq), 1);
    harness.send_method(1, ack(1, false));
    assert_eq!(serve_grants(&mut harness, &mut seq), 0);
}

#[test]
fn heartbeats_are_sent_and_monitored() {
    let mut harness = Harness::open();
    harness.take_frames();
    // The negotiated heartbeat interval is 60 s.
    assert_eq!(harness.session.deadline(), 30_000);
    harness.tick(30_000);
    assert_eq!(harness.take_frames(), [], "the handshake counts as traffic");
    harness.tick(60_000);
    assert_eq!(harness.take_frames(), [ReceivedFrame::Heartbeat]);
    harness.send_method(1, qos(1, false));
    harness.take_frames();
    harness.tick(90_000);
    assert_eq!(harness.take_frames(), [], "qos-ok counts as traffic");
    for now in [120_000, 150_000, 180_000] {
        harness.tick(now);
        assert_eq!(harness.take_frames(), [ReceivedFrame::Heartbeat]);
    }
    assert!(harness.session.is_running());
    harness.tick(210_000);
    assert!(harness.session.wants_close());
    assert_eq!(harness.session.close_reason(), Some("missed heartbeats from client for 120s"));
}

#[test]
fn blocked_connection_has_no_heartbeat_timeout() {
    let mut harness = Harness::open();
    harness.event(Event::Blocked(FlowReason::MemoryAlarm));
    harness.publish(1, "", "q", b"x");
    for now in 1..20 {
        harness.tick(now * 30_000);
    }
    assert!(harness.session.is_running());
}

#[test]
fn refused_subscriptions_leave_no_consumer() {
    let mut harness = Harness::open();
    harness.take_frames();
    let text = "queue 'q' in vhost '/' in exclusive use";
    harness.replies.push(Reply::Refused(Error::new(403, text)));
    harness.send_method(1, consume("q", "c", false));
    harness.expect_channel_close(1, 403, &format!("ACCESS_REFUSED - {text}"));
}

fn get_with_timeout(harness: &mut Harness, seq: u64) {
    let (delivery, timeout) = (delivery(1, None, seq, b""), Some(Millis(100)));
    harness.replies.push(Reply::Get(Some(FetchedMessage { delivery, remaining: 0, timeout })));
    let get = basic::Get { queue: "q".into(), no_ack: false };
    harness.send_method(1, AMQPClass::Basic(basic::AMQPMethod::Get(get)));
}

fn expect_ack_timeout(harness: &mut Harness, at: u64) {
    harness.take_frames();
    harness.tick(at - 1);
    assert_eq!((harness.take_frames(), harness.session.deadline()), (vec![], at));
    harness.tick(at);
    harness.expect_channel_close(1, 406, &Error::ack_timeout(1, 100).reply_text());
}

#[test]
fn only_an_unacknowledged_get_times_out() {
    let mut harness = Harness::open();
    get_with_timeout(&mut harness, 1);
    harness.tick(50);
    get_with_timeout(&mut harness, 2);
    harness.send_method(1, ack(1, false));
    expect_ack_timeout(&mut harness, 150);
    assert_eq!(
        harness.take_settlements(),
        [(vec![1], Outcome::Accept), (vec![2], Outcome::Return)]
    );
}

#[test]
fn an_uncommitted_acknowledgement_does_not_stop_the_timeout() {
    let mut harness = Harness::open();
    harness.send_method(1, AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {})));
    get_with_timeout(&mut harness, 1);
    harness.send_method(1, ack(1, false));
    expect_ack_timeout(&mut harness, 100);
}

#[test]
fn a_delivery_of_a_cancelled_consumer_times_out() {
    let mut harness = Harness::open();
    let (consumer, timeout) = (ConsumerId(7), Some(Millis(100)));
    harness.replies.push(Reply::Consuming { consumer, queue: QueueId(1), timeout });
    harness.consume("c", false);
    harness.deliver(1, consumer, 1);
    harness.send_method(1, cancel("c"));
    expect_ack_timeout(&mut harness, 100);
}
