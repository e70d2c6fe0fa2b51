//! Reads the messages of a quorum queue or delay queue without changing them.

use std::sync::Arc;
use std::time::Duration;

use queue_shard::browse::BrowseRequest;
use queue_shard::command::{Batch, Command, QueueOp};
use queue_shard::context::ShardContext;
use queue_shard::forwarder::MAX_JITTER;
use queue_shard::groups::GroupsRequest;
use queue_shard::spec::QueueSpec;
use queue_shard::unacknowledged::UnacknowledgedRequest;

use super::Replica;
use super::read::{MAX_READ_BYTES, ReadBatch};
use crate::queue::QuorumEvent;
use crate::state_machine::store::Store;

impl Replica {
    /// Serves the request on the leader, and drops it on a follower.
    pub(crate) fn browse(&self, cx: &ShardContext, spec: &QueueSpec, request: Box<BrowseRequest>) {
        if request.topics.is_none() {
            return self.select_and_read(cx, spec, *request);
        }
        // Any subscriber can start a search for retained messages, and make it expensive.
        let (started_at, budget) = (cx.journal.now(), cx.background(&spec.vhost));
        if let Some(pause) = budget.time.pause(started_at) {
            let (inbox, queue) = (Arc::clone(&cx.inbox), spec.id);
            runtime::task::spawn(async move {
                // The forwarders get their turn first.
                tokio::time::sleep(pause + Duration::from_millis(MAX_JITTER.0)).await;
                if !request.reply_tx.is_closed() {
                    inbox.post(Batch::single(Command::Queue(queue, QueueOp::Browse(request))));
                }
            });
            return;
        }
        self.select_and_read(cx, spec, *request);
        let now = cx.journal.now();
        let spent = Duration::from_millis(now.0.saturating_sub(started_at.0));
        budget.time.charge(now, spent, Duration::ZERO);
    }

    fn select_and_read(&self, cx: &ShardContext, spec: &QueueSpec, request: BrowseRequest) {
        let Some(leader) = &self.leader else { return };
        let now = cx.now.max(self.machine.timestamp());
        let messages = match (self.machine.store(), &request.topics) {
            (Store::Retained(store), Some(topics)) => store.find(&topics.cursor, now),
            (store, _) => store.browse(request.cursor),
        };
        let mut batch = request.select(messages, self.machine.last_seq(), &self.bodies, now);
        let max_body_bytes = request.topics.as_ref().map_or(u64::MAX, |it| it.max_body_bytes);
        let too_large =
            batch.entries.iter().position(|it| u64::from(it.meta.bytes) > max_body_bytes);
        batch.entries.truncate(too_large.map_or(usize::MAX, |index| index.max(1)));
        if too_large == Some(0) {
            return request.reply(batch, []);
        }
        let (mut reads, body_index) =
            (ReadBatch::new(leader.proposals.target_entry_bytes()), self.body_index.lock());
        let fitting = batch.entries.iter().take_while(|entry| {
            entry.message.is_some()
                || reads.add(&body_index, entry.seq, entry.meta.size(), MAX_READ_BYTES)
        });
        let count = fitting.count();
        drop(body_index);
        batch.entries.truncate(count);
        for entry in &mut batch.entries {
            entry.arrived_at = self.machine.store().arrived_at(entry.seq);
            entry.error =
                self.machine.queue().and_then(|it| it.last_error(entry.seq)).map(Into::into);
        }
        let (locations, _) = reads.finish();
        let (inbox, queue) = (Arc::clone(&cx.inbox), spec.id);
        self.read_in_background(cx, locations, move |bodies| {
            batch.fill(bodies.into_iter().map(|(seq, result)| (seq, result.ok())));
            if batch.entries.iter().all(|entry| entry.message.is_some()) {
                request.reply(batch, []);
            } else {
                let event = QuorumEvent::BrowseIncomplete { request, batch };
                inbox.post(Batch::single(Command::internal(queue, event)));
            }
        });
    }

    /// Serves the request on the leader, and drops it on a follower.
    pub(crate) fn list_unacknowledged(&self, cx: &ShardContext, request: UnacknowledgedRequest) {
        if self.leader.is_none() {
            return;
        }
        let (machine, now) = (&self.machine, cx.now.max(self.machine.timestamp()));
        match machine.queue() {
            Some(queue) => request.reply(queue, now, |id, seq| machine.describe_holder(id, seq)),
            None => request.reply_empty(now),
        }
    }

    /// Serves the request on the leader, and drops it on a follower.
    pub(crate) fn read_groups(&self, cx: &ShardContext, request: GroupsRequest) {
        let (machine, now) = (&self.machine, cx.now.max(self.machine.timestamp()));
        if let Some(queue) = machine.queue().filter(|_| self.leader.is_some()) {
            request.reply(queue, now, |id, seq| machine.describe_holder(id, seq));
        }
    }
}
