//! Subscriptions, their options and their stored form.

use amq_protocol_types::FieldTable;
use client_api::mqtt::StoredSubscription;
use model::discards::DiscardReason;
use mqtt::Config;

use crate::harness::{Harness, PERSISTENT, QOS_0, QOS_1, SHARED, message, string};

const NO_LOCAL: u8 = 0x04;
const RETAIN_AS_PUBLISHED: u8 = 0x08;
const NO_RETAINED: u8 = 0x20;

#[test]
fn a_subscription_is_a_binding_that_a_later_one_replaces() {
    let mut harness = Harness::connect(5, &[]);
    for (qos, expected) in [
        (0, "declare qos1 exclusive; consume qos1 Prefetch(266); bind qos1 a.*"),
        (0, "bind qos1 a.*"),
        (1, "bind qos1 a.*; unbind qos1 a.*"),
        (2, "bind qos1 a.*; unbind qos1 a.*"),
    ] {
        assert_eq!(harness.subscribe("a/+", NO_RETAINED | qos, &[]).requests(), expected);
        assert_eq!(harness.responses(), format!("SUBACK [{qos}]"));
    }
    let message = message("a/b", 2, "x");
    harness.checked = Err(DiscardReason::Unsubscribed);
    harness.unsubscribe("a/+").unsubscribe("a/+").deliver(QOS_1, 1, &message);
    assert_eq!(harness.responses(), "UNSUBACK [0]; UNSUBACK [11]");
    assert_eq!(harness.requests(), "unbind qos1 a.*; check a.b; unsubscribed; Accept [1]");
    assert!(harness.stored.subscriptions.is_empty());
}

#[test]
fn overlapping_filters_give_one_copy_with_the_highest_stored_qos() {
    let mut harness = Harness::connect(4, &[]).with_subscription("a/#", 0);
    harness.subscribe("a/b", 1, &[]).reconnect().responses();
    for (seq, topic) in (1..).zip(["a/b", "a/c", "a/b"]) {
        harness.deliver(QOS_1, seq, &message(topic, 2, "x"));
    }
    assert_eq!(harness.responses(), "a/b=x q1 #1; a/c=x; a/b=x q1 #3");
}

#[test]
fn a_former_queue_for_qos_0_keeps_its_subscriptions_until_they_are_renewed() {
    let mut harness = Harness::new(4, Config::default());
    harness.stored.has_queues = [true; 2];
    harness.stored.subscriptions.push(StoredSubscription {
        queue: "mqtt-subscription-cqos0".to_owned(),
        binding_key: "a".to_owned(),
        arguments: FieldTable::default(),
    });
    let message = message("a", 1, "x");
    let responses = harness.log_in(&[]).deliver(QOS_0, 1, &message).responses();
    assert_eq!(responses, "CONNACK 0x0 present; a=x");
    assert!(harness.requests().ends_with("consume qos0 Prefetch(0); consume qos1 Prefetch(266)"));
    // The first attempt is interrupted.
    harness.refusals.push(("unbind", 541));
    harness.subscribe("a", 0, &[]).reconnect().responses();
    assert_eq!(harness.stored.subscriptions.len(), 2);
    harness.subscribe("a", 0, &[]).responses();
    assert!(harness.stored.subscriptions.iter().all(|it| it.queue.ends_with("qos1")));
    let responses = harness.deliver(QOS_0, 2, &message).deliver(QOS_1, 1, &message).responses();
    assert_eq!(responses, "a=x; a=x");
}

#[test]
fn a_message_that_only_the_exchange_matches_is_skipped() {
    for (filter, topic) in [("#", "$SYS/a"), ("a/b", "a.b"), ("a.b/c", "a/b.c"), ("a/*", "a/b")] {
        let mut harness = Harness::connect(5, PERSISTENT).with_subscription(filter, 1);
        harness.reconnect().responses();
        harness.requests();
        assert_eq!(harness.deliver(QOS_1, 1, &message(topic, 1, "")).responses(), "", "{filter}");
        assert_eq!(harness.requests(), "Accept [1]");
        assert_eq!(harness.unsubscribe(filter).responses(), "UNSUBACK [0]");
    }
}

