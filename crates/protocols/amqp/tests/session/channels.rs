//! Tests of the channel lifecycle, `channel.flow` and cleanup on close.

use amq_protocol::protocol::{AMQPClass, access, basic, channel};
use amqp::config::SessionConfig;
use client_api::request::{Error, Event, FetchedMessage, Outcome, Reply, Request};
use connection_driver::session::Session as _;
use model::cancel::CancelReason::QueueDeleted;
use model::id::ConsumerId;

use crate::harness::{Harness, ReceivedFrame, ack, capabilities, close_ok, consume};

fn open() -> AMQPClass {
    AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {}))
}

fn close() -> AMQPClass {
    AMQPClass::Channel(channel::AMQPMethod::Close(channel::Close::default()))
}

fn flow(active: bool) -> AMQPClass {
    AMQPClass::Channel(channel::AMQPMethod::Flow(channel::Flow { active }))
}

#[test]
fn duplicate_channel_open_is_refused() {
    let mut harness = Harness::open();
    harness.send_method(1, open());
    harness.expect_close(504, "CHANNEL_ERROR - second 'channel.open' seen");
}

#[test]
fn methods_need_an_open_channel() {
    for method in [consume("q", "", false), close(), close_ok(), ack(1, false)] {
        let mut harness = Harness::open();
        harness.send_method(2, method);
        harness.expect_close(504, "CHANNEL_ERROR - expected 'channel.open'");
    }
    let mut harness = Harness::open();
    harness.publish(2, "", "q", b"x");
    harness.expect_close(504, "CHANNEL_ERROR - expected 'channel.open'");
}

#[test]
fn channel_max_is_enforced() {
    let config = SessionConfig { channel_max: 3, ..SessionConfig::default() };
    let mut harness = Harness::new(config);
    harness.feed(b"AMQP\x00\x00\x09\x01");
    harness.send_method(0, crate::harness::start_ok(&capabilities()));
    harness.send_method(0, crate::harness::tune_ok(3, 131_072, 0));
    harness.send_method(0, crate::harness::open("/"));
    for number in 1..=3 {
        harness.open_channel(number);
    }
    harness.send_method(4, open());
    harness.expect_close(
        530,
        "NOT_ALLOWED - number of channels opened (3) has reached the negotiated channel_max (3)",
    );
}

#[test]
fn a_channel_number_above_channel_max_is_named_in_the_error() {
    let mut harness = Harness::new(SessionConfig::default());
    harness.feed(b"AMQP\x00\x00\x09\x01");
    harness.send_method(0, crate::harness::start_ok(&capabilities()));
    harness.send_method(0, crate::harness::tune_ok(100, 131_072, 0));
    harness.send_method(0, crate::harness::open("/"));
    harness.open_channel(1);
    harness.send_method(101, open());
    harness.expect_close(
        530,
        "NOT_ALLOWED - channel number 101 exceeds the negotiated channel_max (100)",
    );
}

#[test]
fn a_refused_channel_closes_the_connection() {
    let mut harness = Harness::open();
    let text = "number of channels opened for user 'guest' has reached the maximum allowed user limit of (1)";
    harness.replies.push(Reply::Refused(Error::not_allowed(text)));
    harness.send_method(2, open());
    harness.expect_close(530, &format!("NOT_ALLOWED - {text}"));
}

#[test]
fn pausing_channel_flow_is_not_implemented() {
    let mut harness = Harness::open();
    harness.take_frames();
    harness.send_method(1, flow(true));
    assert_eq!(
        harness.take_method(1),
        AMQPClass::Channel(channel::AMQPMethod::FlowOk(channel::FlowOk { active: true }))
    );
    harness.send_method(1, flow(false));
    harness.expect_close(540, "NOT_IMPLEMENTED - active=false");
}

#[test]
fn access_request_always_succeeds() {
    let mut harness = Harness::open();
    harness.take_frames();
    harness.send_method(1, AMQPClass::Access(access::AMQPMethod::Request(Default::default())));
    assert_eq!(harness.take_bytes(), [1, 0, 1, 0, 0, 0, 6, 0, 30, 0, 11, 0, 1, 0xce]);
}

#[test]
fn frames_are_discarded_until_close_ok() {
    let mut harness = Harness::open();
    harness.open_channel(2);
    harness.requests.clear();
    harness.send_method(1, ack(99, false));
    harness.expect_channel_close(1, 406, "PRECONDITION_FAILED - unknown delivery tag 99");
    assert!(matches!(harness.requests.remove(0), Request::ChannelClosed { channel: 1, .. }));
    harness.send_methods(1, [ack(1, false), ack(2, true), consume("q", "", false)]);
    harness.publish(1, "", "q", b"lost");
    // Content frames are discarded too.
    harness.feed(&[2, 0, 1, 0, 0, 0, 1, 0, 0xce]);
    assert!(harness.requests.is_empty());
    assert_eq!(harness.take_frames(), []);
    // The other channel is unaffected.
    harness.publish(2, "", "q", b"kept");
    assert_eq!(harness.requests.len(), 1);
    harness.send_method(1, close_ok());
    assert_eq!(harness.take_frames(), []);
    harness.open_channel(1);
    harness.publish(1, "", "q", b"kept");
    assert_eq!(harness.requests.len(), 3);
}

