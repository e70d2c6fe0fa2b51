//! Buffers what a connection sends to the shards, and the events that it generates itself.
//!
//! The commands for a queue are posted in the order in which they were staged. Only flow control for
//! consumers may overtake [paced](crate::pacing) publishes.

use std::sync::Arc;

use client_api::request::{Error, Event};
use metadata::objects::limit::VhostLimit;
use metadata::routes::targets::Target;
use metadata::state::State;
use model::id::QueueId;
use model::message::Message;
use queue_shard::command::{Batch, Command, ConfirmTarget, Content, Enqueue, QueueOp};
use queue_shard::connection_handle::ConnectionHandle;
use queue_shard::router::DeliveryOptions;
use queue_shard::rpc::command::{Admission, QueueCommand};

use crate::context::GatewayContext;
use crate::pacing::PacedCommands;
use crate::phase::VhostSession;

/// Commands for one shard that have not been flushed yet.
#[derive(Debug, Default)]
struct StagedCommands {
    bytes: usize,
    commands: Vec<Command>,
}

#[derive(Debug)]
pub(crate) struct Outbox {
    cx: Arc<GatewayContext>,
    handle: Arc<ConnectionHandle>,
    /// By shard.
    staged: Vec<StagedCommands>,
    /// Total size of the staged publishes.
    staged_bytes: usize,
    /// The bytes that fan-outs have added to the messages since the last flush. A transaction that is
    /// posted in parts carries them over.
    pub(crate) copied_bytes: usize,
    /// Commands that wait for room in the publish window, and are posted after `staged`. No input
    /// is read meanwhile.
    paced: PacedCommands,
    /// Events generated without a shard: returns, and confirms of unroutable messages.
    events: Vec<Event>,
}

impl Outbox {
    pub(crate) fn new(cx: Arc<GatewayContext>, handle: Arc<ConnectionHandle>) -> Self {
        let staged = (0..cx.shards.len()).map(|_| StagedCommands::default()).collect();
        let (paced, events) = (PacedCommands::default(), Vec::new());
        Self { cx, handle, staged, staged_bytes: 0, copied_bytes: 0, paced, events }
    }

    pub(crate) fn is_pacing(&self) -> bool {
        !self.paced.is_empty()
    }

    /// Whether a publish may be staged behind the buffered ones and `in_flight` bytes of posted ones.
    #[inline]
    pub(crate) fn has_room(&self, in_flight: usize) -> bool {
        in_flight + self.staged_bytes < self.window() && self.paced.is_empty()
    }

    pub(crate) fn stage(&mut self, queue: QueueId, command: QueueCommand) {
        self.stage_command(queue, 0, Command::cast(queue, command));
    }

    pub(crate) fn stage_event(&mut self, event: Event) {
        self.events.push(event);
    }

    /// Whether a message has been returned as unroutable since the last flush.
    pub(crate) fn has_returns(&self) -> bool {
        self.events.iter().any(|event| matches!(event, Event::Returned { .. }))
    }

    /// The current publish window, in bytes.
    #[inline]
    fn window(&self) -> usize {
        self.handle.in_flight.window(self.cx.config.publish_window)
    }

    /// Stages a command that counts `bytes` against the publish window.
    #[inline]
    fn stage_command(&mut self, queue: QueueId, bytes: usize, command: Command) {
        // Consumers on this connection must not wait for its publishes.
        let is_flow_control = matches!(
            command,
            Command::Queue(
                _,
                QueueOp::Request(QueueCommand::Sent { .. } | QueueCommand::Credit { .. }, _)
            )
        );
        if !self.paced.is_empty() && !is_flow_control {
            return self.paced.push(queue, command);
        }
        let staged = &mut self.staged[self.cx.shards.index_of(queue)];
        staged.commands.push(command);
        staged.bytes += bytes;
        self.staged_bytes += bytes;
    }

