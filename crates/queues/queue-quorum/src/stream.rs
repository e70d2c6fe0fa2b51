//! Streams: replicated logs that consumers read without removing messages.
//!
//! ```text
//!  consumer's node                                       any member, including the local one
//!  publishes, subscriptions ─► QuorumQueue ── Raft ───► StreamLog and journal
//!                                                             │
//!  sessions ◄─ consumers ◄─ chunks ◄────── ReadMessage ─── server
//! ```
//!
//! A [`StreamQueue`] wraps a quorum queue, which provides replication, confirms and membership. It
//! intercepts the operations of consumers: their cursors are local to their node, so deliveries and
//! acknowledgements cost no log entries, and a failover only changes which member is asked.

mod browse;
mod chunks;
mod consumers;
mod server;

use std::sync::Arc;

use model::id::NodeId;
use model::stream::RESTORE_OFFSETS_PER_SECOND;
use model::time::Timestamp;
use queue_shard::browse::BrowseRequest;
use queue_shard::command::{QueueOp, ShardEvent};
use queue_shard::context::ShardContext;
use queue_shard::discards::DiscardReason;
use queue_shard::rpc::client::{Leader, QueueClient};
use queue_shard::rpc::proxy::QueueProxy;
use queue_shard::rpc::queues::RpcQueue;
use queue_shard::settings::TypeSettings;
use queue_shard::spec::QueueSpec;
use queue_shard::view::QueueView;
use runtime::memory::Reservation;
use stream_core::log::{SKIP_UNIT, StreamLog};
use stream_core::protocol::{Chunk, ReadMessage};
use stream_core::reads::{ReadScheduler, Sources};

use crate::queue::{QuorumEvent, QuorumQueue};
use crate::replica_host::ReplicaHost;
use crate::stream::chunks::Chunks;
use crate::stream::consumers::Consumers;
use crate::stream::server::{ReadCompleted, ReadServer};

// Otherwise the offsets that a restore skips would count as missed messages.
const _: () = assert!(RESTORE_OFFSETS_PER_SECOND.is_multiple_of(SKIP_UNIT));

/// The events that a stream has in addition to those of its Raft group.
#[derive(Debug)]
pub enum StreamEvent {
    /// A message that another node sent with [`ReplicaHost::send_stream_read`].
    Received { from: NodeId, message: ReadMessage },
    /// A journal read for a read request has completed.
    ReadCompleted(ReadCompleted),
}

/// A stream on one node: its local consumers and, on a member, the server for reads.
#[derive(Debug)]
pub struct StreamQueue {
    group: QuorumQueue,
    host: Arc<dyn ReplicaHost>,
    consumers: Consumers,
    /// Browse requests that wait for a chunk.
    browse_requests: Vec<BrowseRequest>,
    chunks: Chunks,
    reads: ReadScheduler,
    /// The leader when reads were last scheduled.
    leader: Option<Leader>,
    server: ReadServer,
}

impl StreamQueue {
    fn on_read_message(&mut self, cx: &mut ShardContext, from: NodeId, message: ReadMessage) {
        let (local, spec) = (self.host.local_boot().node, &self.group.proxy().spec);
        let mut members = spec.placement.members().iter().map(|member| member.node);
        let chunk = match message {
            ReadMessage::Request { offset } if members.any(|member| member == local) => {
                return self.server.on_request(cx.now, from, offset);
            }
            ReadMessage::Request { offset } => {
                return self.send(cx, from, ReadMessage::Unavailable { offset }, None);
            }
            ReadMessage::Unavailable { offset } => return self.reads.on_failure(from, offset),
            ReadMessage::Unreadable { offset, next } => {
                let Some(next) = self.reads.on_damage(from, offset, next, members) else { return };
                tracing::error!(
                    queue = %spec.name, vhost = %spec.vhost, first = offset, last = next - 1,
                    "skipping stream offsets that are unreadable on every member"
                );
                let lost = self
                    .group
                    .stream_log()
                    .map(|log| log.count_from(offset) - log.count_from(next));
                cx.discard(&self.group.proxy().spec, DiscardReason::Unreadable, lost.unwrap_or(1));
                self.consumers.skip(offset..next);
                Chunk { offset, next, end: next, messages: Vec::new(), deliveries: Vec::new() }
            }
            ReadMessage::Chunk(chunk) => chunk,
        };
        self.reads.on_chunk(&chunk);
        self.chunks.insert(cx, chunk);
    }

    fn send(
        &mut self,
        cx: &mut ShardContext,
        to: NodeId,
        message: ReadMessage,
        memory: Option<Arc<Reservation>>,
    ) {
        if to == self.host.local_boot().node {
            self.on_read_message(cx, to, message);
        } else {
            self.host.send_stream_read(to, self.group.proxy().spec.id, &message, memory);
        }
    }

