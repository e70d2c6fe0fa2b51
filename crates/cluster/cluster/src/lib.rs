//! Cluster membership, the replicated metadata store and dispatch of peer traffic.
//!
//! [`Cluster`] owns a node's peer links and Raft host, and tracks which peers are connected.
//! [`metadata_store::MetadataStore`] applies changes to virtual hosts, users, exchanges, queues and
//! policies. A single node is a cluster of one, which needs no links.
//!
//! ```text
//!  links ─┬─ Raft requests and messages ─► Raft host ─► metadata and queue replicas
//!         ├─ metadata proposals ─────────► Raft host, on the metadata leader
//!         ├─ lease renewals ─────────────► read leases
//!         ├─ alarms ─────────────────────► resource alarms
//!         ├─ formation requests ─────────► formation, controller
//!         └─ other channels ─────────────► registered channel handlers
//! ```
//!
//! | Concern | Modules |
//! |---|---|
//! | Joining a cluster | [`identity`], [`admission`], `formation`, [`dns_discovery`], [`controller`], [`resync`], [`rollback`] |
//! | Metadata | [`proposer`], [`proposal`], [`metadata_replica`], [`metadata_store`], [`stored_metadata`], [`read_lease`] |
//! | A cluster of one | `sole_member`, [`second_cluster`] |
//! | Peer traffic | [`channel`], [`transport`], [`discovered_peers`], `partial_partition`, `broken_links`, `downtime` |
//! | The time of queues | [`clock`] |
//! | Blocking publishers | [`alarms`], [`resource_alarms`], [`holds`] |
//!
//! Nothing here depends on queue implementations or client connections. Those attach through
//! [`ChannelHandler`] and the traits in [`observer`].

pub mod admission;
pub mod alarms;
mod broken_links;
pub mod channel;
pub mod clock;
pub mod controller;
pub mod declaration_allowance;
mod departures;
pub mod discovered_peers;
pub mod dns_discovery;
mod downtime;
mod formation;
pub mod holds;
pub mod identity;
pub mod metadata_replica;
pub mod metadata_store;
pub mod observer;
mod partial_partition;
mod peer_boots;
pub mod proposal;
pub mod proposer;
pub mod read_lease;
pub mod resource_alarms;
pub mod resync;
pub mod rollback;
pub mod second_cluster;
mod sole_member;
pub mod storage_alarms;
pub mod stored_metadata;
pub mod transport;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::{Buf, Bytes};
use journal::handle::JournalHandle;
use journal::journal::Journal;
use model::codec;
use model::id::NodeId;
use model::sequencing::NodeBoot;
use parking_lot::Mutex;
use peer::handler::{DisconnectReason, Handler};
use peer::identity::Identity;
use peer::refusal::Refusal;
use peer::responder::Responder;
use raft::group::GroupId;
use raft::hibernation::policy::HibernationPolicy;
use raft::host::{FailureDetection, Host, Options, StartError};
use raft::recovered::RecoveredLog;
use raft::watermark::Watermark;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::channel::ChannelHandler;
use crate::clock::ClusterClock;
use crate::discovered_peers::{DiscoveredPeers, peer_addresses};
use crate::formation::{FormationRequest, FormationStatus};
use crate::metadata_replica::MetadataReplica;
use crate::observer::{PeerEvent, PeerObserver};
use crate::peer_boots::PeerBoots;
use crate::proposer::Proposer;
use crate::resource_alarms::ResourceAlarms;
use crate::rollback::RollbackDetector;
use crate::second_cluster::SecondCluster;
use crate::transport::PeerTransport;

