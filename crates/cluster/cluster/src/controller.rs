//! Joins the local node to the cluster and keeps its node record up to date.
//!
//! The controller runs after every change, and several times a second while work remains. It
//! bootstraps or joins the metadata group and registers the current boot. On the leader it also
//! creates the default definitions and cleans up after terminated boots and wiped nodes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use metadata::command::{Command, PutNode};
use metadata::objects::Name;
use metadata::objects::node::NodeRole;
use metadata::state::State;
use model::codec;
use model::id::NodeId;
use model::sequencing::NodeBoot;
use model::time::Millis;
use model::version;
use parking_lot::Mutex;
use raft::change::MembershipChange;
use raft::host::GroupError;
use tokio::sync::watch;

use crate::discovered_peers::peer_addresses;
use crate::downtime::reported_absences;
use crate::formation::{self, FormationRequest, FormationStatus, FormationStep, PeerStatus};
use crate::metadata_store::MetadataStore;
use crate::observer::ControllerObserver;
use crate::{Cluster, METADATA_GROUP, channel};

/// Poll interval while work remains.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Poll interval when there is nothing to do.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for fetching a peer's formation status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for bootstrap, join and leave requests. A join replicates the whole metadata state.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a joining node waits for a metadata leader before each warning.
const NO_LEADER_WARNING_INTERVAL: Duration = Duration::from_secs(15);
pub(crate) const NO_LEADER: &str = "the existing cluster has no metadata leader";

/// The background task that manages this node's cluster membership.
pub struct ClusterController {
    pub cluster: Arc<Cluster>,
    pub metadata: Arc<MetadataStore>,
    pub observer: Arc<dyn ControllerObserver>,
    /// The address advertised to peers.
    pub address: String,
    pub role: NodeRole,
    /// Failure domain used to spread quorum queue members.
    pub zone: Option<Name>,
    /// Proposed if this node leads a cluster that has not had its first boot.
    pub bootstrap: Vec<Command>,
    /// Receives the node number assigned by the cluster once the node can serve clients.
    pub node_number: watch::Sender<Option<u16>>,
    /// Whether the identity file marks the current boot as registered.
    pub registration_persisted: Mutex<bool>,
    pub last_logged_reason: Mutex<String>,
}

impl ClusterController {
    /// Runs until shutdown.
    pub async fn run(self) {
        tokio::join!(
            self.run_steps(),
            self.repair_identity_files(),
            self.cluster.look_for_first_cluster()
        );
    }

    /// Repairs the identity files before the next boot needs them.
    async fn repair_identity_files(&self) {
        loop {
            tokio::time::sleep(IDLE_INTERVAL).await;
            if let Err(error) = self.cluster.metadata_group.identity.update(|_| ()).await {
                tracing::warn!(%error, "failed to repair the identity file");
            }
        }
    }

    async fn run_steps(&self) {
        let group = &self.cluster.metadata_group;
        let mut waiting_since = tokio::time::Instant::now();
        loop {
            let done = self.step().await;
            if !self.is_waiting_for_leader() {
                waiting_since = tokio::time::Instant::now();
            } else if waiting_since.elapsed() >= NO_LEADER_WARNING_INTERVAL {
                waiting_since = tokio::time::Instant::now();
                tracing::warn!(
                    "this node cannot join, because {NO_LEADER}; start any stopped nodes and check \
                     the network between them. Only if half or more of the nodes have permanently \
                     lost their data, use `leveret recover-metadata` on a node that kept its data, \
                     as in 'Recover the cluster' in docs/runbooks/lost-majority.md"
                );
            }
            self.cluster.hibernate_if_sole_member().await;
            let interval = if done { IDLE_INTERVAL } else { RETRY_INTERVAL };
            drop(tokio::time::timeout(interval, group.changed.notified()).await);
            self.observer.on_wakeup();
            // Debounce: changes come in bursts, and a step may scan all queues.
            tokio::time::sleep(RETRY_INTERVAL / 5).await;
        }
    }

    /// Whether the last attempt to join found a cluster without a metadata leader.
    fn is_waiting_for_leader(&self) -> bool {
        !self.cluster.metadata_group.formed.load(Ordering::Acquire)
            && self.last_logged_reason.lock().as_str() == NO_LEADER
    }

