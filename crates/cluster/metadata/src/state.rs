//! The metadata state and its read accessors.
//!
//! Cloning takes constant time, and clones share unchanged data. Iterators over named objects are
//! ordered by name unless stated otherwise.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use model::id::{ConnectionId, NodeId, QueueId};

use crate::access::topic::CompiledTopicPermission;
use crate::limits::Holdings;
use crate::objects::Name;
use crate::objects::binding::{Binding, Destination};
use crate::objects::client_claim::ClientClaim;
use crate::objects::exchange::Exchange;
use crate::objects::journal::Journal;
use crate::objects::limit::{UserLimit, VhostLimit};
use crate::objects::lock::Lock;
use crate::objects::node::Node;
use crate::objects::parameter::{GlobalParameter, INTERNAL_PREFIX, Parameter};
use crate::objects::permission::{Permission, TopicPermission};
use crate::objects::policy::Policy;
use crate::objects::queue::{Location, Queue, QueueKind};
use crate::objects::register::Register;
use crate::objects::user::User;
use crate::objects::vhost::Vhost;
use crate::pattern::Matcher;
use crate::routes::Routes;

mod binding_order;

pub(crate) use binding_order::{ByDestination, BySource};

/// The complete state of the metadata state machine.
#[derive(Debug, Clone, Default)]
pub struct State {
    /// 0 until it is first raised; see [`State::version`].
    pub(crate) version: u8,
    pub(crate) vhosts: OrdMap<Name, Arc<VhostState>>,
    pub(crate) users: OrdMap<Name, Arc<User>>,
    /// The last incarnation assigned to a user or vhost.
    pub(crate) last_incarnation: u64,
    pub(crate) user_limits: OrdMap<(Name, UserLimit), i64>,
    pub(crate) global_parameters: OrdMap<Name, Arc<GlobalParameter>>,
    pub(crate) queues_by_id: OrdMap<u64, Arc<Queue>>,
    /// (connection ID, queue ID) pairs, so that closing a connection does not scan all queues.
    pub(crate) exclusive_by_owner: OrdSet<(u64, u64)>,
    /// The last allocated queue ID. Keyspace IDs and group addresses share this counter.
    pub(crate) last_queue_id: u64,
    pub(crate) nodes: OrdMap<u64, Arc<Node>>,
    /// The IDs of forgotten nodes, which must never rejoin with their old data.
    pub(crate) forgotten: OrdSet<u64>,
    pub(crate) last_node_number: u16,
    pub(crate) locks: OrdMap<Name, Arc<Lock>>,
    /// The last fencing token issued for any lock.
    pub(crate) last_token: u64,
    pub(crate) registers: OrdMap<Name, Arc<Register>>,
    /// See [`State::cluster_id`].
    pub(crate) cluster_id: u64,
    pub(crate) journals: OrdMap<Name, Arc<Journal>>,
    pub(crate) routes: Routes,
    /// See [`State::policy_changes`].
    pub(crate) policy_changes: u64,
}

/// A vhost and the objects it contains.
#[derive(Debug, Clone)]
pub(crate) struct VhostState {
    pub(crate) vhost: Arc<Vhost>,
    pub(crate) exchanges: OrdMap<Name, Arc<Exchange>>,
    pub(crate) queues: OrdMap<Name, Arc<Queue>>,
    pub(crate) by_source: OrdSet<BySource>,
    pub(crate) by_destination: OrdSet<ByDestination>,
    /// The bindings that have a [`Binding::member_queue`].
    pub(crate) by_member: OrdSet<(Name, ByDestination)>,
    pub(crate) client_claims: OrdMap<Name, Arc<ClientClaim>>,
    /// The stored progress of each disconnected MQTT session, by the name of its queue.
    pub(crate) session_states: OrdMap<Name, Arc<[u8]>>,
    pub(crate) permissions: OrdMap<Name, Arc<CompiledPermission>>,
    /// Keyed by user and exchange.
    pub(crate) topic_permissions: OrdMap<(Name, Name), Arc<CompiledTopicPermission>>,
    pub(crate) policies: OrdMap<Name, Arc<CompiledPolicy>>,
    pub(crate) operator_policies: OrdMap<Name, Arc<CompiledPolicy>>,
    /// The policies that apply, by queue name. Queues without any may be omitted.
    pub(crate) queue_policies: OrdMap<Name, QueuePolicies>,
    /// The policy that applies, by exchange name.
    pub(crate) exchange_policies: OrdMap<Name, Arc<CompiledPolicy>>,
    /// The total length of the names of the queues and exchanges.
    pub(crate) name_bytes: usize,
    pub(crate) limits: OrdMap<VhostLimit, i64>,
    /// Keyed by component and name.
    pub(crate) parameters: OrdMap<(Name, Name), Arc<Parameter>>,
    /// Estimated memory of the queues, and of the other objects; see [`crate::limits`].
    pub(crate) holdings: [Holdings; 2],
}

