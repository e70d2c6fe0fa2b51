//! Reads what the source of an `attach` asks for, and refuses what is not implemented.

use amq_protocol_types::{AMQPValue, FieldTable};
use amqp10_codec::convert::field;
use amqp10_codec::filter::{self, PropertyFilter};
use amqp10_codec::value::{Descriptor, Value};
use fe2o3_amqp_types::definitions::AmqpError;
use fe2o3_amqp_types::messaging::{
    DistributionMode, Source, TerminusDurability, TerminusExpiryPolicy,
};
use fe2o3_amqp_types::primitives::{Array, Symbol};
use message::table;

use crate::failure::Failure;

pub(crate) fn has_capability(capabilities: Option<&Array<Symbol>>, name: &str) -> bool {
    capabilities.is_some_and(|list| list.iter().any(|it| it.as_str() == name))
}

/// Refuses a source that would keep or share a subscription, or leave the messages in their queue.
pub(crate) fn check_source(source: &Source, is_subscription: bool) -> Result<(), Failure> {
    let is_durable = source.durable != TerminusDurability::None
        && source.expiry_policy == TerminusExpiryPolicy::Never;
    if has_capability(source.capabilities.as_ref(), "shared") || (is_subscription && is_durable) {
        return Err(Failure::not_implemented(
            "durable or shared subscriptions; bind a queue to the exchange, and receive from that",
        ));
    }
    if !is_subscription && source.distribution_mode == Some(DistributionMode::Copy) {
        return Err(Failure::not_implemented(
            "queue browsers; use the console or `leveretctl browse_messages`",
        ));
    }
    Ok(())
}

/// Converts a map to a table. Values that a table cannot have are left out.
pub(crate) fn to_table(map: Value<'_>) -> FieldTable {
    table::parse(&field::from_map(map)).unwrap_or_default()
}

fn to_argument(value: Value<'_>) -> Option<AMQPValue> {
    let mut entry = Vec::new();
    table::append(&mut entry, "", field::from_value(value, &mut Vec::new())?);
    table::parse(&entry).ok()?.inner().get("").cloned()
}

/// The consumer arguments for the `properties` of a link and the `filters` of its source.
pub(crate) fn consumer_arguments(
    properties: Value<'_>,
    filters: Value<'_>,
) -> Result<FieldTable, Failure> {
    let mut arguments = FieldTable::default();
    for (name, value) in to_table(properties).inner() {
        let name = match name.as_str() {
            "rabbitmq:priority" => "x-priority",
            "rabbitmq:consumer-timeout" => "x-consumer-timeout",
            name if name.starts_with("x-") => name,
            _ => continue,
        };
        arguments.insert(name.into(), value.clone());
    }
    let (mut maps, invalid) =
        ([Value::NULL; 2], |text: String| Failure::link(AmqpError::InvalidField, text));
    for (key, filter) in filters.entries().filter(|(_, filter)| !filter.is_null()) {
        let (descriptor, value) =
            filter.as_described().unwrap_or((Descriptor::Name(key.data()), filter));
        let name = match descriptor {
            Descriptor::Code(0x173) | Descriptor::Name(b"amqp:properties-filter") => {
                maps[0] = value;
                continue;
            }
            Descriptor::Code(0x174) | Descriptor::Name(b"amqp:application-properties-filter") => {
                maps[1] = value;
                continue;
            }
            Descriptor::Name(b"rabbitmq:stream-offset-spec") => "x-stream-offset",
            Descriptor::Name(b"rabbitmq:stream-filter") => "x-stream-filter",
            Descriptor::Name(b"rabbitmq:stream-match-unfiltered") => "x-stream-match-unfiltered",
            _ => {
                let name = key.as_str().unwrap_or_default();
                return Err(Failure::not_implemented(&format!(
                    "the filter '{name:.64}'; route by a topic or headers exchange, or filter a stream by properties"
                )));
            }
        };
        let argument =
            to_argument(value).ok_or_else(|| invalid(format!("invalid filter for {name}")))?;
        arguments.insert(name.into(), argument);
    }
    if maps != [Value::NULL; 2] {
        let argument = maps.map(Value::raw).concat();
        PropertyFilter::parse(&argument)
            .map_err(|problem| invalid(format!("invalid filter: {problem}")))?;
        arguments.insert(filter::ARGUMENT.into(), AMQPValue::ByteArray(argument.into()));
    }
    Ok(arguments)
}
