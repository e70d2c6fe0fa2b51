//! A consumer that parses deliveries in place, verifies them and acknowledges in batches.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Instant;

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::basic::{AMQPMethod as Basic, Consume, Qos};
use amqp_client::{CHANNEL, Client, Event, Start};
use amqp_codec::ack::{self, Settlement};
use anyhow::{Result, bail};

use crate::stamp::{self, MessageId};
use crate::state::{Latencies, RunState};
use crate::tracker::{DeliveryTracker, OrderCursor};
use crate::{client, repeat};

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
    let mut client = client::connect(&options.uri, &name, options).await?;
    let queues = state.queues_for(index, options.consumers);
    if options.exclusive {
        crate::run::declare(&mut client, state, queues[0]).await?;
    }
    if let Some(prefetch) = options.prefetch().filter(|prefetch| *prefetch > 0) {
        let qos = Qos { prefetch_count: prefetch, global: false };
        client.call(AMQPClass::Basic(Basic::Qos(qos))).await?;
    }
    let pending_subscriptions = queues.len();
    for (number, queue) in queues.into_iter().enumerate() {
        let consume = Consume {
            queue: queue.into(),
            consumer_tag: format!("p{number}").into(),
            no_ack: options.ack_every.is_none(),
            arguments: options.consumer_args.clone().unwrap_or_default(),
            ..Consume::default()
        };
        client.send(&AMQPClass::Basic(Basic::Consume(consume)));
    }
    let mut consumer = Consumer {
        state,
        trackers: state.trackers_for(index),
        pending_subscriptions,
        redelivered: false,
        prefix: Vec::new(),
        batch: Vec::new(),
        cursors: BTreeMap::new(),
        last_acked_tag: 0,
        stats: ConsumerStats::default(),
    };
    while !state.stop_consuming.load(Ordering::Acquire) {
        client.drive_io().await?;
        consumer.process_input(&mut client)?;
    }
    if options.ack_every.is_some() {
        consumer.acknowledge(&mut client, 1);
    }
    if state.failure().is_none() {
        client::close(client).await?;
    }
    Ok(consumer.stats)
}

struct Consumer<'a> {
    state: &'a RunState,
    /// Indexed by publisher.
    trackers: &'a [Mutex<DeliveryTracker>],
    pending_subscriptions: usize,
    /// The flag of the delivery that is arriving.
    redelivered: bool,
    /// The start of that delivery's body, which holds the stamp.
    prefix: Vec<u8>,
    /// The ID and redelivered flag of each message awaiting verification.
    batch: Vec<(MessageId, bool)>,
    cursors: BTreeMap<u16, OrderCursor>,
    last_acked_tag: u64,
    stats: ConsumerStats,
}

impl Consumer<'_> {
    fn process_input(&mut self, client: &mut Client) -> Result<()> {
        let before = self.stats.count;
        let now = stamp::now();
        while let Some(event) = client.input.next_event()? {
            match event {
                Event::Start(Start { delivery: Some(delivery), .. }) => {
                    self.redelivered = delivery.redelivered;
                    self.prefix.clear();
                }
                Event::Body(chunk) => {
                    let count = chunk.len().min(stamp::MAX_LEN - self.prefix.len());
                    self.prefix.extend_from_slice(&chunk[..count]);
                }
                Event::End => {
                    self.finish_delivery(now);
                    if let Some(ack_every) = self.state.options.ack_every {
                        self.acknowledge(client, ack_every);
                    }
                }
                Event::Method(AMQPClass::Basic(Basic::ConsumeOk(_)))
                    if self.pending_subscriptions > 0 =>
                {
                    self.pending_subscriptions -= 1;
                    self.state
                        .ready
                        .fetch_add((self.pending_subscriptions == 0).into(), Ordering::AcqRel);
                }
                Event::Properties(_) | Event::Blocked => {}
                other => bail!("the broker sent {other:?} to a consumer"),
            }
        }
        if self.stats.count > before {
            self.verify();
            self.stats.last_delivery_at = Some(Instant::now());
            self.state.consumed.fetch_add(self.stats.count - before, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Acknowledges all deliveries if at least `threshold` are unacknowledged.
    #[inline]
    fn acknowledge(&mut self, client: &mut Client, threshold: u32) {
        // The client guarantees that delivery tags count from 1 without gaps.
        let delivery_tag = self.stats.count;
        if delivery_tag - self.last_acked_tag >= u64::from(threshold) {
            let ack = Settlement::Ack { delivery_tag, multiple: true };
            ack::write(client.output.tail(), CHANNEL, ack);
            self.last_acked_tag = delivery_tag;
        }
    }

    #[inline]
    fn finish_delivery(&mut self, now: u64) {
        let (sent_at, id) = stamp::read(&self.prefix);
        self.stats.count += 1;
        self.stats.redelivered += u64::from(self.redelivered);
        if let Some(sent_at) = sent_at {
            self.stats.latency.0.saturating_record(now.saturating_sub(sent_at));
        }
        if self.state.options.verify {
            match id {
                Some(id) => self.batch.push((MessageId::unpack(id), self.redelivered)),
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
