//! The conversion to the stored format and back.

use amq_protocol::protocol::BasicProperties;
use amqp10_codec::convert::Converter;
use amqp10_codec::filter::PropertyFilter;
use amqp10_codec::sections::{Sections, requested_delay, section};
use message::properties::{MessageExt as _, Properties};
use message::table;
use model::message::Message;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use serde_amqp::Value::{self, Null};

use crate::stored;
use crate::values::{any_value, describe, encode, simple, text};

fn store(bytes: &[u8]) -> Message {
    let build = |properties: &Properties<'_>, body: &[u8]| {
        Message::from_parts("x", "k", &properties.encode(), body)
    };
    Converter::default().store(&Sections::parse(bytes).unwrap(), None, build)
}

fn restore(message: &Message) -> Vec<u8> {
    let mut out = Vec::new();
    Converter::default().restore(message, false, &mut out);
    out.extend_from_slice(message.body());
    out
}

fn map<const N: usize>(entries: [(&str, Value); N]) -> Value {
    Value::Map(entries.into_iter().map(|(key, value)| (key.into(), value)).collect())
}

fn message(properties: Vec<Value>, application: Value) -> Vec<u8> {
    let sections = [
        describe(section::PROPERTIES, Value::List(properties)),
        describe(section::APPLICATION, application),
        describe(section::DATA, Value::Binary(b"body".to_vec().into())),
    ];
    sections.iter().flat_map(encode).collect()
}

/// The properties, application properties, body and footer, which no broker may change.
fn bare_message() -> impl Strategy<Value = Vec<u8>> {
    let properties = vec(simple(), 0..14).prop_map(|mut fields| {
        // Only a binary is a `user-id`.
        if let Some(user) = fields.get_mut(1) {
            *user = Value::Binary(b"u".to_vec().into());
        }
        describe(section::PROPERTIES, Value::List(fields))
    });
    let special = &["x-a", "CC", "x-death", "x-correlation-id", "x-reply-to-topic"][..];
    let name = prop_oneof![text(), prop::sample::select(special).prop_map(str::to_owned)];
    let application = vec((name.prop_map(Value::String), simple()), 0..6)
        .prop_map(|it| describe(section::APPLICATION, Value::Map(it.into_iter().collect())));
    let data =
        vec(any::<u8>(), 0..9).prop_map(|it| describe(section::DATA, Value::Binary(it.into())));
    let body = prop_oneof![
        vec(data, 1..3),
        vec(any_value().prop_map(|it| describe(section::VALUE, it)), 1)
    ];
    let footer = option::of(Just(describe(section::FOOTER, map([]))));
    (option::of(properties), option::of(application), body, footer).prop_map(|(a, b, body, c)| {
        a.into_iter().chain(b).chain(body).chain(c).flat_map(|it| encode(&it)).collect()
    })
}

fn stored_properties() -> impl Strategy<Value = Vec<u8>> {
    stored::basic_properties().prop_map(|it: BasicProperties| stored::encode_properties(&it))
}

proptest! {
    #[test]
    fn a_bare_message_is_stored_validly_and_restored_exactly(bare in bare_message()) {
        let message = store(&bare);
        prop_assert!(message.check_properties().is_ok());
        prop_assert!(message.header("CC").is_none() && message.header("x-death").is_none());
        let restored = restore(&message);
        let Sections { properties, application, tail, .. } = Sections::parse(&restored).unwrap();
        prop_assert_eq!([properties.raw, application.raw, tail].concat(), bare);
    }

    #[test]
    fn any_stored_message_is_valid_and_names_only_its_checked_user(
        encoded in stored_properties(),
        forged in bare_message(),
        is_body in any::<bool>(),
    ) {
        let properties = Properties::parse(&encoded).unwrap();
        let mut headers = properties.headers.unwrap_or_default().to_vec();
        for name in ["x-amqp-1.0-properties", "x-amqp-1.0-app-properties"] {
            table::append(&mut headers, name, table::Value { tag: b'x', bytes: &forged });
        }
        let kind = is_body.then_some(&b"amqp-1.0"[..]);
        let tampered = Properties { headers: Some(&headers), kind, ..properties };
        let restored = restore(&Message::from_parts("x", "k", &tampered.encode(), &forged));
        let [_, user] = Sections::parse(&restored).unwrap().properties.value.fields();
        prop_assert_eq!(user.as_bytes(), properties.user_id);
    }
}

