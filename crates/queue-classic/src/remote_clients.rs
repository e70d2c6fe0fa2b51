//! The home node's side of queue RPC for classic queues: applies commands from other nodes and
//! sends the responses.
//!
//! A broken link loses the messages in flight, so both sides reset. The home node requeues
//! everything held by the remote node's connections; the remote node nacks its publishes and
//! cancels its consumers.
//!
//! Responses are cumulative, so the home node applies no command after a gap and requests a resend
//! instead. Only the sender can close a gap: an empty batch states that it no longer waits for the
//! commands before that batch's number.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use client_api::request::{CreditRequest, Event};
use model::id::{ConnectionId, NodeId, QueueId};
use model::sequencing::NodeBoot;
use queue_shard::command::{
    ConfirmTarget, ConsumeRequest, ConsumeResult, Content, DeleteResult, Enqueue, GetResult,
    MoveResult, QueueOp,
};
use queue_shard::confirms::{PendingConfirms, RemoteResponse};
use queue_shard::connection_handle::{ConnectionHandle, InFlightBytes};
use queue_shard::context::ShardContext;
use queue_shard::credit::StandingCredit;
use queue_shard::event_sink::{EventSink, RemoteEventSink};
use queue_shard::queue_type::QueueType;
use queue_shard::rpc::command::{self, CommandBatch, ConsumerSpec, PublishedMessage, QueueCommand};
use queue_shard::rpc::response::{QueueEvent, QueueResponse, Reply};
use queue_shard::rpc::transport::QueueTransport;
use runtime::task;
use tokio::sync::oneshot;

use crate::local_queues::ClassicQueues;

/// State kept for each remote node that uses a local queue.
#[derive(Debug, Default)]
pub(super) struct RemoteClients {
    /// The [`ConnectionId::node`] of the node's connections, recorded on a consume, get or move.
    connection_prefixes: BTreeMap<(QueueId, NodeId), u16>,
    /// The number of the last command that was applied, or that the sender no longer waits for.
    last_applied: BTreeMap<(QueueId, NodeBoot), u64>,
}

impl RemoteClients {
    /// Returns the number of duplicates at the start of `batch` or, after a gap, `Err` with the
    /// number to resend from.
    fn check_sequence(&mut self, queue: QueueId, batch: &CommandBatch) -> Result<u64, u64> {
        let last = self.last_applied.entry((queue, batch.sender)).or_default();
        if batch.count == 0 {
            *last = batch.first.saturating_sub(1).max(*last);
        }
        let expected = *last + 1;
        expected.checked_sub(batch.first).ok_or(expected)
    }

    fn mark_applied(&mut self, sender: NodeBoot, queue: QueueId, number: u64) {
        self.last_applied.insert((queue, sender), number);
    }

    fn register(&mut self, node: NodeId, queue: QueueId, connection: ConnectionId) {
        self.connection_prefixes.insert((queue, node), connection.node());
    }

    /// Drops the state of a deleted queue.
    pub(super) fn remove_queue(&mut self, queue: QueueId) {
        let range = (queue, NodeId(0))..=(queue, NodeId(u64::MAX));
        self.connection_prefixes.extract_if(range, |_, _| true).for_each(drop);
        let bound = |value| (queue, NodeBoot { node: NodeId(value), boot: value });
        self.last_applied.extract_if(bound(0)..=bound(u64::MAX), |_, _| true).for_each(drop);
    }
}

/// Sends one queue's events and replies to a remote node.
#[derive(Debug, Clone)]
struct RemoteSink {
    transport: Arc<dyn QueueTransport>,
    queue: QueueId,
    to: NodeBoot,
}

impl RemoteSink {
    fn send_response(&self, first: u64, up_to: u64, expected: u64, events: Vec<QueueEvent>) {
        let term = self.transport.local_boot().boot;
        let (queue, boot) = (self.queue, self.to.boot);
        let response = QueueResponse { queue, term, boot, first, up_to, expected, events };
        self.transport.send_response(self.to.node, &response);
    }

