//! The messages by which a consumer's node reads from a member. Integers are little-endian.
//!
//! ```text
//!  request     = 1 · offset u64
//!  chunk       = 2 · offset u64 · next u64 · end u64 · (offset u64 · length u32 · message)*
//!  unreadable  = 3 · offset u64 · next u64
//!  unavailable = 4 · offset u64
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use model::DecodeError;
use model::message::Message;

const REQUEST: u8 = 1;
const CHUNK: u8 = 2;
const UNREADABLE: u8 = 3;
const UNAVAILABLE: u8 = 4;

/// All retained messages with offsets in `offset..next`, as consumers receive them.
#[derive(Debug, Clone)]
pub struct Chunk {
    pub offset: u64,
    /// Greater than `offset`.
    pub next: u64,
    /// The offset after the last message of the stream, as far as the member knew.
    pub end: u64,
    /// With their offsets, in ascending order.
    pub messages: Vec<(u64, Message)>,
}

impl Chunk {
    /// The messages from `offset` on.
    pub fn messages_from(&self, offset: u64) -> &[(u64, Message)] {
        &self.messages[self.messages.partition_point(|(other, _)| *other < offset)..]
    }

    /// The approximate memory that the messages take, in bytes.
    pub fn bytes(&self) -> usize {
        let size = |(_, message): &(u64, Message)| message.encoded_len() + size_of::<Message>();
        self.messages.iter().map(size).sum()
    }
}

/// A read request or its response.
#[derive(Debug, Clone)]
pub enum ReadMessage {
    /// Requests the chunk at `offset`. The member responds once it has that offset.
    Request {
        offset: u64,
    },
    Chunk(Chunk),
    /// The member's copy of the messages in `offset..next` is damaged.
    Unreadable {
        offset: u64,
        next: u64,
    },
    /// The node is not a member, or its read failed and may succeed later.
    Unavailable {
        offset: u64,
    },
}

impl ReadMessage {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        self.encode_into(&mut out);
        out.freeze()
    }

    /// Like [`Self::encode`], but appends to `out`.
    pub fn encode_into(&self, out: &mut BytesMut) {
        let mut put_header = |kind, numbers: &[u64]| {
            out.put_u8(kind);
            for number in numbers {
                out.put_u64_le(*number);
            }
        };
        match self {
            Self::Request { offset } => put_header(REQUEST, &[*offset]),
            Self::Unreadable { offset, next } => put_header(UNREADABLE, &[*offset, *next]),
            Self::Unavailable { offset } => put_header(UNAVAILABLE, &[*offset]),
            Self::Chunk(chunk) => {
                put_header(CHUNK, &[chunk.offset, chunk.next, chunk.end]);
                out.reserve(chunk.bytes());
                for (offset, message) in &chunk.messages {
                    let len =
                        u32::try_from(message.encoded_len()).expect("messages are below 4 GiB");
                    out.put_u64_le(*offset);
                    out.put_u32_le(len);
                    message.encode_into(out);
                }
            }
        }
    }

    /// Decodes the output of [`Self::encode`]. Messages are copied, so that a delivery does not keep
    /// its whole chunk in memory.
    ///
    /// # Errors
    /// Returns an error if the input is malformed.
    pub fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        const INVALID_RANGE: DecodeError = DecodeError("invalid range of stream offsets");
        let (kind, offset) = (bytes.try_get_u8()?, bytes.try_get_u64_le()?);
        let mut take_next = || match bytes.try_get_u64_le()? {
            next if next > offset => Ok(next),
            _ => Err(INVALID_RANGE),
        };
        let decoded = match kind {
            REQUEST => Self::Request { offset },
            UNAVAILABLE => Self::Unavailable { offset },
            UNREADABLE => Self::Unreadable { offset, next: take_next()? },
            CHUNK => {
                let (next, end) = (take_next()?, bytes.try_get_u64_le()?);
                let (mut messages, mut allowed) = (Vec::new(), offset..next);
                while bytes.has_remaining() {
                    let (offset, len) = (bytes.try_get_u64_le()?, bytes.try_get_u32_le()? as usize);
                    if !allowed.contains(&offset) || bytes.len() < len {
                        return Err(INVALID_RANGE);
                    }
                    allowed.start = offset + 1;
                    messages.push((offset, Message::decode(bytes.split_to(len))?.detach()));
                }
                Self::Chunk(Chunk { offset, next, end, messages })
            }
            _ => return Err(DecodeError("unknown kind of stream read message")),
        };
        if bytes.has_remaining() { Err(DecodeError("trailing bytes")) } else { Ok(decoded) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(offsets: &[u64]) -> ReadMessage {
        let messages = offsets
            .iter()
            .map(|offset| (*offset, Message::from_parts("", "", &[0, 0], b"x")))
            .collect();
        ReadMessage::Chunk(Chunk { offset: 3, next: 7, end: 9, messages })
    }

    #[test]
    fn encoding_is_stable() {
        let numbers =
            |numbers: &[u64]| numbers.iter().flat_map(|n| n.to_le_bytes()).collect::<Vec<_>>();
        let message = [11, 0, 0, 0, 2, 0, 2, 0, 0, 0, 0, 0, 0, 0, b'x'];
        for (sample, kind, fields) in [
            (ReadMessage::Request { offset: 3 }, 1, numbers(&[3])),
            (chunk(&[4]), 2, [numbers(&[3, 7, 9, 4]), message.to_vec()].concat()),
            (ReadMessage::Unreadable { offset: 3, next: 7 }, 3, numbers(&[3, 7])),
            (ReadMessage::Unavailable { offset: 3 }, 4, numbers(&[3])),
        ] {
            let bytes = sample.encode();
            assert_eq!((bytes[0], &bytes[1..]), (kind, &fields[..]));
            assert_eq!(ReadMessage::decode(bytes.clone()).unwrap().encode(), bytes);
        }
    }

    #[test]
    fn offsets_outside_the_chunk_or_out_of_order_are_rejected() {
        for offsets in [&[2][..], &[7], &[5, 5]] {
            assert!(ReadMessage::decode(chunk(offsets).encode()).is_err(), "{offsets:?}");
        }
    }
}
