//! Publisher confirm tracking.

use std::collections::VecDeque;

use amqp_codec::ack::Settlement;
use anyhow::{Result, bail, ensure};

/// The send times of one channel's unconfirmed publishes, oldest first. Sequence numbers count from
/// 0, so the delivery tag of a publish is its sequence number plus one.
///
/// ```text
///  seq    first_seq                first_seq + len
///         ├ time ┼ 0 ┼ time ┼ time ┤        0: confirmed out of order
/// ```
#[derive(Debug, Default)]
pub struct ConfirmTracker {
    first_seq: u64,
    sent_at: VecDeque<u64>,
    /// Messages confirmed with `basic.ack`.
    pub acked: u64,
    /// Messages rejected with `basic.nack`.
    pub nacked: u64,
}

impl ConfirmTracker {
    /// The number of unconfirmed publishes.
    pub fn outstanding(&self) -> u64 {
        self.first_seq + self.sent_at.len() as u64 - self.acked - self.nacked
    }

    pub fn outstanding_seqs(&self) -> impl Iterator<Item = u64> {
        let publishes = (self.first_seq..).zip(&self.sent_at);
        publishes.filter(|(_, sent_at)| **sent_at != 0).map(|(seq, _)| seq)
    }

    /// Records a publish. `now` must not be 0.
    #[inline]
    pub fn record_publish(&mut self, now: u64) {
        self.sent_at.push_back(now);
    }

    /// Applies an ack or nack, calling `on_confirmed` with the send time of each message it covers.
    ///
    /// # Errors
    /// Returns an error if the broker confirmed an unknown or already confirmed tag.
    pub fn settle(
        &mut self,
        settlement: Settlement,
        mut on_confirmed: impl FnMut(u64),
    ) -> Result<()> {
        let (tag, multiple, accepted) = match settlement {
            Settlement::Ack { delivery_tag, multiple } => (delivery_tag, multiple, true),
            Settlement::Nack { delivery_tag, multiple, .. } => (delivery_tag, multiple, false),
            Settlement::Reject { .. } => bail!("the broker sent basic.reject"),
        };
        let sent = self.first_seq + self.sent_at.len() as u64;
        // Tag 0 with `multiple` covers all outstanding messages.
        let tag = if tag == 0 && multiple { sent } else { tag };
        ensure!(tag <= sent, "the broker confirmed {tag}, but only {sent} were sent");
        let end = usize::try_from(tag.saturating_sub(self.first_seq))?;
        let start = if multiple { 0 } else { end.saturating_sub(1) };
        let mut count = 0;
        // The range may include tags that are already confirmed.
        for sent_at in self.sent_at.range_mut(start..end).filter(|sent_at| **sent_at != 0) {
            on_confirmed(std::mem::take(sent_at));
            count += 1;
        }
        ensure!(multiple || count == 1, "the broker confirmed {tag} twice");
        while self.sent_at.front() == Some(&0) {
            self.sent_at.pop_front();
            self.first_seq += 1;
        }
        *(if accepted { &mut self.acked } else { &mut self.nacked }) += count;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn ack(delivery_tag: u64, multiple: bool) -> Settlement {
        Settlement::Ack { delivery_tag, multiple }
    }

    #[test]
    fn invalid_confirms_are_detected() {
        let mut confirms = ConfirmTracker::default();
        (0..3).for_each(|_| confirms.record_publish(1));
        let mut settle =
            |settlement| confirms.settle(settlement, |_| ()).map_err(|error| error.to_string());
        assert_eq!(
            settle(ack(4, false)).unwrap_err(),
            "the broker confirmed 4, but only 3 were sent"
        );
        assert_eq!(settle(ack(2, false)), Ok(()));
        assert_eq!(settle(ack(2, false)).unwrap_err(), "the broker confirmed 2 twice");
        assert_eq!(settle(ack(0, true)), Ok(()));
        assert_eq!((confirms.outstanding(), confirms.acked), (0, 3));
    }

    proptest! {
        #[test]
        fn outstanding_tags_match_set_model(
            steps in prop::collection::vec((0..3_u8, any::<prop::sample::Index>(), any::<bool>()), 0..200),
        ) {
            let (mut confirms, mut outstanding, mut next) = (ConfirmTracker::default(), BTreeSet::new(), 1_u64);
            for (operation, choice, accepted) in steps {
                if operation == 0 || outstanding.is_empty() {
                    confirms.record_publish(1000 + next);
                    outstanding.insert(next);
                    next += 1;
                    continue;
                }
                let multiple = operation == 1;
                let tags: Vec<u64> = outstanding.iter().copied().collect();
                let tag = tags[choice.index(tags.len())];
                let settlement = if accepted {
                    ack(tag, multiple)
                } else {
                    Settlement::Nack { delivery_tag: tag, multiple, requeue: false }
                };
                let expected: Vec<u64> = tags
                    .iter()
                    .copied()
                    .filter(|other| if multiple { *other <= tag } else { *other == tag })
                    .collect();
                let mut actual = Vec::new();
                confirms.settle(settlement, |sent_at| actual.push(sent_at - 1000)).unwrap();
                prop_assert_eq!(&actual, &expected);
                outstanding.retain(|other| !expected.contains(other));
                prop_assert_eq!(confirms.outstanding(), outstanding.len() as u64);
                prop_assert!(confirms.outstanding_seqs().eq(outstanding.iter().map(|tag| tag - 1)));
            }
            prop_assert_eq!(confirms.acked + confirms.nacked + outstanding.len() as u64, next - 1);
        }
    }
}
