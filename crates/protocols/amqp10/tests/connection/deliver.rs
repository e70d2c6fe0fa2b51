//! Links on which the client receives.

use client_api::request::Event;
use model::cancel::CancelReason;
use serde_amqp::Value::{self, Null};
use serde_amqp::primitives::Array;

use crate::frames::{accepted, attach, credit, describe, flow, list, receiver, settle, symbol};
use crate::harness::{CONSUMER, Harness};

fn unused(count: u32) -> Event {
    Event::GrantUnused { channel: 1, consumer: CONSUMER, count }
}

fn map<const N: usize>(entries: [(&str, Value); N]) -> Value {
    Value::Map(entries.into_iter().map(|(key, value)| (symbol(key), value)).collect())
}

#[test]
fn a_delivery_that_crosses_a_withdrawal_of_credit_is_returned() {
    let mut it = Harness::linked();
    it.send(&credit(1, 0, 3, false)).deliver(1, "a").expect("grant 3", "#0 a");
    it.send(&credit(1, 0, 1, false)).expect("reclaim", "");
    it.deliver(2, "b").post(unused(1)).expect("Return [2]", "");
    it.send(&credit(1, 1, 2, false)).expect("grant 2", "");
}

#[test]
fn deliveries_that_cannot_be_returned_wait_for_new_credit() {
    let mut it = Harness::with(4096, u32::MAX);
    it.send(&receiver(1, "stream")).send(&credit(1, 0, 3, false)).send(&credit(1, 0, 0, false));
    it.deliver(1, "a").deliver(2, "b").deliver(3, "c");
    it.expect("consume stream, grant 3, reclaim", "attach");
    it.send(&credit(1, 0, 1, false)).expect("", "#0 a");
    it.send(&credit(1, 1, 5, false)).expect("grant 3", "#1 b, #2 c");
}

#[test]
fn a_drain_ends_after_the_deliveries_of_its_queue() {
    let mut it = Harness::linked();
    it.send(&credit(1, 0, 5, true)).expect("grant 5, drain", "");
    it.post(unused(3)).deliver(1, "a").expect("", "#0 a");
    it.deliver(2, "b").expect("", "#1 b, flow 1: 5+0");
}

#[test]
fn each_change_of_the_single_active_consumer_is_reported() {
    let mut it = Harness::linked();
    for is_active in [false, false, true] {
        it.post(Event::Activity { channel: 1, consumer: CONSUMER, is_active });
    }
    it.expect("", "flow 1: 0+0 active=false, flow 1: 0+0 active=true");
}

#[test]
fn a_message_is_split_and_waits_for_the_window() {
    let (mut it, body) = (Harness::with(512, 2), "x".repeat(1000));
    it.send(&receiver(1, "q")).send(&flow((0, 2), [1_u32.into(), Null, 2_u32.into(), Null, Null]));
    it.deliver(1, &body).deliver(2, "b").expect("consume q, grant 2", "attach, part, part");
    assert!(it.session.withheld_bytes() > 1000);
    it.send(&flow((2, 2), [const { Null }; 5])).expect("", &format!("#0 {body}, #1 b"));
    assert_eq!(it.session.withheld_bytes(), 0);
}