    /// Sends events without acknowledging any command.
    fn send(&self, events: Vec<QueueEvent>) {
        self.send_response(0, 0, 0, events);
    }
}

impl RemoteEventSink for RemoteSink {
    fn post(&self, events: &mut Vec<Event>) {
        let events = events.drain(..).filter_map(|event| match event {
            Event::Deliver(delivery) => Some(QueueEvent::Deliver {
                consumer: delivery.consumer?,
                seq: delivery.seq,
                redelivered: delivery.redelivered,
                resent: false,
                message: delivery.message,
            }),
            Event::ConsumerCancelled { consumer, .. } => Some(QueueEvent::Cancelled { consumer }),
            Event::ConsumerTimedOut { consumer, error, .. } => {
                Some(QueueEvent::TimedOut { consumer, code: error.code, text: error.text })
            }
            Event::Demand { consumer, .. } => Some(QueueEvent::Demand { consumer }),
            Event::CreditRequest(CreditRequest { consumer, last, bytes, .. }) => {
                Some(QueueEvent::CreditRequest { consumer, last, bytes })
            }
            Event::GrantUnused { consumer, count, .. } => {
                Some(QueueEvent::GrantUnused { consumer, count })
            }
            // Other events are generated by the connection's own node.
            _ => None,
        });
        let events: Vec<QueueEvent> = events.collect();
        if !events.is_empty() {
            self.send(events);
        }
    }
}

/// A cumulative response to remote commands, withheld until their messages are durable.
#[derive(Debug)]
struct PendingResponse {
    sink: RemoteSink,
    /// The first command covered; 0 if all earlier commands are known to have been applied.
    first: u64,
    up_to: u64,
    events: Vec<QueueEvent>,
}

impl RemoteResponse for PendingResponse {
    fn send(self: Box<Self>) {
        self.sink.send_response(self.first, self.up_to, 0, self.events);
    }
}

impl ClassicQueues {
    /// Applies encoded commands from another node to a classic queue.
    pub(super) fn on_remote_commands(
        &mut self,
        cx: &mut ShardContext,
        queue: QueueId,
        batch: Bytes,
    ) {
        let is_known = self.queues.contains_key(&queue);
        if !is_known && (self.is_paired || queue > self.newest_queue) {
            // The sender can apply a declaration before this node does. It resends the commands, or
            // learns from the metadata that the queue was deleted.
            return;
        }
        let batches = match command::split_term(batch) {
            // Numbers are kept only for one term, and the addressed term may have applied these.
            Ok((term, _)) if term != self.transport.local_boot().boot => return,
            request => request.and_then(|(_, batches)| command::read_batches(batches)),
        };
        let batches = match batches {
            Ok(batches) => batches,
            Err(error) => return self.log_malformed(queue, &error),
        };
        for mut batch in batches {
            let sink =
                RemoteSink { transport: Arc::clone(&self.transport), queue, to: batch.sender };
            // No numbers are kept for a deleted queue, so the sender must check for gaps.
            let (first, sequence) = if is_known {
                (0, self.remote_clients.check_sequence(queue, &batch))
            } else {
                (batch.first, Ok(0))
            };
            let mut response = PendingResponse { sink, first, up_to: 0, events: Vec::new() };
            let mut needs_sync = false;
            let mut duplicates = match sequence {
                Ok(duplicates) => duplicates,
                Err(expected) => {
                    response.sink.send_response(0, 0, expected, Vec::new());
                    continue;
                }
            };
            loop {
                let number = batch.first;
                let Some(command) = batch.next_command() else { break };
                if duplicates > 0 {
                    duplicates -= 1;
                    continue;
                }
                response.up_to = number;
                self.remote_clients.mark_applied(batch.sender, queue, number);
                match command {
                    QueueCommand::Publish(publish) => {
                        let Some((accepted, durable)) = self.enqueue_remote(cx, queue, publish)
                        else {
                            // The sender confirms once its metadata shows the deletion.
                            let reply = Reply::Deleted(DeleteResult::NoQueue);
                            response.events.push(QueueEvent::Reply { number, reply });
                            continue;
                        };
                        needs_sync |= durable;
                        if !accepted {
                            response.events.push(QueueEvent::Refused { number });
                        }
                    }
                    QueueCommand::Invalid { is_publish, error } => {
                        self.log_malformed(queue, &error);
                        response.events.push(if is_publish {
                            QueueEvent::Refused { number }
                        } else {
                            QueueEvent::Reply { number, reply: Reply::Lost }
                        });
                    }
                    command => self.apply_remote_command(cx, &response.sink, number, command),
                }
            }
            if response.up_to > 0 {
                let response: Box<dyn RemoteResponse> = Box::new(response);
                let confirms = PendingConfirms { response: Some(response), ..Default::default() };
                cx.batch_confirms.push((confirms, needs_sync));
            }
        }
        if !self.queues.contains_key(&queue) {
            self.remote_clients.remove_queue(queue);
        }
    }

