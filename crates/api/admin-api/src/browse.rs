//! Paged reading of a queue's messages. Nodes, HTTP responses and backup files share one encoding:
//!
//! ```text
//! page    = version u8 · has next u8 · (first u64 · last u64)? · message*
//! message = seq u64 · state u8 · flags u8 · delivery count u32 · TTL u64 · body size u32
//!           · arrival time u64? · length u32 · storage encoding of the message
//! flags   = bit 0: delivered · bit 1: durable · bit 2: the TTL is set · bit 3: has arrival time
//! ```
//!
//! Integers are little-endian.

use bytes::{Buf as _, BufMut as _, Bytes};
use message::properties::MessageExt as _;
pub use metadata::objects::parameter::RESTORE_PARAMETER;
use model::DecodeError;
use model::cursor::{Cursor, SeqRange};
use model::id::{QueueId, Seq};
use model::message::Message;
use model::time::Millis;
use serde::{Deserialize, Serialize};
use strum::VariantArray;

/// A request for one page.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct BrowseQuery {
    pub queue: QueueId,
    pub cursor: Cursor,
    /// The page also ends when it reaches [`Page::TARGET_BYTES`], counted before truncation. With
    /// 0, it is empty, and its [`Page::next`] ends at the queue's last sequence number so far.
    pub max_messages: usize,
    /// Truncates bodies to this size, keeping UTF-8 valid.
    pub max_body_bytes: Option<usize>,
}

/// The state of a message in its queue. The last four are pending dead letters, by reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
pub enum MessageState {
    Ready = 0,
    Unacknowledged = 1,
    Delayed = 2,
    Rejected = 3,
    Expired = 4,
    MaxLen = 5,
    DeliveryLimit = 6,
}

impl MessageState {
    /// In the order of the discriminants, on which the encoding depends.
    const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.first_chunk().unwrap();

    pub fn is_dead_letter(self) -> bool {
        !matches!(self, Self::Ready | Self::Unacknowledged | Self::Delayed)
    }
}

/// A message as its queue stores it.
#[derive(Debug, Clone)]
pub struct BrowsedMessage {
    pub seq: Seq,
    pub state: MessageState,
    /// Whether the message was ever delivered.
    pub delivered: bool,
    /// Whether the message survives a restart.
    pub durable: bool,
    /// Number of failed deliveries.
    pub delivery_count: u32,
    /// The TTL that remained when the message was read.
    pub ttl: Option<Millis>,
    /// Milliseconds since the Unix epoch. Only set if the query truncates bodies.
    pub arrived_at: Option<u64>,
    /// The body size before truncation.
    pub body_bytes: u32,
    pub message: Message,
}

impl BrowsedMessage {
    /// The bytes that the message takes in an encoded page.
    pub fn encoded_len(&self) -> usize {
        30 + self.arrived_at.map_or(0, |_| 8) + self.message.encoded_len()
    }

    /// Like [`Self::encoded_len`], with the complete body.
    pub fn untruncated_len(&self) -> usize {
        self.encoded_len() - self.message.body().len() + self.body_bytes as usize
    }
}

/// The response to a [`BrowseQuery`].
#[derive(Debug, Clone, Default)]
pub struct Page {
    pub messages: Vec<BrowsedMessage>,
    /// The rest of the range, or `None` at its end. Excludes messages published after the first
    /// page, so that a reader finishes however fast the queue grows.
    pub next: Option<SeqRange>,
}

impl Page {
    /// A page exceeds this encoded size by at most one message.
    pub const TARGET_BYTES: usize = 1 << 20;
    const VERSION: u8 = 1;

    pub fn encode(&self) -> Vec<u8> {
        let length: usize = self.messages.iter().map(BrowsedMessage::encoded_len).sum();
        let mut out = Vec::with_capacity(18 + length);
        out.put_slice(&[Self::VERSION, self.next.is_some().into()]);
        if let Some(next) = self.next {
            out.put_u64_le(next.first);
            out.put_u64_le(next.last);
        }
        for entry in &self.messages {
            out.put_u64_le(entry.seq.0);
            out.put_u8(entry.state as u8);
            out.put_u8(
                u8::from(entry.delivered)
                    | (u8::from(entry.durable) << 1)
                    | (u8::from(entry.ttl.is_some()) << 2)
                    | (u8::from(entry.arrived_at.is_some()) << 3),
            );
            out.put_u32_le(entry.delivery_count);
            out.put_u64_le(entry.ttl.unwrap_or_default().0);
            out.put_u32_le(entry.body_bytes);
            out.extend(entry.arrived_at.into_iter().flat_map(u64::to_le_bytes));
            let length = u32::try_from(entry.message.encoded_len());
            out.put_u32_le(length.expect("messages are smaller than 4 GiB"));
            entry.message.encode_into(&mut out);
        }
        out
    }

