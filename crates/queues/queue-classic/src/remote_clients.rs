//! The home node's side of queue RPC for classic queues: applies commands from other nodes and
//! sends the responses.
//!
//! A broken link loses the messages in flight, so both sides reset. The home node requeues
//! everything held by the remote node's connections; the remote node nacks its publishes and
//! cancels its consumers or, if the queue is in a journal pair, sends both again. The home node
//! keeps the command numbers of that boot, so that it stores a resent publish once.
//!
//! Responses are cumulative, so the home node applies no command after a gap and requests a resend
//! instead. Only the sender can close a gap: an empty batch states that it no longer waits for the
//! commands before that batch's number.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use client_api::request::{CreditRequest, Event};
use model::cancel::CancelReason;
use model::id::{ConnectionId, NodeId, QueueId};
use model::sequencing::NodeBoot;
use queue_shard::command::{ConfirmTarget, ConsumeRequest, Content, Enqueue, MoveCommand, QueueOp};
use queue_shard::confirms::{PendingConfirms, RemoteResponse};
use queue_shard::connection_handle::ConnectionHandle;
use queue_shard::context::ShardContext;
use queue_shard::conversion::SenderProgress;
use queue_shard::credit::BaseCredit;
use queue_shard::event_sink::{EventSink, RemoteEventSink};
use queue_shard::queue_type::QueueType;
use queue_shard::rpc::command::{
    self, CommandBatch, CommandRequest, ConsumerSpec, PublishedMessage, QueueCommand,
};
use queue_shard::rpc::reply_to::{RemoteClient, ReplyTo};
use queue_shard::rpc::response::{QueueEvent, Reply};

use crate::Published;
use crate::local_queues::ClassicQueues;

/// State kept for each remote node that uses a local queue.
#[derive(Debug, Default)]
pub(super) struct RemoteClients {
    /// The [`ConnectionId::node`] of the node's connections, recorded on a consume, get or move.
    connection_prefixes: BTreeMap<(QueueId, NodeId), u16>,
    progress: BTreeMap<(QueueId, NodeBoot), Progress>,
}

/// Command numbers of one sender.
#[derive(Debug, Default)]
struct Progress {
    /// The last command that was applied, or that the sender no longer waits for.
    last_applied: u64,
    /// The command after the last refusal, or 0. A later response covers none before it, because the
    /// refusal is discarded if it still waits for the link when the queue is deleted.
    after_refusal: u64,
    /// The last command in the latest response to a batch of duplicates. The pointer expires when
    /// that response is sent or dropped.
    repeated_up_to: Weak<u64>,
}

impl RemoteClients {
    /// Returns the number of duplicates at the start of `batch` or, after a gap, `Err` with the
    /// number to resend from.
    fn check_sequence(&mut self, queue: QueueId, batch: &CommandBatch) -> Result<u64, u64> {
        let last = &mut self.progress(queue, batch.sender).last_applied;
        if batch.count == 0 {
            *last = batch.first.saturating_sub(1).max(*last);
        }
        let expected = *last + 1;
        expected.checked_sub(batch.first).ok_or(expected)
    }

    fn progress(&mut self, queue: QueueId, sender: NodeBoot) -> &mut Progress {
        self.progress.entry((queue, sender)).or_default()
    }

    fn register(&mut self, node: NodeId, queue: QueueId, connection: ConnectionId) {
        self.connection_prefixes.insert((queue, node), connection.node());
    }

    pub(super) fn remove_other_boots(&mut self, current: NodeBoot) {
        self.progress.retain(|(_, peer), _| peer.node != current.node || *peer == current);
    }

    /// The applied commands of each sender to `queue`.
    pub(super) fn senders(&self, queue: QueueId) -> Vec<SenderProgress> {
        let progress = self.progress.range(all_senders(queue));
        let describe = |(&(_, sender), &Progress { last_applied, after_refusal, .. })| {
            SenderProgress { sender, last_applied, after_refusal }
        };
        progress.map(describe).collect()
    }

