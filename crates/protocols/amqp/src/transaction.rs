//! Buffers the publishes and settlements of a transactional channel until `tx.commit`.

use client_api::request::{Outcome, Publish, Unsettled};

use crate::unsettled::TaggedMessage;

/// Publishes and settlements since the last commit or rollback.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    bytes: usize,
    publishes: Vec<Publish>,
    pub(crate) settlements: Vec<(Vec<TaggedMessage>, Outcome)>,
}

impl Transaction {
    /// Buffers a publish. The message is copied so that a long transaction does not pin the read
    /// buffer.
    pub(crate) fn publish(&mut self, publish: &Publish) {
        let message = publish.message.detach();
        self.bytes += message.buffer_len() + size_of::<Publish>();
        let &Publish { channel, confirm, mandatory, .. } = publish;
        self.publishes.push(Publish { channel, confirm, mandatory, message, options: None });
    }

    /// Memory used by the buffered publishes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    pub(crate) fn publish_count(&self) -> usize {
        self.publishes.len()
    }

    pub(crate) fn settlement_count(&self) -> usize {
        self.settlements.iter().map(|(tagged, _)| tagged.len()).sum()
    }

    pub(crate) fn take_publishes(&mut self) -> Vec<Publish> {
        self.bytes = 0;
        std::mem::take(&mut self.publishes)
    }

    /// Removes all settlements, so that their messages can be restored as unsettled.
    pub(crate) fn take_settled(&mut self) -> Vec<TaggedMessage> {
        self.settlements.drain(..).flat_map(|(tagged, _)| tagged).collect()
    }

    /// The messages settled in this transaction.
    pub(crate) fn settled(&self) -> impl Iterator<Item = Unsettled> {
        self.settlements.iter().flat_map(|(tagged, _)| tagged).map(|tagged| tagged.message)
    }

    /// Returns the batch to which settlements with this outcome are appended.
    pub(crate) fn settle_batch(&mut self, outcome: Outcome) -> &mut Vec<TaggedMessage> {
        if self.settlements.last().is_none_or(|(_, last)| *last != outcome) {
            self.settlements.push((Vec::new(), outcome));
        }
        &mut self.settlements.last_mut().expect("settlements is not empty").0
    }
}