#[test]
fn simultaneous_close_frees_channel() {
    let mut harness = Harness::open();
    harness.send_method(1, ack(99, false));
    harness.take_frames();
    harness.send_method(1, close());
    assert_eq!(harness.take_method(1), close_ok());
    harness.send_method(1, close_ok());
    harness.open_channel(1);
}

#[test]
fn close_identifies_failed_method() {
    let mut harness = Harness::open();
    harness.take_frames();
    harness.replies.push(Reply::Refused(Error::not_found("no queue 'q' in vhost '/'")));
    harness.send_method(1, consume("q", "", false));
    match harness.take_method(1) {
        AMQPClass::Channel(channel::AMQPMethod::Close(close)) => {
            assert_eq!(close.reply_text.as_str(), "NOT_FOUND - no queue 'q' in vhost '/'");
            assert_eq!((close.class_id, close.method_id), (60, 20));
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn settlements_precede_channel_close() {
    let mut harness = Harness::open();
    let consumer = harness.consume("c", false);
    for seq in 1..=4 {
        harness.deliver(1, consumer, seq);
    }
    harness.requests.clear();
    harness.send_methods(1, [ack(1, false), ack(2, false), close()]);
    assert!(matches!(
        &harness.requests[..],
        [
            Request::Settle { outcome: Outcome::Accept, unsettled, .. },
            Request::ChannelClosed { channel: 1, consumers, unsettled: rest },
        ] if unsettled.len() == 2
            && consumers[0].0 == consumer
            && rest.iter().map(|message| message.seq.0).eq([3, 4])
    ));
}

#[test]
fn confirms_are_written_before_close_ok() {
    let mut harness = Harness::open();
    harness.send_method(1, crate::harness::confirm_select());
    harness.publish(1, "", "q", b"x");
    harness.take_frames();
    harness.session.on_event(Event::Confirmed { channel: 1, number: 1 });
    harness.send_method(1, close());
    assert_eq!(
        harness.take_frames(),
        [ReceivedFrame::Method(1, ack(1, false)), ReceivedFrame::Method(1, close_ok())]
    );
}

#[test]
fn events_for_unknown_channels_and_consumers_are_ignored() {
    let mut harness = Harness::open();
    let consumer = harness.consume("c", false);
    harness.deliver(1, ConsumerId(77), 1);
    harness.deliver(9, consumer, 1);
    harness.send_method(1, close());
    harness.take_frames();
    harness.deliver(1, consumer, 1);
    harness.event(Event::ConsumerCancelled { channel: 1, consumer, reason: QueueDeleted });
    harness.event(Event::Confirmed { channel: 1, number: 1 });
    assert_eq!(harness.take_frames(), []);
}

#[test]
fn the_broker_may_close_a_channel() {
    let mut harness = Harness::open();
    harness.take_frames();
    let error = Error::precondition("delivery acknowledgement on channel 1 timed out");
    harness.event(Event::CloseChannel { channel: 1, error });
    harness.expect_channel_close(
        1,
        406,
        "PRECONDITION_FAILED - delivery acknowledgement on channel 1 timed out",
    );
}

#[test]
fn the_broker_may_close_the_connection() {
    let mut harness = Harness::open();
    let consumer = harness.consume("c", false);
    harness.deliver(1, consumer, 1);
    harness.requests.clear();
    harness.event(Event::Close(Error::new(
        320,
        "broker forced connection closure with reason 'shutdown'",
    )));
    harness.expect_close(
        320,
        "CONNECTION_FORCED - broker forced connection closure with reason 'shutdown'",
    );
    assert!(matches!(
        &harness.requests[..],
        [Request::ChannelClosed { unsettled, .. }] if unsettled.len() == 1
    ));
}

#[test]
fn connection_loss_requeues_unsettled_messages() {
    let mut harness = Harness::open();
    let consumer = harness.consume("c", false);
    harness.deliver(1, consumer, 1);
    harness.requests.clear();
    harness.session.on_disconnected();
    harness.feed(b"");
    assert!(matches!(
        &harness.requests[..],
        [Request::ChannelClosed { unsettled, .. }] if unsettled.len() == 1
    ));
    assert_eq!(harness.session.close_reason(), Some("client unexpectedly closed the connection"));
}

#[test]
fn get_reply_for_closed_channel_is_requeued() {
    let mut harness = Harness::open();
    harness.take_frames();
    let mut input = bytes::BytesMut::new();
    let get = basic::Get { queue: "q".into(), no_ack: false };
    amqp_codec::method::write_method(&mut input, 1, &AMQPClass::Basic(basic::AMQPMethod::Get(get)));
    assert!(matches!(harness.session.next_request(&mut input), Some(Request::Get { .. })));
    harness.session.on_event(Event::CloseChannel { channel: 1, error: Error::not_found("x") });
    let delivery = crate::harness::delivery(1, None, 5, b"");
    harness.session.on_reply(Reply::Get(Some(FetchedMessage {
        delivery,
        remaining: 0,
        timeout: None,
    })));
    harness.feed(b"");
    assert_eq!(harness.take_settlements(), [(vec![5], Outcome::Return)]);
}