#[test]
fn a_message_that_matches_no_filter_is_sent_if_the_broker_allows_it() {
    let message = message("v1/0/a", 1, "x");
    for (filter, consumer) in
        [("v1.0/a", QOS_1), ("v1.0/#", QOS_1), ("$share/g.h/v1.0/+", SHARED), ("other", QOS_1)]
    {
        let mut harness = Harness::connect(5, &[]).with_subscription(filter, 1);
        assert_eq!(
            harness.deliver(consumer, 1, &message).responses(),
            "v1/0/a=x q1 #1",
            "{filter}"
        );
        harness.checked = Err(DiscardReason::AccessRefused);
        assert_eq!(harness.deliver(consumer, 2, &message).responses(), "");
        assert_eq!(harness.requests(), "check v1.0.a; check v1.0.a; access_refused; Accept [2]");
        // Without an answer, the message stays in its queue.
        harness.refusals.push(("check", 541));
        assert_eq!(harness.deliver(consumer, 3, &message).responses(), "DISCONNECT 0x83; closed");
        assert_eq!(harness.requests(), "check v1.0.a; release [3, 1]");
    }
}

#[test]
fn a_checked_message_keeps_its_place_until_its_subscription_ends() {
    // The client's Receive Maximum is 1.
    let mut harness = Harness::connect(5, b"\x21\0\x01");
    harness = harness.with_subscription("a.b", 1).with_subscription("c", 1);
    for (seq, topic) in (1..).zip(["c", "a/b", "a/b", "c"]) {
        harness.deliver(QOS_1, seq, &message(topic, 1, &seq.to_string()));
    }
    assert_eq!(harness.requests(), "check a.b");
    assert_eq!(harness.ack("PUBACK", 1).responses(), "c=1 q1 #1; a/b=2 q1 #2");
    harness.checked = Err(DiscardReason::Unsubscribed);
    let responses = harness.unsubscribe("a.b").ack("PUBACK", 2).responses();
    assert_eq!(responses, "UNSUBACK [0]; c=4 q1 #3");
}

#[test]
fn no_local_applies_to_a_filter_with_a_dot() {
    let mut harness = Harness::connect(5, &[]).with_subscription("a.b", 1 | NO_LOCAL);
    let own = harness.publish(0, 0, "a/b", &[], "own").published.remove(0).message;
    assert_eq!(harness.deliver(QOS_1, 1, &own).responses(), "");
    assert_eq!(harness.requests(), "publish a.b; Accept [1]");
}

#[test]
fn overlapping_subscriptions_combine_their_stored_options() {
    let mut harness = Harness::connect(5, PERSISTENT);
    harness.subscribe("a/#", 1 | RETAIN_AS_PUBLISHED, b"\x0b\x05");
    harness.subscribe("a/b", 2, b"\x0b\xff\xff\xff\x7f").subscribe("+/+", 1, &[]);
    harness.deliver(QOS_1, 9, &message("a/c", 1, "x")).ack("PUBACK", 9).reconnect().responses();
    for (seq, topic, expected, ids) in [
        (1, "a/b", "a/b=x q2 #1 retain", &b"\x0b\x05\x0b\xff\xff\xff\x7f"[..]),
        (2, "a/c", "a/c=x q1 #2 retain", b"\x0b\x05"),
        (3, "b/c", "b/c=x q1 #3", b""),
    ] {
        let publish = harness.publish(5, seq, topic, &[], "x").published.remove(0);
        assert!(publish.is_retained());
        assert_eq!(harness.deliver(QOS_1, seq.into(), &publish.message).responses(), expected);
        assert_eq!(harness.properties, ids);
    }
}

#[test]
fn no_local_skips_only_the_own_messages_of_that_subscription() {
    let mut harness = Harness::connect(5, PERSISTENT).with_subscription("#", 1 | NO_LOCAL);
    harness.subscribe("b", 1, &[]).reconnect().responses();
    for (seq, topic) in (1..).zip(["a", "b"]) {
        let own = harness.publish(0, 0, topic, &[], "own").published.remove(0).message;
        harness.deliver(QOS_1, seq, &own);
    }
    assert_eq!(harness.deliver(QOS_1, 3, &message("a", 0, "x")).responses(), "b=own; a=x");
}

#[test]
fn a_bridge_gets_the_retain_flag_but_not_its_own_messages() {
    for (name, level) in [("MQIsdp", 0x83), ("MQTT", 0x84)] {
        let mut harness = Harness::new(4, Config::default());
        let head = [string(name), vec![level, 0x80, 0, 0]].concat();
        assert_eq!(harness.send(0x10, &head, &[], b"\0\x01c\0\x01u").responses(), "CONNACK 0x0");
        harness = harness.with_subscription("#", 1);
        let own = harness.publish(0, 0, "a", &[], "own").published.remove(0).message;
        let other = Harness::connect(4, &[]).publish(1, 0, "a", &[], "x").published.remove(0);
        harness.deliver(QOS_1, 1, &own).deliver(QOS_1, 2, &other.message);
        assert_eq!(harness.responses(), "a=x retain");
    }
}