/// ID of the metadata Raft group and of its keyspace.
pub const METADATA_GROUP: GroupId = GroupId(2);
/// Response sent by the leader when it accepts a forwarded proposal.
const PROPOSAL_ACCEPTED: &[u8] = b"accepted";
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Node-wide cluster state: the Raft host, the metadata group and peer connectivity.
pub struct Cluster {
    pub local: NodeBoot,
    /// Nonces of earlier boots and of the current one, oldest first; see [`admission`].
    pub boot_nonces: Vec<u64>,
    /// `None` until the node has bootstrapped or joined a cluster.
    #[expect(clippy::struct_field_names, reason = "`id` would suggest the node ID")]
    cluster_id: Mutex<Option<u64>>,
    /// Set when a node of another cluster refuses this node; cleared when a peer connects.
    refused_as_foreign: AtomicBool,
    pub second_cluster: watch::Sender<SecondCluster>,
    pub name: String,
    pub host: Host,
    pub transport: PeerTransport,
    pub metadata_group: MetadataGroup,
    /// Currently connected peers.
    pub peers: Mutex<BTreeMap<NodeId, Identity>>,
    /// How long the consumers of an unreachable node keep their unacknowledged messages.
    pub node_grace_period: Duration,
    pub alarms: Arc<ResourceAlarms>,
    pub clock: Arc<ClusterClock>,
    pub rollback: Arc<RollbackDetector>,
    peer_boots: Mutex<PeerBoots>,
    /// Serialises reading and sending the local alarm state.
    alarm_send_lock: Mutex<()>,
    /// The connected nodes that have announced a clean stop.
    stopping_peers: Mutex<BTreeSet<NodeId>>,
    /// The nodes that are not connected.
    absences: Mutex<BTreeMap<NodeId, Absence>>,
    discovered_peers: Mutex<DiscoveredPeers>,
    journal: Arc<Journal>,
    /// See [`NodeIdentity::version`](identity::NodeIdentity::version).
    stored_version: AtomicU8,
    /// Indexed by channel. Handlers and the observer are held weakly because they own the cluster.
    handlers: [OnceLock<Weak<dyn ChannelHandler>>; channel::COUNT],
    observer: OnceLock<Weak<dyn PeerObserver>>,
}

/// The local view of a node that is not connected.
struct Absence {
    boot: u64,
    /// The start of the grace period.
    since: Instant,
    /// The node seems to have stopped, so its consumers have been removed. This justifies nothing
    /// irreversible, because a firewall or a proxy can also refuse connections.
    is_presumed_down: bool,
    /// The node's address refuses connections, or another process has answered there.
    has_terminated: bool,
    /// The time since which the node has answered every probe through other peers.
    running_since: Option<Instant>,
    /// The node has not answered the latest probe through any peer.
    has_failed_probe: bool,
}

/// Node components and settings needed to construct a [`Cluster`].
pub struct ClusterDeps {
    pub journal: Arc<Journal>,
    pub watermark: Arc<Watermark>,
    /// How long the consumers of an unreachable node keep their unacknowledged messages.
    pub node_grace_period: Duration,
    pub hibernation: HibernationPolicy,
    /// The journal's segment size, which determines how much Raft log a group keeps.
    pub segment_bytes: u64,
    /// See [`Options::entry_cache_bytes`].
    pub entry_cache_bytes: usize,
    /// Provides the local alarms and receives those of peers.
    pub alarms: Arc<ResourceAlarms>,
    pub clock: Arc<ClusterClock>,
    pub rollback: Arc<RollbackDetector>,
    /// Nonces of earlier boots and of the current one, oldest first.
    pub boot_nonces: Vec<u64>,
    /// `None` if the node has not yet bootstrapped or joined a cluster.
    pub cluster_id: Option<u64>,
    /// See [`NodeIdentity::version`](identity::NodeIdentity::version).
    pub stored_version: u8,
}

/// Local state of the metadata Raft group.
pub struct MetadataGroup {
    pub identity: identity::IdentityStore,
    /// Node names from `cluster.peers`.
    pub configured_peers: Vec<String>,
    pub discovery: dns_discovery::DnsDiscovery,
    pub proposer: Arc<Proposer>,
    pub replica: Arc<MetadataReplica>,
    /// Wakes the cluster controller.
    pub changed: Arc<Notify>,
    /// Whether the local replica has been started.
    pub started: tokio::sync::Mutex<bool>,
    /// Whether the journal contains, or is about to contain, records of the group.
    pub formed: AtomicBool,
    /// Held for the duration of a membership change.
    pub membership_change: tokio::sync::Mutex<()>,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("local", &self.local).finish_non_exhaustive()
    }
}