    fn log_malformed(&self, id: QueueId, error: &dyn std::error::Error) {
        let spec = self.queues.get(&id).map(|queue| &queue.spec);
        let (queue, vhost) = spec.map(|spec| (&*spec.name, &*spec.vhost)).unzip();
        tracing::error!(queue, vhost, %id, %error, "rejected a malformed command from another node");
    }

    /// Returns `(accepted, response must wait for a journal sync)`, or `None` without a queue.
    fn enqueue_remote(
        &mut self,
        cx: &mut ShardContext,
        queue: QueueId,
        publish: PublishedMessage,
    ) -> Option<(bool, bool)> {
        let PublishedMessage { persistent, priority, ttl, restored, is_forwarded, message, .. } =
            publish;
        let content = Content::Owned(message);
        let confirm_target = ConfirmTarget::None;
        let enqueue =
            Enqueue { queue, content, persistent, priority, ttl, restored, confirm_target };
        Some(self.mark_dirty(cx, queue)?.publish(cx, &enqueue, is_forwarded))
    }

    fn apply_remote_command(
        &mut self,
        cx: &mut ShardContext,
        sink: &RemoteSink,
        number: u64,
        command: QueueCommand,
    ) {
        let (queue, node) = (sink.queue, sink.to.node);
        let op = match command {
            QueueCommand::Settle { ranges, outcome } => {
                let unsettled = command::expand_ranges(queue, &ranges);
                QueueOp::Settle { unsettled, outcome }
            }
            QueueCommand::Sent { consumer, messages, bytes } => {
                QueueOp::Sent { consumer, messages, bytes }
            }
            QueueCommand::Limit { consumer } => QueueOp::Limit { consumer },
            QueueCommand::Grant { consumer, count } => QueueOp::Grant { consumer, count },
            QueueCommand::Credit { consumer, last } => QueueOp::Credit { consumer, last },
            QueueCommand::Detach { connection, detach } => QueueOp::Detach { connection, detach },
            QueueCommand::Consume(subscription) => {
                self.remote_clients.register(node, queue, subscription.connection);
                return self.subscribe_remote(cx, sink, number, *subscription);
            }
            QueueCommand::Cancel { consumer } => {
                let reply_tx = remote_reply_sender(sink, number, Reply::Cancelled);
                QueueOp::Cancel { consumer, reply_tx }
            }
            QueueCommand::Get { connection, acks, max_bytes } => {
                let no_ack = acks.no_ack();
                self.remote_clients.register(node, queue, connection);
                let reply_tx = remote_reply_sender(sink, number, |result| match result {
                    GetResult::Message { seq, redelivered, message, remaining } => {
                        Reply::GetOk { seq, redelivered, message, remaining }
                    }
                    GetResult::TooLarge(bytes) => Reply::TooLarge(bytes),
                    GetResult::SingleActive => Reply::SingleActive,
                    GetResult::Empty | GetResult::NoQueue => Reply::Empty,
                });
                QueueOp::Get { connection, no_ack, max_bytes, reply_tx }
            }
            QueueCommand::Move(command) => {
                self.remote_clients.register(node, queue, command.connection);
                let reply_tx = remote_reply_sender(sink, number, |result| match result {
                    MoveResult::Applied(seqs) => Reply::Moved(seqs),
                    MoveResult::Unavailable => Reply::Empty,
                });
                QueueOp::Move { command, reply_tx }
            }
            QueueCommand::ConnectionLost { connection } => {
                if let Some(classic) = self.mark_dirty(cx, queue) {
                    classic.detach_connections(cx, |id| id == connection, true);
                }
                return;
            }
            QueueCommand::Touch => QueueOp::Touch,
            QueueCommand::Count => {
                let reply_tx = remote_reply_sender(sink, number, |counts| match counts {
                    Some(counts) => Reply::Counted(counts),
                    None => Reply::Empty,
                });
                QueueOp::Count { reply_tx }
            }
            QueueCommand::Purge => {
                let reply_tx = remote_reply_sender(sink, number, |count: Option<u64>| {
                    Reply::Purged(count.unwrap_or(0))
                });
                QueueOp::Purge { reply_tx }
            }
            QueueCommand::Delete(conditions) => {
                let reply_tx = remote_reply_sender(sink, number, Reply::Deleted);
                QueueOp::Delete { conditions, reply_tx }
            }
            // The remote node has reset its state or has just booted.
            QueueCommand::Hello => return self.detach_node(cx, node, queue),
            QueueCommand::Attach { .. } => {
                self.detach_node(cx, node, queue);
                let events =
                    vec![QueueEvent::Attaching { number }, QueueEvent::Attached { number }];
                return sink.send(events);
            }
            QueueCommand::Publish(_)
            | QueueCommand::Noop
            | QueueCommand::Configure(_)
            | QueueCommand::Tick
            | QueueCommand::Progress(_)
            | QueueCommand::Offsets(_)
            | QueueCommand::CancelDelayed { .. }
            | QueueCommand::NodeRestarted { .. }
            | QueueCommand::NodeLost { .. }
            | QueueCommand::Forwarded(_)
            | QueueCommand::Invalid { .. }
            | QueueCommand::Version(_) => return,
        };
        self.handle(cx, queue, op);
    }

