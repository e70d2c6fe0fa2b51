//! Publisher confirm tracking.

use std::collections::VecDeque;

use amqp_codec::ack::Settlement;

/// The send times of one channel's unconfirmed publishes, oldest first.
///
/// ```text
///  tag    first_tag                first_tag + len
///         ├ time ┼ 0 ┼ time ┼ time ┤        0: confirmed out of order
/// ```
#[derive(Debug)]
pub struct ConfirmTracker {
    first_tag: u64,
    sent_at: VecDeque<u64>,
    outstanding: usize,
    /// Messages confirmed with `basic.ack`.
    pub acked: u64,
    /// Messages rejected with `basic.nack`.
    pub nacked: u64,
}

impl Default for ConfirmTracker {
    fn default() -> Self {
        Self { first_tag: 1, sent_at: VecDeque::new(), outstanding: 0, acked: 0, nacked: 0 }
    }
}

impl ConfirmTracker {
    /// The number of unconfirmed publishes.
    pub fn outstanding(&self) -> usize {
        self.outstanding
    }

    pub fn outstanding_tags(&self) -> impl Iterator<Item = u64> {
        (self.first_tag..)
            .zip(&self.sent_at)
            .filter(|(_, sent_at)| **sent_at != 0)
            .map(|(tag, _)| tag)
    }

    /// Records a publish. `now` must not be 0.
    #[inline]
    pub fn record_publish(&mut self, now: u64) {
        self.sent_at.push_back(now);
        self.outstanding += 1;
    }

    /// Applies an ack or nack, calling `on_confirmed` with the send time of each message it covers.
    ///
    /// # Errors
    /// Returns an error if the broker confirmed an unknown or already confirmed tag.
    pub fn settle(
        &mut self,
        settlement: Settlement,
        mut on_confirmed: impl FnMut(u64),
    ) -> Result<(), String> {
        let (tag, multiple, accepted) = match settlement {
            Settlement::Ack { delivery_tag, multiple } => (delivery_tag, multiple, true),
            Settlement::Nack { delivery_tag, multiple, .. } => (delivery_tag, multiple, false),
            Settlement::Reject { .. } => return Err("the broker sent basic.reject".to_owned()),
        };
        let end = self.first_tag + self.sent_at.len() as u64;
        // Tag 0 with `multiple` covers all outstanding messages.
        let tag = if tag == 0 && multiple { end - 1 } else { tag };
        if tag >= end {
            return Err(format!("the broker confirmed {tag}, but only {} were sent", end - 1));
        }
        let mut count = 0;
        let mut confirm = |sent_at: &mut u64| {
            if *sent_at != 0 {
                on_confirmed(std::mem::take(sent_at));
                count += 1;
            }
        };
        if multiple {
            // The range may include tags that are already confirmed.
            let covered = (tag + 1).saturating_sub(self.first_tag);
            let covered = usize::try_from(covered).expect("bounded by the number of publishes");
            self.sent_at.drain(..covered).for_each(|mut sent_at| confirm(&mut sent_at));
            self.first_tag += covered as u64;
        } else if let Some(sent_at) = tag
            .checked_sub(self.first_tag)
            .and_then(|index| self.sent_at.get_mut(usize::try_from(index).ok()?))
            .filter(|sent_at| **sent_at != 0)
        {
            confirm(sent_at);
        } else {
            return Err(format!("the broker confirmed {tag} twice"));
        }
        while self.sent_at.front() == Some(&0) {
            self.sent_at.pop_front();
            self.first_tag += 1;
        }
        self.outstanding -= count;
        *(if accepted { &mut self.acked } else { &mut self.nacked }) += count as u64;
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
        let mut settle = |settlement| confirms.settle(settlement, |_| ());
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
                prop_assert_eq!(confirms.outstanding(), outstanding.len());
                prop_assert!(confirms.outstanding_tags().eq(outstanding.iter().copied()));
            }
            prop_assert_eq!(confirms.acked + confirms.nacked + outstanding.len() as u64, next - 1);
        }
    }
}