impl Cluster {
    /// Creates the cluster state and the Raft host.
    pub fn new(
        local: NodeBoot,
        name: &str,
        deps: ClusterDeps,
        metadata_group: MetadataGroup,
    ) -> Self {
        let transport = metadata_group.replica.transport.clone();
        let log = Arc::clone(&deps.journal) as Arc<dyn JournalHandle>;
        let raft_transport = Arc::new(transport.clone());
        let options = Options {
            hibernation: deps.hibernation,
            entry_cache_bytes: deps.entry_cache_bytes,
            ..Options::new(local.node)
        }
        .with_segment_bytes(deps.segment_bytes);
        let host = Host::new(options, log, deps.watermark, raft_transport);
        Self {
            local,
            boot_nonces: deps.boot_nonces,
            cluster_id: Mutex::new(deps.cluster_id),
            refused_as_foreign: AtomicBool::new(false),
            second_cluster: watch::Sender::default(),
            name: name.to_owned(),
            host,
            transport,
            metadata_group,
            peers: Mutex::default(),
            node_grace_period: deps.node_grace_period,
            alarms: deps.alarms,
            clock: deps.clock,
            rollback: deps.rollback,
            peer_boots: Mutex::default(),
            alarm_send_lock: Mutex::default(),
            stopping_peers: Mutex::default(),
            absences: Mutex::default(),
            discovered_peers: Mutex::default(),
            journal: deps.journal,
            stored_version: AtomicU8::new(deps.stored_version),
            handlers: Default::default(),
            observer: OnceLock::new(),
        }
    }

    /// Routes the traffic of `channel` to `handler`, for as long as the caller keeps the handler
    /// alive. On a channel without a handler, messages are dropped and requests fail.
    ///
    /// # Panics
    /// Panics if the channel is unknown or already has a handler.
    pub fn register_handler(&self, channel: u8, handler: &Arc<impl ChannelHandler>) {
        let handler = Arc::downgrade(handler);
        self.handlers[usize::from(channel)].set(handler).expect("a channel has one handler");
    }

    /// Reports peer connectivity to `observer`, for as long as the caller keeps the observer alive.
    /// Call before the links start.
    ///
    /// # Panics
    /// Panics if an observer is already set.
    pub fn set_observer(&self, observer: &Arc<impl PeerObserver>) {
        let observer = Arc::downgrade(observer);
        self.observer.set(observer).expect("the peer observer is set only once");
    }

    fn handler(&self, from: NodeId, channel: u8) -> Option<Arc<dyn ChannelHandler>> {
        let Some(handler) = self.handlers.get(usize::from(channel)) else {
            tracing::warn!(
                node = %self.peer_name(from), channel,
                "dropping peer traffic on unknown channel"
            );
            return None;
        };
        handler.get()?.upgrade()
    }

    fn notify(&self, event: PeerEvent) {
        if let Some(observer) = self.observer.get().and_then(Weak::upgrade) {
            observer.on_peer_event(event);
        }
    }

    /// Transfers leadership to a connected voter if this node is the metadata leader.
    pub async fn transfer_metadata_leadership(&self) {
        if self.is_metadata_leader() {
            let (voters, _) = self.metadata_group.proposer.members();
            let successor = voters.into_iter().find(|voter| self.peers.lock().contains_key(voter));
            if let Some(successor) = successor {
                let transfer = self.host.transfer_leadership(METADATA_GROUP, successor);
                // Best effort: on failure the remaining voters hold an election.
                drop(tokio::time::timeout(LEADER_TRANSFER_TIMEOUT, transfer).await);
            }
        }
    }

    /// Shuts down the links and the Raft host. The queues must already be stopped.
    pub async fn stop(&self) {
        self.transfer_metadata_leadership().await;
        tokio::join!(self.release_read_lease(), self.announce_stop());
        if let Some(links) = self.transport.links() {
            links.stop().await;
        }
        self.host.close().await;
    }

    /// Starts the local metadata replica. Does nothing if it is already running.
    pub async fn start_metadata_group(&self, recovered: RecoveredLog) -> Result<(), StartError> {
        let group = &self.metadata_group;
        let mut started = group.started.lock().await;
        if *started {
            return Ok(());
        }
        let recovered = recovered.with_keyspace(METADATA_GROUP.keyspace());
        let replica = Arc::clone(&group.replica);
        self.host.start(METADATA_GROUP, FailureDetection::Heartbeats, replica, recovered).await?;
        *started = true;
        Ok(())
    }

    /// Returns the status reported to peers that are looking for a cluster.
    fn formation_status(&self) -> FormationStatus {
        let group = &self.metadata_group;
        let formed = group.formed.load(Ordering::Acquire);
        let cluster_id = self.cluster_id.lock().filter(|_| formed);
        let (members, leader) = (self.metadata_members(), self.metadata_leader());
        let nodes = peer_addresses(&group.replica.metadata.state(), self.local.node);
        let absences = self.absence_durations();
        FormationStatus {
            cluster_id,
            members,
            leader,
            absences,
            nodes: nodes.into_iter().collect(),
            is_candidate: group.discovery.is_candidate(),
        }
    }

