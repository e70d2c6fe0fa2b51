//! Peer admission checks, and handling of refusals received from peers.
//!
//! The *cluster ID* identifies one history of the metadata. The bootstrapping node chooses it at
//! random, so it distinguishes clusters with the same name and secret. Each node persists it before
//! sending its first Raft message. Recovering the metadata from a survivor, after permanent loss of
//! the majority, assigns a new ID. Nodes with the old ID would continue a diverged history, so the
//! two sides refuse each other.
//!
//! A *boot* is identified by a counter and a random *nonce*, both stored in the data directory. A
//! peer is admitted if its directory contains the nonce of its last boot recorded in the local
//! metadata, even if that record is outdated. Otherwise the directory is a copy or a restored
//! backup, and the node could vote twice in a term. The refused node persists the refusal so that a
//! peer with older metadata cannot admit it later.
//!
//! If a majority continues with such a directory, it has *diverged* from the nodes that have seen
//! the original. The two sides refuse each other, and a node stops once the other side is serving.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use metadata::objects::node::Node;
use metadata::state::State;
use model::codec;
use model::sequencing::NodeBoot;
use peer::identity::Identity;
use peer::refusal::{Reason, Refusal};
use raft::recovered::RecoveredLog;
use serde::{Deserialize, Serialize};

use crate::Cluster;
use crate::rollback::SyncReport;

const VERSION: u8 = 6;
/// Keeps the registered boots within the size limit of a handshake.
pub(crate) const MAX_LISTED_NODES: usize = 128;

/// Application data sent with the node's identity in the link handshake.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandshakeInfo {
    /// Nonces of the boots on this data directory; see [`PutNode`](metadata::command::PutNode).
    pub boot_nonces: Vec<u64>,
    /// `None` if the node does not belong to a cluster yet.
    pub cluster_id: Option<u64>,
    /// The newest [cluster version](model::version) that the node supports.
    pub max_version: u8,
    /// The last reports that this node has received; see [`crate::rollback`].
    pub sync_reports: Vec<SyncReport>,
    /// The boot of each member in this node's metadata, with its nonce.
    pub registered_boots: Vec<(NodeBoot, u64)>,
    /// Whether this node holds a read lease, and so belongs to a working majority.
    pub is_current: bool,
}

impl HandshakeInfo {
    pub fn encode(&self) -> Bytes {
        codec::encode(&(VERSION, self))
    }

    /// Returns `None` if `bytes` is malformed or has an unsupported version. Ignores the fields
    /// that a later release appends.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        codec::peek(bytes.strip_prefix(&[VERSION])?).ok()
    }

    /// Returns the reports of the boots that have not been replaced in the sender's metadata.
    fn latest_reports(&self) -> impl Iterator<Item = &SyncReport> {
        self.sync_reports.iter().filter(|SyncReport { source, .. }| {
            let mut boots = self.registered_boots.iter();
            boots.any(|(known, _)| known.node == source.node && known.boot <= source.boot)
        })
    }

    /// Returns a node of which the sender has seen a boot or a write that `state` has left out.
    fn diverged_node<'a>(&self, state: &'a State) -> Option<&'a Node> {
        self.registered_boots.iter().find_map(|&(NodeBoot { node, boot }, nonce)| {
            let record = state.node(node).filter(|_| can_diverge(state))?;
            let lacks_writes = self.latest_reports().any(|report| {
                record.earlier_boots.iter().any(|boot| report.is_beyond(boot.nonce, &boot.ends))
            });
            (lacks_writes || record.has_skipped(boot, nonce)).then_some(&**record)
        })
    }
}

fn members(state: &State) -> impl Iterator<Item = &Arc<Node>> {
    state.nodes().filter(|node| !node.lost).take(MAX_LISTED_NODES)
}

/// With fewer nodes, a majority without a peer is a copy from before the cluster grew.
fn can_diverge(state: &State) -> bool {
    members(state).count() > 2
}

fn registered_boots(state: &State) -> Vec<(NodeBoot, u64)> {
    let nodes = members(state).filter(|_| can_diverge(state));
    nodes.map(|node| (NodeBoot { node: node.id, boot: node.boot }, node.boot_nonce)).collect()
}