    /// Drops the state of a deleted queue.
    pub(super) fn remove_queue(&mut self, queue: QueueId) {
        let range = (queue, NodeId(0))..=(queue, NodeId(u64::MAX));
        self.connection_prefixes.extract_if(range, |_, _| true).for_each(drop);
        self.progress.extract_if(all_senders(queue), |_, _| true).for_each(drop);
    }
}

fn all_senders(queue: QueueId) -> RangeInclusive<(QueueId, NodeBoot)> {
    let bound = |value| (queue, NodeBoot { node: NodeId(value), boot: value });
    bound(0)..=bound(u64::MAX)
}

/// Sends the events of a consumer to its node.
#[derive(Debug)]
struct RemoteSink(RemoteClient);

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
            Event::ConsumerCancelled { consumer, reason, .. } => {
                Some(QueueEvent::Cancelled { consumer, reason })
            }
            Event::ConsumerTimedOut { consumer, error, .. } => {
                Some(QueueEvent::TimedOut { consumer, code: error.code, text: error.text })
            }
            Event::Demand { consumer, .. } => Some(QueueEvent::Demand { consumer }),
            Event::CreditRequest(CreditRequest { consumer, last, bytes, .. }) => {
                Some(QueueEvent::CreditRequest { consumer, last, bytes })
            }
            Event::Activity { consumer, is_active, .. } => {
                Some(QueueEvent::Activity { consumer, is_active })
            }
            Event::GrantUnused { consumer, count, .. } => {
                Some(QueueEvent::GrantUnused { consumer, count })
            }
            Event::CloseChannel { error, .. } => {
                Some(QueueEvent::Interrupted { code: error.code, text: error.text })
            }
            // Other events are generated by the connection's own node.
            _ => None,
        });
        let events: Vec<QueueEvent> = events.collect();
        if !events.is_empty() {
            self.0.send(events);
        }
    }
}

/// A cumulative response to remote commands, withheld until their messages are durable.
#[derive(Debug)]
struct PendingResponse {
    client: RemoteClient,
    /// The first command covered; 0 if all earlier commands are known to have been accepted.
    first: u64,
    up_to: u64,
    events: Vec<QueueEvent>,
    /// Owns the value of [`Progress::repeated_up_to`], if all the commands were duplicates.
    repeat: Option<Arc<u64>>,
}