    /// Elects this node, which must be the only voter, and waits until its boot is registered.
    pub async fn elect_sole_voter(&self) {
        // The supervisor may have held the election already.
        if !self.cluster.is_metadata_leader()
            && let Err(error) = self.cluster.host.campaign(METADATA_GROUP).await
        {
            // A learner's term can have deposed this node just before it stopped.
            tracing::info!(%error, "waiting for the election timer of the metadata group");
        }
        while !self.step().await {
            let changed = self.cluster.metadata_group.changed.notified();
            drop(tokio::time::timeout(RETRY_INTERVAL, changed).await);
        }
    }

    /// Runs one iteration. Returns `true` if no work remains.
    async fn step(&self) -> bool {
        let group = &self.cluster.metadata_group;
        self.cluster.disconnect_foreign_peers();
        if !group.formed.load(Ordering::Acquire) {
            match self.cluster.try_form(&group.configured_peers).await {
                Ok(()) => self.last_logged_reason.lock().clear(),
                Err(reason) => self.log_once(reason, "waiting to form or join a cluster"),
            }
            return false;
        }
        self.cluster.sync_discovered_peers(&self.metadata.state());
        self.cluster.stop_if_superseded(&self.metadata.state()).await;
        for node in self.metadata.state().nodes().filter(|node| !node.lost) {
            self.cluster.start_grace_period(NodeBoot { node: node.id, boot: node.boot });
        }
        if self.cluster.read_lease().is_valid() {
            self.cluster.peer_boots.lock().clear();
        }
        self.resume_first_join().await;
        if !group.proposer.is_available() {
            // If the previous boot ended right after joining, the leader may be in neither the
            // configuration nor the local metadata. Discover it through the peers.
            self.cluster.poll_peers(&group.configured_peers).await;
            if group.proposer.is_cut_off_from_leader() {
                self.cluster.request_reachable_leader().await;
            }
            return false;
        }
        let done = self.register_boot().await
            && self.ensure_voter().await
            && self.create_default_definitions().await
            && self.store_version().await
            && self.publish_node_number();
        let is_clean = self.clean_up_departed_nodes().await;
        if done {
            self.persist_registration().await;
            if let Err(reason) = self.cluster.begin_sole_membership().await {
                self.log_once(reason, "failed to record that this node is the only member");
            }
            self.observer.on_caught_up(&self.metadata.state());
        }
        done && is_clean
    }

    /// Repeats the join request of a node that has never been a registered voter. The leader removes
    /// a disconnected member whose record has not been applied, which the local log does not show.
    async fn resume_first_join(&self) {
        let (group, local_id) = (&self.cluster.metadata_group, self.cluster.local.node);
        let is_registered_voter = group.proposer.members().0.contains(&local_id)
            && self.metadata.state().node(local_id).is_some();
        if is_registered_voter
            || self.cluster.connected_peers().is_empty()
            || group.identity.is_formed().await
        {
            return;
        }
        let request = FormationRequest::Join { name: self.cluster.name.clone() };
        if let Err(reason) = self.cluster.send_to_leader(group, request).await {
            self.log_once(reason, "waiting to become a metadata voter");
        }
    }

    /// Repeats the join request if this node is a learner, which it is until it has registered. A
    /// concurrent change or a leader failure can also interrupt a join, and only the joining node
    /// resumes it. Returns `true` if there was nothing to do.
    async fn ensure_voter(&self) -> bool {
        let (proposer, local_id) = (&self.cluster.metadata_group.proposer, self.cluster.local.node);
        let (voters, learners) = proposer.members();
        if voters.contains(&local_id) || !learners.contains(&local_id) {
            return true;
        }
        if let Some(leader) = proposer.leader()
            && let Err(reason) = self.cluster.join(leader).await
        {
            self.log_once(reason, "waiting to become a metadata voter");
        }
        false
    }

    /// Logs `message` unless `reason` is the same as last time.
    fn log_once(&self, reason: String, message: &str) {
        let mut last_logged_reason = self.last_logged_reason.lock();
        if *last_logged_reason != reason {
            tracing::info!(%reason, "{message}");
            *last_logged_reason = reason;
        }
    }

