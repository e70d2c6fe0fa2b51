//! A consumer that parses deliveries in place, verifies them and acknowledges in batches.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Instant;

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::basic::{AMQPMethod as Basic, Consume, Qos};
use amqp_codec::ack::{self, Settlement};
use amqp_codec::content::ContentHeader;
use amqp_codec::deliver::{self, Deliver};
use amqp_codec::frame::{self, FrameKind, FrameRef};
use anyhow::{Result, bail};
use hdrhistogram::Histogram;

use crate::client::{BrokerEvent, CHANNEL, Client};
use crate::stamp::{self, MessageId};
use crate::state::{RunState, latency_histogram};
use crate::tracker::{DeliveryTracker, OrderCursor};

/// The results of one consumer.
#[derive(Debug)]
pub struct ConsumerStats {
    /// The number of deliveries.
    pub count: u64,
    /// Deliveries marked as redelivered.
    pub redelivered: u64,
    /// Messages from other runs, which are not verified.
    pub foreign: u64,
    pub last_delivery_at: Option<Instant>,
    /// Publish-to-delivery latency in nanoseconds.
    pub latency: Histogram<u64>,
}

impl Default for ConsumerStats {
    fn default() -> Self {
        let latency = latency_histogram();
        Self { count: 0, redelivered: 0, foreign: 0, last_delivery_at: None, latency }
    }
}

/// Runs consumer `index` until `stop_consuming` is set.
pub async fn run(state: &RunState, index: u16) -> Result<ConsumerStats> {
    let options = &state.options;
    let name = format!("leveret-perf consumer {}", index + 1);
    let mut client = Client::connect(&options.uri, &name, options).await?;
    let queues = state.queues_for(index, options.consumers);
    if options.exclusive {
        crate::run::declare(&mut client, state, queues[0]).await?;
    }
    if let Some(prefetch) = options.prefetch()
        && prefetch > 0
    {
        let qos = Qos { prefetch_count: prefetch, global: false };
        client.call(CHANNEL, AMQPClass::Basic(Basic::Qos(qos))).await?;
    }
    for (number, queue) in queues.into_iter().enumerate() {
        let consume = Consume {
            queue: queue.into(),
            consumer_tag: format!("p{number}").into(),
            no_ack: options.ack_every.is_none(),
            arguments: options.consumer_arguments().map_err(anyhow::Error::msg)?,
            ..Consume::default()
        };
        client.call(CHANNEL, AMQPClass::Basic(Basic::Consume(consume))).await?;
    }
    state.ready.fetch_add(1, Ordering::AcqRel);
    let mut consumer = Consumer {
        state,
        trackers: state.trackers_for(index),
        pending: None,
        batch: Vec::new(),
        cursors: BTreeMap::new(),
        last_tag: 0,
        last_acked_tag: 0,
        stats: ConsumerStats::default(),
    };
    while !state.stop_consuming.load(Ordering::Acquire) {
        // Deliveries may have arrived together with `consume-ok`.
        consumer.process_input(&mut client)?;
        client.drive_io().await?;
    }
    if options.ack_every.is_some() && consumer.last_tag > consumer.last_acked_tag {
        let ack_all = Settlement::Ack { delivery_tag: consumer.last_tag, multiple: true };
        ack::write(&mut client.output, CHANNEL, ack_all);
    }
    if state.failure().is_none() {
        client.close().await?;
    }
    Ok(consumer.stats)
}

/// A delivery whose content frames are still arriving.
#[derive(Debug, Clone, Copy, Default)]
struct PartialDelivery {
    redelivered: bool,
    sent_at: Option<u64>,
    id: Option<u64>,
    /// `None` until the content header arrives.
    remaining_bytes: Option<u64>,
}

struct Consumer<'a> {
    state: &'a RunState,
    /// Indexed by publisher.
    trackers: &'a [Mutex<DeliveryTracker>],
    pending: Option<PartialDelivery>,
    /// The packed ID and redelivered flag of each message awaiting verification.
    batch: Vec<(u64, bool)>,
    cursors: BTreeMap<u16, OrderCursor>,
    last_tag: u64,
    last_acked_tag: u64,
    stats: ConsumerStats,
}

