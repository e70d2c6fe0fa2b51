//! A publisher that sends copies of a pre-encoded message, limited by the confirm window and rate.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::confirm::{AMQPMethod as Confirm, Select};
use amqp_client::{CHANNEL, Client, Event};
use amqp_codec::{frame, publish};
use anyhow::{Result, bail};
use bytes::BytesMut;

use crate::client;
use crate::confirms::ConfirmTracker;
use crate::options::Options;
use crate::pacing::{Schedule, Timer};
use crate::stamp::{self, MessageId};
use crate::state::{Latencies, RunState};

/// Large enough to amortize the system call and small enough to stay in the CPU cache.
const WRITE_BATCH_BYTES: usize = 64 * 1024;
const MESSAGES_PER_TIMESTAMP: u64 = 16;
/// How often a waiting publisher checks whether the run has started.
const START_POLL: Duration = Duration::from_millis(10);

/// The results of one publisher.
#[derive(Debug, Default)]
pub struct PublisherStats {
    /// Messages written.
    pub sent: u64,
    pub confirms: ConfirmTracker,
    /// Messages returned as unroutable.
    pub returned: u64,
    /// Total time spent blocked by the broker.
    pub blocked: Duration,
    pub finished_at: Option<Instant>,
    /// Publish-to-confirm latency in nanoseconds.
    pub confirm_latency: Latencies,
    /// Product and version of the broker.
    pub server_version: String,
}

impl PublisherStats {
    /// The number of nacked or returned messages.
    pub fn refused(&self) -> u64 {
        self.confirms.nacked + self.returned
    }

    /// Sequence numbers of messages that were written but never acked or nacked.
    pub fn unconfirmed(&self) -> impl Iterator<Item = u64> {
        self.confirms.outstanding_seqs().take_while(|seq| *seq < self.sent)
    }
}

/// Runs publisher `index` to completion.
pub async fn run(state: &RunState, index: u16) -> Result<PublisherStats> {
    let options = &state.options;
    let name = format!("leveret-perf publisher {}", index + 1);
    let mut client = client::connect(&options.uri, &name, options).await?;
    if options.confirms.is_some() {
        let select = AMQPClass::Confirm(Confirm::Select(Select { nowait: false }));
        client.call(select).await?;
    }
    let queues = state.queues_for(index, options.publishers);
    let template = |queue| Template::new(options, queue, client.frame_max);
    let mut publisher = Publisher {
        state,
        templates: queues.into_iter().map(template).collect(),
        client,
        next_template: 0,
        base_id: MessageId { run_id: state.run_id, publisher: index, seq: 0 }.pack(),
        limit: state.message_quota(index).unwrap_or(u64::MAX),
        blocked_since: None,
        stats: PublisherStats::default(),
    };
    state.ready.fetch_add(1, Ordering::AcqRel);
    while !state.started.load(Ordering::Acquire) && !state.stop_publishing.load(Ordering::Acquire) {
        if let Ok(result) = tokio::time::timeout(START_POLL, publisher.client.drive_io()).await {
            result?;
        }
        publisher.process_input()?;
    }
    publisher.publish().await
}

/// An encoded message for one queue.
struct Template {
    frames: BytesMut,
    body_offset: usize,
}

impl Template {
    fn new(options: &Options, queue: &str, frame_max: u32) -> Self {
        let Options { ref exchange, mandatory, .. } = *options;
        let key = options.routing_key.as_deref().unwrap_or(queue);
        let properties: &[u8] = &[0x10, 0, 1 + u8::from(options.persistent)];
        let encode = |body: &[u8]| {
            let mut out = BytesMut::new();
            publish::write(
                &mut out, CHANNEL, exchange, key, mandatory, properties, body, frame_max,
            );
            out
        };
        // An empty message consists of exactly the frames that precede the first body frame.
        let body_offset = encode(&[]).len() + frame::HEADER_LEN;
        Self { frames: encode(&vec![b'x'; options.size as usize]), body_offset }
    }
}

struct Publisher<'a> {
    state: &'a RunState,
    client: Client,
    /// One per queue, used in turn.
    templates: Vec<Template>,
    next_template: usize,
    base_id: u64,
    limit: u64,
    blocked_since: Option<Instant>,
    stats: PublisherStats,
}

