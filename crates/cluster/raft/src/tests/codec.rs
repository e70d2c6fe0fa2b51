//! Round-trip and robustness tests for the wire format.

use std::collections::BTreeSet;

use bytes::Bytes;
use model::codec;
use model::id::NodeId;
use openraft::raft::StreamAppendError;
use proptest::prelude::*;

use crate::codec::{encode_meta, take_meta};
use crate::golden;
use crate::group::GroupId;
use crate::rpc::{Message, Request, is_election_request, message_group};
use crate::snapshot_transfer::{BodyFragment, Chunk};
use crate::supervisor::plan::LeaderProbeReply;
use crate::types::{
    AppendRequest, Entry, Membership, Payload, ProposalData, SnapshotMeta, StoredMembership,
    TransferRequest, VoteRequest, VoteResponse, log_id, vote,
};

fn entries() -> impl Strategy<Value = Vec<Entry>> {
    let normal = proptest::collection::vec(any::<u8>(), 0..300)
        .prop_map(|bytes| Payload::Normal(ProposalData::Opaque(Bytes::from(bytes))));
    let membership = proptest::collection::btree_set(any::<u64>(), 1..6).prop_map(|nodes| {
        let voters: BTreeSet<u64> = nodes.iter().copied().skip(nodes.len() / 2).collect();
        let nodes: Vec<(u64, ())> = nodes.into_iter().map(|node| (node, ())).collect();
        let nodes: std::collections::BTreeMap<u64, ()> = nodes.into_iter().collect();
        Payload::Membership(Membership::new(vec![voters.clone(), voters], nodes).unwrap())
    });
    let payload = prop_oneof![Just(Payload::Blank), normal, membership];
    let entry = (any::<u64>(), any::<u64>(), payload)
        .prop_map(|(term, index, payload)| Entry { log_id: log_id(term, index), payload });
    proptest::collection::vec(entry, 0..20)
}

proptest! {
    #[test]
    fn appends_round_trip(entries in entries(), session: u64, seq: u64, prev: Option<(u64, u64)>) {
        let request = AppendRequest {
            vote: vote(9, session, true),
            prev_log_id: prev.map(|(term, index)| log_id(term, index)),
            entries,
            leader_commit: prev.map(|(term, index)| log_id(index, term)),
        };
        let group = GroupId(seq);
        let message = Message::Append { group, session, seq, request: request.clone() };
        let Message::Append { group, session: s, seq: n, request: decoded } =
            Message::decode(message.encode()).unwrap() else { panic!("expected an append") };
        prop_assert_eq!((group, s, n), (GroupId(seq), session, seq));
        prop_assert_eq!(format!("{request:?}"), format!("{decoded:?}"));
        prop_assert_eq!(request.entries, decoded.entries);
    }

    #[test]
    fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let bytes = Bytes::from(bytes);
        drop(Message::decode(bytes.clone()));
        drop(Request::decode(bytes));
    }

    #[test]
    fn truncated_messages_are_rejected(entries in entries(), cut: prop::sample::Index) {
        let request = AppendRequest {
            vote: vote(1, 2, true), prev_log_id: None, entries, leader_commit: None,
        };
        let message = Message::Append { group: GroupId(1), session: 2, seq: 3, request };
        let bytes = message.encode();
        let cut = cut.index(bytes.len());
        prop_assert!(Message::decode(bytes.slice(..cut)).is_err());
    }
}

/// A joint configuration with a learner.
fn sample_membership() -> Membership {
    let nodes = std::collections::BTreeMap::from([1_u64, 2, 3].map(|node| (node, ())));
    Membership::new(vec![BTreeSet::from([1]), BTreeSet::from([1, 2])], nodes).unwrap()
}

#[test]
fn messages_match_golden() {
    let (group, session, seq) = (GroupId(1), 2, 3);
    let data = ProposalData::Opaque(Bytes::from_static(b"data"));
    let request = AppendRequest {
        vote: vote(4, 5, true),
        prev_log_id: Some(log_id(3, 6)),
        entries: vec![
            Entry { log_id: log_id(4, 7), payload: Payload::Blank },
            Entry { log_id: log_id(4, 8), payload: Payload::Normal(data) },
            Entry { log_id: log_id(4, 9), payload: Payload::Membership(sample_membership()) },
        ],
        leader_commit: Some(log_id(2, 5)),
    };
    let mut messages = vec![
        Message::Append { group, session, seq, request },
        Message::FollowerClosed { group, session },
        Message::LeaderClosed { group, session },
        Message::LeaderHibernated { group, session, term: 4 },
    ];
    let results = [
        Ok(None),
        Ok(Some(log_id(3, 4))),
        Err(StreamAppendError::Conflict(log_id(5, 6))),
        Err(StreamAppendError::HigherVote(vote(7, 8, false))),
    ];
    messages.extend(results.map(|result| Message::AppendResponse { group, session, seq, result }));
    golden::assert_covers! { messages;
        Message::Append { .. }, Message::AppendResponse { .. }, Message::FollowerClosed { .. },
        Message::LeaderClosed { .. }, Message::LeaderHibernated { .. },
    };
    golden::assert_values("raft-messages", &messages, Message::encode, |bytes| {
        assert_eq!(message_group(&bytes), Some(group));
        Message::decode(bytes).unwrap()
    });
}

