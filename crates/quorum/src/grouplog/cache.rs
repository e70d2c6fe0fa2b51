//! Eviction of applied log entries from memory.

use crate::grouplog::GroupLog;
use crate::tail::GROUP_SLACK;
use crate::types::Types;
use crate::watermark::Until;
use openraft::type_config::TypeConfigExt;
use std::sync::Arc;
use tokio::sync::oneshot;

impl GroupLog {
    /// Drops the payloads of durable entries up to `index`, beyond what the group may keep.
    pub(super) fn evict(self: &Arc<Self>, index: u64) {
        let durable = self.disk.watermark.durable();
        let slack = self.disk.tail.slack();
        let mut state = self.state.lock();
        while state.held_from <= index && state.held_bytes > slack {
            let Some(at) = state.held_from.checked_sub(state.first) else { return };
            let at = usize::try_from(at).expect("slots are in memory");
            if state.slots.get(at).is_none_or(|slot| slot.lsn > durable) {
                break;
            }
            state.let_go(at, &self.disk.tail);
            state.held_from += 1;
        }
        // An entry can be applied before it is durable here, and an idle group applies no other.
        let lsn = state.slot(index).map(|slot| slot.lsn);
        let Some(lsn) = lsn.filter(|lsn| *lsn > durable && state.held_bytes > 2 * GROUP_SLACK)
        else {
            return;
        };
        drop(state);
        let (log, (sender, synced)) = (Arc::downgrade(self), oneshot::channel());
        self.disk.watermark.when(Until::Durable, lsn, move |result| drop(sender.send(result)));
        drop(Types::spawn(async move {
            if let (Ok(Ok(())), Some(log)) = (synced.await, log.upgrade()) {
                log.evict(index);
            }
        }));
    }
}