/// Checks `peer` against the local cluster ID and metadata.
///
/// # Errors
/// Refuses a peer that has an incompatible version, belongs to another cluster, was forgotten or
/// replaced, may have diverged, or runs on an outdated data directory.
fn admit(peer: &Identity, cluster_id: Option<u64>, state: &State) -> Result<(), Refusal> {
    let Some(info) = HandshakeInfo::decode(&peer.handshake_info) else {
        let detail = "handshake info is malformed or has an unsupported version";
        return Err(Refusal::new(Reason::NotAdmitted, detail));
    };
    if let (Some(local_cluster), Some(peer_cluster)) = (cluster_id, info.cluster_id)
        && local_cluster != peer_cluster
    {
        let detail = format!(
            "node {} belongs to another cluster (cluster ID {peer_cluster:016x}, expected \
             {local_cluster:016x}): the cluster was rebuilt or recovered without one of the \
             two nodes, whose data directory must be emptied before it can join",
            peer.name
        );
        return Err(Refusal::new(Reason::OtherCluster, detail));
    }
    if let Err(refusal) = state.check_version(&peer.name, info.max_version) {
        return Err(Refusal::new(Reason::TooOld, refusal.text));
    }
    if state.was_forgotten(peer.id) {
        let detail = format!("node {} was forgotten", peer.name);
        return Err(Refusal::new(Reason::Removed, detail));
    }
    let record = state.node(peer.id);
    if record.is_some_and(|record| record.lost) {
        let detail = format!("node {} was replaced by a new node with the same name", peer.name);
        return Err(Refusal::new(Reason::Removed, detail));
    }
    if let Some(reverted) = info.diverged_node(state) {
        let detail = format!(
            "node {} was reverted to a snapshot or has lost writes, and only some nodes have \
             continued from there; see 'Reverted nodes' in the manual",
            reverted.name
        );
        return Err(Refusal::new(Reason::Diverged, detail));
    }
    for (NodeBoot { node, boot }, _) in &info.registered_boots {
        if let Some(restarted) = state.node(*node).filter(|record| record.has_evicted(*boot)) {
            let detail = format!(
                "node {} has missed too many restarts of node {} to rule out a divergence; if it \
                 was only offline, reset it, and otherwise see 'Reverted nodes' in the manual",
                peer.name, restarted.name
            );
            return Err(Refusal::new(Reason::NotAdmitted, detail));
        }
    }
    if let Some(record) = record.filter(|record| record.supersedes(peer.boot, &info.boot_nonces)) {
        if !record.is_within_boot_history(peer.boot, &info.boot_nonces) {
            // Either side may be the outdated one, so use a reason that does not stop the peer.
            let detail = format!(
                "recorded boot {} of node {} is older than the boot history in its data \
                 directory; if the refusing node has been offline since then, empty the refusing \
                 node's data directory",
                record.boot, peer.name
            );
            return Err(Refusal::new(Reason::NotAdmitted, detail));
        }
        let detail = format!(
            "node '{}' uses an outdated or copied data directory: its recorded boot {} ran on \
             another directory",
            peer.name, record.boot
        );
        return Err(Refusal::new(Reason::StaleBoot, detail));
    }
    Ok(())
}

/// Returns whether the local node must stop after being refused. If `is_registered`, the metadata
/// records the current boot, so a duplicate identity means that the other process is the copy.
fn is_fatal(reason: Reason, is_registered: bool) -> bool {
    match reason {
        Reason::StaleBoot | Reason::Removed | Reason::Diverged | Reason::TooOld => true,
        Reason::DuplicateIdentity => !is_registered,
        Reason::WrongVersion
        | Reason::OtherCluster
        | Reason::WrongSecret
        | Reason::WrongName
        | Reason::NameTaken
        | Reason::StaleSession
        | Reason::SelfConnection
        | Reason::NotAdmitted
        | Reason::Unknown => false,
    }
}

/// Appends recovery instructions for a copied or restored data directory to `cause`.
fn copied_directory_error(cause: &str) -> String {
    format!(
        "{cause}; this data directory is a copy or a restored backup, and the node has since run \
         elsewhere: stop one of the two instances and run `leveret reincarnate DIRECTORY` on this \
         directory"
    )
}

impl Cluster {
    pub fn handshake_info(&self) -> HandshakeInfo {
        let state = self.metadata_group.replica.metadata.state();
        HandshakeInfo {
            registered_boots: registered_boots(&state),
            is_current: self.read_lease().is_valid(),
            sync_reports: self.rollback.peer_reports(&state),
            boot_nonces: self.boot_nonces.clone(),
            cluster_id: *self.cluster_id.lock(),
            max_version: model::version::LATEST,
        }
    }

