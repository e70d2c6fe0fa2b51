//! Serves read requests from the local member. A request for an offset that the member does not
//! have yet waits for it.
//!
//! A chunk for another node is reserved from the budget of the link before it is read, and released
//! when it has been written. The requester cannot bound it, because it does not know its size.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Wake, Waker};

use model::id::{NodeId, QueueId};
use model::message::Message;
use model::time::{Millis, Timestamp};
use queue_shard::command::{Batch, Command, QueueOp};
use queue_shard::context::ShardContext;
use queue_shard::inbox::Inbox;
use queue_shard::rpc::queues::RpcQueue;
use queue_shard::spec::QueueSpec;
use runtime::memory::{Reservation, Reserve};
use stream_core::log::StreamLog;
use stream_core::protocol::{Chunk, ReadMessage, to_delivery};
use stream_core::reads::READ_TIMEOUT;

use crate::queue::{QuorumEvent, QuorumQueue};
use crate::replica::stream::{ReadFailure, StreamRead};
use crate::replica_host::ReplicaHost;
use crate::stream::StreamEvent;

/// The pause before reading again from an entry that is still being synced.
const SYNC_DELAY: Millis = Millis(1);
/// A chunk keeps its turn if it is at most this much larger than twice its reservation.
const ESTIMATE_MARGIN_BYTES: u64 = 16 << 10;
/// Minimum time between two errors about damaged records of a stream.
const LOG_INTERVAL: Millis = Millis(10_000);

/// The result of a journal read, posted to the stream's shard.
#[derive(Debug)]
pub struct ReadCompleted {
    requester: NodeId,
    offset: u64,
    expires_at: Timestamp,
    /// `None` if the first message is not durable yet.
    response: Option<ReadMessage>,
    /// From the budget of the link, if the requester is another node.
    memory: Option<Arc<Reservation>>,
}

/// The read requests that wait for their offset or for memory.
#[derive(Debug, Default)]
pub(crate) struct ReadServer {
    /// By offset and requester.
    waiting: BTreeMap<(u64, NodeId), Request>,
    /// The responses to other nodes, which wait for their link while their memory exists.
    responses: BTreeMap<(u64, NodeId), Weak<Reservation>>,
    paused_until: Option<Timestamp>,
    next_log_at: Timestamp,
}

#[derive(Debug, Default)]
struct Request {
    /// When the requester repeats or abandons it.
    expires_at: Timestamp,
    /// The size of the chunk, if an earlier read has shown that its estimate is too low.
    min_bytes: u64,
    /// The place in the queue for the budget of the link, and later the reservation.
    reserve: Option<Reserve>,
    memory: Option<Arc<Reservation>>,
}

impl Request {
    /// Returns whether the request still waits for the budget of its link.
    fn is_pending(&mut self, cx: &ShardContext, queue: QueueId) -> bool {
        let Some(reserve) = &mut self.reserve else { return false };
        let waker = Waker::from(Arc::new(Resume(Arc::clone(&cx.inbox), queue)));
        if let Poll::Ready(memory) = Pin::new(reserve).poll(&mut Context::from_waker(&waker)) {
            (self.reserve, self.memory) = (None, Some(Arc::new(memory)));
        }
        self.reserve.is_some()
    }
}

/// Resumes a stream whose request has been given memory.
struct Resume(Arc<Inbox>, QueueId);

impl Wake for Resume {
    fn wake(self: Arc<Self>) {
        self.0.post(Batch::single(Command::Queue(self.1, QueueOp::Resume)));
    }
}

impl ReadServer {
    pub(crate) fn on_request(&mut self, now: Timestamp, requester: NodeId, offset: u64) {
        // A request is repeated after a timeout, even if its response is still waiting for the link.
        self.responses.retain(|_, memory| memory.strong_count() > 0);
        if !self.responses.contains_key(&(offset, requester)) {
            // The margin covers the time that the repeated request takes to arrive.
            let request = self.waiting.entry((offset, requester)).or_default();
            request.expires_at = now + READ_TIMEOUT + READ_TIMEOUT;
        }
    }

