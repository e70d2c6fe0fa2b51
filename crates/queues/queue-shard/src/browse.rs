//! The part of [`QueueOp::Browse`](crate::command::QueueOp::Browse) that all queue types share.
//!
//! A queue selects a batch and reads the uncached bodies in the background. The bodies go straight
//! to the caller, which accounts for their memory, so browsing does not disturb the body cache.

use std::collections::BTreeMap;

use model::cursor::Cursor;
use model::id::Seq;
use model::message::Message;
use model::mqtt::TopicCursor;
use model::time::Timestamp;
use queue_core::meta::MessageMeta;
use queue_core::queue::Queue;
use queue_core::queue::browse::Stage;
use tokio::sync::oneshot;

use crate::body_cache::BodyCache;
use crate::command::send_reply;

/// Bounds the time for which one request occupies the shard.
const MAX_BATCH_MESSAGES: usize = 512;

/// A request for the first messages at a cursor.
#[derive(Debug)]
pub struct BrowseRequest {
    pub cursor: Cursor,
    /// Replaces `cursor` in a store of retained messages. The last entry may be one that does not
    /// match, and only tells where to continue.
    pub topics: Option<TopicSearch>,
    pub max_messages: usize,
    /// The last message may exceed this limit.
    pub max_bytes: u64,
    pub reply_tx: oneshot::Sender<BrowseBatch>,
}

/// A search in a store of retained messages.
#[derive(Debug)]
pub struct TopicSearch {
    pub cursor: TopicCursor,
    /// A message with a larger body ends the batch before it or, if it is the first, is listed alone
    /// and without being read.
    pub max_body_bytes: u64,
}

/// The reply to a [`BrowseRequest`].
#[derive(Debug)]
pub struct BrowseBatch {
    /// In the order of the cursor. Empty only if the cursor selects no message.
    pub entries: Vec<BrowseEntry>,
    /// No message in the queue has a higher sequence number.
    pub last_seq: Seq,
    /// The queue's clock, to which expiry times refer.
    pub now: Timestamp,
}

impl BrowseBatch {
    /// Adds bodies to their entries.
    pub fn fill(&mut self, bodies: impl IntoIterator<Item = (Seq, Option<Message>)>) {
        let mut bodies: BTreeMap<Seq, Option<Message>> = bodies.into_iter().collect();
        for entry in &mut self.entries {
            if let Some(message) = bodies.remove(&entry.seq) {
                entry.message = message;
            }
        }
    }
}

/// One message of a [`BrowseBatch`].
#[derive(Debug)]
pub struct BrowseEntry {
    pub seq: Seq,
    pub meta: MessageMeta,
    pub stage: Stage,
    /// Whether it survives a restart. A forwarded message can, whatever its delivery mode.
    pub is_durable: bool,
    /// On the queue's clock; see [`Queue::arrived_at`] for its precision.
    pub arrived_at: Option<Timestamp>,
    /// See [`Queue::last_error`].
    pub error: Option<String>,
    /// `None` if the record is damaged, or was released or relocated before it was read.
    pub message: Option<Message>,
}

/// The messages at a cursor, in its order.
pub type Messages<'a> = Box<dyn Iterator<Item = (Seq, MessageMeta, Stage)> + 'a>;

/// Lists the messages of a classic or quorum queue at `cursor`.
pub fn queue_messages(queue: &Queue, cursor: Cursor) -> Messages<'_> {
    match cursor {
        Cursor::Position(position) => {
            Box::new(queue.peek(position).into_iter().map(|(seq, meta)| (seq, meta, Stage::Ready)))
        }
        Cursor::Range(range) => Box::new(
            queue.browse(Seq(range.first)).take_while(move |(seq, ..)| seq.0 <= range.last),
        ),
        Cursor::Due(_) | Cursor::Since(_) => Box::new(std::iter::empty()),
    }
}

impl BrowseRequest {
    /// Takes as many `messages` as the request allows, and fills in the cached bodies.
    pub fn select(
        &self,
        messages: Messages<'_>,
        last_seq: Seq,
        bodies: &BodyCache,
        now: Timestamp,
    ) -> BrowseBatch {
        let to_entry = |(seq, meta, stage)| {
            let message = bodies.get(seq).map(|body| body.message.clone());
            BrowseEntry {
                seq,
                meta,
                stage,
                is_durable: true,
                arrived_at: None,
                error: None,
                message,
            }
        };
        let mut bytes = 0;
        let fits = |(_, meta, _): &(Seq, MessageMeta, Stage)| {
            let fits = bytes <= self.max_bytes;
            bytes += meta.size();
            fits
        };
        let count = self.max_messages.clamp(1, MAX_BATCH_MESSAGES);
        let entries = messages.take_while(fits).take(count).map(to_entry).collect();
        BrowseBatch { entries, last_seq, now }
    }

    /// Adds the bodies read from the journal to `batch`, and sends it.
    pub fn reply(
        self,
        mut batch: BrowseBatch,
        bodies: impl IntoIterator<Item = (Seq, Option<Message>)>,
    ) {
        batch.fill(bodies);
        send_reply(self.reply_tx, batch);
    }
}
