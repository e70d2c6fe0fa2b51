//! Tests dead-letter headers against the rules in RabbitMQ's guide.

use amq_protocol_types::{AMQPValue, FieldArray, FieldTable};

use super::*;

fn long_string(value: &str) -> AMQPValue {
    AMQPValue::LongString(value.into())
}

fn message(headers: Vec<(&str, AMQPValue)>, expiration: Option<&str>) -> Message {
    let mut fields = FieldTable::default();
    for (name, value) in headers {
        fields.insert(name.into(), value);
    }
    let headers = table::encode(&fields);
    let properties = Properties {
        headers: Some(&headers[4..]),
        delivery_mode: Some(2),
        expiration: expiration.map(str::as_bytes),
        ..Properties::default()
    };
    Message::from_parts("source", "key", &properties.encode(), b"body")
}

fn headers(message: &Message) -> FieldTable {
    table::parse(message.headers().unwrap()).unwrap()
}

fn tables(value: Option<&AMQPValue>) -> Vec<FieldTable> {
    let items = value.unwrap().as_array().unwrap().as_slice();
    items.iter().map(|item| item.as_field_table().unwrap().clone()).collect()
}

fn string<'a>(fields: &'a FieldTable, name: &str) -> &'a [u8] {
    fields.inner()[name].as_long_string().unwrap().as_bytes()
}

fn death(queue: &str, reason: DeadLetterReason) -> DeathInfo<'_> {
    DeathInfo { queue, reason, time: 1_700_000_000, routing_key: None }
}

fn string_array(values: &[&str]) -> AMQPValue {
    AMQPValue::FieldArray(FieldArray::from(
        values.iter().map(|v| long_string(v)).collect::<Vec<_>>(),
    ))
}

fn strings(value: Option<&AMQPValue>) -> Vec<String> {
    let Some(AMQPValue::FieldArray(array)) = value else {
        panic!("expected an array, got {value:?}")
    };
    let text = |value: &AMQPValue| match value {
        AMQPValue::LongString(text) => text.to_string(),
        other => panic!("expected a string, got {other:?}"),
    };
    array.as_slice().iter().map(text).collect()
}

#[test]
fn first_death_records_all_fields() {
    let dead = build_dead_letter(
        &message(vec![], Some("50")),
        "dlx",
        death("q", DeadLetterReason::Expired),
    )
    .message;
    let headers = headers(&dead);
    let deaths = tables(headers.inner().get("x-death"));
    assert_eq!(deaths.len(), 1);
    assert_eq!(deaths[0].inner().get("count"), Some(&AMQPValue::LongLongInt(1)));
    assert_eq!(deaths[0].inner().get("time"), Some(&AMQPValue::Timestamp(1_700_000_000)));
    assert_eq!(string(&deaths[0], "original-expiration"), b"50");
    assert_eq!(string(&deaths[0], "exchange"), b"source");
    assert_eq!(strings(deaths[0].inner().get("routing-keys")), ["key"]);
    assert_eq!(string(&headers, "x-first-death-queue"), b"q");
    assert_eq!(string(&headers, "x-last-death-reason"), b"expired");
    let properties = dead.properties();
    assert_eq!(properties.expiration, None);
    assert_eq!(properties.delivery_mode, Some(2));
    assert_eq!((dead.exchange(), dead.routing_key(), dead.body()), ("dlx", "key", &b"body"[..]));
}

#[test]
fn repeated_death_increments_count_and_moves_to_front() {
    let once =
        build_dead_letter(&message(vec![], None), "x", death("a", DeadLetterReason::Expired))
            .message;
    let twice = build_dead_letter(&once, "x", death("b", DeadLetterReason::Rejected)).message;
    let thrice = build_dead_letter(&twice, "x", death("a", DeadLetterReason::Expired)).message;
    let headers = headers(&thrice);
    let deaths = tables(headers.inner().get("x-death"));
    assert_eq!(deaths.len(), 2);
    assert_eq!(string(&deaths[0], "queue"), b"a");
    assert_eq!(deaths[0].inner().get("count"), Some(&AMQPValue::LongLongInt(2)));
    assert_eq!(string(&headers, "x-first-death-queue"), b"a");
    assert_eq!(string(&headers, "x-last-death-queue"), b"a");
}

