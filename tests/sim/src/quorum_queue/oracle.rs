//! Oracle for the quorum queue simulation. Observes every committed entry and client event.
//!
//! ```text
//!  replica callbacks ─► reference log and state machine per queue, which every replica must match
//!  client events     ─► status of every message, checked against the delivery guarantees
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, Bytes};
use model::id::{ConsumerId, NodeId, QueueId, Seq};
use model::message::Message;
use model::sequencing::NodeBoot;
use model::time::Timestamp;
use queue_core::effect::{DeadLetterReason, Effect};
use queue_quorum::state_machine::{Output, QueueStateMachine};
use queue_rpc::command;
use queue_rpc::version::LATEST;
use raft::api::{CommittedEntry, Role};

use super::plan::Plan;
use super::rng::digest;
use super::world::World;

/// Publisher ID and per-publisher message number.
pub(super) type MessageId = (u64, u64);

/// Events observed for one published message.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MessageStatus {
    queue: u64,
    sent_at: u64,
    /// `Some(true)` if acked, `Some(false)` if nacked. A nacked message may still be enqueued.
    confirm: Option<bool>,
    /// A consumer acked or rejected the message. The settlement may not have reached the queue.
    settled: bool,
    /// The message may be removed unsettled: it was delivered in no-ack mode or by the final drain,
    /// or dropped at the delivery limit.
    consumed: bool,
    /// A consumer rejected the message in a queue with at-least-once dead-lettering.
    discarded: bool,
}

/// Reference log and state of one queue, which every replica must match.
#[derive(Debug)]
struct QueueModel {
    /// Term and payload digest by log index.
    entries: BTreeMap<u64, (u64, u64)>,
    machine: QueueStateMachine,
    /// Highest index applied by any replica.
    last_index: Option<u64>,
    /// Digests of the state after each index.
    states: BTreeMap<u64, u64>,
    by_seq: BTreeMap<Seq, MessageId>,
    stored: BTreeMap<MessageId, Seq>,
    released: BTreeSet<Seq>,
    /// Dead letters that have not been released yet.
    pending_dead_letters: BTreeSet<Seq>,
    /// Messages that were dead-lettered into this queue.
    received_dead_letters: BTreeSet<Seq>,
    /// Number of the last stored message of each publisher.
    last_stored: BTreeMap<u64, u64>,
    /// Number of the last first-time delivery by consumer and publisher. Tracked per consumer,
    /// because a consumer that waits for credit receives its messages later than the others.
    last_delivered: BTreeMap<(ConsumerId, u64), u64>,
    assigned: BTreeSet<(ConsumerId, Seq)>,
    /// Delivery count and last delivery time of each message.
    deliveries: BTreeMap<Seq, (u32, Timestamp)>,
    /// Highest timestamp in the log.
    timestamp: Timestamp,
    /// Messages that a client received without the redelivered flag.
    first_deliveries: BTreeSet<Seq>,
    leaders: BTreeMap<u64, NodeBoot>,
    /// Last applied index of each node.
    applied: BTreeMap<NodeId, u64>,
}

impl Default for QueueModel {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            machine: QueueStateMachine::new(LATEST),
            last_index: None,
            states: BTreeMap::new(),
            by_seq: BTreeMap::new(),
            stored: BTreeMap::new(),
            released: BTreeSet::new(),
            pending_dead_letters: BTreeSet::new(),
            received_dead_letters: BTreeSet::new(),
            last_stored: BTreeMap::new(),
            last_delivered: BTreeMap::new(),
            assigned: BTreeSet::new(),
            deliveries: BTreeMap::new(),
            timestamp: Timestamp(0),
            first_deliveries: BTreeSet::new(),
            leaders: BTreeMap::new(),
            applied: BTreeMap::new(),
        }
    }
}

/// Global view of the queues and messages, against which replicas and clients are checked.
#[derive(Debug, Default)]
pub(super) struct Oracle {
    queues: BTreeMap<QueueId, QueueModel>,
    messages: BTreeMap<MessageId, MessageStatus>,
    publishers: u64,
    /// Messages sent in no-ack mode, by consumer or connection ID.
    no_ack_clients: BTreeMap<u64, BTreeSet<MessageId>>,
    /// 0 means unlimited.
    delivery_limit: u32,
    /// Minimum delay before a requeued message is redelivered.
    retry_delay_ms: u64,
    /// Whether each queue retains dead letters until the next queue has stored them.
    at_least_once: bool,
    /// Purged queues, each with the latest publish time that the purge may affect.
    purges: Vec<(QueueId, u64)>,
    pub(super) stats: Stats,
}

