//! Finds the peers of an empty node in DNS, and decides whether it may bootstrap
//! (`docs/design/cluster.md`).
//!
//! The node repeats a *round*: it resolves `cluster.discovery.addresses`, links to each node that
//! answers there, and fetches the status of its peers. If it finds a cluster, it joins. If a round
//! finds only empty nodes, it becomes a *candidate*, and bootstraps alone after several such rounds.
//!
//! A candidate says so in its status before its last round begins, and does not bootstrap while it
//! sees another. Of two candidates, the later one therefore sees the earlier one or its cluster.
//!
//! A node with neither addresses nor peers goes through the same rounds as if DNS listed only
//! itself, because it may have founded a cluster whose members are still dialling it.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use model::address::Address;
use peer::identity::Identity;
use peer::links::Links;

use crate::Cluster;
use crate::controller::NO_LEADER;
use crate::formation::PeerStatus;

const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Gives the members of a cluster that DNS omits time to dial this node.
const ROUNDS_BEFORE_BOOTSTRAP: u8 = 10;

/// The name of the node at each resolved address, or why it is unknown.
type ListedNodes = Vec<Result<String, String>>;

/// The `cluster.discovery.*` settings, and this node's candidacy.
#[derive(Debug)]
pub struct DnsDiscovery {
    addresses: Vec<Address>,
    size: usize,
    /// Consecutive rounds that found only empty nodes. Only the controller changes it.
    rounds: AtomicU8,
}

impl DnsDiscovery {
    /// A new cluster needs at least `size` nodes.
    pub fn new(addresses: Vec<Address>, size: usize) -> Self {
        Self { addresses, size, rounds: AtomicU8::new(0) }
    }

    pub(crate) fn has_addresses(&self) -> bool {
        !self.addresses.is_empty()
    }

    /// Returns whether the last round found only empty nodes.
    pub fn is_candidate(&self) -> bool {
        self.rounds.load(Ordering::SeqCst) > 0
    }

    /// Records a round of the node `name`, and returns whether it must bootstrap now. `known` names
    /// every peer that it has met since it started. An error says what the node is waiting for.
    pub(crate) fn on_round(
        &self,
        name: &str,
        listed: ListedNodes,
        known: &[String],
        peers: &[PeerStatus],
    ) -> Result<bool, String> {
        let has_rival = self.check_round(name, listed, known, peers);
        let rounds = match has_rival {
            Ok(false) => self.rounds.load(Ordering::SeqCst).saturating_add(1),
            Ok(true) => 1,
            Err(_) => 0,
        };
        self.rounds.store(rounds, Ordering::SeqCst);
        has_rival.map(|_| rounds >= ROUNDS_BEFORE_BOOTSTRAP)
    }

    /// Fails unless this node may be a candidate. Returns whether another has yet to withdraw.
    fn check_round(
        &self,
        name: &str,
        listed: ListedNodes,
        known: &[String],
        peers: &[PeerStatus],
    ) -> Result<bool, String> {
        let statuses = || peers.iter().filter_map(|it| Some((&it.name, it.status.as_ref()?)));
        if statuses().any(|(_, status)| status.cluster_id.is_some()) {
            return Err(NO_LEADER.into());
        }
        let undecided = |cause: &str| {
            format!(
                "cannot rule out that a cluster exists: {cause}; see 'Discover peers' in the manual"
            )
        };
        let listed: Result<Vec<String>, String> = listed.into_iter().collect();
        let listed = listed.map_err(|error| undecided(&error))?;
        // A record that omits this node, which is not ready, may omit others for the same reason.
        if !listed.iter().any(|other| other == name) {
            return Err(undecided("cluster.discovery.addresses does not lead to this node"));
        }
        let is_silent = |other: &&String| *other != name && !statuses().any(|(it, _)| it == *other);
        if let Some(other) = listed.iter().chain(known).find(is_silent) {
            return Err(undecided(&format!(
                "node {other} does not respond (start it, or restart this node if it is gone)"
            )));
        }
        let found = statuses().count() + 1;
        if found < self.size {
            return Err(undecided(&format!(
                "found {found} of the {} nodes in cluster.discovery.size (start the others; on \
                 Kubernetes, set podManagementPolicy to Parallel)",
                self.size
            )));
        }
        match statuses().filter(|(_, status)| status.is_candidate).map(|(other, _)| other).min() {
            Some(other) if other.as_str() < name => {
                Err(format!("node {other} is forming the cluster"))
            }
            rival => Ok(rival.is_some()),
        }
    }
}

