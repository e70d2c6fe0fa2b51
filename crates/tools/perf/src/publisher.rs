//! A publisher, which is limited by the confirm window and rate.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::confirms::ConfirmTracker;
use crate::pacing::{Schedule, Timer};
use crate::stamp::{self, MessageId};
use crate::state::{Latencies, RunState};
use crate::wire::{Amqp10Sender, AmqpSender, Notice, Sender};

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
    let queues = state.queues_for(index, options.publishers);
    if options.amqp10 {
        run_with(state, index, Amqp10Sender::connect(options, &name, queues[0]).await?).await
    } else {
        run_with(state, index, AmqpSender::connect(options, &name, &queues).await?).await
    }
}

async fn run_with(state: &RunState, index: u16, client: impl Sender) -> Result<PublisherStats> {
    let mut publisher = Publisher {
        state,
        client,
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

struct Publisher<'a, S> {
    state: &'a RunState,
    client: S,
    base_id: u64,
    limit: u64,
    blocked_since: Option<Instant>,
    stats: PublisherStats,
}

impl<S: Sender> Publisher<'_, S> {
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
            if finished && self.client.backlog().0 == 0 && self.stats.confirms.outstanding() == 0 {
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
        let (unsent_bytes, message_bytes) = self.client.backlog();
        let unsent = unsent_bytes.div_ceil(message_bytes) as u64;
        // The leftover bytes may be just a heartbeat.
        let unsent = unsent.min(self.stats.sent);
        self.stats.sent -= unsent;
        self.state.published.fetch_sub(unsent, Ordering::Relaxed);
        self.stats.blocked += self.blocked_since.map_or(Duration::ZERO, |since| since.elapsed());
        self.client.server_version().clone_into(&mut self.stats.server_version);
        if unsent == 0 {
            self.client.close().await?;
        }
        self.state.publishers_done.fetch_add(1, Ordering::AcqRel);
        Ok(self.stats)
    }

    /// A value that changes when messages are appended, written or confirmed.
    fn progress(&self) -> (u64, u64, usize) {
        (self.stats.sent, self.stats.confirms.outstanding(), self.client.backlog().0)
    }

    /// Appends as many messages as the limits allow. If rate-limited, returns when the next message
    /// is due.
    fn fill_output(&mut self, schedule: Option<Schedule>) -> Option<u64> {
        let mut quota = (self.limit - self.stats.sent).min(self.client.quota());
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
        if let Some(batch) = self.state.options.batch {
            quota = if self.client.backlog().0 == 0 { quota.min(batch) } else { 0 };
        }
        let before = self.stats.sent;
        while quota > 0 && self.client.backlog().0 < WRITE_BATCH_BYTES {
            let now = stamp::now().max(1);
            let count = quota.min(MESSAGES_PER_TIMESTAMP);
            quota -= count;
            for _ in 0..count {
                // Using the intended time includes the wait behind a slow broker in the latency.
                let sent_at = schedule.map_or(now, |schedule| schedule.due_at(self.stats.sent));
                self.client.send(sent_at, self.base_id + self.stats.sent);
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
        while let Some(event) = self.client.next_notice()? {
            match event {
                Notice::Confirm(settlement) => {
                    let now = *now.get_or_insert_with(stamp::now);
                    let Latencies(latency) = &mut self.stats.confirm_latency;
                    let record = |sent_at| latency.saturating_record(now.saturating_sub(sent_at));
                    self.stats.confirms.settle(settlement, record)?;
                }
                Notice::Blocked(reason) => self.on_blocked(reason),
                Notice::Returned => self.stats.returned += 1,
            }
        }
        self.state.confirmed.fetch_add(self.stats.confirms.acked - acked, Ordering::Relaxed);
        self.state.refused.fetch_add(self.stats.refused() - refused, Ordering::Relaxed);
        Ok(())
    }

    fn on_blocked(&mut self, reason: Option<String>) {
        if let Some(reason) = reason {
            self.state.print_progress(&format!("blocked by the broker: {reason}"));
            self.blocked_since = Some(Instant::now());
        } else {
            let since = self.blocked_since.take();
            self.stats.blocked += since.map_or(Duration::ZERO, |since| since.elapsed());
            self.state.print_progress("no longer blocked");
        }
    }
}
