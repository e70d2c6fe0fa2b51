//! Tracks ranges of sequence numbers that were never assigned, so that scans can skip them. In a
//! cluster, a queue jumps to a new range each time a node starts it.

use model::id::Seq;

/// Shorter gaps are not recorded and are scanned like removed messages.
const MIN_GAP_LEN: u64 = 1 << 32;

/// The large gaps in a queue's sequence numbers.
#[derive(Debug, Default)]
pub(super) struct SeqGaps {
    last_used: u64,
    /// Inclusive ranges in ascending order.
    ranges: Vec<(u64, u64)>,
}

impl SeqGaps {
    /// Records a used sequence number. Must be called in ascending order.
    pub(super) fn mark_used(&mut self, seq: Seq) {
        if seq.0 > self.last_used && seq.0 - self.last_used > MIN_GAP_LEN {
            self.ranges.push((self.last_used + 1, seq.0 - 1));
        }
        self.last_used = self.last_used.max(seq.0);
    }

    /// If `seq` is in a gap, returns the first sequence number after that gap.
    pub(super) fn next_after_gap(&self, seq: u64) -> Option<u64> {
        let index = self.ranges.partition_point(|(_, last)| *last < seq);
        let (first, last) = self.ranges.get(index)?;
        (*first <= seq).then_some(last + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unassigned_ranges_are_skipped() {
        let mut gaps = SeqGaps::default();
        let (second, third) = (2 << 40, 3 << 40);
        for seq in [1, 2, 900, second + 1, second + 7, third] {
            gaps.mark_used(Seq(seq));
        }
        for seq in [1, 3, 900, second + 1, second + 3, second + 7, third, third + 1] {
            assert_eq!(gaps.next_after_gap(seq), None, "{seq}");
        }
        assert_eq!(gaps.next_after_gap(901), Some(second + 1));
        assert_eq!(gaps.next_after_gap(second), Some(second + 1));
        assert_eq!(gaps.next_after_gap(second + 8), Some(third));
    }
}
