//! Links on which the client sends.

use client_api::request::Event;
use model::flow::FlowReason;
use model::message::Message;
use serde_amqp::Value::{self, Null};

use crate::frames::{self, accepted, binary, credit, data, encode, list, sender, settle, transfer};
use crate::harness::Harness;

fn confirmed(number: u64) -> Event {
    Event::Confirmed { channel: 1, number }
}

#[test]
fn a_message_gets_its_outcome_only_from_the_broker() {
    let mut it = Harness::linked();
    for id in 0..4 {
        it.publish(id, false, &data(b"m")).expect("publish m", "");
    }
    it.post(confirmed(1)).post(confirmed(2)).expect("", "0-1 accepted");
    let cause = FlowReason::QueueFull.into();
    it.post(Event::Nacked { channel: 1, number: 4, cause });
    it.expect("", "3-3 rejected amqp:resource-limit-exceeded");
    let message = Message::from_parts("", "q", &[0, 0], b"m");
    it.post(Event::Returned { channel: 1, reply_code: 312, reply_text: "", message });
    it.post(Event::ConfirmedUnrouted { channel: 1, number: 3 }).expect("", "2-2 released");
}

#[test]
fn credit_is_renewed_until_too_many_messages_are_unconfirmed() {
    let mut it = Harness::linked();
    for id in 0..3500 {
        it.publish(id, false, &data(b""));
    }
    assert!(it.frames().ends_with("flow 0: 2000+1000, flow 0: 2500+1000"));
    for number in 1..=501 {
        it.post(confirmed(number));
    }
    assert_eq!(it.frames(), "0-499 accepted, flow 0: 3500+1000, 500-500 accepted");
}

#[test]
fn frames_are_joined_unless_the_transfer_is_aborted_or_too_large() {
    let (mut it, message) = (Harness::linked(), data(b"whole"));
    let part = |id, more, bytes| transfer((0, id), [false, more], Null, bytes);
    it.send(&part(0, true, &message[..4]));
    let mut aborted = [const { Null }; 10];
    (aborted[0], aborted[9]) = (0_u32.into(), true.into());
    it.send(&frames::frame(&list(0x14, aborted), &[])).expect("", "");
    it.send(&part(1, true, &message[..4])).send(&part(1, false, &message[4..]));
    it.expect("publish whole", "");
    it.send(&part(2, true, &[0; 6000])).send(&part(2, true, &[0; 6000]));
    it.expect("", "detach amqp:link:message-size-exceeded");
    assert_eq!(it.session.input_usage().held, 0);
    it.send(&part(2, false, &[0; 10])).detach(0).expect("", "");
}

#[test]
fn a_bad_message_is_rejected_or_ends_its_link_if_it_was_settled() {
    let nested = (0..65).fold(Null, |inner, _| Value::List(vec![inner]));
    let reordered = [data(b"m"), encode(&list(0x73, []))].concat();
    for message in [b"text".to_vec(), encode(&frames::describe(0x77, nested)), reordered] {
        let mut it = Harness::linked();
        it.publish(0, false, &message).expect("", "0-0 rejected amqp:decode-error");
        it.publish(1, true, &data(b"m")).expect("publish m", "");
        it.publish(2, true, &message).expect("", "detach amqp:decode-error");
    }
}

#[test]
fn a_refused_publish_ends_no_more_than_it_must() {
    let forged = [encode(&list(0x73, [Null, binary(b"other")])), data(b"m")].concat();
    for (code, message, expected) in [
        (406, data(b"m"), "0-0 rejected amqp:precondition-failed"),
        (406, forged, "detach amqp:unauthorized-access"),
        (404, data(b"m"), "0-0 rejected amqp:resource-deleted, detach amqp:resource-deleted"),
        (403, data(b"m"), "end amqp:unauthorized-access"),
    ] {
        let mut it = Harness::linked();
        it.refusal = Some(("publish", code));
        assert_eq!(it.publish(0, false, &message).frames(), expected);
    }
}

#[test]
fn an_old_queue_address_declares_only_a_missing_queue() {
    let mut it = Harness::with(4096, 100);
    it.send(&sender(0, "/queue/q")).expect("check q", "attach, flow 0: 0+1000");
    it.refusal = Some(("check", 404));
    it.send(&sender(1, "/queue/q")).expect("check q, declare q, check q", "attach, flow 1: 0+1000");
    it.refusal = Some(("check", 404));
    it.send(&sender(2, "/queues/q")).expect("check q", "attach, detach amqp:not-found");
    it.send(&sender(256, "q")).expect("closed []", "end amqp:resource-limit-exceeded");
}

#[test]
fn a_shortage_stops_the_sender_and_keeps_its_order_while_the_receiver_continues() {
    let mut it = Harness::linked();
    it.is_short = true;
    it.publish(0, false, &data(b"a")).publish(1, false, &data(b"b")).expect("", "");
    assert!(it.session.input_usage().held > 0);
    it.send(&credit(1, 0, 1, false)).deliver(1, "m").send(&settle(0, 0, accepted()));
    it.expect("grant 1, Accept [1]", "#0 m");
    it.session.unpark();
    for id in 2..1000 {
        it.publish(id, false, &data(b"c"));
    }
    it.expect("", "");
    it.is_short = false;
    it.session.unpark();
    assert!(it.send(&[]).requests().starts_with("publish a, publish b, publish c"));
    assert_eq!(it.frames(), "flow 0: 1000+1000");
}

#[test]
fn a_link_ends_only_after_its_settled_messages_have_left() {
    let mut it = Harness::linked();
    it.is_short = true;
    it.publish(0, true, &data(b"a")).detach(0).expect("", "");
    it.is_short = false;
    it.session.unpark();
    it.send(&[]).expect("publish a", "detach");
}
