//! Applies committed entries, and carries out the outputs of the state machine.
//!
//! Every replica runs this code. On a follower, only releases have an effect.

use client_api::request::Error;
use model::cancel::CancelReason;
use model::id::{ConsumerId, Seq};
use model::sequencing::NodeBoot;
use queue_core::effect::Effect;
use queue_shard::body_cache::CachedBody;
use queue_shard::context::{ReaperRequest, ShardContext};
use queue_shard::forwarder::Cause;
use queue_shard::rpc::command::{PublishedMessage, QueueCommand};
use queue_shard::rpc::response::{QueueEvent, Reply};
use queue_shard::rpc::version::FormatError;
use queue_shard::spec::QueueSpec;
use raft::api::CommittedEntry;

use super::Replica;
use super::deliveries::Outgoing;
use crate::entry_span::EntrySpan;
use crate::state_machine::Output;

impl Replica {
    /// Applies committed entries and executes their outputs. Does nothing on a stopped replica.
    ///
    /// # Errors
    /// Returns an error and stops the replica if an entry needs a newer version.
    pub(crate) fn on_committed(
        &mut self,
        cx: &mut ShardContext,
        spec: &QueueSpec,
        entries: Vec<CommittedEntry>,
    ) -> Result<(), FormatError> {
        if self.stop_reason.is_some() {
            return Ok(());
        }
        for CommittedEntry { index, term, position, payload } in entries {
            let first = self.machine.last_seq().next();
            if payload.is_empty() {
                self.body_index
                    .lock()
                    .add_entry(EntrySpan { index, term, first, count: 0 }, position);
                continue;
            }
            if let Some(leader) = &mut self.leader
                && leader.term == term
            {
                leader.proposals.on_committed();
            }
            let mut outputs = std::mem::take(&mut self.outputs);
            let count = self.machine.apply(payload, &mut outputs).inspect_err(|error| {
                self.stop_reason = Some(error.to_string());
            })?;
            self.body_index.lock().add_entry(EntrySpan { index, term, first, count }, position);
            // Only the node that proposed an entry counts it: not followers, and not a replay.
            if self.last_leader_term == Some(term) {
                self.record_discards(cx, spec, &outputs);
            }
            if let Some(leader) = &mut self.leader
                && let Some(latency) = leader.proposals.commit_latency()
            {
                leader.responses.on_applied(&self.machine, latency);
            }
            self.execute_outputs(cx, spec, &mut outputs);
            self.outputs = outputs;
            self.request_auto_delete(cx, spec.id);
        }
        // An empty submission returns an LSN that covers all applied entries.
        let lsn = cx.journal.submit(Vec::new());
        self.bodies.on_submitted(lsn, self.machine.last_seq(), cx.durable_lsn);
        self.applied_lsn = lsn;
        Ok(())
    }

    fn execute_outputs(
        &mut self,
        cx: &mut ShardContext,
        spec: &QueueSpec,
        outputs: &mut Vec<Output>,
    ) {
        // The state machine has applied the whole entry and has already removed these consumers.
        self.removed_consumers.extend(outputs.iter().filter_map(|output| match output {
            Output::Unsubscribed { consumer, previous } => Some((*consumer, (*previous)?)),
            _ => None,
        }));
        let (mut purged_letters, mut released) = (0, Vec::new());
        for output in outputs.drain(..) {
            match output {
                Output::Malformed(error) => {
                    tracing::error!(queue = %spec.name, vhost = %spec.vhost, %error,
                        "rejected a malformed command");
                }
                Output::Stored { seq, publish: PublishedMessage { message, .. } } => {
                    if self.leader.is_some() {
                        self.bodies.insert(seq, CachedBody { message, journalled: true });
                    }
                }
                Output::Dropped { seq } => released.push((seq, seq)),
                Output::Removed(_) | Output::Discarded { .. } | Output::Duplicate(_) => {}
                Output::Due { seq } => self.push_letter(seq, Cause::Due),
                Output::DuePurged | Output::Effect(Effect::DeadLettersPurged) => {
                    purged_letters = self.purge_letters(cx, spec);
                }
                Output::Effect(effect) => self.execute_effect(cx, spec, effect, &mut released),
                Output::Refused { sender, number } => {
                    self.counters.refused += 1;
                    self.push_event(spec.id, sender, QueueEvent::Refused { number });
                }
                Output::Reply { sender, number, mut reply } => {
                    match (&mut reply, &self.leader) {
                        (Reply::Purged(count), _) => *count += std::mem::take(&mut purged_letters),
                        (Reply::Counted(counts), Some(leader)) => {
                            counts.is_forwarding = leader.forwarder.is_forwarding();
                        }
                        (Reply::Deleted(_), _) => self.request_removal(cx, spec.id),
                        _ => {}
                    }
                    let reply = self.removal_counts.first_reply(sender, number, reply);
                    self.push_event(spec.id, sender, QueueEvent::Reply { number, reply });
                }
                Output::GetDelivery(get) => self.send(cx, spec, Outgoing::GetDelivery(get)),
                Output::Attaching { sender, number } => {
                    self.cancel_forbidden_consumers(cx, spec, sender);
                    self.send(cx, spec, Outgoing::Marker(sender, QueueEvent::Attaching { number }));
                }
                Output::Resend { consumer, seq, redelivered, delivery_count } => {
                    let resent = true;
                    let deliver =
                        Outgoing::Deliver { consumer, seq, redelivered, delivery_count, resent };
                    self.send(cx, spec, deliver);
                }
                Output::Attached { sender, number, unknown } => {
                    if let Some(leader) = &mut self.leader {
                        leader.deliveries.on_attached(sender);
                    }
                    for consumer in unknown {
                        let reason = CancelReason::Disconnected;
                        self.push_event(
                            spec.id,
                            sender,
                            QueueEvent::Cancelled { consumer, reason },
                        );
                    }
                    self.send(cx, spec, Outgoing::Marker(sender, QueueEvent::Attached { number }));
                }
                Output::TakenBack { sender, consumer } => {
                    self.send(
                        cx,
                        spec,
                        Outgoing::Marker(sender, QueueEvent::TakenBack { consumer }),
                    );
                }
                Output::Started { consumer, offset } => {
                    self.notify_consumer(
                        spec.id,
                        consumer,
                        QueueEvent::Started { consumer, offset },
                    );
                }
                Output::Unsubscribed { consumer, .. } => {
                    self.removed_consumers.remove(&consumer);
                    // The releases tell which of its queued deliveries need no requeue.
                    self.release(std::mem::take(&mut released));
                    self.cancel_outgoing(consumer);
                }
                Output::Applied { sender, first, last } => {
                    if let Some(response) = self.response_for(spec.id, sender) {
                        response.add_applied(first, last);
                    }
                }
                Output::Gap { sender, expected } => {
                    if let Some(response) = self.response_for(spec.id, sender) {
                        response.expected = expected;
                    }
                }
            }
        }
        self.release(released);
        self.forward_letters(cx, spec);
    }

