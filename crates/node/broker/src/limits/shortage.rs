//! Decides which queues cause a shortage of one resource on this node. Performs no I/O.
//!
//! ```text
//!  used ─────────────────────┬─────────────────────┬──────────────────────┤ alarm
//!                            │ queues are measured │ reserve: the queues  │
//!                           80 %   and named       │ that grow are marked │
//! ```
//!
//! A queue is judged by its *growth*: its size minus its lowest size since twice the reserve was left. A stream
//! at its retention limit, or a backlog that is being consumed, is therefore not marked however large
//! it is. The unmarked queues together may grow by a quarter of what is left, so that each further
//! cause leaves room for the others.

use std::collections::BTreeMap;

use model::id::QueueId;

/// The reserve is a tenth of the capacity, but no more than this.
const MAX_RESERVE_BYTES: u64 = 4 << 30;
/// The largest queues that are named before any is marked.
const NAMED_QUEUES: usize = 3;

/// The state of a resource, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Space {
    /// The bytes that the node uses, plus `headroom`.
    pub(super) capacity: u64,
    /// The bytes that are left until the alarm.
    pub(super) headroom: u64,
    /// The lowest useful reserve.
    pub(super) min_reserve: u64,
}

impl Space {
    fn reserve(self) -> u64 {
        (self.capacity / 10).min(MAX_RESERVE_BYTES).max(self.min_reserve.min(self.capacity / 2))
    }

    /// Whether the queues must be measured.
    pub(super) fn is_low(self) -> bool {
        self.headroom < (self.capacity / 5).max(2 * self.reserve())
    }
}

#[derive(Debug, Clone, Copy)]
struct Backlog {
    bytes: u64,
    lowest_bytes: u64,
    /// The growth for which the queue was marked.
    mark: Option<u64>,
}

impl Backlog {
    fn growth(self) -> u64 {
        self.bytes - self.lowest_bytes
    }
}

/// The queues of this node while a resource [is low](Space::is_low).
#[derive(Debug, Default)]
pub(super) struct Shortage {
    queues: BTreeMap<QueueId, Backlog>,
    /// Whether the node has begun to use its reserve.
    pub(super) is_short: bool,
}

/// The ID, the lowest size and the growth at the time of marking, of each marked queue.
pub(super) type SavedMarks = Vec<(QueueId, u64, u64)>;

impl Shortage {
    /// Continues after a restart, which would otherwise give each cause a new allowance.
    pub(super) fn restore(marks: &SavedMarks) -> Self {
        let backlog = |&(id, lowest_bytes, mark)| {
            (id, Backlog { bytes: lowest_bytes, lowest_bytes, mark: Some(mark) })
        };
        Self { queues: marks.iter().map(backlog).collect(), is_short: !marks.is_empty() }
    }

    pub(super) fn marks(&self) -> SavedMarks {
        self.queues.iter().filter_map(|(id, it)| Some((*id, it.lowest_bytes, it.mark?))).collect()
    }

    /// Takes the sizes of all queues on this node, including the empty ones. Marks no further queue
    /// unless `may_mark`.
    pub(super) fn update(&mut self, space: Space, sizes: BTreeMap<QueueId, u64>, may_mark: bool) {
        let reserve = space.reserve();
        // On a large disk, queues are named long before their growth matters.
        let is_near = space.headroom < 2 * reserve;
        // Compaction alone moves the free space by several segments.
        self.is_short = space.headroom < reserve || (self.is_short && is_near);
        let track = |(id, bytes): (QueueId, u64)| {
            let old = self.queues.get(&id);
            let lowest_bytes =
                old.filter(|_| is_near).map_or(bytes, |old| old.lowest_bytes.min(bytes));
            let mark = old.and_then(|old| old.mark).filter(|_| self.is_short);
            (id, Backlog { bytes, lowest_bytes, mark })
        };
        self.queues = sizes.into_iter().map(track).collect();
        if !self.is_short {
            return;
        }
        let allowance = (space.headroom / 4).max(reserve / 8);
        let mut queues: Vec<_> = self.queues.values_mut().collect();
        queues.sort_by_key(|queue| queue.growth());
        let mut unmarked: u64 =
            queues.iter().filter(|it| it.mark.is_none()).map(|it| it.growth()).sum();
        // A mark ends only well below the growth that has caused it, so that it does not flap.
        for queue in &mut queues {
            let growth = queue.growth();
            // An empty Raft log still takes some space.
            let fits = growth <= allowance / 16 || unmarked + growth <= allowance / 2;
            if queue.mark.take_if(|mark| fits && growth <= *mark / 2).is_some() {
                unmarked += growth;
            }
        }
        // Queues that grow alike are marked together. One by one, each would get a new allowance.
        let mut smallest_cause = u64::MAX;
        for queue in queues.iter_mut().rev().filter(|queue| may_mark && queue.mark.is_none()) {
            let growth = queue.growth();
            if unmarked > allowance {
                smallest_cause = growth;
            }
            if growth > smallest_cause / 2 {
                (queue.mark, unmarked) = (Some(growth), unmarked - growth);
            }
        }
    }

