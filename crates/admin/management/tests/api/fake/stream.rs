//! The tracked offsets of the fake node's streams.

use metadata::objects::queue::QueueKind;
use metadata::refusal::Refusal;
use model::id::QueueId;
use model::stream::{OffsetCommand, OffsetReply, TrackedOffset};

use super::FakeNode;

const MAX_TRACKED_OFFSETS: usize = 2;

impl FakeNode {
    /// Offsets are positions, starting at 0.
    pub(super) fn apply_offset_command(
        &self,
        queue: QueueId,
        command: OffsetCommand,
    ) -> Result<OffsetReply, Refusal> {
        let mut inner = self.inner.lock();
        if inner.state.queue_by_id(queue).unwrap().kind != QueueKind::Stream {
            return Err(Refusal::invalid("not a stream"));
        }
        let next_offset = inner.queues[&queue].len() as u64;
        let offsets = inner.offsets.entry(queue).or_default();
        Ok(match command {
            OffsetCommand::List => {
                let tracked = offsets.iter().map(|(name, &offset)| TrackedOffset {
                    name: name.clone(),
                    offset,
                    lag: next_offset.saturating_sub(offset),
                });
                OffsetReply::Listed(tracked.collect())
            }
            OffsetCommand::Set { name, .. }
                if offsets.len() == MAX_TRACKED_OFFSETS && !offsets.contains_key(&name) =>
            {
                OffsetReply::LimitReached
            }
            OffsetCommand::Set { name, offset } => {
                offsets.insert(name, offset);
                OffsetReply::Changed
            }
            OffsetCommand::Delete { name } => {
                offsets.remove(&name).map_or(OffsetReply::NotFound, |_| OffsetReply::Changed)
            }
            OffsetCommand::NextOffset => OffsetReply::NextOffset(next_offset),
            OffsetCommand::SkipTo { .. } => OffsetReply::Changed,
            OffsetCommand::Find { .. } => unreachable!("only the node looks up single names"),
        })
    }
}