/// Event counts of a run.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Stats {
    pub(super) published: u64,
    pub(super) confirmed: u64,
    pub(super) refused: u64,
    pub(super) delivered: u64,
    pub(super) redelivered: u64,
    pub(super) entries: u64,
    pub(super) leaders: u64,
    pub(super) installs: u64,
    pub(super) checks: u64,
    pub(super) over_delivery_limit: u64,
    /// Dead letters stored by their target queue.
    pub(super) dead_letters_received: u64,
    pub(super) hibernations: u64,
}

impl Stats {
    pub(super) fn add(&mut self, other: &Self) {
        self.published += other.published;
        self.confirmed += other.confirmed;
        self.refused += other.refused;
        self.delivered += other.delivered;
        self.redelivered += other.redelivered;
        self.entries += other.entries;
        self.leaders += other.leaders;
        self.installs += other.installs;
        self.checks += other.checks;
        self.over_delivery_limit += other.over_delivery_limit;
        self.dead_letters_received += other.dead_letters_received;
        self.hibernations += other.hibernations;
    }
}

/// Builds a body from the ID and `length` filler bytes derived from the ID.
pub(super) fn encode_body(message_id: MessageId, length: u64) -> Vec<u8> {
    let mut body = Vec::with_capacity(16 + length as usize);
    body.extend(message_id.0.to_le_bytes());
    body.extend(message_id.1.to_le_bytes());
    body.extend((0..length).map(|offset| (message_id.0 ^ message_id.1 ^ offset) as u8));
    body
}

fn verified_message_id(message: &Message) -> Option<MessageId> {
    let bytes: &[u8] = message.body();
    let publisher = u64::from_le_bytes(bytes.get(..8)?.try_into().ok()?);
    let number = u64::from_le_bytes(bytes.get(8..16)?.try_into().ok()?);
    let message_id = (publisher, number);
    (encode_body(message_id, bytes.len() as u64 - 16) == bytes).then_some(message_id)
}