    /// Returns the nonce of the current boot.
    pub fn boot_nonce(&self) -> u64 {
        self.boot_nonces.last().copied().unwrap_or_default()
    }

    /// Durably binds this node to a cluster, and starts its member of the metadata group.
    pub(super) async fn enter_cluster(&self, cluster_id: u64) -> Result<(), String> {
        let group = &self.metadata_group;
        if self.transport.links().is_none() {
            return Ok(());
        }
        group
            .identity
            .update(move |identity| identity.cluster_id = cluster_id)
            .await
            .map_err(|error| error.to_string())?;
        *self.cluster_id.lock() = Some(cluster_id);
        self.disconnect_foreign_peers();
        self.start_metadata_group(RecoveredLog::default()).await.map_err(|error| error.to_string())
    }

    /// Disconnects nodes of other clusters that were admitted while this node belonged to none, and
    /// nodes that were forgotten while running.
    pub(super) fn disconnect_foreign_peers(&self) {
        let Some(links) = self.transport.links() else { return };
        for peer in links.peers() {
            if let Some(Err(refusal)) = peer.up.map(|identity| self.admit(&identity))
                && matches!(refusal.reason, Reason::OtherCluster | Reason::Removed)
            {
                tracing::warn!(peer = &*peer.name, %refusal, "disconnecting peer that does not belong to this cluster");
                links.remove_peer(&peer.name);
                if let Some(address) = &peer.address {
                    links.add_peer(&peer.name, address);
                }
            }
        }
    }

    /// Returns whether this node has reached only nodes of another cluster and is not a majority by
    /// itself, or belongs to a [second cluster](crate::second_cluster).
    pub fn is_foreign(&self) -> bool {
        let is_refused = self.refused_as_foreign.load(Ordering::Relaxed)
            && self.peers.lock().is_empty()
            && self.metadata_leader().is_none();
        is_refused || self.check_first_cluster().is_err()
    }

    fn admit(&self, peer: &Identity) -> Result<(), Refusal> {
        let group = &self.metadata_group;
        admit(peer, *self.cluster_id.lock(), &group.replica.metadata.state())
    }

    /// Decides whether to accept a connection with `peer`, and stops this node if the handshake
    /// shows that it must not continue.
    pub(super) fn on_handshake(self: Arc<Self>, peer: &Identity) -> Result<(), Refusal> {
        let info = HandshakeInfo::decode(&peer.handshake_info).unwrap_or_default();
        self.detect_second_cluster(peer);
        match self.admit(peer) {
            Err(refusal) if refusal.reason == Reason::Diverged => {
                return Err(self.on_diverged(peer, &info, refusal));
            }
            admitted => admitted?,
        }
        Arc::clone(&self).stop_if_rolled_back(peer, &info)?;
        let state = self.metadata_group.replica.metadata.state();
        // The peer may be gone again before this node has caught up with it.
        for report in info.latest_reports() {
            self.rollback.on_relayed_report(report, &state);
        }
        if !self.read_lease().is_valid() {
            self.check_peer_boots(peer, &info, &state)?;
        }
        Ok(())
    }

    /// Stops whichever node is outside a working majority, but only if the other is inside one.
    fn on_diverged(
        self: Arc<Self>,
        peer: &Identity,
        info: &HandshakeInfo,
        refusal: Refusal,
    ) -> Refusal {
        match (self.read_lease().is_valid(), info.is_current) {
            (true, false) => return refusal,
            (false, true) => self.on_refused(&peer.name, &refusal),
            _ => {}
        }
        Refusal { reason: Reason::NotAdmitted, ..refusal }
    }

    /// Refuses the link if either end lacks a [boot that a peer has registered](crate::peer_boots).
    fn check_peer_boots(
        &self,
        peer: &Identity,
        info: &HandshakeInfo,
        state: &State,
    ) -> Result<(), Refusal> {
        let mut peer_boots = self.peer_boots.lock();
        peer_boots.on_handshake(&peer.name, info.registered_boots.clone());
        let local = (self.local.node, self.local.boot, &self.boot_nonces);
        for (node, boot, boot_nonces) in [(peer.id, peer.boot, &info.boot_nonces), local] {
            if let Some(record) = state.node(node)
                && let Some(source) = peer_boots.superseded_on(record, boot, boot_nonces)
            {
                let detail = format!(
                    "node {} seems to be reverted or copied, because it lacks a boot that node \
                     {source} has recorded; start {source}, and see 'Reverted nodes' in the manual",
                    record.name
                );
                return Err(Refusal::new(Reason::NotAdmitted, detail));
            }
        }
        Ok(())
    }

