//! The store of a stream.
//!
//! Subscriptions are replicated as for a quorum queue, so that they are listed, counted and cleaned
//! up in the same way. Deliveries and settlements are not: each consumer's node reads on its own.

use std::ops::RangeInclusive;

use message::properties::MessageExt as _;
use message::table;
use model::cursor::Cursor;
use model::id::{ConsumerId, QueueId, Seq};
use model::settings::Retention;
use model::stream::{OffsetCommand, OffsetReply, StreamStats, TrackedOffset};
use model::time::Timestamp;
use queue_core::command::Detach;
use queue_core::effect::Effect;
use queue_shard::browse::Messages;
use queue_shard::command::{ConsumeResult, DeleteConditions, DeleteResult};
use queue_shard::rpc::command::{ConsumerSpec, PublishedMessage, QueueCommand};
use queue_shard::rpc::response::Reply;
use queue_shard::rpc::stream::StreamProgress;
use queue_shard::settings::{StreamSettings, TypeSettings};
use queue_shard::view::{ConsumerView, QueueView};
use serde::{Deserialize, Serialize};
use stream_core::log::{StreamLog, messages_between, restored_len};
use stream_core::options::{self, ConsumerOptions};

use super::Output;
use super::stats::Stats;
use super::store::{Context, MessageStore, Published};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StreamStore {
    #[serde(with = "super::codec::stream_log")]
    pub(crate) log: StreamLog,
    retention: Retention,
    /// See [`StreamSettings::shrink_epoch`].
    shrink_epoch: u64,
}

impl StreamStore {
    pub(crate) fn new(settings: &StreamSettings) -> Self {
        // The survivor of a forced shrink may have applied nothing, and must still skip offsets.
        Self { shrink_epoch: 0, ..Self::with_log(settings, StreamLog::default()) }
    }

    pub(crate) fn with_log(settings: &StreamSettings, log: StreamLog) -> Self {
        Self { log, retention: settings.retention, shrink_epoch: settings.shrink_epoch }
    }

    /// Appends a publish. A message from a backup keeps its offset if that is still unused.
    pub(crate) fn append(&mut self, now: Timestamp, seq: Seq, publish: &PublishedMessage) {
        let PublishedMessage { message, restored, .. } = publish;
        let mut bytes = message.encoded_len();
        if restored.is_some()
            && let Some(headers) = message.headers()
            && let Some(offset) = table::get(headers, options::OFFSET).and_then(|v| v.as_integer())
        {
            self.log.skip_to(u64::try_from(offset).unwrap_or(0));
            bytes = restored_len(message);
        }
        self.log.append(now, seq, bytes as u64, self.retention);
    }

    fn stats(&self) -> StreamStats {
        let stream = &self.log;
        let slowest = stream.tracked().values().min();
        StreamStats {
            first_offset: stream.first_offset(),
            next_offset: stream.next_offset(),
            first_timestamp_ms: stream.first_timestamp().map(|at| at.0),
            segments: stream.segment_count(),
            tracked_offsets: stream.tracked().len() as u64,
            max_lag: slowest.map_or(0, |offset| stream.count_from(*offset)),
            max_missed: slowest
                .map_or(0, |offset| messages_between(*offset, stream.first_offset())),
        }
    }

    fn apply_progress(&mut self, stats: &mut Stats, progress: &StreamProgress) {
        let stream = &mut self.log;
        stats.delivered = stats.delivered.saturating_add(progress.delivered);
        stats.acknowledged = stats.acknowledged.saturating_add(progress.acknowledged);
        for (name, offset) in &progress.offsets {
            stream.advance_tracked(name, *offset);
        }
    }

    fn apply_offset_command(&mut self, command: &OffsetCommand) -> Reply {
        let stream = &mut self.log;
        let describe = |(name, &offset): (&String, &u64)| TrackedOffset {
            name: name.clone(),
            offset,
            lag: stream.count_from(offset),
        };
        Reply::Offsets(match command {
            OffsetCommand::List => {
                OffsetReply::Listed(stream.tracked().iter().map(describe).collect())
            }
            OffsetCommand::Find { name } => match stream.tracked().get_key_value(name) {
                Some(tracked) => OffsetReply::Listed(vec![describe(tracked)]),
                None => OffsetReply::NotFound,
            },
            OffsetCommand::Set { name, offset } => {
                let is_set = stream.set_tracked(name, *offset);
                if is_set { OffsetReply::Changed } else { OffsetReply::LimitReached }
            }
            OffsetCommand::Delete { name } => {
                if stream.delete_tracked(name) {
                    OffsetReply::Changed
                } else {
                    OffsetReply::NotFound
                }
            }
            OffsetCommand::NextOffset => OffsetReply::NextOffset(stream.next_offset()),
            OffsetCommand::SkipTo { next_offset } => {
                stream.skip_to(*next_offset);
                OffsetReply::Changed
            }
        })
    }
}