    /// Adds the messages to release to `released`.
    fn execute_effect(
        &mut self,
        cx: &mut ShardContext,
        spec: &QueueSpec,
        effect: Effect,
        released: &mut Vec<(Seq, Seq)>,
    ) {
        let queue = spec.id;
        match effect {
            Effect::Deliver { consumer, seq, redelivered, delivery_count } => {
                if self.can_deliver(consumer) {
                    let resent = false;
                    let deliver =
                        Outgoing::Deliver { consumer, seq, redelivered, delivery_count, resent };
                    self.send(cx, spec, deliver);
                }
            }
            Effect::Release { first, last } => released.push((first, last)),
            Effect::DeadLetter { seq, reason } => self.push_letter(seq, Cause::DeadLetter(reason)),
            // Message metadata is persisted as part of the replicated state.
            Effect::MetaChanged { .. } => {}
            Effect::Demand { consumer } => {
                self.notify_consumer(queue, consumer, QueueEvent::Demand { consumer });
            }
            Effect::CreditRequest { consumer, last, bytes } => {
                let event = QueueEvent::CreditRequest { consumer, last, bytes };
                self.notify_consumer(queue, consumer, event);
            }
            Effect::Recall { consumer } => {
                self.notify_consumer(queue, consumer, QueueEvent::Recall { consumer });
            }
            Effect::Activity { consumer, is_active } => {
                self.notify_consumer(queue, consumer, QueueEvent::Activity { consumer, is_active });
            }
            Effect::GrantUnused { consumer, count } => {
                // In order with the end of an attach, at which the consumer's node counts its grants.
                if let Some(subscription) = self.machine.subscriptions().get(&consumer) {
                    let event = QueueEvent::GrantUnused { consumer, count };
                    self.send(cx, spec, Outgoing::Marker(subscription.node_boot, event));
                }
            }
            Effect::ConsumerCancelled { consumer } => {
                let reason = CancelReason::QueueDeleted;
                self.notify_consumer(queue, consumer, QueueEvent::Cancelled { consumer, reason });
            }
            Effect::TimedOut { consumer, returned } => {
                let Some(subscription) = self.machine.subscriptions().get(&consumer) else {
                    return;
                };
                let timeout = subscription.timeout.or(spec.settings.consumer_timeout());
                let timeout = timeout.map_or(0, |timeout| timeout.0);
                let channel = subscription.channel;
                if self.leader.is_some() {
                    tracing::warn!(
                        queue = %spec.name, vhost = %spec.vhost, consumer = %subscription.tag,
                        returned, timeout_ms = timeout,
                        "consumer did not acknowledge deliveries in time; acknowledge sooner or \
                         increase the consumer timeout"
                    );
                }
                let Error { code, text, .. } = Error::ack_timeout(channel, timeout);
                let event = QueueEvent::TimedOut { consumer, code, text };
                self.notify_consumer(queue, consumer, event);
            }
            Effect::LastConsumerGone | Effect::DeadLettersPurged => {}
            Effect::Expired => {
                if self.leader.is_some() {
                    cx.ask_reaper(queue, ReaperRequest::Expired);
                }
            }
        }
    }

    /// Cancels the consumers of a reconnecting node whose users have lost read permission. The node
    /// learns of this before any redelivery, so it requeues those messages.
    fn cancel_forbidden_consumers(&mut self, cx: &ShardContext, spec: &QueueSpec, node: NodeBoot) {
        let consumers = self.machine.subscriptions().values();
        let forbidden: Vec<ConsumerId> = consumers
            .filter(|subscription| {
                subscription.node_boot == node
                    && !cx.cluster.may_consume(
                        &subscription.user,
                        subscription.user_incarnation,
                        spec,
                    )
            })
            .map(|subscription| subscription.consumer)
            .collect();
        for consumer in forbidden {
            let reason = CancelReason::AccessRevoked;
            self.push_event(spec.id, node, QueueEvent::Cancelled { consumer, reason });
            self.submit_internal(QueueCommand::Cancel { consumer });
        }
    }
}
