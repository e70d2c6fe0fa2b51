//! Tracks the *wanted* groups: those whose leader a client is waiting for, on any node.
//!
//! The client's node need not be the candidate, or even a member, so it notifies all its peers. A
//! lost notification only delays an election.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use model::id::NodeId;
use openraft::Instant;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::InstantOf;

use super::{MAX_PROBE_GROUPS, PROBE_TIMEOUT};
use crate::group::GroupId;
use crate::host::HostShared;
use crate::rpc::Request;
use crate::types::Types;

/// Batches notifications, and avoids them for a new group, whose leader is known a moment later.
const NOTIFY_DELAY: Duration = Duration::from_millis(20);
/// How long a group stays wanted. Having a leader does not end this, because a node may be notified
/// before it detects the leader's failure.
const WANTED_FOR: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct WantedGroups {
    /// Groups that local clients have asked for within the last [`NOTIFY_DELAY`].
    requested: BTreeSet<GroupId>,
    /// When each group became wanted. The group may not be started on this node.
    since: BTreeMap<GroupId, InstantOf<Types>>,
}

impl WantedGroups {
    pub(crate) fn ids(&self) -> Vec<GroupId> {
        self.since.keys().copied().collect()
    }

    pub(super) fn expire(&mut self) {
        self.since.retain(|_, since| since.elapsed() < WANTED_FOR);
    }
}

impl HostShared {
    /// Makes a group wanted on all nodes, unless it has a leader after [`NOTIFY_DELAY`].
    pub(crate) fn request_leader(self: &Arc<Self>, id: GroupId) {
        let mut wanted = self.wanted.lock();
        if !wanted.requested.insert(id) || wanted.requested.len() > 1 {
            return;
        }
        drop(wanted);
        let shared = Arc::downgrade(self);
        drop(Types::spawn(async move {
            Types::sleep(NOTIFY_DELAY).await;
            let Some(shared) = shared.upgrade() else { return };
            let requested = std::mem::take(&mut shared.wanted.lock().requested);
            let mut ids: Vec<GroupId> = requested.into_iter().collect();
            ids.retain(|id| {
                let group = shared.group(*id);
                group.is_none_or(|it| !shared.is_leader(&it) && shared.live_leader(&it).is_none())
            });
            let added = shared.add_wanted(ids);
            for node in shared.links.connected_nodes() {
                shared.notify_wanted(node, &added);
            }
        }));
    }

    /// Makes groups wanted on this node, and returns those that were not wanted before.
    pub(crate) fn add_wanted(&self, mut ids: Vec<GroupId>) -> Vec<GroupId> {
        let mut wanted = self.wanted.lock();
        // An entry is not extended: it must expire here too for the peers to be notified again.
        ids.retain(|id| !wanted.since.contains_key(id));
        wanted.since.extend(ids.iter().map(|id| (*id, Types::now())));
        drop(wanted);
        for group in ids.iter().filter_map(|id| self.group(*id)) {
            // A better candidate that was busy with other groups campaigns now. Do not split the vote.
            group.election.lock().deferred_since = None;
            group.state_machine.mark_used();
            self.wakeup.check_group(group.id);
        }
        ids
    }

    pub(crate) fn notify_wanted(&self, node: NodeId, ids: &[GroupId]) {
        for chunk in ids.chunks(MAX_PROBE_GROUPS) {
            let request = Request::LeadersWanted { groups: chunk.to_vec() }.encode();
            drop(Types::spawn(self.transport.request(node, request, PROBE_TIMEOUT)));
        }
    }
}
