//! Messages to the client: the window, QoS 2 across connections, and retained messages.

use crate::harness::{Harness, PERSISTENT, QOS_1, message};

const RECEIVE_MAXIMUM_2: &[u8] = b"\x21\0\x02";

#[test]
fn receive_maximum_withholds_deliveries_in_order() {
    let mut harness = Harness::connect(5, RECEIVE_MAXIMUM_2).with_subscription("a", 2);
    for (seq, qos) in (1..).zip([2, 1, 1, 0, 1]) {
        harness.deliver(QOS_1, seq, &message("a", qos, &seq.to_string()));
    }
    assert_eq!(harness.responses(), "a=1 q2 #1; a=2 q1 #2");
    harness.ack("PUBACK", 9).ack("PUBCOMP", 9).ack("PUBREC", 9).ack("PUBREC", 1);
    assert_eq!(harness.responses(), "PUBREL #9 0x92; PUBREL #1");
    assert_eq!(harness.ack("PUBCOMP", 1).responses(), "a=3 q1 #3; a=4");
    assert_eq!(harness.requests(), "Accept [1, 4]");
    assert!(harness.session.withheld_bytes() > 0);
    assert!(harness.lose_connection().requests().starts_with("release [5, 2, 3];"));
    assert_eq!(harness.session.withheld_bytes(), 0);
}

#[test]
fn qos_0_passes_a_full_window_and_is_never_sent_again() {
    let mut harness = Harness::connect(5, &[PERSISTENT, RECEIVE_MAXIMUM_2].concat());
    harness = harness.with_subscription("a", 1).with_subscription("b", 0);
    let (a, b) = (message("a", 1, "x"), message("b", 1, "x"));
    harness.deliver(QOS_1, 1, &a).deliver(QOS_1, 2, &a).deliver(QOS_1, 3, &b);
    assert_eq!(harness.responses(), "a=x q1 #1; a=x q1 #2; b=x");
    assert_eq!(harness.requests(), "Accept [3]");
    harness.crash().redeliver(2, &a).redeliver(3, &b);
    assert_eq!(harness.responses(), "CONNACK 0x0 present; a=x q1 #2 dup");
    assert!(harness.requests().ends_with("consumer_gone; Accept [3]"));
}

#[test]
fn a_message_that_the_client_refuses_or_cannot_receive_is_discarded() {
    let mut harness = Harness::connect(5, b"\x27\0\0\0\x40").with_subscription("a", 2);
    for (seq, (qos, size)) in (1..).zip([(1, 57), (1, 56), (2, 1)]) {
        harness.deliver(QOS_1, seq, &message("a", qos, &"x".repeat(size)));
    }
    harness.write(b"\x40\x03\0\x02\x80").write(b"\x50\x03\0\x03\x80");
    assert_eq!(harness.responses(), format!("a={} q1 #2; a=x q2 #3", "x".repeat(56)));
    assert_eq!(harness.requests(), "packet_too_large; Discard [1]; Discard [2]; Discard [3]");
}

#[test]
fn a_large_message_with_qos_0_is_recorded() {
    let mut harness = Harness::connect(5, b"\x27\0\0\0\x40");
    let large = message("a", 0, &"x".repeat(64));
    harness.retained.push(large.clone());
    assert_eq!(harness.subscribe("a", 0, &[]).deliver(QOS_1, 1, &large).responses(), "SUBACK [0]");
    assert!(
        harness.requests().ends_with("read a>; packet_too_large; packet_too_large; Discard [1]")
    );
}

#[test]
fn the_wrong_kind_of_acknowledgement_closes_the_connection() {
    for (qos, name) in [(1, "PUBREC"), (1, "PUBCOMP"), (2, "PUBACK"), (2, "PUBCOMP")] {
        let mut harness = Harness::connect(5, &[]).with_subscription("a", 2);
        harness.deliver(QOS_1, 1, &message("a", qos, "")).responses();
        assert_eq!(harness.ack(name, 1).responses(), "DISCONNECT 0x82; closed");
        assert_eq!(harness.requests(), "release [1]");
    }
}

