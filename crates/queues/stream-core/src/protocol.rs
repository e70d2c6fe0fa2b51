//! The messages by which a consumer's node reads from a member, in the derived encoding.

use std::sync::OnceLock;

use message::properties::MessageExt as _;
use message::table;
use model::message::Message;
use model::{DecodeError, codec};
use serde::{Deserialize, Serialize};

use crate::options::OFFSET;

/// All retained messages with offsets in `offset..next`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Chunk {
    pub offset: u64,
    /// Greater than `offset`.
    pub next: u64,
    /// The offset after the last message of the stream, as far as the member knew.
    pub end: u64,
    /// With their offsets, in ascending order.
    pub messages: Vec<(u64, Message)>,
    /// Empty if `messages` are as consumers receive them, as they are between nodes. Otherwise each is
    /// converted when it is first delivered, which spares those that filters skip.
    #[serde(skip)]
    pub deliveries: Vec<OnceLock<Message>>,
}

/// A stored message as consumers receive it. The copy does not keep its record in memory.
pub fn to_delivery(offset: u64, stored: &Message) -> Message {
    stored.edit_headers(|headers| {
        table::remove(headers, "BCC");
        table::set_integer(headers, OFFSET, offset.cast_signed());
    })
}

impl Chunk {
    /// The messages from `offset` on that `is_selected`, as consumers receive them.
    pub fn select_from(
        &self,
        offset: u64,
        is_selected: impl Fn(&Message) -> bool,
    ) -> impl Iterator<Item = (u64, &Message)> {
        let messages = self.messages_from(offset);
        let indexed = messages.iter().zip(self.messages.len() - messages.len()..);
        indexed.filter(move |((_, it), _)| is_selected(it)).map(|((offset, message), index)| {
            let convert = || to_delivery(*offset, message);
            (*offset, self.deliveries.get(index).map_or(message, |it| it.get_or_init(convert)))
        })
    }

    /// The messages from `offset` on.
    pub fn messages_from(&self, offset: u64) -> &[(u64, Message)] {
        &self.messages[self.messages.partition_point(|(other, _)| *other < offset)..]
    }

    /// The approximate memory that the messages take once all are delivered, in bytes.
    pub fn bytes(&self) -> usize {
        let size = |(_, message): &(u64, Message)| message.encoded_len() + size_of::<Message>();
        let copies = if self.deliveries.is_empty() { 1 } else { 2 };
        copies * self.messages.iter().map(size).sum::<usize>()
    }
}

/// A read request or its response.
#[derive(Debug, Clone, Serialize, Deserialize)]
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
    /// Decodes and validates a message. Messages are copied, so that a delivery does not keep its
    /// whole chunk in memory.
    ///
    /// # Errors
    /// Returns an error if the input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let decoded = codec::decode(bytes)?;
        let is_valid = match &decoded {
            Self::Request { .. } | Self::Unavailable { .. } => true,
            Self::Unreadable { offset, next } => offset < next,
            Self::Chunk(Chunk { offset, next, messages, .. }) => {
                offset < next
                    && messages.is_sorted_by(|(a, _), (b, _)| a < b)
                    && messages.iter().all(|(at, _)| (offset..next).contains(&at))
            }
        };
        if is_valid { Ok(decoded) } else { Err(DecodeError("invalid range of stream offsets")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    fn chunk(offsets: &[u64]) -> ReadMessage {
        let messages = offsets
            .iter()
            .map(|offset| (*offset, Message::from_parts("", "", &[0, 0], b"x")))
            .collect();
        ReadMessage::Chunk(Chunk { offset: 3, next: 7, end: 9, messages, deliveries: Vec::new() })
    }

    #[test]
    fn messages_match_golden() {
        use ReadMessage as M;
        let samples = [
            M::Request { offset: 3 },
            chunk(&[3, 6]),
            M::Unreadable { offset: 3, next: 7 },
            M::Unavailable { offset: 3 },
        ];
        golden::assert_covers! { samples;
            M::Request { .. }, M::Chunk(..), M::Unreadable { .. }, M::Unavailable { .. },
        };
        golden::assert_values("stream-reads", &samples, codec::encode, |bytes| {
            M::decode(&bytes).unwrap()
        });
    }

    #[test]
    fn offsets_outside_the_chunk_or_out_of_order_are_rejected() {
        for offsets in [&[2][..], &[7], &[5, 5]] {
            assert!(ReadMessage::decode(&codec::encode(&chunk(offsets))).is_err(), "{offsets:?}");
        }
    }
}
