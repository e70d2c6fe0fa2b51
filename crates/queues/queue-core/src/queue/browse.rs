//! Lists the messages of a queue in all states, in sequence number order.

use std::collections::BTreeMap;

use model::id::{ConsumerId, Seq};
use model::time::Timestamp;

use super::Queue;
use crate::consumers::Consumer;
use crate::message::SortedRun;
use crate::meta::MessageMeta;

/// The stage of a message's life cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    Ready,
    /// Delivered, assigned to a consumer and waiting for credit, or acquired for a move.
    Unsettled,
    Delayed,
    DeadLetter,
}

/// The holder of an unsettled message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HolderId {
    /// A consumer, which may have been cancelled since.
    Consumer(ConsumerId),
    /// A connection that fetched the message with `basic.get`.
    Get,
    /// A move that is copying the message to another queue.
    Move,
}

/// Messages in ascending order, each with a label such as its stage.
type Source<'a, T> = Box<dyn Iterator<Item = (Seq, MessageMeta, T)> + 'a>;

/// The next message of a source, and the rest of the source.
type Head<'a, T> = (MessageMeta, T, Source<'a, T>);

impl Queue {
    /// The highest sequence number enqueued so far.
    pub fn last_seq(&self) -> Option<Seq> {
        self.last_seq
    }

    /// Iterates over the messages from sequence number `first` on. Starting costs one search per
    /// priority level and consumer, regardless of how many messages precede `first`. Ends at
    /// [`Queue::loaded_until`].
    pub fn browse(&self, first: Seq) -> impl Iterator<Item = (Seq, MessageMeta, Stage)> {
        let dead_letters = self.dead_letters.iter_from(first);
        let mut sources: Vec<Source<'_, Stage>> = vec![
            Box::new(dead_letters.map(|(seq, meta)| (seq, meta, Stage::DeadLetter))),
            to_source(Box::new(self.delayed.iter_from(first)), Stage::Delayed, false),
        ];
        for run in self.ready.runs_from(first) {
            sources.push(to_source(run, Stage::Ready, false));
        }
        for run in self.unsettled_gets.runs_from(first) {
            sources.push(to_source(run, Stage::Unsettled, true));
        }
        // Acquiring a message does not deliver it.
        for run in self.acquired.runs_from(first) {
            sources.push(to_source(run, Stage::Unsettled, false));
        }
        for consumer in self.consumers_with_messages() {
            for run in consumer.unsettled.runs_from(first) {
                sources.push(to_source(run, Stage::Unsettled, true));
            }
            let assigned = consumer.credit.waiting().iter_from(first);
            sources.push(to_source(Box::new(assigned), Stage::Unsettled, false));
        }
        let end = self.loaded_until(first);
        merge(sources).take_while(move |(seq, ..)| end.is_none_or(|end| *seq < end))
    }

    /// Like [`Queue::browse`], but visits only unsettled messages and yields their holders.
    /// [`MessageMeta::delivered`] does not count the current delivery.
    pub fn browse_unsettled(
        &self,
        first: Seq,
    ) -> impl Iterator<Item = (Seq, MessageMeta, HolderId)> {
        let mut sources = Vec::new();
        for run in self.unsettled_gets.runs_from(first) {
            sources.push(to_source(run, HolderId::Get, false));
        }
        for run in self.acquired.runs_from(first) {
            sources.push(to_source(run, HolderId::Move, false));
        }
        for consumer in self.consumers_with_messages() {
            let holder = HolderId::Consumer(consumer.subscription.consumer);
            for run in consumer.unsettled.runs_from(first) {
                sources.push(to_source(run, holder, false));
            }
            let assigned = consumer.credit.waiting().iter_from(first);
            sources.push(to_source(Box::new(assigned), holder, false));
        }
        merge(sources)
    }

    /// Skips idle consumers, because each source allocates and a queue can have thousands.
    fn consumers_with_messages(&self) -> impl Iterator<Item = &Consumer> {
        let all = self.consumers.iter();
        all.filter(|it| !it.unsettled.is_empty() || !it.credit.waiting().is_empty())
    }

    /// When `holder` received an unsettled message. `None` while the message waits for credit.
    pub fn delivered_at(&self, holder: HolderId, seq: Seq) -> Option<Timestamp> {
        match holder {
            HolderId::Consumer(id) => self.consumers.get(id)?.unsettled.delivered_at(seq),
            HolderId::Get => self.unsettled_gets.delivered_at(seq),
            HolderId::Move => self.acquired.delivered_at(seq),
        }
    }
}

fn merge<T>(sources: Vec<Source<'_, T>>) -> impl Iterator<Item = (Seq, MessageMeta, T)> {
    let mut heads: BTreeMap<_, _> = sources.into_iter().filter_map(take_head).collect();
    std::iter::from_fn(move || {
        let (seq, (meta, label, rest)) = heads.pop_first()?;
        heads.extend(take_head(rest));
        Some((seq, meta, label))
    })
}

fn to_source<T: Copy + 'static>(run: SortedRun<'_>, label: T, is_delivered: bool) -> Source<'_, T> {
    Box::new(run.map(move |mut message| {
        message.delivered |= is_delivered;
        (message.seq, message.meta(), label)
    }))
}

fn take_head<T>(mut source: Source<'_, T>) -> Option<(Seq, Head<'_, T>)> {
    let (seq, meta, label) = source.next()?;
    Some((seq, (meta, label, source)))
}
