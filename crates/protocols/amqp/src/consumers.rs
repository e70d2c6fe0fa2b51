//! The consumers of one channel.

use model::id::{ConsumerId, QueueId};
use model::time::Millis;

/// A subscription of a channel.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent method flags and states")]
pub(crate) struct Consumer {
    pub(crate) id: ConsumerId,
    pub(crate) queue: QueueId,
    pub(crate) queue_name: String,
    pub(crate) tag: String,
    pub(crate) no_ack: bool,
    pub(crate) exclusive: bool,
    pub(crate) ack_timeout: Option<Millis>,
    /// Per-consumer prefetch count; 0 means unlimited. Enforced by the queue, or by the session if
    /// `limited`.
    pub(crate) prefetch: u16,
    /// Whether deliveries need a grant from the channel's limiter.
    pub(crate) limited: bool,
    /// Granted slots that are neither used nor returned yet.
    pub(crate) granted: u32,
    /// Unsettled deliveries; counted only if `limited`.
    pub(crate) unsettled: u32,
    /// Whether the queue has messages for this consumer but no grant left.
    pub(crate) has_demand: bool,
    /// The user has lost read access, and the queue has not confirmed the cancellation yet.
    pub(crate) is_revoked: bool,
}

impl Consumer {
    /// The number of further slots that the per-consumer prefetch count allows.
    pub(crate) fn available_prefetch(&self) -> u32 {
        match self.prefetch {
            0 => u32::MAX,
            limit => u32::from(limit).saturating_sub(self.granted.saturating_add(self.unsettled)),
        }
    }
}

/// Consumers sorted by ID. IDs increase, so insertion appends. Lookups try the last match first.
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    list: Vec<Consumer>,
    last_index: usize,
}

impl Consumers {
    pub(crate) fn len(&self) -> usize {
        self.list.len()
    }

    pub(crate) fn iter(&self) -> std::slice::Iter<'_, Consumer> {
        self.list.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> std::slice::IterMut<'_, Consumer> {
        self.list.iter_mut()
    }

    pub(crate) fn get_index_mut(&mut self, index: usize) -> &mut Consumer {
        &mut self.list[index]
    }

    /// The number of consumers waiting for a grant.
    pub(crate) fn demand_count(&self) -> u32 {
        u32::try_from(self.list.iter().filter(|consumer| consumer.has_demand).count())
            .unwrap_or(u32::MAX)
    }

    pub(crate) fn insert(&mut self, consumer: Consumer) {
        let index = self.list.partition_point(|other| other.id < consumer.id);
        self.list.insert(index, consumer);
    }

    pub(crate) fn get_mut(&mut self, id: ConsumerId) -> Option<&mut Consumer> {
        let index = match self.list.get(self.last_index) {
            Some(consumer) if consumer.id == id => self.last_index,
            _ => self.list.binary_search_by_key(&id, |consumer| consumer.id).ok()?,
        };
        self.last_index = index;
        Some(&mut self.list[index])
    }

    pub(crate) fn by_tag(&self, tag: &str) -> Option<&Consumer> {
        self.list.iter().find(|consumer| consumer.tag == tag)
    }

    pub(crate) fn remove(&mut self, id: ConsumerId) -> Option<Consumer> {
        let index = self.list.binary_search_by_key(&id, |consumer| consumer.id).ok()?;
        Some(self.list.remove(index))
    }
}
