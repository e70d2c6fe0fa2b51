//! The validator and the reader of values.

use amqp10_codec::value::{self, DecodeError, MAX_DEPTH};
use proptest::collection::vec;
use proptest::prelude::*;
use serde_amqp::Value;
use serde_amqp::described::Described;
use serde_amqp::descriptor::Descriptor;
use serde_amqp::primitives::{Array, Timestamp, Uuid};

pub(crate) fn describe(code: u8, value: Value) -> Value {
    Value::Described(Box::new(Described { descriptor: Descriptor::Code(code.into()), value }))
}

pub(crate) fn encode(value: &Value) -> Vec<u8> {
    serde_amqp::to_vec(value).unwrap()
}

pub(crate) fn text() -> impl Strategy<Value = String> {
    prop_oneof![4 => "[a-z/%]{0,8}", 1 => "\\PC{0,20}", 1 => Just("é".repeat(130))]
}

/// A value that is no list, map, array or described value.
pub(crate) fn simple() -> impl Strategy<Value = Value> {
    prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::Bool),
        any::<u8>().prop_map(Value::Ubyte),
        any::<u16>().prop_map(Value::Ushort),
        prop_oneof![0..300_u32, any::<u32>()].prop_map(Value::Uint),
        prop_oneof![0..300_u64, any::<u64>()].prop_map(Value::Ulong),
        any::<i8>().prop_map(Value::Byte),
        any::<i16>().prop_map(Value::Short),
        prop_oneof![-200..200, any::<i32>()].prop_map(Value::Int),
        prop_oneof![-200..200_i64, any::<i64>()].prop_map(Value::Long),
        any::<f32>().prop_map(|it| Value::Float(it.into())),
        any::<f64>().prop_map(|it| Value::Double(it.into())),
        any::<[u8; 8]>().prop_map(|it| Value::Decimal64(it.into())),
        any::<char>().prop_map(Value::Char),
        any::<i64>().prop_map(|it| Value::Timestamp(Timestamp::from(it))),
        any::<[u8; 16]>().prop_map(|it| Value::Uuid(Uuid::from(it))),
        vec(any::<u8>(), 0..300).prop_map(|it| Value::Binary(it.into())),
        text().prop_map(Value::String),
        "[a-z]{0,8}".prop_map(|it| Value::Symbol(it.into())),
    ]
}

pub(crate) fn any_value() -> impl Strategy<Value = Value> {
    // In an array, the library counts characters instead of bytes.
    let array = vec("[a-z]{0,8}".prop_map(Value::String), 1..4);
    let leaf = prop_oneof![8 => simple(), 1 => array.prop_map(|it| Value::Array(Array::from(it)))];
    leaf.prop_recursive(4, 24, 4, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::List),
            vec((text().prop_map(Value::String), inner.clone()), 0..4)
                .prop_map(|it| Value::Map(it.into_iter().collect())),
            (any::<u8>(), inner).prop_map(|(code, value)| describe(code, value)),
        ]
    })
}

fn assert_reads(actual: value::Value<'_>, expected: &Value) {
    let members: Vec<&Value> = match expected {
        Value::List(items) => items.iter().collect(),
        Value::Array(items) => items.iter().collect(),
        Value::Map(map) => map.iter().flat_map(|(key, value)| [key, value]).collect(),
        Value::Described(it) => return assert_reads(actual.as_described().unwrap().1, &it.value),
        _ => Vec::new(),
    };
    assert_eq!(actual.items().count(), members.len());
    actual.items().zip(members).for_each(|(actual, expected)| assert_reads(actual, expected));
    match expected {
        Value::Bool(it) => assert_eq!(actual.as_bool(), Some(*it)),
        Value::Uint(it) => assert_eq!(actual.as_integer(), Some((*it).into())),
        Value::Ulong(it) => assert_eq!(actual.as_unsigned(), Some(*it)),
        Value::Short(it) => assert_eq!(actual.as_integer(), Some((*it).into())),
        Value::Int(it) => assert_eq!(actual.as_integer(), Some((*it).into())),
        Value::Long(it) => assert_eq!(actual.as_integer(), Some(*it)),
        Value::Binary(it) => assert_eq!(actual.as_bytes(), Some(&it[..])),
        Value::String(it) => assert_eq!(actual.as_str(), Some(&**it)),
        _ => assert_eq!(actual.is_null(), *expected == Value::Null),
    }
}

proptest! {
    #[test]
    fn values_of_the_library_are_read_and_their_prefixes_refused(expected in any_value()) {
        let bytes = encode(&expected);
        assert_reads(value::Value::parse(&bytes).unwrap(), &expected);
        for length in 0..bytes.len() {
            prop_assert!(value::Value::parse(&bytes[..length]).is_err());
        }
    }
}

#[test]
fn input_that_would_exhaust_the_library_is_refused() {
    let nested = |depth, wrap: fn(Value) -> Value| {
        encode(&(0..depth).fold(Value::Null, |inner, _| wrap(inner)))
    };
    let (in_list, in_descriptor) = (|it| Value::List(vec![it]), |it| describe(1, it));
    assert!(value::Value::parse(&nested(MAX_DEPTH, in_list)).is_ok());
    for (bytes, error) in [
        (&nested(MAX_DEPTH + 1, in_list)[..], DecodeError::TooDeep),
        (&nested(MAX_DEPTH + 1, in_descriptor), DecodeError::TooDeep),
        (&[0; 100], DecodeError::Invalid("descriptor")),
        (b"\xb0\xff\xff\xff\xff", DecodeError::Size),
        (b"\xd0\0\0\0\x04\xff\xff\xff\xff", DecodeError::Size),
        // A million nulls.
        (b"\xf0\0\0\0\x05\0\x10\0\0\x40", DecodeError::Size),
        (b"\xc1\x02\x01\x40", DecodeError::Size),
        (b"\xa1\x01\xff", DecodeError::Text),
        (b"\x57\0", DecodeError::UnknownCode(0x57)),
    ] {
        assert_eq!(value::Value::parse(bytes), Err(error), "{bytes:x?}");
    }
}
