//! Converts messages to the stored format, which is that of AMQP 0.9.1, and back.
//!
//! A stored message has every field that the two protocols share, so that routing, groups and other
//! protocols need not know its origin. It also keeps its three original sections in headers. On delivery,
//! each saved field is used if it still yields the stored one. That restores an untouched message exactly,
//! respects an edit, and lets no publisher forge `user-id`.

mod deaths;
pub mod field;
mod headers;
mod properties;

use message::amqp10::ENCODED_BODY;
use message::delay::DELAY_HEADER;
use message::mqtt::{CORRELATION_DATA, RESPONSE_KEY};
use message::properties::{MessageExt as _, Properties};
use message::table;
use model::message::Message;

use self::headers::Headers;
use self::properties::StoredFields;
use crate::address;
use crate::sections::{Section, Sections, section};
use crate::value::code;
use crate::write;

const SAVED_ANNOTATIONS: &str = "x-amqp-1.0-message-annotations";
const SAVED_PROPERTIES: &str = "x-amqp-1.0-properties";
const SAVED_APPLICATION: &str = "x-amqp-1.0-app-properties";

/// Buffers that are reused for the messages of a connection.
#[derive(Debug, Default)]
pub struct Converter {
    /// The stored headers, or the application properties that are built from them.
    buffer: Vec<u8>,
    /// One stored value.
    scratch: Vec<u8>,
}