impl RemoteResponse for PendingResponse {
    fn send(self: Box<Self>) {
        self.client.send_response(self.first, self.up_to, 0, self.events);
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
        let may_be_declared = self.is_paired || queue > self.newest_queue;
        if !is_known && may_be_declared && !self.is_stopped(queue) {
            // The sender can apply a declaration before this node does. It resends the commands, or
            // learns from the metadata that the queue was deleted.
            return;
        }
        let batches = match CommandRequest::decode(batch) {
            // Numbers are kept only for one term, and the addressed term may have applied these.
            Ok(request) if request.term != self.transport.local_boot().boot => return,
            request => {
                request.and_then(|it| Ok((it.repeats_before, command::read_batches(it.batches)?)))
            }
        };
        let (repeats_before, batches) = match batches {
            Ok(batches) => batches,
            Err(error) => return self.log_malformed(queue, &error),
        };
        for mut batch in batches {
            let client =
                RemoteClient { transport: Arc::clone(&self.transport), queue, to: batch.sender };
            // No numbers are kept for a deleted queue, so the sender must check for gaps.
            let (after_refusal, sequence) = if is_known {
                let first = self.remote_clients.progress(queue, batch.sender).after_refusal;
                (first, self.remote_clients.check_sequence(queue, &batch))
            } else {
                (batch.first, Ok(0))
            };
            let first = after_refusal.min(batch.first);
            let mut response =
                PendingResponse { client, first, up_to: 0, events: Vec::new(), repeat: None };
            let mut needs_sync = false;
            let mut duplicates = match sequence {
                Ok(duplicates) => duplicates,
                Err(expected) => {
                    response.client.send_response(0, 0, expected, Vec::new());
                    continue;
                }
            };
            let first_new = batch.first + duplicates;
            loop {
                let number = batch.first;
                let Some(command) = batch.next_command() else { break };
                response.up_to = number;
                if duplicates > 0 {
                    duplicates -= 1;
                    // Its result is not kept, and a confirm of a refused publish would lose it.
                    let refused = QueueEvent::Refused { number };
                    response.events.extend((number < after_refusal).then_some(refused));
                    continue;
                }
                self.remote_clients.progress(queue, batch.sender).last_applied = number;
                match command {
                    QueueCommand::Publish(publish) => {
                        let is_repeat = number < repeats_before;
                        let Some(published) = self.enqueue_remote(cx, queue, publish, is_repeat)
                        else {
                            // The sender confirms once its metadata shows the deletion.
                            response
                                .events
                                .push(QueueEvent::Reply { number, reply: Reply::Stopped });
                            continue;
                        };
                        needs_sync |= published.needs_sync;
                        if !published.accepted {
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
                    command => self.apply_remote_command(cx, &response.client, number, command),
                }
            }
            let progress = self.remote_clients.progress(queue, batch.sender);
            if response.events.iter().any(|event| matches!(event, QueueEvent::Refused { .. })) {
                progress.after_refusal = after_refusal.max(response.up_to + 1);
            }
            // Duplicates arrive until they are answered. Queue one response for them, or the
            // responses would pile up while the disk is stalled.
            if (1..first_new).contains(&response.up_to) {
                let repeated = &mut progress.repeated_up_to;
                if repeated.upgrade().is_some_and(|up_to| response.up_to <= *up_to) {
                    continue;
                }
                *repeated = Arc::downgrade(response.repeat.insert(Arc::new(response.up_to)));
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

    /// Returns `None` if the queue does not exist.
    fn enqueue_remote(
        &mut self,
        cx: &mut ShardContext,
        queue: QueueId,
        publish: PublishedMessage,
        is_repeat: bool,
    ) -> Option<Published> {
        let PublishedMessage { persistent, priority, mut ttl, mut restored, .. } = publish;
        let classic = self.mark_dirty(cx, queue)?;
        // A restored message would make room for itself.
        if is_repeat && !publish.admission.needs_room() {
            // Consumers may have seen it, so it gets the `redelivered` flag.
            if restored.is_none() {
                ttl = classic.state_machine.settings().effective_ttl(ttl);
            }
            restored.get_or_insert_default().delivered = true;
        }
        let content = Content::Owned(publish.message);
        let enqueue = Enqueue {
            queue,
            content,
            persistent,
            priority,
            ttl,
            restored,
            admission: publish.admission,
            confirm_target: ConfirmTarget::None,
        };
        Some(classic.publish(cx, &enqueue, publish.is_forwarded))
    }

    /// Handles the commands that concern the sender's node, and passes the others to the handler of
    /// local requests.
    fn apply_remote_command(
        &mut self,
        cx: &mut ShardContext,
        client: &RemoteClient,
        number: u64,
        command: QueueCommand,
    ) {
        use QueueCommand as C;
        let (queue, node) = (client.queue, client.to.node);
        let remote = || ReplyTo::Remote { client: Box::new(client.clone()), number };
        let reply_to = match command {
            // The remote node has reset its state or has just booted.
            QueueCommand::Hello => return self.detach_node(cx, node, queue),
            QueueCommand::Attach { .. } => {
                self.detach_node(cx, node, queue);
                let events =
                    vec![QueueEvent::Attaching { number }, QueueEvent::Attached { number }];
                return client.send(events);
            }
            QueueCommand::Consume(spec) => {
                self.remote_clients.register(node, queue, spec.connection);
                return self.subscribe_remote(cx, client, *spec, remote());
            }
            QueueCommand::Get { connection, .. }
            | QueueCommand::Move(MoveCommand { connection, .. }) => {
                self.remote_clients.register(node, queue, connection);
                remote()
            }
            QueueCommand::Cancel { .. }
            | QueueCommand::Count
            | QueueCommand::Purge
            | QueueCommand::Delete(_) => remote(),
            // These have no reply, or are sent only to queues with a Raft group.
            C::Publish(_) | C::Settle { .. } | C::SettleFetched { .. } | C::Touch => ReplyTo::None,
            C::Sent { .. } | C::Limit { .. } | C::Grant { .. } | C::Credit { .. } => ReplyTo::None,
            C::Detach { .. } | C::ConnectionLost { .. } | C::Evict { .. } => ReplyTo::None,
            C::Noop | C::Skipped | C::Progress(_) | C::ForgetKeys { .. } => ReplyTo::None,
            C::Offsets(_) | C::CancelDelayed { .. } | C::Configure(_) | C::Tick => ReplyTo::None,
            C::Forwarded(_) | C::Version(_) | C::Invalid { .. } => ReplyTo::None,
            C::NodeRestarted { .. } | C::NodeLost { .. } | C::Reclaim { .. } => ReplyTo::None,
            C::RunAhead { .. } | C::TakeBack { .. } | C::Notes(_) => ReplyTo::None,
        };
        self.on_request(cx, queue, command, reply_to);
    }

    fn subscribe_remote(
        &mut self,
        cx: &mut ShardContext,
        client: &RemoteClient,
        spec: ConsumerSpec,
        reply_to: ReplyTo,
    ) {
        // Only consumers of paired queues resubscribe without a new request from the client.
        if self.is_paired
            && let Some(classic) = self.queues.get(&client.queue)
            && !cx.cluster.may_consume(&spec.user, spec.user_incarnation, &classic.spec)
        {
            let (consumer, reason) = (spec.consumer, CancelReason::AccessRevoked);
            client.send(vec![QueueEvent::Cancelled { consumer, reason }]);
            return reply_to.send(Reply::NoQueue);
        }
        let connection = Arc::new(ConnectionHandle::new(
            spec.connection,
            EventSink::Remote(client.queue, Arc::new(RemoteSink(client.clone()))),
            Arc::clone(&cx.totals),
        ));
        // The consumer's own node reserves its credit.
        let credit = BaseCredit::default();
        let consume = ConsumeRequest { spec, connection, credit, reply_to };
        self.handle(cx, client.queue, QueueOp::Consume(Box::new(consume)));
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
    pub(super) fn on_node_disconnected(&mut self, cx: &mut ShardContext, node: NodeId) {
        let clients = self.remote_clients.connection_prefixes.keys();
        let lost: Vec<_> = clients.filter(|(_, peer)| *peer == node).copied().collect();
        for (queue, _) in lost {
            match self.queues.get_mut(&queue).and_then(|classic| classic.stage.held()) {
                Some(held) => _ = held.lost_nodes.insert(node),
                None => self.on_node_lost(cx, node, queue),
            }
        }
    }

    pub(super) fn on_node_lost(&mut self, cx: &mut ShardContext, node: NodeId, queue: QueueId) {
        self.detach_node(cx, node, queue);
        if let Some(classic) = self.mark_dirty(cx, queue) {
            classic.state_machine.on_node_lost(cx.now);
        }
    }
}

#[cfg(test)]
mod tests {
    use journal::op::Lsn;
    use model::settings::Overflow;
    use queue_shard::command::DeleteConditions;
    use queue_shard::confirms::ConfirmQueue;
    use queue_shard::rpc::command::Admission;

    use super::*;
    use crate::conversion::Step;
    use crate::tests::{RecordingTransport, test_context, test_spec};

    fn send(
        queues: &mut ClassicQueues,
        cx: &mut ShardContext,
        first: u64,
        commands: &[QueueCommand],
    ) {
        let batch = encode(queues, first, commands);
        queues.on_remote_commands(cx, test_spec("").id, batch);
    }

    fn encode(queues: &ClassicQueues, first: u64, commands: &[QueueCommand]) -> Bytes {
        let term = queues.transport.local_boot().boot;
        let mut batch = bytes::BytesMut::from([term.to_le_bytes(), [0; 8]].as_flattened());
        command::write_batch(
            &mut batch,
            NodeBoot { node: NodeId(2), boot: 1 },
            first,
            commands.iter(),
        );
        batch.freeze()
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
                &[QueueCommand::Get { connection, acks: command::AckMode::Node, max_bytes: 1 }],
            );
        }
        assert_eq!(
            (queues.remote_clients.connection_prefixes.len(), queues.remote_clients.progress.len()),
            (1, 1)
        );
        let delete = QueueCommand::Delete(DeleteConditions::default());
        queues.on_request(&mut cx, test_spec("").id, delete, ReplyTo::None);
        assert!(
            queues.remote_clients.connection_prefixes.is_empty()
                && queues.remote_clients.progress.is_empty()
        );
        send(&mut queues, &mut cx, 101, &[QueueCommand::Touch]);
        assert!(queues.remote_clients.progress.is_empty());
    }

    #[tokio::test]
    async fn sealed_queue_holds_requests_and_hands_over_the_numbers_of_its_senders() {
        let publish = || {
            [QueueCommand::Publish(PublishedMessage {
                persistent: true,
                priority: None,
                ttl: None,
                restored: None,
                is_forwarded: false,
                admission: Admission::Normal,
                message: model::message::Message::from_parts("", "q", &[0, 0], b"x"),
            })]
        };
        let seal = |queues: &mut ClassicQueues, cx: &mut ShardContext| {
            let (reply_tx, mut reply_rx) = tokio::sync::oneshot::channel();
            queues.convert(cx, test_spec("").id, Step::Seal { is_patient: true, reply_tx });
            reply_rx.try_recv().unwrap().unwrap()
        };
        let (mut cx, _) = test_context();
        let mut queues =
            ClassicQueues::new(&mut cx, Arc::<RecordingTransport>::default(), Vec::new());
        let id = test_spec("").id;
        queues.open(&mut cx, test_spec(""));
        let receive = |queues: &mut ClassicQueues, cx: &mut ShardContext, number| {
            let batch = encode(queues, number, &publish());
            queues.handle(cx, id, QueueOp::RemoteCommands { batch });
            (cx.batch_confirms.len(), queues.queues[&id].ready())
        };
        assert_eq!(receive(&mut queues, &mut cx, 1), (1, 1));
        seal(&mut queues, &mut cx);
        queues.handle(&mut cx, id, QueueOp::Request(QueueCommand::Purge, ReplyTo::None));
        assert_eq!(receive(&mut queues, &mut cx, 2), (1, 1));
        queues.convert(&mut cx, id, Step::Abandon);
        assert_eq!(std::mem::take(&mut cx.resumed).len(), 1, "the purge");
        assert_eq!(receive(&mut queues, &mut cx, 2), (2, 2));

        let running = seal(&mut queues, &mut cx);
        assert_eq!((running.queue.ready_count(), running.senders[0].last_applied), (2, 2));
        assert!(queues.hand_over(&mut cx, &test_spec("")).is_some());
        assert!(queues.queues.is_empty() && queues.remote_clients.progress.is_empty());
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
                admission: Admission::Normal,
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
        for (overflow, is_forwarded, (accepted, needs_sync)) in [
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
                admission: Admission::Normal,
                message: model::message::Message::from_parts("", "q", &[0, 0], b"x"),
            });
            command::write_batch(&mut encoded, command::LEADER_SENDER, 1, [publish].iter());
            let decoded = command::read_batches(encoded.freeze()).unwrap()[0].next_command();
            let Some(QueueCommand::Publish(publish)) = decoded else { panic!("{decoded:?}") };
            assert_eq!(
                queues.enqueue_remote(&mut cx, test_spec("").id, publish, false),
                Some(Published { accepted, needs_sync })
            );
        }
    }

    /// Responses are cumulative, so the response to a command that needs no sync (such as an ack)
    /// must not confirm an earlier unsynced publish.
    #[test]
    fn response_waits_for_earlier_unsynced_commands() {
        let recorder = Arc::<RecordingTransport>::default();
        let pending_up_to = |up_to| {
            let to = NodeBoot { node: NodeId(2), boot: 1 };
            let client =
                RemoteClient { transport: Arc::clone(&recorder) as _, queue: QueueId(16), to };
            PendingConfirms {
                response: Some(Box::new(PendingResponse {
                    client,
                    first: 0,
                    up_to,
                    events: Vec::new(),
                    repeat: None,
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
