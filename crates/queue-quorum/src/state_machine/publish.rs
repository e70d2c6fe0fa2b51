//! Applies a publish: enqueues the message, and acts on the headers that address the queue.

use amqp_codec::delay::DelayRequest;
use amqp_codec::properties::Properties;
use model::id::Seq;
use model::sequencing::NodeBoot;
use model::time::Millis;
use queue_core::command::{Command, NewMessage, Reply as CoreReply};
use queue_core::settings::Settings;
use queue_shard::command::DeleteResult;
use queue_shard::rpc::command::PublishedMessage;
use queue_shard::rpc::response::Reply;

use super::deduplication::PublishKey;
use super::keys::MessageKey;
use super::{Output, QueueStateMachine, stream};

/// The operation that a publish requests from a queue.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PublishAction {
    /// Adds the message. In a delay queue, it replaces the pending message with the same key.
    Enqueue(NewMessage, Option<MessageKey>),
    /// Cancels the pending message with this key.
    Cancel(MessageKey),
}

impl PublishAction {
    pub(crate) fn new(settings: &Settings, seq: Seq, publish: &PublishedMessage) -> Self {
        let properties = publish.message.properties();
        let mut message = NewMessage {
            seq,
            bytes: u32::try_from(publish.message.body().len()).unwrap_or(u32::MAX),
            properties_bytes: properties.len(),
            priority: publish.priority,
            ttl: publish.ttl,
            restored: publish.restored,
        };
        if !settings.is_delay_queue {
            return Self::Enqueue(message, None);
        }
        let (delay, id) = match Properties::find_headers(properties).and_then(DelayRequest::parse) {
            Some(DelayRequest::Cancel { id }) => return Self::Cancel(MessageKey::new(&id)),
            Some(DelayRequest::Schedule { delay, id }) => (delay, id),
            None => (Millis(0), None),
        };
        // The TTL of a restored message is its remaining delay.
        if publish.restored.is_none() {
            // Entry timestamps are rounded down, which must not make a message early.
            message.ttl = Some(Millis(delay.0 + 1));
        }
        Self::Enqueue(message, id.map(|id| MessageKey::new(&id)))
    }
}

impl QueueStateMachine {
    pub(super) fn publish(
        &mut self,
        sender: NodeBoot,
        number: u64,
        publish: PublishedMessage,
        outputs: &mut Vec<Output>,
    ) {
        self.last_seq = self.last_seq.next();
        let seq = self.last_seq;
        if self.is_deleted {
            outputs.push(Output::Dropped { seq });
            let reply = Reply::Deleted(DeleteResult::NoQueue);
            outputs.push(Output::Reply { sender, number, reply });
            return;
        }
        let deduplication = self.queue.settings().deduplication.as_deref();
        let publish_key = deduplication.and_then(|settings| PublishKey::new(settings, &publish));
        if publish_key.is_some_and(|key| self.is_duplicate(key)) {
            // Without a refusal the publish is confirmed, like the original earlier in the log.
            self.duplicate_count += 1;
            outputs.push(Output::Dropped { seq });
            return;
        }
        if let (Some(log), Some(retention)) = (&mut self.stream, self.queue.settings().retention) {
            stream::append(log, retention, self.timestamp, seq, &publish);
            return self.on_accepted(seq, publish_key);
        }
        let cancelled = match PublishAction::new(self.queue.settings(), seq, &publish) {
            PublishAction::Cancel(key) => {
                outputs.push(Output::Dropped { seq });
                self.keys.get(key)
            }
            PublishAction::Enqueue(mut message, key) => {
                if key.is_some_and(|key| self.replaces_without_growth(key, &message)) {
                    // Like a restored message, it is exempt from the length limits.
                    message.restored.get_or_insert_default();
                }
                let enqueue = Command::Enqueue(message);
                let reply = self.queue.apply(self.timestamp, enqueue, &mut self.effects);
                if reply == CoreReply::Rejected {
                    outputs.push(Output::Dropped { seq });
                    outputs.push(Output::Refused { sender, number });
                    self.record_refusal(sender, number);
                    None
                } else {
                    self.on_accepted(seq, publish_key);
                    outputs.push(Output::Stored { seq, publish });
                    key.and_then(|key| self.keys.insert(key, seq))
                }
            }
        };
        if let Some(seq) = cancelled {
            self.queue.apply(self.timestamp, Command::CancelDelayed { seq }, &mut self.effects);
        }
        self.emit_effects(outputs);
    }

    /// Keys are recorded only now, so that a refused publish can be retried.
    fn on_accepted(&mut self, seq: Seq, key: Option<PublishKey>) {
        self.stats.enqueued += 1;
        if let Some(key) = key {
            self.remember_key(key, seq);
        }
    }

    /// Whether `new` replaces a pending message without bringing the queue closer to a limit.
    fn replaces_without_growth(&self, key: MessageKey, new: &NewMessage) -> bool {
        let old = self.keys.get(key).and_then(|seq| self.queue.message_meta(seq));
        old.is_some_and(|old| {
            old.dead_letter_reason.is_none()
                && (new.bytes <= old.bytes || self.queue.settings().max_length_bytes.is_none())
        })
    }
}
