//! The store of a quorum or classic queue: `queue-core`, and the connections that hold its unsettled messages.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use client_api::request::Outcome;
use message::group::{group_id, group_key};
use message::set_aside::Label;
use model::cursor::Cursor;
use model::groups::ParkedAction;
use model::id::{ConnectionId, ConsumerId, QueueId, Seq};
use model::sequencing::NodeBoot;
use model::time::Timestamp;
use queue_core::command::{
    Command, Detach, NewMessage, Outcome as CoreOutcome, Reply as CoreReply,
};
use queue_core::effect::Effect;
use queue_core::queue::Queue;
use queue_shard::browse::{self, Messages};
use queue_shard::command::{
    ConsumeResult, DeleteConditions, DeleteResult, MoveCommand, MoveStep, Settlement,
};
use queue_shard::forwarder::{Backlog, Cause};
use queue_shard::rpc::command::{
    AckMode, ConsumerSpec, GetDelivery, LEADER_SENDER, PublishedMessage, QueueCommand, SeqRange,
};
use queue_shard::rpc::response::Reply;
use queue_shard::settings::TypeSettings;
use queue_shard::view::{ConsumerView, QueueView};
use serde::{Deserialize, Serialize};

use super::Output;
use super::stats::Stats;
use super::store::{Context, MessageStore, Owner, Published};

