//! Proptest strategies for field tables and message properties. Crates include this file as a test
//! module.

use std::collections::BTreeMap;

use amq_protocol::frame::WriteContext;
use amq_protocol::protocol::BasicProperties;
use amq_protocol::protocol::basic::gen_properties;
use amq_protocol::types::{AMQPValue, DecimalValue, FieldArray, FieldTable};
use proptest::prelude::*;

pub(crate) fn short_string() -> impl Strategy<Value = String> {
    prop_oneof![4 => "[a-z.#*]{0,12}", 1 => "\\PC{0,60}", 1 => Just("x".repeat(255))]
}

pub(crate) fn value() -> impl Strategy<Value = AMQPValue> {
    let leaf = prop_oneof![
        any::<bool>().prop_map(AMQPValue::Boolean),
        any::<i8>().prop_map(AMQPValue::ShortShortInt),
        any::<u8>().prop_map(AMQPValue::ShortShortUInt),
        any::<i16>().prop_map(AMQPValue::ShortInt),
        any::<u16>().prop_map(AMQPValue::ShortUInt),
        any::<i32>().prop_map(AMQPValue::LongInt),
        any::<u32>().prop_map(AMQPValue::LongUInt),
        any::<i64>().prop_map(AMQPValue::LongLongInt),
        (-1e9..1e9_f32).prop_map(AMQPValue::Float),
        (-1e9..1e9_f64).prop_map(AMQPValue::Double),
        (any::<u8>(), any::<u32>())
            .prop_map(|(scale, value)| AMQPValue::DecimalValue(DecimalValue { scale, value })),
        prop::collection::vec(any::<u8>(), 0..20)
            .prop_map(|bytes| AMQPValue::LongString(bytes.into())),
        prop::collection::vec(any::<u8>(), 0..20)
            .prop_map(|bytes| AMQPValue::ByteArray(bytes.into())),
        any::<u64>().prop_map(AMQPValue::Timestamp),
        Just(AMQPValue::Void),
    ];
    leaf.prop_recursive(4, 24, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4)
                .prop_map(|items| AMQPValue::FieldArray(FieldArray::from(items))),
            entries(inner).prop_map(AMQPValue::FieldTable),
        ]
    })
}

fn entries(value: impl Strategy<Value = AMQPValue>) -> impl Strategy<Value = FieldTable> {
    prop::collection::btree_map(short_string(), value, 0..4).prop_map(|map| {
        let map: BTreeMap<_, _> =
            map.into_iter().map(|(name, value)| (name.as_str().into(), value)).collect();
        FieldTable::from(map)
    })
}

pub(crate) fn field_table() -> impl Strategy<Value = FieldTable> {
    entries(value())
}

/// Generates any subset of the fourteen properties.
pub(crate) fn basic_properties() -> impl Strategy<Value = BasicProperties> {
    let strings = prop::collection::vec(prop::option::of(short_string()), 10);
    let numbers = (
        prop::option::of(any::<u8>()),
        prop::option::of(any::<u8>()),
        prop::option::of(any::<u64>()),
    );
    (strings, numbers, prop::option::of(field_table())).prop_map(
        |(strings, (mode, priority, timestamp), headers)| {
            let mut properties = BasicProperties::default();
            let setters = [
                BasicProperties::with_content_type,
                BasicProperties::with_content_encoding,
                BasicProperties::with_correlation_id,
                BasicProperties::with_reply_to,
                BasicProperties::with_expiration,
                BasicProperties::with_message_id,
                BasicProperties::with_type,
                BasicProperties::with_user_id,
                BasicProperties::with_app_id,
                BasicProperties::with_cluster_id,
            ];
            for (set, text) in setters.iter().zip(strings) {
                if let Some(text) = text {
                    properties = set(properties, text.as_str().into());
                }
            }
            if let Some(mode) = mode {
                properties = properties.with_delivery_mode(mode);
            }
            if let Some(priority) = priority {
                properties = properties.with_priority(priority);
            }
            if let Some(timestamp) = timestamp {
                properties = properties.with_timestamp(timestamp);
            }
            if let Some(headers) = headers {
                properties = properties.with_headers(headers);
            }
            properties
        },
    )
}

pub(crate) fn encode_properties(properties: &BasicProperties) -> Vec<u8> {
    let context = WriteContext { write: Vec::new(), position: 0 };
    gen_properties(properties)(context).unwrap().write
}

/// Corrupts `bytes` by overwriting, flipping bits, truncating and inserting.
pub(crate) fn mutate(bytes: &mut Vec<u8>, changes: &[(u16, u8)]) {
    for &(index, value) in changes {
        if bytes.is_empty() {
            return;
        }
        let at = usize::from(index) % bytes.len();
        match value % 4 {
            0 => bytes[at] = value,
            1 => bytes[at] ^= 1 << (value % 8),
            2 => bytes.truncate(at),
            _ => bytes.insert(at, value),
        }
    }
}