    /// Refuses `peer` and stops if the peer has seen data that this node no longer has.
    fn stop_if_rolled_back(
        self: Arc<Self>,
        peer: &Identity,
        info: &HandshakeInfo,
    ) -> Result<(), Refusal> {
        if !self.rollback.detect(peer.id, &info.sync_reports) {
            return Ok(());
        }
        let cause = format!(
            "node {} lacks data that it had synced: it was reverted to a snapshot, or its disk has \
             lost writes",
            self.name
        );
        let refusal = Refusal::new(Reason::NotAdmitted, &cause);
        runtime::task::spawn(async move {
            let identity = &self.metadata_group.identity;
            // A copy from before the cluster was formed would not ask the others for a resync.
            if !identity.is_clustered().await {
                return self.fail_as_superseded(&copied_directory_error(&cause)).await;
            }
            if let Err(error) = identity.update(|identity| identity.rolled_back = true).await {
                tracing::error!(%error, "failed to mark the data directory as rolled back");
            }
            self.fail(&format!("{cause}; start it again to repair it from the other nodes"));
        });
        Err(refusal)
    }

    /// Returns whether the local metadata records the current boot.
    fn is_registered(&self) -> bool {
        let state = self.metadata_group.replica.metadata.state();
        state.node(self.local.node).is_some_and(|record| {
            (record.boot, record.boot_nonce) == (self.local.boot, self.boot_nonce())
        })
    }

    /// Handles a handshake refused by `peer`, stopping the node if the refusal is fatal.
    pub(super) fn on_refused(self: Arc<Self>, peer: &str, refusal: &Refusal) {
        self.peer_boots.lock().on_refused(peer, refusal.reason);
        if refusal.reason == Reason::OtherCluster {
            self.refused_as_foreign.store(true, Ordering::Relaxed);
        }
        if !is_fatal(refusal.reason, self.is_registered()) {
            return;
        }
        let message = format!("refused by node {peer}: {refusal}");
        match refusal.reason {
            Reason::Removed => self.fail(&format!(
                "{message}; this data directory no longer belongs to the cluster: run \
                 `leveretctl reset DIRECTORY` to empty it and join as a new node"
            )),
            Reason::TooOld => self.fail(&message),
            Reason::Diverged => {
                runtime::task::spawn(async move { self.fail_as_superseded(&message).await });
            }
            Reason::StaleBoot => {
                let message = copied_directory_error(&message);
                runtime::task::spawn(async move { self.fail_as_superseded(&message).await });
            }
            _ => self.fail(&copied_directory_error(&message)),
        }
    }

    /// Stops the node if the metadata records a boot that supersedes the current one.
    pub(crate) async fn stop_if_superseded(&self, state: &State) {
        let NodeBoot { node, boot } = self.local;
        if let Some(record) =
            state.node(node).filter(|record| record.supersedes(boot, &self.boot_nonces))
        {
            let cause = format!(
                "the cluster has recorded boot {} of this node, which did not run on this \
                 directory (current boot: {boot})",
                record.boot
            );
            self.fail_as_superseded(&copied_directory_error(&cause)).await;
        }
    }

    /// Persists that the cluster has continued without this data directory, and stops the node.
    async fn fail_as_superseded(&self, reason: &str) {
        let updated = self.metadata_group.identity.update(|identity| identity.superseded = true);
        if let Err(error) = updated.await {
            tracing::error!(%error, "failed to mark the data directory as superseded");
        }
        self.fail(reason);
    }

    fn fail(&self, reason: &str) {
        let group = &self.metadata_group;
        // Keep the first failure reason.
        group.replica.failed.send_if_modified(|failed| {
            let is_first = failed.is_none();
            if is_first {
                // The process may exit as soon as the reason is set.
                tracing::error!(%reason, "cluster admission failed; stopping the node");
                *failed = Some(reason.to_owned());
            }
            is_first
        });
    }
}

