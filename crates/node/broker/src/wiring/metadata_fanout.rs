//! Propagates metadata changes to the shards, journal pairs and counters.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster::channel;
use cluster::metadata_store::LocalNode;
use cluster::observer::MetadataObserver;
use cluster::transport::PeerTransport;
use gateway::exchange_counts::ExchangeCounts;
use journal_pair::registry::PairRegistry;
use metadata::objects::member::initial_members;
use metadata::outcome::Outcome;
use metadata::state::State;
use model::id::QueueId;
use model::sequencing::NodeBoot;
use parking_lot::Mutex;
use queue_shard::command::{Batch, Command, QueueOp};
use queue_shard::shards::Shards;
use queue_shard::spec::{Placement, QueueSpec, journal_owner};
use queue_shard::totals::{Counters, Totals};

/// The [`MetadataObserver`] of a node.
#[derive(Debug)]
pub(crate) struct MetadataFanout {
    pub(crate) shards: Arc<Shards>,
    pub(crate) pairs: Arc<PairRegistry>,
    pub(crate) transport: PeerTransport,
    pub(crate) totals: Arc<Totals>,
    pub(crate) exchange_counts: Arc<ExchangeCounts>,
    /// New settings of queues. They wait until their state is published, because a new limit may need
    /// its routes for dead letters.
    pub(crate) unpublished: Mutex<BTreeMap<QueueId, QueueSpec>>,
}

impl MetadataFanout {
    fn post(&self, queue: QueueId, command: Command) {
        self.shards.post(queue, Batch::single(command));
    }
}

impl MetadataObserver for MetadataFanout {
    fn before_publish(&self, node: &LocalNode, state: &State, outcome: &Outcome, is_live: bool) {
        // Every node applies the change, but the sum over nodes must count it once.
        let is_leader = node.proposer.leader() == Some(node.local.node);
        let mut counters = Counters::default();
        let mut unpublished = self.unpublished.lock();
        for queue in outcome.queues_created.iter().chain(&outcome.queues_deleted) {
            unpublished.remove(&queue.id);
        }
        for queue in &outcome.queues_created {
            counters.queues_created += u64::from(is_leader);
            let mut spec = Box::new(QueueSpec::new(state, queue, node.queue_defaults));
            if let Placement::Quorum { members, initial_leader } = &mut spec.placement {
                // If the recorded boot is still running, it is not replaying this declaration.
                *initial_leader = initial_members(members)
                    .first()
                    .filter(|_| is_live)
                    .and_then(|first| state.node(*first))
                    .map(|record| NodeBoot { node: record.id, boot: record.boot });
            }
            if let Some(owner) = spec.placement.journal() {
                self.pairs.post(owner.journal, || Command::Open(spec.clone()));
            }
            self.post(queue.id, Command::Open(spec));
        }
        for queue in &outcome.queues_deleted {
            counters.queues_deleted += u64::from(is_leader);
            let home = if let [member] = queue.members[..] { member.node } else { queue.home };
            if is_live
                && state.node(home).is_some_and(|home| home.lost)
                && let Some(successor) = state.queue(&queue.vhost, &queue.name)
            {
                self.totals.emptied.record(successor.id);
                tracing::warn!(
                    vhost = %queue.vhost, queue = %queue.name, node = %state.node_name(home),
                    "the home node of a classic queue rejoined without its data; the queue is empty"
                );
            }
            if state.vhost(&queue.vhost).is_none() || outcome.vhosts_created.contains(&queue.vhost)
            {
                self.totals.discards.on_deleted_with_vhost(queue);
            }
            self.totals.discards.departed.on_deleted(queue);
            self.transport.discard_flows(&channel::QUEUE_FLOWS, queue.id.0);
            let remove = || Command::Queue(queue.id, QueueOp::Remove);
            if let Some(owner) = journal_owner(state, queue) {
                self.pairs.post(owner.journal, remove);
            }
            self.post(queue.id, remove());
        }
        for id in &outcome.queues_changed {
            if let Some(queue) = state.queue_by_id(*id) {
                unpublished.insert(*id, QueueSpec::new(state, queue, node.queue_defaults));
            }
        }
        self.totals.add(&mut counters);
        if !outcome.journals_changed.is_empty() {
            self.pairs.mark_changed();
        }
        let is_paired = |id: &QueueId| state.queue_by_id(*id).is_some_and(|it| it.is_paired());
        let definitions_changed = !outcome.queues_created.is_empty()
            || !outcome.queues_deleted.is_empty()
            || outcome.queues_changed.iter().any(is_paired)
            || !outcome.bindings_created.is_empty()
            || !outcome.bindings_deleted.is_empty();
        if definitions_changed && state.journals().next().is_some() {
            self.pairs.mark_declarations_changed();
        }
        if !is_live || !outcome.exchanges_deleted.is_empty() {
            self.totals.traffic.prune(state);
        }
        for exchange in &outcome.exchanges_deleted {
            self.exchange_counts.remove(&exchange.vhost, &exchange.name);
            self.totals.discards.forget_exchange(&exchange.vhost, &exchange.name);
        }
        for vhost in &outcome.vhosts_created {
            self.totals.discards.forget_vhost(vhost);
        }
    }

    fn after_publish(&self) {
        for (id, spec) in std::mem::take(&mut *self.unpublished.lock()) {
            let spec = Box::new(spec);
            if let Some(owner) = spec.placement.journal() {
                self.pairs.post(owner.journal, || Command::configure(spec.clone()));
            }
            self.post(id, Command::configure(spec));
        }
        self.pairs.notify_changes();
    }
}
