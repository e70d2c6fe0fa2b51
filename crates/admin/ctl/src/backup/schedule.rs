//! Decides which queue a backup reads next, so that it finds the messages that move meanwhile.
//!
//! A message enters its target before it leaves its source, and gets a new sequence number there. A
//! read can therefore miss one only if it finds a *gap* in the numbers. The targets of that queue
//! are then due again, from where their last read ended. Once no queue is due, nothing is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metadata::objects::queue::Queue;
use model::id::QueueId;

use super::is_saved;
use super::routes::Routes;

/// Bounds the time for a cycle in which every queue loses messages faster than they are read.
pub(super) const MAX_READS: u32 = 20;

/// The result of reading a queue to its end.
#[derive(Debug, Clone, Copy)]
pub(super) struct Read {
    /// The first sequence number of the next read; `None` if there must be none.
    pub(super) next: Option<u64>,
    /// Whether a message has left the queue before it was read.
    pub(super) has_gaps: bool,
}

struct Entry {
    queue: Arc<Queue>,
    next: Option<u64>,
    reads: u32,
}

/// The queues of a backup.
pub(super) struct Schedule {
    routes: Routes,
    /// In the order of each pass.
    entries: Vec<Entry>,
    indexes: BTreeMap<QueueId, usize>,
    due: BTreeSet<usize>,
    /// The entry that is being read.
    current: Option<usize>,
    /// The entries that have had gaps since the last update.
    with_gaps: BTreeSet<usize>,
}

impl Schedule {
    pub(super) fn new(routes: Routes) -> Self {
        let queues = routes.sort_queues().into_iter().cloned().collect();
        let (entries, indexes, due, with_gaps) = Default::default();
        let mut this = Self { routes, entries, indexes, due, current: None, with_gaps };
        this.make_due(queues);
        this
    }

    /// Returns a due queue, and the sequence number at which to start. A stream needs only one read
    /// if that is after all others, because no message moves out of it.
    pub(super) fn next(&mut self, with_streams: bool) -> Option<(Arc<Queue>, u64)> {
        let start = self.current.map_or(0, |index| index + 1);
        let index = *self.due.range(start..).chain(self.due.range(..start)).find(|index| {
            let Entry { queue, reads, .. } = &self.entries[**index];
            *reads < MAX_READS && (with_streams || queue.kind.capabilities().destructive_reads)
        })?;
        self.due.remove(&index);
        self.current = Some(index);
        Some((Arc::clone(&self.entries[index].queue), self.entries[index].next?))
    }

    /// Reports the result for the queue that [`Self::next`] has returned.
    pub(super) fn on_read(&mut self, read: Read) {
        let Some(index) = self.current else { return };
        let entry = &mut self.entries[index];
        (entry.next, entry.reads) = (read.next, entry.reads + 1);
        if read.has_gaps {
            self.with_gaps.insert(index);
            let targets = self.routes.targets(&entry.queue).into_iter().cloned().collect();
            self.make_due(targets);
        }
    }

    /// Follows the gaps since the last update along the routes that have appeared meanwhile.
    pub(super) fn update(&mut self, routes: Routes) {
        let old = std::mem::replace(&mut self.routes, routes);
        let with_gaps = std::mem::take(&mut self.with_gaps);
        if self.routes.may_have_missed_routes(&old) && !with_gaps.is_empty() {
            return self.make_due(self.routes.state.all_queues().cloned().collect());
        }
        for index in with_gaps {
            let queue = &self.entries[index].queue;
            let known: BTreeSet<QueueId> = old.targets(queue).iter().map(|it| it.id).collect();
            let new = self.routes.targets(queue).into_iter().filter(|it| !known.contains(&it.id));
            self.make_due(new.cloned().collect());
        }
    }

    /// The queues that are still due. At the end, those have reached [`MAX_READS`].
    pub(super) fn due(&self) -> impl Iterator<Item = &Arc<Queue>> {
        self.due.iter().map(|index| &self.entries[*index].queue)
    }

    fn make_due(&mut self, queues: Vec<Arc<Queue>>) {
        for queue in queues.into_iter().filter(|queue| is_saved(&self.routes.state, queue)) {
            let index = *self.indexes.entry(queue.id).or_insert_with(|| {
                self.entries.push(Entry { queue, next: Some(0), reads: 0 });
                self.entries.len() - 1
            });
            self.due.extend(self.entries[index].next.map(|_| index));
        }
    }
}