impl Publisher<'_> {
    async fn publish(mut self) -> Result<PublisherStats> {
        let timer = Timer::new()?;
        let schedule = self.state.options.rate.map(|rate| Schedule { start: stamp::now(), rate });
        let mut last_progress = Instant::now();
        let stall_timeout = self.state.options.stall;
        loop {
            let stopped = self.state.stop_publishing.load(Ordering::Acquire);
            let before = self.progress();
            let due = if stopped { None } else { self.fill_output(schedule) };
            let finished = stopped || self.stats.sent >= self.limit;
            if finished && self.client.output.is_empty() && self.stats.confirms.outstanding() == 0 {
                break;
            }
            tokio::select! {
                biased;
                result = self.client.drive_io() => result?,
                result = timer.sleep_until(due.unwrap_or_default()), if due.is_some() => result?,
            }
            self.process_input()?;
            if !finished || before != self.progress() {
                last_progress = Instant::now();
            } else if last_progress.elapsed() > stall_timeout || self.state.failure().is_some() {
                break;
            }
        }
        self.stats.finished_at = Some(Instant::now());
        // Messages that were not fully written do not count as published.
        let unsent = self.client.output.len().div_ceil(self.templates[0].frames.len()) as u64;
        // The leftover bytes may be just a heartbeat.
        let unsent = unsent.min(self.stats.sent);
        self.stats.sent -= unsent;
        self.state.published.fetch_sub(unsent, Ordering::Relaxed);
        self.stats.blocked += self.blocked_since.map_or(Duration::ZERO, |since| since.elapsed());
        self.stats.server_version.clone_from(&self.client.server_version);
        if unsent == 0 {
            client::close(self.client).await?;
        }
        self.state.publishers_done.fetch_add(1, Ordering::AcqRel);
        Ok(self.stats)
    }

    /// A value that changes when messages are appended, written or confirmed.
    fn progress(&self) -> (u64, u64, usize) {
        (self.stats.sent, self.stats.confirms.outstanding(), self.client.output.len())
    }

    /// Appends as many messages as the limits allow. If rate-limited, returns when the next message
    /// is due.
    fn fill_output(&mut self, schedule: Option<Schedule>) -> Option<u64> {
        if self.client.input.blocked().is_some() {
            return None;
        }
        let mut quota = self.limit - self.stats.sent;
        if let Some(window) = self.state.options.confirms {
            quota = quota.min(u64::from(window).saturating_sub(self.stats.confirms.outstanding()));
        }
        let mut due = None;
        if let Some(schedule) = schedule {
            let overdue = schedule.count_due(stamp::now()).saturating_sub(self.stats.sent);
            // Otherwise another limit applies, and only I/O can lift it.
            if overdue <= quota {
                quota = overdue;
                due = Some(schedule.due_at(self.stats.sent + overdue));
            }
        }
        let output = self.client.output.tail();
        if let Some(batch) = self.state.options.batch {
            quota = if output.is_empty() { quota.min(batch) } else { 0 };
        }
        let before = self.stats.sent;
        while quota > 0 && output.len() < WRITE_BATCH_BYTES {
            let now = stamp::now().max(1);
            let count = quota.min(MESSAGES_PER_TIMESTAMP);
            quota -= count;
            for _ in 0..count {
                // Using the intended time includes the wait behind a slow broker in the latency.
                let sent_at = schedule.map_or(now, |schedule| schedule.due_at(self.stats.sent));
                let template = &self.templates[self.next_template];
                self.next_template += 1;
                if self.next_template == self.templates.len() {
                    self.next_template = 0;
                }
                let offset = output.len() + template.body_offset;
                output.extend_from_slice(&template.frames);
                if self.state.options.size >= 8 {
                    let (frame_end, id) = (output.len() - 1, self.base_id + self.stats.sent);
                    stamp::write(&mut output[offset..frame_end], sent_at, id);
                }
                self.stats.sent += 1;
                if self.state.options.confirms.is_some() {
                    self.stats.confirms.record_publish(sent_at);
                }
            }
        }
        self.state.published.fetch_add(self.stats.sent - before, Ordering::Relaxed);
        due
    }

    /// Handles confirms, returns and blocked notifications.
    fn process_input(&mut self) -> Result<()> {
        let (acked, refused) = (self.stats.confirms.acked, self.stats.refused());
        let mut now = None;
        while let Some(event) = self.client.input.next_event()? {
            match event {
                Event::Confirm(settlement) => {
                    let now = *now.get_or_insert_with(stamp::now);
                    let Latencies(latency) = &mut self.stats.confirm_latency;
                    let record = |sent_at| latency.saturating_record(now.saturating_sub(sent_at));
                    self.stats.confirms.settle(settlement, record)?;
                }
                Event::Blocked => self.on_blocked(),
                Event::Start(_) => self.stats.returned += 1,
                Event::Properties(_) | Event::Body(_) | Event::End => {}
                Event::Method(other) => bail!("the broker sent {other:?} to a publisher"),
            }
        }
        self.state.confirmed.fetch_add(self.stats.confirms.acked - acked, Ordering::Relaxed);
        self.state.refused.fetch_add(self.stats.refused() - refused, Ordering::Relaxed);
        Ok(())
    }

    fn on_blocked(&mut self) {
        if let Some(reason) = self.client.input.blocked() {
            self.state.print_progress(&format!("blocked by the broker: {reason}"));
            self.blocked_since = Some(Instant::now());
        } else {
            let since = self.blocked_since.take();
            self.stats.blocked += since.map_or(Duration::ZERO, |since| since.elapsed());
            self.state.print_progress("no longer blocked");
        }
    }
}
