//! The effect of each command, when it is new and when its sender has resent it.
//!
//! A command that concerns the messages of one type goes to the store. [`Duplicate`] decides what a
//! resent one is answered, next to the rules of its sender.

use model::id::ConsumerId;
use model::version::V2;
use queue_core::queue::Queue;
use queue_shard::command::{ConsumeResult, DeleteConditions, DeleteResult, QueueCounts};
use queue_shard::forwarder::ForwardProgress;
use queue_shard::rpc::client::retry::{Duplicate, PURGED};
use queue_shard::rpc::command::{ConsumerSpec, PublishedMessage, QueueCommand};
use queue_shard::rpc::response::Reply;
use queue_shard::settings::TypeSettings;

use super::{Output, QueueStateMachine};
use crate::state_machine::deduplication::PublishKey;
use crate::state_machine::store::{Context, Owner, Published, Store};

impl QueueStateMachine {
    pub(super) fn apply_command(&mut self, cx: &mut Context<'_>, command: QueueCommand) {
        let (sender, start) = (cx.sender, cx.outputs.len());
        match command {
            QueueCommand::Publish(publish) => self.publish(cx, publish),
            QueueCommand::Get { .. } | QueueCommand::Purge | QueueCommand::Delete(_)
                if self.store.recall(cx) =>
            {
                // The others are repeated anyway if their reply is lost.
                if matches!(command, QueueCommand::Purge) {
                    self.record_refusal(cx);
                }
                cx.reply(Reply::Recalling);
            }
            QueueCommand::Detach { connection, mut detach } => {
                // If the sender's grace period ended, another connection may have taken these
                // messages since.
                if !detach.gets.is_empty() || !detach.acquired.is_empty() {
                    let held = self.store.held_by(&|owner| owner == (sender, connection));
                    detach.gets.retain(|seq| held.gets.contains(seq));
                    detach.acquired.retain(|seq| held.acquired.contains(seq));
                }
                self.detach(cx, &detach);
            }
            QueueCommand::Consume(spec) => self.consume(cx, *spec),
            QueueCommand::Cancel { consumer } => {
                let previous = self.consumer_location(consumer);
                if let Some(spec) = self.subscriptions.remove(&consumer) {
                    self.store.cancel(cx, &spec);
                    self.activate_standby(cx, &spec);
                }
                cx.outputs.push(Output::Unsubscribed { consumer, previous });
                cx.reply(Reply::Cancelled(self.queue().is_some_and(Queue::is_abandoned)));
            }
            QueueCommand::Move(_) | QueueCommand::Offsets(_) if self.is_deleted => {
                cx.reply(Reply::Empty);
            }
            QueueCommand::ConnectionLost { connection } => {
                self.detach_matching(cx, &|owner| owner == (sender, connection), true);
            }
            QueueCommand::Evict { connection } => {
                self.detach_matching(cx, &|(_, owner)| owner == connection, false);
            }
            QueueCommand::ForgetKeys { keep } => self.forget_keys(keep),
            QueueCommand::Count => cx.reply(self.count_reply()),
            QueueCommand::Delete(conditions) => self.delete(cx, conditions),
            QueueCommand::Hello => {
                let is_sender = |(it, _): Owner| it.node == sender.node && it.boot <= sender.boot;
                self.detach_failed_node(cx, &self.held_by(&is_sender));
                self.applied_commands.remove_earlier_boots(sender);
                self.refusals.remove_earlier_boots(sender);
            }
            QueueCommand::Attach { consumers, received } => self.attach(cx, consumers, &received),
            QueueCommand::Invalid { is_publish, error } => {
                cx.outputs.push(Output::Malformed(error));
                self.skip(&command, cx.outputs);
                if is_publish {
                    self.refuse_publish(cx);
                } else {
                    cx.reply(Reply::Lost);
                }
            }
            // It was submitted before the conversion of the queue.
            QueueCommand::SettleFetched { ranges, outcome, .. } => {
                self.store.apply(cx, &mut self.stats, QueueCommand::Settle { ranges, outcome });
            }
            // The latter is sent only to temporary queues.
            QueueCommand::Noop | QueueCommand::Skipped => {}
            QueueCommand::Configure(settings) => {
                // The leader encoded the settings in a version that all members support.
                if let Ok(settings) = model::codec::decode(&settings) {
                    self.configure(cx, settings);
                }
            }
            QueueCommand::NodeRestarted { current } => self.detach_earlier_boots(cx, current),
            QueueCommand::NodeLost { node } => {
                let held = self.held_by(&|(boot, _)| boot.node == node);
                self.detach_failed_node(cx, &held);
                if !held.consumers.is_empty() && self.queue().is_some() {
                    self.store.apply(cx, &mut self.stats, command);
                }
            }
            // Never downgrade: two leaders may have proposed different versions.
            QueueCommand::Version(next) => self.version = self.version.max(next),
            QueueCommand::Forwarded(progress) => self.on_forwarded(cx, progress),
            QueueCommand::Settle { .. }
            | QueueCommand::Sent { .. }
            | QueueCommand::Grant { .. }
            | QueueCommand::Reclaim { .. }
            | QueueCommand::Credit { .. }
            | QueueCommand::Limit { .. }
            | QueueCommand::RunAhead { .. }
            | QueueCommand::TakeBack { .. }
            | QueueCommand::Notes(_)
            | QueueCommand::Get { .. }
            | QueueCommand::Move(_)
            | QueueCommand::Progress(_)
            | QueueCommand::Offsets(_)
            | QueueCommand::CancelDelayed { .. }
            | QueueCommand::Purge
            | QueueCommand::Touch
            | QueueCommand::Tick => self.store.apply(cx, &mut self.stats, command),
        }
        self.on_outputs(&cx.outputs[start..]);
    }

