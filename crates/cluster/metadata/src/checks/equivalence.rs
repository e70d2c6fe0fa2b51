//! Equivalence checks for redeclared queues and exchanges.

use amq_protocol_types::{AMQPValue, FieldTable};

use crate::arguments;
use crate::refusal::{Refusal, Result};

/// Compares a mandatory property, such as `durable`.
pub(super) fn check_property(
    key: &str,
    object: &str,
    current: &impl ToString,
    received: &impl ToString,
) -> Result {
    let (current, received) = (current.to_string(), received.to_string());
    if current == received {
        return Ok(());
    }
    Err(inequivalent(key, object, &format!("'{received}'"), &format!("'{current}'")))
}

/// Compares an argument that may be absent from either table.
pub(super) fn check_argument(
    key: &str,
    object: &str,
    current: &FieldTable,
    received: &FieldTable,
) -> Result {
    let (current, received) = (current.inner().get(key), received.inner().get(key));
    match (current, received) {
        (None, None) => Ok(()),
        (Some(current), Some(received)) => {
            if arguments::values_equal(current, received) {
                return Ok(());
            }
            let quote = |value: &AMQPValue| match value {
                AMQPValue::Void => "none".to_owned(),
                value => format!("'{}'", arguments::format_value(value)),
            };
            Err(inequivalent(key, object, &quote(received), &quote(current)))
        }
        (current, received) => {
            Err(inequivalent(key, object, &describe_value(received), &describe_value(current)))
        }
    }
}

fn describe_value(value: Option<&AMQPValue>) -> String {
    match value {
        None => "none".into(),
        Some(value) => format!(
            "the value '{}' of type '{}'",
            arguments::format_value(value),
            arguments::type_name(value)
        ),
    }
}

fn inequivalent(key: &str, object: &str, received: &str, current: &str) -> Refusal {
    Refusal::precondition(format!(
        "inequivalent arg '{key}' for {object}: received {received} but current is {current}"
    ))
}
