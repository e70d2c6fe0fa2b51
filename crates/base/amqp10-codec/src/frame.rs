//! Frames, and the three performatives that accompany every message.
//!
//! ```text
//!  size: u32 · offset of the body in words: u8 · type: u8 · channel: u16 · performative · payload
//! ```

use crate::value::{DecodeError, Value, code};
use crate::write;

pub const AMQP_HEADER: [u8; 8] = *b"AMQP\x00\x01\x00\x00";
pub const SASL_HEADER: [u8; 8] = *b"AMQP\x03\x01\x00\x00";
pub const HEADER_BYTES: usize = 8;
/// An empty frame.
pub const HEARTBEAT: [u8; HEADER_BYTES] = [0, 0, 0, 8, 2, 0, 0, 0];
/// The encoded delivery state `accepted`.
pub const ACCEPTED: &[u8] = b"\x00\x53\x24\x45";

const ACTIVE: &str = "rabbitmq:active";
const FLOW: u8 = 0x13;
const TRANSFER: u8 = 0x14;
const DISPOSITION: u8 = 0x15;

/// The layer to which a frame belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layer {
    Amqp = 0,
    Sasl = 1,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame<'a> {
    pub layer: Layer,
    pub channel: u16,
    /// Empty in a heartbeat.
    pub body: &'a [u8],
}

/// The size of the frame at the start of `input`, once that is known.
#[inline]
pub fn announced_size(input: &[u8]) -> Option<usize> {
    Some(u32::from_be_bytes(*input.first_chunk()?) as usize)
}

impl<'a> Frame<'a> {
    /// Parses the bytes of exactly one frame.
    #[inline]
    pub fn parse(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let invalid = DecodeError::Invalid("frame header");
        let &[_, _, _, _, offset @ 2..=255, layer @ 0..=1, high, low, ..] = bytes else {
            return Err(invalid);
        };
        Ok(Self {
            layer: if layer == 0 { Layer::Amqp } else { Layer::Sasl },
            channel: u16::from_be_bytes([high, low]),
            body: bytes.get(usize::from(offset) * 4..).ok_or(invalid)?,
        })
    }
}

/// Replaces the content of `out` with the header of a frame, whose size [`finish`] fills in.
#[inline]
pub fn begin(out: &mut Vec<u8>, layer: Layer, channel: u16) {
    let [high, low] = channel.to_be_bytes();
    out.clear();
    out.extend_from_slice(&[0, 0, 0, 0, 2, layer as u8, high, low]);
}

/// Completes the frame in `out`, which `more` bytes will follow.
#[inline]
pub fn finish(out: &mut [u8], more: usize) {
    let size = u32::try_from(out.len() + more).expect("a frame is below 4 GiB");
    out[..4].copy_from_slice(&size.to_be_bytes());
}