#[test]
fn client_supplied_x_death_is_ignored() {
    let dead =
        build_dead_letter(&message(vec![], None), "x", death("a", DeadLetterReason::Rejected))
            .message;
    let republished = Message::from_parts("x", "k", dead.encoded_properties(), b"again");
    let again =
        build_dead_letter(&republished, "x", death("a", DeadLetterReason::Rejected)).message;
    let headers = headers(&again);
    let deaths = tables(headers.inner().get("x-death"));
    assert_eq!(deaths.len(), 1);
    assert_eq!(deaths[0].inner().get("count"), Some(&AMQPValue::LongLongInt(1)));
}

#[test]
fn malformed_x_death_is_replaced() {
    for malformed in [
        long_string("nonsense"),
        AMQPValue::FieldArray(FieldArray::default()),
        AMQPValue::FieldArray(FieldArray::from(vec![AMQPValue::FieldTable(FieldTable::default())])),
        AMQPValue::Void,
    ] {
        let poisoned = message(vec![("x-death", malformed)], None);
        let dead = build_dead_letter(&poisoned, "x", death("a", DeadLetterReason::MaxLen)).message;
        assert_eq!(tables(headers(&dead).inner().get("x-death")).len(), 1);
    }
}

#[test]
fn dead_letter_routing_key_overrides_cc_and_bcc() {
    let original =
        message(vec![("CC", string_array(&["c1"])), ("BCC", string_array(&["b1"]))], None);
    let dead = build_dead_letter(&original, "x", death("q", DeadLetterReason::Rejected));
    assert_eq!(dead.routing_keys, ["key", "c1", "b1"]);
    let again = build_dead_letter(&dead.message, "x", death("r", DeadLetterReason::Rejected));
    assert_eq!(again.routing_keys, ["key", "c1", "b1"]);

    let keyed = DeathInfo { routing_key: Some("dl"), ..death("s", DeadLetterReason::Rejected) };
    let dead = build_dead_letter(&again.message, "x", keyed);
    assert_eq!(dead.routing_keys, ["dl"]);
    assert_eq!(dead.message.routing_key(), "dl");
    let visible = headers(&cc_bcc::strip_bcc(dead.message.clone()));
    assert_eq!(
        visible.inner().get("CC"),
        Some(&string_array(&["c1"])),
        "CC stays visible to consumers"
    );
    assert!(!visible.contains_key("BCC"));
    let again = build_dead_letter(&dead.message, "x", death("t", DeadLetterReason::Rejected));
    assert_eq!(again.routing_keys, ["dl"], "CC no longer affects routing");
    let deaths = tables(headers(&again.message).inner().get("x-death"));
    let keys: Vec<_> =
        deaths.iter().map(|death| strings(death.inner().get("routing-keys"))).collect();
    assert_eq!(keys, [vec!["dl"], vec!["key", "c1"], vec!["key", "c1"], vec!["key", "c1"]]);
}

#[test]
fn cycle_is_detected_unless_it_includes_a_rejection() {
    let in_q1 =
        build_dead_letter(&message(vec![], None), "", death("q1", DeadLetterReason::Expired))
            .message;
    assert!(!is_cycle(&in_q1, "q2"));
    let in_q2 = build_dead_letter(&in_q1, "", death("q2", DeadLetterReason::Expired)).message;
    assert!(is_cycle(&in_q2, "q1"));
    let rejected = build_dead_letter(&in_q1, "", death("q2", DeadLetterReason::Rejected)).message;
    assert!(!is_cycle(&rejected, "q1"));
    let later = build_dead_letter(&rejected, "", death("q3", DeadLetterReason::Expired)).message;
    assert!(!is_cycle(&later, "q1"), "the loop includes a rejection");
}