/// A permission with its expressions compiled.
#[derive(Debug)]
pub(crate) struct CompiledPermission {
    pub(crate) permission: Permission,
    pub(crate) configure: Matcher,
    pub(crate) write: Matcher,
    pub(crate) read: Matcher,
}

/// A policy with its pattern compiled.
#[derive(Debug)]
pub(crate) struct CompiledPolicy {
    pub(crate) policy: Policy,
    pub(crate) pattern: Matcher,
    /// The queue types that support every key of the definition.
    pub(crate) supported_kinds: Vec<QueueKind>,
}

/// The policy of a queue, its operator policy, and the best of the policies that
/// [deny it a dead letter exchange](CompiledPolicy::denies_dead_letters), in this order.
pub(crate) type QueuePolicies = [Option<Arc<CompiledPolicy>>; 3];

impl State {
    /// The lowest queue ID. Lower keyspace IDs are reserved for the broker's own records.
    pub const FIRST_QUEUE_ID: QueueId = QueueId(1024);

    /// Creates an empty state without any vhost.
    pub fn new() -> Self {
        Self { last_queue_id: Self::FIRST_QUEUE_ID.0 - 1, ..Self::default() }
    }

    /// Returns the [cluster version](model::version).
    pub fn version(&self) -> u8 {
        self.version.max(model::version::INITIAL)
    }

    /// Returns each node that can still run, with the newest cluster version that it supports.
    pub fn supported_versions(&self) -> impl Iterator<Item = (&Arc<Node>, u8)> {
        let nodes = self.nodes().filter(|node| !node.lost);
        nodes.map(|node| (node, node.max_version.unwrap_or(model::version::INITIAL)))
    }

    /// Returns the cluster ID that registers are scoped to. It is 0 until the cluster is first
    /// recovered from a single node, and is unrelated to the `internal_cluster_id` parameter.
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// Returns the current routing table. Clone it to keep a snapshot.
    pub fn routes(&self) -> &Routes {
        &self.routes
    }

    /// Whether first boot has happened. The bootstrap assigns the first incarnation, and the
    /// counter is stored, so this stays true after every vhost and user has been deleted.
    pub fn is_bootstrapped(&self) -> bool {
        self.last_incarnation > 0
    }

    pub fn vhost(&self, name: &str) -> Option<&Arc<Vhost>> {
        self.vhosts.get(name).map(|vhost| &vhost.vhost)
    }

    pub fn vhosts(&self) -> impl Iterator<Item = &Arc<Vhost>> {
        self.vhosts.values().map(|vhost| &vhost.vhost)
    }

    /// Returns a vhost limit, or `None` if it is unset or negative.
    pub fn vhost_limit(&self, vhost: &str, limit: VhostLimit) -> Option<u64> {
        let value = self.vhosts.get(vhost)?.limits.get(&limit)?;
        u64::try_from(*value).ok()
    }

    /// Returns the stored limits of a vhost, including negative values.
    pub fn vhost_limits(&self, vhost: &str) -> impl Iterator<Item = (VhostLimit, i64)> {
        let limits = self.vhosts.get(vhost).map(|vhost| &vhost.limits);
        limits.into_iter().flatten().map(|(limit, value)| (*limit, *value))
    }

    pub fn user(&self, name: &str) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    pub fn users(&self) -> impl Iterator<Item = &Arc<User>> {
        self.users.values()
    }

    /// Returns a user limit, or `None` if it is unset or negative.
    pub fn user_limit(&self, user: &str, limit: UserLimit) -> Option<u64> {
        u64::try_from(*self.user_limits.get(&(Name::from(user), limit))?).ok()
    }

    /// Returns the stored limits of a user, including negative values.
    pub fn user_limits(&self, user: &str) -> impl Iterator<Item = (UserLimit, i64)> {
        [UserLimit::MaxConnections, UserLimit::MaxChannels].into_iter().filter_map(move |limit| {
            Some((limit, *self.user_limits.get(&(Name::from(user), limit))?))
        })
    }

