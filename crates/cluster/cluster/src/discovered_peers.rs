//! Peers that are discovered through the metadata instead of the configuration.
//!
//! A new node therefore only needs to list one existing node, and the configuration of the existing
//! nodes does not have to change.

use std::collections::BTreeMap;
use std::net::IpAddr;

use metadata::objects::Name;
use metadata::state::State;
use model::id::NodeId;
use peer::links::Links;

/// Advertised `host:port` by node name.
pub(crate) type PeerAddresses = BTreeMap<Name, String>;

/// Returns the addresses of all other nodes, skipping previous incarnations and addresses that
/// cannot be dialled.
pub(crate) fn peer_addresses(state: &State, local_id: NodeId) -> PeerAddresses {
    let peers = state.nodes().filter(|node| node.id != local_id && !node.lost);
    let dialable = peers.filter(|node| is_dialable(&node.address));
    dialable.map(|node| (node.name.clone(), node.address.clone())).collect()
}

/// Returns whether `address` is `host:port` with a specific host rather than a wildcard.
pub fn is_dialable(address: &str) -> bool {
    let Some((host, _)) = address.rsplit_once(':') else { return false };
    let ip: Option<IpAddr> = host.trim_start_matches('[').trim_end_matches(']').parse().ok();
    !host.is_empty() && !ip.is_some_and(|ip| ip.is_unspecified())
}

/// Tracks the links that were added through discovery.
#[derive(Debug, Default)]
pub(crate) struct DiscoveredPeers {
    addresses: PeerAddresses,
}

impl DiscoveredPeers {
    /// Dials peers that are new or whose address has changed. Peers in `configured` keep their
    /// configured address.
    pub(crate) fn add(&mut self, links: &Links, configured: &[String], peers: PeerAddresses) {
        for (name, address) in peers {
            let is_configured = configured.iter().any(|configured| **configured == *name);
            if !is_configured && self.addresses.get(&name) != Some(&address) {
                links.add_peer(&name, &address);
                self.addresses.insert(name, address);
            }
        }
    }

    /// Removes the links to discovered peers that are not in `peers`.
    pub(crate) fn retain(&mut self, links: &Links, peers: &PeerAddresses) {
        self.addresses.retain(|name, _| {
            let keep = peers.contains_key(name);
            if !keep {
                links.remove_peer(name);
            }
            keep
        });
    }
}

#[cfg(test)]
mod tests {
    use metadata::command::{Command, PutNode};
    use metadata::objects::node::NodeRole;

    use super::*;

    #[test]
    fn peer_addresses_exclude_local_and_undialable_nodes() {
        let mut state = State::new();
        for (id, address) in [(1, "a:1"), (2, "b:1"), (3, "0.0.0.0:1"), (4, "[::]:1"), (5, "")] {
            let (name, role) = (format!("n{id}").into(), NodeRole::Full);
            let address = address.to_owned();
            let put = PutNode {
                id,
                name,
                address,
                role,
                boot: 1,
                boot_nonces: Vec::new(),
                boot_ends: Vec::new(),
                zone: None,
                max_version: None,
            };
            state.apply(Command::PutNode(put)).unwrap();
        }
        let found = peer_addresses(&state, NodeId(1));
        assert_eq!(found, PeerAddresses::from([("n2".into(), "b:1".to_owned())]));
    }

    #[test]
    fn wildcard_and_incomplete_addresses_are_not_dialable() {
        for address in ["a:1", "127.0.0.1:25672", "[::1]:25672", "a.b.c:1"] {
            assert!(is_dialable(address), "{address}");
        }
        for address in ["", ":1", "a", "0.0.0.0:25672", "[::]:25672"] {
            assert!(!is_dialable(address), "{address}");
        }
    }
}
