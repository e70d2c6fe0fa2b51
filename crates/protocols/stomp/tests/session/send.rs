//! `SEND`, receipts and transactions.

use client_api::request::Event;
use message::properties::MessageExt as _;
use model::flow::FlowReason;
use model::message::Message;

use crate::harness::Harness;

fn confirmed(number: u64, accepted: bool) -> Event {
    let (channel, cause) = (1, FlowReason::QueueFull.into());
    if accepted {
        Event::Confirmed { channel, number }
    } else {
        Event::Nacked { channel, number, cause }
    }
}

#[test]
fn a_destination_selects_the_route() {
    for (destination, expected) in [
        ("a/b", ",a/b required"),
        ("/queue/a%2Fb", ",a/b required"),
        ("/amq/queue/q", ",q"),
        ("/amq/queue/q|receipt:1", ",q required"),
        ("/reply-queue/a/b%2F", ",a/b%2F"),
        ("/topic/a.b", "amq.topic,a.b"),
        ("/exchange/e", "e,"),
        ("/exchange/e%2F/k%2F", "e/,k/"),
        ("/exchange//q", ",q"),
    ] {
        let mut harness = Harness::connect("1.2");
        harness.send(&format!("SEND|destination:{destination}"));
        assert_eq!(harness.requests(), format!("publish {expected}"));
    }
}

#[test]
fn an_invalid_send_is_refused_without_closing_the_connection() {
    let long = "x".repeat(256);
    for (headers, expected) in [
        ("a:b", "Missing destination"),
        ("destination:", "Invalid destination"),
        ("destination:/queue/", "Invalid destination"),
        ("destination:/queue/a/b", "Invalid destination"),
        ("destination:/queue/a%0A", "Invalid destination"),
        ("destination:/queue/%FF", "Invalid destination"),
        ("destination:/topic/", "Invalid destination"),
        ("destination:/exchange", "Invalid destination"),
        ("destination:/exchange/e/a/b", "Invalid destination"),
        ("destination:/temp-queue/t", "Invalid destination"),
        (&format!("destination:/topic/{long}"), "Invalid destination"),
        ("destination:/other/q", "Unknown destination"),
        ("destination:q|message-id:1", "Invalid header"),
        ("destination:q|priority:256", "Invalid header"),
        ("destination:q|persistent:yes", "Invalid header"),
        ("destination:q|x-max-length:many", "Invalid header"),
        (&format!("destination:q|{long}:v"), "Invalid header"),
        (&format!("destination:q|type:{long}"), "precondition_failed"),
        ("destination:q|transaction:t", "Bad transaction"),
    ] {
        let mut harness = Harness::connect("1.2");
        harness.send(&format!("SEND|receipt:1|{headers}"));
        assert_eq!(harness.responses(), format!("ERROR {expected} 1"), "{headers}");
        assert_eq!(harness.requests(), "");
    }
}

#[test]
fn receipts_and_errors_keep_the_order_of_their_frames() {
    let mut harness = Harness::connect("1.2");
    harness.refusals.push(("publish ,invalid", 406));
    harness.send("SEND|destination:q|receipt:a").send("SEND|destination:q|receipt:b");
    harness.send("SEND|destination:invalid|receipt:c").send("BEGIN|transaction:t|receipt:d");
    assert_eq!(harness.post(confirmed(2, false)).responses(), "");
    assert_eq!(
        harness.post(confirmed(1, true)).responses(),
        "RECEIPT a; ERROR Message rejected b; ERROR precondition_failed c; RECEIPT d"
    );
}

#[test]
fn a_missing_queue_is_declared_once_per_send() {
    let declared = "publish ,q required; declare q durable x-max-length=LongLongInt(5)";
    let repeated = format!("{declared}; publish ,q required");
    for (refusal, requests, response) in [
        (None, &*repeated, "RECEIPT 1"),
        (Some(("declare", 406)), declared, "ERROR precondition_failed 1"),
        (Some(("publish", 404)), &*repeated, "ERROR not_found 1"),
    ] {
        let mut harness = Harness::connect("1.2");
        // The queue may be deleted at any time.
        for number in 1..=2 {
            harness.refusals.extend([("publish", 404)].into_iter().chain(refusal));
            harness.send("SEND|destination:/queue/q|persistent:false|x-max-length:5|receipt:1");
            assert_eq!(harness.requests(), requests);
            assert_eq!(harness.post(confirmed(number, true)).responses(), response);
        }
    }
}

