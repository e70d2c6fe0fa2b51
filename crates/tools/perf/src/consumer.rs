//! A consumer, which counts and verifies its deliveries.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::Result;

use crate::repeat;
use crate::stamp::{self, MessageId};
use crate::state::{Latencies, RunState};
use crate::tracker::{DeliveryTracker, OrderCursor};
use crate::wire::{Amqp10Receiver, AmqpReceiver, Receiver};

/// The results of one consumer.
#[derive(Debug, Default)]
pub struct ConsumerStats {
    /// The number of deliveries.
    pub count: u64,
    /// Deliveries marked as redelivered.
    pub redelivered: u64,
    /// Messages from other runs, which are not verified.
    pub foreign: u64,
    pub last_delivery_at: Option<Instant>,
    /// Publish-to-delivery latency in nanoseconds.
    pub latency: Latencies,
}

/// Runs consumer `index` until `stop_consuming` is set.
pub async fn run(state: &RunState, index: u16) -> Result<ConsumerStats> {
    let options = &state.options;
    if let Some(operation) = options.operation() {
        return repeat::run(state, index, operation).await;
    }
    let name = format!("leveret-perf consumer {}", index + 1);
    let queues = state.queues_for(index, options.consumers);
    if options.amqp10 {
        run_with(state, index, Amqp10Receiver::connect(options, &name, queues[0]).await?).await
    } else {
        run_with(state, index, AmqpReceiver::connect(state, &name, &queues).await?).await
    }
}

async fn run_with(
    state: &RunState,
    index: u16,
    mut client: impl Receiver,
) -> Result<ConsumerStats> {
    let mut consumer = Consumer {
        state,
        trackers: state.trackers_for(index),
        prefix: Vec::new(),
        batch: Vec::new(),
        cursors: BTreeMap::new(),
        stats: ConsumerStats::default(),
    };
    let mut is_ready = false;
    while !state.stop_consuming.load(Ordering::Acquire) {
        client.drive_io().await?;
        consumer.process_input(&mut client)?;
        if client.is_subscribed() && !std::mem::replace(&mut is_ready, true) {
            state.ready.fetch_add(1, Ordering::AcqRel);
        }
    }
    if state.failure().is_none() {
        client.close().await?;
    }
    Ok(consumer.stats)
}

struct Consumer<'a> {
    state: &'a RunState,
    /// Indexed by publisher.
    trackers: &'a [Mutex<DeliveryTracker>],
    /// The start of the body that is arriving, which holds the stamp.
    prefix: Vec<u8>,
    /// The ID and redelivered flag of each message awaiting verification.
    batch: Vec<(MessageId, bool)>,
    cursors: BTreeMap<u16, OrderCursor>,
    stats: ConsumerStats,
}

impl Consumer<'_> {
    fn process_input(&mut self, client: &mut impl Receiver) -> Result<()> {
        let before = self.stats.count;
        let now = stamp::now();
        while let Some(redelivered) = client.next_delivery(&mut self.prefix)? {
            self.finish_delivery(now, redelivered);
        }
        if self.stats.count > before {
            self.verify();
            self.stats.last_delivery_at = Some(Instant::now());
            self.state.consumed.fetch_add(self.stats.count - before, Ordering::Relaxed);
        }
        Ok(())
    }

    #[inline]
    fn finish_delivery(&mut self, now: u64, redelivered: bool) {
        let (sent_at, id) = stamp::read(&self.prefix);
        self.stats.count += 1;
        self.stats.redelivered += u64::from(redelivered);
        if let Some(sent_at) = sent_at {
            self.stats.latency.0.saturating_record(now.saturating_sub(sent_at));
        }
        if self.state.options.verify {
            match id {
                Some(id) => self.batch.push((MessageId::unpack(id), redelivered)),
                None => self.stats.foreign += 1,
            }
        }
    }

    /// Records the batch in the trackers, locking once for consecutive messages from the same
    /// publisher.
    fn verify(&mut self) {
        let mut distinct = 0;
        let origin = |id: MessageId| (id.run_id, id.publisher);
        for group in self.batch.chunk_by(|a, b| origin(a.0) == origin(b.0)) {
            let (run_id, publisher) = origin(group[0].0);
            let tracker = self.trackers.get(usize::from(publisher));
            let Some(tracker) = tracker.filter(|_| run_id == self.state.run_id) else {
                self.stats.foreign += group.len() as u64;
                continue;
            };
            let mut tracker = tracker.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            let cursor = self.cursors.entry(publisher).or_default();
            let before = tracker.distinct;
            for &(id, redelivered) in group {
                tracker.record(cursor, id.seq, redelivered);
            }
            distinct += tracker.distinct - before;
        }
        self.batch.clear();
        self.state.distinct.fetch_add(distinct, Ordering::Relaxed);
    }
}
