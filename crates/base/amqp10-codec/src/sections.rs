//! Validates a message, and splits it into its sections.

use crate::value::{DecodeError, Value, code};

/// The descriptors of the sections, in the order in which a message has them.
pub mod section {
    pub const HEADER: u8 = 0x70;
    pub const DELIVERY_ANNOTATIONS: u8 = 0x71;
    pub const ANNOTATIONS: u8 = 0x72;
    pub const PROPERTIES: u8 = 0x73;
    pub const APPLICATION: u8 = 0x74;
    pub const DATA: u8 = 0x75;
    pub const SEQUENCE: u8 = 0x76;
    pub const VALUE: u8 = 0x77;
    pub const FOOTER: u8 = 0x78;
}

const NAMES: [&str; 9] = [
    "amqp:header:list",
    "amqp:delivery-annotations:map",
    "amqp:message-annotations:map",
    "amqp:properties:list",
    "amqp:application-properties:map",
    "amqp:data:binary",
    "amqp:amqp-sequence:list",
    "amqp:amqp-value:*",
    "amqp:footer:map",
];

/// One section of a message. The default is one that the message lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Section<'a> {
    /// The whole encoding, with the descriptor.
    pub raw: &'a [u8],
    pub value: Value<'a>,
}

impl Default for Section<'_> {
    fn default() -> Self {
        Self { raw: &[], value: Value::NULL }
    }
}

impl<'a> Section<'a> {
    /// Takes a section from the front of `input`, and returns it with its descriptor.
    #[inline]
    pub fn take(input: &mut &'a [u8]) -> Result<(u8, Self), DecodeError> {
        let (whole, invalid) = (Value::take(input)?, DecodeError::Invalid("message section"));
        let (descriptor, value) = whole.as_described().ok_or(invalid)?;
        let kind =
            descriptor.resolve(section::HEADER.into(), &NAMES).and_then(|it| it.try_into().ok());
        let expected = match kind.ok_or(invalid)? {
            section::HEADER | section::PROPERTIES | section::SEQUENCE => code::LIST,
            section::DELIVERY_ANNOTATIONS..=section::APPLICATION | section::FOOTER => code::MAP,
            section::DATA => code::BINARY,
            section::VALUE => value.code(),
            _ => return Err(invalid),
        };
        let is_valid = value.code() == expected || value.is_null();
        kind.filter(|_| is_valid).zip(Some(Self { raw: whole.raw(), value })).ok_or(invalid)
    }
}

/// The sections of a message. Its delivery annotations concern only one hop, and are skipped.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sections<'a> {
    pub header: Section<'a>,
    pub annotations: Section<'a>,
    pub properties: Section<'a>,
    pub application: Section<'a>,
    /// The sections of the body and the footer.
    pub tail: &'a [u8],
    /// The content of `tail`, if that is one `data` section.
    pub data: Option<&'a [u8]>,
    /// The content of an `amqp-value` section.
    pub value: Option<Value<'a>>,
}

impl<'a> Sections<'a> {
    #[inline]
    pub fn parse(mut input: &'a [u8]) -> Result<Self, DecodeError> {
        let (mut sections, mut previous) = (Self::default(), 0);
        while !input.is_empty() {
            let rest = input;
            let (kind, found) = Section::take(&mut input)?;
            let is_in_order = match (previous, kind) {
                (section::DATA..=section::VALUE, section::DATA..=section::VALUE) => {
                    kind == previous && kind != section::VALUE
                }
                _ => previous < kind,
            };
            if !is_in_order {
                return Err(DecodeError::Invalid("order of message sections"));
            }
            match kind {
                section::HEADER => sections.header = found,
                section::ANNOTATIONS => sections.annotations = found,
                section::PROPERTIES => sections.properties = found,
                section::APPLICATION => sections.application = found,
                section::DATA.. if previous < section::DATA => {
                    sections.tail = rest;
                    let is_only_data = kind == section::DATA && input.is_empty();
                    sections.data = is_only_data.then(|| found.value.data());
                    sections.value = (kind == section::VALUE).then_some(found.value);
                }
                _ => {}
            }
            previous = kind;
        }
        Ok(sections)
    }

    /// The address in `to`.
    pub fn to(&self) -> Option<&'a str> {
        let [_, _, to] = self.properties.value.fields();
        to.as_str()
    }

    pub fn subject(&self) -> Option<&'a str> {
        let [_, _, _, subject] = self.properties.value.fields();
        subject.as_str()
    }
}

/// The milliseconds after `now` for which these `annotations` would make JMS, Artemis or Service Bus hold
/// a message back.
///
/// # Errors
/// Fails if such an annotation is neither a number, a timestamp nor null.
#[inline]
pub fn requested_delay(annotations: Value<'_>, now: u64) -> Result<Option<u64>, DecodeError> {
    let (mut at, mut delay) = (None, None);
    for (key, value) in annotations.entries().filter(|(_, value)| !value.is_null()) {
        let field = match key.data() {
            b"x-opt-delivery-time" | b"x-opt-scheduled-enqueue-time" => &mut at,
            b"x-opt-delivery-delay" => &mut delay,
            _ => continue,
        };
        let invalid = DecodeError::Invalid("delivery time or delay; give milliseconds as a number");
        *field = Some(value.as_integer().or_else(|| round_up(value)).ok_or(invalid)?);
    }
    let until_due = at.map(|at| at.saturating_sub_unsigned(now));
    Ok(until_due.or(delay).map(|delay| delay.try_into().unwrap_or(0)))
}

/// JavaScript sends a number with a fraction as a double.
#[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
fn round_up(value: Value<'_>) -> Option<i64> {
    let bytes = value.data().try_into().ok().filter(|_| value.code() == 0x82)?;
    Some(f64::from_be_bytes(bytes).ceil() as i64)
}
