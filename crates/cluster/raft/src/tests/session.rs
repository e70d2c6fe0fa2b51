//! When an append session announces the commit index, and what it sends when it ends.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use model::id::NodeId;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::api::{BoxedFuture, NotConnected, RequestError, Transport};
use crate::append_budget::read_within_budget;
use crate::group::{GroupAddress, GroupId};
use crate::links::Links;
use crate::rpc::Message;
use crate::session::{AppendSession, COMMIT_DELAY, FollowerResponse, HibernatingLeader, Route};
use crate::tests::support::node;
use crate::types::{AppendRequest, Entry, LogId, Payload, ProposalData, log_id, vote};

#[derive(Default)]
struct RecordingTransport(Mutex<Vec<Bytes>>);

impl Transport for RecordingTransport {
    fn send(&self, _: NodeId, payload: Bytes) -> Result<(), NotConnected> {
        self.0.lock().push(payload);
        Ok(())
    }

    fn request(
        &self,
        _: NodeId,
        _: Bytes,
        _: Duration,
    ) -> BoxedFuture<Result<Bytes, RequestError>> {
        Box::pin(std::future::pending())
    }
}

fn route(transport: &Arc<RecordingTransport>, delays_commits: bool) -> Route {
    let links = Arc::new(Links::default());
    links.on_up(node(2));
    Route {
        address: GroupAddress::new(GroupId(7)),
        to: node(2),
        transport: Arc::clone(transport) as _,
        links,
        sessions: Arc::default(),
        delays_commits,
    }
}

/// Sends one empty append per commit index, acknowledges the first `acked`, and returns the
/// messages that the leader sends on shutdown.
fn final_messages(
    commits: &[Option<LogId>],
    acked: usize,
    hibernating: Option<HibernatingLeader>,
) -> Vec<String> {
    final_messages_with_match(9, commits, acked, hibernating)
}

/// Like [`final_messages`], for a follower whose match index is `matched`.
fn final_messages_with_match(
    matched: u64,
    commits: &[Option<LogId>],
    acked: usize,
    hibernating: Option<HibernatingLeader>,
) -> Vec<String> {
    let transport = Arc::new(RecordingTransport::default());
    let route = route(&transport, false);
    let sessions = Arc::clone(&route.sessions);
    let (sender, mut requests) = mpsc::unbounded_channel();
    let input = futures_util::stream::poll_fn(move |context| requests.poll_recv(context));
    let mut session = AppendSession::new(route.clone(), input);
    for leader_commit in commits {
        let (vote, prev_log_id) = (vote(4, 1, true), Some(log_id(4, 9)));
        let request =
            AppendRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: *leader_commit };
        sender.send(request).expect("the session is open");
    }
    assert!(session.next().now_or_never().is_none(), "no response has arrived yet");
    let sent: Vec<Message> = transport.0.lock().iter().map(decode).collect();
    for message in sent.into_iter().take(acked) {
        let Message::Append { session: session_id, seq, .. } = message else { panic!() };
        sessions
            .on_response(session_id, FollowerResponse::Appended(seq, Ok(Some(log_id(4, matched)))));
        assert!(matches!(session.next().now_or_never(), Some(Some(Ok(Ok(_))))));
    }
    // openraft may replace a session at any time; acknowledgements must carry over.
    drop(session);
    transport.0.lock().clear();
    let mut session = AppendSession::new(route, futures_util::stream::pending());
    assert!(session.next().now_or_never().is_none());
    sessions.set_hibernating(hibernating);
    drop(session);
    take_messages(&transport)
}

fn take_messages(transport: &RecordingTransport) -> Vec<String> {
    let describe = |message: Message| match message {
        Message::Append { seq, request, .. } => {
            let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
            let (prev, commit) = (index(request.prev_log_id), index(request.leader_commit));
            format!("{seq}: after {prev}, {commit} is committed")
        }
        Message::LeaderHibernated { term, .. } => format!("hibernated in term {term}"),
        Message::LeaderClosed { .. } => "closed".into(),
        other => format!("{other:?}"),
    };
    transport.0.lock().drain(..).map(|bytes| describe(decode(&bytes))).collect()
}

fn decode(bytes: &Bytes) -> Message {
    Message::decode(bytes.clone()).expect("the message is well-formed")
}

