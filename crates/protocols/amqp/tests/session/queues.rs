//! Tests of exchange, queue and binding methods: name resolution, responses and `no-wait`.

use amq_protocol::protocol::{AMQPClass, basic, channel, exchange, queue};
use client_api::request::{Error, Reply, Request};

use crate::harness::{Harness, ReceivedFrame};

fn declare(name: &str, passive: bool, nowait: bool) -> AMQPClass {
    AMQPClass::Queue(queue::AMQPMethod::Declare(queue::Declare {
        queue: name.into(),
        passive,
        nowait,
        ..queue::Declare::default()
    }))
}

fn bind(queue: &str, key: &str) -> AMQPClass {
    AMQPClass::Queue(queue::AMQPMethod::Bind(queue::Bind {
        queue: queue.into(),
        exchange: "x".into(),
        routing_key: key.into(),
        ..queue::Bind::default()
    }))
}

fn purge(queue: &str) -> AMQPClass {
    AMQPClass::Queue(queue::AMQPMethod::Purge(queue::Purge { queue: queue.into(), nowait: false }))
}

#[test]
fn an_empty_name_means_the_last_declared_queue() {
    let mut harness = Harness::open();
    harness.send_methods(
        1,
        [
            declare("", false, false),
            bind("", ""),
            bind("", "key"),
            bind("other", ""),
            purge(""),
            crate::harness::consume("", "c", true),
            AMQPClass::Basic(basic::AMQPMethod::Get(basic::Get::default())),
            AMQPClass::Queue(queue::AMQPMethod::Delete(queue::Delete::default())),
        ],
    );
    let names: Vec<String> = harness
        .requests
        .iter()
        .map(|request| match request {
            Request::QueueDeclare(declare) => format!("declare {}", declare.queue),
            Request::Bind(bind) => format!("bind {} {}", bind.destination, bind.routing_key),
            Request::QueuePurge { queue, .. } => format!("purge {queue}"),
            Request::Consume(consume) => format!("consume {}", consume.queue),
            Request::Get { queue, .. } => format!("get {queue}"),
            Request::QueueDelete { queue, .. } => format!("delete {queue}"),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(
        names,
        [
            "declare ",
            "bind amq.gen-1 amq.gen-1",
            "bind amq.gen-1 key",
            "bind other ",
            "purge amq.gen-1",
            "consume amq.gen-1",
            "get amq.gen-1",
            "delete amq.gen-1"
        ]
    );
}

#[test]
fn empty_name_without_declared_queue_is_not_found() {
    for method in [
        bind("", ""),
        bind("", "key"),
        purge(""),
        crate::harness::consume("", "c", true),
        AMQPClass::Basic(basic::AMQPMethod::Get(basic::Get::default())),
        AMQPClass::Queue(queue::AMQPMethod::Unbind(queue::Unbind::default())),
        AMQPClass::Queue(queue::AMQPMethod::Delete(queue::Delete::default())),
    ] {
        let mut harness = Harness::open();
        harness.send_method(1, method);
        harness.expect_channel_close(1, 404, "NOT_FOUND - no previously declared queue");
    }
}

#[test]
fn last_declared_queue_is_per_channel() {
    let mut harness = Harness::open();
    harness.send_method(1, declare("q", true, true));
    harness.open_channel(2);
    harness.send_method(2, purge(""));
    harness.expect_channel_close(2, 404, "NOT_FOUND - no previously declared queue");
    harness.send_method(1, purge(""));
    assert!(matches!(
        harness.take_method(1),
        AMQPClass::Queue(queue::AMQPMethod::PurgeOk(queue::PurgeOk { message_count: 3 }))
    ));
}

#[test]
fn line_breaks_are_stripped_from_names() {
    let mut harness = Harness::open();
    harness.send_methods(
        1,
        [
            declare("a\r\nb", false, false),
            AMQPClass::Exchange(exchange::AMQPMethod::Declare(exchange::Declare {
                exchange: "\nx\r".into(),
                kind: "direct".into(),
                ..exchange::Declare::default()
            })),
        ],
    );
    assert!(
        matches!(&harness.requests[0], Request::QueueDeclare(declare) if declare.queue == "ab")
    );
    assert!(
        matches!(&harness.requests[1], Request::ExchangeDeclare(declare) if declare.exchange == "x")
    );
}

#[test]
fn no_wait_suppresses_response() {
    let mut harness = Harness::open();
    harness.take_frames();
    let exchange = |method| AMQPClass::Exchange(method);
    harness.send_methods(
        1,
        [
            declare("q", false, true),
            AMQPClass::Queue(queue::AMQPMethod::Bind(queue::Bind {
                nowait: true,
                ..queue::Bind::default()
            })),
            AMQPClass::Queue(queue::AMQPMethod::Purge(queue::Purge {
                queue: "q".into(),
                nowait: true,
            })),
            AMQPClass::Queue(queue::AMQPMethod::Delete(queue::Delete {
                queue: "q".into(),
                nowait: true,
                ..queue::Delete::default()
            })),
            exchange(exchange::AMQPMethod::Declare(exchange::Declare {
                nowait: true,
                ..exchange::Declare::default()
            })),
            exchange(exchange::AMQPMethod::Bind(exchange::Bind {
                nowait: true,
                ..exchange::Bind::default()
            })),
            exchange(exchange::AMQPMethod::Unbind(exchange::Unbind {
                nowait: true,
                ..exchange::Unbind::default()
            })),
            exchange(exchange::AMQPMethod::Delete(exchange::Delete {
                nowait: true,
                ..exchange::Delete::default()
            })),
            AMQPClass::Basic(basic::AMQPMethod::Consume(basic::Consume {
                queue: "q".into(),
                consumer_tag: "c".into(),
                nowait: true,
                ..basic::Consume::default()
            })),
            AMQPClass::Basic(basic::AMQPMethod::Cancel(basic::Cancel {
                consumer_tag: "c".into(),
                nowait: true,
            })),
            AMQPClass::Basic(basic::AMQPMethod::Cancel(basic::Cancel {
                consumer_tag: "unknown".into(),
                nowait: true,
            })),
            AMQPClass::Confirm(amq_protocol::protocol::confirm::AMQPMethod::Select(
                amq_protocol::protocol::confirm::Select { nowait: true },
            )),
        ],
    );
    assert_eq!(harness.take_frames(), []);
    assert_eq!(harness.requests.len(), 10);
}

#[test]
fn each_method_gets_matching_response() {
    let mut harness = Harness::open();
    harness.take_frames();
    harness.send_methods(
        1,
        [
            declare("q", false, false),
            bind("q", ""),
            AMQPClass::Queue(queue::AMQPMethod::Unbind(queue::Unbind {
                queue: "q".into(),
                ..queue::Unbind::default()
            })),
            purge("q"),
            AMQPClass::Queue(queue::AMQPMethod::Delete(queue::Delete {
                queue: "q".into(),
                ..queue::Delete::default()
            })),
            AMQPClass::Exchange(exchange::AMQPMethod::Declare(exchange::Declare::default())),
            AMQPClass::Exchange(exchange::AMQPMethod::Bind(exchange::Bind::default())),
            AMQPClass::Exchange(exchange::AMQPMethod::Unbind(exchange::Unbind::default())),
            AMQPClass::Exchange(exchange::AMQPMethod::Delete(exchange::Delete::default())),
        ],
    );
    let ids: Vec<(u16, u16)> = harness
        .take_frames()
        .into_iter()
        .map(|frame| match frame {
            ReceivedFrame::Method(1, class) => {
                (class.get_amqp_class_id(), class.get_amqp_method_id())
            }
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(
        ids,
        [(50, 11), (50, 21), (50, 51), (50, 31), (50, 41), (40, 11), (40, 31), (40, 51), (40, 21)]
    );
}

#[test]
fn reply_code_selects_channel_or_connection_close() {
    let locked = "cannot obtain exclusive access to locked queue 'q' in vhost '/'. It could be originally declared on another connection or the exclusive property value does not match that of the original declaration.";
    let mut harness = Harness::open();
    harness.take_frames();
    harness.replies.push(Reply::Refused(Error::new(405, locked)));
    harness.send_method(1, declare("q", false, false));
    harness.expect_channel_close(1, 405, &format!("RESOURCE_LOCKED - {locked}"));
    let mut harness = Harness::open();
    harness.replies.push(Reply::Refused(Error::not_found("no queue 'q' in vhost '/'")));
    harness.take_frames();
    harness.send_method(1, declare("q", true, false));
    harness.expect_channel_close(1, 404, "NOT_FOUND - no queue 'q' in vhost '/'");
    let mut harness = Harness::open();
    harness.replies.push(Reply::Refused(Error::new(503, "unknown exchange type 'x'")));
    harness.send_method(
        1,
        AMQPClass::Exchange(exchange::AMQPMethod::Declare(exchange::Declare::default())),
    );
    harness.expect_close(503, "COMMAND_INVALID - unknown exchange type 'x'");
}

#[test]
fn methods_after_an_error_in_the_same_read_are_discarded() {
    let mut harness = Harness::open();
    harness.take_frames();
    harness.replies.push(Reply::Refused(Error::not_found("x")));
    harness.send_methods(1, [declare("q", true, false), declare("r", false, false), bind("r", "")]);
    assert!(matches!(harness.take_method(1), AMQPClass::Channel(channel::AMQPMethod::Close(_))));
    assert_eq!(harness.requests.len(), 2);
}
