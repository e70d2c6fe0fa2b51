//! The leader side of an append session: a pipelined stream of appends to one follower.
//!
//! ```text
//!  Connecting ──connected──▶ Open ──Conflict or HigherVote──▶ Finished
//!                             │ connection lost, or the follower closed the session
//!                             ▼
//!                           Broken ──(re)connected──▶ yields an error, then Finished
//! ```
//!
//! While the follower is down, the session waits and takes no requests from openraft. Failing
//! immediately would make openraft open new sessions in a busy loop.
//!
//! openraft announces every new commit index with an empty append, which doubles the messages per
//! entry. The session withholds that append for a while, because the next entry carries the same
//! information.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use model::id::NodeId;
use openraft::async_runtime::Select2;
use openraft::errors::{NetworkError, RPCError};
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use runtime::memory::LinkBudget;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Sleep};

use crate::api::{BoxedFuture, Transport};
use crate::append_budget::SessionBudget;
use crate::group::GroupAddress;
use crate::group_log::storage::strip_placeholder;
use crate::links::{Link, Links};
use crate::rpc::Message;
use crate::types::{AppendRequest, AppendResult, Entry, LogId, Payload, Types, Vote};

/// Limits on unacknowledged appends per follower. The window only needs to cover one journal sync
/// plus a round trip.
const MAX_IN_FLIGHT: usize = 32;
const MAX_IN_FLIGHT_BYTES: usize = 4 << 20;
/// How long a new commit index waits for an entry to carry it.
pub(crate) const COMMIT_DELAY: Duration = Duration::from_millis(250);
/// The commit of a larger append is announced at once, because the follower keeps entries in memory
/// until it has applied them.
const MAX_DELAYED_BYTES: usize = 64 << 10;

/// A follower's message to an append session.
#[derive(Debug)]
pub(crate) enum FollowerResponse {
    /// The sequence number and result of an append.
    Appended(u64, AppendResult),
    /// The follower accepts no more appends in this session.
    Closed,
}

/// The outgoing sessions of one group, used to route responses.
#[derive(Debug, Default)]
pub(crate) struct AppendSessions {
    open: Mutex<BTreeMap<u64, mpsc::UnboundedSender<FollowerResponse>>>,
    interrupts: watch::Sender<u64>,
    /// Set when the leader enters hibernation.
    hibernating: Mutex<Option<HibernatingLeader>>,
    /// The connection generation and commit index that each follower has acknowledged. Valid only
    /// for that connection, because the follower may restart before the next.
    acked_commits: Mutex<BTreeMap<NodeId, (u64, Option<LogId>)>>,
    /// Each outgoing snapshot transfer holds a clone.
    snapshot_transfers: Arc<()>,
}

/// The vote and last entry of a leader entering hibernation. All its entries are committed.
#[derive(Debug, Clone)]
pub(crate) struct HibernatingLeader {
    pub(crate) vote: Vote,
    pub(crate) last: Option<LogId>,
}

impl AppendSessions {
    /// Ends the sessions that are currently waiting for a connection. openraft does not purge
    /// entries that a session has yet to send; afterwards it can, and sends a snapshot instead.
    pub(crate) fn interrupt_disconnected(&self) {
        self.interrupts.send_modify(|interrupts| *interrupts += 1);
    }

    /// Prepares for hibernation. If `leader` is set, each session announces the hibernation when it
    /// is dropped, preceded by the commit index if the follower has not acknowledged that yet.
    pub(crate) fn set_hibernating(&self, leader: Option<HibernatingLeader>) {
        *self.hibernating.lock() = leader;
    }

    fn record_acked_commit(&self, node: NodeId, link: u64, commit: Option<LogId>) {
        let mut acked = self.acked_commits.lock();
        let acked = acked.entry(node).or_default();
        *acked = (link, if acked.0 == link { acked.1.max(commit) } else { commit });
    }

    /// The commit index that `node` acknowledged on connection `link`.
    fn acked_commit(&self, node: NodeId, link: u64) -> Option<LogId> {
        self.acked_commits.lock().get(&node).filter(|acked| acked.0 == link)?.1
    }

