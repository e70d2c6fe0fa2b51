//! Measures the session's CPU time per publish, delivery, acknowledgement and confirm.
//!
//! `cargo run --release -p amqp --example session_cost`

#![expect(clippy::print_stdout, reason = "reports results on stdout")]
#![expect(clippy::disallowed_methods, reason = "measures time")]
#![expect(clippy::cast_precision_loss, reason = "approximate figures for display")]

use std::hint::black_box;
use std::sync::Arc;
use std::time::Instant;

use amqp::config::SessionConfig;
use amqp::session::Session;
use bytes::BytesMut;
use client_api::request::{Delivery, Event, Reply, Request};
use connection_driver::session::Session as _;
use model::id::{ConsumerId, QueueId, Seq};
use model::message::Message;

const MESSAGE_COUNT: u64 = 2_000_000;
const BATCH_SIZE: u64 = 1000;

fn main() {
    bench_publishes(16, false);
    bench_publishes(16, true);
    bench_publishes(1024, false);
    bench_publishes(1024, true);
    for size in [16, 1024, 4096, 16384] {
        bench_deliveries(size);
    }
    bench_acks(1);
    bench_acks(10);
}

fn open_session() -> Session {
    use amq_protocol::protocol::{AMQPClass, basic, channel, connection};
    use amqp_codec::method::write_method;
    let mut session = Session::new(Arc::new(SessionConfig::default()), 1, 0);
    let mut input = BytesMut::from(&b"AMQP\x00\x00\x09\x01"[..]);
    let start_ok = connection::StartOk {
        mechanism: "PLAIN".into(),
        response: "\0a\0b".into(),
        ..connection::StartOk::default()
    };
    let tune_ok = connection::TuneOk { channel_max: 10, frame_max: 131_072, heartbeat: 0 };
    for method in [
        connection::AMQPMethod::StartOk(start_ok),
        connection::AMQPMethod::TuneOk(tune_ok),
        connection::AMQPMethod::Open(connection::Open::default()),
    ] {
        write_method(&mut input, 0, &AMQPClass::Connection(method));
    }
    let open = channel::AMQPMethod::Open(channel::Open {});
    write_method(&mut input, 1, &AMQPClass::Channel(open));
    let consume = basic::Consume {
        queue: "q".into(),
        consumer_tag: "ctag1.0123456789abcdef".into(),
        ..basic::Consume::default()
    };
    write_method(&mut input, 1, &AMQPClass::Basic(basic::AMQPMethod::Consume(consume)));
    while let Some(request) = session.next_request(&mut input) {
        session.on_reply(match request {
            Request::Authenticate { .. } => Reply::Authenticated { user: String::new() },
            Request::Consume(_) => {
                Reply::Consuming { consumer: ConsumerId(1), queue: QueueId(1), timeout: None }
            }
            _ => Reply::Done,
        });
    }
    drain(&mut session);
    session
}

fn drain(session: &mut Session) -> usize {
    use bytes::Buf;
    let length = session.output().remaining();
    session.on_written(length, &mut |written| {
        black_box(written);
    });
    length
}

fn bench_publishes(size: usize, confirms: bool) {
    let mut session = open_session();
    if confirms {
        let mut input = BytesMut::new();
        let select = amq_protocol::protocol::confirm::AMQPMethod::Select(
            amq_protocol::protocol::confirm::Select::default(),
        );
        amqp_codec::method::write_method(
            &mut input,
            1,
            &amq_protocol::protocol::AMQPClass::Confirm(select),
        );
        assert!(session.next_request(&mut input).is_none());
    }
    let mut batch = BytesMut::new();
    let per_batch = (65536 / (size as u64 + 70)).max(1);
    for _ in 0..per_batch {
        amqp_codec::publish::write(
            &mut batch,
            1,
            "",
            "queue-1",
            false,
            &[0x10, 0, 2],
            &vec![7; size],
            131_072,
        );
    }
    let mut count = 0;
    let mut confirmed = 0;
    let mut elapsed = std::time::Duration::ZERO;
    while count < MESSAGE_COUNT {
        let mut input = BytesMut::with_capacity(batch.len());
        input.extend_from_slice(&batch);
        let started_at = Instant::now();
        while let Some(request) = session.next_request(&mut input) {
            black_box(&request);
            count += 1;
        }
        if confirms {
            while confirmed < count {
                confirmed += 1;
                session.on_event(Event::Confirmed { channel: 1, number: confirmed });
            }
            drain(&mut session);
        }
        elapsed += started_at.elapsed();
    }
    let ns = elapsed.as_nanos() as f64 / count as f64;
    println!("publish {size} B{}: {ns:.0} ns", if confirms { " with confirm" } else { "" });
}

fn bench_deliveries(size: usize) {
    let mut session = open_session();
    let message = Message::from_parts("", "queue-1", &[0x10, 0, 2], &vec![7; size]);
    let count = MESSAGE_COUNT / (1 + size as u64 / 1024);
    let started_at = Instant::now();
    for seq in 1..=count {
        session.on_event(delivery_event(seq, &message));
        if seq % BATCH_SIZE == 0 {
            drain(&mut session);
            // Acknowledge everything to keep the unsettled list short.
            let mut input = BytesMut::new();
            let all = amqp_codec::ack::Settlement::Ack { delivery_tag: seq, multiple: true };
            amqp_codec::ack::write(&mut input, 1, all);
            black_box(session.next_request(&mut input));
        }
    }
    println!("delivery {size} B: {:.0} ns", started_at.elapsed().as_nanos() as f64 / count as f64);
}

fn bench_acks(every: u64) {
    let mut session = open_session();
    let message = Message::from_parts("", "queue-1", &[0x10, 0, 2], &[7; 16]);
    let mut elapsed = std::time::Duration::ZERO;
    for batch in 0..MESSAGE_COUNT / BATCH_SIZE {
        let mut input = BytesMut::new();
        for seq in batch * BATCH_SIZE + 1..=(batch + 1) * BATCH_SIZE {
            session.on_event(delivery_event(seq, &message));
            if seq % every == 0 {
                let ack =
                    amqp_codec::ack::Settlement::Ack { delivery_tag: seq, multiple: every > 1 };
                amqp_codec::ack::write(&mut input, 1, ack);
            }
        }
        drain(&mut session);
        let started_at = Instant::now();
        while let Some(request) = session.next_request(&mut input) {
            black_box(&request);
        }
        elapsed += started_at.elapsed();
    }
    println!(
        "ack of every {every}: {:.0} ns per message",
        elapsed.as_nanos() as f64 / MESSAGE_COUNT as f64
    );
}

fn delivery_event(seq: u64, message: &Message) -> Event {
    Event::Deliver(Delivery {
        channel: 1,
        consumer: Some(ConsumerId(1)),
        queue: QueueId(1),
        seq: Seq(seq),
        redelivered: false,
        message: message.clone(),
    })
}
