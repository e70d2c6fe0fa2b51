//! Passes the commands of local connections to a queue's leader.

use std::sync::Arc;

use model::flow::{FlowCause, FlowReason};
use model::sequencing::NodeBoot;
use model::time::{Millis, Timestamp};
use queue_core::command::MAX_CUT_OFF_TIME;

use crate::command::{ConsumeRequest, QueueOp};
use crate::context::ShardContext;
use crate::rpc::client::failover::Failover;
use crate::rpc::client::{Leader, QueueClient, Waiter};
use crate::rpc::command::QueueCommand;
use crate::rpc::reply_to::ReplyTo;
use crate::rpc::stall::{self, Stall};
use crate::rpc::transport::QueueTransport;
use crate::spec::QueueSpec;
use crate::view::QueueView;

/// Minimum time between two warnings about the refused publishes of a queue.
const WARNING_INTERVAL_MS: u64 = 10_000;
const CUT_OFF_CHECK_INTERVAL_MS: u64 = 5000;
/// After a discard, all pending commands are encoded again.
const MIN_DISCARD_INTERVAL: Millis = Millis(5000);

/// Limits the rate of warnings about refused publishes.
#[derive(Debug, Default)]
struct RefusalWarnings {
    warned_at: Option<Timestamp>,
    unreported: u64,
}

impl RefusalWarnings {
    /// Returns the number of refusals since the last warning, if another warning is due.
    fn record(&mut self, now: Timestamp, refused: u64) -> Option<u64> {
        self.unreported += refused;
        if refused == 0 || self.warned_at.is_some_and(|at| now.0 < at.0 + WARNING_INTERVAL_MS) {
            return None;
        }
        self.warned_at = Some(now);
        Some(std::mem::take(&mut self.unreported))
    }
}

/// Represents a queue on a node whose connections use it. The enclosing `RpcQueue` sets the queue
/// client's leader and sends its batches.
#[derive(Debug)]
pub struct QueueProxy {
    pub spec: QueueSpec,
    pub client: QueueClient,
    /// When a local connection last used the queue, or [`Self::tick`] last ran. It is reported as
    /// the last use, and a quorum queue's leader also counts the retry delay of a rejected
    /// proposal from it.
    pub used_at: Timestamp,
    /// Whether the queue is scheduled for flushing at the end of the batch.
    pub(super) dirty: bool,
    /// The deadline currently registered with the shard.
    pub(super) deadline: Option<Timestamp>,
    /// Present if the queue was unavailable at the end of the last batch. Its publishers hold weak
    /// references.
    pub(super) outage: Option<Arc<FlowCause>>,
    stall: Option<Stall>,
    cut_off_since: Option<Timestamp>,
    /// When [`Self::cancel_if_cut_off`] last found the node's metadata current.
    current_at: Timestamp,
    watched_until: Timestamp,
    next_discard_at: Timestamp,
    warnings: RefusalWarnings,
}

impl QueueProxy {
    /// Creates a proxy with the failover policy that suits the queue's placement.
    pub fn new(spec: QueueSpec, local: NodeBoot, leader: Option<Leader>, now: Timestamp) -> Self {
        let mut client = QueueClient::new(&spec, local, Failover::for_placement(&spec.placement));
        // The first leader is not the result of a failover.
        client.switch_leader(now, leader);
        Self {
            spec,
            client,
            used_at: now,
            dirty: false,
            deadline: None,
            outage: None,
            stall: None,
            cut_off_since: None,
            current_at: now,
            watched_until: now,
            next_discard_at: now,
            warnings: RefusalWarnings::default(),
        }
    }

    /// Replaces the queue's settings and placement.
    pub fn configure(&mut self, spec: QueueSpec) {
        self.client.set_failover(Failover::for_placement(&spec.placement));
        self.client.keeps_history = spec.settings.keeps_history();
        self.spec = spec;
    }

    /// Keeps the publishes that wait for an unavailable queue from reducing the windows of other
    /// connections. Call at the end of each batch.
    pub(super) fn check_available(&mut self, cx: &ShardContext) {
        stall::update(&mut self.stall, cx, self.spec.id, &self.client);
        if self.client.is_available(cx.now) {
            self.outage = None;
        } else if self.outage.is_none() {
            let outage = Arc::new(FlowReason::QueueUnavailable.of_queue(&self.spec.name));
            self.client.publishers().for_each(|it| it.in_flight.mark_stalled(&outage));
            self.outage = Some(outage);
        }
    }

    /// Submits a request or handles a response from the leader. Other operations are dropped; the
    /// enclosing `RpcQueue` handles those that apply to its queue type.
    pub fn handle(&mut self, cx: &mut ShardContext, op: QueueOp) {
        match op {
            QueueOp::Request(command, reply_to) => self.submit(cx, command, reply_to),
            QueueOp::Consume(consume) => {
                let ConsumeRequest { spec, connection, credit, reply_to } = *consume;
                let mut spec = Box::new(spec);
                // The request may have been made before the queue became a Raft group.
                if self.spec.placement.is_group() {
                    spec.track();
                }
                self.client.add_consumer(&mut cx.outboxes, &connection, spec.clone(), credit);
                self.submit(cx, QueueCommand::Consume(spec), reply_to);
            }
            QueueOp::Response(response) => {
                self.client.on_response(cx.now, &mut cx.outboxes, *response);
            }
            _ => {}
        }
    }

