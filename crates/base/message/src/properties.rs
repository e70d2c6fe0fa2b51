//! Zero-copy access to message properties.
//!
//! ```text
//!  [flags: u16][field]*        a field for each set flag, from the highest bit down
//!   15 content type      s     11 priority          u8    7 message id    s     3 app id      s
//!   14 content encoding  s     10 correlation id    s     6 timestamp     u64   2 cluster id  s
//!   13 headers       table      9 reply to          s     5 type          s     1, 0  unused
//!   12 delivery mode    u8      8 expiration        s     4 user id       s
//! ```
//!
//! Short strings (`s`) need not be UTF-8: clients store binary IDs in them, and consumers must
//! receive them unchanged.

use amq_protocol::types::FieldTable;
use model::message::Message;

use crate::reader::{ReadError, Reader};
use crate::table::{self, TableError, Value};

/// Reads and edits the properties of a message.
///
/// Properties are validated where a message enters the node: by the gateway for a publish, and when
/// a backup is read. The journal's checksums protect them afterwards, so reading them cannot fail.
/// A shovel's source checks all but the header table, which only its destination decodes.
pub trait MessageExt {
    /// Validates the properties of a message that enters the node.
    fn check_properties(&self) -> Result<Properties<'_>, PropertiesError>;

    /// The properties of a message that has been checked. Those that a shovel has skipped are empty.
    fn properties(&self) -> Properties<'_>;

    /// The entries of the header table, as the functions of [`table`] take them. Does not parse the
    /// other properties.
    fn headers(&self) -> Option<&[u8]>;

    /// The value of a header.
    fn header(&self, name: &str) -> Option<Value<'_>> {
        table::get(self.headers()?, name)
    }

    /// Copies the message with other properties.
    #[must_use]
    fn with_properties(&self, properties: &Properties<'_>) -> Message;

    /// Copies the message with the header table that `edit` leaves.
    #[must_use]
    fn edit_headers(&self, edit: impl FnOnce(&mut Vec<u8>)) -> Message {
        let properties = self.properties();
        let old = properties.headers.unwrap_or_default();
        // Most edits add one short entry.
        let mut headers = Vec::with_capacity(old.len() + 64);
        headers.extend_from_slice(old);
        edit(&mut headers);
        self.with_properties(&Properties { headers: Some(&headers), ..properties })
    }
}

impl MessageExt for Message {
    #[inline]
    fn check_properties(&self) -> Result<Properties<'_>, PropertiesError> {
        Properties::parse(self.encoded_properties())
    }

    #[inline]
    fn properties(&self) -> Properties<'_> {
        let encoded = self.encoded_properties();
        let parsed = Properties::parse_unchecked(encoded);
        // A panic in a release build would stop every member of a queue, at every start.
        debug_assert!(parsed.is_ok() || encoded.is_empty(), "the properties were not checked");
        parsed.unwrap_or_default()
    }

    #[inline]
    fn headers(&self) -> Option<&[u8]> {
        Properties::find_headers(self.encoded_properties())
    }

    fn with_properties(&self, properties: &Properties<'_>) -> Message {
        self.with_encoded_properties(&properties.encode())
    }
}

/// A borrowed view of the `basic` properties.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Properties<'a> {
    /// MIME type.
    pub content_type: Option<&'a [u8]>,
    /// MIME encoding.
    pub content_encoding: Option<&'a [u8]>,
    /// The entries of the header table, without the length prefix; see [`table`].
    pub headers: Option<&'a [u8]>,
    /// 2 is persistent, 1 (or none) transient.
    pub delivery_mode: Option<u8>,
    pub priority: Option<u8>,
    pub correlation_id: Option<&'a [u8]>,
    /// Opaque to the broker, except for direct reply-to.
    pub reply_to: Option<&'a [u8]>,
    /// Time to live in milliseconds, as decimal text.
    pub expiration: Option<&'a [u8]>,
    pub message_id: Option<&'a [u8]>,
    /// Seconds since the Unix epoch.
    pub timestamp: Option<u64>,
    /// The `type` property.
    pub kind: Option<&'a [u8]>,
    /// Must match the publisher's user name, if set.
    pub user_id: Option<&'a [u8]>,
    pub app_id: Option<&'a [u8]>,
    /// Deprecated; passed through unchanged.
    pub cluster_id: Option<&'a [u8]>,
}

/// An error parsing message properties.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PropertiesError {
    /// A field is truncated, or the flag continuation bit is set.
    #[error("content properties malformed")]
    Truncated,
    #[error("content properties followed by more bytes")]
    TrailingBytes,
    #[error("headers: {0}")]
    Headers(TableError),
}

impl From<ReadError> for PropertiesError {
    fn from(_: ReadError) -> Self {
        Self::Truncated
    }
}

/// Visits every field in flag order, with the [`Reader`] method that decodes it.
macro_rules! fields {
    ($visit:ident) => {
        $visit! { 15 content_type short_bytes }
        $visit! { 14 content_encoding short_bytes }
        $visit! { 13 headers long_bytes }
        $visit! { 12 delivery_mode u8 }
        $visit! { 11 priority u8 }
        $visit! { 10 correlation_id short_bytes }
        $visit! { 9 reply_to short_bytes }
        $visit! { 8 expiration short_bytes }
        $visit! { 7 message_id short_bytes }
        $visit! { 6 timestamp u64 }
        $visit! { 5 kind short_bytes }
        $visit! { 4 user_id short_bytes }
        $visit! { 3 app_id short_bytes }
        $visit! { 2 cluster_id short_bytes }
    };
}