#[test]
fn an_edit_of_a_stored_field_wins_and_keeps_the_others() {
    let fields = |id: &str| vec![id.into(), Null, Null, "subject".into()];
    let original = store(&message(fields("a"), map([("try", 1_u8.into()), ("n", 2_u8.into())])));
    let mut headers = original.headers().unwrap().to_vec();
    table::set(&mut headers, "try", table::Value::string(b"again"));
    let edited =
        Properties { message_id: Some(b"b"), headers: Some(&headers), ..original.properties() };
    let restored = restore(&original.with_encoded_properties(&edited.encode()));
    let Sections { properties, application, .. } = Sections::parse(&restored).unwrap();
    let [id, _, _, subject] = properties.value.fields();
    assert_eq!([id.as_str(), subject.as_str()], [Some("b"), Some("subject")]);
    assert_eq!(application.value.get("try").as_str(), Some("again"));
    assert_eq!(application.value.get("n").raw(), encode(&2_u8.into()));
}

#[test]
fn requests_of_stomp_and_mqtt_can_be_answered() {
    let mut headers = Vec::new();
    table::append(&mut headers, "x-reply-to-topic", table::Value::string(b"a b"));
    table::append(&mut headers, "x-correlation-id", table::Value { tag: b'x', bytes: b"\xff" });
    let none = Properties::default();
    for (request, address, correlation) in [
        (Properties { reply_to: Some(b"/queue/r"), ..none }, "/queue/r", None),
        (Properties { reply_to: Some(b"/r"), ..none }, "/queues/%2Fr", None),
        (Properties { headers: Some(&headers), ..none }, "/exchanges/x/a%20b", Some(&b"\xff"[..])),
    ] {
        let restored = restore(&Message::from_parts("x", "k", &request.encode(), b""));
        let [.., reply_to, id] = Sections::parse(&restored).unwrap().properties.value.fields::<6>();
        assert_eq!((reply_to.as_str(), id.as_bytes()), (Some(address), correlation));
        assert_eq!(store(&restored).header("x-correlation-id").map(|it| it.bytes), correlation);
    }
}

#[test]
fn a_delay_must_be_a_number_and_is_not_passed_on() {
    for (value, expected) in
        [(5_u32.into(), Some(5)), (4.5.into(), Some(5)), ((-1).into(), Some(0)), ("5".into(), None)]
    {
        let bytes = encode(&describe(section::ANNOTATIONS, map([("x-opt-delivery-delay", value)])));
        let delay =
            |bytes: &[u8]| requested_delay(Sections::parse(bytes).unwrap().annotations.value, 0);
        assert_eq!(delay(&bytes).ok(), expected.map(Some));
        assert_eq!(delay(&restore(&store(&bytes))), Ok(None));
    }
}

#[test]
fn a_filter_needs_all_of_its_conditions() {
    let subject = vec![Null, Null, Null, "order.paid".into()];
    let message = store(&message(subject, map([("n", 5_u8.into()), ("text", "&a".into())])));
    for (properties, application, expected) in [
        (map([("subject", "&p:order".into())]), map([("n", 5_i64.into())]), true),
        (map([("subject", "&s:paid".into())]), map([("text", "&&a".into())]), true),
        (map([("subject", "order".into())]), Null, false),
        (map([("subject", "&p:order".into())]), map([("n", "5".into())]), false),
        (Null, map([("missing", false.into())]), false),
    ] {
        let filter = PropertyFilter::parse(&[encode(&properties), encode(&application)].concat());
        assert_eq!(filter.unwrap().matches(&message), expected, "{properties:?} {application:?}");
    }
    let misspelt = [encode(&map([("subjcet", Null)])), encode(&Null)].concat();
    assert_eq!(PropertyFilter::parse(&misspelt), Err("there is no property 'subjcet'".into()));
}
