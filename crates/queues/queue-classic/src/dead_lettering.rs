//! Connects a classic queue to its dead-letter [`Forwarder`].

use queue_core::command::Command as CoreCommand;
use queue_shard::context::ShardContext;
use queue_shard::forwarder::{ForwardResult, Forwarder, SourceQueue};

use super::ClassicQueue;

impl ClassicQueue {
    pub(super) fn forwarder_and_source(&mut self) -> (&mut Forwarder, SourceQueue<'_>) {
        let source =
            SourceQueue { spec: &self.spec, backlog: &self.state_machine, bodies: &self.bodies };
        (&mut self.forwarder, source)
    }

    pub(super) fn pump_dead_letters(&mut self, cx: &mut ShardContext) {
        // The Raft group would forward them again.
        if self.stage.is_sealed() {
            return;
        }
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
        if self.stage.is_frozen() {
            return;
        }
        self.release_finished(cx);
        self.pump_dead_letters(cx);
        self.release_finished(cx);
        self.persistence.mark_dead_letters();
    }

    fn release_finished(&mut self, cx: &mut ShardContext) {
        for seq in self.forwarder.take_progress().finished {
            self.state_machine.apply(cx.now, CoreCommand::AckDeadLetter { seq }, &mut cx.effects);
        }
        self.apply_effects(cx, None);
    }
}
