//! The headers with which a publisher addresses an `x-delayed-message` exchange.
//!
//! Every member of a delay queue parses these headers when it applies a publish, so changing their
//! meaning requires a new queue state machine version.

use std::borrow::Cow;

use model::time::Millis;
use model::version::{INITIAL, V2};

use crate::table::{self, Value};

/// The delay in milliseconds. Negated when the message is released.
pub const DELAY_HEADER: &str = "x-delay";
/// Identifies a pending message. Removed when the message is released.
pub const ID_HEADER: &str = "x-delay-id";
const CANCEL_HEADER: &str = "x-delay-cancel";

/// Longer delays are shortened to 100 years.
const MAX_DELAY_MS: u64 = 100 * 365 * 24 * 3600 * 1000;

/// The operation that a message requests from a delayed exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DelayRequest<'a> {
    /// Hold the message for `delay`, in place of any pending message with this `id`.
    Schedule { delay: Millis, id: Option<Cow<'a, [u8]>> },
    /// Remove the pending message with this `id`.
    Cancel { id: Cow<'a, [u8]> },
}

impl<'a> DelayRequest<'a> {
    /// Parses encoded headers. Returns `None` for a message that is to be routed at once.
    pub fn parse(headers: &'a [u8]) -> Option<Self> {
        if let Some(id) = table::get(headers, CANCEL_HEADER).and_then(|id| id.as_key()) {
            return Some(Self::Cancel { id });
        }
        let delay = table::get(headers, DELAY_HEADER).and_then(parse_millis).unwrap_or(0);
        let id = table::get(headers, ID_HEADER).and_then(|id| id.as_key());
        (delay > 0 || id.is_some())
            .then(|| Self::Schedule { delay: Millis(delay.min(MAX_DELAY_MS)), id })
    }

    /// The lowest cluster version in which a delay queue handles the request. Before that, a message
    /// without a delay is routed at once, and replaces nothing.
    pub fn version(&self) -> u8 {
        if matches!(self, Self::Schedule { delay: Millis(0), .. }) { V2 } else { INITIAL }
    }
}

/// Accepts any number that is not negative, also as a string. Fractions are rounded up.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
pub fn parse_millis(value: Value<'_>) -> Option<u64> {
    let float = match value.tag {
        b'S' | b'x' => Some(std::str::from_utf8(value.bytes).ok()?.parse().ok()?),
        _ => value.as_float(),
    };
    match float {
        Some(float) if f64::is_finite(float) => (float >= 0.0).then(|| float.ceil() as u64),
        _ => value.as_integer()?.try_into().ok(),
    }
}

#[cfg(test)]
mod tests {
    use amq_protocol::types::{AMQPValue, DecimalValue, FieldTable};

    use super::*;

    fn encode(fields: &[(&str, AMQPValue)]) -> Vec<u8> {
        let mut headers = FieldTable::default();
        for (name, value) in fields {
            headers.insert((*name).into(), value.clone());
        }
        table::encode(&headers).split_off(4)
    }

    fn text(text: &str) -> AMQPValue {
        AMQPValue::LongString(text.into())
    }

    #[test]
    fn delay_is_a_positive_number_or_numeric_string() {
        for (value, expected) in [
            (AMQPValue::ShortShortInt(5), Some(5)),
            (AMQPValue::LongLongInt(1 << 33), Some(1 << 33)),
            (AMQPValue::LongLongInt(i64::MAX), Some(MAX_DELAY_MS)),
            (AMQPValue::Double(1.5), Some(2)),
            (AMQPValue::Float(3.0), Some(3)),
            (AMQPValue::DecimalValue(DecimalValue { scale: 1, value: 15 }), Some(2)),
            (text("250"), Some(250)),
            (text("2.5"), Some(3)),
            (AMQPValue::LongInt(0), None),
            (AMQPValue::LongInt(-5), None),
            (AMQPValue::Double(-5.0), None),
            (AMQPValue::Double(f64::NAN), None),
            (text("inf"), None),
            (text("soon"), None),
            (AMQPValue::Boolean(true), None),
        ] {
            let expected =
                expected.map(|ms| DelayRequest::Schedule { delay: Millis(ms), id: None });
            let headers = encode(&[(DELAY_HEADER, value.clone())]);
            assert_eq!(DelayRequest::parse(&headers), expected, "{value:?}");
        }
    }

    #[test]
    fn cancellation_takes_precedence_unless_it_is_void() {
        let parse = |cancel| {
            let delay = (DELAY_HEADER, AMQPValue::LongInt(1));
            let headers = encode(&[delay, (ID_HEADER, text("a")), (CANCEL_HEADER, cancel)]);
            format!("{:?}", DelayRequest::parse(&headers))
        };
        assert!(parse(text("7")).contains("Cancel"));
        assert_eq!(parse(AMQPValue::LongInt(7)), parse(text("7")));
        assert!(parse(AMQPValue::Void).contains("Schedule"));
    }
}
