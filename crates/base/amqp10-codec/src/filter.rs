//! Selects the messages of a stream by their properties and application properties.

use model::message::Message;

use crate::convert::Converter;
use crate::sections::Sections;
use crate::value::{Value, code};

/// The consumer argument with a [`PropertyFilter`]: the encoded maps of a `properties-filter` and of an
/// `application-properties-filter`, each of which may be null.
pub const ARGUMENT: &str = "x-amqp-1.0-filter";
const MAX_CONDITIONS: usize = 16;
const PROPERTY_NAMES: [&str; 13] = [
    "message-id",
    "user-id",
    "to",
    "subject",
    "reply-to",
    "correlation-id",
    "content-type",
    "content-encoding",
    "absolute-expiry-time",
    "creation-time",
    "group-id",
    "group-sequence",
    "reply-to-group-id",
];

#[derive(Debug, Clone, PartialEq, Eq)]
enum Subject {
    /// The field of the `properties` section at this index.
    Property(usize),
    Application(String),
}

/// Conditions that must all hold, each with its encoded value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PropertyFilter(Vec<(Subject, Vec<u8>)>);

impl PropertyFilter {
    /// Parses the value of [`ARGUMENT`].
    ///
    /// # Errors
    /// Says what is wrong with it.
    pub fn parse(mut argument: &[u8]) -> Result<Self, String> {
        let mut conditions = Vec::new();
        for is_application in [false, true] {
            let map = Value::take(&mut argument).map_err(|error| error.to_string())?;
            if !matches!(map.code(), code::MAP | code::NULL)
                || map.entries().count() > MAX_CONDITIONS
            {
                return Err(format!(
                    "a filter must be a map of at most {MAX_CONDITIONS} properties"
                ));
            }
            for (key, value) in map.entries() {
                let name = key.as_str().ok_or("the name of a property must be text")?;
                let subject = match PROPERTY_NAMES.iter().position(|it| *it == name) {
                    _ if is_application => Subject::Application(name.to_owned()),
                    Some(index) => Subject::Property(index),
                    None => return Err(format!("there is no property '{name:.64}'")),
                };
                conditions.push((subject, value.raw().to_vec()));
            }
        }
        Ok(Self(conditions))
    }

    /// Whether the message, as a consumer of AMQP 1.0 would receive it, meets the conditions.
    pub fn matches(&self, message: &Message) -> bool {
        let mut head = Vec::with_capacity(2 * message.encoded_properties().len() + 256);
        Converter::default().restore_head(message, false, &mut head);
        let Ok(sections) = Sections::parse(&head) else { return false };
        let properties: [Value<'_>; PROPERTY_NAMES.len()] = sections.properties.value.fields();
        self.0.iter().all(|(subject, expected)| {
            let actual = match subject {
                Subject::Property(index) => properties[*index],
                Subject::Application(name) => sections.application.value.get(name),
            };
            Value::parse(expected).is_ok_and(|expected| is_match(expected, actual))
        })
    }
}

/// Null matches everything. A string can ask for a prefix with `&p:`, and for a suffix with `&s:`.
fn is_match(expected: Value<'_>, actual: Value<'_>) -> bool {
    match (expected.as_text(), actual.as_text()) {
        (Some([b'&', b'p', b':', prefix @ ..]), Some(text)) => text.starts_with(prefix),
        (Some([b'&', b's', b':', suffix @ ..]), Some(text)) => text.ends_with(suffix),
        (Some([b'&', escaped @ ..]), Some(text)) if escaped.starts_with(b"&") => text == escaped,
        (Some(expected), Some(text)) => text == expected,
        _ if expected.as_integer().is_some() => expected.as_integer() == actual.as_integer(),
        _ if expected.as_bool().is_some() => expected.as_bool() == actual.as_bool(),
        _ => {
            expected.is_null()
                || (expected.code(), expected.data()) == (actual.code(), actual.data())
        }
    }
}
