//! Encoding of metadata proposals, used both on the wire and in the Raft log.
//!
//! ```text
//!  proposal = version u8 (1) · sender and first seq in the derived encoding · command*
//!  command  = length u32 · bytes     (length 0: placeholder for a cancelled command)
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use model::sequencing::NodeBoot;
use model::{DecodeError, codec};

const VERSION: u8 = 1;

/// A batch of commands from one sender, numbered consecutively from `first_seq`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    pub sender: NodeBoot,
    pub first_seq: u64,
    /// Encoded commands. A cancelled command is empty.
    pub commands: Vec<Bytes>,
}

impl Proposal {
    /// The only decoding error on which releases can disagree.
    pub(crate) const UNKNOWN_VERSION: DecodeError = DecodeError("unknown version");

    pub fn encode(&self) -> Bytes {
        let size: usize = self.commands.iter().map(|command| command.len() + 4).sum();
        let mut out = BytesMut::with_capacity(32 + size);
        codec::put(&mut out, &(VERSION, self.sender, self.first_seq));
        for command in &self.commands {
            codec::put_frame(&mut out, |out| out.put_slice(command));
        }
        out.freeze()
    }

    pub fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        if bytes.try_get_u8() != Ok(VERSION) {
            return Err(Self::UNKNOWN_VERSION);
        }
        let (sender, first_seq): (NodeBoot, u64) = codec::take(&mut bytes)?;
        let mut commands = Vec::new();
        while bytes.has_remaining() {
            commands.push(codec::take_frame(&mut bytes)?);
        }
        first_seq
            .checked_add(commands.len() as u64 + 1)
            .ok_or(DecodeError("sequence number overflow"))?;
        Ok(Self { sender, first_seq, commands })
    }
}

#[cfg(test)]
mod tests {
    use model::id::NodeId;

    use super::*;
    use crate::golden;

    #[test]
    fn proposal_matches_golden_and_rejects_invalid_input() {
        let proposal = Proposal {
            sender: NodeBoot { node: NodeId(7), boot: 3 },
            first_seq: 9,
            commands: vec![Bytes::from_static(b"one"), Bytes::new(), Bytes::from_static(b"three")],
        };
        let bytes = proposal.encode();
        golden::assert_values("metadata-proposals", &[proposal], Proposal::encode, |bytes| {
            Proposal::decode(bytes).unwrap()
        });
        // Truncation after the header or after a command yields a valid proposal.
        let boundaries = [4, 11, 15, bytes.len()];
        for length in 0..bytes.len() {
            let truncated = Proposal::decode(bytes.slice(..length));
            assert_eq!(truncated.is_ok(), boundaries.contains(&length), "{length}: {truncated:?}");
        }
        let mut newer = bytes.to_vec();
        newer[0] = 2;
        assert_eq!(Proposal::decode(newer.into()), Err(DecodeError("unknown version")));
    }
}