    /// Returns a user's permissions in a vhost. With `None`, the user cannot open the vhost.
    pub fn permission(&self, vhost: &str, user: &str) -> Option<&Permission> {
        Some(&self.vhosts.get(vhost)?.permissions.get(user)?.permission)
    }

    pub fn permissions(&self, vhost: &str) -> impl Iterator<Item = &Permission> {
        let permissions = self.vhosts.get(vhost).map(|vhost| &vhost.permissions);
        permissions.into_iter().flatten().map(|(_, compiled)| &compiled.permission)
    }

    pub fn topic_permissions(&self, vhost: &str) -> impl Iterator<Item = &Arc<TopicPermission>> {
        let permissions = self.vhosts.get(vhost).map(|vhost| &vhost.topic_permissions);
        permissions.into_iter().flatten().map(|(_, compiled)| &compiled.permission)
    }

    /// Looks up an exchange. The empty name is the default exchange.
    pub fn exchange(&self, vhost: &str, name: &str) -> Option<&Arc<Exchange>> {
        self.vhosts.get(vhost)?.exchanges.get(name)
    }

    pub fn exchanges(&self, vhost: &str) -> impl Iterator<Item = &Arc<Exchange>> {
        let exchanges = self.vhosts.get(vhost).map(|vhost| &vhost.exchanges);
        exchanges.into_iter().flatten().map(|(_, exchange)| exchange)
    }

    pub fn queue(&self, vhost: &str, name: &str) -> Option<&Arc<Queue>> {
        self.vhosts.get(vhost)?.queues.get(name)
    }

    /// Returns the queue that stores the pending messages of a delayed exchange.
    pub fn delay_queue(&self, vhost: &str, exchange: &str) -> Option<&Arc<Queue>> {
        let queue = self.queue(vhost, &Queue::delay_queue_name(exchange));
        queue.filter(|queue| queue.delayed_exchange.is_some())
    }

    /// The delay queue through which a scheduled message reaches `exchange`, which may have any type.
    pub fn waiting_queue(&self, vhost: &str, exchange: &str) -> Option<&Arc<Queue>> {
        self.exchange(vhost, exchange)?;
        self.delay_queue(vhost, exchange)
            .or_else(|| self.delay_queue(vhost, crate::objects::exchange::SCHEDULE_EXCHANGE))
    }

    pub fn queue_by_id(&self, id: QueueId) -> Option<&Arc<Queue>> {
        self.queues_by_id.get(&id.0)
    }

    /// Returns the name of a node for log and error messages. An unknown node is named by its ID.
    pub fn node_name(&self, node: NodeId) -> String {
        self.node(node).map_or_else(|| node.to_string(), |record| record.name.to_string())
    }

    /// Returns the virtual host and name of a queue for log messages. An unknown queue is named by
    /// its ID.
    pub fn queue_label(&self, id: QueueId) -> (Name, Name) {
        match self.queue_by_id(id) {
            Some(queue) => (Arc::clone(&queue.vhost), Arc::clone(&queue.name)),
            None => ("".into(), id.to_string().into()),
        }
    }

    pub fn queues(&self, vhost: &str) -> impl Iterator<Item = &Arc<Queue>> {
        let queues = self.vhosts.get(vhost).map(|vhost| &vhost.queues);
        queues.into_iter().flatten().map(|(_, queue)| queue)
    }

    /// Returns the queues of all vhosts, in declaration order.
    pub fn all_queues(&self) -> impl Iterator<Item = &Arc<Queue>> {
        self.queues_by_id.values()
    }

    pub fn queue_count(&self, vhost: &str) -> usize {
        self.vhosts.get(vhost).map_or(0, |vhost| vhost.queues.len())
    }

    /// Like [`Self::queue_count`], without the store of messages that were set aside, which appears
    /// without anybody asking for it.
    pub fn listed_queue_count(&self, vhost: &str) -> usize {
        self.queue_count(vhost) - usize::from(self.set_aside_store(vhost).is_some())
    }

    pub fn exclusive_queues(&self, owner: ConnectionId) -> impl Iterator<Item = &Arc<Queue>> {
        self.exclusive_by_owner
            .range((owner.0, 0)..=(owner.0, u64::MAX))
            .filter_map(|(_, queue)| self.queues_by_id.get(queue))
    }

