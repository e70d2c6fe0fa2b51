//! The consumers of a stream on this node, and the reports of their progress to the leader.

use std::collections::BTreeMap;
use std::ops::Range;

use client_api::request::{ChannelId, CreditRequest, Delivery, Event, Flow, Outcome};
use model::cancel::CancelReason;
use model::id::{ConnectionId, ConsumerId, QueueId, Seq};
use model::time::{Millis, Timestamp};
use queue_core::command::Subscription;
use queue_shard::command::{QueueOp, Settlement};
use queue_shard::context::ShardContext;
use queue_shard::discards::DiscardReason;
use queue_shard::rpc::client::Waiter;
use queue_shard::rpc::command::{ConsumerSpec, QueueCommand, SeqRange};
use queue_shard::rpc::proxy::QueueProxy;
use queue_shard::rpc::stream::StreamProgress;
use queue_shard::spec::QueueSpec;
use stream_core::cursor::{Action, Cursor};
use stream_core::options::ConsumerOptions;

use crate::stream::chunks::Chunks;

/// Each report is a log entry, so this limits their rate.
const REPORT_INTERVAL: Millis = Millis(1000);
/// Minimum time between two warnings about the messages that a consumer has missed.
const LOG_INTERVAL: Millis = Millis(10_000);
/// How long deliveries wait for current metadata. It does not come while a majority is unreachable.
const METADATA_TIMEOUT: Millis = Millis(5000);
const METADATA_POLL_INTERVAL: Millis = Millis(50);
/// How long one dispatch may filter messages. No window bounds the messages that a filter skips.
const FILTER_TIME_SLICE: Millis = Millis(5);
/// How long a drain waits for messages that are committed, but have not reached this node.
const DRAIN_DELAY: Millis = Millis(250);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The leader has not reported the first offset yet.
    Subscribing,
    Reading,
    /// Kept until its deliveries are settled, which still advances its tracked offset.
    Cancelled,
}

#[derive(Debug)]
struct Consumer {
    /// The link credit that the session has reclaimed, and has not been told of yet.
    reclaimed: u32,
    /// From when a drain may end for lack of messages.
    drain_at: Option<Timestamp>,
    phase: Phase,
    connection: ConnectionId,
    cursor: Cursor,
    tag: String,
    /// The offset that was reported last, if it is tracked.
    reported: Option<u64>,
    /// The messages that retention has removed before the consumer read them.
    missed: u64,
    next_log_at: Timestamp,
    /// Orders the consumers that wait for a chunk.
    wait_order: Option<u64>,
}

impl Consumer {
    /// Adds the tracked offset to `progress` if it has advanced.
    fn report(&mut self, progress: &mut StreamProgress) {
        let offset = self.cursor.resume_offset();
        if let Some(reported) = &mut self.reported
            && offset > *reported
        {
            *reported = offset;
            progress.offsets.push((self.tag.clone(), offset));
        }
    }

    /// Takes the grants that go back to the session. The stream is known to have reached `end`.
    fn take_unused_grant(&mut self, now: Timestamp, end: u64) -> u32 {
        // A standby has no position yet.
        let end_of_drain = if self.phase == Phase::Subscribing { 0 } else { end };
        if self.drain_at.take_if(|at| self.cursor.is_drained(end_of_drain, now >= *at)).is_some() {
            self.reclaimed += self.cursor.take_link_credit();
        }
        std::mem::take(&mut self.reclaimed) + self.cursor.take_unused_grant(end)
    }

    fn on_missed(&mut self, cx: &ShardContext, spec: &QueueSpec, count: u64) {
        cx.discards.record(spec.into(), DiscardReason::StreamRetention, count);
        self.missed += count;
        if self.next_log_at <= cx.now {
            self.next_log_at = cx.now + LOG_INTERVAL;
            tracing::warn!(
                queue = %spec.name, vhost = %spec.vhost, consumer = self.tag, total = self.missed,
                "retention removed stream messages before a consumer read them; raise the limits \
                 of the stream or speed up the consumer"
            );
        }
    }
}

