//! The parts of commands and responses that only streams use. A name is a length-prefixed string.
//!
//! ```text
//!  progress       = delivered u64 · acknowledged u64 · (name · offset u64)*
//!  offset command = 0 (list) | 1 (set) · name · offset u64 | 2 (delete) · name
//!  offset reply   = 0 (listed) · (name · offset u64 · lag u64)* | 1 (changed) | 2 (not found) | 3 (limit)
//! ```

use admin_api::stream::{OffsetCommand, OffsetReply, TrackedOffset};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use model::DecodeError;

use crate::rpc::command::{put_bytes, take_string};

/// The activity of one node's consumers since its previous report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StreamProgress {
    pub delivered: u64,
    pub acknowledged: u64,
    /// The offsets at which tracked consumers would resume, by name.
    pub offsets: Vec<(String, u64)>,
}

impl StreamProgress {
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.delivered);
        out.put_u64_le(self.acknowledged);
        for (name, offset) in &self.offsets {
            put_offset(out, name, *offset);
        }
    }

    pub(crate) fn decode(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let (delivered, acknowledged) = (bytes.try_get_u64_le()?, bytes.try_get_u64_le()?);
        let mut offsets = Vec::new();
        while bytes.has_remaining() {
            offsets.push((take_string(bytes)?, bytes.try_get_u64_le()?));
        }
        Ok(Self { delivered, acknowledged, offsets })
    }
}

fn put_offset(out: &mut BytesMut, name: &str, offset: u64) {
    put_bytes(out, name.as_bytes());
    out.put_u64_le(offset);
}

pub(crate) fn put_offset_command(out: &mut BytesMut, command: &OffsetCommand) {
    match command {
        OffsetCommand::List => out.put_u8(0),
        OffsetCommand::Set { name, offset } => {
            out.put_u8(1);
            put_offset(out, name, *offset);
        }
        OffsetCommand::Delete { name } => {
            out.put_u8(2);
            put_bytes(out, name.as_bytes());
        }
        OffsetCommand::NextOffset => out.put_u8(3),
        OffsetCommand::SkipTo { next_offset } => {
            out.put_u8(4);
            out.put_u64_le(*next_offset);
        }
    }
}

pub(crate) fn take_offset_command(bytes: &mut Bytes) -> Result<OffsetCommand, DecodeError> {
    match bytes.try_get_u8()? {
        0 => Ok(OffsetCommand::List),
        1 => Ok(OffsetCommand::Set { name: take_string(bytes)?, offset: bytes.try_get_u64_le()? }),
        2 => Ok(OffsetCommand::Delete { name: take_string(bytes)? }),
        3 => Ok(OffsetCommand::NextOffset),
        4 => Ok(OffsetCommand::SkipTo { next_offset: bytes.try_get_u64_le()? }),
        _ => Err(DecodeError("unknown offset command")),
    }
}

pub(crate) fn put_offset_reply(out: &mut BytesMut, reply: &OffsetReply) {
    match reply {
        OffsetReply::Listed(offsets) => {
            out.put_u8(0);
            for TrackedOffset { name, offset, lag } in offsets {
                put_offset(out, name, *offset);
                out.put_u64_le(*lag);
            }
        }
        OffsetReply::Changed => out.put_u8(1),
        OffsetReply::NotFound => out.put_u8(2),
        OffsetReply::LimitReached => out.put_u8(3),
        OffsetReply::NextOffset(offset) => {
            out.put_u8(4);
            out.put_u64_le(*offset);
        }
    }
}

pub(crate) fn take_offset_reply(bytes: &mut Bytes) -> Result<OffsetReply, DecodeError> {
    match bytes.try_get_u8()? {
        0 => {
            let mut offsets = Vec::new();
            while bytes.has_remaining() {
                let (name, offset) = (take_string(bytes)?, bytes.try_get_u64_le()?);
                offsets.push(TrackedOffset { name, offset, lag: bytes.try_get_u64_le()? });
            }
            Ok(OffsetReply::Listed(offsets))
        }
        1 => Ok(OffsetReply::Changed),
        2 => Ok(OffsetReply::NotFound),
        3 => Ok(OffsetReply::LimitReached),
        4 => Ok(OffsetReply::NextOffset(bytes.try_get_u64_le()?)),
        _ => Err(DecodeError("unknown offset reply")),
    }
}