    /// A snapshot counts as being sent until the result is dropped.
    pub(crate) fn track_snapshot_send(&self) -> Arc<()> {
        Arc::clone(&self.snapshot_transfers)
    }

    pub(crate) fn is_sending_snapshot(&self) -> bool {
        Arc::strong_count(&self.snapshot_transfers) > 1
    }

    /// Ends all sessions as if their followers had closed them. openraft then opens new ones.
    pub(crate) fn close_all(&self) {
        for sender in self.open.lock().values() {
            drop(sender.send(FollowerResponse::Closed));
        }
    }

    pub(crate) fn on_response(&self, session: u64, response: FollowerResponse) {
        if let Some(sender) = self.open.lock().get(&session) {
            // The session may have just been dropped.
            drop(sender.send(response));
        }
    }
}

static NEXT_SESSION_ID: AtomicU64 = AtomicU64::new(1);

/// The destination of a session.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) address: GroupAddress,
    pub(crate) to: NodeId,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) links: Arc<Links>,
    pub(crate) sessions: Arc<AppendSessions>,
    /// Whether the follower may learn of commits up to [`COMMIT_DELAY`] late.
    pub(crate) delays_commits: bool,
}

/// An unacknowledged append.
struct InFlightAppend {
    bytes: usize,
    /// The commit index sent with the append.
    commit: Option<LogId>,
}

enum State {
    /// Waiting for a connection or an interrupt.
    Connecting(BoxedFuture<Option<Link>>),
    /// Sending. The future completes when the connection is lost.
    Open(BoxedFuture<()>),
    /// Waiting for a usable connection or an interrupt before reporting the failure.
    Broken(BoxedFuture<Option<Link>>),
    Finished,
}

/// Sends the requests from `input` and yields their responses in order.
pub(crate) struct AppendSession<S> {
    route: Route,
    id: u64,
    /// `None` once it has ended or the session is broken.
    input: Option<S>,
    responses: mpsc::UnboundedReceiver<FollowerResponse>,
    state: State,
    in_flight: VecDeque<InFlightAppend>,
    in_flight_bytes: usize,
    next_seq: u64,
    budget: Arc<SessionBudget>,
    link: Link,
    /// The last entry that was sent, and the commit index that was sent with it.
    sent: Option<SentPosition>,
    /// The last entry whose commit must be announced without delay.
    urgent_entry: Option<LogId>,
    /// An empty append that is sent when `commit_timer` expires, unless another append replaces it.
    delayed_commit: Option<AppendRequest>,
    commit_timer: Pin<Box<Sleep>>,
}

#[derive(Clone, Copy)]
struct SentPosition {
    last: Option<LogId>,
    commit: Option<LogId>,
}

type Item = Result<AppendResult, RPCError<Types>>;

impl<S> AppendSession<S> {
    pub(crate) fn new(route: Route, input: S) -> Self {
        let (sender, responses) = mpsc::unbounded_channel();
        let id = NEXT_SESSION_ID.fetch_add(1, Ordering::Relaxed);
        route.sessions.open.lock().insert(id, sender);
        let state = State::Connecting(wait_connected_or_interrupted(&route, 0));
        let budget = SessionBudget::new(if route.transport.has_priority(route.address.get()) {
            LinkBudget::default()
        } else {
            route.links.append_budget(route.to)
        });
        Self {
            route,
            id,
            input: Some(input),
            responses,
            state,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            next_seq: 0,
            budget,
            link: Link::default(),
            sent: None,
            urgent_entry: None,
            delayed_commit: None,
            commit_timer: Box::pin(tokio::time::sleep(COMMIT_DELAY)),
        }
    }

    fn on_response(&mut self, response: FollowerResponse) -> Option<AppendResult> {
        let FollowerResponse::Appended(seq, result) = response else {
            self.mark_broken();
            return None;
        };
        let expected = self.next_seq - self.in_flight.len() as u64;
        let Some(in_flight) = self.in_flight.pop_front().filter(|_| seq == expected) else {
            // Responses on one connection are ordered, so this is a protocol violation.
            self.mark_broken();
            return None;
        };
        self.in_flight_bytes -= in_flight.bytes;
        if let Ok(matched) = &result {
            let Route { sessions, to, .. } = &self.route;
            // A follower cannot commit beyond its match index, whatever commit index it was sent.
            sessions.record_acked_commit(*to, self.link.generation, in_flight.commit.min(*matched));
        } else {
            self.state = State::Finished;
        }
        Some(result)
    }

