//! Eviction of applied log entries from memory.

use std::sync::Arc;

use openraft::type_config::TypeConfigExt;
use tokio::sync::oneshot;

use crate::cache_budget::GROUP_ALLOWANCE_BYTES;
use crate::group_log::GroupLog;
use crate::types::Types;
use crate::watermark::Durability;

impl GroupLog {
    /// Drops the payloads of durable entries up to `index` while the cache exceeds its allowance.
    pub(super) fn evict(self: &Arc<Self>, index: u64) {
        let durable = self.storage.watermark.durable();
        let allowance = self.storage.budget.group_allowance();
        let mut state = self.state.lock();
        while state.cached_from <= index && state.cached_bytes > allowance {
            let Some(offset) = state.cached_from.checked_sub(state.first_index) else { return };
            let offset = usize::try_from(offset).expect("the slot offset fits in usize");
            if state.slots.get(offset).is_none_or(|slot| slot.lsn > durable) {
                break;
            }
            state.evict_payload(offset, &self.storage.budget);
            state.cached_from += 1;
        }
        // An entry can be applied before it is locally durable. An idle group would never evict
        // that entry, so retry after the sync.
        let lsn = state.slot(index).map(|slot| slot.lsn);
        let Some(lsn) =
            lsn.filter(|lsn| *lsn > durable && state.cached_bytes > 2 * GROUP_ALLOWANCE_BYTES)
        else {
            return;
        };
        drop(state);
        let (log, (sender, synced)) = (Arc::downgrade(self), oneshot::channel());
        self.storage
            .watermark
            .on_reached(Durability::All, lsn, move |result| drop(sender.send(result)));
        drop(Types::spawn(async move {
            if let (Ok(Ok(())), Some(log)) = (synced.await, log.upgrade()) {
                log.evict(index);
            }
        }));
    }
}