impl Converter {
    /// Passes the stored properties and body of a message to `build`. A `delay` becomes its `x-delay`.
    #[inline]
    pub fn store<T>(
        &mut self,
        sections: &Sections<'_>,
        delay: Option<u64>,
        build: impl FnOnce(&Properties<'_>, &[u8]) -> T,
    ) -> T {
        let Sections { header, annotations, properties, application, tail, data, .. } = *sections;
        let headers = &mut self.buffer;
        headers.clear();
        headers::store(headers, &mut self.scratch, application.value, headers::of_property);
        headers::store(headers, &mut self.scratch, annotations.value, headers::of_annotation);
        // A response to MQTT needs its correlation data back.
        if let [.., id] = properties.value.fields::<6>()
            && id.code() == code::BINARY
            && table::get(headers, CORRELATION_DATA).is_none()
        {
            table::append(headers, CORRELATION_DATA, table::Value { tag: b'x', bytes: id.data() });
        }
        if let Some(delay) = delay {
            let bytes = &i64::try_from(delay).unwrap_or(i64::MAX).to_be_bytes();
            table::set(headers, DELAY_HEADER, table::Value { tag: b'l', bytes });
        }
        for (name, saved) in [
            (SAVED_ANNOTATIONS, annotations),
            (SAVED_PROPERTIES, properties),
            (SAVED_APPLICATION, application),
        ] {
            if !saved.raw.is_empty() {
                table::append(headers, name, table::Value { tag: b'x', bytes: saved.raw });
            }
        }
        let [durable, priority, ttl] = header.value.fields();
        let expiration = ttl.as_unsigned().map(|ttl| ttl.to_string());
        let basic_type = annotations.value.get(headers::BASIC_TYPE).as_text();
        let basic_type = basic_type.filter(|it| it.len() <= 255 && *it != ENCODED_BODY);
        let fields = StoredFields::of(properties.value);
        let stored = Properties {
            headers: Some(&**headers).filter(|it| !it.is_empty()),
            // A client that says nothing has not waived the promise of a confirm.
            delivery_mode: durable.as_bool().map(|is_durable| 1 + u8::from(is_durable)),
            priority: priority.as_unsigned().and_then(|it| it.try_into().ok()),
            expiration: expiration.as_deref().map(str::as_bytes),
            kind: if data.is_some() { basic_type } else { Some(ENCODED_BODY) },
            ..fields.to_properties()
        };
        build(&stored, data.unwrap_or(tail))
    }

    /// Appends what precedes the body of a stored message in its AMQP 1.0 form. Never fails.
    #[inline]
    pub fn restore(&mut self, message: &Message, redelivered: bool, out: &mut Vec<u8>) {
        if !self.restore_head(message, redelivered, out) {
            write::descriptor(out, section::DATA);
            write::prefix(out, code::BINARY, message.body().len());
        }
    }

    /// Appends the sections before the body, and returns whether that consists of sections too.
    #[inline]
    pub(crate) fn restore_head(
        &mut self,
        message: &Message,
        redelivered: bool,
        out: &mut Vec<u8>,
    ) -> bool {
        let mut stored = message.properties();
        let is_encoded =
            stored.kind == Some(ENCODED_BODY) && has_only_body_sections(message.body());
        stored.kind.take_if(|_| is_encoded);
        let mut headers = Headers::new(stored.headers.unwrap_or_default());
        let mut saved = |name, kind| {
            let mut bytes = headers.take(name).map_or_default(|value| value.bytes);
            let found = Section::take(&mut bytes).ok();
            found.filter(|it| it.0 == kind).map_or_default(|(_, found)| found)
        };
        let annotations = saved(SAVED_ANNOTATIONS, section::ANNOTATIONS);
        let properties = saved(SAVED_PROPERTIES, section::PROPERTIES);
        let application = saved(SAVED_APPLICATION, section::APPLICATION);
        let is_foreign = properties.raw.is_empty() && application.raw.is_empty();
        let (address, correlation) = if is_foreign {
            take_mqtt_request(&mut headers, &stored, message)
        } else {
            (None, None)
        };
        let stored = Properties {
            reply_to: stored.reply_to.or(address.as_deref().map(str::as_bytes)),
            correlation_id: stored.correlation_id.or(correlation),
            ..stored
        };
        let failures = redelivered.then(|| headers.take(headers::DELIVERY_COUNT)).flatten();
        write_header(out, &stored, redelivered, failures.and_then(|it| it.as_integer()));
        // These come last, but have the first choice among the headers.
        self.buffer.clear();
        headers.write_application(&mut self.buffer, &mut self.scratch, application);
        headers.write_annotations(out, &mut self.scratch, annotations, message, stored.kind);
        properties::write(out, properties, &stored);
        out.extend_from_slice(&self.buffer);
        is_encoded
    }

    /// Releases the memory that a large message has needed.
    #[inline]
    pub fn trim(&mut self) {
        const KEPT_BYTES: usize = 2048;
        for buffer in [&mut self.buffer, &mut self.scratch] {
            buffer.clear();
            buffer.shrink_to(KEPT_BYTES);
        }
    }
}

/// Takes the reply address and the correlation data that an MQTT request has in headers. Its response
/// topic belongs to the exchange of the request.
fn take_mqtt_request<'a>(
    headers: &mut Headers<'a>,
    stored: &Properties<'_>,
    message: &Message,
) -> (Option<String>, Option<&'a [u8]>) {
    let key = headers.take_if(RESPONSE_KEY, |it| stored.reply_to.is_none() && it.tag == b'S');
    let address = key.map(|key| {
        let [exchange, key] = [message.raw_route().0, key.bytes].map(address::encode);
        format!("/exchanges/{exchange}/{key}")
    });
    let data =
        headers.take_if(CORRELATION_DATA, |it| stored.correlation_id.is_none() && it.tag == b'x');
    (address, data.map(|it| it.bytes))
}

/// Any publisher can set the type, so the body may be anything else, or try to add properties.
fn has_only_body_sections(body: &[u8]) -> bool {
    Sections::parse(body).is_ok_and(|sections| sections.tail.len() == body.len())
}

#[inline]
fn write_header(
    out: &mut Vec<u8>,
    stored: &Properties<'_>,
    redelivered: bool,
    failures: Option<i64>,
) {
    let ttl = stored.expiration.and_then(|text| str::from_utf8(text).ok()?.parse::<u64>().ok());
    write::descriptor(out, section::HEADER);
    write::compound(out, code::LIST, |out| {
        write::boolean(out, stored.is_persistent());
        write::optional(out, stored.priority, |out, it| write::fixed(out, code::UBYTE, &[it]));
        write::optional(out, ttl.map(|ttl| ttl.try_into().unwrap_or(u32::MAX)), write::uint);
        write::boolean(out, !redelivered);
        write::optional(out, failures.and_then(|it| it.try_into().ok()), write::uint);
        5
    });
}
