//! Encoding and parsing of method frame payloads.
//!
//! ```text
//!  [class: u16][method: u16][arguments, packed as the method defines]
//! ```
//!
//! The work is delegated to `amq-protocol`. Field tables pass through [`table::validate`] first, so
//! that deep nesting cannot overflow the stack and errors identify the invalid value.

use amq_protocol::frame::WriteContext;
use amq_protocol::protocol::{self, AMQPClass};
use bytes::{BufMut, BytesMut};
use message::reader::Reader;
use message::table::{self, TableError};

use crate::frame::{self, END, FrameKind, HEADER_LEN};

/// An error parsing a method.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MethodError {
    /// Unknown class ID. RabbitMQ closes the connection with 503 `COMMAND_INVALID`.
    UnknownClass { class: u16, method: u16 },
    /// Unknown method ID in a known class: 503 `COMMAND_INVALID`.
    UnknownMethod { class: u16, method: u16 },
    /// The arguments are malformed: 502 `SYNTAX_ERROR`.
    Syntax {
        /// 0 if the payload is too short to hold the IDs.
        class: u16,
        method: u16,
        reason: ArgumentsError,
    },
}

/// The cause of a [`MethodError::Syntax`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ArgumentsError {
    /// The arguments are truncated or a string is not UTF-8.
    Truncated,
    TrailingBytes,
    /// A field table is invalid.
    Table(TableError),
}

impl std::fmt::Display for MethodError {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::UnknownClass { class, method } | Self::UnknownMethod { class, method } => {
                write!(out, "unknown method {class}.{method}")
            }
            Self::Syntax { class, method, reason } => match reason {
                ArgumentsError::Truncated => {
                    write!(out, "arguments of method {class}.{method} malformed")
                }
                ArgumentsError::TrailingBytes => {
                    write!(out, "arguments of method {class}.{method} followed by more bytes")
                }
                ArgumentsError::Table(error) => write!(out, "{error}"),
            },
        }
    }
}

impl std::error::Error for MethodError {}

/// Class and method number of a method frame's payload; `None` if it is too short.
#[inline]
pub fn ids(payload: &[u8]) -> Option<(u16, u16)> {
    let &[c0, c1, m0, m1] = payload.first_chunk::<4>()?;
    Some((u16::from_be_bytes([c0, c1]), u16::from_be_bytes([m0, m1])))
}

/// Parses the payload of a method frame.
pub fn parse(payload: &[u8]) -> Result<AMQPClass, MethodError> {
    let Some((class, method)) = ids(payload) else {
        return Err(MethodError::Syntax { class: 0, method: 0, reason: ArgumentsError::Truncated });
    };
    let syntax = |reason| MethodError::Syntax { class, method, reason };
    if let Some(layout) = layout_before_table(class, method) {
        check_table(&payload[4..], layout).map_err(syntax)?;
    }
    match protocol::parse_class(payload) {
        Ok(([], parsed)) => Ok(parsed),
        Ok(_) => Err(syntax(ArgumentsError::TrailingBytes)),
        Err(_) => Err(match lookup_method(class, method) {
            MethodLookup::Found => syntax(ArgumentsError::Truncated),
            MethodLookup::UnknownMethod => MethodError::UnknownMethod { class, method },
            MethodLookup::UnknownClass => MethodError::UnknownClass { class, method },
        }),
    }
}

/// The arguments that precede a method's field table: `2` is a `u16`, `s` a short string and `b` a
/// byte. Returns `None` if the method has no table.
fn layout_before_table(class: u16, method: u16) -> Option<&'static str> {
    Some(match (class, method) {
        (10, 10) => "bb",         // connection.start
        (10, 11) => "",           // connection.start-ok
        (40, 10) => "2ssb",       // exchange.declare
        (40, 30 | 40) => "2sssb", // exchange.bind, unbind
        (50, 10) => "2sb",        // queue.declare
        (50, 20) => "2sssb",      // queue.bind
        (50, 50) => "2sss",       // queue.unbind
        (60, 20) => "2ssb",       // basic.consume
        _ => return None,
    })
}

fn check_table(arguments: &[u8], layout: &str) -> Result<(), ArgumentsError> {
    let mut reader = Reader::new(arguments);
    for field in layout.bytes() {
        match field {
            b'2' => reader.u16().map(drop),
            b's' => reader.short_bytes().map(drop),
            _ => reader.u8().map(drop),
        }
        .map_err(|_| ArgumentsError::Truncated)?;
    }
    let table = reader.long_bytes().map_err(|_| ArgumentsError::Truncated)?;
    table::validate(table).map_err(ArgumentsError::Table)
}

enum MethodLookup {
    UnknownClass,
    UnknownMethod,
    Found,
}

fn lookup_method(class: u16, method: u16) -> MethodLookup {
    let methods: &[u16] = match class {
        10 => &[10, 11, 20, 21, 30, 31, 40, 41, 50, 51, 60, 61, 70, 71],
        20 => &[10, 11, 20, 21, 40, 41],
        30 => &[10, 11],
        40 => &[10, 11, 20, 21, 30, 31, 40, 51],
        50 => &[10, 11, 20, 21, 30, 31, 40, 41, 50, 51],
        60 => &[10, 11, 20, 21, 30, 31, 40, 50, 60, 70, 71, 72, 80, 90, 100, 110, 111, 120],
        85 => &[10, 11],
        90 => &[10, 11, 20, 21, 30, 31],
        _ => return MethodLookup::UnknownClass,
    };
    if methods.contains(&method) { MethodLookup::Found } else { MethodLookup::UnknownMethod }
}

/// Writes a method frame.
pub fn write_method(out: &mut BytesMut, channel: u16, class: &AMQPClass) {
    let context = WriteContext { write: Vec::with_capacity(128), position: 0 };
    let payload = protocol::gen_class(class)(context).expect("writing to memory cannot fail").write;
    out.reserve(payload.len() + frame::OVERHEAD);
    frame::write(out, FrameKind::Method, channel, &payload);
}

/// Writes a method frame, calling `write` to append the arguments.
#[inline]
pub(crate) fn write_frame(
    out: &mut BytesMut,
    channel: u16,
    (class, method): (u16, u16),
    write: impl FnOnce(&mut BytesMut),
) {
    let start = out.len();
    frame::write_header(out, FrameKind::Method, channel, 0);
    out.put_u32(u32::from(class) << 16 | u32::from(method));
    write(out);
    let size = out.len() - start - HEADER_LEN;
    let size = u32::try_from(size).expect("a method is shorter than 4 GiB");
    out[start + 3..start + 7].copy_from_slice(&size.to_be_bytes());
    out.put_u8(END);
}

#[cfg(test)]
mod tests;
