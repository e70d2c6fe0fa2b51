//! Adapter between the Raft host and the shard that owns a quorum queue.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use metadata::objects::Name;
use model::id::{KeyspaceId, NodeId, QueueId, Seq};
use parking_lot::Mutex;
use queue_shard::shards::Shards;
use raft::api::{
    BodyRecords, BodySpan, CommittedEntry, EntryBodies, Role, StateMachine, UnreadableRecord,
};
use raft::records::GroupRecords;
use tokio::sync::oneshot;

use crate::body_index::BodyIndex;
use crate::queue::{QuorumEvent, RaftEvent};

/// Bytes by which the log must grow between snapshots for each queued message. Encoding visits
/// every message, even if a run of similar messages takes only a few bytes. For a stream, it visits
/// only every log entry with messages.
const SNAPSHOT_COST_PER_MESSAGE: u64 = 4;

/// Implements the Raft state machine callbacks by posting them to the queue's shard.
#[derive(Debug)]
pub(crate) struct RaftAdapter {
    pub(crate) queue: QueueId,
    pub(crate) vhost: Name,
    pub(crate) name: Name,
    /// Distinguishes this replica from earlier replicas of the same queue on this node.
    pub(crate) keyspace: KeyspaceId,
    /// Whether the queue has the type `stream`.
    pub(crate) is_stream_queue: bool,
    /// Whether messages leave in another order than they arrive, whatever their priorities and
    /// groups.
    pub(crate) is_unordered: bool,
    pub(crate) shards: Arc<Shards>,
    /// Shared with the replica in the shard.
    pub(crate) body_index: Arc<Mutex<BodyIndex>>,
}

impl RaftAdapter {
    fn post(&self, input: RaftEvent) {
        self.shards.post_event(self.queue, QuorumEvent::Raft { keyspace: self.keyspace, input });
    }
}

impl StateMachine for RaftAdapter {
    fn display_name(&self) -> String {
        format!("queue '{}' in vhost '{}'", self.name, self.vhost)
    }

    fn on_open(&self, records: GroupRecords) {
        self.post(RaftEvent::Started(records));
    }

    fn apply(&self, entries: Vec<CommittedEntry>) {
        self.post(RaftEvent::Committed(entries));
    }

    fn on_role_change(&self, role: Role) {
        self.post(RaftEvent::Role(role));
    }

    fn snapshot(&self, reply_to: oneshot::Sender<Bytes>) {
        self.post(RaftEvent::Snapshot(reply_to));
    }

    fn install_snapshot(
        &self,
        _index: u64,
        state: Bytes,
        bodies: BodyRecords,
        done: oneshot::Sender<()>,
    ) {
        self.post(RaftEvent::InstallSnapshot { state, records: bodies, done });
    }

    fn has_bodies(&self, payload: &[u8]) -> bool {
        queue_shard::rpc::command::has_publish(payload)
    }

    fn parts(&self, payload: &[u8]) -> Option<Vec<Range<u32>>> {
        let is_unordered = self.is_unordered || self.body_index.lock().has_groups;
        let scattered = || queue_shard::rpc::command::scattered_publishes(payload, is_unordered);
        (!self.is_stream_queue).then(scattered)?
    }

    fn body_bytes(&self) -> u64 {
        self.body_index.lock().body_bytes()
    }

    fn export_bodies(&self, indexes: Range<u64>) -> Option<EntryBodies> {
        self.body_index.lock().export(indexes)
    }

    fn export_span(&self, indexes: Range<u64>) -> Option<(BodySpan, EntryBodies)> {
        self.body_index.lock().export_span(indexes)
    }

    fn on_bodies_restored(&self, records: Vec<(u64, Seq)>) {
        self.post(RaftEvent::BodiesRestored(records));
    }

    fn fetch_bodies(&self, record: UnreadableRecord, reply_to: oneshot::Sender<Vec<(u64, Bytes)>>) {
        self.post(RaftEvent::FetchBodies { record, reply_to });
    }

    fn snapshot_cost(&self) -> u64 {
        let index = self.body_index.lock();
        let count =
            if self.is_stream_queue { index.container_count() } else { index.live_messages() };
        count * SNAPSHOT_COST_PER_MESSAGE
    }

    fn on_purged(&self, up_to: u64) {
        self.post(RaftEvent::Purged(up_to));
    }

    fn on_membership_change(&self, voters: Vec<NodeId>, learners: Vec<NodeId>) {
        self.post(RaftEvent::Members { voters, learners });
    }

    fn on_failure(&self, error: String) {
        self.post(RaftEvent::Failed(error));
    }
}
