//! Serves read requests from the local member. A request for an offset that the member does not
//! have yet waits for it.

use std::collections::BTreeMap;
use std::sync::Arc;

use amq_protocol_types::AMQPValue;
use model::id::NodeId;
use model::message::Message;
use model::time::{Millis, Timestamp};
use queue_shard::command::{Batch, Command};
use queue_shard::context::ShardContext;
use queue_shard::rpc::queues::RpcQueue;
use queue_shard::spec::QueueSpec;
use queue_shard::{cc_bcc, dead_letter};
use stream_core::log::StreamLog;
use stream_core::options;
use stream_core::protocol::{Chunk, ReadMessage};
use stream_core::reads::READ_TIMEOUT;

use crate::queue::{QuorumEvent, QuorumQueue};
use crate::replica::stream::{ReadFailure, StreamRead};
use crate::stream::StreamEvent;

/// The pause before reading again from an entry that is still being synced.
const SYNC_DELAY: Millis = Millis(1);
/// Minimum time between two errors about damaged records of a stream.
const LOG_INTERVAL: Millis = Millis(10_000);

/// The result of a journal read, posted to the stream's shard.
#[derive(Debug)]
pub struct ReadCompleted {
    requester: NodeId,
    offset: u64,
    expires_at: Timestamp,
    /// `None` if the first message is not durable yet.
    response: Option<ReadMessage>,
}

/// The read requests that wait for their offset or for memory.
#[derive(Debug, Default)]
pub(crate) struct ReadServer {
    /// By offset and requester, with the time at which the requester repeats or abandons it.
    waiting: BTreeMap<(u64, NodeId), Timestamp>,
    paused_until: Option<Timestamp>,
    next_log_at: Timestamp,
}

impl ReadServer {
    pub(crate) fn on_request(&mut self, now: Timestamp, requester: NodeId, offset: u64) {
        self.waiting.retain(|_, expires_at| *expires_at > now);
        // The margin covers the time that the repeated request takes to arrive.
        self.waiting.insert((offset, requester), now + READ_TIMEOUT + READ_TIMEOUT);
    }

    /// When [`Self::start_reads`] must be called next.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        self.paused_until
    }

    /// Starts the reads for the offsets that the member has, as memory allows.
    pub(crate) fn start_reads(&mut self, cx: &mut ShardContext, group: &mut QuorumQueue) {
        self.paused_until.take_if(|until| *until <= cx.now);
        let end = group.stream_log().map_or(0, StreamLog::next_offset);
        while self.paused_until.is_none()
            // Oldest first, so that readers that are far behind cannot starve the others.
            && let Some((&(offset, requester), &expires_at)) =
                self.waiting.range(..(end, NodeId(0))).min_by_key(|(_, expires_at)| **expires_at)
        {
            let (queue, inbox) = (group.proxy().spec.id, Arc::clone(&cx.inbox));
            let on_read = move |read| {
                let response = to_response(offset, end, read);
                let completed = ReadCompleted { requester, offset, expires_at, response };
                let event = QuorumEvent::Stream(StreamEvent::ReadCompleted(completed));
                inbox.post(Batch::single(Command::internal(queue, event)));
            };
            if expires_at > cx.now && !group.read_stream(cx, offset, on_read) {
                return;
            }
            self.waiting.remove(&(offset, requester));
        }
    }

    /// Returns the response to send and its recipient, unless the read must be repeated.
    pub(crate) fn on_completed(
        &mut self,
        now: Timestamp,
        spec: &QueueSpec,
        ReadCompleted { requester, offset, expires_at, response }: ReadCompleted,
    ) -> Option<(NodeId, ReadMessage)> {
        match response {
            None => {
                self.waiting.entry((offset, requester)).or_insert(expires_at);
                self.paused_until = Some(now + SYNC_DELAY);
            }
            Some(ReadMessage::Unreadable { .. }) if self.next_log_at <= now => {
                self.next_log_at = now + LOG_INTERVAL;
                tracing::error!(
                    queue = %spec.name, vhost = %spec.vhost, offset,
                    "failed to read stored stream messages; consumers read them from other members \
                     (check this node's disk)"
                );
            }
            Some(_) => {}
        }
        Some((requester, response?))
    }
}

/// Responds with the leading messages that were read, or else describes the leading failure. `end`
/// was the stream's next offset when the read started.
fn to_response(offset: u64, end: u64, read: StreamRead) -> Option<ReadMessage> {
    match read.first() {
        Some((_, Err(ReadFailure::NotDurable))) => None,
        Some((_, Err(ReadFailure::Transient))) => Some(ReadMessage::Unavailable { offset }),
        Some((_, Err(ReadFailure::Damaged))) => {
            let damaged =
                read.iter().take_while(|(_, body)| matches!(body, Err(ReadFailure::Damaged)));
            damaged.last().map(|(last, _)| ReadMessage::Unreadable { offset, next: last + 1 })
        }
        Some((_, Ok(_))) | None => {
            let prepare = |(offset, body): (u64, Result<_, _>)| {
                Some((offset, to_delivery(offset, body.ok()?)))
            };
            let messages: Vec<(u64, Message)> = read.into_iter().map_while(prepare).collect();
            let next = messages.last().map_or(end, |(last, _)| last + 1);
            Some(ReadMessage::Chunk(Chunk { offset, next, end, messages }))
        }
    }
}

/// The message as consumers see it. It is a copy, which does not keep the record in memory.
fn to_delivery(offset: u64, message: Message) -> Message {
    let offset = AMQPValue::LongLongInt(offset.cast_signed());
    dead_letter::with_header(&cc_bcc::strip_bcc(message), options::OFFSET, offset)
}
