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
