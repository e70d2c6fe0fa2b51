use amq_protocol::protocol::basic::parse_properties;
use amq_protocol::types::ShortString;
use proptest::prelude::*;

use super::*;
use crate::testing::{basic_properties, encode_properties, mutate};

fn check_error(bytes: &[u8], text: &str) {
    assert_eq!(Properties::parse(bytes).unwrap_err().to_string(), text);
}

#[test]
fn errors_name_the_cause() {
    check_error(&[0], "content properties malformed");
    check_error(&[0x10, 0], "content properties malformed");
    check_error(&[0x10, 0, 1, 1], "content properties followed by more bytes");
    check_error(&[0x80, 0, 4, b'a'], "content properties malformed");
    check_error(&[0, 1], "content properties malformed");
    check_error(&[0, 1, 0, 0], "content properties malformed");
    check_error(
        &[0x20, 0, 0, 0, 0, 3, 1, b'k', b'z'],
        "headers: field table holds a value of unknown type 'z'",
    );
}

#[test]
fn binary_ids_are_kept() {
    let bytes = [0x04, 0, 3, 0xff, 0, 0xfe];
    let properties = Properties::parse(&bytes).unwrap();
    assert_eq!(properties.correlation_id, Some(&[0xff, 0, 0xfe][..]));
    assert_eq!(properties.encode(), bytes);
}

#[test]
fn recipients_reads_string_arrays() {
    let headers = b"\x02CCA\x00\x00\x00\x07S\x00\x00\x00\x01aV\x03BCCS\x00\x00\x00\x01b";
    let properties = Properties { headers: Some(headers), ..Properties::default() };
    assert_eq!(properties.recipients("CC"), Ok(vec![&b"a"[..]]));
    assert_eq!(properties.recipients("BCC"), Err("longstr"));
    assert_eq!(properties.recipients("DCC"), Ok(vec![]));
    assert_eq!(Properties::default().recipients("CC"), Ok(vec![]));
}

#[expect(clippy::ref_option, reason = "matches the getters of amq-protocol")]
fn as_bytes(field: &Option<ShortString>) -> Option<&[u8]> {
    field.as_ref().map(|text| text.as_str().as_bytes())
}

proptest! {
    /// Parsing agrees with `amq-protocol`, and encoding reproduces the input.
    #[test]
    fn round_trip(reference in basic_properties()) {
        let bytes = encode_properties(&reference);
        let actual = Properties::parse(&bytes).unwrap();
        prop_assert_eq!(&actual.encode(), &bytes);
        prop_assert_eq!(Properties::find_headers(&bytes), actual.headers);
        prop_assert_eq!(actual.content_type, as_bytes(reference.content_type()));
        prop_assert_eq!(actual.content_encoding, as_bytes(reference.content_encoding()));
        prop_assert_eq!(actual.correlation_id, as_bytes(reference.correlation_id()));
        prop_assert_eq!(actual.reply_to, as_bytes(reference.reply_to()));
        prop_assert_eq!(actual.expiration, as_bytes(reference.expiration()));
        prop_assert_eq!(actual.message_id, as_bytes(reference.message_id()));
        prop_assert_eq!(actual.kind, as_bytes(reference.kind()));
        prop_assert_eq!(actual.user_id, as_bytes(reference.user_id()));
        prop_assert_eq!(actual.app_id, as_bytes(reference.app_id()));
        prop_assert_eq!(actual.cluster_id, as_bytes(reference.cluster_id()));
        prop_assert_eq!(actual.delivery_mode, *reference.delivery_mode());
        prop_assert_eq!(actual.priority, *reference.priority());
        prop_assert_eq!(actual.timestamp, *reference.timestamp());
        let headers = actual.headers.map(|entries| table::parse(entries).unwrap());
        prop_assert_eq!(&headers, reference.headers());
    }

    #[test]
    fn modification_preserves_other_properties(reference in basic_properties(), reply_to in "[a-z]{0,20}") {
        let bytes = encode_properties(&reference);
        let changed = Properties {
            reply_to: Some(reply_to.as_bytes()),
            expiration: None,
            ..Properties::parse(&bytes).unwrap()
        };
        let changed = changed.encode();
        let parsed = Properties::parse(&changed).unwrap();
        prop_assert_eq!(parsed.reply_to, Some(reply_to.as_bytes()));
        prop_assert_eq!(parsed.expiration, None);
        let original = Properties::parse(&bytes).unwrap();
        let restored = Properties { reply_to: original.reply_to, expiration: original.expiration, ..parsed };
        prop_assert_eq!(restored.encode(), bytes);
    }

    /// Also checks that every input accepted by `amq-protocol` is accepted here.
    #[test]
    fn corrupt_input_does_not_panic(
        reference in basic_properties(),
        changes in prop::collection::vec(any::<(u16, u8)>(), 0..6),
    ) {
        let mut bytes = encode_properties(&reference);
        mutate(&mut bytes, &changes);
        let parsed = Properties::parse(&bytes);
        if let Ok(([], _)) = parse_properties(&bytes[..]) {
            prop_assert!(parsed.is_ok());
        }
        if let Ok(properties) = parsed {
            let reencoded = properties.encode();
            prop_assert_eq!(Properties::parse(&reencoded).unwrap(), properties);
        }
    }
}