    /// When [`Self::start_reads`] must be called next.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        self.paused_until
    }

    /// Starts the reads for the offsets that the member has, as memory allows.
    pub(crate) fn start_reads(
        &mut self,
        cx: &mut ShardContext,
        group: &mut QuorumQueue,
        host: &dyn ReplicaHost,
    ) {
        self.paused_until.take_if(|until| *until <= cx.now);
        let end = group.stream_log().map_or(0, StreamLog::next_offset);
        let queue = group.proxy().spec.id;
        // A stream has one place in the queue for each link, so that streams take turns.
        let (mut readable, mut congested) = (Vec::new(), BTreeSet::new());
        self.waiting.retain(|&(offset, requester), request| {
            if offset >= end {
                (request.reserve, request.memory) = (None, None);
            } else if request.is_pending(cx, queue) {
                // It keeps its place even if it has expired, because late chunks are accepted.
                congested.insert(requester);
                return true;
            }
            let is_live = request.expires_at > cx.now || request.memory.is_some();
            if is_live && offset < end && self.paused_until.is_none() {
                readable.push((request.expires_at, offset, requester));
            }
            is_live
        });
        // Oldest first, so that readers that are far behind cannot starve the others.
        readable.sort_unstable();
        for (expires_at, offset, requester) in readable {
            let key = (offset, requester);
            let Some(request) = self.waiting.get_mut(&key) else { continue };
            let needs_budget = request.memory.is_none() && requester != host.local_boot().node;
            if needs_budget && congested.contains(&requester) {
                continue;
            }
            let selection = group.select_from(offset);
            if needs_budget {
                let bytes = selection.bytes().max(request.min_bytes);
                request.reserve = Some(host.chunk_budget(requester).pool(bytes).reserve(bytes));
                if request.is_pending(cx, queue) {
                    congested.insert(requester);
                    continue;
                }
            }
            let (inbox, memory) = (Arc::clone(&cx.inbox), request.memory.clone());
            let is_local = requester == host.local_boot().node;
            let on_read = move |read| {
                let response = to_response(offset, end, read, is_local);
                let completed = ReadCompleted { requester, offset, expires_at, response, memory };
                let event = QuorumEvent::Stream(StreamEvent::ReadCompleted(completed));
                inbox.post(Batch::single(Command::internal(queue, event)));
            };
            if !group.read_stream(cx, selection, on_read) {
                return;
            }
            self.waiting.remove(&key);
        }
    }

    /// Returns the response to send with its recipient and memory, unless the read must be repeated.
    pub(crate) fn on_completed(
        &mut self,
        now: Timestamp,
        spec: &QueueSpec,
        host: &dyn ReplicaHost,
        ReadCompleted { requester, offset, expires_at, response, memory }: ReadCompleted,
    ) -> Option<(NodeId, ReadMessage, Option<Arc<Reservation>>)> {
        let (key, mut sent_memory) = ((offset, requester), None);
        match &response {
            None => {
                let request = Request { expires_at, memory, ..Request::default() };
                self.waiting.entry(key).or_insert(request);
                self.paused_until = Some(now + SYNC_DELAY);
            }
            Some(ReadMessage::Chunk(chunk)) if let Some(reserved) = memory => {
                let (budget, bytes) = (host.chunk_budget(requester), chunk.bytes() as u64);
                // The estimate assumes messages of average size, and the stream may have grown.
                let memory = if bytes <= 2 * reserved.bytes() + ESTIMATE_MARGIN_BYTES {
                    Some(budget.pool(bytes).charge(bytes))
                } else {
                    budget.pool(bytes).try_reserve(bytes)
                };
                let Some(memory) = memory.map(Arc::new) else {
                    let request = self.waiting.entry(key).or_default();
                    (request.expires_at, request.min_bytes) = (now + READ_TIMEOUT, bytes);
                    return None;
                };
                self.responses.insert(key, Arc::downgrade(&memory));
                sent_memory = Some(memory);
            }
            Some(ReadMessage::Unreadable { .. }) if self.next_log_at <= now => {
                self.next_log_at = now + LOG_INTERVAL;
                tracing::error!(
                    queue = %spec.name, vhost = %spec.vhost, offset,
                    "failed to read stored stream messages; consumers read them from other members \
                     (check this node's disk)"
                );
            }
            Some(_) => {}
        }
        Some((requester, response?, sent_memory))
    }
}

/// Responds with the leading messages that were read, or else describes the leading failure. `end`
/// was the stream's next offset when the read started.
fn to_response(offset: u64, end: u64, read: StreamRead, is_local: bool) -> Option<ReadMessage> {
    match read.first() {
        Some((_, Err(ReadFailure::NotDurable))) => None,
        Some((_, Err(ReadFailure::Transient))) => Some(ReadMessage::Unavailable { offset }),
        Some((_, Err(ReadFailure::Damaged))) => {
            let damaged =
                read.iter().take_while(|(_, body)| matches!(body, Err(ReadFailure::Damaged)));
            damaged.last().map(|(last, _)| ReadMessage::Unreadable { offset, next: last + 1 })
        }
        Some((_, Ok(_))) | None => {
            let prepare = |(offset, body): (u64, Result<_, _>)| {
                body.ok().map(|it| (offset, if is_local { it } else { to_delivery(offset, &it) }))
            };
            let messages: Vec<(u64, Message)> = read.into_iter().map_while(prepare).collect();
            let deliveries = vec![OnceLock::new(); if is_local { messages.len() } else { 0 }];
            let next = messages.last().map_or(end, |(last, _)| last + 1);
            Some(ReadMessage::Chunk(Chunk { offset, next, end, messages, deliveries }))
        }
    }
}