    /// Returns the bindings of a vhost, excluding the implicit bindings of the default exchange
    /// (see [`State::default_binding`]).
    pub fn bindings(&self, vhost: &str) -> impl Iterator<Item = &Arc<Binding>> {
        let bindings = self.vhosts.get(vhost).map(|vhost| &vhost.by_source);
        bindings.into_iter().flatten().map(|entry| &entry.0)
    }

    /// Returns the outgoing bindings of an exchange.
    pub fn bindings_from(&self, vhost: &str, source: &str) -> impl Iterator<Item = &Arc<Binding>> {
        let bindings = self.vhosts.get(vhost).map(|vhost| vhost.bindings_from(source));
        bindings.into_iter().flatten()
    }

    /// Whether an exchange has outgoing bindings. The default exchange always counts as having some.
    pub fn has_bindings(&self, vhost: &str, source: &str) -> bool {
        source.is_empty() || self.bindings_from(vhost, source).next().is_some()
    }

    /// Returns the incoming bindings of a queue or exchange.
    pub fn bindings_to(
        &self,
        vhost: &str,
        destination: &Destination,
    ) -> impl Iterator<Item = &Arc<Binding>> {
        let bindings = self.vhosts.get(vhost).map(|vhost| vhost.bindings_to(destination));
        bindings.into_iter().flatten()
    }

    /// Returns the bindings whose [`Binding::member_queue`] is `queue`.
    pub fn memberships(&self, vhost: &str, queue: &str) -> impl Iterator<Item = &Arc<Binding>> {
        let state = self.vhosts.get(vhost).filter(|state| !state.by_member.is_empty());
        let members = state.map(|state| {
            let first =
                ByDestination::lower_bound(&state.vhost.name, &Destination::Queue("".into()));
            state.by_member.range((Name::from(queue), first)..)
        });
        let members = members.into_iter().flatten();
        members.take_while(move |(member, _)| **member == *queue).map(|(_, entry)| &entry.0)
    }

    pub fn client_claim(&self, vhost: &str, client_id: &str) -> Option<&Arc<ClientClaim>> {
        self.vhosts.get(vhost)?.client_claims.get(client_id)
    }

    /// Whether the owner of `claim` still holds its client ID.
    pub fn has_claim(&self, claim: &ClientClaim) -> bool {
        self.client_claim(&claim.vhost, &claim.client_id).is_some_and(|it| it.owner == claim.owner)
    }

    /// Whether exactly this binding exists.
    pub fn has_binding(&self, binding: &Binding) -> bool {
        let Some(vhost) = self.vhosts.get(&binding.vhost) else { return false };
        vhost.by_source.contains(&BySource(Arc::new(binding.clone())))
    }

    /// Returns a queue's implicit binding to the default exchange, for listings.
    pub fn default_binding(queue: &Queue) -> Binding {
        Binding {
            vhost: Arc::clone(&queue.vhost),
            source: "".into(),
            destination: Destination::Queue(Arc::clone(&queue.name)),
            routing_key: Arc::clone(&queue.name),
            arguments: amq_protocol_types::FieldTable::default(),
        }
    }

    pub fn policy(&self, vhost: &str, name: &str) -> Option<&Policy> {
        Some(&self.vhosts.get(vhost)?.policies.get(name)?.policy)
    }

    pub fn policies(&self, vhost: &str) -> impl Iterator<Item = &Policy> {
        let policies = self.vhosts.get(vhost).map(|vhost| &vhost.policies);
        policies.into_iter().flatten().map(|(_, compiled)| &compiled.policy)
    }

    /// The number of policy changes applied since this state was loaded. It is not stored, and
    /// differs between nodes.
    pub fn policy_changes(&self) -> u64 {
        self.policy_changes
    }

    pub fn operator_policy(&self, vhost: &str, name: &str) -> Option<&Policy> {
        Some(&self.vhosts.get(vhost)?.operator_policies.get(name)?.policy)
    }

    pub fn operator_policies(&self, vhost: &str) -> impl Iterator<Item = &Policy> {
        let policies = self.vhosts.get(vhost).map(|vhost| &vhost.operator_policies);
        policies.into_iter().flatten().map(|(_, compiled)| &compiled.policy)
    }

    pub fn parameter(&self, component: &str, vhost: &str, name: &str) -> Option<&Arc<Parameter>> {
        self.vhosts.get(vhost)?.parameters.get(&(component.into(), name.into()))
    }

    pub fn parameters(&self, vhost: &str) -> impl Iterator<Item = &Arc<Parameter>> {
        let parameters = self.vhosts.get(vhost).map(|vhost| &vhost.parameters);
        parameters.into_iter().flatten().map(|(_, parameter)| parameter)
    }

