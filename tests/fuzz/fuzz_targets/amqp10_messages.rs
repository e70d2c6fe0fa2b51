//! Fuzzes the conversion of messages. The input is tried as the sections of an AMQP 1.0 message, and as
//! the properties of an AMQP 0.9.1 message whose body is the input too.

#![no_main]

use amqp10_codec::convert::Converter;
use amqp10_codec::sections::Sections;
use message::properties::{MessageExt as _, Properties};
use message::table;
use model::message::Message;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    if let Ok(sections) = Sections::parse(input) {
        let message = Converter::default().store(&sections, None, |properties, body| {
            // The connection refuses a longer one.
            let user_id = properties.user_id.filter(|name| name.len() <= 255);
            Message::from_parts("x", "k", &Properties { user_id, ..*properties }.encode(), body)
        });
        message.check_properties().expect("valid stored properties");
        restore(&message, |restored| {
            assert_eq!(restored.data.ok_or(restored.tail), sections.data.ok_or(sections.tail));
        });
        forge(input);
    }
    if Properties::parse(input).is_ok() {
        restore(&Message::from_parts("x", "k", input, input), |_| {});
    }
});

/// Offers `bytes` as every saved section, and as the body.
fn forge(bytes: &[u8]) {
    let mut headers = Vec::new();
    for name in ["message-annotations", "properties", "app-properties"] {
        let value = table::Value { tag: b'x', bytes };
        table::append(&mut headers, &format!("x-amqp-1.0-{name}"), value);
    }
    let properties =
        Properties { headers: Some(&headers), kind: Some(b"amqp-1.0"), ..Properties::default() };
    restore(&Message::from_parts("x", "k", &properties.encode(), bytes), |_| {});
}

fn restore(message: &Message, check: impl FnOnce(&Sections<'_>)) {
    let mut out = Vec::new();
    Converter::default().restore(message, true, &mut out);
    out.extend_from_slice(message.body());
    let restored = Sections::parse(&out).expect("a valid message");
    let [_, user] = restored.properties.value.fields();
    let checked = message.properties().user_id;
    assert!(user.is_null() || user.as_bytes() == Some(checked.unwrap_or_default()), "forged");
    check(&restored);
}
