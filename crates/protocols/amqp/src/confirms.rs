//! Coalesces the publisher confirms of one channel.
//!
//! ```text
//!   written, or in `run`      window (may be empty)            pending
//!   … 5 6 7 8               | 9:pending 10:acc 11:ref 12:acc | 13 14 …
//!                             └ base                                   └ next
//! ```
//!
//! The broker may confirm in any order. In-order confirms form a run, which is written as one
//! `basic.ack` with `multiple`. A confirm that overtakes a pending publish is written individually.
//! A refusal ends the run, so `multiple` never covers a refused or pending publish.
//!
//! The numbers given to the broker continue where those of earlier channels ended. A channel may be
//! closed and reopened while confirms are in flight, and these must not match new publishes.

use std::collections::VecDeque;

/// A `basic.ack` or `basic.nack` to send to the publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConfirmFrame {
    pub(crate) number: u64,
    pub(crate) multiple: bool,
    /// `true` for `basic.ack`, `false` for `basic.nack`.
    pub(crate) accepted: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConfirmState {
    Pending,
    /// Accepted; not written yet.
    Accepted,
    /// Accepted and written individually.
    AcceptedWritten,
    /// Refused; not written yet.
    Refused,
    RefusedWritten,
}

/// Tracks the unconfirmed publishes of a channel in confirm mode.
#[derive(Debug, Default)]
pub(crate) struct ConfirmTracker {
    /// The broker's confirm number minus the client's.
    offset: u64,
    next: u64,
    base: u64,
    window: VecDeque<ConfirmState>,
    /// Last number and length of the current, unwritten run.
    run: Option<(u64, u64)>,
    /// Completed runs and refusals that have not been written yet.
    ready: Vec<ConfirmFrame>,
    /// Numbers resolved ahead of `base` since the last flush.
    out_of_order: Vec<u64>,
    pending: u64,
}

impl ConfirmTracker {
    /// `offset` must be at least the highest confirm number that the broker has received for this
    /// channel number.
    pub(crate) fn new(offset: u64) -> Self {
        Self { offset, next: 1, base: 1, ..Self::default() }
    }

    /// Registers a publish and returns its confirm number for the broker.
    pub(crate) fn allocate_number(&mut self) -> u64 {
        self.next += 1;
        self.pending += 1;
        self.offset + self.next - 1
    }

    /// The number of publishes that the broker has neither accepted nor refused.
    pub(crate) fn pending(&self) -> u64 {
        self.pending
    }

    /// Records the result of a publish. Unknown and already resolved numbers are ignored.
    pub(crate) fn resolve(&mut self, number: u64, accepted: bool) {
        let Some(number) = number.checked_sub(self.offset) else { return };
        if number < self.base || number >= self.next {
            return;
        }
        if number == self.base && self.window.is_empty() && accepted {
            self.base += 1;
            self.pending -= 1;
            self.extend_run(number);
            return;
        }
        let index = usize::try_from(number - self.base).expect("a window fits in memory");
        if self.window.len() <= index {
            self.window.resize(index + 1, ConfirmState::Pending);
        }
        if self.window[index] != ConfirmState::Pending {
            return;
        }
        self.pending -= 1;
        self.window[index] = if accepted { ConfirmState::Accepted } else { ConfirmState::Refused };
        if index == 0 {
            self.advance_window();
        } else {
            self.out_of_order.push(number);
        }
    }

    /// Moves resolved entries from the front of the window into runs.
    fn advance_window(&mut self) {
        while let Some(&state) = self.window.front() {
            match state {
                ConfirmState::Pending => break,
                ConfirmState::Accepted => self.extend_run(self.base),
                ConfirmState::AcceptedWritten => {}
                ConfirmState::Refused => {
                    self.end_run();
                    let number = self.base;
                    self.ready.push(ConfirmFrame { number, multiple: false, accepted: false });
                }
                ConfirmState::RefusedWritten => self.end_run(),
            }
            self.window.pop_front();
            self.base += 1;
        }
    }

    fn extend_run(&mut self, number: u64) {
        self.run = Some((number, self.run.map_or(1, |(_, length)| length + 1)));
    }

    fn end_run(&mut self) {
        if let Some((number, length)) = self.run.take() {
            self.ready.push(ConfirmFrame { number, multiple: length > 1, accepted: true });
        }
    }

