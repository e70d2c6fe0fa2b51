//! The arguments of `basic.consume` on a stream.

use std::collections::BTreeSet;

use amq_protocol_types::{AMQPValue, FieldTable};
use amqp10_codec::filter::{self, PropertyFilter};
use message::properties::MessageExt as _;
use metadata::{arguments, interval};
use model::message::Message;
use model::time::{Millis, Timestamp};

/// The argument that selects the first message, and the header with a delivery's offset.
pub const OFFSET: &str = "x-stream-offset";
/// The argument that makes the broker store the consumer's position under its tag.
pub const TRACKING: &str = "x-stream-automatic-offset-tracking";
/// The argument that lets only one of the consumers with a tag read at a time.
pub const SINGLE_ACTIVE: &str = "x-single-active-consumer";
pub const FILTER: &str = "x-stream-filter";
pub const PROPERTY_FILTER: &str = filter::ARGUMENT;
const MATCH_UNFILTERED: &str = "x-stream-match-unfiltered";
const FILTER_VALUE_HEADER: &str = "x-stream-filter-value";

/// Where a consumer starts to read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Start {
    /// The oldest retained message.
    First,
    /// The newest message.
    Last,
    /// The first message that is published after the subscription.
    #[default]
    Next,
    /// This offset, which may not exist yet.
    Offset(u64),
    /// The first message that arrived at or after this time.
    Time(Timestamp),
    /// The first message that arrived at most this long before the subscription.
    Ago(Millis),
}

/// Selects messages by their `x-stream-filter-value` header, and by their properties in AMQP 1.0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filter {
    /// Empty if the header does not matter.
    values: BTreeSet<Vec<u8>>,
    /// Also select messages without a filter value.
    match_unfiltered: bool,
    properties: Option<PropertyFilter>,
}

impl Filter {
    pub(crate) fn matches(&self, message: &Message) -> bool {
        let value = || message.header(FILTER_VALUE_HEADER).and_then(|value| value.as_string());
        let has_value = self.values.is_empty()
            || value().map_or(self.match_unfiltered, |value| self.values.contains(value));
        has_value && self.properties.as_ref().is_none_or(|filter| filter.matches(message))
    }
}

/// The stream arguments of a consumer. The default is that of a consumer without arguments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsumerOptions {
    pub start: Start,
    /// `None` selects all messages.
    pub filter: Option<Filter>,
    /// Whether the broker stores the consumer's position. A stored position overrides `start`.
    pub is_tracked: bool,
}

/// A consumer argument with an invalid type or value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidArgument {
    pub name: &'static str,
    pub reason: String,
}

impl ConsumerOptions {
    /// Reads the stream arguments and ignores all others.
    ///
    /// # Errors
    /// Returns the first invalid argument.
    pub fn parse(table: &FieldTable) -> Result<Self, InvalidArgument> {
        let expected = "first, last, next, an integer, a timestamp or an interval such as 1h";
        let start = parse_argument(table, OFFSET, expected, parse_start)?.unwrap_or_default();
        let expected = "a string or an array with a string";
        let values = parse_argument(table, FILTER, expected, parse_filter_values)?;
        let values = values.unwrap_or_default();
        let parse_filter =
            |value: &AMQPValue| PropertyFilter::parse(arguments::as_bytes(value)?).ok();
        let properties =
            parse_argument(table, PROPERTY_FILTER, "filters of AMQP 1.0", parse_filter)?;
        let has_filter = !values.is_empty() || properties.is_some();
        let match_unfiltered = arguments::boolean(table, MATCH_UNFILTERED).unwrap_or(false);
        Ok(Self {
            start,
            filter: has_filter.then_some(Filter { values, match_unfiltered, properties }),
            is_tracked: parse_argument(table, TRACKING, "a boolean", AMQPValue::as_bool)?
                .unwrap_or(false),
        })
    }
}

fn parse_argument<T>(
    table: &FieldTable,
    name: &'static str,
    expected: &str,
    parse: fn(&AMQPValue) -> Option<T>,
) -> Result<Option<T>, InvalidArgument> {
    let Some(value) = table.inner().get(name) else { return Ok(None) };
    parse(value).map(Some).ok_or_else(|| {
        let (kind, value) = (arguments::type_name(value), arguments::format_value(value));
        InvalidArgument { name, reason: format!("expected {expected}, got {kind} {value}") }
    })
}