#[test]
fn the_first_topics_get_the_aliases_that_the_client_allows() {
    let mut harness = Harness::connect(5, b"\x22\0\x01").with_subscription("#", 0);
    let alias = &b"\x23\0\x01"[..];
    for (topic, expected, properties) in [("a", "a=", alias), ("b", "b=", &[]), ("a", "=", alias)] {
        assert_eq!(harness.deliver(QOS_1, 1, &message(topic, 0, "")).responses(), expected);
        assert_eq!(harness.properties, properties);
    }
}

#[test]
fn a_redelivery_has_the_same_packet_id() {
    let (mut harness, message) =
        (Harness::connect(4, &[]).with_subscription("a", 1), message("a", 1, "x"));
    assert_eq!(harness.deliver(QOS_1, 7, &message).responses(), "a=x q1 #7");
    harness.reconnect().redeliver(7, &message);
    assert_eq!(harness.responses(), "CONNACK 0x0 present; a=x q1 #7 dup");
    assert_eq!(harness.deliver(QOS_1, 49_152 + 7, &message).responses(), "", "the ID is in use");
    assert_eq!(harness.ack("PUBACK", 7).responses(), "a=x q1 #7");
}

#[test]
fn a_delivery_with_qos_2_continues_on_the_next_connection() {
    // The steps after the first PUBLISH, and what the client receives after its last reconnect.
    for (steps, expected, is_settled) in [
        ("reconnect redeliver PUBREC PUBCOMP", "a=x q2 #7 dup; PUBREL #7", true),
        ("reconnect reconnect redeliver", "a=x q2 #7 dup", false),
        ("reconnect PUBREC redeliver PUBCOMP", "PUBREL #7", true),
        ("PUBREC reconnect redeliver", "PUBREL #7", false),
        ("PUBREC reconnect redeliver PUBCOMP", "PUBREL #7", true),
        ("PUBREC reconnect PUBCOMP redeliver", "PUBREL #7", true),
        ("PUBREC reconnect redeliver reconnect redeliver PUBCOMP", "PUBREL #7", true),
        ("PUBREC reconnect PUBCOMP reconnect redeliver", "", true),
        // The client must not take another message with the same ID for the one that it has.
        ("reconnect other", "BLOCK", false),
        ("reconnect other answer", "BLOCK; a=y q2 #7 dup", false),
        ("reconnect fresh answer", "BLOCK; a=x q2 #7", false),
        ("reconnect other PUBREC PUBCOMP answer", "BLOCK; PUBREL #7 0x92; a=y q2 #7 dup", false),
        ("reconnect other answer reconnect other", "a=y q2 #7 dup", false),
        ("PUBREC reconnect other answer", "PUBREL #7; BLOCK; a=y q2 #7 dup", false),
        // Without the progress, the client may hold any ID.
        ("crash", "", false),
        ("crash redeliver answer PUBREC PUBCOMP", "BLOCK; a=x q2 #7 dup; PUBREL #7", true),
        ("crash reconnect fresh", "BLOCK", false),
        // Some clients disconnect at the release.
        ("crash fresh reconnect redeliver", "BLOCK", false),
        ("crash fresh reconnect redeliver reconnect redeliver PUBACK", "a=x q1 #7 dup", true),
        ("PUBREC reconnect PUBCOMP other", "PUBREL #7; a=y q2 #7 dup", false),
        ("PUBREC reconnect PUBCOMP fresh", "PUBREL #7; a=x q2 #7", false),
    ] {
        let mut harness = established_session();
        let first = message("a", 2, "x");
        harness.deliver(QOS_1, 7, &first);
        for step in steps.split(' ') {
            match step {
                "reconnect" => harness.reconnect(),
                "crash" => harness.crash(),
                "answer" => harness.ack("PUBCOMP", 127),
                "redeliver" => harness.redeliver(7, &first),
                "other" => harness.redeliver(7, &message("a", 2, "y")),
                "fresh" => harness.deliver(QOS_1, 7, &first),
                name => harness.ack(name, 7),
            };
        }
        let responses = harness.responses();
        assert_eq!(
            responses.split("; ").skip(1).collect::<Vec<_>>().join("; "),
            expected.replace("BLOCK", &releases(1..128)),
            "{steps}"
        );
        assert_eq!(harness.requests().contains("Accept [7]"), is_settled, "{steps}");
    }
}

