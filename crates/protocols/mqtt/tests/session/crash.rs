//! QoS 2 when a node crashes, and when a queue has several copies of a message.

use model::message::Message;
use mqtt::Config;

use crate::harness::{Harness, PERSISTENT, QOS_1, message};

const QOS_2: u8 = 4;
const DUP: u8 = 8;

/// A session that has proved that it holds no packet IDs of an earlier one.
fn connect(level: u8, properties: &[u8]) -> Harness {
    let mut harness = Harness::new(level, Config::default());
    harness.stored.can_save = true;
    harness.log_in(properties).responses();
    let mut harness = harness.with_subscription("a", 2);
    harness.deliver(QOS_1, 100, &message("a", 1, "")).responses();
    harness.ack("PUBACK", if properties.is_empty() && level == 5 { 1 } else { 100 }).requests();
    harness
}

fn send(publisher: &mut Harness, flags: u8, id: u16, body: &str) -> Message {
    publisher.publish(flags, id, "a", &[], body).published.pop().unwrap().message
}

/// Completes the exchange of a message that is delivered with `seq` as its packet ID.
fn receive(subscriber: &mut Harness, seq: u16, message: &Message) {
    subscriber.deliver(QOS_1, seq.into(), message).ack("PUBREC", seq).ack("PUBCOMP", seq);
    assert!(subscriber.responses().ends_with(&format!("q2 #{seq}; PUBREL #{seq}")));
    subscriber.requests();
}

#[test]
fn qos_0_and_1_store_nothing() {
    let mut harness = connect(5, PERSISTENT);
    harness.publish(0, 0, "a", &[], "").publish(2, 1, "a", &[], "").confirm(1, true);
    harness.deliver(QOS_1, 1, &message("a", 1, "")).ack("PUBACK", 1);
    assert_eq!(harness.requests(), "publish a; publish a; Accept [1]");
}

#[test]
fn one_write_stores_the_tokens_of_all_waiting_publishes_before_they_are_routed() {
    let mut harness = connect(4, &[]);
    harness.write(b"\x34\x05\0\x01a\0\x01\x30\x03\0\x01b\x34\x05\0\x01c\0\x02\x34\x05\0");
    assert_eq!(harness.requests(), "save; publish a; publish b; publish c");
    assert_eq!(harness.write(b"\x01d\0\x03").requests(), "save; publish d");
}

#[test]
fn a_confirmed_publish_is_not_routed_again_until_it_is_released() {
    let mut harness = connect(5, PERSISTENT);
    send(&mut harness, QOS_2, 1, "x");
    harness.confirm(1, true).crash().publish(QOS_2 | DUP, 1, "a", &[], "x");
    assert_eq!(harness.responses(), "CONNACK 0x0 present; PUBREC #1");
    assert!(harness.published.is_empty());
    // The first attempt of the next message with this ID is lost in the crash.
    harness.ack("PUBREL", 1).crash();
    send(&mut harness, QOS_2 | DUP, 1, "x");
}

#[test]
fn a_publish_that_is_repeated_before_its_confirm_arrives_once() {
    for properties in [PERSISTENT, &[]] {
        let (mut publisher, mut subscriber) = (connect(5, PERSISTENT), connect(5, properties));
        let original = send(&mut publisher, QOS_2, 1, "x");
        let copy = send(publisher.crash().crash(), QOS_2 | DUP, 1, "x");
        publisher.confirm(1, true).ack("PUBREL", 1);
        let next = send(&mut publisher, QOS_2, 1, "x");
        for (seq, message) in (2..).zip([&original, &copy, &next]) {
            subscriber.deliver(QOS_1, seq, message);
        }
        assert_eq!(subscriber.responses(), "a=x q2 #2");
        let id = if properties.is_empty() { 3 } else { 4 };
        assert_eq!(subscriber.ack("PUBREC", 2).responses(), "PUBREL #2");
        assert_eq!(subscriber.ack("PUBCOMP", 2).responses(), format!("a=x q2 #{id}"));
        assert!(subscriber.requests().contains("Accept [2, 3]"));
    }
}