#[test]
fn a_shared_subscription_has_a_consumer_of_its_own() {
    let (mut harness, group) = (Harness::connect(5, PERSISTENT), "mqtt-shared-g/a/+");
    harness.retained.push(message("a/b", 1, "old"));
    // The first binding checks the permissions, and another member is faster with the declaration.
    harness.refusals.extend([("bind", 404), ("declare", 406)]);
    assert_eq!(harness.subscribe("$share/g/a/+", 2, &[]).responses(), "SUBACK [1]");
    let consume = format!("consume {group} Prefetch(10)");
    assert_eq!(
        harness.requests(),
        format!("bind {group} a.*; declare {group} 86400000ms; bind {group} a.*; {consume}")
    );
    assert!(harness.reconnect().requests().ends_with(&consume));
    harness.responses();
    let message = message("a/b", 2, "x");
    assert!(harness.deliver(SHARED, 1, &message).responses().starts_with("a/b=x q1 #"));
    harness.unsubscribe("$share/g/a/+").deliver(SHARED, 2, &message);
    assert_eq!(harness.responses(), "UNSUBACK [0]");
    assert_eq!(harness.requests(), format!("cancel 2; unbind {group} a.*; Return [2]"));
    assert!(harness.stored.subscriptions.is_empty());
    let responses = harness.subscribe("$share/g/a", NO_LOCAL, &[]).responses();
    assert_eq!(responses, "DISCONNECT 0x82; closed");
}

#[test]
fn a_refused_filter_leaves_no_binding_and_does_not_affect_the_next() {
    let long = "a".repeat(256);
    for (level, disconnect_on_unauthorized, filter, refusal, expected) in [
        (5, true, &*long, None, "SUBACK [8f, 1]"),
        (5, true, "$share/g", None, "SUBACK [8f, 1]"),
        (5, true, "$share/+/a", None, "SUBACK [8f, 1]"),
        (5, true, "a", Some(("declare", 406)), "SUBACK [97, 1]"),
        (5, true, "a", Some(("bind", 404)), "SUBACK [80, 1]"),
        (5, true, "a", Some(("bind", 403)), "SUBACK [87, 1]; DISCONNECT 0x87; closed"),
        (5, false, "a", Some(("bind", 403)), "SUBACK [87, 1]"),
        (4, false, "a", Some(("bind", 403)), "SUBACK [80, 1]"),
        (5, false, "$share/g/a", Some(("consume mqtt-shared", 403)), "SUBACK [87, 1]"),
    ] {
        let config = Config { disconnect_on_unauthorized, ..Config::default() };
        let mut harness = Harness::new(level, config);
        harness.log_in(&[]).responses();
        harness.refusals.extend(refusal);
        let filters = [string(filter), vec![0], string("b"), vec![1]].concat();
        assert_eq!(harness.send(0x82, &[0, 1], &[], &filters).responses(), expected, "{filter}");
        assert!(harness.stored.subscriptions.iter().map(|it| &it.binding_key).eq(["b"]));
    }
}

#[test]
fn a_change_with_an_unknown_result_closes_the_connection() {
    let mut harness = Harness::connect(5, &[]);
    harness.refusals.push(("bind", 541));
    assert_eq!(harness.subscribe("a", 0, &[]).responses(), "DISCONNECT 0x83; closed");
    let mut harness = Harness::connect(5, &[]).with_subscription("a", 0);
    harness.refusals.push(("unbind", 403));
    assert_eq!(harness.unsubscribe("a").responses(), "DISCONNECT 0x87; closed");
}

#[test]
fn an_interrupted_replacement_leaves_the_higher_qos() {
    let mut harness = Harness::connect(5, PERSISTENT).with_subscription("a", 1);
    harness.refusals.push(("unbind", 541));
    harness.subscribe("a", 0, &[]).reconnect().responses();
    assert_eq!(harness.deliver(QOS_1, 1, &message("a", 1, "x")).responses(), "a=x q1 #1");
    assert!(harness.unsubscribe("a").stored.subscriptions.is_empty());
}