#[test]
fn replay_restores_the_route_of_the_last_death_but_not_the_expiration() {
    let keyed = DeathInfo { routing_key: Some("dl"), ..death("q", DeadLetterReason::Rejected) };
    let dead = build_dead_letter(&message(vec![], Some("50")), "dlx", keyed).message;
    let origin = replay::origin(&dead);
    assert_eq!(
        origin,
        Some(replay::Origin {
            queue: "q",
            exchange: "source",
            routing_key: "key",
            reason: "rejected"
        })
    );
    let copy = replay::moved_copy(&dead, origin);
    assert_eq!((copy.exchange(), copy.routing_key(), copy.body()), ("source", "key", &b"body"[..]));
    assert_eq!(headers(&copy), headers(&dead));
    assert_eq!(copy.properties().expiration, None);
    assert!(copy.is_dead_lettered());

    let republished = Message::from_parts("dlx", "dl", dead.encoded_properties(), b"forged");
    assert_eq!(replay::origin(&republished), None);
    assert!(!replay::moved_copy(&republished, None).is_dead_lettered());
}

#[test]
fn move_restarts_cycle_detection() {
    let expire = |message: &Message, queue: &str| {
        build_dead_letter(message, "", death(queue, DeadLetterReason::Expired)).message
    };
    let parked = expire(&expire(&message(vec![], None), "work"), "retry");
    assert!(is_cycle(&expire(&parked, "work"), "retry"));
    let again = expire(&replay::moved_copy(&parked, None), "work");
    assert!(!is_cycle(&again, "retry"));
    assert!(is_cycle(&expire(&again, "retry"), "work"), "later deaths count");
    let deaths = tables(headers(&again).inner().get("x-death"));
    assert_eq!(deaths[0].inner().get("count"), Some(&AMQPValue::LongLongInt(2)));
}

#[test]
fn long_exchange_and_routing_key_are_truncated() {
    let key = "\u{fc}".repeat(200);
    let death = DeathInfo { routing_key: Some(&key), ..death("q", DeadLetterReason::Expired) };
    let dead = build_dead_letter(&message(vec![], None), &"x".repeat(300), death);
    assert_eq!(dead.message.exchange(), "x".repeat(255));
    assert_eq!(dead.message.routing_key(), "\u{fc}".repeat(127));
    assert_eq!(dead.routing_keys, [key], "routing uses the full key");
}

#[test]
fn entry_fields_keep_rabbitmqs_order() {
    let order =
        ["original-expiration", "count", "reason", "queue", "time", "exchange", "routing-keys"];
    for (expiration, expected) in [(None, &order[1..]), (Some("5"), &order[..])] {
        let once = build_dead_letter(
            &message(vec![], expiration),
            "x",
            death("a", DeadLetterReason::Expired),
        )
        .message;
        let twice = build_dead_letter(&once, "x", death("a", DeadLetterReason::Expired)).message;
        let redelivered = with_header(&twice, "x-delivery-count", 1);
        for dead in [once, twice, redelivered] {
            let entry = death_entries(dead.headers().unwrap()).next().unwrap();
            let names: Vec<_> =
                table::entries(entry).map(|(name, _)| String::from_utf8_lossy(name)).collect();
            assert_eq!(names, expected);
        }
    }
}

#[test]
fn death_records_a_bounded_part_of_the_keys_but_is_routed_by_all() {
    let key = "k".repeat(300);
    let original = message(vec![("CC", string_array(&[key.as_str(); 100]))], None);
    let dead = build_dead_letter(&original, "dlx", death("q", DeadLetterReason::Expired));
    let deaths = tables(headers(&dead.message).inner().get("x-death"));
    let recorded = strings(deaths[0].inner().get("routing-keys"));
    assert_eq!((recorded.len(), &*recorded[0], recorded[1].len()), (MAX_RECORDED_KEYS, "key", 255));
    assert_eq!(dead.routing_keys.len(), 101);
}

#[test]
fn due_message_no_longer_addresses_a_delayed_exchange() {
    let fields = vec![(DELAY_HEADER, AMQPValue::LongInt(5)), (ID_HEADER, long_string("a"))];
    let due = build_due_message(&message(fields, Some("50"))).message;
    let expected = message(vec![(DELAY_HEADER, AMQPValue::LongInt(-5))], Some("50"));
    assert_eq!(due.encoded_properties(), expected.encoded_properties());
}