fn releases(ids: impl Iterator<Item = u16>) -> String {
    ids.map(|id| format!("PUBREL #{id}")).collect::<Vec<_>>().join("; ")
}

#[test]
fn each_block_of_ids_is_released_once_before_its_first_use_with_qos_2() {
    let mut harness = Harness::connect(5, PERSISTENT).with_subscription("a", 2);
    harness.crash().deliver(QOS_1, 1, &message("a", 1, "x"));
    assert_eq!(harness.responses(), "CONNACK 0x0 present; a=x q1 #1");
    let message = message("a", 2, "x");
    assert_eq!(harness.deliver(QOS_1, 2, &message).responses(), releases(1..128));
    assert_eq!(harness.ack("PUBCOMP", 1).ack("PUBCOMP", 127).responses(), "a=x q2 #2");
    // A client that has answered once gets more time.
    assert_eq!(harness.deliver(QOS_1, 128, &message).responses(), releases(128..256));
    assert_eq!(harness.at_second(59).responses(), "");
    assert_eq!(harness.at_second(60).responses(), "a=x q1 #128");
}

#[test]
fn a_client_that_stops_answering_gets_qos_1_after_three_connections() {
    let (mut harness, message) = (established_session(), message("a", 2, "x"));
    harness.crash().deliver(QOS_1, 1, &message).ack("PUBCOMP", 127).responses();
    for _ in 0..3 {
        assert!(harness.redeliver(128, &message).responses().ends_with(&releases(128..256)));
        harness.reconnect();
    }
    assert!(harness.redeliver(128, &message).responses().ends_with("a=x q1 #128 dup"));
}

#[test]
fn a_release_times_out_only_while_the_client_can_answer() {
    let mut harness = established_session();
    harness.crash().deliver(QOS_1, 1, &message("a", 2, "x"));
    assert!(harness.at_second(1).responses().ends_with("PUBREL #127"), "it was not written yet");
    harness.session.on_tick(2000, 0, false);
    assert_eq!(harness.write(&[]).responses(), "");
    assert_eq!(harness.at_second(3).responses(), "a=x q1 #1");
    harness.reconnect().redeliver(1, &message("a", 2, "x"));
    assert!(harness.responses().ends_with("PUBREL #127"), "the next connection tries again");
    harness.session.on_tick(60_000, 0, false);
    assert_eq!(harness.write(&[]).responses(), "a=x q1 #1 dup", "a pause does not last for ever");
}

#[test]
fn a_late_answer_restores_qos_2_but_releases_nothing() {
    let (mut harness, old, new) =
        (established_session(), message("a", 2, "old"), message("a", 2, "new"));
    harness.deliver(QOS_1, 1, &old).deliver(QOS_1, 2, &old).reconnect();
    harness.redeliver(1, &new).responses();
    let responses = harness.at_second(1).redeliver(2, &new).responses();
    assert_eq!(responses, "a=new q1 #1 dup; a=new q1 #2 dup");
    harness.ack("PUBCOMP", 127).ack("PUBACK", 2).deliver(QOS_1, 49_152 + 2, &new);
    assert_eq!(harness.responses(), releases(1..128));
    assert_eq!(harness.ack("PUBCOMP", 127).responses(), "a=new q2 #2");
}

#[test]
fn a_release_leaves_out_the_ids_whose_progress_is_known() {
    let mut harness = established_session();
    let (old, new) = (message("a", 2, "old"), message("a", 2, "new"));
    harness.deliver(QOS_1, 1, &old).deliver(QOS_1, 2, &old).deliver(QOS_1, 3, &old);
    harness.reconnect().redeliver(1, &old).responses();
    let expected = releases((2..128).filter(|id| *id != 3));
    assert_eq!(harness.redeliver(2, &new).responses(), expected);
}