    fn subscribe_remote(
        &mut self,
        cx: &mut ShardContext,
        sink: &RemoteSink,
        number: u64,
        subscription: ConsumerSpec,
    ) {
        // Only consumers of paired queues resubscribe without a new request from the client.
        if self.is_paired
            && let Some(classic) = self.queues.get(&sink.queue)
            && !cx.cluster.may_consume(
                &subscription.user,
                subscription.user_incarnation,
                &classic.spec,
            )
        {
            let reply = Reply::Consumed(ConsumeResult::NoQueue);
            return sink.send(vec![QueueEvent::Reply { number, reply }]);
        }
        let connection = ConnectionHandle {
            id: subscription.connection,
            sink: EventSink::Remote(sink.queue, Arc::new(sink.clone())),
            totals: Arc::clone(&cx.totals),
            in_flight: InFlightBytes::default(),
            is_shovel: false.into(),
        };
        let consume = ConsumeRequest {
            queue: sink.queue,
            consumer: subscription.consumer,
            connection: Arc::new(connection),
            channel: subscription.channel,
            tag: subscription.tag,
            no_ack: subscription.acks.no_ack(),
            exclusive: subscription.exclusive,
            priority: subscription.priority,
            timeout: subscription.timeout,
            flow: subscription.flow,
            credit: StandingCredit::remote(subscription.credit),
            arguments: subscription.arguments,
            user: subscription.user.into(),
            user_incarnation: subscription.user_incarnation,
            reply_tx: remote_reply_sender(sink, number, Reply::Consumed),
        };
        self.handle(cx, sink.queue, QueueOp::Consume(Box::new(consume)));
    }

