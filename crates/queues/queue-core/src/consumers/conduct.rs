//! What a queue remembers about a consumer in order to [assign blame](crate::queue).

use std::collections::VecDeque;

use model::id::Seq;
use model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::{Consumer, ConsumerSlot, Consumers};

/// Stays at its default in a queue that assigns no blame.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Conduct {
    pub(crate) has_settled: bool,
    /// The consumer was cancelled in a clean stop.
    pub(crate) is_stopping: bool,
    /// The latest rejections since the last acknowledgement, which a cancel would take back.
    pub(crate) rejected: VecDeque<(Seq, Timestamp)>,
    /// When suspects began to hold up the consumer.
    pub(crate) trials_since: Option<Timestamp>,
    /// Why the consumer receives nothing, and until when at most.
    pub(super) isolation: Option<(Isolation, Timestamp)>,
}

/// Ends when the consumer has settled its last message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Isolation {
    /// The next message is a suspect. Also ends with a [`Self::SoleTrial`].
    Waiting,
    /// The consumer holds a suspect.
    Trial,
    /// Like `Trial`, and no other consumer begins one meanwhile.
    SoleTrial,
}

impl Consumer {
    pub(crate) fn isolated_until(&self) -> Option<Timestamp> {
        self.conduct.isolation.map(|(_, until)| until)
    }
}

impl Consumers {
    pub(crate) fn has_sole_trial(&self) -> bool {
        self.has_sole_trial
    }

    /// The caller must update the rotation.
    pub(crate) fn isolate(&mut self, slot: ConsumerSlot, isolation: Isolation, until: Timestamp) {
        self.has_sole_trial |= isolation == Isolation::SoleTrial;
        self.at_mut(slot).conduct.isolation = Some((isolation, until));
    }

    pub(crate) fn end_isolation(&mut self, slot: ConsumerSlot) {
        let Some((isolation, _)) = self.at_mut(slot).conduct.isolation.take() else { return };
        self.update_rotation(slot);
        if isolation == Isolation::SoleTrial {
            self.has_sole_trial = false;
            let is_waiting = |slot: &_| {
                matches!(self.at(*slot).conduct.isolation, Some((Isolation::Waiting, _)))
            };
            for slot in self.slots().filter(is_waiting).collect::<Vec<_>>() {
                self.end_isolation(slot);
            }
        }
    }
}