    /// Records in the identity file that the cluster has registered the current boot.
    async fn persist_registration(&self) {
        if *self.registration_persisted.lock() {
            return;
        }
        // Keep the older nonces: offline nodes only know an earlier boot.
        let updated = self.cluster.metadata_group.identity.update(|identity| {
            identity.registered_index = identity.boot_nonces.len().saturating_sub(1);
            identity.formed = true;
        });
        match updated.await {
            Ok(()) => *self.registration_persisted.lock() = true,
            Err(error) => {
                tracing::error!(%error, "failed to update the identity file; retrying");
            }
        }
    }

    /// Marks the data directory with the cluster version. Returns `false` if that has failed.
    async fn store_version(&self) -> bool {
        let version = self.metadata.state().version();
        if self.cluster.stored_version.load(Ordering::Acquire) >= version {
            return true;
        }
        let identity = &self.cluster.metadata_group.identity;
        if let Err(error) = identity.update(move |identity| identity.version = version).await {
            self.log_once(error.to_string(), "failed to update the identity file; retrying");
            return false;
        }
        self.cluster.stored_version.store(version, Ordering::Release);
        tracing::info!(
            version,
            "recorded the cluster version; older releases refuse the data directory"
        );
        true
    }

    /// Returns the command that records the current boot in the metadata.
    pub fn registration(&self) -> Command {
        Command::PutNode(PutNode {
            id: self.cluster.local.node.0,
            name: self.cluster.name.as_str().into(),
            address: self.address.clone(),
            role: self.role,
            boot: self.cluster.local.boot,
            boot_nonces: self.cluster.boot_nonces.clone(),
            boot_ends: self.cluster.rollback.boot_ends(),
            zone: self.zone.clone(),
            max_version: Some(version::LATEST),
        })
    }

    /// Submits the node record if it is outdated. Returns `true` if it was already current.
    async fn register_boot(&self) -> bool {
        let local = self.cluster.local;
        let state = self.metadata.state();
        if let Some(node) = state.node(local.node)
            && (node.boot, node.boot_nonce) == (local.boot, self.cluster.boot_nonce())
            && node.address == self.address
            && node.role == self.role
            && node.zone == self.zone
        {
            return true;
        }
        // A restart has submitted it already. Waiting for that here would include the leases of
        // nodes that are down.
        let registration = self.registration();
        if !self.cluster.metadata_group.proposer.is_pending(&registration.encode())
            && let Err(refusal) = self.metadata.submit(registration).await
        {
            tracing::warn!(%refusal, "failed to register this node with the cluster; retrying");
        }
        false
    }

    /// Publishes the node number, which allows clients to connect. Returns `false` until the node
    /// record and the default definitions exist, the clock is set and the metadata has been current.
    fn publish_node_number(&self) -> bool {
        let is_current = self.metadata.read_lease.is_valid() && runtime::clock::is_set();
        if self.node_number.borrow().is_none() && !is_current {
            return false;
        }
        let state = self.metadata.state();
        let Some(node) = state.node(self.cluster.local.node) else { return false };
        if !state.is_bootstrapped() {
            return false;
        }
        self.node_number.send_if_modified(|number| number.replace(node.number).is_none());
        true
    }

    /// On the leader: removes previous incarnations, and the transient objects (such as exclusive
    /// queues) of nodes that no peer has reached for a grace period. Returns `false` if some remain.
    async fn clean_up_departed_nodes(&self) -> bool {
        if !self.cluster.is_metadata_leader() {
            return true;
        }
        self.remove_previous_incarnations().await;
        self.remove_unregistered_members().await;
        let state = self.metadata.state();
        let mut boots = self.cluster.expired_boots();
        boots.retain(|boot| has_transient_objects(&state, *boot));
        if boots.is_empty() {
            return true;
        }
        let peers = self.cluster.poll_peers(&self.cluster.metadata_group.configured_peers).await;
        for NodeBoot { node, boot } in boots {
            let is_expired =
                |absence: &Millis| *absence >= Millis::from(self.cluster.node_grace_period);
            if !reported_absences(&peers, node).is_some_and(|all| all.iter().all(is_expired)) {
                continue;
            }
            if let Err(refusal) =
                self.metadata.submit(Command::BootEnded { id: node.0, boot }).await
            {
                tracing::warn!(
                    node = %state.node_name(node), %refusal,
                    "failed to delete transient objects of a stopped node"
                );
            }
        }
        false
    }