    /// Removes a node's consumers from a queue and requeues the messages held by its connections.
    fn detach_node(&mut self, cx: &mut ShardContext, node: NodeId, queue: QueueId) {
        if let Some(prefix) = self.remote_clients.connection_prefixes.remove(&(queue, node))
            && let Some(classic) = self.mark_dirty(cx, queue)
        {
            classic.detach_connections(cx, |id| id.node() == prefix, false);
        }
    }

    /// Detaches a disconnected node from all classic queues.
    pub(super) fn on_remote_node_lost(&mut self, cx: &mut ShardContext, node: NodeId) {
        let clients = self.remote_clients.connection_prefixes.keys();
        let lost: Vec<_> = clients.filter(|(_, peer)| *peer == node).copied().collect();
        for (queue, _) in lost {
            self.detach_node(cx, node, queue);
        }
        self.remote_clients.last_applied.retain(|(_, peer), _| peer.node != node);
    }
}

/// Returns a sender whose value is forwarded to the remote node as the reply to command `number`.
/// If the sender is dropped, as a deleted queue may do, no reply is sent.
fn remote_reply_sender<T: Send + 'static>(
    sink: &RemoteSink,
    number: u64,
    reply: impl FnOnce(T) -> Reply + Send + 'static,
) -> oneshot::Sender<T> {
    let (reply_tx, reply_rx) = oneshot::channel();
    let sink = sink.clone();
    task::spawn(async move {
        if let Ok(value) = reply_rx.await {
            sink.send(vec![QueueEvent::Reply { number, reply: reply(value) }]);
        }
    });
    reply_tx
}

#[cfg(test)]
mod tests {
    use journal::op::Lsn;
    use model::settings::Overflow;
    use queue_shard::command::DeleteConditions;
    use queue_shard::confirms::ConfirmQueue;

    use super::*;
    use crate::tests::{RecordingTransport, test_context, test_spec};

    fn send(
        queues: &mut ClassicQueues,
        cx: &mut ShardContext,
        first: u64,
        commands: &[QueueCommand],
    ) {
        let term = queues.transport.local_boot().boot;
        let mut batch = bytes::BytesMut::from(&term.to_le_bytes()[..]);
        command::write_batch(
            &mut batch,
            NodeBoot { node: NodeId(2), boot: 1 },
            first,
            commands.iter(),
        );
        queues.on_remote_commands(cx, test_spec("").id, batch.freeze());
    }

    #[tokio::test]
    async fn closed_connections_and_deleted_queues_leave_no_state() {
        let (mut cx, _) = test_context();
        let mut queues =
            ClassicQueues::new(&mut cx, Arc::<RecordingTransport>::default(), Vec::new());
        queues.open(&mut cx, test_spec(""));
        for number in 1..=100 {
            let connection = ConnectionId::new(2, 1, number);
            send(
                &mut queues,
                &mut cx,
                number,
                &[QueueCommand::Get {
                    connection,
                    acks: command::AckMode::Untracked,
                    max_bytes: 1,
                }],
            );
        }
        assert_eq!(
            (
                queues.remote_clients.connection_prefixes.len(),
                queues.remote_clients.last_applied.len()
            ),
            (1, 1)
        );
        let (reply_tx, _deleted) = oneshot::channel();
        queues.handle(
            &mut cx,
            test_spec("").id,
            QueueOp::Delete { conditions: DeleteConditions::default(), reply_tx },
        );
        assert!(
            queues.remote_clients.connection_prefixes.is_empty()
                && queues.remote_clients.last_applied.is_empty()
        );
        send(&mut queues, &mut cx, 101, &[QueueCommand::Touch]);
        assert!(queues.remote_clients.last_applied.is_empty());
    }

