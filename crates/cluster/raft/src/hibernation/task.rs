//! The per-host task that hibernates idle groups and writes the initial vote and membership of
//! bootstrapped groups to the journal.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use openraft::type_config::TypeConfigExt;

use crate::group::Group;
use crate::hibernation::policy;
use crate::host::HostShared;
use crate::types::Types;

const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CONCURRENT_SUSPENDS: usize = 16;

/// Runs until the host is closed or dropped. Returns immediately if hibernation is disabled.
pub(crate) async fn run(shared: Weak<HostShared>) {
    let idle_timeout = shared.upgrade().and_then(|shared| shared.options.hibernation.idle_timeout);
    let Some(idle_timeout) = idle_timeout else { return };
    let interval = (idle_timeout / 4).clamp(MIN_SCAN_INTERVAL, MAX_SCAN_INTERVAL);
    let mut is_near_limit = false;
    loop {
        let longest = if is_near_limit { policy::SHORT_IDLE_TIMEOUT } else { MAX_SCAN_INTERVAL };
        Types::sleep(interval.min(longest)).await;
        let Some(host) = shared.upgrade() else { return };
        if host.is_closed() {
            return;
        }
        host.flush_bootstraps();
        let awake = host.awake_groups.lock().len() as u64;
        is_near_limit =
            awake * policy::instance_bytes(0, 0) > host.options.hibernation.max_bytes / 2;
        hibernate_idle_groups(&host).await;
    }
}

/// Hibernates groups whose idle timeout has expired, least recently used first.
async fn hibernate_idle_groups(shared: &Arc<HostShared>) {
    let ids: Vec<_> = shared.awake_groups.lock().iter().copied().collect();
    let mut groups: Vec<(u64, u64, Arc<Group>)> = Vec::with_capacity(ids.len());
    for id in ids {
        let Some(group) = shared.group(id) else {
            shared.awake_groups.lock().remove(&id);
            continue;
        };
        if let Some(instance) = group.instance() {
            let entries =
                group.log.last().map_or(0, |id| id.index).saturating_sub(instance.first_index);
            let bytes = policy::instance_bytes(entries, group.log.last_entry_bytes());
            groups.push((instance.last_used(), bytes, group));
        }
    }
    groups.sort_by_key(|(last_used, _, group)| (*last_used, group.id));
    let mut awake = groups.len();
    let mut total_bytes = groups.iter().map(|(_, bytes, _)| bytes).sum();
    let mut candidates = Vec::new();
    for (last_used, bytes, group) in groups {
        let idle_timeout =
            policy::effective_idle_timeout(shared.options.hibernation, awake, total_bytes);
        let Some(idle_timeout) = idle_timeout else { return };
        let idle = Duration::from_millis(group.now_millis().saturating_sub(last_used));
        if idle < idle_timeout {
            break;
        }
        (awake, total_bytes) = (awake - 1, total_bytes - bytes);
        candidates.push((group, idle_timeout));
    }
    let hibernate = |(group, idle_timeout): (Arc<Group>, Duration)| async move {
        group.try_hibernate(shared, idle_timeout).await
    };
    let results = stream::iter(candidates).map(hibernate).buffer_unordered(MAX_CONCURRENT_SUSPENDS);
    results.for_each(|_| std::future::ready(())).await;
}
