use amq_protocol::types::AMQPValue;
use proptest::prelude::*;

use super::*;
use crate::testing::{field_table, mutate};

fn nested(tag: u8, depth: usize) -> Vec<u8> {
    // The outermost entries are at depth 1.
    let mut inner: Vec<u8> = Vec::new();
    for level in 0..depth - 1 {
        let array_below = tag == b'A' && level + 1 < depth - 1;
        let mut outer = if array_below { vec![] } else { vec![1, b'k'] };
        outer.push(tag);
        outer.extend_from_slice(&u32::try_from(inner.len()).unwrap().to_be_bytes());
        outer.extend_from_slice(&inner);
        inner = outer;
    }
    inner
}

#[test]
fn parses_every_type_tag() {
    let check = |value: &[u8], expected: AMQPValue| {
        let entries = [&[1, b'k'], value].concat();
        let table = parse(&entries).unwrap();
        assert_eq!(table.inner().get("k"), Some(&expected));
    };
    check(b"t\x01", AMQPValue::Boolean(true));
    check(b"b\xff", AMQPValue::ShortShortInt(-1));
    check(b"B\xff", AMQPValue::ShortShortUInt(255));
    check(b"s\xff\xfe", AMQPValue::ShortInt(-2));
    check(b"U\xff\xfe", AMQPValue::ShortInt(-2));
    check(b"u\xff\xfe", AMQPValue::ShortUInt(65534));
    check(b"I\xff\xff\xff\xff", AMQPValue::LongInt(-1));
    check(b"i\xff\xff\xff\xff", AMQPValue::LongUInt(u32::MAX));
    check(b"l\xff\xff\xff\xff\xff\xff\xff\xff", AMQPValue::LongLongInt(-1));
    check(b"L\xff\xff\xff\xff\xff\xff\xff\xff", AMQPValue::LongLongInt(-1));
    check(b"f\x3f\x80\x00\x00", AMQPValue::Float(1.0));
    check(b"d\x3f\xf0\x00\x00\x00\x00\x00\x00", AMQPValue::Double(1.0));
    check(b"T\x00\x00\x00\x00\x00\x00\x00\x09", AMQPValue::Timestamp(9));
    check(b"S\x00\x00\x00\x01a", AMQPValue::LongString("a".into()));
    check(b"x\x00\x00\x00\x01a", AMQPValue::ByteArray(b"a"[..].into()));
    check(b"A\x00\x00\x00\x01V", AMQPValue::FieldArray(vec![AMQPValue::Void].into()));
    check(b"F\x00\x00\x00\x00", AMQPValue::FieldTable(FieldTable::default()));
    check(b"V", AMQPValue::Void);
}

#[test]
fn errors_name_the_cause() {
    let check = |entries: &[u8], text: &str| {
        assert_eq!(parse(entries).unwrap_err().to_string(), text);
    };
    check(b"\x01kz", "field table holds a value of unknown type 'z'");
    check(b"\x01k\x00", "field table holds a value of unknown type '\\x00'");
    check(b"\x05k", "field table malformed");
    check(b"\x01kS\x00\x00\x01\x00a", "field table malformed");
    check(&nested(b'F', MAX_DEPTH + 1), "field table nested deeper than 64");
}

/// The maximum depth fits a small stack, and 10,000 levels are rejected without overflowing it.
#[test]
fn depth_is_bounded() {
    // A tokio worker has 2 MiB. Unoptimised parser frames are several times larger.
    let stack_size = if cfg!(debug_assertions) { 2 << 20 } else { 512 << 10 };
    let deep = std::thread::Builder::new().stack_size(stack_size).spawn(|| {
        for tag in *b"FA" {
            assert_eq!(validate(&nested(tag, 10_000)), Err(TableError::TooDeep));
            assert_eq!(parse(&nested(tag, MAX_DEPTH + 1)).err(), Some(TableError::TooDeep));
            let table = parse(&nested(tag, MAX_DEPTH)).unwrap();
            assert_eq!(encode(&table)[4..], nested(tag, MAX_DEPTH));
        }
    });
    deep.unwrap().join().unwrap();
}

#[test]
fn entries_are_found_and_removed() {
    let table = b"\x02CCA\x00\x00\x00\x0cS\x00\x00\x00\x01aS\x00\x00\x00\x01b\x03BCCV\x01ni\x00\x00\x00\x07";
    let items: Vec<_> =
        get(table, "CC").unwrap().items().unwrap().filter_map(|item| item.as_string()).collect();
    assert_eq!(items, [b"a", b"b"]);
    assert_eq!(get(table, "n").unwrap().as_integer(), Some(7));
    assert_eq!(get(table, "BCC").unwrap().type_name(), "void");
    assert_eq!(get(table, "no"), None);
    let kept = without_key(table, "BCC");
    assert_eq!(
        kept,
        b"\x02CCA\x00\x00\x00\x0cS\x00\x00\x00\x01aS\x00\x00\x00\x01b\x01ni\x00\x00\x00\x07"
    );
    assert_eq!(without_key(&kept, "CC"), b"\x01ni\x00\x00\x00\x07");
}

#[test]
fn non_utf8_names_are_preserved_and_parsed() {
    let table = b"\x04caf\xe9A\0\0\0\x08F\0\0\0\x03\x01\xffV\x01nb\x07";
    assert_eq!(get(table, "n").unwrap().as_integer(), Some(7));
    assert_eq!(without_key(table, "n"), table[..table.len() - 4]);
    let parsed = parse(table).unwrap();
    assert!(parsed.contains_key("n") && parsed.contains_key("caf\u{1a}"));
}

proptest! {
    #[test]
    fn round_trip(table in field_table()) {
        let encoded = encode(&table);
        let length = u32::from_be_bytes(encoded[..4].try_into().unwrap());
        prop_assert_eq!(length as usize, encoded.len() - 4);
        prop_assert_eq!(validate(&encoded[4..]), Ok(()));
        prop_assert_eq!(entries(&encoded[4..]).count(), table.inner().len());
        prop_assert_eq!(parse(&encoded[4..]).unwrap(), table);
    }

    /// Every table that passes validation can be parsed, and corrupt input does not panic.
    #[test]
    fn validator_and_parser_agree(
        table in field_table(),
        changes in prop::collection::vec(any::<(u16, u8)>(), 0..6),
    ) {
        let mut bytes = encode(&table).split_off(4);
        mutate(&mut bytes, &changes);
        let checked = validate(&bytes);
        let mut prefixed = u32::try_from(bytes.len()).unwrap().to_be_bytes().to_vec();
        prefixed.extend_from_slice(&bytes);
        let parsed = parse_field_table(&prefixed[..]).is_ok();
        prop_assert!(checked.is_ok() || !parsed, "{:?}", checked);
        prop_assert_eq!(checked.is_ok(), parse(&bytes).is_ok());
        for (_, value) in entries(&bytes) {
            if let Some(items) = value.items() {
                items.for_each(drop);
            }
            value.as_integer();
        }
        if checked.is_ok() {
            prop_assert_eq!(without_key(&bytes, "\u{1}"), bytes);
        }
    }
}

#[test]
fn removal_keeps_what_follows_an_unknown_type() {
    assert_eq!(without_key(b"\x01aV\x01bz\x01cV", "a"), b"\x01bz\x01cV");
}