#[tokio::test]
async fn hibernating_leader_sends_commit_index_unless_acknowledged() {
    let (before, last) = (Some(log_id(4, 8)), Some(log_id(4, 9)));
    let hibernating = || Some(HibernatingLeader { vote: vote(4, 1, true), last });
    let with_commit = ["0: after 9, 9 is committed", "hibernated in term 4"];
    assert_eq!(final_messages(&[before], 1, hibernating()), with_commit);
    assert_eq!(
        final_messages(&[before, last], 1, hibernating()),
        with_commit,
        "the last append is unacknowledged"
    );
    assert_eq!(final_messages(&[], 0, hibernating()), with_commit);
    assert_eq!(final_messages(&[before, last], 2, hibernating()), ["hibernated in term 4"]);
    assert_eq!(final_messages(&[last, before], 2, hibernating()), ["hibernated in term 4"]);
    let early = final_messages_with_match(8, &[last], 1, hibernating());
    assert_eq!(
        early, with_commit,
        "the follower lacked the last entry when it received the commit index"
    );
    assert_eq!(final_messages(&[before], 1, None), ["closed"], "the leader is not hibernating");
}

/// An append after entry `prev`, with an entry of `bytes` if given.
fn append(prev: u64, commit: u64, bytes: Option<usize>) -> AppendRequest {
    let entry = |bytes| Entry {
        log_id: log_id(4, prev + 1),
        payload: Payload::Normal(ProposalData::Opaque(vec![0; bytes].into())),
    };
    AppendRequest {
        vote: vote(4, 1, true),
        prev_log_id: Some(log_id(4, prev)),
        entries: bytes.map(entry).into_iter().collect(),
        leader_commit: Some(log_id(4, commit)),
    }
}

#[tokio::test]
async fn unwritten_appends_hold_up_only_appends_of_similar_size() {
    let transport = Arc::new(RecordingTransport::default());
    let route = route(&transport, false);
    let session = |bytes: usize| {
        let read = async move { Ok::<_, ()>(append(1, 1, Some(bytes))) };
        let request = read_within_budget(bytes as u64, read).map(Result::unwrap);
        AppendSession::new(route.clone(), Box::pin(request.into_stream()))
    };
    let mut sessions = [16 << 20, 16 << 20, 16 << 20, 1 << 20, 10].map(session);
    let mut write = || {
        for session in &mut sessions {
            assert!(session.next().now_or_never().is_none());
        }
        transport.0.lock().drain(..).map(|message| message.len() >> 20).collect::<Vec<_>>()
    };
    assert_eq!(write(), [16, 16, 1, 0]);
    assert_eq!(write(), [16]);
}

#[tokio::test(start_paused = true)]
async fn commit_index_waits_for_the_next_entry() {
    let transport = Arc::new(RecordingTransport::default());
    let (sender, mut requests) = mpsc::unbounded_channel();
    let input = futures_util::stream::poll_fn(move |context| requests.poll_recv(context));
    let mut session = AppendSession::new(route(&transport, true), input);
    let mut send = |request: Option<AppendRequest>| {
        if let Some(request) = request {
            sender.send(request).expect("the session is open");
        }
        assert!(session.next().now_or_never().is_none());
        take_messages(&transport)
    };
    assert_eq!(send(Some(append(1, 1, None))), ["0: after 1, 1 is committed"], "a probe");
    assert_eq!(send(Some(append(1, 1, Some(10)))).len(), 1);
    assert!(send(Some(append(2, 2, None))).is_empty());
    assert_eq!(send(Some(append(2, 2, Some(10)))), ["2: after 2, 2 is committed"]);
    tokio::time::sleep(COMMIT_DELAY).await;
    assert!(send(None).is_empty(), "the entry has replaced the empty append");

    assert!(send(Some(append(3, 3, None))).is_empty());
    tokio::time::sleep(COMMIT_DELAY).await;
    assert_eq!(send(None), ["3: after 3, 3 is committed"]);

    assert_eq!(send(Some(append(3, 3, Some(1 << 20)))).len(), 1);
    assert_eq!(send(Some(append(4, 4, None))), ["5: after 4, 4 is committed"], "a large entry");

    assert_eq!(send(Some(append(4, 4, Some(10)))).len(), 1);
    assert!(send(Some(append(5, 5, None))).is_empty());
    drop(session);
    assert_eq!(take_messages(&transport), ["7: after 5, 5 is committed", "closed"]);
}