impl Cluster {
    /// Begins a round by linking to the nodes that DNS lists. Returns `None` if the node has only a
    /// peer list.
    pub(crate) async fn discover_nodes(&self) -> Option<ListedNodes> {
        let group = &self.metadata_group;
        let has_rounds = group.discovery.has_addresses() || group.configured_peers.is_empty();
        let links = self.transport.links().filter(|_| has_rounds)?;
        tokio::time::sleep(ROUND_INTERVAL).await;
        if !group.discovery.has_addresses() {
            return Some(vec![Ok(self.name.clone())]);
        }
        let listed = self.identify_listed_nodes().await;
        for node in listed.iter().flatten() {
            let found = [(node.name.clone(), node.address.clone())].into();
            self.discovered_peers.lock().add(links, &group.configured_peers, found);
        }
        Some(listed.into_iter().map(|answer| answer.map(|node| node.name.to_string())).collect())
    }

    /// Returns the node at each address that DNS lists, or why it is unknown.
    pub(crate) async fn identify_listed_nodes(&self) -> Vec<Result<Identity, String>> {
        let (mut listed, mut sockets) = (Vec::new(), Vec::<SocketAddr>::new());
        let Some(links) = self.transport.links() else { return listed };
        for address in &self.metadata_group.discovery.addresses {
            match tokio::net::lookup_host(address.to_string()).await {
                Ok(resolved) => sockets.extend(resolved.filter(|it| is_served(links, it))),
                Err(error) if is_unknown_name(&error) => {}
                Err(error) => {
                    listed.push(Err(format!("failed to resolve {}: {error}", address.host)));
                }
            }
        }
        // DNS servers shuffle their answers, which would change the logged reason in every round.
        sockets.sort_unstable();
        listed.extend(join_all(sockets.into_iter().map(|socket| links.identify(socket))).await);
        listed
    }

    /// Returns the names of all peers that this node has dialled or admitted.
    pub(crate) fn known_peers(&self) -> Vec<String> {
        let peers = self.transport.links().into_iter().flat_map(|links| links.peers());
        peers.map(|peer| peer.name.to_string()).collect()
    }
}

/// Whether DNS has answered that a name has no address. The standard library reports the result of
/// `getaddrinfo` only as text, and any other text counts as a failed lookup.
fn is_unknown_name(error: &std::io::Error) -> bool {
    let text = error.to_string();
    text.ends_with("Name or service not known") || text.ends_with("associated with hostname")
}

/// A dual-stack host also has IPv6 addresses, at which an IPv4 listener never answers.
fn is_served(links: &Links, address: &SocketAddr) -> bool {
    address.is_ipv4() || links.local_addr().is_ipv6()
}

#[cfg(test)]
mod tests {
    use model::id::NodeId;
    use proptest::prelude::*;

    use super::*;
    use crate::formation::FormationStatus;

    fn listed(names: &[&str]) -> ListedNodes {
        names.iter().map(|name| Ok((*name).to_owned())).collect()
    }

    fn peer(name: &str, cluster_id: Option<u64>, is_candidate: bool) -> PeerStatus {
        let status = FormationStatus { cluster_id, is_candidate, ..FormationStatus::default() };
        PeerStatus { name: name.to_owned(), id: NodeId(1), status: Some(status) }
    }