    /// Replies again to a command that was already applied, because the first reply may have been
    /// lost. It may also have arrived, so this must not change the queue.
    pub(super) fn apply_duplicate(&mut self, cx: &mut Context<'_>, command: QueueCommand) {
        self.skip(&command, cx.outputs);
        let (sender, number) = (cx.sender, cx.number);
        let was_refused = self.refusals.contains(sender, number);
        match Duplicate::of(command) {
            Duplicate::Publish if was_refused => {
                cx.outputs.push(Output::Refused { sender, number });
            }
            Duplicate::Publish if self.is_deleted => cx.reply(Reply::Stopped),
            Duplicate::Publish | Duplicate::Silent => {}
            Duplicate::Purge if was_refused && self.version >= V2 => cx.reply(Reply::Recalling),
            Duplicate::Purge => cx.reply(PURGED),
            Duplicate::Reply(reply) => cx.reply(reply),
            Duplicate::Attach { consumers, received } => self.attach(cx, consumers, &received),
            Duplicate::Consume(_) if self.is_deleted => {
                cx.reply(Reply::Consumed(ConsumeResult::NoQueue));
            }
            Duplicate::Consume(consumer) => {
                let result = self.store.repeat_subscribe(cx, consumer, was_refused);
                cx.reply(Reply::Consumed(result));
            }
            Duplicate::Count => cx.reply(self.count_reply()),
            Duplicate::Get => match self.store.find_get(sender, number) {
                Some(get) => cx.outputs.push(Output::GetDelivery(get)),
                None => cx.reply(Reply::Lost),
            },
        }
    }

    /// Skips a command. A skipped publish still consumes a sequence number.
    pub(super) fn skip(&mut self, command: &QueueCommand, outputs: &mut Vec<Output>) {
        if command.is_publish() {
            self.last_seq = self.last_seq.next();
            outputs.push(Output::Dropped { seq: self.last_seq });
        }
    }

    fn configure(&mut self, cx: &mut Context<'_>, settings: TypeSettings) {
        if self.is_new() {
            // The queue's timers start now, not when the replica was created.
            self.store = Store::new(&settings, cx.now);
        }
        self.store.configure(cx, &settings);
        let previous = self.settings.replace(settings);
        self.on_deduplication_changed(previous.as_ref().and_then(TypeSettings::deduplication));
    }