impl MessageStore for StreamStore {
    fn configure(&mut self, _: &mut Context<'_>, settings: &TypeSettings) {
        let TypeSettings::Stream(settings) = settings else { return };
        if settings.shrink_epoch != self.shrink_epoch {
            self.log.skip_lost_offsets();
        }
        (self.retention, self.shrink_epoch) = (settings.retention, settings.shrink_epoch);
    }

    fn publish(&mut self, cx: &mut Context<'_>, seq: Seq, publish: PublishedMessage) -> Published {
        self.append(cx.now, seq, &publish);
        Published::Stored
    }

    fn apply(&mut self, cx: &mut Context<'_>, stats: &mut Stats, command: QueueCommand) {
        match command {
            QueueCommand::Progress(progress) => self.apply_progress(stats, &progress),
            QueueCommand::Offsets(command) => cx.reply(self.apply_offset_command(&command)),
            other => cx.ignore(&other),
        }
    }

    /// Removes the messages that exceed the retention limits.
    fn finish_entry(&mut self, cx: &mut Context<'_>) {
        while let Some(removed) = self.log.pop_excess(cx.now, self.retention) {
            cx.release(removed);
        }
    }

    fn delete(
        &mut self,
        cx: &mut Context<'_>,
        conditions: DeleteConditions,
        consumers: &[ConsumerId],
    ) -> DeleteResult {
        if conditions.empty.tolerance().is_some() && self.message_count() > 0 {
            return DeleteResult::NotEmpty;
        }
        if conditions.unused && !consumers.is_empty() {
            return DeleteResult::InUse;
        }
        for &consumer in consumers {
            cx.outputs.push(Output::Effect(Effect::ConsumerCancelled { consumer }));
        }
        DeleteResult::Deleted(0)
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        self.log.next_deadline(self.retention)
    }

    fn message_size(&self, seq: Seq) -> Option<u64> {
        self.log.estimated_bytes(seq)
    }

    fn live_ranges(&self) -> Box<dyn Iterator<Item = RangeInclusive<Seq>> + '_> {
        Box::new(self.log.seq_ranges())
    }

    fn body_bytes(&self) -> u64 {
        self.log.bytes()
    }

    fn message_count(&self) -> u64 {
        self.log.count_from(0)
    }

    fn ready_count(&self) -> u64 {
        self.message_count()
    }

    fn view(&self, id: QueueId, consumers: Vec<ConsumerView>) -> QueueView {
        QueueView {
            id,
            ready: self.ready_count(),
            ready_bytes: self.log.bytes(),
            stream: Some(self.stats()),
            consumers,
            ..QueueView::default()
        }
    }

    /// A stream is browsed by offset, through the same reads as its consumers.
    fn browse(&self, _: Cursor) -> Messages<'_> {
        Box::new(std::iter::empty())
    }

    /// Chooses the first offset of the consumer.
    fn subscribe(&mut self, cx: &mut Context<'_>, spec: &ConsumerSpec) -> ConsumeResult {
        // The consumer's node has validated the arguments.
        let options = ConsumerOptions::parse(&spec.arguments).unwrap_or_default();
        if self.log.subscribe(cx.now, spec.consumer, &spec.tag, &options).is_none() {
            return ConsumeResult::TooManyOffsets;
        }
        self.repeat_notifications(cx, spec.consumer);
        ConsumeResult::Subscribed
    }

    fn repeat_subscribe(
        &self,
        cx: &mut Context<'_>,
        consumer: ConsumerId,
        was_refused: bool,
    ) -> ConsumeResult {
        if was_refused && self.log.start_of(consumer).is_none() {
            return ConsumeResult::TooManyOffsets;
        }
        // If the subscription was removed since, the sender learns that when it attaches.
        self.repeat_notifications(cx, consumer);
        ConsumeResult::Subscribed
    }

    /// Reports the first offset of a consumer to its node.
    fn repeat_notifications(&self, cx: &mut Context<'_>, consumer: ConsumerId) {
        let offset = self.log.start_of(consumer);
        cx.outputs.extend(offset.map(|offset| Output::Started { consumer, offset }));
    }

    fn cancel(&mut self, _: &mut Context<'_>, spec: &ConsumerSpec) {
        self.log.unsubscribe(spec.consumer);
    }

    fn detach(&mut self, _: &mut Context<'_>, detach: &Detach) {
        for consumer in &detach.consumers {
            self.log.unsubscribe(*consumer);
        }
    }
}