    pub fn node(&self, id: NodeId) -> Option<&Arc<Node>> {
        self.nodes.get(&id.0)
    }

    /// Whether a node was forgotten. Such a node can rejoin only as a new incarnation, with an
    /// empty data directory.
    pub fn was_forgotten(&self, id: NodeId) -> bool {
        self.forgotten.contains(&id.0)
    }

    /// Returns the current incarnation of the named node.
    pub fn node_by_name(&self, name: &str) -> Option<&Arc<Node>> {
        self.nodes().find(|node| &*node.name == name && !node.lost)
    }

    /// Returns all nodes, including lost incarnations.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values()
    }

    pub fn journal(&self, name: &str) -> Option<&Arc<Journal>> {
        self.journals.get(name)
    }

    /// Returns the nodes that keep a copy of the messages of `queue`.
    pub fn storing_nodes(&self, queue: &Queue) -> Vec<NodeId> {
        match queue.location() {
            Location::Node(home) => vec![home],
            Location::Pair(name) => self.journal(name).iter().flat_map(|it| it.nodes()).collect(),
            Location::RaftGroup => queue.nodes().collect(),
        }
    }

    pub fn journal_by_uid(&self, uid: &str) -> Option<&Arc<Journal>> {
        self.journals().find(|journal| &*journal.uid == uid)
    }

    pub fn journals(&self) -> impl Iterator<Item = &Arc<Journal>> {
        self.journals.values()
    }

    pub fn queues_in_journal(&self, name: &str) -> impl Iterator<Item = &Arc<Queue>> {
        self.all_queues().filter(move |queue| queue.journal.as_deref() == Some(name))
    }

    /// Looks up a lock, held or free. Returns `None` if it was never acquired or was removed.
    pub fn lock(&self, id: &str) -> Option<&Arc<Lock>> {
        self.locks.get(id)
    }

    pub fn locks(&self) -> impl Iterator<Item = &Arc<Lock>> {
        self.locks.values()
    }

    pub fn global_parameter(&self, name: &str) -> Option<&Arc<GlobalParameter>> {
        self.global_parameters.get(name)
    }

    /// The global parameters, except for the [internal](INTERNAL_PREFIX) ones.
    pub fn global_parameters(&self) -> impl Iterator<Item = &Arc<GlobalParameter>> {
        self.global_parameters.values().filter(|it| !it.name.starts_with(INTERNAL_PREFIX))
    }

    /// The [internal](INTERNAL_PREFIX) parameters whose names continue with `kind`, in name order.
    pub fn internal_parameters(&self, kind: &str) -> impl Iterator<Item = &Arc<GlobalParameter>> {
        let prefix = Name::from(format!("{INTERNAL_PREFIX}{kind}"));
        let later = self.global_parameters.range(Name::clone(&prefix)..).map(|(_, it)| it);
        later.take_while(move |it| it.name.starts_with(&*prefix))
    }
}

impl VhostState {
    pub(crate) fn new(vhost: Arc<Vhost>) -> Self {
        Self {
            vhost,
            exchanges: OrdMap::new(),
            queues: OrdMap::new(),
            by_source: OrdSet::new(),
            by_destination: OrdSet::new(),
            by_member: OrdSet::new(),
            client_claims: OrdMap::new(),
            session_states: OrdMap::new(),
            permissions: OrdMap::new(),
            topic_permissions: OrdMap::new(),
            policies: OrdMap::new(),
            operator_policies: OrdMap::new(),
            queue_policies: OrdMap::new(),
            exchange_policies: OrdMap::new(),
            name_bytes: 0,
            limits: OrdMap::new(),
            holdings: [Holdings::default(), Holdings::default()],
            parameters: OrdMap::new(),
        }
    }

    pub(crate) fn bindings_from(&self, source: &str) -> impl Iterator<Item = &Arc<Binding>> {
        let source = Name::from(source);
        self.by_source
            .range(BySource::lower_bound(&self.vhost.name, &source)..)
            .map(|entry| &entry.0)
            .take_while(move |binding| binding.source == source)
    }

    pub(crate) fn bindings_to(
        &self,
        destination: &Destination,
    ) -> impl Iterator<Item = &Arc<Binding>> {
        let destination = destination.clone();
        self.by_destination
            .range(ByDestination::lower_bound(&self.vhost.name, &destination)..)
            .map(|entry| &entry.0)
            .take_while(move |binding| binding.destination == destination)
    }
}