impl Consumer<'_> {
    fn process_input(&mut self, client: &mut Client) -> Result<()> {
        let before = self.stats.count;
        let now = stamp::now();
        let ack_every = self.state.options.ack_every.map(u64::from);
        let mut offset = 0;
        let mut other = None;
        let (input, output) = client.buffers();
        while let Some(frame) = frame::peek(&input[offset..], 0)? {
            offset += frame.len();
            if !self.on_frame(frame, now)? {
                other = Some(frame.payload.to_vec());
                break;
            }
            if let Some(ack_every) = ack_every
                && self.pending.is_none()
                && self.last_tag - self.last_acked_tag >= ack_every
            {
                let settlement = Settlement::Ack { delivery_tag: self.last_tag, multiple: true };
                ack::write(output, CHANNEL, settlement);
                self.last_acked_tag = self.last_tag;
            }
        }
        client.advance(offset);
        if self.stats.count > before {
            self.verify();
            self.stats.last_delivery_at = Some(Instant::now());
            self.state.consumed.fetch_add(self.stats.count - before, Ordering::Relaxed);
        }
        if let Some(payload) = other {
            match client.on_method(&payload)? {
                BrokerEvent::Other(other) => bail!("the broker sent {other:?} to a consumer"),
                BrokerEvent::Blocked | BrokerEvent::Returned => self.process_input(client)?,
            }
        }
        Ok(())
    }

    /// Handles a frame. Returns `false` for a method other than `basic.deliver`.
    #[inline]
    fn on_frame(&mut self, frame: FrameRef<'_>, now: u64) -> Result<bool> {
        match (frame.kind, &mut self.pending) {
            (FrameKind::Method, None) => {
                let Some((deliver, _)) = deliver::parse_deliver(frame.payload) else {
                    return Ok(false);
                };
                let Deliver { delivery_tag, redelivered, .. } = deliver;
                if delivery_tag != self.last_tag + 1 {
                    bail!("non-consecutive delivery tag {delivery_tag} after {}", self.last_tag);
                }
                self.last_tag = delivery_tag;
                self.pending = Some(PartialDelivery { redelivered, ..PartialDelivery::default() });
            }
            (FrameKind::Header, Some(pending @ PartialDelivery { remaining_bytes: None, .. })) => {
                let Ok(header) = ContentHeader::parse(frame.payload) else {
                    bail!("malformed content header of {} bytes", frame.payload.len());
                };
                pending.remaining_bytes = Some(header.body_size);
                if header.body_size == 0 {
                    self.finish_delivery(now);
                }
            }
            (FrameKind::Body, Some(pending @ PartialDelivery { remaining_bytes: Some(_), .. })) => {
                let remaining_bytes = pending.remaining_bytes.unwrap_or_default();
                let length = frame.payload.len() as u64;
                let Some(remaining_bytes) = remaining_bytes.checked_sub(length) else {
                    bail!("body frame of {length} bytes exceeds the remaining {remaining_bytes}");
                };
                if pending.id.is_none() {
                    (pending.sent_at, pending.id) = stamp::read(frame.payload);
                }
                pending.remaining_bytes = Some(remaining_bytes);
                if remaining_bytes == 0 {
                    self.finish_delivery(now);
                }
            }
            (FrameKind::Heartbeat, _) => {}
            (kind, pending) => bail!("unexpected {kind:?} frame in state {pending:?}"),
        }
        Ok(true)
    }

    #[inline]
    fn finish_delivery(&mut self, now: u64) {
        let Some(pending) = self.pending.take() else { return };
        self.stats.count += 1;
        self.stats.redelivered += u64::from(pending.redelivered);
        if let Some(sent_at) = pending.sent_at {
            self.stats.latency.saturating_record(now.saturating_sub(sent_at));
        }
        if self.state.options.verify {
            match pending.id {
                Some(id) => self.batch.push((id, pending.redelivered)),
                None => self.stats.foreign += 1,
            }
        }
    }

    /// Records the batch in the trackers, locking once for consecutive messages from the same
    /// publisher.
    fn verify(&mut self) {
        let mut distinct = 0;
        let origin = |id: u64| {
            let id = MessageId::unpack(id);
            (id.run_id, id.publisher)
        };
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
                tracker.record(cursor, MessageId::unpack(id).seq, redelivered);
            }
            distinct += tracker.distinct - before;
        }
        self.batch.clear();
        self.state.distinct.fetch_add(distinct, Ordering::Relaxed);
    }
}
