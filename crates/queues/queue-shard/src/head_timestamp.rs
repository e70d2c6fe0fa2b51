//! The `timestamp` property of a classic queue's oldest message.
//!
//! If that message is only on disk, the management request reads it, not the shard, and the result
//! is cached until another message is the oldest.

use std::sync::{Arc, Weak};

use message::properties::MessageExt as _;
use model::id::{QueueId, Seq};
use model::message::Message;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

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
        journal: Weak<dyn ShardStorage>,
        cache: Cache,
    },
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

    pub fn on_disk(seq: Seq, journal: &Arc<dyn ShardStorage>, cache: &Cache) -> Self {
        match *cache.lock() {
            Some((cached, timestamp)) if cached == seq => Self::Known(timestamp),
            _ => Self::OnDisk { seq, journal: Arc::downgrade(journal), cache: Arc::clone(cache) },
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
    pub async fn load(&mut self, queue: QueueId) {
        let Self::OnDisk { seq, journal, cache } = self.clone() else { return };
        let permit = READ_PERMIT.acquire().await;
        let Some(journal) = journal.upgrade() else { return };
        let (sender, receiver) = oneshot::channel();
        journal.read_in_background(
            queue.into(),
            vec![seq],
            Box::new(move |mut records| {
                let message = records.pop().and_then(|record| Message::decode(record.ok()?).ok());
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
