//! Messages for fetching bodies from another replica when the local copy is unreadable. Sequence
//! numbers are the same on all replicas, unlike journal positions.

use model::id::{QueueId, Seq};
use model::message::Message;
use serde::{Deserialize, Serialize};

/// Size limit for the messages in a response. The first message may exceed it.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// The result of fetching one message.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum FetchedBody {
    Body(Message),
    /// The replica has no readable copy either.
    Missing,
    /// The message did not fit in the response, the replica is behind, or its read may succeed
    /// later.
    Retry,
}

/// A body fetch message between two replicas.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum BodyFetch {
    Request(QueueId, Vec<Seq>),
    Response(QueueId, Vec<(Seq, FetchedBody)>),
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
    use model::codec;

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
        golden::assert_values("body-fetch", &samples, codec::encode, |bytes| {
            codec::decode_shared(bytes).unwrap()
        });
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