fn parse_start(value: &AMQPValue) -> Option<Start> {
    if let AMQPValue::Timestamp(seconds) = value {
        return Some(Start::Time(Timestamp(seconds.saturating_mul(1000))));
    }
    match arguments::as_bytes(value) {
        Some(b"first") => Some(Start::First),
        Some(b"last") => Some(Start::Last),
        Some(b"next") => Some(Start::Next),
        Some(text) => interval::parse(str::from_utf8(text).ok()?).map(Start::Ago),
        None => {
            Some(u64::try_from(arguments::as_integer(value)?).map_or(Start::First, Start::Offset))
        }
    }
}

/// Like RabbitMQ, ignores values that are not strings but refuses an array without any string.
fn parse_filter_values(value: &AMQPValue) -> Option<BTreeSet<Vec<u8>>> {
    let strings = |values: &[AMQPValue]| -> BTreeSet<_> {
        values.iter().filter_map(arguments::as_bytes).map(<[u8]>::to_vec).collect()
    };
    match value {
        AMQPValue::FieldArray(array) => {
            Some(strings(array.as_slice())).filter(|set| !set.is_empty())
        }
        single => Some(strings(std::slice::from_ref(single))),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use message::properties::Properties;
    use message::table;

    use super::*;

    pub(crate) fn text(text: &str) -> AMQPValue {
        AMQPValue::LongString(text.into())
    }

    fn to_table(arguments: &[(&str, AMQPValue)]) -> FieldTable {
        let mut table = FieldTable::default();
        for (name, value) in arguments {
            table.insert((*name).into(), value.clone());
        }
        table
    }

    pub(crate) fn filter(value: AMQPValue, match_unfiltered: bool) -> Option<Filter> {
        let table = to_table(&[(FILTER, value), (MATCH_UNFILTERED, match_unfiltered.into())]);
        ConsumerOptions::parse(&table).ok()?.filter
    }

    pub(crate) fn message_with_value(value: &str) -> Message {
        let headers = table::encode(&to_table(&[(FILTER_VALUE_HEADER, text(value))]));
        let properties = Properties { headers: Some(&headers[4..]), ..Properties::default() };
        Message::from_parts("", "", &properties.encode(), b"")
    }

    #[test]
    fn every_form_of_the_offset_is_parsed() {
        let start = |value| ConsumerOptions::parse(&to_table(&[(OFFSET, value)])).map(|o| o.start);
        assert_eq!(start(text("first")), Ok(Start::First));
        assert_eq!(start(AMQPValue::ByteArray(b"first"[..].into())), Ok(Start::First));
        assert_eq!(start(text("last")), Ok(Start::Last));
        assert_eq!(start(text("next")), Ok(Start::Next));
        assert_eq!(start(text("2m")), Ok(Start::Ago(Millis(120_000))));
        assert_eq!(start(AMQPValue::ShortShortInt(7)), Ok(Start::Offset(7)));
        assert_eq!(start(AMQPValue::LongLongInt(-1)), Ok(Start::First));
        assert_eq!(start(AMQPValue::Timestamp(9)), Ok(Start::Time(Timestamp(9000))));
        for invalid in [text("7"), text("First"), AMQPValue::Double(1.0), true.into()] {
            assert_eq!(start(invalid).unwrap_err().name, OFFSET);
        }
    }

    #[test]
    fn filter_matches_whole_values() {
        let values = AMQPValue::FieldArray(vec![text("eu"), text("us")].into());
        let (strict, lenient) = (filter(values, false).unwrap(), filter(text("eu"), true).unwrap());
        let unfiltered = Message::from_parts("", "", &[0, 0], b"");
        assert!(strict.matches(&message_with_value("us")) && !strict.matches(&unfiltered));
        assert!(!lenient.matches(&message_with_value("eur")) && lenient.matches(&unfiltered));
    }

    #[test]
    fn filter_arguments_of_other_types_are_ignored() {
        let parse = |name, value| ConsumerOptions::parse(&to_table(&[(name, value)]));
        let array = |values: Vec<AMQPValue>| AMQPValue::FieldArray(values.into());
        let number = || AMQPValue::LongInt(1);
        assert_eq!(parse(FILTER, number()), Ok(ConsumerOptions::default()));
        assert_eq!(parse(MATCH_UNFILTERED, number()), Ok(ConsumerOptions::default()));
        assert_eq!(parse(FILTER, array(vec![text("eu"), number()])), parse(FILTER, text("eu")));
        assert_eq!(parse(FILTER, array(vec![number()])).unwrap_err().name, FILTER);
    }
}
