//! The follower side of append sessions. One task per session feeds the requests to openraft in
//! order and sends the responses.
//!
//! openraft answers an append only once all earlier ones are synced. A heartbeat that asks for
//! nothing new is therefore answered here, so that a hanging disk does not depose the leader.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use model::id::NodeId;
use parking_lot::Mutex;
use runtime::task::group::TaskGroup;
use tokio::sync::mpsc;

use crate::api::Transport;
use crate::group::GroupId;
use crate::rpc::Message;
use crate::state_machine_adapter::StateMachineAdapter;
use crate::types::{AppendRequest, AppendResult, LogId, Types, Vote};

pub(crate) type Raft = openraft::Raft<Types, StateMachineAdapter>;
/// Requests are boxed because a channel allocates space for 32 at a time.
type RequestReceiver = mpsc::UnboundedReceiver<Box<AppendRequest>>;

/// The last leader that this replica has answered, and the last entry that it has reported as synced.
type Acknowledged = Mutex<Option<(Vote, Option<LogId>)>>;

/// The incoming append sessions of a group. Unrelated to a shard's inbox.
#[derive(Default)]
pub(crate) struct Inbox {
    sessions: Mutex<BTreeMap<(NodeId, u64), IncomingSession>>,
    /// Sessions opened while the group was not awake.
    pending: Mutex<Vec<(RequestReceiver, SessionOrigin)>>,
    /// Each session task holds a clone, even while it drains a closed session.
    serving: Arc<()>,
    acknowledged: Arc<Acknowledged>,
    /// The tasks of the sessions, and those of openraft in a queue's group.
    pub(crate) tasks: TaskGroup,
}

#[derive(Debug)]
struct IncomingSession {
    next_seq: u64,
    sender: mpsc::UnboundedSender<Box<AppendRequest>>,
}

/// Identifies a session and the node to respond to.
#[derive(Clone)]
pub(crate) struct SessionOrigin {
    pub(crate) group: GroupId,
    pub(crate) from: NodeId,
    pub(crate) session: u64,
    /// Whether the first append has been answered without openraft; see [`Inbox::is_heartbeat`].
    pub(crate) is_answered: bool,
    pub(crate) transport: Arc<dyn Transport>,
}

impl SessionOrigin {
    /// Returns `false` if the leader is disconnected.
    pub(crate) fn respond(&self, seq: u64, result: AppendResult) -> bool {
        let message =
            Message::AppendResponse { group: self.group, session: self.session, seq, result };
        self.transport.send(self.from, message.encode()).is_ok()
    }

    /// Notifies the leader that the session accepts no more appends.
    pub(crate) fn end(&self) {
        let message = Message::FollowerClosed { group: self.group, session: self.session };
        // A disconnected leader has already ended the session.
        drop(self.transport.send(self.from, message.encode()));
    }
}

impl Inbox {
    /// Queues an append. Sequence numbers start at 0 and have no gaps; any other number ends the
    /// session. If `raft` is `None`, a new session is buffered until the group wakes.
    pub(crate) fn on_append(
        &self,
        raft: Option<&Raft>,
        origin: &SessionOrigin,
        seq: u64,
        request: AppendRequest,
    ) {
        let key = (origin.from, origin.session);
        let mut sessions = self.sessions.lock();
        if seq == 0 {
            let (sender, requests) = mpsc::unbounded_channel();
            sessions.insert(key, IncomingSession { next_seq: 0, sender });
            match raft {
                Some(raft) => self.serve(raft, requests, origin.clone()),
                None => self.pending.lock().push((requests, origin.clone())),
            }
        }
        let accepted = sessions.get_mut(&key).is_some_and(|session| {
            let in_order = session.next_seq == seq;
            session.next_seq += 1;
            in_order && session.sender.send(Box::new(request)).is_ok()
        });
        if !accepted {
            sessions.remove(&key);
            origin.end();
        }
    }

    /// Whether `request` only refers to entries that this replica has already acknowledged to the
    /// leader that it still follows. `vote` is its latest vote, synced or not.
    pub(crate) fn is_heartbeat(&self, request: &AppendRequest, vote: Option<Vote>) -> bool {
        request.entries.is_empty()
            && vote == Some(request.vote)
            && self.acknowledged.lock().is_some_and(|(leader, synced)| {
                leader == request.vote && request.prev_log_id <= synced
            })
    }

    /// Returns whether any session is waiting for the group to wake.
    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.lock().is_empty()
    }

    /// Starts the tasks of sessions that were waiting for the group to wake.
    pub(crate) fn serve_pending(&self, raft: &Raft) {
        for (requests, origin) in self.pending.lock().drain(..) {
            self.serve(raft, requests, origin);
        }
    }

    fn serve(&self, raft: &Raft, requests: RequestReceiver, origin: SessionOrigin) {
        let serving = Arc::clone(&self.serving);
        let (raft, acknowledged) = (raft.clone(), Arc::clone(&self.acknowledged));
        self.tasks.spawn(async move {
            serve(raft, requests, origin, &acknowledged).await;
            drop(serving);
        });
    }

    /// Returns whether no session is open and all received appends are processed.
    pub(crate) fn is_empty(&self) -> bool {
        let is_serving = Arc::strong_count(&self.serving) > 1;
        self.sessions.lock().is_empty() && !self.has_pending() && !is_serving
    }

    /// Removes a session that the leader closed.
    pub(crate) fn on_closed(&self, from: NodeId, session: u64) {
        self.sessions.lock().remove(&(from, session));
    }

    /// Discards all sessions, for a forced shrink.
    pub(crate) fn clear(&self) {
        self.sessions.lock().clear();
        self.pending.lock().clear();
    }

    /// Removes all sessions of a disconnected node.
    pub(crate) fn on_down(&self, from: NodeId) {
        self.sessions.lock().retain(|(node, _), _| *node != from);
    }
}

async fn serve(
    raft: Raft,
    mut requests: RequestReceiver,
    origin: SessionOrigin,
    acknowledged: &Acknowledged,
) {
    let Some(first) = requests.recv().await else { return origin.end() };
    let vote = first.vote;
    let rest = stream::poll_fn(move |context| requests.poll_recv(context));
    let requests = stream::iter([first]).chain(rest).map(|request| *request);
    let mut results = pin!(raft.stream_append(requests));
    let mut seq = 0;
    while let Some(Ok(result)) = results.next().await {
        if let Ok(synced) = result {
            let mut acknowledged = acknowledged.lock();
            let earlier = acknowledged.filter(|(leader, _)| *leader == vote).and_then(|it| it.1);
            *acknowledged = Some((vote, synced.max(earlier)));
        }
        let is_rejected = result.is_err();
        if seq == 0 && origin.is_answered {
            if is_rejected {
                break;
            }
        } else if !origin.respond(seq, result.map_err(Into::into)) || is_rejected {
            return;
        }
        seq += 1;
    }
    // Either the group has stopped, or the leader closed the session and ignores this message.
    origin.end();
}
