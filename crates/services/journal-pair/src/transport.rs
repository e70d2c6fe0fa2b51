//! Framing and transport of messages between the two nodes of a pair.
//!
//! ```text
//!  [journal u128][session u64][replication message; empty to end the session]
//! ```
//!
//! A session is one attempt by a node to be the other node's backup, starting with its
//! registration. It ends when the link drops or either side closes it. Messages are never resent in
//! a later session.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use journal_activation::file::JournalUid;
use journal_activation::replication::message::{ActiveMessage, BackupMessage};
use journal_activation::replication::wire;
use model::id::NodeId;

/// The cluster connectivity that a journal driver needs.
pub trait PairTransport: fmt::Debug + Send + Sync + 'static {
    /// Sends a frame after the earlier ones of its journal. Returns `false` if the node is
    /// disconnected or the frame is too large.
    fn send(&self, to: NodeId, frame: Bytes) -> bool;

    /// Drops the frames of `journal` that still wait for a congested link.
    fn discard(&self, journal: JournalUid);

    /// Whether a node is connected.
    fn is_up(&self, node: NodeId) -> bool;
}

/// Identifies a replication session on both nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PairSession {
    pub journal: JournalUid,
    pub peer: NodeId,
    /// Chosen at random by the registering backup.
    pub id: u64,
}

const HEADER_LEN: usize = 24;

impl PairSession {
    pub(crate) fn encode_to_backup(self, message: &ActiveMessage) -> Bytes {
        let payload_len = match message {
            ActiveMessage::Request(_, request) => request.size(),
            _ => 0,
        };
        let mut out = self.encode_header(payload_len + 48);
        wire::encode_active_message(message, &mut out);
        out.freeze()
    }

    pub(crate) fn encode_to_active(self, message: &BackupMessage) -> Bytes {
        let mut out = self.encode_header(32);
        wire::encode_backup_message(message, &mut out);
        out.freeze()
    }

    /// Encodes the frame that ends the session.
    pub(crate) fn encode_end(self) -> Bytes {
        self.encode_header(0).freeze()
    }

    pub(crate) fn encode_header(self, body_capacity: usize) -> BytesMut {
        let mut out = BytesMut::with_capacity(HEADER_LEN + body_capacity);
        out.put_u128_le(self.journal.0);
        out.put_u64_le(self.id);
        out
    }

    /// Splits a frame into its session and message. Returns `None` if the header is truncated.
    pub fn decode(from: NodeId, mut frame: Bytes) -> Option<(Self, Bytes)> {
        let journal = JournalUid(frame.try_get_u128_le().ok()?);
        let id = frame.try_get_u64_le().ok()?;
        Some((Self { journal, peer: from, id }, frame))
    }
}

/// The kind of a message outside a replication session. The numbers continue those of [`wire`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Offers a damaged copy for a merge. The payload is its state file.
    Offer = 32,
    /// Starts a merge. The payload is the state file that the source must have, or empty for any.
    Start = 33,
    /// Requests a page.
    Next = 34,
    /// The payload holds puts. An empty page accepts [`Kind::Start`].
    Page = 35,
    /// All pages have been sent.
    Done = 36,
    /// Asks the active node to read all its messages.
    Verify = 37,
    /// The active node has read all its messages.
    Verified = 38,
}

impl Kind {
    pub(crate) fn encode(self, session: PairSession, payload: &[u8]) -> Bytes {
        let mut frame = session.encode_header(2 + payload.len());
        frame.put_slice(&[wire::VERSION, self as u8]);
        frame.put_slice(payload);
        frame.freeze()
    }

    /// Returns `None` if `message` has none of these kinds.
    pub(crate) fn decode(mut message: Bytes) -> Option<(Self, Bytes)> {
        let header = [message.try_get_u8().ok()?, message.try_get_u8().ok()?];
        let kinds = [
            Self::Offer,
            Self::Start,
            Self::Next,
            Self::Page,
            Self::Done,
            Self::Verify,
            Self::Verified,
        ];
        let kind = kinds.into_iter().find(|kind| header == [wire::VERSION, *kind as u8])?;
        Some((kind, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn frames_match_golden() {
        let session = PairSession { journal: JournalUid(7), peer: NodeId(2), id: 9 };
        let lines = [
            ("Message", session.encode_to_active(&BackupMessage::InSync)),
            ("End", session.encode_end()),
        ];
        golden::assert_bytes("pair-frames", &lines);
        let (decoded, message) =
            PairSession::decode(NodeId(2), session.encode_to_active(&BackupMessage::InSync))
                .unwrap();
        assert_eq!(decoded, session);
        assert_eq!(wire::decode_backup_message(message), Ok(BackupMessage::InSync));
        let (_, message) = PairSession::decode(NodeId(2), session.encode_end()).unwrap();
        assert!(message.is_empty());
        assert!(PairSession::decode(NodeId(2), Bytes::from_static(b"short")).is_none());
    }
}