impl Oracle {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            delivery_limit: plan.delivery_limit,
            retry_delay_ms: plan.retry_delay_ms,
            at_least_once: plan.at_least_once,
            ..Self::default()
        }
    }

    /// Resets the applied indexes of a node, which replays its logs after a boot.
    pub(super) fn on_node_started(&mut self, node: NodeId) {
        for reference in self.queues.values_mut() {
            reference.applied.remove(&node);
        }
    }

    pub(super) fn next_publisher_id(&mut self) -> u64 {
        self.publishers += 1;
        self.publishers
    }

    pub(super) fn on_published(&mut self, message_id: MessageId, queue: QueueId, sent_at: u64) {
        self.stats.published += 1;
        self.messages.insert(
            message_id,
            MessageStatus { queue: queue.0, sent_at, ..MessageStatus::default() },
        );
    }

    /// Records a purge request, which may remove messages published up to `until`.
    pub(super) fn on_purge(&mut self, queue: QueueId, until: u64) {
        self.purges.push((queue, until));
    }

    /// Registers a no-ack consumer or connection, whose messages are removed as soon as they are
    /// sent.
    pub(super) fn register_no_ack_client(&mut self, client: u64) {
        self.no_ack_clients.entry(client).or_default();
    }

    /// Accepts the loss of the messages sent to a no-ack client that ended with deliveries possibly
    /// in flight.
    pub(super) fn allow_loss(&mut self, client: u64) {
        for message_id in self.no_ack_clients.get(&client).cloned().unwrap_or_default() {
            self.on_consumed(message_id);
        }
    }

    fn record_no_ack_delivery(&mut self, client: u64, message_id: Option<MessageId>) {
        if let (Some(deliveries), Some(message_id)) =
            (self.no_ack_clients.get_mut(&client), message_id)
        {
            deliveries.insert(message_id);
        }
    }

    pub(super) fn on_settled(&mut self, message_id: MessageId) {
        if let Some(status) = self.messages.get_mut(&message_id) {
            status.settled = true;
        }
    }

    pub(super) fn on_discarded(&mut self, message_id: MessageId) {
        if let Some(status) = self.messages.get_mut(&message_id) {
            status.discarded = true;
        }
    }

    /// Returns whether the message can reach `queue` only as a dead letter. Dead letters may arrive
    /// more than once and in any order.
    fn was_published_elsewhere(&self, message_id: MessageId, queue: QueueId) -> bool {
        self.messages.get(&message_id).is_some_and(|status| status.queue != queue.0)
    }

    /// Returns whether the dead-letter target of `queue` has ever stored the message.
    fn reached_dead_letter_target(&self, message_id: MessageId, queue: QueueId) -> bool {
        let next = self.queues.get(&QueueId(queue.0 + 1));
        self.at_least_once
            && next.is_some_and(|reference| reference.stored.contains_key(&message_id))
    }

    pub(super) fn on_consumed(&mut self, message_id: MessageId) {
        if let Some(status) = self.messages.get_mut(&message_id) {
            status.consumed = true;
        }
    }

    fn may_be_purged(&self, message_id: MessageId) -> bool {
        self.messages.get(&message_id).is_some_and(|status| {
            let covers = |(queue, until): &(QueueId, u64)| {
                queue.0 == status.queue && status.sent_at <= *until
            };
            self.purges.iter().any(covers)
        })
    }

    fn may_be_removed(&self, message_id: MessageId) -> bool {
        let is_consumed = |status: &MessageStatus| status.settled || status.consumed;
        self.messages.get(&message_id).is_some_and(is_consumed) || self.may_be_purged(message_id)
    }

    /// Returns the number of messages in the queue according to the reference state.
    pub(super) fn message_count(&self, queue: QueueId) -> u64 {
        self.queues.get(&queue).map_or(0, |reference| {
            let queue = reference.machine.queue();
            queue.ready_count()
                + queue.unsettled_count()
                + queue.delayed_count()
                + queue.dead_letter_count()
        })
    }

    pub(super) fn describe(&self, queue: QueueId) -> String {
        let Some(reference) = self.queues.get(&queue) else {
            return "nothing was committed".into();
        };
        let state = reference.machine.queue();
        format!(
            "{} ready, {} dead, {} unsettled, consumers {:?}, holders {:?}, index {:?}, applied {:?}, leader {:?}",
            state.ready_count(),
            state.dead_letter_count(),
            state.unsettled_count(),
            reference
                .machine
                .subscriptions()
                .values()
                .map(|subscription| (
                    subscription.consumer.0,
                    subscription.node_boot,
                    state.unsettled_count_for(subscription.consumer)
                ))
                .collect::<Vec<_>>(),
            reference.machine.holders().collect::<Vec<_>>(),
            reference.last_index,
            reference.applied,
            reference.leaders.iter().next_back(),
        )
    }

    pub(super) fn applied(&self, queue: QueueId, node: NodeId) -> Option<u64> {
        self.queues.get(&queue)?.applied.get(&node).copied()
    }

    /// Returns the expected state digest after applying `index`.
    pub(super) fn state_after(&mut self, queue: QueueId, index: u64) -> Option<u64> {
        self.stats.checks += 1;
        self.queues.get(&queue)?.states.get(&index).copied()
    }

    /// Returns the highest index applied by any replica.
    pub(super) fn last_index(&self, queue: QueueId) -> Option<u64> {
        self.queues.get(&queue)?.last_index
    }

    /// Returns the confirmed messages that are unaccounted for. Call after the final drain.
    pub(super) fn lost_messages(&self) -> Vec<(MessageId, MessageStatus)> {
        let confirmed = self.messages.iter().filter(|(_, status)| status.confirm == Some(true));
        confirmed
            .filter(|(message_id, _)| !self.may_be_removed(**message_id))
            .map(|(message_id, status)| (*message_id, *status))
            .collect()
    }

    /// Applies a newly committed entry to the reference state machine and checks the outputs.
    fn apply(&mut self, id: QueueId, index: u64, payload: &Bytes) -> Result<(), String> {
        let mut outputs = Vec::new();
        let reference = self.queues.entry(id).or_default();
        if !payload.is_empty() {
            if let Ok((timestamp, _)) = command::read_entry(payload.clone(), LATEST) {
                reference.timestamp = reference.timestamp.max(timestamp);
            }
            let applied = reference.machine.apply(payload.clone(), &mut outputs);
            applied.map_err(|error| format!("entry {index}: {error}"))?;
        }
        reference.last_index = Some(index);
        reference.states.insert(index, digest(&reference.machine.encode()));
        self.stats.entries += 1;
        for output in outputs {
            self.check_output(id, output)?;
        }
        Ok(())
    }

    fn check_output(&mut self, id: QueueId, emitted: Output) -> Result<(), String> {
        let (retry_delay_ms, published_elsewhere) =
            (self.retry_delay_ms, |message_id| self.was_published_elsewhere(message_id, id));
        let is_dead_letter = match &emitted {
            Output::Stored { publish, .. } => {
                verified_message_id(&publish.message).is_some_and(published_elsewhere)
            }
            _ => false,
        };
        let reference = self.queues.entry(id).or_default();
        match emitted {
            Output::Stored { seq, publish } => {
                let message_id = verified_message_id(&publish.message)
                    .ok_or("stored message has a corrupt body")?;
                if is_dead_letter {
                    self.stats.dead_letters_received += 1;
                    reference.stored.insert(message_id, seq);
                    reference.by_seq.insert(seq, message_id);
                    reference.received_dead_letters.insert(seq);
                    return Ok(());
                }
                if let Some(first) = reference.stored.insert(message_id, seq) {
                    return Err(format!("{message_id:?} is stored twice, as {first} and {seq}"));
                }
                reference.by_seq.insert(seq, message_id);
                if reference
                    .last_stored
                    .insert(message_id.0, message_id.1)
                    .is_some_and(|last| last >= message_id.1)
                {
                    return Err(format!("{message_id:?} is stored out of order"));
                }
            }
            Output::Effect(Effect::Deliver { consumer, seq, redelivered, .. }) => {
                reference.assigned.insert((consumer, seq));
                Self::check_delivery(
                    reference,
                    seq,
                    (!redelivered).then_some(consumer),
                    retry_delay_ms,
                )?;
                let message_id = reference.by_seq.get(&seq).copied();
                self.record_no_ack_delivery(consumer.0, message_id);
            }
            Output::GetDelivery(got) if !reference.released.contains(&got.seq) => {
                // This may repeat an earlier reply, so the retry delay is not checked.
                Self::check_delivery(reference, got.seq, None, 0)?;
                let message_id = reference.by_seq.get(&got.seq).copied();
                self.record_no_ack_delivery(got.connection.0, message_id);
            }
            Output::Effect(Effect::Release { first, last }) => {
                for seq in (first.0..=last.0).map(Seq) {
                    let reference = self.queues.entry(id).or_default();
                    if !reference.released.insert(seq) {
                        return Err(format!("{seq} is released twice"));
                    }
                    let Some(message_id) = reference.by_seq.get(&seq).copied() else {
                        return Err(format!("{seq} was released but never stored"));
                    };
                    if reference.pending_dead_letters.remove(&seq) {
                        let has_target = reference.machine.queue().settings().at_least_once;
                        if has_target
                            && !self.reached_dead_letter_target(message_id, id)
                            && !self.may_be_purged(message_id)
                        {
                            return Err(format!(
                                "dead letter {message_id:?} was released too early"
                            ));
                        }
                        continue;
                    }
                    // A no-ack client may not have read the message yet. The final check for lost
                    // messages verifies that it arrived.
                    let sent_no_ack = || {
                        self.no_ack_clients
                            .values()
                            .any(|deliveries| deliveries.contains(&message_id))
                    };
                    if !self.may_be_removed(message_id) && !sent_no_ack() {
                        return Err(format!("{message_id:?} was removed without being settled"));
                    }
                }
            }
            Output::Effect(Effect::DeadLetter { seq, reason }) => {
                let deliveries = reference.deliveries.get(&seq).map_or(0, |(count, _)| *count);
                let Some(message_id) = reference.by_seq.get(&seq).copied() else {
                    return Err(format!("{seq} was dead-lettered but never stored"));
                };
                let at_least_once = reference.machine.queue().settings().at_least_once;
                if !reference.pending_dead_letters.insert(seq) || reference.released.contains(&seq)
                {
                    return Err(format!("{seq} was dead-lettered twice"));
                }
                let discarded =
                    self.messages.get(&message_id).is_some_and(|status| status.discarded);
                match reason {
                    DeadLetterReason::Rejected if at_least_once && discarded => {}
                    DeadLetterReason::Rejected if self.may_be_removed(message_id) => {}
                    DeadLetterReason::DeliveryLimit
                        if self.delivery_limit > 0 && deliveries > self.delivery_limit =>
                    {
                        self.stats.over_delivery_limit += 1;
                        if !at_least_once {
                            self.on_consumed(message_id);
                        }
                    }
                    _ => {
                        return Err(format!(
                            "unexpected dead letter {message_id:?} after {deliveries} \
                             deliveries: {reason:?}"
                        ));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn check_delivery(
        reference: &mut QueueModel,
        seq: Seq,
        first_consumer: Option<ConsumerId>,
        retry_delay_ms: u64,
    ) -> Result<(), String> {
        let now = reference.timestamp;
        let deliveries = reference.deliveries.entry(seq).or_default();
        if deliveries.0 > 0 && now.0 < deliveries.1.0 + retry_delay_ms {
            return Err(format!("{seq} was redelivered after only {} ms", now.0 - deliveries.1.0));
        }
        *deliveries = (deliveries.0 + 1, now);
        if reference.released.contains(&seq) {
            return Err(format!("{seq} is delivered after it was settled"));
        }
        let Some(message_id) = reference.by_seq.get(&seq).copied() else {
            return Err(format!("{seq} was delivered but never stored"));
        };
        if let Some(consumer) = first_consumer
            && !reference.received_dead_letters.contains(&seq)
        {
            let last = reference.last_delivered.insert((consumer, message_id.0), message_id.1);
            if last.is_some_and(|last| last >= message_id.1) {
                return Err(format!("{message_id:?} was delivered out of order, after {last:?}"));
            }
        }
        Ok(())
    }

    fn on_committed(
        &mut self,
        id: QueueId,
        replica: NodeBoot,
        entry: &CommittedEntry,
    ) -> Result<(), String> {
        let reference = self.queues.entry(id).or_default();
        let expected = reference.applied.get(&replica.node).map_or(0, |last| last + 1);
        if entry.index != expected {
            return Err(format!("applied entry {}, expected {expected}", entry.index));
        }
        reference.applied.insert(replica.node, entry.index);
        let actual = (entry.term, digest(&entry.payload));
        let next = reference.last_index.map_or(0, |last| last + 1);
        if entry.index < next {
            let recorded = reference.entries.get(&entry.index);
            if recorded != Some(&actual) {
                return Err(format!(
                    "entry {} differs: {actual:?} instead of {recorded:?}",
                    entry.index
                ));
            }
            return Ok(());
        }
        reference.entries.insert(entry.index, actual);
        self.apply(id, entry.index, &entry.payload)
    }

    fn on_leader(&mut self, id: QueueId, replica: NodeBoot, term: u64) -> Result<(), String> {
        let reference = self.queues.entry(id).or_default();
        if let Some(other) = reference.leaders.insert(term, replica) {
            return Err(format!("{replica:?} and {other:?} both lead term {term}"));
        }
        self.stats.leaders += 1;
        Ok(())
    }

    fn on_snapshot_installed(
        &mut self,
        id: QueueId,
        replica: NodeBoot,
        index: u64,
        state: &Bytes,
    ) -> Result<(), String> {
        self.stats.installs += 1;
        let found = snapshot_digest(state).ok_or("failed to decode snapshot")?;
        let reference = self.queues.entry(id).or_default();
        reference.applied.insert(replica.node, index);
        match reference.states.get(&index) {
            Some(recorded) if *recorded == found => Ok(()),
            Some(_) => Err(format!("snapshot at index {index} differs from the reference state")),
            None => Err(format!("snapshot at index {index}, which no replica has applied")),
        }
    }

    /// Checks an ack or nack received by a publisher.
    fn on_confirm(&mut self, message_id: MessageId, accepted: bool) -> Result<(), String> {
        let Some(status) = self.messages.get_mut(&message_id) else {
            return Err(format!("{message_id:?} was confirmed but never published"));
        };
        if let Some(first) = status.confirm.replace(accepted) {
            return Err(format!("{message_id:?} was confirmed twice: {first}, then {accepted}"));
        }
        if !accepted {
            self.stats.refused += 1;
            return Ok(());
        }
        self.stats.confirmed += 1;
        let queue = QueueId(status.queue);
        if !self
            .queues
            .get(&queue)
            .is_some_and(|reference| reference.stored.contains_key(&message_id))
        {
            return Err(format!("{message_id:?} is confirmed before it is committed"));
        }
        Ok(())
    }

    /// Returns whether the message was dead-lettered into `queue`.
    pub(super) fn is_received_dead_letter(&self, queue: QueueId, seq: Seq) -> bool {
        self.queues
            .get(&queue)
            .is_some_and(|reference| reference.received_dead_letters.contains(&seq))
    }

    /// Checks a delivery received by a client and returns the message ID.
    fn on_delivered(
        &mut self,
        id: QueueId,
        consumer: Option<ConsumerId>,
        seq: Seq,
        message: &Message,
        redelivered: bool,
    ) -> Result<MessageId, String> {
        let message_id =
            verified_message_id(message).ok_or_else(|| format!("{seq} has a corrupt body"))?;
        self.stats.delivered += 1;
        self.stats.redelivered += u64::from(redelivered);
        let reference = self.queues.entry(id).or_default();
        let recorded = reference.by_seq.get(&seq);
        if recorded != Some(&message_id) {
            return Err(format!(
                "{seq} was stored as {recorded:?} but delivered as {message_id:?}"
            ));
        }
        if !redelivered && !reference.first_deliveries.insert(seq) {
            return Err(format!("{message_id:?} was delivered twice without the redelivered flag"));
        }
        if let Some(consumer) = consumer
            && !reference.assigned.contains(&(consumer, seq))
        {
            return Err(format!("{seq} was delivered to {consumer:?} but not assigned to it"));
        }
        Ok(message_id)
    }
}

/// Returns a digest of the state machine section of a snapshot.
pub(super) fn snapshot_digest(state: &Bytes) -> Option<u64> {
    let mut state = state.clone();
    state.try_get_u8().ok()?;
    command::take_bytes(&mut state).ok().map(|machine| digest(&machine))
}

impl World {
    fn check<T>(&self, context: impl FnOnce() -> String, result: Result<T, String>) -> Option<T> {
        result.map_err(|error| self.fail(format!("{}: {error}", context()))).ok()
    }

    pub(super) fn on_committed(
        &self,
        queue: QueueId,
        replica: NodeBoot,
        entries: &[CommittedEntry],
    ) {
        for entry in entries {
            self.trace(
                20,
                &[queue.0, replica.node.0, entry.index, entry.term, digest(&entry.payload)],
            );
            let result = self.oracle.lock().on_committed(queue, replica, entry);
            self.check(|| format!("queue {queue}, node {}", replica.node), result);
        }
    }

    pub(super) fn on_role(&self, queue: QueueId, replica: NodeBoot, new_role: Role) {
        if let Role::Leader { term } = new_role {
            self.trace(21, &[queue.0, replica.node.0, term]);
            let result = self.oracle.lock().on_leader(queue, replica, term);
            self.check(|| format!("queue {queue}"), result);
        }
    }

    pub(super) fn on_snapshot_installed(
        &self,
        queue: QueueId,
        replica: NodeBoot,
        index: u64,
        state: &Bytes,
    ) {
        self.trace(22, &[queue.0, replica.node.0, index]);
        let result = self.oracle.lock().on_snapshot_installed(queue, replica, index, state);
        self.check(|| format!("queue {queue}, node {}", replica.node), result);
    }

    pub(super) fn on_confirm(&self, message_id: MessageId, accepted: bool) {
        self.trace(23, &[message_id.0, message_id.1, accepted.into()]);
        let result = self.oracle.lock().on_confirm(message_id, accepted);
        self.check(|| "publisher confirm".into(), result);
    }

    pub(super) fn on_delivered(
        &self,
        queue: QueueId,
        consumer: Option<ConsumerId>,
        seq: Seq,
        message: &Message,
        redelivered: bool,
    ) -> Option<MessageId> {
        let to = consumer.map_or(0, |consumer| consumer.0);
        self.trace(24, &[queue.0, to, seq.0, redelivered.into()]);
        let result = self.oracle.lock().on_delivered(queue, consumer, seq, message, redelivered);
        self.check(|| format!("queue {queue}"), result)
    }
}
