//! A publisher that sends copies of a pre-encoded message, limited by the confirm window and rate.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::confirm::{AMQPMethod as Confirm, Select};
use amqp_client::{CHANNEL, Client, Event};
use amqp_codec::{frame, publish};
use anyhow::{Result, anyhow, bail};
use bytes::BytesMut;
use hdrhistogram::Histogram;

use crate::client;
use crate::confirms::ConfirmTracker;
use crate::options::Options;
use crate::pacing::{Schedule, Timer};
use crate::stamp::{self, MessageId};
use crate::state::{RunState, latency_histogram};

/// Large enough to amortize the system call and small enough to stay in the CPU cache.
const WRITE_BATCH_BYTES: usize = 64 * 1024;
const MESSAGES_PER_TIMESTAMP: u64 = 16;
/// How often a waiting publisher checks whether the run has started.
const START_POLL: Duration = Duration::from_millis(10);

/// The results of one publisher.
#[derive(Debug)]
pub struct PublisherStats {
    /// Messages written.
    pub sent: u64,
    pub acked: u64,
    pub nacked: u64,
    /// Sequence numbers of messages that were written but never acked or nacked.
    pub unconfirmed: Vec<u64>,
    /// Messages returned as unroutable.
    pub returned: u64,
    /// Total time spent blocked by the broker.
    pub blocked: Duration,
    pub finished_at: Instant,
    /// Publish-to-confirm latency in nanoseconds.
    pub confirm_latency: Histogram<u64>,
    /// Product and version of the broker.
    pub server_version: String,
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
    let mut publisher = Publisher::new(state, index, client)?;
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
    fn new(options: &Options, queue: &str, frame_max: u32) -> Result<Self> {
        let mut frames = BytesMut::new();
        let properties: &[u8] = if options.persistent { &[0x10, 0, 2] } else { &[0, 0] };
        publish::write(
            &mut frames,
            CHANNEL,
            &options.exchange,
            options.routing_key.as_deref().unwrap_or(queue),
            options.mandatory,
            properties,
            &vec![b'x'; options.size as usize],
            frame_max,
        );
        let length = |offset: usize| -> Result<usize> {
            let frame = frame::peek(&frames[offset..], 0)?;
            Ok(frame.ok_or_else(|| anyhow!("incomplete frame in the message template"))?.len())
        };
        let header_offset = length(0)?;
        let body_offset = header_offset + length(header_offset)? + frame::HEADER_LEN;
        Ok(Self { frames, body_offset })
    }
}

struct Publisher<'a> {
    state: &'a RunState,
    client: Client,
    /// One per queue, used in turn.
    templates: Vec<Template>,
    next_template: usize,
    base_id: u64,
    sent: u64,
    limit: u64,
    window: Option<u64>,
    confirms: ConfirmTracker,
    confirm_latency: Histogram<u64>,
    returned: u64,
    blocked_since: Option<Instant>,
    blocked: Duration,
}

impl<'a> Publisher<'a> {
    fn new(state: &'a RunState, index: u16, client: Client) -> Result<Self> {
        let options = &state.options;
        let templates = state
            .queues_for(index, options.publishers)
            .into_iter()
            .map(|queue| Template::new(options, queue, client.frame_max))
            .collect::<Result<_>>()?;
        Ok(Self {
            state,
            client,
            templates,
            next_template: 0,
            base_id: MessageId { run_id: state.run_id, publisher: index, seq: 0 }.pack(),
            sent: 0,
            limit: state.message_quota(index).unwrap_or(u64::MAX),
            window: options.confirms.map(u64::from),
            confirms: ConfirmTracker::default(),
            confirm_latency: latency_histogram(),
            returned: 0,
            blocked_since: None,
            blocked: Duration::ZERO,
        })
    }