#[cfg(test)]
mod tests {
    use metadata::command::{Command, PutNode};
    use metadata::objects::node::NodeRole;
    use model::id::NodeId;

    use super::*;
    use crate::golden;
    use crate::rollback::tests::{position, report, state_with_boots};

    fn peer(boot: u64, boot_nonces: &[u64], cluster_id: Option<u64>) -> Identity {
        Identity {
            name: "c".into(),
            id: NodeId(3),
            boot,
            address: String::new(),
            handshake_info: HandshakeInfo {
                boot_nonces: boot_nonces.to_vec(),
                cluster_id,
                max_version: 1,
                ..HandshakeInfo::default()
            }
            .encode(),
        }
    }

    fn put_node(id: u64, boot: u64, nonce: u64) -> Command {
        let (name, address, role) = ("c".into(), String::new(), NodeRole::Full);
        let boot_nonces = vec![nonce];
        Command::PutNode(PutNode {
            id,
            name,
            address,
            role,
            boot,
            boot_nonces,
            boot_ends: Vec::new(),
            zone: None,
            max_version: None,
        })
    }

    #[test]
    fn node_is_refused_once_the_cluster_version_is_beyond_it() {
        let mut state = State::new();
        state.apply(Command::RaiseVersion(2)).unwrap();
        assert_eq!(refusal_reason(&peer(1, &[], None), None, &state), Some(Reason::TooOld));
    }

    fn refusal_reason(peer: &Identity, cluster_id: Option<u64>, state: &State) -> Option<Reason> {
        admit(peer, cluster_id, state).err().map(|refusal| refusal.reason)
    }

    #[test]
    fn handshake_info_round_trips_and_rejects_invalid_input() {
        for cluster_id in [None, Some(0), Some(u64::MAX)] {
            let info = HandshakeInfo {
                boot_nonces: vec![7, 8],
                cluster_id,
                max_version: 9,
                ..HandshakeInfo::default()
            };
            let bytes = info.encode();
            assert_eq!(HandshakeInfo::decode(&bytes), Some(info));
            for length in 0..bytes.len() {
                assert_eq!(HandshakeInfo::decode(&bytes[..length]), None, "{length}");
            }
            let mut newer = bytes.to_vec();
            newer[0] = VERSION + 1;
            assert_eq!(HandshakeInfo::decode(&newer), None);
        }
    }

    #[test]
    fn handshake_info_matches_golden() {
        let samples = [None, Some(6)].map(|cluster_id| HandshakeInfo {
            boot_nonces: vec![7, 8],
            cluster_id,
            max_version: 1,
            sync_reports: vec![report(7, 6, position(5, 4, 8))],
            registered_boots: vec![(NodeBoot { node: NodeId(1), boot: 2 }, 3)],
            is_current: true,
        });
        golden::assert_values("handshake-info", &samples, HandshakeInfo::encode, |bytes| {
            HandshakeInfo::decode(&bytes).unwrap()
        });
    }

    #[test]
    fn only_conflicting_cluster_ids_are_refused() {
        let state = State::new();
        for (local_cluster, peer_cluster, expected) in [
            (None, None, None),
            (None, Some(5), None),
            (Some(0), None, None),
            (Some(0), Some(0), None),
            (Some(0), Some(5), Some(Reason::OtherCluster)),
            (Some(5), Some(0), Some(Reason::OtherCluster)),
        ] {
            assert_eq!(
                refusal_reason(&peer(1, &[1], peer_cluster), local_cluster, &state),
                expected,
                "{local_cluster:?} {peer_cluster:?}"
            );
        }
        let without_info = Identity { handshake_info: Bytes::new(), ..peer(1, &[1], None) };
        assert_eq!(refusal_reason(&without_info, None, &state), Some(Reason::NotAdmitted));
    }

    #[test]
    fn superseded_boot_is_refused() {
        let mut state = State::new();
        state.apply(put_node(3, 6, 66)).expect("register node");
        for (boot, boot_nonces, expected) in [
            (5, &[55][..], Some(Reason::StaleBoot)),
            (6, &[55, 66], None),
            (6, &[55, 67], Some(Reason::StaleBoot)),
            (8, &[55, 67, 78], Some(Reason::StaleBoot)),
            (7, &[66, 77], None),
            // The admitting node may have been offline when boot 7 was recorded.
            (8, &[66, 77, 88], None),
            (600, &[599, 600], Some(Reason::NotAdmitted)),
        ] {
            let peer = peer(boot, boot_nonces, None);
            assert_eq!(refusal_reason(&peer, None, &state), expected, "{boot} {boot_nonces:?}");
        }
        state.apply(put_node(4, 1, 44)).expect("register new incarnation");
        assert_eq!(refusal_reason(&peer(7, &[66, 77], None), None, &state), Some(Reason::Removed));
    }