    fn submit(&mut self, cx: &mut ShardContext, command: QueueCommand, reply_to: ReplyTo) {
        self.client.end_ahead_before(cx.now, &command);
        match &command {
            QueueCommand::Detach { detach, .. } => {
                for &consumer in &detach.consumers {
                    self.client.remove_consumer(&mut cx.outboxes, consumer);
                }
            }
            QueueCommand::ConnectionLost { connection } | QueueCommand::Evict { connection } => {
                self.client.remove_connection(&mut cx.outboxes, *connection);
            }
            QueueCommand::Touch if !self.spec.settings.can_expire() => {
                self.used_at = cx.now;
                return;
            }
            QueueCommand::Settle { .. }
            | QueueCommand::SettleFetched { .. }
            | QueueCommand::Consume(_)
            | QueueCommand::Get { .. }
            | QueueCommand::Move(_)
            | QueueCommand::Touch => self.used_at = cx.now,
            _ => {}
        }
        let waiter = if reply_to.is_none() { Waiter::None } else { Waiter::Reply(reply_to) };
        let may_run_ahead = matches!(command, QueueCommand::Settle { .. })
            && self.spec.placement.is_group()
            // A classic or quorum queue has these from cluster version 2 on.
            && self.spec.settings.safeguards().is_some();
        self.client.submit(cx.now, command, waiter);
        if may_run_ahead {
            self.client.continue_ahead(cx.now, &mut cx.outboxes);
        }
    }

    /// Cancels the consumers of an expiring queue that has been out of reach for `timeout`, or at
    /// most [`MAX_CUT_OFF_TIME`]. A leader elsewhere would let the queue expire while their clients
    /// wait. Returns when to call it again.
    ///
    /// A node without current metadata may miss that the leader was replaced, unless
    /// `is_leader_certain`.
    ///
    /// A cancellation disconnects an MQTT client, which helps only if its node is cut off from the
    /// majority. Otherwise its consumer stays until the queue could expire.
    pub fn cancel_if_cut_off(
        &mut self,
        cx: &mut ShardContext,
        timeout: Millis,
        is_leader_certain: bool,
    ) -> Option<Timestamp> {
        if !self.spec.settings.can_expire() || !self.client.has_consumers() {
            self.cut_off_since = None;
            return None;
        }
        let is_cut_off = self.client.leader().is_none()
            || !(is_leader_certain || cx.cluster.has_current_metadata());
        self.cut_off_since = is_cut_off.then(|| self.cut_off_since.unwrap_or(cx.now));
        let timeout = timeout.min(MAX_CUT_OFF_TIME);
        let mut extension = Millis(0);
        if is_cut_off && self.client.keeps_consumers() {
            extension = self.spec.settings.queue().and_then(|it| it.expires).unwrap_or(extension);
            if cx.cluster.has_current_metadata() {
                self.current_at = cx.now;
            }
        }
        let current_at = self.current_at;
        let due = |since: Timestamp| current_at.clamp(since, since + extension) + timeout;
        if let Some(since) = self.cut_off_since.as_mut().filter(|since| due(**since) <= cx.now) {
            *since = cx.now;
            self.client.cancel_subscribed(cx.now, &mut cx.outboxes);
        }
        let next_check = Timestamp((cx.now.0 + 1).next_multiple_of(CUT_OFF_CHECK_INTERVAL_MS));
        match self.cut_off_since {
            Some(since) => Some(next_check.min(due(since))),
            None => (cx.now < self.watched_until).then_some(next_check),
        }
    }

    /// The metadata may soon be outdated, which no event announces.
    pub(super) fn on_node_disconnected(&mut self, now: Timestamp) {
        self.watched_until = now + MAX_CUT_OFF_TIME;
    }

    /// When [`Self::tick`] must be called next.
    pub fn next_deadline(&self, cx: &ShardContext) -> Option<Timestamp> {
        let expiry = |since: Timestamp| Timestamp(since.0 + cx.publish_timeout.0 + 1);
        self.client.oldest_publish().map(expiry).into_iter().chain(self.client.deadline()).min()
    }

    /// Resends unanswered commands and nacks the publishes that have timed out.
    pub fn tick(&mut self, cx: &ShardContext, transport: &dyn QueueTransport) {
        self.deadline = None;
        self.used_at = cx.now;
        let is_overloaded =
            self.client.leader().is_some_and(|it| transport.is_overloaded(it.node, self.spec.id));
        if is_overloaded {
            self.client.postpone_resend(cx.now);
        }
        self.client.tick(cx.now);
        let cutoff = Timestamp(cx.now.0.saturating_sub(cx.publish_timeout.0));
        let refused = self.client.expire_publishes(cutoff);
        if is_overloaded && refused > 0 && self.next_discard_at <= cx.now {
            // The refused publishes no longer count against any window.
            transport.discard_commands(self.spec.id);
            self.client.resend(cx.now);
            self.next_discard_at = cx.now + MIN_DISCARD_INTERVAL;
        }
        if let Some(refused) = self.warnings.record(cx.now, refused).filter(|_| self.spec.durable) {
            let reason = match self.client.leader() {
                None => "timed out waiting for the queue to have a leader",
                Some(_) => "timed out waiting for the queue leader to respond",
            };
            tracing::warn!(
                queue = %self.spec.name, vhost = %self.spec.vhost, refused,
                "publishes were refused: {reason}"
            );
        }
    }

    /// The statistics known to a node that stores none of the queue's messages.
    pub fn view(&self) -> QueueView {
        QueueView { id: self.spec.id, last_used_at: self.used_at.0, ..QueueView::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_summed_between_warnings() {
        let mut warnings = RefusalWarnings::default();
        assert_eq!(warnings.record(Timestamp(0), 0), None);
        assert_eq!(warnings.record(Timestamp(0), 1), Some(1));
        assert_eq!(warnings.record(Timestamp(WARNING_INTERVAL_MS - 1), 2), None);
        assert_eq!(warnings.record(Timestamp(WARNING_INTERVAL_MS), 3), Some(5));
    }
}