#[test]
fn ids_are_released_if_the_client_may_have_missed_that_its_session_is_new() {
    for step in ["nothing", "late ping", "stray PUBACK", "DISCONNECT", "PUBACK"] {
        let mut harness = Harness::connect(5, PERSISTENT).with_subscription("a", 2);
        match step {
            "late ping" => _ = harness.at_second(100).write(b"\xc0\0"),
            "stray PUBACK" => _ = harness.ack("PUBACK", 1),
            "DISCONNECT" => _ = harness.write(b"\xe0\0"),
            "PUBACK" => harness = established_session(),
            _ => {}
        }
        harness.reconnect().responses();
        let expected = if step == "PUBACK" { "a=x q2 #2".to_owned() } else { releases(1..128) };
        assert_eq!(
            harness.deliver(QOS_1, 2, &message("a", 2, "x")).responses(),
            expected,
            "{step}"
        );
    }
}

#[test]
fn an_unanswered_id_is_released_if_the_client_may_hold_it_from_an_earlier_session() {
    let mut harness = Harness::connect(5, PERSISTENT).with_subscription("a", 2);
    let message = message("a", 2, "x");
    harness.deliver(QOS_1, 1, &message).reconnect().responses();
    assert_eq!(harness.redeliver(1, &message).responses(), releases(1..128));
    assert_eq!(harness.ack("PUBCOMP", 127).responses(), "a=x q2 #1 dup");
}

/// A session whose client has shown that it holds no old packet IDs.
fn established_session() -> Harness {
    let mut harness = Harness::connect(5, PERSISTENT).with_subscription("a", 2);
    harness.deliver(QOS_1, 1000, &message("a", 1, "x")).ack("PUBACK", 1000).responses();
    harness.requests();
    harness
}

fn with_retained(properties: &[u8], qos: u8) -> Harness {
    let mut harness = Harness::connect(5, properties);
    harness.retained = ["a", "b", "c"].map(|topic| message(topic, qos, "old")).into();
    harness
}

#[test]
fn retained_messages_are_read_page_by_page_and_precede_live_ones() {
    let mut harness = with_retained(&[], 1);
    harness.subscribe("#", 0, &[]).deliver(QOS_1, 1, &message("c", 0, "new"));
    assert!(harness.requests().ends_with("bind qos1 #; read #>"), "unread output delays the next");
    assert!(harness.session.resumes_when_written());
    assert_eq!(harness.responses(), "SUBACK [0]; a=old retain; b=old retain");
    assert_eq!(harness.write(&[]).requests(), "read #>b; Accept [1]");
    assert_eq!(harness.responses(), "c=old retain; c=new");
    assert_eq!(harness.session.withheld_bytes(), 0);
}

#[test]
fn retained_messages_respect_the_window_and_end_with_their_subscription() {
    for (unsubscribes, expected) in [(false, "c=old q1 #3 retain"), (true, "UNSUBACK [0]")] {
        let mut harness = with_retained(RECEIVE_MAXIMUM_2, 2);
        let responses = harness.subscribe("#", 1, &[]).responses();
        assert_eq!(responses, "SUBACK [1]; a=old q1 #1 retain; b=old q1 #2 retain");
        assert_eq!(harness.write(&[]).responses(), "");
        if unsubscribes {
            harness.unsubscribe("#");
        }
        assert_eq!(harness.ack("PUBACK", 1).responses(), expected);
        assert!(!harness.requests().contains("Accept"));
    }
}

#[test]
fn retain_handling_decides_which_subscriptions_get_retained_messages() {
    for (options, expected) in [(0x00, [true, true]), (0x10, [true, false]), (0x20, [false, false])]
    {
        let mut harness = with_retained(&[], 0);
        let received = [(); 2].map(|()| harness.subscribe("a", options, &[]).responses());
        assert_eq!(received.map(|it| it.ends_with("a=old retain")), expected);
    }
}

#[test]
fn an_unacknowledged_retained_message_is_sent_to_the_next_connection() {
    let mut harness = with_retained(PERSISTENT, 1);
    let packet_id = |responses: String| {
        let (_, rest) = responses.split_once("; a=old q1 #").unwrap();
        rest.strip_suffix(" retain").unwrap().parse::<u16>().unwrap()
    };
    assert!(packet_id(harness.subscribe("a", 1, &[]).responses()) > 49_152, "no queue uses the ID");
    let id = packet_id(harness.reconnect().responses());
    assert_eq!(harness.ack("PUBACK", id).reconnect().responses(), "CONNACK 0x0 present");
}
