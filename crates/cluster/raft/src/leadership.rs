//! Confirms a leadership without a log entry, a sync, or waking any member.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use model::codec;

use crate::group::GroupId;
use crate::host::Host;
use crate::rpc::Request;
use crate::supervisor::plan::is_majority;

const TERM_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the voters that suffice for a majority have to answer before the others are asked.
const HEDGE_DELAY: Duration = Duration::from_millis(2);

impl Host {
    /// Returns whether this node leads `term` and a majority is still in that term. If so, no later
    /// leader had been elected when the call began. `false` proves nothing.
    pub async fn confirm_leadership(&self, id: GroupId, term: u64) -> bool {
        let Some(group) = self.shared.group(id) else { return false };
        let (sets, local) = (group.voter_sets(), self.shared.options.local_id);
        let is_leader = group.state_machine.leader_term() == Some(term) && group.log.term() == term;
        if !is_leader || sets.is_empty() {
            return false;
        }
        let request = &Request::Term { group: group.address.get() }.encode();
        let mut peers: BTreeSet<_> = sets.iter().flatten().copied().collect();
        let needed = peers.len() / 2;
        peers.retain(|node| *node != local && self.shared.is_up(*node));
        let mut replies = FuturesUnordered::new();
        for (rank, node) in peers.into_iter().enumerate() {
            replies.push(async move {
                if rank >= needed {
                    tokio::time::sleep(HEDGE_DELAY).await;
                }
                let reply = self.shared.transport.request(node, request.clone(), TERM_TIMEOUT);
                // A lower term does not count: the replica may have lost its votes with its data.
                (codec::decode::<u64>(&reply.await.ok()?).ok()? == term).then_some(node)
            });
        }
        let mut confirmed = BTreeSet::from([local]);
        while !is_majority(&sets, |node| confirmed.contains(&node)) {
            let Some(reply) = replies.next().await else { return false };
            confirmed.extend(reply);
        }
        true
    }
}