    #[tokio::test]
    async fn a_publish_that_overtakes_the_declaration_is_confirmed_only_once_stored() {
        let publish = || {
            let message = model::message::Message::from_parts("", "q", &[0, 0], b"x");
            QueueCommand::Publish(PublishedMessage {
                persistent: true,
                priority: None,
                ttl: None,
                restored: None,
                is_forwarded: false,
                is_moved: false,
                message,
            })
        };
        let (mut cx, _) = test_context();
        let mut queues =
            ClassicQueues::new(&mut cx, Arc::<RecordingTransport>::default(), Vec::new());
        send(&mut queues, &mut cx, 1, &[QueueCommand::Hello, publish()]);
        queues.open(&mut cx, test_spec(""));
        send(&mut queues, &mut cx, 3, &[publish()]);
        assert!(cx.batch_confirms.is_empty());
        send(&mut queues, &mut cx, 1, &[QueueCommand::Hello, publish(), publish()]);
        assert_eq!((cx.batch_confirms.len(), queues.queues[&test_spec("").id].ready()), (1, 2));
    }

    #[tokio::test]
    async fn forwarded_message_is_accepted_only_if_a_full_queue_dead_letters_it() {
        for (overflow, is_forwarded, expected) in [
            (Overflow::RejectPublishDlx, true, (true, true)),
            (Overflow::RejectPublishDlx, false, (false, true)),
            (Overflow::RejectPublish, true, (false, false)),
        ] {
            let (mut cx, _) = test_context();
            let mut queues =
                ClassicQueues::new(&mut cx, Arc::<RecordingTransport>::default(), Vec::new());
            queues.open(&mut cx, crate::tests::limited_spec(Some(0), overflow));
            let mut encoded = bytes::BytesMut::new();
            let publish = QueueCommand::Publish(PublishedMessage {
                persistent: true,
                priority: None,
                ttl: None,
                restored: None,
                is_forwarded,
                is_moved: false,
                message: model::message::Message::from_parts("", "q", &[0, 0], b"x"),
            });
            command::write_batch(&mut encoded, command::LEADER_SENDER, 1, [publish].iter());
            let decoded = command::read_batches(encoded.freeze()).unwrap()[0].next_command();
            let Some(QueueCommand::Publish(publish)) = decoded else { panic!("{decoded:?}") };
            assert_eq!(queues.enqueue_remote(&mut cx, test_spec("").id, publish), Some(expected));
        }
    }

    /// Responses are cumulative, so the response to a command that needs no sync (such as an ack)
    /// must not confirm an earlier unsynced publish.
    #[test]
    fn response_waits_for_earlier_unsynced_commands() {
        let recorder = Arc::<RecordingTransport>::default();
        let pending_up_to = |up_to| {
            let to = NodeBoot { node: NodeId(2), boot: 1 };
            let sink = RemoteSink { transport: Arc::clone(&recorder) as _, queue: QueueId(16), to };
            PendingConfirms {
                response: Some(Box::new(PendingResponse {
                    sink,
                    first: 0,
                    up_to,
                    events: Vec::new(),
                })),
                ..PendingConfirms::default()
            }
        };
        let mut confirms = ConfirmQueue::default();
        confirms.send_or_defer(pending_up_to(1));
        assert_eq!(*recorder.0.lock(), [1], "no earlier response is pending");
        confirms.push(Lsn(9), pending_up_to(2));
        confirms.send_or_defer(pending_up_to(3));
        confirms.push(Lsn(10), pending_up_to(4));
        assert_eq!(*recorder.0.lock(), [1]);
        confirms.on_durable(Lsn(8));
        assert_eq!(*recorder.0.lock(), [1]);
        confirms.on_durable(Lsn(9));
        assert_eq!(*recorder.0.lock(), [1, 2, 3]);
        confirms.on_durable(Lsn(10));
        assert_eq!(*recorder.0.lock(), [1, 2, 3, 4]);
    }
}
