//! Records the messages that a committed entry has discarded.

use model::id::Seq;
use queue_shard::context::ShardContext;
use queue_shard::discards::{DiscardReason, UnreadDiscards};
use queue_shard::spec::QueueSpec;

use super::Replica;
use super::read::{MAX_READ_BYTES, ReadBatch};
use crate::state_machine::Output;

impl Replica {
    /// Call before executing `outputs`, which release the bodies.
    pub(super) fn record_discards(
        &mut self,
        cx: &mut ShardContext,
        spec: &QueueSpec,
        outputs: &[Output],
    ) {
        let find = |seq: Seq| {
            // The bodies that this entry has published are not cached yet.
            let in_entry = || {
                outputs.iter().find_map(|output| match output {
                    Output::Stored { seq: other, publish } if *other == seq => {
                        Some(&publish.message)
                    }
                    _ => None,
                })
            };
            self.bodies.get(seq).map(|body| &body.message).or_else(in_entry)
        };
        let mut unread = None;
        for output in outputs {
            match (output, self.machine.queue()) {
                (Output::Removed(removals), Some(queue)) => {
                    unread = cx.report_removals(spec, queue.settings(), removals, find).unread;
                }
                (Output::Discarded { reason, seq: Some(seq), .. }, _) => {
                    let message = self.bodies.get(*seq).map(|body| &body.message);
                    cx.discard_one(spec, *reason, message);
                }
                (Output::Discarded { reason, count, .. }, _) => {
                    cx.discard(spec, *reason, *count);
                }
                (Output::Duplicate(message), _) => {
                    let reason = DiscardReason::Duplicate;
                    cx.log_discards(spec, reason, 1);
                    cx.discards.record_copy(spec.into(), reason, Some(message));
                }
                _ => {}
            }
        }
        if let Some(unread) = unread {
            self.read_discards(cx, unread);
        }
    }

    fn read_discards(&mut self, cx: &ShardContext, unread: UnreadDiscards) {
        let is_idle = self.discard_reader.strong_count() == 0;
        let Some(leader) = self.leader.as_ref().filter(|_| is_idle) else { return };
        let (mut reads, body_index) =
            (ReadBatch::new(leader.proposals.target_entry_bytes()), self.body_index.lock());
        _ = unread.messages().all(|(seq, size)| reads.add(&body_index, seq, size, MAX_READ_BYTES));
        drop(body_index);
        // Otherwise one read after another could postpone this for ever.
        self.release_records();
        self.discard_reader = unread.in_progress();
        self.read_in_background(cx, reads.finish().0, move |bodies| {
            unread.complete(bodies.into_iter().filter_map(|(seq, body)| Some((seq, body.ok()?))));
        });
    }
}