    fn publish(&mut self, cx: &mut Context<'_>, publish: PublishedMessage) {
        self.last_seq = self.last_seq.next();
        let seq = self.last_seq;
        if self.is_deleted {
            cx.outputs.push(Output::Dropped { seq });
            return cx.reply(Reply::Stopped);
        }
        let key = self
            .deduplication()
            .and_then(|settings| PublishKey::new(settings, &publish, self.version));
        if key.is_some_and(|key| self.is_duplicate(key)) {
            // Without a refusal the publish is confirmed, like the original earlier in the log.
            self.duplicate_count += 1;
            cx.outputs.push(Output::Duplicate(publish.message));
            return cx.outputs.push(Output::Dropped { seq });
        }
        let is_forwarded = publish.is_forwarded;
        match self.store.publish(cx, seq, publish) {
            Published::Stored => {
                self.stats.enqueued += 1;
                // Keys are recorded only now, so that a refused publish can be retried.
                if let Some(key) = key {
                    self.remember_key(key, seq);
                }
            }
            Published::Executed => cx.outputs.push(Output::Dropped { seq }),
            Published::Refused => {
                cx.outputs.push(Output::Dropped { seq });
                self.refuse_publish(cx);
            }
            // Every retry by its source would add a copy.
            Published::DeadLettered if is_forwarded => {}
            Published::DeadLettered => self.refuse_publish(cx),
        }
    }

    fn refuse_publish(&mut self, cx: &mut Context<'_>) {
        cx.outputs.push(Output::Refused { sender: cx.sender, number: cx.number });
        self.record_refusal(cx);
    }

    /// Records a refusal so that it can be repeated if the response is lost.
    fn record_refusal(&mut self, cx: &Context<'_>) {
        if !self.refusals.contains(cx.sender, cx.number) {
            self.refusals.add(cx.sender, cx.number);
        }
    }

    fn on_forwarded(&mut self, cx: &mut Context<'_>, progress: ForwardProgress) {
        for (seq, target) in progress.confirmed {
            // The message may have been purged since the leader proposed this.
            if self.is_live(seq) {
                let targets = self.confirmed_targets.entry(seq).or_default();
                if let Err(index) = targets.binary_search(&target) {
                    targets.insert(index, target);
                }
            }
        }
        for seq in progress.finished {
            self.store.remove_letter(cx, seq);
        }
    }

    fn consume(&mut self, cx: &mut Context<'_>, spec: ConsumerSpec) {
        let result = if self.is_deleted {
            ConsumeResult::NoQueue
        } else if self.must_stand_by(&spec) {
            ConsumeResult::Subscribed
        } else {
            self.store.subscribe(cx, &spec)
        };
        if result == ConsumeResult::Subscribed {
            self.subscriptions.insert(spec.consumer, spec);
        } else {
            self.record_refusal(cx);
        }
        cx.reply(Reply::Consumed(result));
    }

    fn delete(&mut self, cx: &mut Context<'_>, conditions: DeleteConditions) {
        let result = if self.is_deleted {
            DeleteResult::Deleted(0)
        } else if conditions.expired && !self.queue().is_some_and(Queue::has_expired) {
            DeleteResult::InUse
        } else {
            let consumers: Vec<ConsumerId> = self.subscriptions.keys().copied().collect();
            self.store.delete(cx, conditions, &consumers)
        };
        self.is_deleted = matches!(result, DeleteResult::Deleted(_));
        cx.reply(Reply::Deleted(result));
    }

    pub(crate) fn count_reply(&self) -> Reply {
        if self.is_deleted {
            return Reply::Stopped;
        }
        let consumers = self.subscriptions.len() as u64;
        let is_draining = self.queue().is_some_and(Queue::is_draining);
        let ready = self.store.ready_count();
        // Only the leader forwards, and it completes the reply.
        Reply::Counted(QueueCounts { ready, consumers, is_draining, is_forwarding: false })
    }
}