    #[test]
    fn a_peer_has_diverged_if_it_has_seen_a_boot_or_write_that_was_left_out() {
        let long: Vec<u64> = (1..30).collect();
        for (local_boots, peer_boots, (reported_boot, bytes), expected) in [
            (&[1, 2][..], &[1][..], (1, 8), false),
            (&[1, 2], &[1], (1, 16), true),
            (&[1, 2, 3], &[1], (2, 16), true),
            // The metadata agrees, so the reverted node can repair itself.
            (&[1], &[1], (1, 16), false),
            (&[1, 2], &[1, 2], (1, 16), false),
            (&[1], &[1, 2], (2, 16), false),
            (&[1, 3], &[1, 2], (1, 8), true),
            (&[1, 102], &[1, 2], (1, 8), true),
            (&long, &[1, 2], (2, 8), false),
            (&long, &[1, 102], (1, 8), true),
        ] {
            let info = HandshakeInfo {
                max_version: 1,
                registered_boots: registered_boots(&state_with_boots(peer_boots)),
                sync_reports: vec![report(reported_boot, 1, position(1, 1, bytes))],
                ..HandshakeInfo::default()
            };
            let peer = Identity { handshake_info: info.encode(), ..peer(1, &[], None) };
            let reason = refusal_reason(&peer, None, &state_with_boots(local_boots));
            assert_eq!(reason, expected.then_some(Reason::Diverged), "{local_boots:?} {info:?}");
        }
    }

    #[test]
    fn a_peer_is_refused_if_its_registered_boots_are_too_old_to_compare() {
        let mut state = State::new();
        for boot in 1..=514 {
            let Command::PutNode(put) = put_node(1, boot, boot) else { unreachable!() };
            let put = PutNode { boot_nonces: vec![boot - 1, boot], ..put };
            state.apply(Command::PutNode(put)).expect("register boot");
        }
        for (boot, expected) in [(1, Some(Reason::NotAdmitted)), (2, None)] {
            let registered_boots = vec![(NodeBoot { node: NodeId(1), boot }, boot)];
            let info =
                HandshakeInfo { registered_boots, max_version: 1, ..HandshakeInfo::default() };
            let peer = Identity { handshake_info: info.encode(), ..peer(1, &[], None) };
            assert_eq!(refusal_reason(&peer, None, &state), expected, "{boot}");
        }
    }

    /// The refusal also applies if the node presents no cluster ID.
    #[test]
    fn forgotten_node_is_refused_permanently() {
        let mut state = State::new();
        state.apply(put_node(3, 6, 66)).expect("register node");
        state.apply(put_node(4, 1, 44)).expect("register new incarnation");
        state.apply(Command::ForgetNode { id: 3 }).expect("forget node");
        for cluster_id in [None, Some(0)] {
            let forgotten = peer(7, &[66, 77], cluster_id);
            assert_eq!(refusal_reason(&forgotten, Some(0), &state), Some(Reason::Removed));
        }
        assert!(is_fatal(Reason::Removed, false) && is_fatal(Reason::Removed, true));
    }

    #[test]
    fn refusal_is_fatal_for_the_copy_but_not_the_original() {
        assert!(is_fatal(Reason::StaleBoot, true), "a later boot is recorded");
        assert!(is_fatal(Reason::DuplicateIdentity, false));
        assert!(!is_fatal(Reason::DuplicateIdentity, true), "the other process is the copy");
        assert!(!is_fatal(Reason::NameTaken, false), "a name conflict may be temporary");
    }

    #[test]
    fn handshake_info_ignores_appended_fields() {
        let info = HandshakeInfo {
            boot_nonces: vec![7],
            cluster_id: None,
            max_version: 2,
            ..HandshakeInfo::default()
        };
        let mut extended = info.encode().to_vec();
        extended.extend_from_slice(b"later fields");
        assert_eq!(HandshakeInfo::decode(&extended), Some(info));
    }
}