#[test]
fn a_temporary_reply_queue_is_created_once() {
    let mut harness = Harness::connect("1.2");
    let frame = "SEND|destination:/topic/a|reply-to:/temp-queue/t|receipt:1";
    assert_eq!(
        harness.send(frame).send(frame).requests(),
        "declare  exclusive auto; consume amq.gen Prefetch(0) no-ack; publish amq.topic,a; \
         publish amq.topic,a"
    );
    assert_eq!(harness.responses(), "", "no receipt precedes its confirm");
    let request = harness.published[1].clone();
    assert_eq!(request.properties().reply_to, Some(&b"amq.gen"[..]));
    assert!(harness.deliver(1, 1, &request).output().contains("|subscription:/temp-queue/t|"));

    let mut harness = Harness::connect("1.2");
    harness.refusals.push(("declare", 406));
    assert_eq!(harness.send(frame).responses(), "ERROR precondition_failed 1; closed");
}

/// Transaction `t` has two publishes and the acknowledgement of a delivery.
fn open_transaction() -> Harness {
    let mut harness = Harness::connect("1.2");
    harness.send("SUBSCRIBE|id:s|destination:/amq/queue/in|ack:client").requests();
    harness.deliver(1, 7, &Message::from_parts("", "in", &[0, 0], b"")).output();
    harness.refusals.push(("check", 404));
    harness.send("BEGIN|transaction:t").send("SEND|destination:q|transaction:t|receipt:1");
    harness.send("ACK|id:1-1|transaction:t|receipt:2").send("SEND|destination:q|transaction:t");
    assert_eq!((&*harness.requests(), &*harness.responses()), ("check q; declare q durable", ""));
    assert!(harness.session.input_usage().held > 0);
    harness
}

#[test]
fn a_transaction_takes_effect_only_at_its_commit() {
    let commit = "commit ,q ,q Accept [7]";
    let failed = format!("{commit}; release []");
    for (command, refusal, requests, responses) in [
        ("COMMIT", None, commit, "RECEIPT 1; RECEIPT 2; RECEIPT 3"),
        ("COMMIT", Some(("commit", 406)), &failed, "ERROR precondition_failed 3; closed"),
        ("ABORT", None, "", "RECEIPT 3"),
        ("DISCONNECT", None, "release [7]; Closing", "RECEIPT 3; closed"),
    ] {
        let mut harness = open_transaction();
        harness.refusals.extend(refusal);
        harness.send(&format!("{command}|transaction:t|receipt:3"));
        assert_eq!((&*harness.requests(), &*harness.responses()), (requests, responses));
        assert_eq!(harness.session.input_usage().held, 0);
    }
}

#[test]
fn the_memory_of_a_frame_passes_to_its_transaction() {
    let mut harness = Harness::connect("1.2");
    harness.refusals.push(("check", 404));
    harness.send("BEGIN|transaction:t");
    harness.write(b"SEND\ndestination:q\ntransaction:t\ncontent-length:900\n\n");
    harness.write(&[b'x'; 900]).write(b"\0");
    let usage = harness.session.input_usage();
    assert!(usage.held > 900 && usage.released == 0, "{usage:?}");
}

#[test]
fn transactions_are_independent() {
    let mut harness = open_transaction();
    harness.send("BEGIN|transaction:t").send("COMMIT|transaction:u").send("BEGIN");
    assert_eq!(
        harness.responses(),
        "ERROR Bad transaction; ERROR Bad transaction; ERROR Missing transaction"
    );
    harness.send("BEGIN|transaction:u").send("NACK|id:1-1|transaction:u");
    assert_eq!(harness.send("COMMIT|transaction:u").requests(), "commit Nack [7]");
    assert_eq!(harness.send("COMMIT|transaction:t").requests(), "commit ,q ,q Accept []");
}
