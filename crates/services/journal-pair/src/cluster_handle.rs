//! The cluster handle used by the shard of a named journal.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, ready};

use bytes::Bytes;
use journal_activation::file::JournalUid;
use model::flow::FlowReason;
use model::id::{NodeId, QueueId};
use model::sequencing::NodeBoot;
use parking_lot::Mutex;
use queue_shard::cluster_status::ClusterStatus;
use queue_shard::command::{Batch, Command};
use queue_shard::inbox::Inbox;
use queue_shard::rpc::response::QueueResponse;
use queue_shard::rpc::transport::QueueTransport;
use queue_shard::shards::Shards;
use queue_shard::spec::QueueSpec;
use runtime::lease_clock;

use crate::lease_deadline::LeaseDeadline;

/// Wraps the node's cluster handle so that the shard acts as the leader of the journal's queues in
/// the term assigned by the metadata group. Sends responses only while the lease is valid.
#[derive(Debug)]
pub(crate) struct PairClusterHandle {
    pub(crate) inner: Arc<dyn QueueTransport>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) deadline: Arc<LeaseDeadline>,
    /// Sent in responses in place of the node's boot number.
    pub(crate) term: u64,
    /// Responses that the shard produced between the lapse of the lease and its next yield.
    /// Delivery credit bounds their size.
    pub(crate) held: Mutex<VecDeque<(NodeId, QueueResponse)>>,
}

impl PairClusterHandle {
    /// Runs `shard`, and pauses it while the lease is lapsed. If a lapsed lease ends, the shard is
    /// dropped without executing its backlog, because the other node may be active. If the lease
    /// ends earlier, as when an unpaired journal closes, only the responses are dropped.
    pub(crate) async fn run_under_lease(
        self: Arc<Self>,
        inbox: Arc<Inbox>,
        shard: impl Future<Output = ()>,
    ) {
        let mut shard = pin!(shard);
        poll_fn(|context| {
            let validity = self.deadline.poll_valid(context, lease_clock::now());
            inbox.set_paused(validity.is_pending());
            let is_valid = ready!(validity);
            let held = std::mem::take(&mut *self.held.lock());
            if is_valid {
                for (to, response) in held {
                    self.send_response(to, &response);
                }
            } else if self.deadline.has_lapsed(lease_clock::now()) {
                return Poll::Ready(());
            }
            shard.as_mut().poll(context)
        })
        .await;
    }
}

impl ClusterStatus for PairClusterHandle {
    fn has_alarm(&self) -> bool {
        self.inner.has_alarm()
    }

    fn hold_of(&self, queue: QueueId) -> Option<FlowReason> {
        self.inner.hold_of(queue)
    }

    fn pauses_copies(&self, vhost: &str) -> bool {
        self.inner.pauses_copies(vhost)
    }

    fn has_current_metadata(&self) -> bool {
        self.inner.has_current_metadata()
    }

    fn may_be_healthy(&self, node: NodeId) -> bool {
        self.inner.may_be_healthy(node)
    }

    fn cluster_version(&self) -> u8 {
        self.inner.cluster_version()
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

    fn is_overloaded(&self, to: NodeId, queue: QueueId) -> bool {
        self.inner.is_overloaded(to, queue)
    }

    fn discard_commands(&self, queue: QueueId) {
        self.inner.discard_commands(queue);
    }

    fn send_commands(&self, to: NodeId, queue: QueueId, batch: Bytes) {
        self.inner.send_commands(to, queue, batch);
    }

    fn send_to_journal(&self, journal: JournalUid, queue: QueueId, batch: Bytes) {
        self.inner.send_to_journal(journal, queue, batch);
    }

    /// Confirms and deliveries leave through this method, so the lease is checked here.
    fn send_response(&self, to: NodeId, response: &QueueResponse) {
        let mut held = self.held.lock();
        if !held.is_empty() || !self.deadline.is_valid(lease_clock::now()) {
            return held.push_back((to, response.clone()));
        }
        drop(held);
        if to == self.inner.local_boot().node {
            let command = Command::response(response.clone());
            self.shards.post(response.queue, Batch::single(command));
        } else {
            self.inner.send_response(to, response);
        }
    }
}