    /// The queues to report, largest first, each with its size and whether it is marked. Without
    /// a marked queue, these are the largest ones, unless all queues together are small.
    pub(super) fn causes(&self, space: Space) -> Vec<(QueueId, u64, bool)> {
        let mut queues: Vec<_> =
            self.queues.iter().map(|(id, it)| (*id, it.bytes, it.mark.is_some())).collect();
        queues.sort_by_key(|(_, bytes, _)| std::cmp::Reverse(*bytes));
        if queues.iter().any(|(.., is_marked)| *is_marked) {
            queues.retain(|(.., is_marked)| *is_marked);
            return queues;
        }
        let total: u64 = queues.iter().map(|(_, bytes, _)| bytes).sum();
        let largest = queues.first().map_or(0, |(_, bytes, _)| *bytes);
        queues.truncate(if total > space.reserve() / 16 { NAMED_QUEUES } else { 0 });
        queues.retain(|(_, bytes, _)| *bytes > largest / 4);
        queues
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: [u64; 0] = [];

    /// A resource of 10,000 bytes, whose reserve is 1,000.
    fn space(headroom: u64) -> Space {
        Space { capacity: 10_000, headroom, min_reserve: 0 }
    }

    /// Returns the positions of the marked queues.
    fn step(shortage: &mut Shortage, headroom: u64, sizes: &[u64]) -> Vec<u64> {
        shortage.update(space(headroom), (0..).map(QueueId).zip(sizes.to_vec()).collect(), true);
        shortage
            .queues
            .iter()
            .filter(|(_, queue)| queue.mark.is_some())
            .map(|(id, _)| id.0)
            .collect()
    }

    #[test]
    fn the_cause_is_named_at_80_percent_and_marked_at_90() {
        assert!(!space(2000).is_low() && space(1999).is_low());
        let mut shortage = Shortage::default();
        assert_eq!(step(&mut shortage, 1999, &[10, 7000]), NONE);
        assert_eq!(shortage.causes(space(1999)), [(QueueId(1), 7000, false)]);
        assert_eq!(step(&mut shortage, 1000, &[20, 7990]), NONE);
        assert_eq!(step(&mut shortage, 999, &[20, 7991]), [1]);
        assert_eq!(shortage.causes(space(999)), [(QueueId(1), 7991, true)]);
    }

    #[test]
    fn small_queues_are_not_blamed_for_other_users_of_the_resource() {
        let mut shortage = Shortage::default();
        step(&mut shortage, 1900, &[0, 0]);
        assert_eq!(step(&mut shortage, 1, &[30, 30]), NONE);
        assert_eq!(shortage.causes(space(1)), []);
    }

    #[test]
    fn a_large_queue_that_does_not_grow_is_not_marked() {
        let mut shortage = Shortage::default();
        step(&mut shortage, 1900, &[7000, 0]);
        step(&mut shortage, 1500, &[6950, 450]);
        assert_eq!(step(&mut shortage, 900, &[7000, 1000]), [1]);
    }

    #[test]
    fn growth_long_before_the_shortage_of_a_large_disk_is_forgotten() {
        const GIB: u64 = 1 << 30;
        let mut shortage = Shortage::default();
        for (headroom, stream, backlog) in [(150, 0, 0), (100, 50, 0), (7, 50, 93), (3, 50, 97)] {
            let space = Space { capacity: 1000 * GIB, headroom: headroom * GIB, min_reserve: 0 };
            let sizes = [(QueueId(0), stream * GIB), (QueueId(1), backlog * GIB)];
            shortage.update(space, sizes.into(), true);
        }
        assert_eq!(shortage.causes(space(0)), [(QueueId(1), 97 * GIB, true)]);
    }

    #[test]
    fn a_drained_queue_is_released_however_much_the_others_have_grown() {
        let mut shortage = Shortage::default();
        step(&mut shortage, 1900, &[0, 0]);
        assert_eq!(step(&mut shortage, 900, &[1000, 200]), [0]);
        assert_eq!(step(&mut shortage, 900, &[5, 200]), NONE);
    }

    #[test]
    fn a_mark_survives_a_restart() {
        let mut shortage = Shortage::default();
        step(&mut shortage, 1900, &[5000, 0]);
        step(&mut shortage, 900, &[5000, 1000]);
        let mut restarted = Shortage::restore(&shortage.marks());
        assert_eq!(step(&mut restarted, 1200, &[5000, 1000]), [1]);
        assert_eq!(step(&mut restarted, 1200, &[5000, 0]), NONE);
    }

    #[test]
    fn a_mark_lasts_until_the_shortage_or_the_growth_has_clearly_ended() {
        for (headroom, size) in [(2000, 1000), (900, 112)] {
            let mut shortage = Shortage::default();
            step(&mut shortage, 1900, &[0]);
            assert_eq!(step(&mut shortage, 900, &[1000]), [0]);
            assert_eq!(step(&mut shortage, 1999, &[1000]), [0]);
            assert_eq!(step(&mut shortage, 900, &[113]), [0]);
            assert_eq!(step(&mut shortage, headroom, &[size]), NONE);
        }
    }

    #[test]
    fn many_growing_queues_are_all_marked_before_the_alarm() {
        let (mut shortage, mut sizes, mut headroom) = (Shortage::default(), [0; 50], 1999);
        for _ in 0..1000 {
            let marked = step(&mut shortage, headroom, &sizes);
            for (_, size) in (0..).zip(&mut sizes).filter(|(id, _)| !marked.contains(id)) {
                (*size, headroom) = (*size + 1, headroom - 1);
            }
        }
        assert_eq!(step(&mut shortage, headroom, &sizes).len(), 50);
        assert!(headroom > 900, "{headroom}");
    }

    #[test]
    fn the_reserve_suits_small_and_large_disks() {
        let reserve = |capacity| Space { capacity, headroom: 0, min_reserve: 100 << 20 }.reserve();
        assert_eq!([80 << 20, 500 << 20, 1 << 40].map(reserve), [40 << 20, 100 << 20, 4 << 30]);
    }
}