    /// On the leader: removes previous incarnations that an interrupted join left in the metadata
    /// group.
    async fn remove_previous_incarnations(&self) {
        let group = &self.cluster.metadata_group;
        let (voters, learners) = group.proposer.members();
        for previous in removable_incarnations(&self.metadata.state(), &voters, &learners) {
            tracing::info!(
                node = %self.metadata.state().node_name(previous), id = %previous,
                "removing previous incarnation from the metadata group"
            );
            let remove = MembershipChange::Remove(previous);
            if let Err(error) = self.cluster.change_metadata_members(remove).await {
                tracing::warn!(
                    node = %self.metadata.state().node_name(previous), id = %previous, %error,
                    "failed to remove previous incarnation from the metadata group"
                );
            }
        }
    }

    /// On the leader: removes members that stopped before they registered. They cannot be forgotten
    /// or replaced by name, and would keep the last node from becoming the sole member.
    ///
    /// A voter, which must be one of the nodes that bootstrapped the cluster, becomes a learner
    /// first. If it has registered in the meantime, it is thus kept and asks to be promoted again.
    async fn remove_unregistered_members(&self) {
        let (voters, _) = self.cluster.metadata_group.proposer.members();
        for id in self.cluster.metadata_members() {
            if self.cluster.boot_of(id).is_some() || self.metadata.state().node(id).is_some() {
                continue;
            }
            let mut change = MembershipChange::Remove(id);
            if voters.contains(&id) {
                self.cluster.start_grace_period(NodeBoot { node: id, boot: 0 });
                if !self.cluster.is_presumed_down(id) || !self.metadata.read_lease.is_valid() {
                    continue;
                }
                change = MembershipChange::Demote(id);
            }
            match self.cluster.change_metadata_members(change).await {
                Ok(()) if voters.contains(&id) => self.cluster.metadata_group.changed.notify_one(),
                Ok(()) => tracing::info!(%id, "removed a node that did not finish joining"),
                Err(error) => self.log_once(
                    error.to_string(),
                    "failed to remove a node that did not finish joining; retrying",
                ),
            }
        }
    }

    /// On the leader: creates the default vhost and user of a new cluster. Returns `true` if there
    /// was nothing to do.
    async fn create_default_definitions(&self) -> bool {
        if !self.cluster.is_metadata_leader() || self.metadata.state().is_bootstrapped() {
            return true;
        }
        tracing::info!("new cluster; creating default definitions");
        // A refusal means that an older node has registered, and that the operator must finalise.
        if self.metadata.state().version() < version::LATEST {
            drop(self.metadata.submit(Command::RaiseVersion(version::LATEST)).await);
        }
        // Submitting the commands together keeps their order and usually takes one log entry.
        let submits = self.bootstrap.iter().map(|command| self.metadata.submit(command.clone()));
        if let Err(refusal) = futures_util::future::try_join_all(submits).await {
            tracing::warn!(%refusal, "failed to create the default vhost and user; retrying");
        }
        false
    }
}

/// Returns the previous incarnations in the metadata group whose replacement is a voter or has been
/// forgotten.
pub fn removable_incarnations(
    state: &State,
    voters: &[NodeId],
    learners: &[NodeId],
) -> Vec<NodeId> {
    let has_successor = |name: &Name| {
        let mut records = voters.iter().filter_map(|voter| state.node(*voter));
        records.any(|node| !node.lost && node.name == *name)
    };
    let is_name_in_use = |name: &Name| state.nodes().any(|node| !node.lost && node.name == *name);
    let is_removable = |member: &&NodeId| {
        let record = state.node(**member).filter(|record| record.lost);
        record.is_some_and(|record| has_successor(&record.name) || !is_name_in_use(&record.name))
    };
    voters.iter().chain(learners).filter(is_removable).copied().collect()
}

/// Returns whether `boot` is the last boot of its node, and still owns transient objects.
fn has_transient_objects(state: &State, boot: NodeBoot) -> bool {
    let node = state.node(boot.node).filter(|node| !node.lost && node.boot <= boot.boot);
    node.is_some_and(|node| state.has_transient_objects(node))
}

