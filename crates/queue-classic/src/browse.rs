//! Reads the messages of a classic queue without changing them.

use std::sync::Arc;

use journal::handle::ReadCallback;
use model::id::Seq;
use model::message::Message;
use queue_shard::browse::BrowseRequest;
use queue_shard::context::ShardContext;

use super::ClassicQueue;

impl ClassicQueue {
    pub(crate) fn browse(&self, cx: &ShardContext, request: BrowseRequest) {
        let batch = request.select(&self.state_machine, &self.bodies, cx.now);
        let uncached = batch.entries.iter().filter(|entry| entry.message.is_none());
        let seqs: Vec<Seq> = uncached.map(|entry| entry.seq).collect();
        let requested = seqs.clone();
        let on_read: ReadCallback = Box::new(move |records| {
            let messages = records.into_iter().map(|record| Message::decode(record.ok()?).ok());
            request.reply(batch, seqs.into_iter().zip(messages));
        });
        Arc::clone(&cx.journal).read_in_background(self.stream(), requested, on_read);
    }
}