    /// Sends `request`, unless it only advances the commit index and that can wait.
    fn send_or_delay(&mut self, request: AppendRequest) {
        let can_wait = self.route.delays_commits
            && request.entries.is_empty()
            && self.sent.is_some_and(|sent| {
                sent.last == request.prev_log_id && sent.commit >= self.urgent_entry
            });
        if !can_wait {
            self.send(request);
        } else if self.delayed_commit.replace(request).is_none() {
            self.commit_timer.as_mut().reset(Instant::now() + COMMIT_DELAY);
        }
    }

    fn send_delayed_commit(&mut self) {
        if let Some(request) = self.delayed_commit.take() {
            self.send(request);
        }
    }

    fn send(&mut self, mut request: AppendRequest) {
        self.delayed_commit = None;
        strip_placeholder(&mut request);
        let bytes = request.entries.iter().map(|entry| match &entry.payload {
            Payload::Normal(data) => data.bytes().len(),
            Payload::Blank | Payload::Membership(_) => 0,
        });
        let bytes = bytes.sum();
        let group = self.route.address.get();
        let (session, seq, commit) = (self.id, self.next_seq, request.leader_commit);
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let is_proposal = |entry: &Entry| matches!(entry.payload, Payload::Normal(_));
        if bytes > MAX_DELAYED_BYTES || !request.entries.iter().all(is_proposal) {
            self.urgent_entry = last;
        }
        self.sent = Some(SentPosition { last, commit });
        let mut message = Message::Append { group, session, seq, request }.encode();
        if let Some(memory) = self.budget.take_reservation() {
            message = Bytes::from_owner(runtime::memory::attach(message, memory));
        }
        self.next_seq += 1;
        self.in_flight.push_back(InFlightAppend { bytes, commit });
        self.in_flight_bytes += bytes;
        if self.route.transport.send(self.route.to, message).is_err() {
            self.mark_broken();
        }
    }

    /// Abandons the session and its appends in flight.
    fn mark_broken(&mut self) {
        // openraft waits for a read that is in progress before it purges the log.
        self.input = None;
        let links = self.route.links.watch(self.route.to);
        let after_generation =
            if links.borrow().up && links.borrow().generation == self.link.generation {
                // The follower closed only the session, so the current connection is still usable.
                self.link.generation.saturating_sub(1)
            } else {
                self.link.generation
            };
        drop(links);
        self.state = State::Broken(wait_connected_or_interrupted(&self.route, after_generation));
    }
}

