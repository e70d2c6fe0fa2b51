//! Translates the operations of local connections into commands for a queue's leader.

use model::sequencing::NodeBoot;
use model::time::Timestamp;

use crate::command::{ConsumeRequest, QueueOp};
use crate::context::ShardContext;
use crate::rpc::client::{QueueClient, Waiter};
use crate::rpc::command::{self, AckMode, ConsumerSpec, QueueCommand};
use crate::rpc::response::QueueResponse;
use crate::spec::QueueSpec;
use crate::view::QueueView;

/// Minimum time between two warnings about the refused publishes of a queue.
const WARNING_INTERVAL_MS: u64 = 10_000;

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
    pub used_at: Timestamp,
    /// Whether the queue is scheduled for flushing at the end of the batch.
    pub(super) dirty: bool,
    /// The deadline currently registered with the shard.
    pub(super) deadline: Option<Timestamp>,
    no_ack_mode: AckMode,
    warnings: RefusalWarnings,
}

impl QueueProxy {
    /// Creates a proxy without a leader. `no_ack_mode` applies to `no_ack` consumers and gets.
    pub fn new(spec: QueueSpec, local: NodeBoot, no_ack_mode: AckMode, now: Timestamp) -> Self {
        let mut client = QueueClient::new(spec.id, local);
        client.max_batch_bytes = command::target_entry_bytes(&spec.settings);
        Self {
            spec,
            client,
            used_at: now,
            dirty: false,
            deadline: None,
            no_ack_mode,
            warnings: RefusalWarnings::default(),
        }
    }

    /// Submits the command for a client operation, or handles a response from the leader.
    pub fn handle(&mut self, cx: &mut ShardContext, op: QueueOp) {
        let (command, waiter) = match op {
            QueueOp::Settle { unsettled, outcome } => {
                self.used_at = cx.now;
                let ranges = command::to_ranges(&unsettled);
                (QueueCommand::Settle { ranges, outcome }, Waiter::None)
            }
            QueueOp::Sent { consumer, messages, bytes } => {
                (QueueCommand::Sent { consumer, messages, bytes }, Waiter::None)
            }
            QueueOp::Limit { consumer } => (QueueCommand::Limit { consumer }, Waiter::None),
            QueueOp::Grant { consumer, count } => {
                (QueueCommand::Grant { consumer, count }, Waiter::None)
            }
            QueueOp::Credit { consumer, last } => {
                (QueueCommand::Credit { consumer, last }, Waiter::None)
            }
            QueueOp::Detach { connection, detach } => {
                for &consumer in &detach.consumers {
                    self.client.remove_consumer(&mut cx.outboxes, consumer);
                }
                (QueueCommand::Detach { connection, detach }, Waiter::None)
            }
            QueueOp::ConnectionAborted(connection) => {
                self.client.remove_connection(&mut cx.outboxes, connection);
                (QueueCommand::ConnectionLost { connection }, Waiter::None)
            }
            QueueOp::Consume(consume) => {
                self.used_at = cx.now;
                let subscription = Box::new(self.subscription(cx, &consume));
                let ConsumeRequest { consumer, connection, credit, reply_tx, .. } = *consume;
                let outboxes = &mut cx.outboxes;
                self.client.add_consumer(outboxes, &connection, subscription.clone(), credit);
                (QueueCommand::Consume(subscription), Waiter::Consume(consumer, reply_tx))
            }
            QueueOp::Cancel { consumer, reply_tx } => {
                (QueueCommand::Cancel { consumer }, Waiter::Cancel(consumer, reply_tx))
            }
            QueueOp::Get { connection, no_ack, max_bytes, reply_tx } => {
                self.used_at = cx.now;
                let acks = self.ack_mode(no_ack);
                let waiter = Waiter::Get { connection, acks, max_bytes, reply_to: reply_tx };
                (QueueCommand::get(connection, acks, max_bytes), waiter)
            }
            QueueOp::Move { command, reply_tx } => {
                self.used_at = cx.now;
                (QueueCommand::Move(command), Waiter::Move(reply_tx))
            }
            QueueOp::CancelDelayed { seq, reply_tx } => {
                (QueueCommand::CancelDelayed { seq }, Waiter::CancelDelayed(reply_tx))
            }
            QueueOp::Purge { reply_tx } => (QueueCommand::Purge, Waiter::Purge(reply_tx)),
            QueueOp::Count { reply_tx } => (QueueCommand::Count, Waiter::Count(reply_tx)),
            QueueOp::Delete { conditions, reply_tx } => {
                (QueueCommand::Delete(conditions), Waiter::Delete(conditions, reply_tx))
            }
            QueueOp::Touch => {
                self.used_at = cx.now;
                if !self.spec.settings.can_expire() {
                    return;
                }
                (QueueCommand::Touch, Waiter::None)
            }
            QueueOp::Internal(event) => {
                if let Ok(response) = event.downcast::<QueueResponse>() {
                    self.client.on_response(cx.now, &mut cx.outboxes, *response);
                }
                return;
            }
            // The enclosing `RpcQueue` handles these if they apply to its queue type.
            QueueOp::Configure(_)
            | QueueOp::Remove
            | QueueOp::Offsets { .. }
            | QueueOp::View { .. }
            | QueueOp::Browse(_)
            | QueueOp::Unacknowledged(_)
            | QueueOp::RemoteCommands { .. }
            | QueueOp::DeadLettered { .. }
            | QueueOp::Tick
            | QueueOp::Resume
            | QueueOp::Unpin => return,
        };
        self.client.submit(cx.now, command, waiter);
    }

    /// The description of a local consumer that is sent to the leader.
    fn subscription(&self, cx: &ShardContext, consume: &ConsumeRequest) -> ConsumerSpec {
        ConsumerSpec {
            node_boot: self.client.local_boot(),
            connection: consume.connection.id,
            channel: consume.channel,
            consumer: consume.consumer,
            tag: consume.tag.clone(),
            acks: self.ack_mode(consume.no_ack),
            exclusive: consume.exclusive,
            priority: consume.priority,
            timeout: consume.timeout,
            flow: consume.flow,
            window: consume.credit.window(cx.consumer_window),
            credit: consume.credit.bytes,
            arguments: consume.arguments.clone(),
            user: consume.user.to_string(),
            user_incarnation: consume.user_incarnation,
        }
    }

    fn ack_mode(&self, no_ack: bool) -> AckMode {
        if no_ack { self.no_ack_mode } else { AckMode::Client }
    }

    /// When [`Self::tick`] must be called next.
    pub fn next_deadline(&self, cx: &ShardContext) -> Option<Timestamp> {
        let expiry = |since: Timestamp| Timestamp(since.0 + cx.publish_timeout.0 + 1);
        self.client.oldest_publish().map(expiry).into_iter().chain(self.client.deadline()).min()
    }

    /// Resends unanswered commands and nacks the publishes that have timed out.
    pub fn tick(&mut self, cx: &ShardContext) {
        self.deadline = None;
        self.used_at = cx.now;
        self.client.tick(cx.now);
        let cutoff = Timestamp(cx.now.0.saturating_sub(cx.publish_timeout.0));
        let refused = self.client.expire_publishes(cutoff);
        if let Some(refused) = self.warnings.record(cx.now, refused) {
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
