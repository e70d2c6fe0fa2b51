//! Subscriptions and acknowledgements.

use client_api::request::Event;
use model::cancel::CancelReason;
use model::id::ConsumerId;
use model::message::Message;

use crate::harness::{ACK_TIMEOUT_MS, Harness};

/// The queue that RabbitMQ declares for the key `d` and the ID `s1`.
const DURABLE: &str = "stomp-subscription-lnpX5fRSEDiQ_HTa8JUneA";

fn message() -> Message {
    Message::from_parts("", "q", &[0, 0], b"")
}

#[test]
fn a_destination_selects_the_queue() {
    let durable = format!(
        "check amq.topic; declare {DURABLE} durable; bind amq.topic,d; \
         consume {DURABLE} Prefetch(0) no-ack"
    );
    for (destination, expected) in [
        ("/queue/q|prefetch-count:5", "check q; consume q Prefetch(0) no-ack"),
        ("/queue/q|durable:false|ack:client", "declare q exclusive auto; consume q Prefetch(0)"),
        (
            "/amq/queue/q|ack:client|prefetch-count:5|x-stream-offset:offset=7",
            "consume q Prefetch(5) x-stream-offset=LongLongInt(7)",
        ),
        (
            "/exchange/e/k|x-queue-name:q|ack:client",
            "check e; declare q exclusive auto; bind e,k; consume q Prefetch(0)",
        ),
        ("/topic/d|durable:true|auto-delete:false", &durable),
        ("/topic/d|persistent:true|auto-delete:false", &durable),
    ] {
        let mut harness = Harness::connect("1.2");
        harness.send(&format!("SUBSCRIBE|id:s1|receipt:1|destination:{destination}"));
        assert_eq!((&*harness.requests(), &*harness.responses()), (expected, "RECEIPT 1"));
    }
}

#[test]
fn an_invalid_subscription_is_refused() {
    for (headers, expected) in [
        ("id:taken|destination:q", "Duplicated subscription identifier"),
        ("destination:/reply-queue/q", "Invalid destination"),
        ("destination:q|ack:never", "Invalid header"),
        ("destination:q|prefetch-count:65536", "Invalid header"),
        ("destination:q|x-stream-offset:offset=x", "Invalid header"),
        ("destination:/topic/a|x-queue-name:", "Invalid header"),
        ("destination:/topic/a|durable:true", "Missing id"),
    ] {
        let mut harness = Harness::connect("1.2");
        harness.send("SUBSCRIBE|id:taken|destination:q").requests();
        harness.send(&format!("SUBSCRIBE|{headers}"));
        assert_eq!(harness.responses(), format!("ERROR {expected}"), "{headers}");
        assert_eq!(harness.requests(), "");
    }
    let mut harness = Harness::connect("1.0");
    for name in ["a", "b", "c", "d"] {
        harness.send(&format!("SUBSCRIBE|destination:{name}|receipt:{name}"));
    }
    assert_eq!(harness.responses(), "RECEIPT a; RECEIPT b; RECEIPT c; ERROR not_allowed d; closed");
}

#[test]
fn the_private_queue_of_a_refused_subscription_is_deleted() {
    for (headers, is_private) in [("", true), ("|durable:true", false), ("|x-queue-name:q", false)]
    {
        for refused in ["bind", "consume"] {
            let mut harness = Harness::connect("1.2");
            harness.refusals.push((refused, 406));
            harness.send(&format!("SUBSCRIBE|id:s|destination:/topic/a|receipt:1{headers}"));
            assert_eq!(harness.responses(), "ERROR precondition_failed 1");
            let requests = harness.requests();
            assert_eq!(requests.contains("delete"), is_private, "{requests}");
        }
    }
}

#[test]
fn only_a_durable_unsubscribe_from_a_topic_deletes_the_queue() {
    let deleted = format!("cancel 1; delete {DURABLE}");
    for (destination, headers, expected) in [
        ("/topic/d", "", "cancel 1"),
        ("/topic/d", "|durable:true", &deleted),
        ("/queue/d", "|durable:true", "cancel 1"),
    ] {
        let mut harness = Harness::connect("1.2");
        harness.send(&format!("SUBSCRIBE|id:s1|destination:{destination}|durable:true")).requests();
        let frame = format!("UNSUBSCRIBE|id:s1|receipt:1{headers}");
        assert_eq!(harness.send(&frame).send(&frame).requests(), expected);
        assert_eq!(harness.responses(), "RECEIPT 1; ERROR No subscription found 1");
    }
}

/// Subscription `a` has the odd messages up to 5, and `b` the even ones.
fn with_deliveries(version: &str, mode: &str) -> Harness {
    let mut harness = Harness::connect(version);
    for id in ["a", "b"] {
        harness.send(&format!("SUBSCRIBE|id:{id}|destination:q|ack:{mode}")).requests();
    }
    for seq in 1..=5 {
        harness.deliver(2 - seq % 2, seq, &message());
    }
    let has_ack_header = version == "1.2" && mode != "auto";
    assert_eq!(harness.output().contains("|ack:1-3|"), has_ack_header);
    harness
}

#[test]
fn a_cumulative_acknowledgement_covers_only_its_own_subscription() {
    for (version, mode, frame, expected) in [
        ("1.2", "client", "ACK|id:1-3", "Accept [1, 3]"),
        ("1.2", "client", "NACK|id:2-4", "Nack [2, 4]"),
        ("1.2", "client-individual", "ACK|id:1-3", "Accept [3]"),
        ("1.2", "client-individual", "NACK|id:1-3|requeue:false", "Discard [3]"),
        ("1.1", "client", "ACK|message-id:1-1|subscription:a", "Accept [1]"),
        ("1.2", "client", "ACK|id:1-2", ""),
        ("1.2", "client", "ACK|id:x", ""),
        ("1.2", "auto", "ACK|id:1-1", ""),
    ] {
        let mut harness = with_deliveries(version, mode);
        assert_eq!(harness.send(frame).requests(), expected);
        assert_eq!(harness.responses().is_empty(), !expected.is_empty(), "{frame}");
        harness.send(frame);
        assert_eq!((&*harness.requests(), &*harness.responses()), ("", "ERROR Invalid header"));
    }
}

#[test]
fn the_messages_of_an_ended_subscription_can_be_acknowledged_until_they_time_out() {
    for (last, expected) in [("1-5", ""), ("1-3", "ERROR precondition_failed; closed")] {
        let mut harness = with_deliveries("1.2", "client");
        harness.send("UNSUBSCRIBE|id:a").session.on_tick(ACK_TIMEOUT_MS - 1, 0, true);
        assert_eq!(harness.send(&format!("ACK|id:{last}")).responses(), "");
        harness.session.on_tick(ACK_TIMEOUT_MS, 0, true);
        assert_eq!(harness.responses(), expected);
    }
}

#[test]
fn a_subscription_that_the_broker_cancels_is_reported_and_frees_its_id() {
    let mut harness = with_deliveries("1.2", "client");
    let (consumer, reason) = (ConsumerId(1), CancelReason::QueueDeleted);
    let output = harness.post(Event::ConsumerCancelled { channel: 1, consumer, reason }).output();
    assert!(output.starts_with("ERROR|") && output.contains("|subscription:a|"), "{output}");
    harness.deliver(1, 6, &message()).send("SUBSCRIBE|id:a|destination:q|receipt:1");
    assert_eq!(harness.responses(), "RECEIPT 1");
}
