//! The cluster handle used by the shard of a named journal.

use std::sync::Arc;

use bytes::Bytes;
use journal_activation::file::JournalUid;
use model::id::{NodeId, QueueId};
use model::sequencing::NodeBoot;
use queue_rpc::response::QueueResponse;
use queue_rpc::transport::QueueTransport;
use queue_shard::cluster_status::ClusterStatus;
use queue_shard::command::{Batch, Command};
use queue_shard::shards::Shards;
use queue_shard::spec::QueueSpec;
use runtime::lease_clock;

use crate::lease_deadline::LeaseDeadline;
use crate::observer::PairObserver;

/// Wraps the node's cluster handle so that the shard acts as the leader of the journal's queues in
/// the term assigned by the metadata group. Drops all responses once the lease has expired.
#[derive(Debug)]
pub(crate) struct PairClusterHandle {
    pub(crate) inner: Arc<dyn QueueTransport>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) deadline: Arc<LeaseDeadline>,
    /// Sent in responses in place of the node's boot number.
    pub(crate) term: u64,
    pub(crate) observer: Option<Arc<dyn PairObserver>>,
}

impl ClusterStatus for PairClusterHandle {
    fn has_alarm(&self) -> bool {
        self.inner.has_alarm()
    }

    fn may_consume(&self, user: &str, incarnation: u64, queue: &QueueSpec) -> bool {
        self.inner.may_consume(user, incarnation, queue)
    }
}

impl QueueTransport for PairClusterHandle {
    fn local_boot(&self) -> NodeBoot {
        NodeBoot { boot: self.term, ..self.inner.local_boot() }
    }

    fn boot_of(&self, node: NodeId) -> Option<NodeBoot> {
        self.inner.boot_of(node)
    }

    fn is_disk_full(&self, node: NodeId) -> bool {
        self.inner.is_disk_full(node)
    }

    fn send_commands(&self, to: NodeId, queue: QueueId, batch: Bytes) {
        self.inner.send_commands(to, queue, batch);
    }

    fn send_to_journal(&self, journal: JournalUid, queue: QueueId, batch: Bytes) {
        self.inner.send_to_journal(journal, queue, batch);
    }

    /// Confirms and deliveries leave through this method, so the lease is checked here.
    fn send_response(&self, to: NodeId, response: &QueueResponse) {
        if !self.deadline.is_valid(lease_clock::now()) {
            return;
        }
        if let Some(observer) = &self.observer {
            observer.on_client_output();
        }
        if to == self.inner.local_boot().node {
            let command = Command::internal(response.queue, response.clone());
            self.shards.post(response.queue, Batch::single(command));
        } else {
            self.inner.send_response(to, response);
        }
    }
}
