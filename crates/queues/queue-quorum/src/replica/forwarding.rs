//! Connects the leader to the [`Forwarder`] of its dead letters or due messages.
//!
//! These are replicated state. The command `Forwarded` removes them once they are forwarded, and
//! records the targets that have confirmed the others, so a new leader continues where the last one
//! stopped.

use model::id::Seq;
use queue_shard::context::ShardContext;
use queue_shard::discards::DiscardReason;
use queue_shard::forwarder::{Cause, ForwardResult, Forwarder, SourceQueue};
use queue_shard::spec::QueueSpec;

use super::Replica;
use crate::replica_host::ReplicaHost;

impl Replica {
    /// Advances body fetches, deliveries and dead-lettering.
    pub(crate) fn poll(&mut self, cx: &mut ShardContext, host: &dyn ReplicaHost, spec: &QueueSpec) {
        self.poll_fetch(cx, host, spec);
        self.resume(cx, spec);
    }

    fn forwarder<'a>(
        &'a mut self,
        spec: &'a QueueSpec,
    ) -> Option<(&'a mut Forwarder, SourceQueue<'a>)> {
        let source =
            SourceQueue { spec, backlog: self.machine.store().backlog()?, bodies: &self.bodies };
        Some((&mut self.leader.as_mut()?.forwarder, source))
    }

    pub(super) fn push_letter(&mut self, seq: Seq, cause: Cause) {
        if let Some(leader) = &mut self.leader {
            leader.forwarder.push(seq, cause);
        }
    }

    pub(crate) fn forward_letters(&mut self, cx: &mut ShardContext, spec: &QueueSpec) {
        if let Some((forwarder, source)) = self.forwarder(spec)
            && forwarder.pump(cx, source)
        {
            self.read_bodies(cx, spec);
        }
    }

    pub(crate) fn on_forward_result(
        &mut self,
        cx: &ShardContext,
        spec: &QueueSpec,
        result: ForwardResult,
    ) {
        if let Some((forwarder, source)) = self.forwarder(spec) {
            forwarder.on_result(cx, source, result);
        }
    }

    /// Stops forwarding after a purge, and returns how many messages that removed.
    pub(super) fn purge_letters(&mut self, cx: &mut ShardContext, spec: &QueueSpec) -> u64 {
        let Some((forwarder, source)) = self.forwarder(spec) else { return 0 };
        forwarder.abandon(cx, source, DiscardReason::Purged)
    }

    /// On the leader, counts the remaining messages as discarded when the queue is removed from the
    /// metadata.
    pub(crate) fn count_deleted(&mut self, cx: &mut ShardContext, spec: &QueueSpec) {
        if self.leader.is_none() {
            return;
        }
        if let Some((forwarder, source)) = self.forwarder(spec) {
            forwarder.abandon(cx, source, DiscardReason::QueueDeleted);
        }
        cx.discard(spec, DiscardReason::QueueDeleted, self.machine.store().message_count());
    }
}
