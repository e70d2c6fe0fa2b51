//! Lists the messages of a queue in all states, in sequence number order.

use std::collections::BTreeMap;

use model::id::Seq;

use super::Queue;
use crate::message::SortedRun;
use crate::meta::MessageMeta;

/// The stage of a message's life cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    Ready,
    /// Delivered, or assigned to a consumer and waiting for credit.
    Unsettled,
    Delayed,
    DeadLetter,
}

type Source<'a> = Box<dyn Iterator<Item = (Seq, MessageMeta, Stage)> + 'a>;

impl Queue {
    /// The highest sequence number enqueued so far.
    pub fn last_seq(&self) -> Option<Seq> {
        self.last_seq
    }

    /// Iterates over the messages from sequence number `first` on. Starting costs one search per
    /// priority level and consumer, regardless of how many messages precede `first`.
    pub fn browse(&self, first: Seq) -> impl Iterator<Item = (Seq, MessageMeta, Stage)> {
        let dead_letters = self.dead_letters.iter_from(first);
        let mut sources: Vec<Source<'_>> = vec![
            Box::new(dead_letters.map(|(seq, meta)| (seq, meta, Stage::DeadLetter))),
            to_source(Box::new(self.delayed.iter_from(first)), Stage::Delayed, false),
        ];
        for run in self.ready.runs_from(first) {
            sources.push(to_source(run, Stage::Ready, false));
        }
        for run in self.holders().flat_map(|holder| holder.runs_from(first)) {
            sources.push(to_source(run, Stage::Unsettled, true));
        }
        for consumer in self.consumers.iter() {
            let assigned = consumer.credit.waiting().iter_from(first);
            sources.push(to_source(Box::new(assigned), Stage::Unsettled, false));
        }
        let mut heads: BTreeMap<_, _> = sources.into_iter().filter_map(take_head).collect();
        std::iter::from_fn(move || {
            let (seq, (meta, stage, rest)) = heads.pop_first()?;
            heads.extend(take_head(rest));
            Some((seq, meta, stage))
        })
    }
}

fn to_source(run: SortedRun<'_>, stage: Stage, is_delivered: bool) -> Source<'_> {
    Box::new(run.map(move |mut message| {
        message.delivered |= is_delivered;
        (message.seq, message.meta(), stage)
    }))
}

fn take_head(mut source: Source<'_>) -> Option<(Seq, (MessageMeta, Stage, Source<'_>))> {
    let (seq, meta, stage) = source.next()?;
    Some((seq, (meta, stage, source)))
}