    /// Returns the voters and learners known to the local metadata replica.
    fn metadata_members(&self) -> Vec<NodeId> {
        let Some(status) = self.host.status(METADATA_GROUP) else { return Vec::new() };
        status.members.iter().map(|member| member.node).collect()
    }

    fn on_formation_request(
        self: Arc<Self>,
        from: NodeId,
        request: FormationRequest,
        responder: Responder,
    ) {
        runtime::task::spawn(async move {
            let result = match request {
                FormationRequest::Status => {
                    return responder.send(codec::encode(&self.formation_status()));
                }
                FormationRequest::Bootstrap { names, members, cluster_id } => {
                    let result =
                        self.on_bootstrap_request(from, &names, &members, cluster_id).await;
                    result.inspect_err(|reason| {
                        let node = self.peer_name(from);
                        tracing::warn!(%node, %reason, "rejected cluster bootstrap request");
                    })
                }
                FormationRequest::Join { name } => self.on_join_request(from, &name).await,
                FormationRequest::Leave => self.remove_for_resync(from).await,
                FormationRequest::LeaderUnreachable { leader } => {
                    self.on_leader_unreachable(leader).await
                }
                FormationRequest::TransferLeadership { connected } => {
                    self.on_transfer_request(from, &connected).await
                }
            };
            responder.send(formation::encode_result(result));
        });
    }

    /// Proposes metadata commands forwarded by a peer. Responds only on success.
    fn on_proposal(&self, proposal: Bytes, responder: Responder) {
        if self.host.propose(METADATA_GROUP, proposal).is_ok() {
            responder.send(Bytes::from_static(PROPOSAL_ACCEPTED));
        }
    }

    fn on_applied_index(&self, from: NodeId, mut message: &[u8]) {
        if let Ok(index) = message.try_get_u64_le() {
            self.read_lease().update(|table, _| table.on_applied(from, index));
        }
    }

    /// Returns the metadata leader if it and a majority are reachable.
    pub fn metadata_leader(&self) -> Option<NodeId> {
        let proposer = &self.metadata_group.proposer;
        proposer.leader().filter(|_| proposer.is_available())
    }

    /// Returns whether the local replica considers itself the leader, even without a majority.
    fn is_metadata_leader(&self) -> bool {
        self.metadata_group.proposer.leader() == Some(self.local.node)
    }

    pub fn connected_peers(&self) -> Vec<Identity> {
        self.peers.lock().values().cloned().collect()
    }

    /// The [cluster version](model::version), which says what this node may store and send. It
    /// follows the metadata once the data directory is marked, so that older releases refuse it.
    pub fn version(&self) -> u8 {
        let agreed = self.metadata_group.replica.metadata.state().version();
        self.stored_version.load(Ordering::Acquire).clamp(model::version::INITIAL, agreed)
    }

    /// Returns the boot of `node` if it is connected or is the local node.
    pub fn boot_of(&self, node: NodeId) -> Option<NodeBoot> {
        if node == self.local.node {
            return Some(self.local);
        }
        self.peers.lock().get(&node).map(|peer| NodeBoot { node, boot: peer.boot })
    }

    /// Returns the name of a peer for log and error messages, or its ID if it is not connected.
    /// Locks [`peers`](Self::peers).
    pub fn peer_name(&self, node: NodeId) -> String {
        self.peers.lock().get(&node).map_or_else(|| node.to_string(), |peer| peer.name.to_string())
    }

    /// Returns whether `node` seems to have stopped, or has outlasted its grace period.
    pub fn is_presumed_down(&self, node: NodeId) -> bool {
        self.absences.lock().get(&node).is_some_and(|absence| absence.is_presumed_down)
    }

    /// Returns whether `node` is disconnected without a sign that it has stopped, so that it may
    /// still serve its clients.
    pub fn is_silent(&self, node: NodeId) -> bool {
        self.boot_of(node).is_none()
            && !self.absences.lock().get(&node).is_some_and(|absence| absence.has_terminated)
    }

    /// Returns the last known boots of the nodes that have outlasted their grace period.
    fn expired_boots(&self) -> Vec<NodeBoot> {
        let absences = self.absences.lock();
        let expired = absences
            .iter()
            .filter(|(_, absence)| absence.since.elapsed() >= self.node_grace_period);
        expired.map(|(&node, absence)| NodeBoot { node, boot: absence.boot }).collect()
    }

