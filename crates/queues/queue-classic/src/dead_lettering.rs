//! Connects a classic queue to its dead-letter [`Forwarder`].

use queue_core::command::Command as CoreCommand;
use queue_shard::context::ShardContext;
use queue_shard::forwarder::{ForwardResult, Forwarder, SourceQueue};

use super::ClassicQueue;

/// Maximum dead letters marked in the journal per batch, which bounds the write after a mass
/// expiry.
const MAX_MARKS_PER_BATCH: usize = 4096;

impl ClassicQueue {
    pub(super) fn forwarder_and_source(&mut self) -> (&mut Forwarder, SourceQueue<'_>) {
        let source =
            SourceQueue { spec: &self.spec, backlog: &self.state_machine, bodies: &self.bodies };
        (&mut self.forwarder, source)
    }

    pub(super) fn pump_dead_letters(&mut self, cx: &mut ShardContext) {
        let (forwarder, source) = self.forwarder_and_source();
        if forwarder.pump(cx, source) {
            self.start_read(cx);
        }
    }

    pub(crate) fn on_dead_lettered(&mut self, cx: &ShardContext, result: ForwardResult) {
        let (forwarder, source) = self.forwarder_and_source();
        forwarder.on_result(cx, source, result);
    }

    /// Forwards dead letters, releases those that are finished, and marks the rest in the journal
    /// so that a restart does not make them ready again. Called at the end of a batch.
    pub(crate) fn flush_dead_letters(&mut self, cx: &mut ShardContext) {
        self.release_finished(cx);
        self.pump_dead_letters(cx);
        self.release_finished(cx);
        if !self.unmarked_dead_letters.is_empty() {
            // The newest first: they will wait longest.
            let newest = self.unmarked_dead_letters.len().saturating_sub(MAX_MARKS_PER_BATCH);
            self.meta_updates.extend(self.unmarked_dead_letters.drain(newest..));
            self.unmarked_dead_letters.shrink_to(newest * 2);
        }
    }

    fn release_finished(&mut self, cx: &mut ShardContext) {
        for seq in self.forwarder.take_progress().finished {
            self.state_machine.apply(cx.now, CoreCommand::AckDeadLetter { seq }, &mut cx.effects);
        }
        self.apply_effects(cx, None);
    }
}
