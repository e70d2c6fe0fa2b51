//! Propagates metadata changes to the shard and the journal pair drivers of a simulated node.

use std::sync::Arc;

use cluster::metadata_store::LocalNode;
use cluster::observer::MetadataObserver;
use journal_pair::registry::PairRegistry;
use metadata::objects::queue::Queue;
use metadata::outcome::Outcome;
use metadata::state::State;
use queue_shard::command::{Batch, Command};
use queue_shard::shards::Shards;
use queue_shard::spec::QueueSpec;

/// The part of the broker's metadata observer that the simulated workload needs.
pub(super) struct SimFanout {
    pub(super) shards: Arc<Shards>,
    pub(super) pairs: Arc<PairRegistry>,
}

impl MetadataObserver for SimFanout {
    fn before_publish(&self, _: &LocalNode, state: &State, outcome: &Outcome, _: bool) {
        assert!(outcome.queues_deleted.is_empty(), "queue deletion is not simulated");
        let post = |queue: &Queue, command: fn(Box<QueueSpec>) -> Command| {
            let spec = Box::new(QueueSpec::new(state, queue, None));
            if let Some(owner) = spec.placement.journal() {
                self.pairs.post(owner.journal, || command(spec.clone()));
            }
            self.shards.post(queue.id, Batch::single(command(spec)));
        };
        for queue in &outcome.queues_created {
            post(queue, Command::Open);
            self.pairs.mark_declarations_changed();
        }
        for queue in outcome.queues_changed.iter().filter_map(|id| state.queue_by_id(*id)) {
            post(queue, Command::configure);
        }
        if !outcome.journals_changed.is_empty() {
            self.pairs.mark_changed();
        }
    }

    fn after_publish(&self) {
        self.pairs.notify_changes();
    }
}
