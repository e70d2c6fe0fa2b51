//! The statistics of a classic queue: its view, and its share of the shard's totals.

use std::sync::Arc;

use journal::handle::ReadCallback;
use model::id::Seq;
use model::message::Message;
use model::time::Timestamp;
use queue_shard::body_cache::MemoryUsage;
use queue_shard::capacity::ConsumerCapacity;
use queue_shard::context::ShardContext;
use queue_shard::discards::DiscardReason;
use queue_shard::head_timestamp::{self, BodyRecord, HeadTimestamp};
use queue_shard::totals::Counters;
use queue_shard::view::{ConsumerView, QueueView};

use super::{ClassicQueue, IncomingMessage};

/// Operations record what they do in the visible fields. [`ClassicQueue::report_stats`] passes each
/// change to the shard once.
#[derive(Debug, Default)]
pub(crate) struct Statistics {
    pub(crate) counters: Counters,
    /// Messages dropped as unreadable since the last report.
    pub(crate) unreadable: u64,
    pub(crate) last_used_at: Timestamp,
    /// When this node began to serve the queue, and thus to count its messages.
    started_at: Timestamp,
    /// The counters and the memory usage that the shard's totals already include.
    reported_counters: Counters,
    reported_usage: MemoryUsage,
    capacity: ConsumerCapacity,
    head_timestamp: head_timestamp::Cache,
}

impl Statistics {
    pub(crate) fn new(now: Timestamp) -> Self {
        Self { last_used_at: now, started_at: now, ..Self::default() }
    }
}

impl ClassicQueue {
    /// Records discards. Call before their bodies are released.
    pub(crate) fn report_removals(
        &mut self,
        cx: &mut ShardContext,
        incoming: Option<IncomingMessage<'_>>,
    ) {
        let Some(removals) = self.state_machine.take_removals() else { return };
        let find = |seq| match incoming {
            Some(incoming) if incoming.seq == seq => Some(incoming.message),
            _ => self.bodies.get(seq).map(|body| &body.message),
        };
        let reported =
            cx.report_removals(&self.spec, self.state_machine.settings(), &removals, find);
        if let Some(exit) = reported.flooded {
            // The rest of a flood is recorded at once, at the end of the batch.
            self.state_machine.stop_listing(exit);
        }
        let Some(unread) = reported.unread else { return };
        let seqs: Vec<Seq> = unread.messages().map(|(seq, _)| seq).collect();
        if !self.persistence.delay_release(&seqs, unread.in_progress()) {
            return;
        }
        let requested = seqs.clone();
        let on_read: ReadCallback = Box::new(move |records| {
            let decode =
                |(seq, record): (_, Result<_, _>)| Some((seq, Message::decode(record.ok()?).ok()?));
            unread.complete(seqs.into_iter().zip(records).filter_map(decode));
        });
        Arc::clone(&cx.journal).read_in_background(self.keyspace(), requested, on_read);
    }

    /// Adds the changes in counters, memory usage and pinned buffers to the shard's totals.
    pub(crate) fn report_stats(&mut self, cx: &mut ShardContext) {
        self.report_removals(cx, None);
        cx.discard(
            &self.spec,
            DiscardReason::Unreadable,
            std::mem::take(&mut self.stats.unreadable),
        );
        let usage = self.bodies.usage();
        cx.usage.apply_change(self.stats.reported_usage, usage);
        self.stats.reported_usage = usage;
        let id = self.spec.id;
        cx.pinned_buffers.extend(std::iter::repeat_n(id, self.bodies.take_new_pins()));
        cx.pending_counters.add_difference(&self.stats.counters, &self.stats.reported_counters);
        self.stats.reported_counters = self.stats.counters;
        self.stats.capacity.observe(cx.now, self.state_machine.consumer_count(), self.ready());
    }

    pub fn view(&self, cx: &ShardContext) -> QueueView {
        let timeout = self.spec.settings.consumer_timeout();
        let consumers = self.holders.consumers().map(|it| ConsumerView::new(it, timeout)).collect();
        let (mut transient, spilled) = (self.bodies.memory_only(), self.spilled.totals());
        transient.add(spilled.messages, spilled.bytes);
        let head_timestamp =
            match self.state_machine.oldest().map(|seq| (seq, self.bodies.get(seq))) {
                None => HeadTimestamp::Known(None),
                Some((_, Some(body))) => HeadTimestamp::from_message(&body.message),
                Some((seq, None)) => {
                    let record =
                        BodyRecord { keyspace: self.keyspace(), position: seq, ordinal: None };
                    HeadTimestamp::on_disk(seq, record, &cx.journal, &self.stats.head_timestamp)
                }
            };
        QueueView {
            in_memory: self.bodies.len() as u64,
            in_memory_bytes: self.bodies.bytes(),
            memory_only_bytes: self.bodies.usage().memory_only,
            transient,
            head_timestamp,
            conversion_percent: self.stage.percent(),
            capacity: self.stats.capacity,
            active_consumer: self.state_machine.active_consumer(),
            counters: self.stats.counters,
            counters_id: self.stats.started_at.0,
            last_used_at: self.stats.last_used_at.0,
            ..QueueView::from_state_machine(self.spec.id, &self.state_machine, consumers)
        }
    }
}