#[test]
fn each_outcome_has_its_effect() {
    let modified = |failed: bool, undeliverable: bool, annotations| {
        list(0x27, [failed.into(), undeliverable.into(), annotations])
    };
    let details = map([("x-opt-delivery-delay", 50_i64.into()), ("x-last-error", "busy".into())]);
    for (state, expected) in [
        (accepted(), "Accept [7]"),
        (Null, "Return [7]"),
        (list(0x26, []), "Return [7]"),
        (modified(false, false, Null), "Return [7]"),
        (modified(true, false, Null), "Reschedule { is_failure: true, delay_ms: None } [7]"),
        (modified(true, true, Null), "GiveUp [7]"),
        (
            modified(false, false, details),
            r#"Error("busy"), Reschedule { is_failure: false, delay_ms: Some(50) } [7]"#,
        ),
        (list(0x25, [list(0x1d, [symbol("bad"), "why".into()])]), r#"Error("why"), Discard [7]"#),
    ] {
        let mut it = Harness::linked();
        it.send(&credit(1, 0, 1, false)).deliver(7, "a").expect("grant 1", "#0 a");
        it.send(&settle(u32::MAX, 5, state)).send(&settle(0, 0, accepted())).expect(expected, "");
    }
}

#[test]
fn a_link_that_ends_returns_its_deliveries_whatever_its_default_outcome() {
    let (mut it, mut source) = (Harness::with(4096, 100), [const { Null }; 9]);
    (source[4], source[8]) = (true.into(), accepted());
    it.send(&attach(1, list(0x28, source), Null)).send(&credit(1, 0, 2, false));
    it.deliver(1, "a").expect("declare , consume amq.gen, grant 2", "attach, #0 a");
    it.detach(1).expect("Cancel, Return [1], delete amq.gen", "detach");
}

#[test]
fn a_consumer_that_the_broker_ends_tells_why() {
    for (reason, condition) in [
        (CancelReason::QueueDeleted, "amqp:resource-deleted"),
        (CancelReason::AccessRevoked, "amqp:unauthorized-access"),
    ] {
        let mut it = Harness::linked();
        it.send(&credit(1, 0, 2, false)).deliver(1, "a").expect("grant 2", "#0 a");
        it.post(Event::ConsumerCancelled { channel: 1, consumer: CONSUMER, reason });
        it.send(&settle(0, 0, accepted())).expect("ConsumerEnded", &format!("detach {condition}"));
    }
}

#[test]
fn what_is_not_implemented_is_refused_before_a_consumer_exists() {
    let selector = map([("selector", describe(0x468c_0000_0004, "a = 1".into()))]);
    let capability = |name| Value::Array(Array::from(vec![symbol(name)]));
    for changes in [
        vec![(7, selector)],
        vec![(6, symbol("copy"))],
        vec![(10, capability("shared"))],
        vec![(1, 2_u32.into()), (2, symbol("never")), (10, capability("topic"))],
    ] {
        let (mut it, mut source) = (Harness::with(4096, 100), [const { Null }; 11]);
        source[0] = "q".into();
        for (index, value) in changes {
            source[index] = value;
        }
        it.send(&attach(1, list(0x28, source), Null)).send(&credit(1, 0, 5, false));
        it.expect("", "attach, detach amqp:not-implemented");
    }
}

#[test]
fn a_terminus_is_repeated_as_it_arrived() {
    // The library cannot encode the map, so a `long` of the same size becomes its key afterwards.
    let key = Value::Long(0x1122_3344_5566_7788);
    let odd = Value::Map([(key, "text".into())].into_iter().collect());
    let target = list(0x29, [Null, Null, Null, Null, Null, map([("odd", odd)])]);
    let mut request = attach(1, list(0x28, ["q".into()]), target);
    let at = request.windows(3).position(|it| it == [0x81, 0x11, 0x22]).unwrap();
    request[at] = 0x83;
    let output = Harness::with(4096, 100).send(&request).output();
    assert!(output.windows(request.len() - at).any(|it| *it == request[at..]));
}

#[test]
fn the_field_after_an_empty_array_is_read() {
    let mut source = [const { Null }; 11];
    source[0] = "q".into();
    // The library encodes an empty array without the type of its elements, so a binary stands in.
    source[9] = Value::Binary(vec![0xaa, 0xbb].into());
    source[10] = Value::Array(Array::from(vec![symbol("shared")]));
    let mut request = attach(1, list(0x28, source), Null);
    let at = request.windows(4).position(|it| it == [0xa0, 2, 0xaa, 0xbb]).unwrap();
    request[at..at + 4].copy_from_slice(&[0xe0, 2, 0, 0xa3]);
    Harness::with(4096, 100).send(&request).expect("", "attach, detach amqp:not-implemented");
}
