//! Wire format for fetching bodies from another replica when the local copy is unreadable. Sequence
//! numbers are the same on all replicas, unlike journal positions.
//!
//! ```text
//!  request  = 1 · queue u64 · (seq u64)*
//!  response = 2 · queue u64 · (seq u64 · status u8 · [length u32 · message])*
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use model::DecodeError;
use model::id::{QueueId, Seq};
use model::message::Message;
use queue_shard::rpc::command::{put_len, take_bytes};

/// Size limit for the messages in a response. The first message may exceed it.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

const REQUEST: u8 = 1;
const RESPONSE: u8 = 2;
const MISSING: u8 = 0;
const BODY: u8 = 1;
const RETRY: u8 = 2;

/// The result of fetching one message.
#[derive(Debug, Clone)]
pub enum FetchedBody {
    Body(Message),
    /// The replica has no readable copy either.
    Missing,
    /// The message did not fit in the response, the replica is behind, or its read may succeed
    /// later.
    Retry,
}

/// A body fetch message between two replicas.
#[derive(Debug, Clone)]
pub enum BodyFetch {
    Request(QueueId, Vec<Seq>),
    Response(QueueId, Vec<(Seq, FetchedBody)>),
}

impl BodyFetch {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Request(queue, seqs) => {
                out.put_u8(REQUEST);
                out.put_u64_le(queue.0);
                for seq in seqs {
                    out.put_u64_le(seq.0);
                }
            }
            Self::Response(queue, bodies) => {
                out.put_u8(RESPONSE);
                out.put_u64_le(queue.0);
                for (seq, fetched) in bodies {
                    out.put_u64_le(seq.0);
                    match fetched {
                        FetchedBody::Missing => out.put_u8(MISSING),
                        FetchedBody::Retry => out.put_u8(RETRY),
                        FetchedBody::Body(message) => {
                            out.put_u8(BODY);
                            put_len(&mut out, message.encoded_len());
                            message.encode_into(&mut out);
                        }
                    }
                }
            }
        }
        out.freeze()
    }

    pub fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let kind = bytes.try_get_u8()?;
        let queue = QueueId(bytes.try_get_u64_le()?);
        match kind {
            REQUEST => {
                let mut seqs = Vec::new();
                while bytes.has_remaining() {
                    seqs.push(Seq(bytes.try_get_u64_le()?));
                }
                Ok(Self::Request(queue, seqs))
            }
            RESPONSE => {
                let mut bodies = Vec::new();
                while bytes.has_remaining() {
                    let seq = Seq(bytes.try_get_u64_le()?);
                    let fetched = match bytes.try_get_u8()? {
                        MISSING => FetchedBody::Missing,
                        RETRY => FetchedBody::Retry,
                        BODY => FetchedBody::Body(Message::decode(take_bytes(&mut bytes)?)?),
                        _ => return Err(DecodeError("unknown body status")),
                    };
                    bodies.push((seq, fetched));
                }
                Ok(Self::Response(queue, bodies))
            }
            _ => Err(DecodeError("unknown kind")),
        }
    }
}

/// Builds a response within the size limit, marking the excess for a retry. An absent body is
/// reported as missing only if the replica `is_caught_up`; otherwise it may still arrive.
pub(crate) fn build_response(
    bodies: Vec<(Seq, Option<Message>)>,
    is_caught_up: bool,
) -> Vec<(Seq, FetchedBody)> {
    let mut bytes = 0;
    let convert = |(seq, message): (Seq, Option<Message>)| {
        let Some(message) = message else {
            return (seq, if is_caught_up { FetchedBody::Missing } else { FetchedBody::Retry });
        };
        let first = bytes == 0;
        bytes += message.encoded_len();
        let fits = first || bytes <= MAX_RESPONSE_BYTES;
        (seq, if fits { FetchedBody::Body(message) } else { FetchedBody::Retry })
    };
    bodies.into_iter().map(convert).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    fn message(body: &[u8]) -> Message {
        Message::from_parts("exchange", "key", &[0, 0], body)
    }

    fn samples() -> Vec<BodyFetch> {
        let bodies = vec![
            (Seq(1), FetchedBody::Body(golden::sample_message())),
            (Seq(2), FetchedBody::Missing),
            (Seq(u64::MAX), FetchedBody::Retry),
        ];
        golden::assert_covers! { bodies;
            (_, FetchedBody::Body(_)), (_, FetchedBody::Missing), (_, FetchedBody::Retry),
        };
        vec![
            BodyFetch::Request(QueueId(9), vec![Seq(1), Seq(5)]),
            BodyFetch::Response(QueueId(9), bodies),
        ]
    }

    #[test]
    fn messages_match_golden() {
        let samples = samples();
        golden::assert_covers! { samples;
            BodyFetch::Request(..), BodyFetch::Response(..),
        };
        golden::assert_values("body-fetch", &samples, BodyFetch::encode, |bytes| {
            BodyFetch::decode(bytes).unwrap()
        });
    }

    #[test]
    fn round_trips_and_detects_truncation() {
        for fetch in samples() {
            let bytes = fetch.encode();
            for length in 0..bytes.len() {
                // Truncation at an element boundary yields a valid prefix.
                if let Ok(shorter) = BodyFetch::decode(bytes.slice(..length)) {
                    assert_eq!(shorter.encode(), bytes.slice(..length));
                }
            }
            let decoded = BodyFetch::decode(bytes.clone()).expect("valid encoding");
            assert_eq!(decoded.encode(), bytes);
        }
        assert!(BodyFetch::decode(Bytes::from_static(&[3; 9])).is_err());
    }

    #[test]
    fn response_is_bounded_but_has_at_least_one_body() {
        let large = message(&vec![0; MAX_RESPONSE_BYTES]);
        let bodies = vec![
            (Seq(1), Some(large.clone())),
            (Seq(2), None),
            (Seq(3), Some(large)),
            (Seq(4), Some(message(b"small"))),
        ];
        let lagging = build_response(bodies.clone(), false);
        assert!(matches!(lagging[1].1, FetchedBody::Retry));
        let response = build_response(bodies, true);
        let [(_, first), (_, second), (_, third), (_, fourth)] = &response[..] else {
            panic!("expected one result per message");
        };
        assert!(matches!(first, FetchedBody::Body(_)) && matches!(second, FetchedBody::Missing));
        assert!(matches!(third, FetchedBody::Retry) && matches!(fourth, FetchedBody::Retry));
    }
}