impl<S: Stream<Item = AppendRequest> + Unpin> AppendSession<S> {
    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<Option<Item>> {
        loop {
            if let State::Open(disconnected) = &mut self.state
                && disconnected.as_mut().poll(context).is_ready()
            {
                self.mark_broken();
            }
            if !matches!(self.state, State::Open(_)) {
                return Poll::Pending;
            }
            if let Poll::Ready(Some(response)) = self.responses.poll_recv(context) {
                match self.on_response(response) {
                    Some(result) => return Poll::Ready(Some(Ok(result))),
                    None => continue,
                }
            }
            let Some(input) = &mut self.input else {
                // The session stays open, so that dropping it notifies the follower.
                return if self.in_flight.is_empty() { Poll::Ready(None) } else { Poll::Pending };
            };
            if self.in_flight.len() >= MAX_IN_FLIGHT || self.in_flight_bytes >= MAX_IN_FLIGHT_BYTES
            {
                return Poll::Pending;
            }
            match self.budget.scope(|| input.poll_next_unpin(context)) {
                Poll::Ready(Some(request)) => self.send_or_delay(request),
                Poll::Ready(None) => {
                    self.input = None;
                    self.send_delayed_commit();
                }
                // A full window would stop the polling of a read that holds shared memory.
                Poll::Pending
                    if self.delayed_commit.is_some()
                        && self.in_flight.len() + 1 < MAX_IN_FLIGHT =>
                {
                    ready!(self.commit_timer.as_mut().poll(context));
                    self.send_delayed_commit();
                }
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}

impl<S: Stream<Item = AppendRequest> + Unpin> Stream for AppendSession<S> {
    type Item = Item;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Item>> {
        let this = self.get_mut();
        loop {
            match &mut this.state {
                State::Connecting(connected) => {
                    let Some(link) = ready!(connected.as_mut().poll(context)) else {
                        this.state = State::Finished;
                        return Poll::Ready(Some(Err(session_error())));
                    };
                    this.link = link;
                    let links = this.route.links.watch(this.route.to);
                    this.state = State::Open(wait_disconnected(links, this.link.generation));
                }
                State::Open(_) => {
                    let polled = this.poll_open(context);
                    if polled.is_ready() || matches!(this.state, State::Open(_)) {
                        return polled;
                    }
                }
                State::Broken(connected) => {
                    ready!(connected.as_mut().poll(context));
                    this.state = State::Finished;
                    return Poll::Ready(Some(Err(session_error())));
                }
                State::Finished => return Poll::Ready(None),
            }
        }
    }
}

impl<S> Drop for AppendSession<S> {
    fn drop(&mut self) {
        self.route.sessions.open.lock().remove(&self.id);
        // Close an open session even if it sent nothing: a follower that knows this leader only
        // from a probe reply must also learn that it stopped.
        let is_finished = self.next_seq > 0 && matches!(self.state, State::Finished);
        if is_finished || matches!(self.state, State::Open(_)) {
            let (group, session) = (self.route.address.get(), self.id);
            let hibernating = self.route.sessions.hibernating.lock().clone();
            let message = match hibernating {
                None => {
                    if !is_finished {
                        self.send_delayed_commit();
                    }
                    Message::LeaderClosed { group, session }
                }
                Some(HibernatingLeader { vote, last }) => {
                    // The commit index normally travels with the next append, but none will follow.
                    let acked =
                        self.route.sessions.acked_commit(self.route.to, self.link.generation);
                    if acked < last {
                        let (prev_log_id, leader_commit) = (last, last);
                        let entries = Vec::new();
                        self.send(AppendRequest { vote, prev_log_id, entries, leader_commit });
                    }
                    Message::LeaderHibernated { group, session, term: vote.leader_id.term }
                }
            };
            // A disconnected follower has already ended the session.
            drop(self.route.transport.send(self.route.to, message.encode()));
        }
    }
}

/// The error for a broken session. openraft responds by opening a new session.
fn session_error() -> RPCError<Types> {
    let error =
        io::Error::new(io::ErrorKind::ConnectionReset, "the append session was interrupted");
    RPCError::Network(NetworkError::new(&error))
}

/// Waits for a connection newer than `generation`. Yields `None` if interrupted.
fn wait_connected_or_interrupted(route: &Route, generation: u64) -> BoxedFuture<Option<Link>> {
    let links = route.links.watch(route.to);
    let mut interrupts = route.sessions.interrupts.subscribe();
    Box::pin(async move {
        match Types::select2(wait_connected(links, generation), interrupts.changed()).await {
            Select2::First(link) => Some(link),
            Select2::Second(_) => None,
        }
    })
}

/// Waits for a connection newer than `generation`.
pub(crate) async fn wait_connected(mut links: watch::Receiver<Link>, generation: u64) -> Link {
    let link =
        links.wait_for(|link| link.up && link.generation > generation).await.map(|link| *link);
    match link {
        Ok(link) => link,
        // The host has been dropped.
        Err(_) => std::future::pending().await,
    }
}

/// Waits until the connection with this generation is lost.
fn wait_disconnected(mut links: watch::Receiver<Link>, generation: u64) -> BoxedFuture<()> {
    Box::pin(async move {
        drop(links.wait_for(|link| !link.up || link.generation != generation).await);
    })
}
