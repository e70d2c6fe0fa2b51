//! Applies the commands of a stream.
//!
//! Subscriptions are replicated as for a quorum queue, so that they are listed, counted and cleaned
//! up in the same way. Deliveries and settlements are not: each consumer's node reads on its own.

use admin_api::stream::{OffsetCommand, OffsetReply, StreamStats, TrackedOffset};
use amqp_codec::properties::MessageHeaders;
use amqp_codec::table;
use model::id::{ConsumerId, Seq};
use model::time::Timestamp;
use queue_core::effect::Effect;
use queue_core::settings::Retention;
use queue_shard::rpc::command::{ConsumerSpec, PublishedMessage};
use queue_shard::rpc::response::Reply;
use queue_shard::rpc::stream::StreamProgress;
use stream_core::log::{StreamLog, messages_between, restored_len};
use stream_core::options::{self, ConsumerOptions};

use super::{Output, QueueStateMachine};

/// Appends a publish. A message from a backup keeps its offset if that is still unused.
pub(crate) fn append(
    stream: &mut StreamLog,
    retention: Retention,
    now: Timestamp,
    seq: Seq,
    PublishedMessage { message, restored, .. }: &PublishedMessage,
) {
    let mut bytes = message.encoded_len();
    if restored.is_some()
        && let Some(headers) = message.headers()
        && let Some(offset) = table::get(headers, options::OFFSET).and_then(|v| v.as_integer())
    {
        stream.skip_to(u64::try_from(offset).unwrap_or(0));
        bytes = restored_len(message);
    }
    stream.append(now, seq, bytes as u64, retention);
}

impl QueueStateMachine {
    /// The log of a stream. `None` for a quorum queue, and until the settings have been applied.
    pub fn stream(&self) -> Option<&StreamLog> {
        self.stream.as_deref()
    }

    pub(crate) fn stream_stats(&self) -> Option<StreamStats> {
        let stream = self.stream()?;
        let slowest = stream.tracked().values().min();
        Some(StreamStats {
            first_offset: stream.first_offset(),
            next_offset: stream.next_offset(),
            first_timestamp_ms: stream.first_timestamp().map(|at| at.0),
            segments: stream.segment_count() as u64,
            tracked_offsets: stream.tracked().len() as u64,
            max_lag: slowest.map_or(0, |offset| stream.count_from(*offset)),
            max_missed: slowest
                .map_or(0, |offset| messages_between(*offset, stream.first_offset())),
        })
    }

    /// Removes the messages that exceed the limits of a stream.
    pub(super) fn apply_retention(&mut self, outputs: &mut Vec<Output>) {
        let (Some(stream), Some(retention)) = (&mut self.stream, self.queue.settings().retention)
        else {
            return;
        };
        while let Some(removed) = stream.pop_excess(self.timestamp, retention) {
            let (first, last) = removed.into_inner();
            self.effects.push(Effect::Release { first, last });
        }
        self.emit_effects(outputs);
    }

    /// When an entry must be applied to remove the old messages of an idle stream.
    pub(super) fn retention_deadline(&self) -> Option<Timestamp> {
        self.stream()?.next_deadline(self.queue.settings().retention?)
    }

    /// Chooses the first offset of a stream consumer. Returns `false` if it must be refused.
    pub(super) fn subscribe_to_stream(&mut self, spec: &ConsumerSpec) -> bool {
        let Some(stream) = &mut self.stream else { return true };
        // The consumer's node has validated the arguments.
        let options = ConsumerOptions::parse(&spec.arguments).unwrap_or_default();
        stream.subscribe(self.timestamp, spec.consumer, &spec.tag, &options).is_some()
    }

    /// Reports the first offset of a stream consumer to its node.
    pub(super) fn emit_start(&self, consumer: ConsumerId, outputs: &mut Vec<Output>) {
        let offset = self.stream().and_then(|stream| stream.start_of(consumer));
        outputs.extend(offset.map(|offset| Output::Started { consumer, offset }));
    }

    pub(super) fn apply_progress(&mut self, progress: &StreamProgress) {
        let Some(stream) = &mut self.stream else { return };
        self.stats.delivered = self.stats.delivered.saturating_add(progress.delivered);
        self.stats.acknowledged = self.stats.acknowledged.saturating_add(progress.acknowledged);
        for (name, offset) in &progress.offsets {
            stream.advance_tracked(name, *offset);
        }
    }

    pub(super) fn apply_offset_command(&mut self, command: &OffsetCommand) -> Reply {
        let Some(stream) = self.stream.as_mut().filter(|_| !self.is_deleted) else {
            return Reply::Empty;
        };
        Reply::Offsets(match command {
            OffsetCommand::List => {
                let describe = |(name, &offset): (&String, &u64)| TrackedOffset {
                    name: name.clone(),
                    offset,
                    lag: stream.count_from(offset),
                };
                OffsetReply::Listed(stream.tracked().iter().map(describe).collect())
            }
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