/// Drives the cursors of the local consumers.
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    by_id: BTreeMap<ConsumerId, Consumer>,
    unreported: StreamProgress,
    report_at: Option<Timestamp>,
    next_wait_order: u64,
    /// Set until permissions have been checked again. Deliveries continue at this time regardless.
    paused_until: Option<Timestamp>,
    /// The filtering consumer with which the next dispatch continues, if the last has left one out.
    next_filtering: Option<ConsumerId>,
    /// When the next drain may end for lack of messages.
    drain_at: Option<Timestamp>,
}

impl Consumers {
    /// Applies the operations of consumers. Returns `op` if the Raft group must handle it.
    pub(crate) fn handle(
        &mut self,
        cx: &ShardContext,
        proxy: &mut QueueProxy,
        op: QueueOp,
    ) -> Option<QueueOp> {
        let command = match &op {
            QueueOp::Request(command, _) => command,
            QueueOp::Consume(request) => {
                self.add(&request.spec);
                return Some(op);
            }
            _ => return Some(op),
        };
        match command {
            QueueCommand::Settle { ranges, outcome } => {
                self.settle(cx.now, proxy, ranges, *outcome);
            }
            QueueCommand::Sent { consumer, messages, .. } => {
                self.cursor(*consumer)?.on_sent(*messages as usize);
            }
            QueueCommand::Limit { consumer } => self.cursor(*consumer)?.require_grants(),
            QueueCommand::Grant { consumer, count } => self.cursor(*consumer)?.on_grant(*count),
            QueueCommand::Reclaim { consumer, drain } => {
                let consumer = self.by_id.get_mut(consumer)?;
                consumer.drain_at = drain.then(|| cx.now + DRAIN_DELAY);
                consumer.reclaimed += if *drain { 0 } else { consumer.cursor.take_link_credit() };
            }
            QueueCommand::Credit { consumer, last } => self.cursor(*consumer)?.on_credit(last.0),
            QueueCommand::Cancel { consumer } => {
                self.end(cx.now, proxy, |id, _| id == *consumer, false);
                return Some(op);
            }
            QueueCommand::Detach { detach, .. } => {
                self.end(cx.now, proxy, |id, _| detach.consumers.contains(&id), true);
                return Some(op);
            }
            QueueCommand::ConnectionLost { connection } | QueueCommand::Evict { connection } => {
                self.end(cx.now, proxy, |_, consumer| consumer.connection == *connection, true);
                return Some(op);
            }
            _ => return Some(op),
        }
        None
    }

    fn cursor(&mut self, id: ConsumerId) -> Option<&mut Cursor> {
        self.by_id.get_mut(&id).map(|consumer| &mut consumer.cursor)
    }

    fn add(&mut self, request: &ConsumerSpec) {
        // The gateway has validated the arguments.
        let options = ConsumerOptions::parse(&request.arguments).unwrap_or_default();
        let subscription = Subscription {
            prefetch: request.flow.prefetch(),
            requires_grants: request.flow == Flow::Granted,
            has_link_credit: request.flow == Flow::Link,
            window_bytes: request.window,
            credit_bytes: request.credit,
            ..Subscription::new(request.consumer)
        };
        let consumer = Consumer {
            reclaimed: 0,
            drain_at: None,
            phase: Phase::Subscribing,
            connection: request.connection,
            cursor: Cursor::new(options.filter, &subscription),
            tag: request.tag.clone(),
            reported: options.is_tracked.then_some(0),
            missed: 0,
            next_log_at: Timestamp(0),
            wait_order: None,
        };
        self.by_id.insert(request.consumer, consumer);
    }

    fn settle(
        &mut self,
        now: Timestamp,
        proxy: &mut QueueProxy,
        ranges: &[SeqRange],
        outcome: Settlement,
    ) {
        let is_accepted = outcome == Settlement::Client(Outcome::Accept);
        let is_requeued = !is_accepted && outcome != Settlement::Client(Outcome::Discard);
        for range in ranges {
            let Some(consumer) = range.holder.and_then(|id| self.by_id.get_mut(&id)) else {
                continue;
            };
            for offset in range.seqs() {
                consumer.cursor.on_settled(offset, is_requeued);
                self.unreported.acknowledged += u64::from(is_accepted);
            }
            if consumer.phase == Phase::Cancelled {
                // Its successor may subscribe at any moment.
                consumer.report(&mut self.unreported);
            }
        }
        proxy.used_at = now;
        self.report_at.get_or_insert(now + REPORT_INTERVAL);
        if !self.unreported.offsets.is_empty() {
            self.submit_report(now, proxy);
        }
    }

