//! The boots that peers have registered, as listed in their handshakes.
//!
//! A lagging node uses them to refuse a data directory from an earlier boot before it has caught
//! up. They are not stored, because only current metadata can tell whether they still count.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::objects::node::Node;
use model::sequencing::NodeBoot;
use peer::refusal::Reason;

#[derive(Debug, Default)]
pub(crate) struct PeerBoots(BTreeMap<Arc<str>, Entry>);

#[derive(Debug, Default)]
struct Entry {
    boots: Vec<(NodeBoot, u64)>,
    /// A peer with later boots is either ahead or has diverged, and only it can tell which.
    may_have_diverged: bool,
}

impl PeerBoots {
    pub(crate) fn on_handshake(&mut self, peer: &str, boots: Vec<(NodeBoot, u64)>) {
        self.0.entry(peer.into()).or_default().boots = boots;
    }

    pub(crate) fn on_refused(&mut self, peer: &str, reason: Reason) {
        self.0.entry(peer.into()).or_default().may_have_diverged = reason == Reason::NotAdmitted;
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// Returns a peer that has registered a boot after the one in `record` that is missing from
    /// `boot_nonces`, which end at `boot`.
    pub(crate) fn superseded_on(
        &self,
        record: &Node,
        boot: u64,
        boot_nonces: &[u64],
    ) -> Option<&str> {
        // Only the nonces after the first are always of consecutive boots.
        let before_history = (boot + 1).saturating_sub(boot_nonces.len() as u64);
        let is_missing = |(known, nonce): &(NodeBoot, u64)| {
            known.node == record.id
                && known.boot > record.boot.max(before_history)
                && !boot_nonces.contains(nonce)
        };
        let mut peers = self.0.iter().filter(|(_, entry)| !entry.may_have_diverged);
        peers.find(|(_, entry)| entry.boots.iter().any(is_missing)).map(|(name, _)| &**name)
    }
}

#[cfg(test)]
mod tests {
    use model::id::NodeId;

    use super::*;
    use crate::rollback::tests::state_with_boots;

    #[test]
    fn a_later_boot_supersedes_a_directory_that_lacks_it() {
        for (local_boots, listed, nonces, refusal, expected) in [
            (&[1][..], 2, &[1, 2, 3][..], Reason::StaleSession, None),
            (&[1], 2, &[1, 102], Reason::StaleSession, Some("b")),
            (&[1], 9, &[1, 102], Reason::StaleSession, Some("b")),
            // The cluster has continued without the listed boot.
            (&[1, 102], 2, &[1, 102], Reason::StaleSession, None),
            (&[1, 102], 9, &[1, 102], Reason::NotAdmitted, None),
            // The nonce of boot 2 was evicted.
            (&[1], 2, &[1, 3, 4], Reason::StaleSession, None),
            (&[1], 3, &[1, 103, 104], Reason::StaleSession, Some("b")),
        ] {
            let (node, state) = (NodeId(1), state_with_boots(local_boots));
            let mut boots = PeerBoots::default();
            boots.on_refused("b", refusal);
            boots.on_handshake("b", vec![(NodeBoot { node, boot: listed }, listed)]);
            let boot = nonces.last().unwrap() % 100;
            let peer = boots.superseded_on(state.node(node).unwrap(), boot, nonces);
            assert_eq!(peer, expected, "{local_boots:?} {listed} {nonces:?}");
        }
    }
}
