//! The `timestamp` property of a classic queue's oldest message.
//!
//! If that message is only on disk, the management request reads it, not the shard, and the result
//! is cached until another message is the oldest.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use message::properties::MessageExt as _;
use model::id::{KeyspaceId, Seq};
use model::message::Message;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use crate::rpc::command::messages_at;
use crate::storage::ShardStorage;

/// Allows one read at a time, so that monitoring holds at most one body in memory.
static READ_PERMIT: Semaphore = Semaphore::const_new(1);

/// The result of a queue's last read.
pub type Cache = Arc<Mutex<Option<(Seq, Option<u64>)>>>;

/// The property, or where to read it.
#[derive(Debug, Clone)]
pub enum HeadTimestamp {
    /// `None` if the queue is empty or the message has no timestamp.
    Known(Option<u64>),
    OnDisk {
        seq: Seq,
        record: BodyRecord,
        journal: Weak<dyn ShardStorage>,
        cache: Cache,
    },
}

/// The journal record that has a message.
#[derive(Debug, Clone, Copy)]
pub struct BodyRecord {
    pub keyspace: KeyspaceId,
    pub position: Seq,
    /// The index among the publishes of a log entry; `None` if the record is the message.
    pub ordinal: Option<u32>,
}

impl BodyRecord {
    fn decode(self, payload: Bytes) -> Option<Message> {
        match self.ordinal {
            Some(ordinal) => messages_at(payload, &[ordinal]).ok()?.pop(),
            None => Message::decode(payload).ok(),
        }
    }
}

impl Default for HeadTimestamp {
    fn default() -> Self {
        Self::Known(None)
    }
}

impl HeadTimestamp {
    pub fn from_message(message: &Message) -> Self {
        Self::Known(timestamp_property(message))
    }

    pub fn on_disk(
        seq: Seq,
        record: BodyRecord,
        journal: &Arc<dyn ShardStorage>,
        cache: &Cache,
    ) -> Self {
        match *cache.lock() {
            Some((cached, timestamp)) if cached == seq => Self::Known(timestamp),
            _ => Self::OnDisk {
                seq,
                record,
                journal: Arc::downgrade(journal),
                cache: Arc::clone(cache),
            },
        }
    }

    /// Seconds since the Unix epoch, as set by the publisher.
    pub fn get(&self) -> Option<u64> {
        match self {
            Self::Known(timestamp) => *timestamp,
            Self::OnDisk { .. } => None,
        }
    }

    /// Reads the message if necessary. If this is cancelled, the result still reaches the cache.
    pub async fn load(&mut self) {
        let Self::OnDisk { seq, record, journal, cache } = self.clone() else { return };
        let permit = READ_PERMIT.acquire().await;
        let Some(journal) = journal.upgrade() else { return };
        let (sender, receiver) = oneshot::channel();
        journal.read_in_background(
            record.keyspace,
            vec![record.position],
            Box::new(move |mut records| {
                let message = records.pop().and_then(|payload| record.decode(payload.ok()?));
                if let Some(timestamp) = message.map(|message| timestamp_property(&message)) {
                    *cache.lock() = Some((seq, timestamp));
                    super::command::send_reply(sender, timestamp);
                }
                drop(permit);
            }),
        );
        *self = Self::Known(receiver.await.ok().flatten());
    }
}

fn timestamp_property(message: &Message) -> Option<u64> {
    message.properties().timestamp
}