    /// Stops the selected consumers and reports their offsets. The report precedes the command that
    /// removes them, so it is committed before `basic.cancel-ok`.
    fn end(
        &mut self,
        now: Timestamp,
        proxy: &mut QueueProxy,
        is_selected: impl Fn(ConsumerId, &Consumer) -> bool,
        is_channel_closed: bool,
    ) {
        let mut has_ended = false;
        self.by_id.retain(|id, consumer| {
            if !is_selected(*id, consumer) {
                return true;
            }
            (consumer.phase, has_ended) = (Phase::Cancelled, true);
            consumer.report(&mut self.unreported);
            !is_channel_closed
        });
        if has_ended {
            self.submit_report(now, proxy);
        }
    }

    /// Submits the periodic report. It is postponed while the leader does not respond, so that
    /// reports do not accumulate.
    pub(crate) fn report_if_due(&mut self, now: Timestamp, proxy: &mut QueueProxy) {
        if self.report_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        if proxy.client.is_backlogged(now) {
            self.report_at = Some(now + REPORT_INTERVAL);
            return;
        }
        for consumer in self.by_id.values_mut() {
            consumer.report(&mut self.unreported);
        }
        self.submit_report(now, proxy);
    }

    fn submit_report(&mut self, now: Timestamp, proxy: &mut QueueProxy) {
        if self.unreported != StreamProgress::default() {
            let progress = Box::new(std::mem::take(&mut self.unreported));
            proxy.client.submit(now, QueueCommand::Progress(progress), Waiter::None);
        }
    }

    /// When [`Self::report_if_due`], [`Self::check_access`] and [`Self::dispatch`] must be called next.
    pub(crate) fn deadline(&self, now: Timestamp) -> Option<Timestamp> {
        let poll_at = self.is_paused(now).then(|| now + METADATA_POLL_INTERVAL);
        let continue_at = self.next_filtering.map(|_| now + Millis(1));
        self.report_at.into_iter().chain(poll_at).chain(continue_at).chain(self.drain_at).min()
    }

    /// Pauses deliveries, because the node may be about to catch up on messages and on revocations.
    pub(crate) fn on_node_up(&mut self, now: Timestamp) {
        self.paused_until = Some(now + METADATA_TIMEOUT);
    }

    /// Pauses deliveries when the metadata may be outdated. Once it is current, cancels the consumers
    /// that have lost their permission. No other node can do this, because none sees the deliveries.
    pub(crate) fn check_access(&mut self, cx: &mut ShardContext, proxy: &mut QueueProxy) {
        if self.by_id.is_empty() {
            self.paused_until = None;
        } else if !cx.cluster.has_current_metadata() {
            self.paused_until.get_or_insert(cx.now + METADATA_TIMEOUT);
        } else if self.paused_until.take().is_some() {
            let reason = CancelReason::AccessRevoked;
            proxy.client.cancel_consumers(cx.now, &mut cx.outboxes, reason, |consumer| {
                !cx.cluster.may_consume(&consumer.user, consumer.user_incarnation, &proxy.spec)
            });
        }
    }

    fn is_paused(&self, now: Timestamp) -> bool {
        self.paused_until.is_some_and(|until| now < until)
    }

    /// The positions of the consumers that are reading.
    pub(crate) fn positions(&self) -> impl Iterator<Item = u64> {
        let reading = self.by_id.values().filter(|consumer| consumer.phase == Phase::Reading);
        reading.map(|consumer| consumer.cursor.position())
    }