    fn on_up(&self, peer: &Identity) {
        tracing::info!(node = %peer.name, boot = peer.boot, "peer connected");
        self.peers.lock().insert(peer.id, peer.clone());
        self.refused_as_foreign.store(false, Ordering::Relaxed);
        self.host.on_up(peer.id);
        self.notify(PeerEvent::Connected(peer.id));
        self.send_alarms(peer.id);
        // This machine may have been suspended.
        self.clock.compare_now.notify_one();
        {
            // Hold the lock so that a concurrent grace period expiry is observed before the
            // reconnect.
            let mut absences = self.absences.lock();
            absences.remove(&peer.id);
            self.notify(PeerEvent::Up(NodeBoot { node: peer.id, boot: peer.boot }));
        }
        self.notify(PeerEvent::Ready(peer.id));
        self.metadata_group.proposer.on_up(peer.id);
        self.metadata_group.changed.notify_one();
    }

    fn on_down(self: Arc<Self>, peer: &Identity, reason: DisconnectReason) {
        let node = peer.id;
        self.log_departure(peer, reason);
        self.peers.lock().remove(&node);
        self.notify(PeerEvent::Disconnected(node));
        self.alarms.set_remote(node, None);
        self.report_space();
        self.host.on_down(node);
        self.notify(PeerEvent::Down(node));
        let boot = NodeBoot { node, boot: peer.boot };
        match reason {
            DisconnectReason::Refused | DisconnectReason::Restarted | DisconnectReason::Removed => {
                self.presume_down(boot);
            }
            DisconnectReason::Unreachable | DisconnectReason::TimedOut => {
                self.start_grace_period(boot);
            }
            DisconnectReason::Reset => {}
        }
        self.metadata_group.proposer.on_down(peer.id);
        self.metadata_group.changed.notify_one();
    }

    /// Removes the consumers of a disconnected node without waiting for its grace period.
    fn presume_down(self: &Arc<Self>, boot: NodeBoot) {
        self.start_grace_period(boot);
        self.absences.lock().entry(boot.node).and_modify(|absence| absence.has_terminated = true);
        self.expire_consumers(boot.node, |_| true);
    }

    fn expire_consumers(&self, node: NodeId, is_due: impl FnOnce(&Absence) -> bool) {
        if let Some(absence) = self.absences.lock().get_mut(&node)
            && is_due(absence)
            && !std::mem::replace(&mut absence.is_presumed_down, true)
        {
            self.notify(PeerEvent::Expired(node));
        }
        self.metadata_group.changed.notify_one();
    }

    /// Covers nodes that stopped before this one started: the links never report those as down.
    fn on_not_listening(self: &Arc<Self>, name: &str) {
        let state = self.metadata_group.replica.metadata.state();
        for node in state.nodes().filter(|node| !node.lost && *node.name == *name) {
            if self.is_silent(node.id) {
                self.presume_down(NodeBoot { node: node.id, boot: node.boot });
            }
        }
    }

    /// Starts the grace period of a node, unless it is connected or already has one.
    fn start_grace_period(self: &Arc<Self>, NodeBoot { node, boot }: NodeBoot) {
        let since = Instant::now();
        {
            let mut absences = self.absences.lock();
            if self.boot_of(node).is_some() {
                return;
            }
            if let Some(absence) = absences.get_mut(&node) {
                // A boot that this node has not met gets a grace period of its own.
                if absence.boot >= boot {
                    return;
                }
                (absence.boot, absence.since, absence.has_terminated) = (boot, since, false);
            } else {
                absences.insert(
                    node,
                    Absence {
                        boot,
                        since,
                        is_presumed_down: false,
                        has_terminated: false,
                        running_since: None,
                        has_failed_probe: false,
                    },
                );
            }
        }
        let (cluster, node_grace_period) = (Arc::downgrade(self), self.node_grace_period);
        runtime::task::spawn(async move {
            tokio::time::sleep(node_grace_period).await;
            if let Some(cluster) = cluster.upgrade() {
                cluster.expire_consumers(node, |absence| absence.since == since);
            }
        });
    }
}

/// Forwards calls from the links and the proposer task to the [`Cluster`]. The reference is weak
/// because the cluster owns the links.
#[derive(Debug, Clone)]
pub struct PeerDispatcher(pub Weak<Cluster>);

impl proposer::ProposalTransport for PeerDispatcher {
    fn propose_local(&self, proposal: Bytes) -> bool {
        let Some(cluster) = self.0.upgrade() else { return false };
        cluster.host.propose(METADATA_GROUP, proposal).is_ok()
    }