    /// Stages one publish command per target queue.
    pub(crate) fn stage_enqueues(
        &mut self,
        state: &State,
        message: Message,
        options: &DeliveryOptions,
        targets: &[Target],
        confirm_target: ConfirmTarget,
    ) {
        let bytes = message.encoded_len() + Enqueue::OVERHEAD;
        let enqueue = |target: &Target, content, confirm_target| Enqueue {
            queue: target.id,
            content,
            persistent: options.persistent,
            priority: options.priority,
            ttl: options.ttl,
            restored: None,
            admission: match target.mqtt_qos {
                Some(qos) if qos == 0 || !options.persistent => Admission::Expendable,
                _ if options.needs_room => Admission::MovedIfRoom,
                _ => Admission::Normal,
            },
            confirm_target,
        };
        if let ([target], ConfirmTarget::Confirm { .. } | ConfirmTarget::None) =
            (targets, &confirm_target)
        {
            let enqueue = enqueue(target, Content::Owned(message), confirm_target);
            return self.stage_command(target.id, bytes, Command::Publish(enqueue));
        }
        let exceeds_window = bytes * targets.len() > self.window();
        let (node, mut paced) = (self.cx.cluster.local.node, Vec::new());
        let content = Content::for_targets(message, targets.len());
        for target in targets {
            let confirm_target = match &confirm_target {
                ConfirmTarget::Fanout(fanout) => ConfirmTarget::Fanout(Arc::clone(fanout)),
                _ => ConfirmTarget::None,
            };
            let command = Command::Publish(enqueue(target, content.clone(), confirm_target));
            // The queues in this node's journal share one copy of the body.
            let is_local = || state.queue_by_id(target.id).is_some_and(|it| it.is_local_to(node));
            if exceeds_window && !is_local() {
                paced.push((target.id, command));
            } else {
                self.stage_command(target.id, bytes, command);
            }
        }
        for (queue, command) in paced {
            self.paced.push(queue, command);
        }
    }

    /// Counts the `bytes` that a fan-out adds to a message. An alarm does not stop a publish or a
    /// transaction that has been accepted, so each connection may add only its share of the storage limit.
    pub(crate) fn add_copies(&mut self, session: &VhostSession, bytes: usize) -> Result<(), Error> {
        // Earlier publishes of the same batch take up to one window.
        let slack = 2 * self.cx.config.publish_window;
        let total = self.copied_bytes.saturating_add(bytes);
        if total > slack {
            let VhostSession { state, vhost, .. } = session;
            let connections = state.vhost_limit(vhost, VhostLimit::MaxConnections).unwrap_or(1);
            if let Some(limit) = state.vhost_limit(vhost, VhostLimit::MaxStorageBytes)
                && let share = limit / connections.max(1) + slack as u64
                && total as u64 > share
            {
                return Err(Error::precondition(format!(
                    "the copies of the message or transaction exceed {share} bytes, one connection's \
                     share of max-storage-bytes in vhost '{vhost}'; publish less at once, or to fewer queues"
                )));
            }
        }
        self.copied_bytes = total;
        Ok(())
    }

    /// Drops everything that has not been posted.
    pub(crate) fn discard(&mut self) {
        *self = Self::new(Arc::clone(&self.cx), Arc::clone(&self.handle));
    }

    /// Posts the staged commands as one batch per shard, then the paced ones that are due and the events.
    pub(crate) fn flush(&mut self) {
        (self.staged_bytes, self.copied_bytes) = (0, 0);
        for (index, staged) in self.staged.iter_mut().enumerate() {
            if staged.commands.is_empty() {
                continue;
            }
            let StagedCommands { bytes, commands } = std::mem::take(staged);
            if bytes > 0 {
                self.handle.in_flight.add(bytes);
            }
            let connection = Some(Arc::clone(&self.handle));
            self.cx.shards.inbox(index).post(Batch { connection, bytes, commands });
        }
        if !self.paced.is_empty() {
            self.post_paced(self.window());
        }
        if !self.events.is_empty() {
            self.handle.sink.post(&mut self.events);
        }
    }

    /// Posts the paced commands that are due, given a publish window of `window` bytes.
    pub(crate) fn post_paced(&mut self, window: usize) {
        while let Some((queue, command)) = self.paced.pop(self.handle.in_flight.bytes(), window) {
            let bytes = match &command {
                Command::Publish(enqueue) => enqueue.in_flight_bytes(),
                _ => 0,
            };
            self.handle.in_flight.add(bytes);
            let connection = Some(Arc::clone(&self.handle));
            self.cx.shards.post(queue, Batch { connection, bytes, commands: vec![command] });
        }
    }

    /// Waits until the publish window has room or a paced command is due.
    pub(crate) async fn wait_for_window(&mut self) {
        let limit = self.paced.limit(self.window());
        let has_room = self.handle.in_flight.wait_below(limit);
        match self.paced.deadline() {
            Some(deadline) => drop(tokio::time::timeout_at(deadline, has_room).await),
            None => has_room.await,
        }
    }
}
