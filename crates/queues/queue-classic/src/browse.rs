//! Reads the messages of a classic queue without changing them.

use std::sync::Arc;

use journal::handle::ReadCallback;
use model::id::Seq;
use model::message::Message;
use queue_shard::browse::{self, BrowseRequest};
use queue_shard::context::ShardContext;
use queue_shard::unacknowledged::UnacknowledgedRequest;

use super::ClassicQueue;
use crate::paging::Request;

impl ClassicQueue {
    pub(crate) fn browse(&mut self, cx: &ShardContext, request: BrowseRequest) {
        if !self.pages_for_cursor(request.cursor).is_empty() {
            return self.paging.defer(Request::Browse(request));
        }
        let messages = browse::queue_messages(&self.state_machine, request.cursor);
        let last_seq = self.state_machine.last_seq().unwrap_or(Seq(0));
        let mut batch = request.select(messages, last_seq, &self.bodies, cx.now);
        for entry in &mut batch.entries {
            let is_journalled = self.bodies.get(entry.seq).is_none_or(|body| body.journalled);
            entry.arrived_at = self.state_machine.arrived_at(entry.seq);
            entry.error = self.state_machine.last_error(entry.seq).map(str::to_owned);
            entry.is_durable = is_journalled && !self.spilled.contains(entry.seq);
        }
        let uncached = batch.entries.iter().filter(|entry| entry.message.is_none());
        let seqs: Vec<Seq> = uncached.map(|entry| entry.seq).collect();
        let requested = seqs.clone();
        let on_read: ReadCallback = Box::new(move |records| {
            let messages = records.into_iter().map(|record| Message::decode(record.ok()?).ok());
            request.reply(batch, seqs.into_iter().zip(messages));
        });
        Arc::clone(&cx.journal).read_in_background(self.keyspace(), requested, on_read);
    }

    pub(crate) fn list_unacknowledged(&self, cx: &ShardContext, request: UnacknowledgedRequest) {
        let describe = |holder, seq| self.holders.describe(holder, seq);
        request.reply(&self.state_machine, cx.now, describe);
    }
}