#[test]
fn append_with_an_invalid_membership_is_rejected() {
    let voter_that_is_no_member = (vec![vec![1_u64]], Vec::<u64>::new());
    assert!(codec::decode::<Membership>(&codec::encode(&voter_that_is_no_member)).is_err());
    let too_large = Membership::from((0..2000).collect::<BTreeSet<u64>>());
    let payload = Payload::Membership(too_large);
    let entries = vec![Entry { log_id: log_id(1, 1), payload }];
    let request =
        AppendRequest { vote: vote(1, 2, true), prev_log_id: None, entries, leader_commit: None };
    let message = Message::Append { group: GroupId(1), session: 2, seq: 3, request };
    assert!(Message::decode(message.encode()).is_err());
}

#[test]
#[should_panic(expected = "no skipped variant")]
fn placeholder_is_never_encoded() {
    codec::encode(&ProposalData::Placeholder);
}

#[test]
fn requests_match_golden() {
    let vote_request = VoteRequest {
        vote: vote(1, 2, false),
        last_log_id: None,
        leadership_transfer_from: Some(vote(3, 4, true)),
    };
    let transfer = TransferRequest::new(vote(3, 4, true), 5, Some(log_id(6, 7)));
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(4, 9)),
        last_membership: StoredMembership::new(Some(log_id(3, 8)), sample_membership()),
    };
    assert_eq!(take_meta(&mut encode_meta(&meta)).unwrap(), meta);
    let chunks = [
        Chunk::State(Bytes::from_static(b"state")),
        Chunk::Bodies(vec![BodyFragment {
            key: 4,
            is_last: true,
            part: Bytes::from_static(b"body"),
        }]),
        Chunk::End(vote(4, 5, true), encode_meta(&meta)),
    ];
    golden::assert_covers! { chunks;
        Chunk::State(..), Chunk::Bodies(..), Chunk::End(..),
    };
    let mut requests = vec![
        Request::Vote { group: GroupId(1), request: vote_request.clone() },
        Request::PreVote { group: GroupId(2), request: vote_request },
        Request::Transfer { group: GroupId(3), request: transfer },
        Request::LeaderProbe {
            groups: vec![(GroupId(4), 1, None), (GroupId(5), 8, Some(log_id(6, 7)))],
        },
    ];
    for chunk in chunks {
        requests.push(Request::SnapshotChunk { group: GroupId(1), session: 2, seq: 3, chunk });
    }
    requests.push(Request::LeadersWanted { groups: vec![GroupId(6)] });
    requests.push(Request::Term { group: GroupId(6) });
    golden::assert_covers! { requests;
        Request::Vote { .. }, Request::PreVote { .. }, Request::Transfer { .. },
        Request::LeaderProbe { .. }, Request::SnapshotChunk { .. }, Request::LeadersWanted { .. },
        Request::Term { .. },
    };
    golden::assert_values("raft-requests", &requests, Request::encode, |bytes| {
        Request::decode(bytes).unwrap()
    });
    for request in requests {
        let is_other = matches!(request, Request::Transfer { .. } | Request::SnapshotChunk { .. });
        assert_eq!(is_election_request(&request.encode()), !is_other, "{request:?}");
    }
}

#[test]
fn responses_match_golden() {
    let response = VoteResponse::new(vote(1, 2, false), Some(log_id(3, 4)), true);
    golden::assert_values("raft-vote-responses", &[response], codec::encode, |bytes| {
        codec::decode(&bytes).unwrap()
    });
    let replies = [
        LeaderProbeReply::Unknown,
        LeaderProbeReply::Leader { term: 1 },
        LeaderProbeReply::Following { leader: NodeId(2), term: 3 },
        LeaderProbeReply::Leaderless { term: 6, last: Some(log_id(4, 5)), is_candidate: true },
    ];
    golden::assert_covers! { replies;
        LeaderProbeReply::Unknown, LeaderProbeReply::Leader { .. },
        LeaderProbeReply::Following { .. }, LeaderProbeReply::Leaderless { .. },
    };
    golden::assert_values("raft-probe-replies", &replies, codec::encode, |bytes| {
        codec::decode(&bytes).unwrap()
    });
    let lines =
        [("Ack", codec::encode(&Some(log_id(1, 2)))), ("End", codec::encode(&vote(3, 4, true)))];
    golden::assert_bytes("raft-snapshot-responses", &lines);
}