    /// Decodes the output of [`Page::encode`] without copying the messages.
    pub fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        if bytes.try_get_u8()? != Self::VERSION {
            return Err(DecodeError("unsupported page version"));
        }
        let mut page = Self::default();
        if bytes.try_get_u8()? != 0 {
            page.next =
                Some(SeqRange { first: bytes.try_get_u64_le()?, last: bytes.try_get_u64_le()? });
        }
        while bytes.has_remaining() {
            let seq = Seq(bytes.try_get_u64_le()?);
            let state = MessageState::ALL.get(usize::from(bytes.try_get_u8()?)).copied();
            let (flags, delivery_count) = (bytes.try_get_u8()?, bytes.try_get_u32_le()?);
            let (ttl, body_bytes) = (Millis(bytes.try_get_u64_le()?), bytes.try_get_u32_le()?);
            let arrived_at = (flags & 8 != 0).then(|| bytes.try_get_u64_le()).transpose()?;
            let length = bytes.try_get_u32_le()? as usize;
            if length > bytes.len() {
                return Err(DecodeError("truncated message"));
            }
            page.messages.push(BrowsedMessage {
                seq,
                state: state.ok_or(DecodeError("unknown message state"))?,
                delivered: flags & 1 != 0,
                durable: flags & 2 != 0,
                delivery_count,
                ttl: (flags & 4 != 0).then_some(ttl),
                arrived_at,
                body_bytes,
                message: Message::decode(bytes.split_to(length))?,
            });
        }
        Ok(page)
    }

    /// Like [`Page::decode`], for a page of a backup. Also fails if a message has malformed
    /// properties.
    pub fn decode_checked(bytes: Bytes) -> Result<Self, String> {
        let page = Self::decode(bytes).map_err(|error| error.to_string())?;
        for entry in &page.messages {
            entry
                .message
                .check_properties()
                .map_err(|error| format!("message {}: {error}", entry.seq.0))?;
        }
        Ok(page)
    }
}

/// The reason a page could not be read. The same query may succeed later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum BrowseError {
    #[error("the queue has no leader")]
    NoLeader,
    /// The node has lost its leadership, majority or lease, or has not opened the queue yet.
    #[error("node '{0}' is not serving the queue")]
    NotServing(String),
    #[error("node '{0}', which stores the queue, is down or did not respond")]
    Unreachable(String),
    #[error("node '{node}' cannot read message {seq} from disk; check that node's log and disk")]
    Unreadable { node: String, seq: u64 },
    /// Occurs only if the request has a strict limit.
    #[error("the next message has {0} bytes, which exceeds the limit of the request")]
    TooLarge(u64),
}

impl From<BrowseError> for model::refusal::Refusal {
    fn from(error: BrowseError) -> Self {
        Self::unavailable(error.to_string())
    }
}

/// Returns the length to truncate `body` to, such that valid UTF-8 stays valid.
pub fn truncated_len(body: &[u8], max_bytes: usize) -> usize {
    match std::str::from_utf8(body) {
        Ok(text) => text.floor_char_boundary(max_bytes),
        Err(_) => body.len().min(max_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncation_respects_utf8_boundaries() {
        assert_eq!(truncated_len("aü".as_bytes(), 2), 1);
        assert_eq!(truncated_len("aü".as_bytes(), 3), 3);
        assert_eq!(truncated_len("aü".as_bytes(), 64), 3);
        assert_eq!(truncated_len(&[0xff, 0xfe, 0xfd], 2), 2);
        assert_eq!(truncated_len(b"", 64), 0);
    }

    /// Backup files contain these bytes, so changing them requires a new version.
    #[test]
    fn page_encoding_is_stable() {
        let golden: &[u8] = &[
            1, 0, 9, 0, 0, 0, 0, 0, 0, 0, 4, 6, 2, 0, 0, 0, 50, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0,
            13, 0, 0, 0, 4, 0, 2, 0, 0, 0, 1, b'x', 1, b'k', 0, 0, b'!',
        ];
        let page = Page::decode(golden.into()).unwrap();
        assert_eq!(page.encode(), golden);
        let [entry] = &page.messages[..] else { panic!("{page:?}") };
        assert_eq!((entry.seq, entry.state), (Seq(9), MessageState::Expired));
        assert_eq!((entry.delivered, entry.durable, entry.delivery_count), (false, true, 2));
        assert_eq!((entry.ttl, entry.message.body()), (Some(Millis(50)), &b"!"[..]));
        assert_eq!(2 + entry.encoded_len(), golden.len());
        for length in 3..golden.len() {
            assert!(Page::decode(golden[..length].into()).is_err(), "cut at {length}");
        }
    }
}
