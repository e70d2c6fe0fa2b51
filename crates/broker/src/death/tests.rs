//! Dead-letter headers, against the rules of RabbitMQ's guide.

use super::*;

fn message(headers: Vec<(&str, AMQPValue)>, expiration: Option<&str>) -> Message {
    let mut fields = FieldTable::default();
    for (name, value) in headers {
        fields.insert(name.into(), value);
    }
    let headers = table::encode(&fields);
    let properties = Properties {
        headers: Some(&headers[TABLE_LEN..]),
        delivery_mode: Some(2),
        expiration: expiration.map(str::as_bytes),
        ..Properties::default()
    };
    Message::from_parts("source", "key", &properties.encode(), b"body")
}

fn headers(message: &Message) -> FieldTable {
    table::parse(Properties::headers_of(message.properties()).unwrap()).unwrap()
}

fn tables(value: Option<&AMQPValue>) -> Vec<FieldTable> {
    let items = value.unwrap().as_array().unwrap().as_slice();
    items.iter().map(|item| item.as_field_table().unwrap().clone()).collect()
}

fn string<'a>(fields: &'a FieldTable, name: &str) -> &'a [u8] {
    fields.inner()[name].as_long_string().unwrap().as_bytes()
}

fn death(queue: &str, reason: Reason) -> Death<'_> {
    Death { queue, reason, time: 1_700_000_000, routing_key: None }
}

fn list(values: &[&str]) -> AMQPValue {
    AMQPValue::FieldArray(FieldArray::from(values.iter().map(|v| text(v)).collect::<Vec<_>>()))
}

fn texts(value: Option<&AMQPValue>) -> Vec<String> {
    let Some(AMQPValue::FieldArray(array)) = value else { panic!("{value:?} is no list") };
    let text = |value: &AMQPValue| match value {
        AMQPValue::LongString(text) => text.to_string(),
        other => panic!("{other:?} is no text"),
    };
    array.as_slice().iter().map(text).collect()
}

#[test]
fn a_first_death_is_recorded_whole() {
    let dead =
        dead_letter(&message(vec![], Some("50")), "dlx", death("q", Reason::Expired)).message;
    let headers = headers(&dead);
    let deaths = tables(headers.inner().get("x-death"));
    assert_eq!(deaths.len(), 1);
    assert_eq!(deaths[0].inner().get("count"), Some(&AMQPValue::LongLongInt(1)));
    assert_eq!(deaths[0].inner().get("time"), Some(&AMQPValue::Timestamp(1_700_000_000)));
    assert_eq!(string(&deaths[0], "original-expiration"), b"50");
    assert_eq!(string(&deaths[0], "exchange"), b"source");
    assert_eq!(texts(deaths[0].inner().get("routing-keys")), ["key"]);
    assert_eq!(string(&headers, "x-first-death-queue"), b"q");
    assert_eq!(string(&headers, "x-last-death-reason"), b"expired");
    let properties = Properties::scan(dead.properties()).unwrap();
    assert_eq!(properties.expiration, None);
    assert_eq!(properties.delivery_mode, Some(2));
    assert_eq!((dead.exchange(), dead.routing_key(), dead.body()), ("dlx", "key", &b"body"[..]));
}

#[test]
fn the_same_death_counts_up_and_moves_to_the_front() {
    let once = dead_letter(&message(vec![], None), "x", death("a", Reason::Expired)).message;
    let twice = dead_letter(&once, "x", death("b", Reason::Rejected)).message;
    let thrice = dead_letter(&twice, "x", death("a", Reason::Expired)).message;
    let headers = headers(&thrice);
    let deaths = tables(headers.inner().get("x-death"));
    assert_eq!(deaths.len(), 2);
    assert_eq!(string(&deaths[0], "queue"), b"a");
    assert_eq!(deaths[0].inner().get("count"), Some(&AMQPValue::LongLongInt(2)));
    assert_eq!(string(&headers, "x-first-death-queue"), b"a");
    assert_eq!(string(&headers, "x-last-death-queue"), b"a");
}

#[test]
fn case_041_what_a_client_wrote_into_x_death_does_not_count() {
    let dead = dead_letter(&message(vec![], None), "x", death("a", Reason::Rejected)).message;
    let republished = Message::from_parts("x", "k", dead.properties(), b"again");
    let again = dead_letter(&republished, "x", death("a", Reason::Rejected)).message;
    let headers = headers(&again);
    let deaths = tables(headers.inner().get("x-death"));
    assert_eq!(deaths.len(), 1);
    assert_eq!(deaths[0].inner().get("count"), Some(&AMQPValue::LongLongInt(1)));
}

