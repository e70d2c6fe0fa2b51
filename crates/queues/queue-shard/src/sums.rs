//! Adds up the statistics of a shard's queues, without visiting those that have not changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metadata::state::State;
use model::gauges::{QueueCounts, QueueGauges};
use model::id::QueueId;
use model::time::Timestamp;

use crate::view::{QueueView, ShardView};

/// Beyond this many changed queues in addition to the known ones, all count as changed.
const MAX_NEW_QUEUES: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct RunningSums {
    /// The queues whose rows may be outdated; `None` means all. Tracking starts with the first request.
    changed: Option<BTreeSet<QueueId>>,
    /// The virtual host and the last statistics of each queue.
    rows: BTreeMap<QueueId, (Arc<str>, QueueGauges)>,
    /// The sums of `rows`, unless one has changed. A minimum cannot be updated by a difference.
    by_vhost: Option<Vec<(Arc<str>, QueueGauges)>>,
}

impl RunningSums {
    #[inline]
    pub(crate) fn on_changed(&mut self, queue: QueueId) {
        let Some(changed) = &mut self.changed else { return };
        if changed.insert(queue) && changed.len() > self.rows.len() + MAX_NEW_QUEUES {
            *self = Self::default();
        }
    }

    /// See [`Scope::Sums`](crate::view::Scope::Sums).
    pub(crate) fn view(
        &mut self,
        (state, now): (&State, Timestamp),
        all: impl Fn() -> Vec<QueueId>,
        view_of: impl Fn(QueueId) -> Option<QueueView>,
    ) -> ShardView {
        let mut changed = self.changed.take().unwrap_or_else(|| all().into_iter().collect());
        let mut queues = Vec::new();
        changed.retain(|&id| {
            let (view, queue) = (view_of(id), state.queue_by_id(id));
            // The metadata has a new queue a little later than its shard.
            let is_summed = view.as_ref().is_some_and(|view| !view.is_hearsay())
                && queue
                    .is_some_and(|it| !it.is_set_aside_store() && it.delayed_exchange.is_none());
            let row = view.as_ref().zip(queue).filter(|_| is_summed);
            let row = row.map(|(view, queue)| (Arc::clone(&queue.vhost), view.gauges(now)));
            if self.rows.get(&id) != row.as_ref() {
                self.by_vhost = None;
                self.rows.remove(&id);
                self.rows.extend(row.map(|row| (id, row)));
            }
            let stays = view.as_ref().is_some_and(|it| !is_summed || !it.capacity.is_steady(now));
            queues.extend(view.filter(|_| !is_summed));
            stays
        });
        debug_assert!(
            all().into_iter().filter(|id| !changed.contains(id)).all(|id| {
                view_of(id).map(|view| view.gauges(now)) == self.rows.get(&id).map(|row| row.1)
            }),
            "a queue has changed unnoticed"
        );
        self.changed = Some(changed);
        let sums = self.by_vhost.get_or_insert_with(|| {
            let mut sums = BTreeMap::<&Arc<str>, QueueGauges>::new();
            for (vhost, gauges) in self.rows.values() {
                sums.entry(vhost).or_default().add(gauges);
            }
            sums.into_iter().map(|(vhost, sum)| (Arc::clone(vhost), sum)).collect()
        });
        ShardView { queues, sums: sums.clone(), ..ShardView::default() }
    }

    /// The queues in the sums of the last view.
    pub(crate) fn counts(&self) -> Vec<(QueueId, QueueCounts)> {
        self.rows.iter().map(|(id, (_, gauges))| (*id, gauges.counts())).collect()
    }
}
