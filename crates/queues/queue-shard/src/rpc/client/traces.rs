//! Identifies deliveries for the history of their queue.
//!
//! Members cannot read a message when they apply its settlement, and remembering each from its publish
//! would take memory for the whole backlog. The consumer's node has the message, so it describes it
//! before its next command.

use message::properties::{MessageExt as _, Properties};
use message::table;
use model::codec;
use model::history::Trace;
use model::id::{ConsumerId, Seq};
use model::job::{DeliveryNote, Note};
use model::message::Message;
use model::time::Timestamp;
use model::unacknowledged::Holder;

use super::{QueueClient, Waiter};
use crate::rpc::command::{ConsumerSpec, QueueCommand};

/// A longer header value is content rather than an identifier.
const MAX_VALUE_BYTES: usize = 64;
const MAX_HEADER_BYTES: usize = 512;

impl QueueClient {
    pub(super) fn trace_delivery(&mut self, consumer: ConsumerId, seq: Seq, message: &Message) {
        let Some(state) = self.consumers.get(&consumer) else { return };
        let ConsumerSpec { connection, channel, ref tag, ref user, .. } = *state.spec;
        let (connection, tag, user) = (connection.0, tag.clone(), user.clone());
        self.trace(
            Some(consumer),
            Holder::Consumer { connection, channel, tag, user },
            seq,
            message,
        );
    }

    pub(super) fn trace(
        &mut self,
        id: Option<ConsumerId>,
        holder: Holder,
        seq: Seq,
        message: &Message,
    ) {
        let Properties { message_id, correlation_id, headers: all, .. } = message.properties();
        let mut headers = Vec::new();
        for (name, value) in table::entries(all.unwrap_or_default()) {
            let is_short = value.as_key().is_some_and(|it| it.len() <= MAX_VALUE_BYTES);
            let fits = headers.len() + name.len() + value.bytes.len() <= MAX_HEADER_BYTES;
            if is_short
                && fits
                && let Ok(name) = str::from_utf8(name)
            {
                table::append(&mut headers, name, value);
            }
        }
        let headers = Some(&headers[..]).filter(|it| !it.is_empty());
        let properties =
            &Properties { message_id, correlation_id, headers, ..<_>::default() }.encode();
        let trace =
            codec::encode(&Trace { holder, routing_key: message.routing_key(), properties });
        self.traces.push(DeliveryNote { holder: id, seq, note: Note::Trace(trace) });
    }

    pub(super) fn submit_traces(&mut self, now: Timestamp) {
        if !self.traces.is_empty() {
            let command = QueueCommand::Notes(std::mem::take(&mut self.traces));
            self.push(now, command, Waiter::None);
        }
    }
}
