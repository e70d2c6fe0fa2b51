//! Tracks refused commands, so that a resent command is refused again if the first response was
//! lost with its leader.

use std::collections::BTreeMap;

use model::sequencing::NodeBoot;
use serde::{Deserialize, Serialize};

/// Maximum number of ranges per sender.
const MAX_RANGES: usize = 128;

/// The numbers of each sender's refused commands, as inclusive ranges.
///
/// Senders do not acknowledge refusals, so the size is bounded by merging the two oldest ranges
/// beyond [`MAX_RANGES`]. The commands between them were most likely answered long ago. If not, the
/// sender gets a spurious nack, or repeats a purge that its caller still waits for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RefusedCommands(BTreeMap<NodeBoot, Vec<(u64, u64)>>);

impl RefusedCommands {
    /// Records a refusal. `number` must be higher than the sender's earlier refusals.
    pub(crate) fn add(&mut self, sender: NodeBoot, number: u64) {
        let ranges = self.0.entry(sender).or_default();
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == number => *last = number,
            _ => ranges.push((number, number)),
        }
        if ranges.len() > MAX_RANGES {
            let (first, _) = ranges.remove(0);
            ranges[0].0 = first;
        }
    }

    /// Records that any command of a new sender before `end` may have been refused.
    pub(crate) fn add_all_before(&mut self, sender: NodeBoot, end: u64) {
        if end > 1 {
            self.0.insert(sender, vec![(1, end - 1)]);
        }
    }

    /// Whether an already applied command was refused.
    pub(crate) fn contains(&self, sender: NodeBoot, number: u64) -> bool {
        self.0.get(&sender).is_some_and(|ranges| {
            let after = ranges.partition_point(|(first, _)| *first <= number);
            after.checked_sub(1).is_some_and(|index| number <= ranges[index].1)
        })
    }

    /// Removes the earlier boots of the sender's node, which can send no more commands.
    pub(crate) fn remove_earlier_boots(&mut self, sender: NodeBoot) {
        self.0.retain(|other, _| other.node != sender.node || other.boot >= sender.boot);
    }
}

#[cfg(test)]
mod tests {
    use model::id::NodeId;

    use super::*;

    const LOCAL: NodeBoot = NodeBoot { node: NodeId(7), boot: 1 };

    #[test]
    fn keeps_all_refusals_and_only_old_false_positives() {
        let mut refusals = RefusedCommands::default();
        let was_refused = |number: u64| number % 7 < 3;
        for number in (1..=10_000).filter(|number| was_refused(*number)) {
            refusals.add(LOCAL, number);
        }
        let oldest = 10_000 - 7 * (MAX_RANGES as u64 - 1);
        for number in 1..=10_000 {
            let recorded = refusals.contains(LOCAL, number);
            assert!(recorded || !was_refused(number), "{number} was refused");
            assert!(
                !recorded || was_refused(number) || number < oldest,
                "{number} was not refused"
            );
        }
        let next = NodeBoot { boot: 2, ..LOCAL };
        assert!(!refusals.contains(next, 1));
        refusals.remove_earlier_boots(next);
        assert_eq!(refusals, RefusedCommands::default());
    }
}
