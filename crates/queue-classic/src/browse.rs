//! Reads the messages of a classic queue without changing them.

use std::sync::Arc;

use journal::handle::ReadCallback;
use model::id::{ConsumerId, Seq};
use model::message::Message;
use queue_shard::browse::BrowseRequest;
use queue_shard::context::ShardContext;
use queue_shard::unacknowledged::{Holder, UnacknowledgedRequest};

use super::ClassicQueue;

impl ClassicQueue {
    pub(crate) fn browse(&self, cx: &ShardContext, request: BrowseRequest) {
        let mut batch = request.select(&self.state_machine, &self.bodies, cx.now);
        for entry in &mut batch.entries {
            let is_journalled = self.bodies.get(entry.seq).is_none_or(|body| body.journalled);
            entry.is_durable = is_journalled && !self.spilled.contains(entry.seq);
        }
        let uncached = batch.entries.iter().filter(|entry| entry.message.is_none());
        let seqs: Vec<Seq> = uncached.map(|entry| entry.seq).collect();
        let requested = seqs.clone();
        let on_read: ReadCallback = Box::new(move |records| {
            let messages = records.into_iter().map(|record| Message::decode(record.ok()?).ok());
            request.reply(batch, seqs.into_iter().zip(messages));
        });
        Arc::clone(&cx.journal).read_in_background(self.stream(), requested, on_read);
    }

    pub(crate) fn list_unacknowledged(&self, cx: &ShardContext, request: UnacknowledgedRequest) {
        request.reply(&self.state_machine, cx.now, |consumer, seq| self.find_holder(consumer, seq));
    }

    fn find_holder(&self, consumer: Option<ConsumerId>, seq: Seq) -> Holder {
        let Some(consumer) = consumer else {
            return Holder::Get { connection: self.get_holders.get(&seq.0).map(|id| id.0) };
        };
        let Some(index) = self.consumer_index(consumer) else {
            let cancelled = self.cancelled_holders.iter().find(|(id, _)| *id == consumer);
            return Holder::CancelledConsumer { connection: cancelled.map(|(_, id)| id.0) };
        };
        let view = &self.consumers[index].view;
        Holder::Consumer {
            connection: view.connection.0,
            channel: view.channel,
            tag: view.tag.clone(),
            user: view.user.to_string(),
        }
    }
}