impl Cluster {
    /// Deletes the transient objects of this node, which is stopping. Other nodes would keep them for
    /// a grace period, because they cannot know that.
    pub async fn end_boot(&self) {
        let (metadata, NodeBoot { node, boot }) =
            (&self.metadata_group.replica.metadata, self.local);
        if self.connected_peers().is_empty()
            || !has_transient_objects(&metadata.state(), self.local)
        {
            return;
        }
        if let Err(refusal) = metadata.submit(Command::BootEnded { id: node.0, boot }).await {
            tracing::warn!(%refusal, "failed to delete this node's transient queues before stopping");
        }
    }

    /// Runs one step of cluster formation. An error says why it cannot proceed yet.
    async fn try_form(&self, configured: &[String]) -> Result<(), String> {
        if !self.metadata_group.proposer.members().0.is_empty() {
            // A peer has bootstrapped the group with this node as an initial member.
            self.mark_formed();
            return Ok(());
        }
        let listed = self.discover_nodes().await;
        let peers = self.poll_peers(configured).await;
        match formation::next_step(self.local.node, &self.name, configured, &peers) {
            FormationStep::Wait => Ok(()),
            FormationStep::AwaitLeader => Err(NO_LEADER.into()),
            FormationStep::Start { cluster_id } => {
                self.enter_cluster(cluster_id).await?;
                self.mark_formed();
                Ok(())
            }
            FormationStep::Join { leader, cluster_id } => {
                // Start the local replica first so that the leader can replicate to it.
                self.enter_cluster(cluster_id).await?;
                self.join(leader).await?;
                self.mark_formed();
                Ok(())
            }
            FormationStep::Bootstrap(members) => {
                // Without configured peers, no list proves that all nodes are empty.
                let discovery = &self.metadata_group.discovery;
                if let Some(listed) = listed.filter(|_| configured.is_empty())
                    && !discovery.on_round(&self.name, listed, &self.known_peers(), &peers)?
                {
                    return Err("waiting for members of an existing cluster to connect".into());
                }
                self.bootstrap_cluster(configured, members).await
            }
        }
    }

    /// Asks `leader` to add this node to the metadata group.
    async fn join(&self, leader: NodeId) -> Result<(), String> {
        let request = FormationRequest::Join { name: self.name.clone() };
        self.send_formation_request(leader, &request).await
    }

    /// Fetches the formation status of each connected peer and dials the nodes that it reports.
    pub(crate) async fn poll_peers(&self, configured: &[String]) -> Vec<PeerStatus> {
        let mut peers = Vec::new();
        for peer in self.connected_peers() {
            let request = codec::encode(&FormationRequest::Status);
            let response =
                self.transport.request(peer.id, channel::FORMATION, request, STATUS_TIMEOUT).await;
            let status =
                response.and_then(|response| codec::decode::<FormationStatus>(&response).ok());
            if let (Some(status), Some(links)) = (&status, self.transport.links()) {
                let others = status.nodes.iter().filter(|(name, _)| **name != *self.name);
                self.discovered_peers.lock().add(links, configured, others.cloned().collect());
            }
            peers.push(PeerStatus { name: peer.name.to_string(), id: peer.id, status });
        }
        peers
    }

    /// Updates the links to discovered peers to match the metadata.
    pub fn sync_discovered_peers(&self, state: &State) {
        let group = &self.metadata_group;
        let Some(links) = self.transport.links() else {
            return;
        };
        let others = peer_addresses(state, self.local.node);
        let mut discovered = self.discovered_peers.lock();
        // Metadata that lacks this node is still catching up, so do not remove peers based on it.
        if state.node(self.local.node).is_some() {
            discovered.retain(links, &others);
        }
        discovered.add(links, &group.configured_peers, others);
    }

    fn mark_formed(&self) {
        self.metadata_group.formed.store(true, Ordering::Release);
        self.metadata_group.changed.notify_one();
    }