    /// Passes all unwritten confirms to `write`, in ascending order.
    pub(crate) fn flush(&mut self, mut write: impl FnMut(ConfirmFrame)) {
        self.ready.drain(..).for_each(&mut write);
        if let Some((number, length)) = self.run.take() {
            write(ConfirmFrame { number, multiple: length > 1, accepted: true });
        }
        self.out_of_order.sort_unstable();
        for number in self.out_of_order.drain(..) {
            // Numbers below `base` were already written above.
            let Some(index) = number.checked_sub(self.base) else { continue };
            let state =
                &mut self.window[usize::try_from(index).expect("index is within the window")];
            let accepted = *state == ConfirmState::Accepted;
            *state =
                if accepted { ConfirmState::AcceptedWritten } else { ConfirmState::RefusedWritten };
            write(ConfirmFrame { number, multiple: false, accepted });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn flush_frames(confirms: &mut ConfirmTracker) -> Vec<(u64, bool, bool)> {
        let mut out = Vec::new();
        confirms.flush(|frame| out.push((frame.number, frame.multiple, frame.accepted)));
        out
    }

    #[test]
    fn in_order_confirms_are_coalesced() {
        let mut confirms = ConfirmTracker::new(0);
        for _ in 0..10 {
            confirms.allocate_number();
        }
        for number in 1..=7 {
            confirms.resolve(number, true);
        }
        assert_eq!(flush_frames(&mut confirms), [(7, true, true)]);
        confirms.resolve(8, true);
        assert_eq!(flush_frames(&mut confirms), [(8, false, true)]);
        assert_eq!(confirms.pending(), 2);
    }

    #[test]
    fn runs_end_at_refused_and_pending_numbers() {
        let mut confirms = ConfirmTracker::new(0);
        for _ in 0..9 {
            confirms.allocate_number();
        }
        for (number, accepted) in
            [(2, true), (1, true), (3, false), (4, true), (5, true), (7, true), (8, false)]
        {
            confirms.resolve(number, accepted);
        }
        assert_eq!(
            flush_frames(&mut confirms),
            [
                (2, true, true),
                (3, false, false),
                (5, true, true),
                (7, false, true),
                (8, false, false)
            ]
        );
        confirms.resolve(9, true);
        confirms.resolve(6, true);
        assert_eq!(flush_frames(&mut confirms), [(6, false, true), (9, false, true)]);
        assert_eq!(confirms.pending(), 0);
    }

    proptest! {
        /// Holds for any resolution order and any flush points.
        #[test]
        fn each_publish_is_confirmed_exactly_once(
            decisions in prop::collection::vec((any::<u32>(), prop::bool::weighted(0.8), any::<bool>()), 1..60),
        ) {
            let mut confirms = ConfirmTracker::new(0);
            for _ in 0..decisions.len() {
                confirms.allocate_number();
            }
            let mut order: Vec<usize> = (0..decisions.len()).collect();
            order.sort_by_key(|&index| decisions[index].0 as usize % 8 + index);
            let mut open: BTreeMap<u64, bool> =
                decisions.iter().enumerate().map(|(i, d)| (i as u64 + 1, d.1)).collect();
            let mut decided = std::collections::BTreeSet::new();
            let mut refused = std::collections::BTreeSet::new();
            for index in order {
                let (_, accepted, flush) = decisions[index];
                confirms.resolve(index as u64 + 1, accepted);
                decided.insert(index as u64 + 1);
                if !accepted {
                    refused.insert(index as u64 + 1);
                }
                if !flush {
                    continue;
                }
                let mut last = 0;
                for (number, multiple, accepted) in flush_frames(&mut confirms) {
                    prop_assert!(number > last);
                    last = number;
                    prop_assert_eq!(open.get(&number), Some(&accepted));
                    if multiple {
                        let covered: Vec<u64> = open.range(..=number).map(|(n, _)| *n).collect();
                        prop_assert!(covered.len() > 1);
                        for number in covered {
                            prop_assert!(decided.contains(&number) && !refused.contains(&number));
                            open.remove(&number);
                        }
                    } else {
                        open.remove(&number);
                    }
                }
                prop_assert!(open.keys().all(|number| !decided.contains(number)));
            }
        }
    }
}