    /// Returns the outcome of the round in which node `b` could first bootstrap.
    fn settle(
        size: usize,
        listed: &ListedNodes,
        known: &[String],
        peers: &[PeerStatus],
    ) -> Result<bool, String> {
        let discovery = DnsDiscovery::new(Vec::new(), size);
        for _ in 1..ROUNDS_BEFORE_BOOTSTRAP {
            assert_ne!(discovery.on_round("b", listed.clone(), known, peers), Ok(true));
        }
        let outcome = discovery.on_round("b", listed.clone(), known, peers);
        assert_eq!(discovery.is_candidate(), outcome.is_ok());
        outcome
    }

    #[test]
    fn node_bootstraps_if_it_is_listed_and_all_others_are_empty() {
        assert_eq!(settle(0, &listed(&["b"]), &[], &[]), Ok(true));
        let peers = [peer("a", None, false), peer("c", None, false)];
        assert_eq!(settle(3, &listed(&["a", "b", "c"]), &[], &peers), Ok(true));
    }

    #[test]
    fn node_waits_while_a_cluster_may_exist() {
        let waits = |outcome: Result<bool, String>, expected: &str| {
            let reason = outcome.unwrap_err();
            assert!(reason.contains(expected), "{reason}");
        };
        let (alone, empty) = (listed(&["b"]), [peer("c", None, false)]);
        waits(settle(0, &vec![Ok("b".into()), Err("refused".into())], &[], &[]), "refused");
        waits(settle(0, &listed(&[]), &[], &[]), "does not lead to this node");
        waits(settle(0, &listed(&["c"]), &[], &empty), "does not lead to this node");
        waits(settle(0, &listed(&["b", "c"]), &[], &[]), "node c does not respond");
        let slow = [PeerStatus { status: None, ..peer("c", None, false) }];
        waits(settle(0, &alone, &["c".into()], &slow), "node c does not respond");
        waits(settle(0, &alone, &[], &[peer("c", Some(7), false)]), NO_LEADER);
        waits(settle(3, &listed(&["b", "c"]), &[], &empty), "found 2 of the 3 nodes");
    }

    #[test]
    fn candidate_with_the_higher_name_withdraws() {
        assert!(settle(0, &listed(&["a", "b"]), &[], &[peer("a", None, true)]).is_err());
        assert_eq!(settle(0, &listed(&["b", "c"]), &[], &[peer("c", None, true)]), Ok(false));
    }

    proptest! {
        /// A turn starts a node, or takes one step of its round: the lookup, the status of one peer,
        /// or the decision. A node that has decided to bootstrap stalls before it has a cluster.
        #[test]
        fn at_most_one_node_bootstraps(turns in prop::collection::vec((0..3_usize, 1..40), 0..60)) {
            let names = ["a", "b", "c"];
            let nodes = names.map(|_| DnsDiscovery::new(Vec::new(), 0));
            let mut rounds: [Option<(Vec<usize>, Vec<PeerStatus>)>; 3] = [None, None, None];
            let (mut started, mut decided) = (Vec::new(), Vec::new());
            for node in turns.into_iter().flat_map(|(node, steps)| (0..steps).map(move |_| node)) {
                if !started.contains(&node) {
                    started.push(node);
                } else if !decided.contains(&node) {
                    rounds[node] = match rounds[node].take() {
                        None => Some((started.iter().copied().filter(|it| *it != node).collect(), Vec::new())),
                        Some((others, mut peers)) if peers.len() < others.len() => {
                            let other = others[peers.len()];
                            peers.push(peer(names[other], None, nodes[other].is_candidate()));
                            Some((others, peers))
                        }
                        Some((others, peers)) => {
                            let all: Vec<&str> = others.iter().chain([&node]).map(|it| names[*it]).collect();
                            if nodes[node].on_round(names[node], listed(&all), &[], &peers) == Ok(true) {
                                decided.push(node);
                            }
                            None
                        }
                    };
                }
            }
            prop_assert!(decided.len() <= 1, "{decided:?}");
        }
    }
}
