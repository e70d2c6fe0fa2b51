//! Recognises the names of temporary queues that have ended.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use metadata::objects::queue::Queue;

const SLOTS: usize = 1 << 14;

/// The hashes of recently deleted temporary queues. A newer one may displace an older one.
#[derive(Debug)]
pub struct DepartedQueues(Box<[AtomicU64]>);

impl Default for DepartedQueues {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl DepartedQueues {
    pub fn on_deleted(&self, queue: &Queue) {
        let (slot, hash) = self.find(&queue.vhost, &queue.name);
        if !queue.durable || queue.auto_delete {
            slot.store(hash, Relaxed);
        } else if slot.load(Relaxed) == hash {
            slot.store(0, Relaxed);
        }
    }

    /// Whether the last queue called `name` was temporary, as far as this node knows. Its
    /// application then chose to miss the messages that arrive after it.
    pub fn contains(&self, vhost: &str, name: &str) -> bool {
        let (slot, hash) = self.find(vhost, name);
        name.starts_with("amq.gen-") || slot.load(Relaxed) == hash
    }

    fn find(&self, vhost: &str, name: &str) -> (&AtomicU64, u64) {
        let mut hasher = DefaultHasher::new();
        (vhost, name).hash(&mut hasher);
        let hash = hasher.finish();
        (&self.0[usize::try_from(hash % SLOTS as u64).unwrap_or_default()], hash)
    }
}