/// Describes a publish to `queue`.
pub(crate) fn new_message(queue: &Queue, seq: Seq, publish: &PublishedMessage) -> NewMessage {
    let groups = queue.settings().scheduling.groups.as_ref();
    let key = groups.and_then(|groups| group_key(&groups.by, &publish.message));
    // A store groups the messages that have a source, and ranks the others for eviction.
    let label = queue.settings().is_store().then(|| Label::read(&publish.message)).flatten();
    let eviction_priority = label.and_then(|label| label.reason.eviction_priority());
    NewMessage {
        seq,
        bytes: u32::try_from(publish.message.body().len()).unwrap_or(u32::MAX),
        properties_bytes: publish.message.encoded_properties().len(),
        priority: eviction_priority.or(publish.priority),
        ttl: publish.ttl,
        group: key.as_deref().filter(|_| eviction_priority.is_none()).map(group_id),
        restored: publish.restored,
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct QueueStore {
    queue: Queue,
    /// Cancelled consumers that still have unsettled messages.
    cancelled: BTreeMap<ConsumerId, Owner>,
    /// Unsettled messages that were fetched with `basic.get`.
    gets: BTreeMap<Seq, GetDelivery>,
    /// Messages that a move has acquired. They are put back if its connection or node is lost.
    moves: BTreeMap<Seq, Owner>,
    /// Reusable buffer for the effects of `queue-core`; empty between commands.
    #[serde(skip)]
    effects: Vec<Effect>,
}

impl QueueStore {
    /// `queue` must have no consumers or unsettled messages.
    pub(crate) fn new(queue: Queue) -> Self {
        Self {
            queue,
            cancelled: BTreeMap::new(),
            gets: BTreeMap::new(),
            moves: BTreeMap::new(),
            effects: Vec::new(),
        }
    }

    /// Like [`Self::new`], for a queue in use, with the holders of its messages that are not subscribed.
    pub(super) fn held(
        queue: Queue,
        cancelled: &[ConsumerSpec],
        gets: Vec<GetDelivery>,
        moves: Vec<(Seq, Owner)>,
    ) -> Self {
        Self {
            cancelled: cancelled
                .iter()
                .map(|it| (it.consumer, (it.node_boot, it.connection)))
                .collect(),
            gets: gets.into_iter().map(|get| (get.seq, get)).collect(),
            moves: moves.into_iter().collect(),
            ..Self::new(queue)
        }
    }

    pub(crate) fn queue(&self) -> &Queue {
        &self.queue
    }

    pub(super) fn shrink_history(&mut self, max_bytes: u64) {
        self.queue.shrink_history(max_bytes);
    }

    pub(super) fn postpone_auto_delete(&mut self) {
        self.queue.postpone_auto_delete();
    }

    fn run(&mut self, cx: &mut Context<'_>, command: Command) -> CoreReply {
        let reply = self.queue.apply(cx.now, command, &mut self.effects);
        self.emit_effects(cx);
        reply
    }

    fn emit_effects(&mut self, cx: &mut Context<'_>) {
        cx.outputs.extend(self.effects.drain(..).map(Output::Effect));
    }

    fn settle(
        &mut self,
        cx: &mut Context<'_>,
        stats: &mut Stats,
        ranges: &[SeqRange],
        outcome: Settlement,
    ) {
        if outcome == Settlement::Client(Outcome::Accept) && cx.sender != LEADER_SENDER {
            // Ranges come from other nodes, so clamp them to keep the sum from overflowing.
            let held = self.queue.unsettled_count();
            let lengths =
                ranges.iter().map(|range| range.last.0.saturating_sub(range.first.0).min(held) + 1);
            stats.acknowledged += lengths.sum::<u64>().min(held);
        }
        let outcome = match CoreOutcome::from(outcome) {
            // The leader settles only what it cannot read.
            CoreOutcome::Accept if cx.sender == LEADER_SENDER => CoreOutcome::Unreadable,
            outcome => outcome,
        };
        for (index, range) in ranges.iter().enumerate() {
            let more = index + 1 < ranges.len();
            let Some(holder) = range.holder else {
                self.settle_gets(cx, range, outcome, more);
                continue;
            };
            let SeqRange { holder: consumer, first, last } = *range;
            self.run(cx, Command::Settle { consumer, first, last, outcome, more });
            self.forget_if_drained(holder);
        }
    }

    fn forget_if_drained(&mut self, consumer: ConsumerId) {
        if !self.cancelled.is_empty() && self.queue.unsettled_count_for(consumer) == 0 {
            self.cancelled.remove(&consumer);
        }
    }

    /// Settles messages that the sender fetched with `basic.get`. Ownership is checked because a
    /// message may have been requeued and fetched by another node since.
    fn settle_gets(
        &mut self,
        cx: &mut Context<'_>,
        range: &SeqRange,
        outcome: CoreOutcome,
        more: bool,
    ) {
        let held = self.gets.range(range.first..).take_while(|(seq, _)| **seq <= range.last);
        let is_owner = |get: &GetDelivery| cx.sender == LEADER_SENDER || get.sender == cx.sender;
        let owned: Vec<Seq> = held.filter(|(_, get)| is_owner(get)).map(|(seq, _)| *seq).collect();
        for (index, &seq) in owned.iter().enumerate() {
            self.gets.remove(&seq);
            let more = more || index + 1 < owned.len();
            let (consumer, first, last) = (None, seq, seq);
            let command = Command::Settle { consumer, first, last, outcome, more };
            self.run(cx, command);
        }
        if owned.is_empty() && !more {
            // Finish with an empty range, so that messages requeued by the earlier ranges are
            // dispatched.
            let (consumer, first, last) = (None, Seq(1), Seq(0));
            self.run(cx, Command::Settle { consumer, first, last, outcome, more });
        }
    }

    fn apply_get(
        &mut self,
        cx: &mut Context<'_>,
        stats: &mut Stats,
        connection: ConnectionId,
        acks: AckMode,
    ) {
        let (sender, number, no_ack) = (cx.sender, cx.number, acks == AckMode::Untracked);
        match self.queue.apply(cx.now, Command::Get { no_ack }, &mut self.effects) {
            CoreReply::GetOk { seq, redelivered, delivery_count, remaining } => {
                let get = GetDelivery {
                    sender,
                    number,
                    connection,
                    seq,
                    redelivered,
                    delivery_count,
                    remaining,
                    no_ack,
                };
                if !no_ack {
                    self.gets.insert(seq, get);
                }
                stats.gets += u64::from(!acks.no_ack());
                stats.gets_no_ack += u64::from(acks.no_ack());
                stats.redelivered += u64::from(redelivered);
                // Must precede the effect that releases the body.
                cx.outputs.push(Output::GetDelivery(get));
            }
            CoreReply::SingleActiveConsumer => cx.reply(Reply::SingleActive),
            _ => {
                stats.gets_empty += 1;
                cx.reply(Reply::Empty);
            }
        }
        self.emit_effects(cx);
    }

    /// Returns the listed messages that the connection now holds, or to which the step was applied.
    fn apply_move(&mut self, cx: &mut Context<'_>, command: MoveCommand) -> Vec<Seq> {
        let MoveCommand { connection, step, mut seqs } = command;
        let owner = (cx.sender, connection);
        match step {
            MoveStep::Parked(ParkedAction::RetryAll) => seqs = self.queue.parked().collect(),
            MoveStep::EndDelay(group) => {
                seqs = self.queue.retry_now(cx.now, group, seqs, &mut self.effects);
            }
            _ => {}
        }
        seqs.retain(|&seq| {
            let is_held = self.moves.get(&seq) == Some(&owner);
            match step {
                MoveStep::Acquire if !is_held => {
                    let reply =
                        self.queue.apply(cx.now, Command::Acquire { seq }, &mut self.effects);
                    if reply == CoreReply::Acquired {
                        self.moves.insert(seq, owner);
                    }
                    reply == CoreReply::Acquired
                }
                MoveStep::Remove if is_held => {
                    self.moves.remove(&seq);
                    self.queue.apply(cx.now, Command::RemoveAcquired { seq }, &mut self.effects);
                    true
                }
                MoveStep::EndDelay(_) => true,
                MoveStep::Delete => {
                    self.run(cx, Command::DeleteMessage { seq }) == CoreReply::Count(1)
                }
                MoveStep::Parked(ParkedAction::Skip) => {
                    self.run(cx, Command::SkipParked { seq }) == CoreReply::Count(1)
                }
                MoveStep::Parked(_) => {
                    self.run(cx, Command::RetryParked { seq }) == CoreReply::Count(1)
                }
                _ => is_held,
            }
        });
        self.emit_effects(cx);
        seqs
    }
}

impl MessageStore for QueueStore {
    fn configure(&mut self, cx: &mut Context<'_>, settings: &TypeSettings) {
        if let Some(settings) = settings.queue() {
            self.run(cx, Command::Configure(settings.clone()));
        }
    }

    fn publish(&mut self, cx: &mut Context<'_>, seq: Seq, publish: PublishedMessage) -> Published {
        let enqueue = publish.admission.command(new_message(&self.queue, seq, &publish));
        let result = match self.queue.apply(cx.now, enqueue, &mut self.effects) {
            CoreReply::Rejected if self.queue.dead_letter_reason(seq).is_none() => {
                Published::Refused
            }
            CoreReply::Rejected => Published::DeadLettered,
            _ => Published::Stored,
        };
        if result != Published::Refused {
            // Must precede the effect that delivers or forwards the message.
            cx.outputs.push(Output::Stored { seq, publish });
        }
        self.emit_effects(cx);
        result
    }

    fn apply(&mut self, cx: &mut Context<'_>, stats: &mut Stats, command: QueueCommand) {
        let command = match command {
            QueueCommand::Sent { consumer, messages, bytes } => {
                Command::Sent { consumer, messages, bytes }
            }
            QueueCommand::Grant { consumer, count } => Command::Grant { consumer, count },
            QueueCommand::Reclaim { consumer, drain } => Command::Reclaim { consumer, drain },
            QueueCommand::Credit { consumer, last } => Command::Credit { consumer, last },
            QueueCommand::Limit { consumer } => Command::RequireGrants { consumer },
            QueueCommand::RunAhead { consumer, count } => Command::RunAhead { consumer, count },
            QueueCommand::TakeBack { consumer, seen } => {
                cx.outputs.push(Output::TakenBack { sender: cx.sender, consumer });
                if let CoreReply::Count(unseen) = self.run(cx, Command::TakeBack { consumer, seen })
                {
                    stats.delivered = stats.delivered.saturating_sub(unseen);
                }
                return self.forget_if_drained(consumer);
            }
            QueueCommand::Notes(notes) => Command::Note(notes),
            QueueCommand::Touch => Command::Touch,
            QueueCommand::NodeLost { .. } => return self.queue.on_node_lost(cx.now),
            QueueCommand::Tick => Command::Tick,
            QueueCommand::Purge => Command::Purge,
            QueueCommand::Settle { ranges, outcome } => {
                return self.settle(cx, stats, &ranges, outcome);
            }
            QueueCommand::Get { connection, acks, max_bytes } => {
                let size = self.queue.next_size(cx.now, &mut self.effects);
                self.emit_effects(cx);
                if size > max_bytes {
                    return cx.reply(Reply::TooLarge(size));
                }
                return self.apply_get(cx, stats, connection, acks);
            }
            QueueCommand::Move(command) => {
                let seqs = self.apply_move(cx, command);
                return cx.reply(Reply::Moved(seqs));
            }
            other => return cx.ignore(&other),
        };
        // Of these commands, only a purge has a result.
        if let CoreReply::Count(count) = self.run(cx, command) {
            cx.reply(Reply::Purged(count));
        }
    }

    fn recall(&mut self, cx: &mut Context<'_>) -> bool {
        // Even an idle command can dispatch messages, and members of 0.4.0 run none here.
        self.queue.ahead().is_some() && self.run(cx, Command::Recall) == CoreReply::Recalling
    }

    fn finish_entry(&mut self, cx: &mut Context<'_>) {
        cx.outputs.extend(self.queue.take_removals().map(Output::Removed));
    }

    fn delete(
        &mut self,
        cx: &mut Context<'_>,
        conditions: DeleteConditions,
        _: &[ConsumerId],
    ) -> DeleteResult {
        // The group ends with the queue, so an automatic deletion waits for the dead letters.
        if conditions.unused && self.queue.is_abandoned() && self.queue.dead_letter_count() > 0 {
            return DeleteResult::InUse;
        }
        let delete = Command::Delete {
            if_unused: conditions.unused,
            if_empty: conditions.empty.tolerance(),
        };
        match self.run(cx, delete) {
            CoreReply::Count(count) => DeleteResult::Deleted(count),
            CoreReply::InUse => DeleteResult::InUse,
            _ => DeleteResult::NotEmpty,
        }
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        self.queue.next_deadline()
    }

    fn message_size(&self, seq: Seq) -> Option<u64> {
        self.queue.message_meta(seq).map(|meta| meta.size())
    }

    fn live_ranges(&self) -> Box<dyn Iterator<Item = RangeInclusive<Seq>> + '_> {
        Box::new(self.queue.live_seqs().map(|seq| seq..=seq))
    }

    fn body_bytes(&self) -> u64 {
        self.queue.body_bytes()
    }

    fn message_count(&self) -> u64 {
        self.queue.ready_count() + self.queue.delayed_count() + self.queue.unsettled_count()
    }

    fn ready_count(&self) -> u64 {
        self.queue.ready_count() + self.queue.ahead_count()
    }

    fn view(&self, id: QueueId, consumers: Vec<ConsumerView>) -> QueueView {
        QueueView {
            ready_by_priority: self.queue.ready_by_priority().collect(),
            active_consumer: self.queue.active_consumer(),
            ..QueueView::from_state_machine(id, &self.queue, consumers)
        }
    }

    fn browse(&self, cursor: Cursor) -> Messages<'_> {
        browse::queue_messages(&self.queue, cursor)
    }

    fn arrived_at(&self, seq: Seq) -> Option<Timestamp> {
        self.queue.arrived_at(seq)
    }

    fn subscribe(&mut self, cx: &mut Context<'_>, spec: &ConsumerSpec) -> ConsumeResult {
        let subscription = spec.to_subscription(self.queue.settings().semantics, spec.window);
        match self.run(cx, Command::Consume(subscription)) {
            CoreReply::ExclusiveUse => ConsumeResult::ExclusiveUse,
            _ => ConsumeResult::Subscribed,
        }
    }

    fn repeat_subscribe(
        &self,
        _: &mut Context<'_>,
        consumer: ConsumerId,
        _: bool,
    ) -> ConsumeResult {
        if self.queue.has_consumer(consumer) {
            ConsumeResult::Subscribed
        } else {
            ConsumeResult::ExclusiveUse
        }
    }

    fn repeat_notifications(&self, cx: &mut Context<'_>, consumer: ConsumerId) {
        if self.queue.has_pending_demand(consumer) {
            cx.outputs.push(Output::Effect(Effect::Demand { consumer }));
        }
        cx.outputs.extend(self.queue.credit_request(consumer).map(Output::Effect));
        cx.outputs.extend(self.queue.pending_recall(consumer).map(Output::Effect));
        let returned = self.queue.overdue_count(consumer) as u64;
        if returned > 0 {
            cx.outputs.push(Output::Effect(Effect::TimedOut { consumer, returned }));
        }
    }

    fn cancel(&mut self, cx: &mut Context<'_>, spec: &ConsumerSpec) {
        self.run(cx, Command::Cancel { consumer: spec.consumer });
        if self.queue.unsettled_count_for(spec.consumer) > 0 {
            self.cancelled.insert(spec.consumer, (spec.node_boot, spec.connection));
        }
    }

    fn detach(&mut self, cx: &mut Context<'_>, detach: &Detach) {
        self.run(cx, Command::Detach(Box::new(detach.clone())));
        for consumer in &detach.consumers {
            self.cancelled.remove(consumer);
        }
        for seq in &detach.gets {
            self.gets.remove(seq);
        }
        for seq in &detach.acquired {
            self.moves.remove(seq);
        }
    }

    fn owners(&self) -> Vec<Owner> {
        let gets = self.gets.values().map(|get| (get.sender, get.connection));
        self.cancelled.values().chain(self.moves.values()).copied().chain(gets).collect()
    }

    fn held_by(&self, is_owner: &dyn Fn(Owner) -> bool) -> Detach {
        let cancelled = self.cancelled.iter().filter(|(_, owner)| is_owner(**owner));
        let gets = self.gets.values().filter(|get| is_owner((get.sender, get.connection)));
        let moves = self.moves.iter().filter(|(_, owner)| is_owner(**owner));
        Detach {
            consumers: cancelled.map(|(consumer, _)| *consumer).collect(),
            gets: gets.map(|get| get.seq).collect(),
            acquired: moves.map(|(seq, _)| *seq).collect(),
            failed: false,
        }
    }

    fn cancelled_owner(&self, consumer: ConsumerId) -> Option<Owner> {
        self.cancelled.get(&consumer).copied()
    }

    fn get(&self, seq: Seq) -> Option<GetDelivery> {
        self.gets.get(&seq).copied()
    }

    fn find_get(&self, sender: NodeBoot, number: u64) -> Option<GetDelivery> {
        self.gets.values().find(|get| get.sender == sender && get.number == number).copied()
    }

    fn resend(&self, cx: &mut Context<'_>, held: &Detach, received: &[SeqRange]) {
        let was_received = |consumer: ConsumerId, seq: Seq| {
            let after = received
                .partition_point(|range| (range.holder, range.first) <= (Some(consumer), seq));
            after.checked_sub(1).is_some_and(|index| {
                let range = received[index];
                range.holder == Some(consumer) && seq <= range.last
            })
        };
        for &consumer in &held.consumers {
            let deliveries = self.queue.unsettled_deliveries(consumer);
            let missing = deliveries.filter(|delivery| !was_received(consumer, delivery.seq));
            cx.outputs.extend(missing.map(|delivery| Output::Resend {
                consumer,
                seq: delivery.seq,
                redelivered: delivery.redelivered,
                delivery_count: delivery.delivery_count,
            }));
        }
        cx.outputs
            .extend(held.gets.iter().filter_map(|seq| self.get(*seq)).map(Output::GetDelivery));
    }

    fn backlog(&self) -> Option<&dyn Backlog> {
        Some(&self.queue)
    }

    fn letters(&self) -> Vec<(Seq, Cause)> {
        self.queue.dead_letters().map(|(seq, reason)| (seq, Cause::DeadLetter(reason))).collect()
    }

    fn remove_letter(&mut self, cx: &mut Context<'_>, seq: Seq) {
        self.run(cx, Command::AckDeadLetter { seq });
    }
}