#[test]
fn case_042_malformed_x_death_is_replaced() {
    for malformed in [
        text("nonsense"),
        AMQPValue::FieldArray(FieldArray::default()),
        AMQPValue::FieldArray(FieldArray::from(vec![AMQPValue::FieldTable(FieldTable::default())])),
        AMQPValue::Void,
    ] {
        let poisoned = message(vec![("x-death", malformed)], None);
        let dead = dead_letter(&poisoned, "x", death("a", Reason::MaxLen)).message;
        assert_eq!(tables(headers(&dead).inner().get("x-death")).len(), 1);
    }
}

#[test]
fn a_dead_message_goes_by_all_its_keys_until_a_queue_has_one_of_its_own() {
    let copied = message(vec![("CC", list(&["c1"])), ("BCC", list(&["b1"]))], None);
    let dead = dead_letter(&copied, "x", death("q", Reason::Rejected));
    assert_eq!(dead.routing_keys, ["key", "c1", "b1"]);
    let again = dead_letter(&dead.message, "x", death("r", Reason::Rejected));
    assert_eq!(again.routing_keys, ["key", "c1", "b1"]);

    let keyed = Death { routing_key: Some("dl"), ..death("s", Reason::Rejected) };
    let dead = dead_letter(&again.message, "x", keyed);
    assert_eq!(dead.routing_keys, ["dl"]);
    assert_eq!(dead.message.routing_key(), "dl");
    let seen = headers(&copies::hide(dead.message.clone()));
    assert_eq!(seen.inner().get("CC"), Some(&list(&["c1"])), "consumers still see it");
    assert!(!seen.contains_key("BCC"));
    let again = dead_letter(&dead.message, "x", death("t", Reason::Rejected));
    assert_eq!(again.routing_keys, ["dl"], "but it counts no more");
    let deaths = tables(headers(&again.message).inner().get("x-death"));
    let keys: Vec<_> =
        deaths.iter().map(|death| texts(death.inner().get("routing-keys"))).collect();
    assert_eq!(keys, [vec!["dl"], vec!["key", "c1"], vec!["key", "c1"], vec!["key", "c1"]]);
}

#[test]
fn case_039_cycles_without_a_rejection_are_cut() {
    let in_q1 = dead_letter(&message(vec![], None), "", death("q1", Reason::Expired)).message;
    assert!(!is_cycle(&in_q1, "q2"));
    let in_q2 = dead_letter(&in_q1, "", death("q2", Reason::Expired)).message;
    assert!(is_cycle(&in_q2, "q1"));
    let rejected = dead_letter(&in_q1, "", death("q2", Reason::Rejected)).message;
    assert!(!is_cycle(&rejected, "q1"));
    let later = dead_letter(&rejected, "", death("q3", Reason::Expired)).message;
    assert!(!is_cycle(&later, "q1"), "a rejection lies between");
}

#[test]
fn names_longer_than_a_route_has_room_for_are_cut() {
    let key = "\u{fc}".repeat(200);
    let death = Death { routing_key: Some(&key), ..death("q", Reason::Expired) };
    let dead = dead_letter(&message(vec![], None), &"x".repeat(300), death);
    assert_eq!(dead.message.exchange(), "x".repeat(255));
    assert_eq!(dead.message.routing_key(), "\u{fc}".repeat(127));
    assert_eq!(dead.routing_keys, [key], "it is routed by the whole key");
}

#[test]
fn entry_fields_keep_rabbitmqs_order() {
    let order =
        ["original-expiration", "count", "reason", "queue", "time", "exchange", "routing-keys"];
    for (expiration, expected) in [(None, &order[1..]), (Some("5"), &order[..])] {
        let once =
            dead_letter(&message(vec![], expiration), "x", death("a", Reason::Expired)).message;
        let twice = dead_letter(&once, "x", death("a", Reason::Expired)).message;
        let redelivered = with_header(&twice, "x-delivery-count", AMQPValue::LongLongInt(1));
        for dead in [once, twice, redelivered] {
            let entry = deaths(Properties::headers_of(dead.properties()).unwrap()).next().unwrap();
            let names: Vec<_> =
                table::entries(entry).map(|(name, _)| String::from_utf8_lossy(name)).collect();
            assert_eq!(names, expected);
        }
    }
}