    async fn bootstrap_cluster(
        &self,
        configured: &[String],
        members: Vec<NodeId>,
    ) -> Result<(), String> {
        let names = formation::bootstrap_names(&self.name, configured);
        // Random, never 0, and the same when this is retried.
        let cluster_id = self.boot_nonce();
        let request = FormationRequest::Bootstrap { names, members: members.clone(), cluster_id };
        for member in members.iter().filter(|member| **member != self.local.node) {
            self.send_formation_request(*member, &request).await?;
        }
        self.enter_cluster(cluster_id).await?;
        // From here on the journal may contain records of the group.
        self.mark_formed();
        tracing::info!(nodes = members.len(), "bootstrapping a new cluster");
        self.host.initialise(METADATA_GROUP, &members).await.map_err(|error| error.to_string())
    }

    pub(crate) async fn send_formation_request(
        &self,
        node: NodeId,
        request: &FormationRequest,
    ) -> Result<(), String> {
        let name = self.peer_name(node);
        let response = self
            .transport
            .request(node, channel::FORMATION, codec::encode(request), JOIN_TIMEOUT)
            .await;
        let response = response.ok_or_else(|| format!("node {name} did not respond"))?;
        formation::decode_result(&response).map_err(|reason| format!("node {name}: {reason}"))
    }

    /// Starts the local replica as an initial member of the group that `from` is bootstrapping.
    pub(crate) async fn on_bootstrap_request(
        &self,
        from: NodeId,
        names: &[String],
        members: &[NodeId],
        cluster_id: u64,
    ) -> Result<(), String> {
        let group = &self.metadata_group;
        if group.formed.load(Ordering::Acquire) {
            return Err("this node already belongs to a cluster".into());
        }
        let local_names = formation::bootstrap_names(&self.name, &group.configured_peers);
        if local_names != names {
            return Err(format!(
                "cluster.peers differ: this node has {}; the bootstrapping node has {}",
                local_names.join(", "),
                names.join(", ")
            ));
        }
        if !members.contains(&self.local.node) || !members.contains(&from) {
            return Err("the initial members must include both the sender and this node".into());
        }
        self.enter_cluster(cluster_id).await
    }

    /// Adds `node` to the metadata group as a learner. If it has registered, also promotes it,
    /// replacing any previous incarnation named `name`. Repeating the request resumes the join.
    ///
    /// # Errors
    /// Fails if this node is not the leader, a membership change fails or the learner does not
    /// catch up in time.
    pub(crate) async fn on_join_request(&self, node: NodeId, name: &str) -> Result<(), String> {
        let group = &self.metadata_group;
        if !self.is_metadata_leader() {
            return Err("this node is not the metadata leader".into());
        }
        let change = async |change| {
            self.change_metadata_members(change).await.map_err(|error| error.to_string())
        };
        let (voters, learners) = group.proposer.members();
        let is_voter = voters.contains(&node);
        if !is_voter {
            if !learners.contains(&node) {
                change(MembershipChange::AddLearner(node)).await?;
            }
            self.wait_for_catch_up(node).await?;
        }
        let state = group.replica.metadata.state();
        // A voter without a record could be neither forgotten nor replaced by name.
        if state.node(node).is_none() {
            return Ok(());
        }
        // Remove the previous incarnation before promoting. It never returns, and counting both
        // would increase the quorum size.
        for old in self.metadata_members().into_iter().filter(|member| *member != node) {
            if state.node(old).is_some_and(|record| &*record.name == name) {
                tracing::info!(node = name, id = %old, "removing previous incarnation from the metadata group");
                change(MembershipChange::Remove(old)).await?;
            }
        }
        if !is_voter {
            change(MembershipChange::Promote(node)).await?;
            tracing::info!(node = name, "promoted node to metadata voter");
        }
        Ok(())
    }

    /// Changes the members of the metadata group, or fails if another change is in progress.
    ///
    /// A voter change takes two log entries. openraft accepts another change between them and then
    /// fails the first one, which has already taken partial effect.
    pub async fn change_metadata_members(
        &self,
        change: MembershipChange,
    ) -> Result<(), GroupError> {
        let group = &self.metadata_group;
        let Ok(_guard) = group.membership_change.try_lock() else {
            return Err(GroupError::Refused("another membership change is in progress".into()));
        };
        self.end_sole_membership().await.map_err(|error| GroupError::Refused(error.to_string()))?;
        self.host.change(METADATA_GROUP, change).await
    }