    async fn publish(mut self) -> Result<PublisherStats> {
        let timer = Timer::new()?;
        let schedule = self.state.options.rate.map(|rate| Schedule { start: stamp::now(), rate });
        let mut last_progress = Instant::now();
        let stall_timeout = Duration::try_from_secs_f64(self.state.options.stall)?;
        loop {
            let stopped = self.state.stop_publishing.load(Ordering::Acquire);
            let before = (self.sent, self.confirms.outstanding(), self.client.output.len());
            let due = if stopped { None } else { self.fill_output(schedule) };
            let finished = stopped || self.sent >= self.limit;
            if finished && self.client.output.is_empty() && self.confirms.outstanding() == 0 {
                break;
            }
            tokio::select! {
                biased;
                result = self.client.drive_io() => result?,
                result = timer.sleep_until(due.unwrap_or_default()), if due.is_some() => result?,
            }
            self.process_input()?;
            let after = (self.sent, self.confirms.outstanding(), self.client.output.len());
            if !finished || before != after {
                last_progress = Instant::now();
            } else if last_progress.elapsed() > stall_timeout || self.state.failure().is_some() {
                break;
            }
        }
        let finished_at = Instant::now();
        // Messages that were not fully written do not count as published.
        let unsent = self.client.output.len().div_ceil(self.templates[0].frames.len()) as u64;
        // The leftover bytes may be just a heartbeat.
        let unsent = unsent.min(self.sent);
        self.sent -= unsent;
        self.state.published.fetch_sub(unsent, Ordering::Relaxed);
        self.blocked += self.blocked_since.map_or(Duration::ZERO, |since| since.elapsed());
        let Self { client, confirms, sent, returned, blocked, confirm_latency, .. } = self;
        let server_version = client::server_version(&client);
        let unconfirmed =
            confirms.outstanding_tags().map(|tag| tag - 1).take_while(|seq| *seq < sent).collect();
        let (acked, nacked) = (confirms.acked, confirms.nacked);
        if unsent == 0 {
            client::close(client).await?;
        }
        Ok(PublisherStats {
            sent,
            acked,
            nacked,
            unconfirmed,
            returned,
            blocked,
            finished_at,
            confirm_latency,
            server_version,
        })
    }

    /// Appends as many messages as the limits allow. If rate-limited, returns when the next message
    /// is due.
    fn fill_output(&mut self, schedule: Option<Schedule>) -> Option<u64> {
        if self.client.input.blocked().is_some() {
            return None;
        }
        let mut quota = self.limit - self.sent;
        if let Some(window) = self.window {
            quota = quota.min(window.saturating_sub(self.confirms.outstanding() as u64));
        }
        let mut due = None;
        if let Some(schedule) = schedule {
            let overdue = schedule.count_due(stamp::now()).saturating_sub(self.sent);
            // Otherwise another limit applies, and only I/O can lift it.
            if overdue <= quota {
                quota = overdue;
                due = Some(schedule.due_at(self.sent + overdue));
            }
        }
        let output = self.client.output.tail();
        if let Some(batch) = self.state.options.batch {
            quota = if output.is_empty() { quota.min(batch) } else { 0 };
        }
        let before = self.sent;
        while quota > 0 && output.len() < WRITE_BATCH_BYTES {
            let now = stamp::now().max(1);
            let count = quota.min(MESSAGES_PER_TIMESTAMP);
            quota -= count;
            for _ in 0..count {
                // Using the intended time includes the wait behind a slow broker in the latency.
                let sent_at = schedule.map_or(now, |schedule| schedule.due_at(self.sent));
                let template = &self.templates[self.next_template];
                self.next_template += 1;
                if self.next_template == self.templates.len() {
                    self.next_template = 0;
                }
                let offset = output.len() + template.body_offset;
                output.extend_from_slice(&template.frames);
                if self.state.options.size >= 8 {
                    let frame_end = output.len() - 1;
                    stamp::write(&mut output[offset..frame_end], sent_at, self.base_id + self.sent);
                }
                self.sent += 1;
                if self.window.is_some() {
                    self.confirms.record_publish(sent_at);
                }
            }
        }
        self.state.published.fetch_add(self.sent - before, Ordering::Relaxed);
        due
    }

    /// Handles confirms, returns and blocked notifications.
    fn process_input(&mut self) -> Result<()> {
        let before = (self.confirms.acked, self.confirms.nacked + self.returned);
        let mut now = 0;
        while let Some(event) = self.client.input.next_event()? {
            match event {
                Event::Confirm(settlement) => {
                    if now == 0 {
                        now = stamp::now();
                    }
                    let latency = &mut self.confirm_latency;
                    let record = |sent_at| latency.saturating_record(now.saturating_sub(sent_at));
                    self.confirms.settle(settlement, record).map_err(anyhow::Error::msg)?;
                }
                Event::Blocked => self.on_blocked(),
                Event::Start(_) => self.returned += 1,
                Event::Properties(_) | Event::Body(_) | Event::End => {}
                Event::Method(other) => bail!("the broker sent {other:?} to a publisher"),
            }
        }
        self.state.confirmed.fetch_add(self.confirms.acked - before.0, Ordering::Relaxed);
        let refused = self.confirms.nacked + self.returned - before.1;
        self.state.refused.fetch_add(refused, Ordering::Relaxed);
        Ok(())
    }

    fn on_blocked(&mut self) {
        if let Some(reason) = self.client.input.blocked() {
            self.state.print_progress(&format!("blocked by the broker: {reason}"));
            self.blocked_since = Some(Instant::now());
        } else {
            let since = self.blocked_since.take();
            self.blocked += since.map_or(Duration::ZERO, |since| since.elapsed());
            self.state.print_progress("no longer blocked");
        }
    }
}