    /// Serves the consumers and browse requests from the cached chunks, and requests the missing ones.
    fn advance_readers(&mut self, cx: &mut ShardContext) {
        let local_end = self.group.stream_log().map_or(0, StreamLog::next_offset);
        let end = self.reads.end().max(local_end);
        let mut wanted = self.consumers.dispatch(cx, self.group.proxy(), &self.chunks, end);
        for request in std::mem::take(&mut self.browse_requests) {
            if let Some((offset, request)) =
                browse::serve(cx.now, request, self.group.stream_log(), &self.chunks)
            {
                wanted.push(offset);
                self.browse_requests.push(request);
            }
        }
        self.chunks.retain(cx, self.consumers.positions());

        let proxy = self.group.proxy();
        if self.leader != proxy.client.leader() {
            self.leader = proxy.client.leader();
            self.reads.restart();
        }
        // Skip the lookups if no reader is waiting.
        let members = if wanted.is_empty() { &[] } else { proxy.spec.placement.members() };
        let members = members.iter().map(|member| member.node);
        let sources = Sources {
            local: self.host.local_boot().node,
            local_end,
            leader: self.leader.map(|leader| leader.node),
            connected: members.filter(|node| self.host.boot_of(*node).is_some()).collect(),
        };
        for (node, offset) in self.reads.poll(cx.now, &wanted, &sources) {
            self.send(cx, node, ReadMessage::Request { offset }, None);
        }
    }
}

impl RpcQueue for StreamQueue {
    type Cluster = dyn ReplicaHost;
    type Event = QuorumEvent;

    fn accepts(spec: &QueueSpec, _: NodeId) -> bool {
        matches!(spec.settings, TypeSettings::Stream(_))
    }

    fn open(cx: &ShardContext, host: Arc<dyn ReplicaHost>, spec: QueueSpec) -> Self {
        Self {
            group: QuorumQueue::open(cx, Arc::clone(&host), spec),
            host,
            consumers: Consumers::default(),
            browse_requests: Vec::new(),
            chunks: Chunks::default(),
            reads: ReadScheduler::default(),
            leader: None,
            server: ReadServer::default(),
        }
    }

    fn proxy(&mut self) -> &mut QueueProxy {
        self.group.proxy()
    }

    fn into_client(self) -> QueueClient {
        self.group.into_client()
    }

    fn handle(&mut self, cx: &mut ShardContext, op: QueueOp) {
        let Some(op) = self.consumers.handle(cx, self.group.proxy(), op) else { return };
        match op {
            QueueOp::Browse(request) => self.browse_requests.push(*request),
            QueueOp::Resume => {
                self.server.start_reads(cx, &mut self.group, &*self.host);
                self.group.handle(cx, QueueOp::Resume);
            }
            op => self.group.handle(cx, op),
        }
    }

    fn on_event(&mut self, cx: &mut ShardContext, event: QuorumEvent) {
        match event {
            QuorumEvent::Stream(StreamEvent::Received { from, message }) => {
                self.on_read_message(cx, from, message);
            }
            QuorumEvent::Stream(StreamEvent::ReadCompleted(completed)) => {
                let (spec, host) = (&self.group.proxy().spec, &*self.host);
                if let Some((to, response, memory)) =
                    self.server.on_completed(cx.now, spec, host, completed)
                {
                    self.send(cx, to, response, memory);
                }
            }
            event => self.group.on_event(cx, event),
        }
    }

    fn on_shard_event(&mut self, cx: &mut ShardContext, event: ShardEvent) {
        match event {
            // Requests or responses may have been lost with the link.
            ShardEvent::NodeUp(_) | ShardEvent::NodeDisconnected(_) => self.reads.restart(),
            ShardEvent::NodeTimedOut(_) => {}
        }
        if let ShardEvent::NodeUp(_) = event {
            self.consumers.on_node_up(cx.now);
        }
        self.group.on_shard_event(cx, event);
    }

    fn flush(&mut self, cx: &mut ShardContext) -> Option<Timestamp> {
        self.consumers.report_if_due(cx.now, self.group.proxy());
        self.consumers.check_access(cx, self.group.proxy());
        // This comes first because it can start and cancel consumers.
        let group = self.group.flush(cx);
        self.advance_readers(cx);
        self.server.start_reads(cx, &mut self.group, &*self.host);
        let own = [self.consumers.deadline(cx.now), self.reads.deadline(), self.server.deadline()];
        own.into_iter().flatten().chain(group).min()
    }

    fn evict(&mut self, cx: &mut ShardContext, max_bytes: u64) {
        self.chunks.evict(cx, max_bytes);
        self.group.evict(cx, max_bytes);
    }

    fn close(mut self, cx: &mut ShardContext) {
        self.chunks.evict(cx, 0);
        self.group.close(cx);
    }

    fn reports_stats(&self) -> bool {
        self.group.reports_stats()
    }

    fn view(&self, cx: &ShardContext) -> QueueView {
        let (in_memory, in_memory_bytes) = self.chunks.in_memory();
        QueueView { in_memory, in_memory_bytes, ..self.group.view(cx) }
    }
}