    /// Waits until the learner has replicated the log as of the time of this call.
    async fn wait_for_catch_up(&self, node: NodeId) -> Result<(), String> {
        let status = || self.host.status(METADATA_GROUP).ok_or("the metadata group has stopped");
        let target_index = status()?.last;
        let deadline = tokio::time::Instant::now() + JOIN_TIMEOUT / 2;
        loop {
            let members = status()?.members;
            let matched =
                members.iter().find(|member| member.node == node).and_then(|member| member.matched);
            if matched >= target_index {
                return Ok(());
            }
            if tokio::time::Instant::now() > deadline {
                return Err("timed out waiting for the joining node to catch up".into());
            }
            tokio::time::sleep(RETRY_INTERVAL / 5).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use amq_protocol_types::FieldTable;
    use metadata::command::DeclareQueue;
    use metadata::objects::vhost::Vhost;
    use model::id::ConnectionId;

    use super::*;

    const DEAD: NodeBoot = NodeBoot { node: NodeId(7), boot: 3 };

    fn put_node(boot: u64) -> Command {
        let (name, address) = ("a".into(), "a:1".to_owned());
        let role = NodeRole::Full;
        Command::PutNode(PutNode {
            id: DEAD.node.0,
            name,
            address,
            role,
            boot,
            boot_nonces: Vec::new(),
            boot_ends: Vec::new(),
            zone: None,
            max_version: None,
        })
    }

    #[test]
    fn previous_incarnation_is_removed_once_successor_votes() {
        let mut state = State::new();
        for (id, name) in [(1, "a"), (2, "b"), (3, "c"), (33, "c")] {
            let (name, address) = (name.into(), String::new());
            let (role, boot_nonces) = (NodeRole::Full, Vec::new());
            let put = PutNode {
                id,
                name,
                address,
                role,
                boot: 1,
                zone: None,
                boot_nonces,
                boot_ends: Vec::new(),
                max_version: None,
            };
            state.apply(Command::PutNode(put)).expect("register node");
        }
        let removable = |voters: &[u64], learners: &[u64]| {
            let ids = |raw_ids: &[u64]| raw_ids.iter().copied().map(NodeId).collect::<Vec<_>>();
            removable_incarnations(&state, &ids(voters), &ids(learners))
        };
        assert_eq!(removable(&[1, 2, 3, 33], &[]), [NodeId(3)]);
        assert_eq!(removable(&[1, 2, 3], &[33]), [], "the successor is not a voter yet");
        assert_eq!(removable(&[1, 2, 33], &[3]), [NodeId(3)]);
        assert_eq!(removable(&[1, 2, 33], &[]), []);
        assert_eq!(removable(&[1, 2, 3], &[]), []);
        // The new incarnation is forgotten before it becomes a voter.
        state.apply(Command::ForgetNode { id: 33 }).expect("forget node");
        let ids = [NodeId(1), NodeId(2), NodeId(3)];
        assert_eq!(removable_incarnations(&state, &ids, &[]), [NodeId(3)]);
    }

    #[test]
    fn late_declarations_of_ended_boot_are_cleaned_up() {
        let mut state = State::new();
        state.apply(Command::PutVhost(Vhost::named("/"))).expect("create vhost");
        state.apply(put_node(3)).expect("register node");
        assert!(!has_transient_objects(&state, DEAD));
        let owner = ConnectionId::new(1, 3, 1);
        let declare = DeclareQueue {
            vhost: "/".into(),
            name: "mine".into(),
            generated: false,
            durable: false,
            auto_delete: false,
            exclusive_owner: Some(owner),
            arguments: FieldTable::default(),
            user: "guest".into(),
            home: DEAD.node,
            members: Vec::new(),
            offline_members: Vec::new(),
        };
        state.apply(Command::DeclareQueue(declare)).expect("declare queue");
        assert!(has_transient_objects(&state, DEAD));
        assert!(!has_transient_objects(&state, NodeBoot { boot: 2, ..DEAD }));
        state.apply(Command::BootEnded { id: 7, boot: 3 }).expect("end boot");
        assert!(!has_transient_objects(&state, DEAD));
    }
}
