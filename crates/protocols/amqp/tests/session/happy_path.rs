//! The happy path: open, declare, publish with confirms, consume, acknowledge, close.

use amq_protocol::protocol::{AMQPClass, basic, connection, queue};
use amqp::config::SessionConfig;
use client_api::request::{Event, Outcome, Request};
use connection_driver::session::Session as _;

use crate::harness::{
    Harness, ReceivedFrame, ack, capabilities, confirm_select, open, start_ok, tune_ok,
};

#[test]
fn open_publish_consume_ack_and_close() {
    let mut harness = Harness::new(SessionConfig::default());
    harness.feed(b"AMQP\x00\x00\x09\x01");
    assert!(matches!(
        harness.take_method(0),
        AMQPClass::Connection(connection::AMQPMethod::Start(start))
            if start.mechanisms.as_bytes() == b"PLAIN AMQPLAIN" && start.version_minor == 9
    ));
    harness.send_method(0, start_ok(&capabilities()));
    assert!(matches!(
        harness.take_method(0),
        AMQPClass::Connection(connection::AMQPMethod::Tune(connection::Tune {
            channel_max: 2047,
            frame_max: 131_072,
            heartbeat: 60
        }))
    ));
    harness.send_method(0, tune_ok(100, 65536, 10));
    harness.send_method(0, open("/"));
    assert!(matches!(
        harness.take_method(0),
        AMQPClass::Connection(connection::AMQPMethod::OpenOk(_))
    ));
    harness.open_channel(1);
    harness.send_method(
        1,
        AMQPClass::Queue(queue::AMQPMethod::Declare(queue::Declare {
            queue: "q".into(),
            durable: true,
            ..queue::Declare::default()
        })),
    );
    assert!(matches!(
        harness.take_method(1),
        AMQPClass::Queue(queue::AMQPMethod::DeclareOk(ok)) if ok.queue.as_str() == "q"
    ));
    harness.send_method(1, confirm_select());
    harness.take_frames();
    harness.requests.clear();
    harness.publish(1, "", "q", b"one");
    harness.publish(1, "", "q", b"two");
    let published: Vec<_> = harness
        .requests
        .drain(..)
        .map(|request| match request {
            Request::Publish(publish) => (
                publish.confirm,
                publish.message.routing_key().to_owned(),
                publish.message.body().to_vec(),
            ),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(
        published,
        [(Some(1), "q".to_owned(), b"one".to_vec()), (Some(2), "q".to_owned(), b"two".to_vec())]
    );
    harness.session.on_event(Event::Confirmed { channel: 1, number: 1 });
    harness.event(Event::Confirmed { channel: 1, number: 2 });
    assert_eq!(harness.take_frames(), [ReceivedFrame::Method(1, ack(2, true))]);
    let consumer = harness.consume("c", false);
    harness.deliver(1, consumer, 1);
    harness.deliver(1, consumer, 2);
    let frames = harness.take_frames();
    assert_eq!(frames.len(), 6);
    assert!(matches!(
        &frames[3],
        ReceivedFrame::Method(1, AMQPClass::Basic(basic::AMQPMethod::Deliver(deliver)))
            if deliver.delivery_tag == 2 && deliver.consumer_tag.as_str() == "c"
                && deliver.exchange.as_str() == "x" && deliver.routing_key.as_str() == "k"
    ));
    assert_eq!(frames[5], ReceivedFrame::Body(1, b"hello".to_vec()));
    harness.send_methods(1, [ack(1, false), ack(2, false)]);
    assert_eq!(harness.take_settlements(), [(vec![1, 2], Outcome::Accept)]);
    harness.send_method(
        0,
        AMQPClass::Connection(connection::AMQPMethod::Close(connection::Close::default())),
    );
    assert!(matches!(
        harness.take_method(0),
        AMQPClass::Connection(connection::AMQPMethod::CloseOk(_))
    ));
    assert!(harness.session.wants_close());
    assert_eq!(harness.session.close_reason(), None);
}