    async fn forward(&self, leader: NodeId, proposal: Bytes) -> bool {
        let Some(cluster) = self.0.upgrade() else { return false };
        let response =
            cluster.transport.request(leader, channel::METADATA, proposal, PROPOSAL_TIMEOUT);
        tokio::select! {
            response = response => response.is_some_and(|response| response == PROPOSAL_ACCEPTED),
            () = cluster.wait_for_leader_change(leader) => false,
        }
    }
}

impl Handler for PeerDispatcher {
    fn handshake_info(&self) -> Option<Bytes> {
        Some(self.0.upgrade()?.handshake_info().encode())
    }

    fn next_status(&self, to: NodeId, sent_version: &mut u64) -> Option<Bytes> {
        self.0.upgrade()?.rollback.next_report(to, sent_version)
    }

    fn on_status(&self, _from: NodeId, status: &[u8]) {
        if let (Some(cluster), Ok(report)) = (self.0.upgrade(), codec::decode(status)) {
            cluster.rollback.on_report(report, &cluster.metadata_group.replica.metadata.state());
        }
    }

    fn admit(&self, peer: &Identity) -> Result<(), Refusal> {
        self.0.upgrade().map_or(Ok(()), |cluster| cluster.on_handshake(peer))
    }

    fn on_refused(&self, peer: &str, refusal: &Refusal) {
        if let Some(cluster) = self.0.upgrade() {
            cluster.on_refused(peer, refusal);
        }
    }

    fn on_up(&self, peer: &Identity) {
        if let Some(cluster) = self.0.upgrade() {
            cluster.on_up(peer);
        }
    }

    fn on_down(&self, peer: &Identity, reason: DisconnectReason) {
        if let Some(cluster) = self.0.upgrade() {
            cluster.on_down(peer, reason);
        }
    }

    fn on_terminated(&self, peer: &Identity) {
        if let Some(cluster) = self.0.upgrade() {
            cluster.presume_down(NodeBoot { node: peer.id, boot: peer.boot });
        }
    }

    fn on_not_listening(&self, peer: &str) {
        if let Some(cluster) = self.0.upgrade() {
            cluster.on_not_listening(peer);
        }
    }

    fn on_messages(&self, from: NodeId, channel: u8, messages: &mut Vec<Bytes>) {
        let Some(cluster) = self.0.upgrade() else { return };
        match channel {
            channel::RAFT_MESSAGES | channel::METADATA_RAFT_MESSAGES => {
                cluster.host.on_messages(from, messages);
            }
            channel::READ_LEASES => {
                messages.drain(..).for_each(|message| cluster.on_applied_index(from, &message));
            }
            channel::STORAGE => {
                messages.drain(..).for_each(|message| cluster.on_storage(from, message));
            }
            channel::ALARMS => {
                messages.drain(..).for_each(|message| cluster.on_alarms(from, message));
            }
            _ => {
                if let Some(handler) = cluster.handler(from, channel) {
                    for message in messages.drain(..) {
                        handler.on_message(from, channel, message);
                    }
                }
            }
        }
    }

    fn on_request(&self, from: NodeId, channel: u8, payload: Bytes, responder: Responder) {
        let Some(cluster) = self.0.upgrade() else { return };
        match channel {
            channel::RAFT_REQUESTS | channel::RAFT_ELECTIONS => {
                let respond = Box::new(move |bytes| responder.send(bytes));
                cluster.host.on_request(from, payload, respond);
            }
            channel::METADATA => cluster.on_proposal(payload, responder),
            channel::READ_LEASES => cluster.on_renewal(from, &payload, responder),
            channel::STOPPING => cluster.on_stop_announced(from, responder),
            channel::PROBES => cluster.on_probe(&payload, responder),
            channel::CLOCKS => responder.send(cluster.clock.response()),
            channel::FORMATION => match codec::decode(&payload) {
                Ok(request) => cluster.on_formation_request(from, request, responder),
                Err(error) => tracing::warn!(
                    node = %cluster.peer_name(from), %error,
                    "failed to decode formation request"
                ),
            },
            _ => {
                if let Some(handler) = cluster.handler(from, channel) {
                    handler.on_request(from, channel, payload, responder);
                }
            }
        }
    }

    fn on_panic(&self, error: String) {
        let Some(cluster) = self.0.upgrade() else { return };
        cluster.metadata_group.replica.failed.send_replace(Some(error));
    }
}

#[cfg(test)]
#[path = "../../../../tests/golden/messages.rs"]
mod golden;