#[test]
fn a_client_that_has_lost_its_state_can_publish_the_same_message_again() {
    let mut publisher = connect(5, PERSISTENT);
    let first = send(&mut publisher, QOS_2, 1, "on");
    let second = send(publisher.crash(), QOS_2, 1, "on");
    assert_ne!(
        first.encoded_properties(),
        second.encoded_properties(),
        "the subscriber would skip it"
    );
}

#[test]
fn a_refused_publish_that_mqtt_3_repeats_arrives_once() {
    let (mut publisher, mut subscriber) = (connect(4, &[]), connect(5, PERSISTENT));
    receive(&mut subscriber, 1, &send(&mut publisher, QOS_2, 1, "x"));
    let copy = send(publisher.confirm(1, false).reconnect(), QOS_2 | DUP, 1, "x");
    assert_eq!(subscriber.deliver(QOS_1, 2, &copy).responses(), "");
}

#[test]
fn a_delivery_continues_at_its_step() {
    let message = send(&mut connect(5, PERSISTENT), QOS_2, 1, "x");
    let mut harness = connect(5, PERSISTENT);
    harness.deliver(QOS_1, 1, &message).crash().redeliver(1, &message);
    assert_eq!(harness.responses(), "CONNACK 0x0 present; a=x q2 #1 dup");
    // The queue has lost the message before its sync, and the publisher has repeated it.
    harness.crash().deliver(QOS_1, 7, &message);
    assert_eq!(harness.responses(), "CONNACK 0x0 present; a=x q2 #1 dup");
    harness.ack("PUBREC", 1).crash().redeliver(7, &message);
    assert_eq!(harness.responses(), "CONNACK 0x0 present; PUBREL #1");
    harness.requests();
    assert_eq!(harness.ack("PUBCOMP", 1).requests(), "Accept [7]");
}

#[test]
fn a_message_whose_acknowledgement_the_queue_has_lost_is_skipped() {
    let (mut publisher, mut subscriber) = (connect(5, PERSISTENT), connect(5, PERSISTENT));
    let mut messages = Vec::new();
    for seq in 1..=3 {
        messages.push(send(&mut publisher, QOS_2, 1, "x"));
        publisher.confirm(seq.into(), true).ack("PUBREL", 1);
        receive(&mut subscriber, seq, messages.last().unwrap());
    }
    subscriber.crash().ack("PUBCOMP", 3).responses();
    subscriber.requests();
    for (seq, message) in (1..).zip(&messages) {
        assert_eq!(subscriber.redeliver(seq, message).responses(), "");
        assert_eq!(subscriber.requests(), format!("Accept [{seq}]"));
    }
}

#[test]
fn other_traffic_neither_displaces_an_unfinished_publish_nor_fills_the_state() {
    let (mut publisher, mut subscriber) = (connect(5, PERSISTENT), connect(5, PERSISTENT));
    let mut other = connect(5, &[]);
    receive(&mut subscriber, 1, &send(&mut publisher, QOS_2, 1, "x"));
    for seq in 2..3000 {
        receive(subscriber.at_second(seq.into()), seq, &send(&mut other, QOS_2, 1, "y"));
        other.confirm(u64::from(seq) - 1, true).ack("PUBREL", 1).responses();
    }
    assert!(subscriber.stored.state.len() < 1000, "{}", subscriber.stored.state.len());
    let copy = send(publisher.crash(), QOS_2 | DUP, 1, "x");
    assert_eq!(subscriber.deliver(QOS_1, 3000, &copy).responses(), "");
}

#[test]
fn a_tag_suppresses_no_other_content_and_no_refused_message() {
    let original = send(&mut connect(5, PERSISTENT), QOS_2, 1, "x");
    let mut harness = connect(5, PERSISTENT);
    harness.deliver(QOS_1, 1, &original).write(b"\x50\x03\0\x01\x80").responses();
    receive(&mut harness, 2, &original);
    receive(
        &mut harness,
        3,
        &Message::from_parts("amq.topic", "a", original.encoded_properties(), b"y"),
    );
}

#[test]
fn an_earlier_will_is_replaced_just_before_the_connection_is_accepted() {
    let mut harness = connect(5, PERSISTENT);
    harness.stored.has_old_will = true;
    assert!(harness.crash().requests().ends_with("; accept"));
    harness.refusals.push(("accept", 320));
    assert_eq!(harness.crash().responses(), "CONNACK 0x88; closed");
}