/// The type of the body of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Performative<'a> {
    Flow(Flow),
    Transfer(Transfer<'a>),
    Disposition(Disposition<'a>),
    Other(Value<'a>),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Flow {
    pub next_incoming_id: Option<u32>,
    pub incoming_window: u32,
    pub next_outgoing_id: u32,
    pub outgoing_window: u32,
    pub handle: Option<u32>,
    pub delivery_count: Option<u32>,
    pub link_credit: Option<u32>,
    pub drain: bool,
    pub echo: bool,
    /// The property `rabbitmq:active`.
    pub is_active: Option<bool>,
}

/// The delivery tag that is written is the delivery ID.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Transfer<'a> {
    pub handle: u32,
    pub delivery_id: Option<u32>,
    pub format: u32,
    pub settled: bool,
    pub more: bool,
    /// An encoded delivery state that has been validated.
    pub state: Option<&'a [u8]>,
    pub aborted: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Disposition<'a> {
    pub is_receiver: bool,
    pub first: u32,
    pub last: u32,
    pub settled: bool,
    /// An encoded delivery state that has been validated.
    pub state: Option<&'a [u8]>,
}

const INVALID_FIELD: DecodeError = DecodeError::Invalid("field of a performative");

#[inline]
fn optional(value: Value<'_>) -> Result<Option<u32>, DecodeError> {
    if value.is_null() { Ok(None) } else { required(value).map(Some) }
}

#[inline]
fn required(value: Value<'_>) -> Result<u32, DecodeError> {
    value.as_unsigned().and_then(|number| number.try_into().ok()).ok_or(INVALID_FIELD)
}

#[inline]
fn flag(value: Value<'_>) -> Result<bool, DecodeError> {
    if value.is_null() { Ok(false) } else { value.as_bool().ok_or(INVALID_FIELD) }
}

#[inline]
fn encoded(value: Value<'_>) -> Option<&[u8]> {
    (!value.is_null()).then(|| value.raw())
}

impl<'a> Performative<'a> {
    /// Takes the performative from the `body` of a frame, which leaves the payload.
    #[inline]
    pub fn take(body: &mut &'a [u8]) -> Result<Self, DecodeError> {
        const NAMES: [&str; 3] = ["amqp:flow:list", "amqp:transfer:list", "amqp:disposition:list"];
        let value = Value::take(body)?;
        let (descriptor, list) =
            value.as_described().ok_or(DecodeError::Invalid("performative"))?;
        let code = descriptor.resolve(FLOW.into(), &NAMES).and_then(|code| code.try_into().ok());
        Ok(match code {
            Some(FLOW) => {
                let [
                    incoming_id,
                    incoming,
                    outgoing_id,
                    outgoing,
                    handle,
                    count,
                    credit,
                    _,
                    drain,
                    echo,
                    properties,
                ] = list.fields();
                Self::Flow(Flow {
                    next_incoming_id: optional(incoming_id)?,
                    incoming_window: required(incoming)?,
                    next_outgoing_id: required(outgoing_id)?,
                    outgoing_window: required(outgoing)?,
                    handle: optional(handle)?,
                    delivery_count: optional(count)?,
                    link_credit: optional(credit)?,
                    drain: flag(drain)?,
                    echo: flag(echo)?,
                    is_active: properties.get(ACTIVE).as_bool(),
                })
            }
            Some(TRANSFER) => {
                let [handle, id, _, format, settled, more, _, state, _, aborted] = list.fields();
                Self::Transfer(Transfer {
                    handle: required(handle)?,
                    delivery_id: optional(id)?,
                    format: optional(format)?.unwrap_or(0),
                    settled: flag(settled)?,
                    more: flag(more)?,
                    state: encoded(state),
                    aborted: flag(aborted)?,
                })
            }
            Some(DISPOSITION) => {
                let [role, first, last, settled, state] = list.fields();
                let first = required(first)?;
                Self::Disposition(Disposition {
                    is_receiver: role.as_bool().ok_or(INVALID_FIELD)?,
                    first,
                    last: optional(last)?.unwrap_or(first),
                    settled: flag(settled)?,
                    state: encoded(state),
                })
            }
            _ => Self::Other(value),
        })
    }
}

impl Flow {
    pub fn write(&self, out: &mut Vec<u8>) {
        write::descriptor(out, FLOW);
        write::compound(out, code::LIST, |out| {
            write::optional(out, self.next_incoming_id, write::uint);
            for number in [self.incoming_window, self.next_outgoing_id, self.outgoing_window] {
                write::uint(out, number);
            }
            for number in [self.handle, self.delivery_count, self.link_credit, None] {
                write::optional(out, number, write::uint);
            }
            write::boolean(out, self.drain);
            write::boolean(out, self.echo);
            let Some(is_active) = self.is_active else { return 10 };
            write::compound(out, code::MAP, |out| {
                write::symbol(out, ACTIVE);
                write::boolean(out, is_active);
                2
            });
            11
        });
    }
}

impl Transfer<'_> {
    #[inline]
    pub fn write(&self, out: &mut Vec<u8>) {
        write::descriptor(out, TRANSFER);
        write::compound(out, code::LIST, |out| {
            write::uint(out, self.handle);
            write::optional(out, self.delivery_id, write::uint);
            write::optional(out, self.delivery_id, |out, id| {
                write::bytes(out, code::BINARY, &id.to_be_bytes());
            });
            write::uint(out, self.format);
            write::boolean(out, self.settled);
            write::boolean(out, self.more);
            if self.state.is_none() && !self.aborted {
                return 6;
            }
            write::null(out);
            write::optional(out, self.state, Vec::extend_from_slice);
            write::null(out);
            write::boolean(out, self.aborted);
            10
        });
    }
}

impl Disposition<'_> {
    pub fn write(&self, out: &mut Vec<u8>) {
        write::descriptor(out, DISPOSITION);
        write::compound(out, code::LIST, |out| {
            write::boolean(out, self.is_receiver);
            write::uint(out, self.first);
            write::uint(out, self.last);
            write::boolean(out, self.settled);
            write::optional(out, self.state, Vec::extend_from_slice);
            5
        });
    }
}