impl<'a> Properties<'a> {
    /// Parses and validates the properties, including the header table.
    #[inline]
    pub fn parse(bytes: &'a [u8]) -> Result<Self, PropertiesError> {
        // Fast path: high-rate publishers usually set no properties, or only the delivery mode.
        match *bytes {
            [0, 0] => return Ok(Self::default()),
            [0x10, 0, mode] => return Ok(Self { delivery_mode: Some(mode), ..Self::default() }),
            _ => {}
        }
        let properties = Self::parse_unchecked(bytes)?;
        if let Some(headers) = properties.headers {
            table::validate(headers).map_err(PropertiesError::Headers)?;
        }
        Ok(properties)
    }

    /// Parses the properties without validating the header table.
    pub fn parse_unchecked(bytes: &'a [u8]) -> Result<Self, PropertiesError> {
        let mut reader = Reader::new(bytes);
        let flags = reader.u16()?;
        if flags & 1 != 0 {
            // The continuation bit announces more flags, which class `basic` does not have.
            // Consumers would fail to parse such a message.
            return Err(PropertiesError::Truncated);
        }
        let mut properties = Self::default();
        macro_rules! read {
            ($bit:literal $field:ident $type:ident) => {
                if flags & 1 << $bit != 0 {
                    properties.$field = Some(reader.$type()?);
                }
            };
        }
        fields!(read);
        if !reader.is_empty() {
            return Err(PropertiesError::TrailingBytes);
        }
        Ok(properties)
    }

    /// Writes flags and fields.
    ///
    /// # Panics
    /// If a short string is longer than 255 bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut flags = 0_u16;
        let mut out = Vec::with_capacity(128 + self.headers.map_or(0, <[u8]>::len));
        out.extend([0, 0]);
        macro_rules! put {
            ($value:ident short_bytes) => {
                out.push(u8::try_from($value.len()).expect("a short string has at most 255 bytes"));
                out.extend_from_slice($value);
            };
            ($value:ident long_bytes) => {
                let length = u32::try_from($value.len()).expect("headers are shorter than 4 GiB");
                out.extend_from_slice(&length.to_be_bytes());
                out.extend_from_slice($value);
            };
            ($value:ident u8) => { out.push($value); };
            ($value:ident u64) => { out.extend_from_slice(&$value.to_be_bytes()); };
            ($bit:literal $field:ident $type:ident) => {
                if let Some(value) = self.$field {
                    flags |= 1 << $bit;
                    put!(value $type);
                }
            };
        }
        fields!(put);
        out[..2].copy_from_slice(&flags.to_be_bytes());
        out
    }

    /// The fields that are limited to 255 bytes, with their names.
    pub fn short_strings(&self) -> [(&'static str, Option<&'a [u8]>); 10] {
        [
            ("content type", self.content_type),
            ("content encoding", self.content_encoding),
            ("correlation ID", self.correlation_id),
            ("reply address", self.reply_to),
            ("expiration", self.expiration),
            ("message ID", self.message_id),
            ("type", self.kind),
            ("user ID", self.user_id),
            ("application ID", self.app_id),
            ("cluster ID", self.cluster_id),
        ]
    }

    /// Whether a consumer can receive these encoded properties in a frame of `frame_size` bytes.
    pub fn fit_in_frame(encoded: &[u8], frame_size: u32) -> bool {
        const HEADER_FRAME_OVERHEAD: usize = 20;
        encoded.len() + HEADER_FRAME_OVERHEAD <= frame_size as usize
    }

    /// Extracts the header table from already validated properties without parsing later fields.
    #[inline]
    pub fn find_headers(bytes: &'a [u8]) -> Option<&'a [u8]> {
        const HEADERS: u8 = 1 << (13 - 8);
        if bytes.first().is_none_or(|flags| flags & HEADERS == 0) {
            return None;
        }
        let mut reader = Reader::new(bytes);
        let flags = reader.u16().ok()?;
        for bit in [15, 14] {
            if flags & 1 << bit != 0 {
                reader.short_bytes().ok()?;
            }
        }
        reader.long_bytes().ok()
    }

    /// Whether the publisher asked for persistence.
    pub fn is_persistent(&self) -> bool {
        self.delivery_mode == Some(2)
    }

    /// Whether the publisher asked for transience. Most clients ask for neither by default.
    pub fn is_transient(&self) -> bool {
        self.delivery_mode == Some(1)
    }

    /// The value of a header.
    pub fn header(&self, name: &str) -> Option<Value<'a>> {
        table::get(self.headers?, name)
    }

    /// Decodes the headers, if there are any and they are valid; see [`table::parse`].
    pub fn header_table(&self) -> Option<FieldTable> {
        table::parse(self.headers?).ok()
    }

    /// The additional routing keys in a `CC` or `BCC` header. Non-string items are ignored.
    ///
    /// # Errors
    /// Returns RabbitMQ's name for the header's type if it is not an array.
    pub fn recipients(&self, header: &str) -> Result<Vec<&'a [u8]>, &'static str> {
        let Some(value) = self.header(header) else { return Ok(Vec::new()) };
        let items = value.items().ok_or(value.type_name())?;
        Ok(items.filter_map(|item| item.as_string()).collect())
    }
}

#[cfg(test)]
mod tests;