    /// Moves the consumers past unreadable messages, which must not count as removed by retention.
    pub(crate) fn skip(&mut self, unreadable: Range<u64>) {
        for consumer in self.by_id.values_mut() {
            if consumer.phase == Phase::Reading && unreadable.contains(&consumer.cursor.position())
            {
                consumer.cursor.seek(unreadable.end);
            }
        }
    }

    /// Delivers from `chunks`, and returns the offsets that consumers are waiting for, longest wait
    /// first. The stream is known to have reached `end`.
    pub(crate) fn dispatch(
        &mut self,
        cx: &mut ShardContext,
        proxy: &QueueProxy,
        chunks: &Chunks,
        end: u64,
    ) -> Vec<u64> {
        let (client, queue, mut waiting) = (&proxy.client, proxy.spec.id, Vec::new());
        let is_paused = self.is_paused(cx.now);
        let (first, mut ends_at) = (self.next_filtering.take(), None);
        let (mut skipped, mut interrupted) = (None, None);
        self.drain_at = None;
        self.by_id.retain(|&id, consumer| {
            if !client.is_active(id) {
                consumer.phase = Phase::Cancelled;
            } else if consumer.phase == Phase::Subscribing
                && let Some(offset) = client.start_offset(id)
            {
                consumer.phase = Phase::Reading;
                consumer.cursor.seek(offset);
            }
            while !is_paused && consumer.phase == Phase::Reading && consumer.cursor.is_ready() {
                let position = consumer.cursor.position();
                let Some(chunk) = chunks.find(position) else {
                    self.next_wait_order += 1;
                    waiting
                        .push((*consumer.wait_order.get_or_insert(self.next_wait_order), position));
                    break;
                };
                consumer.wait_order = None;
                if consumer.cursor.has_filter() {
                    if Some(id) < first {
                        skipped.get_or_insert(id);
                        break;
                    }
                    let now = cx.journal.now();
                    if now >= *ends_at.get_or_insert(now + FILTER_TIME_SLICE) {
                        // A consumer that has used a whole slice lets the others go first.
                        let next = if Some(id) == first { ConsumerId(id.0 + 1) } else { id };
                        interrupted.get_or_insert(next);
                        break;
                    }
                }
                self.report_at.get_or_insert(cx.now + REPORT_INTERVAL);
                if let count @ 1.. = consumer.cursor.missed_before(chunk) {
                    consumer.on_missed(cx, &proxy.spec, count);
                }
                consumer.cursor.dispatch(chunk, |action| {
                    self.unreported.delivered +=
                        u64::from(matches!(action, Action::Deliver { .. }));
                    let event = |channel| to_event(channel, queue, id, &action);
                    client.notify_consumer(&mut cx.outboxes, id, event);
                });
            }
            if let count @ 1.. = consumer.take_unused_grant(cx.now, end) {
                let event = |channel| Event::GrantUnused { channel, consumer: id, count };
                client.notify_consumer(&mut cx.outboxes, id, event);
            }
            if let Some(at) = consumer.drain_at.filter(|at| *at > cx.now) {
                self.drain_at = Some(self.drain_at.map_or(at, |other| other.min(at)));
            }
            let is_finished =
                consumer.phase == Phase::Cancelled && !consumer.cursor.has_unsettled();
            if is_finished {
                consumer.report(&mut self.unreported);
                self.report_at.get_or_insert(cx.now + REPORT_INTERVAL);
            }
            !is_finished
        });
        self.next_filtering = interrupted.or(skipped);
        waiting.sort_unstable();
        waiting.into_iter().map(|(_, offset)| offset).collect()
    }
}

fn to_event(
    channel: ChannelId,
    queue: QueueId,
    consumer: ConsumerId,
    action: &Action<'_>,
) -> Event {
    match *action {
        Action::Deliver { offset, message } => Event::Deliver(Delivery {
            channel,
            consumer: Some(consumer),
            queue,
            seq: Seq(offset),
            redelivered: false,
            message: message.clone(),
        }),
        Action::Demand => Event::Demand { channel, consumer },
        Action::RequestCredit { last, bytes } => {
            Event::CreditRequest(CreditRequest { channel, consumer, queue, last: Seq(last), bytes })
        }
    }
}
