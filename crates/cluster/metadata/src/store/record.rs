//! The store's record format, with one record per object.
//!
//! ```text
//!  key    [tag: u8] ([length: u16 big-endian][name])*
//!  value  [version: u8 = 1][the object as JSON]
//! ```
//!
//! Tags sort in load order: an object comes after the objects it refers to.

use std::sync::Arc;

use model::id::{NodeId, QueueId};
use serde_json::to_writer;

use crate::objects::binding::{Binding, Destination};
use crate::objects::client_claim::ClientClaim;
use crate::objects::exchange::Exchange;
use crate::objects::journal::Journal;
use crate::objects::limit::{UserLimit, VhostLimit};
use crate::objects::lock::Lock;
use crate::objects::node::Node;
use crate::objects::parameter::{GlobalParameter, Parameter};
use crate::objects::permission::{Permission, TopicPermission};
use crate::objects::policy::Policy;
use crate::objects::queue::Queue;
use crate::objects::register::Register;
use crate::objects::user::User;
use crate::objects::vhost::Vhost;
use crate::state::{State, VhostState};
use crate::store::WriteOp;

/// The format version, stored as the first byte of each value.
pub(super) const VERSION: u8 = 1;

/// Sorts first, so that an older release says why it cannot read the other records.
pub(super) const CLUSTER_VERSION: u8 = b'@';
pub(super) const APPLIED: u8 = b'A';
pub(super) const LAST_QUEUE: u8 = b'B';
pub(super) const GLOBAL_PARAMETER: u8 = b'C';
pub(super) const USER: u8 = b'D';
pub(super) const USER_LIMIT: u8 = b'E';
pub(super) const VHOST: u8 = b'F';
pub(super) const VHOST_LIMIT: u8 = b'G';
pub(super) const PERMISSION: u8 = b'H';
pub(super) const TOPIC_PERMISSION: u8 = b'I';
pub(super) const PARAMETER: u8 = b'J';
pub(super) const POLICY: u8 = b'K';
pub(super) const OPERATOR_POLICY: u8 = b'L';
pub(super) const EXCHANGE: u8 = b'M';
pub(super) const QUEUE: u8 = b'N';
pub(super) const BINDING: u8 = b'O';
pub(super) const LAST_NODE: u8 = b'P';
pub(super) const NODE: u8 = b'Q';
pub(super) const CLUSTER_ID: u8 = b'R';
pub(super) const LAST_TOKEN: u8 = b'S';
pub(super) const LOCK: u8 = b'T';
pub(super) const REGISTER: u8 = b'U';
pub(super) const JOURNAL: u8 = b'V';
pub(super) const FORGOTTEN: u8 = b'W';
pub(super) const CLIENT_CLAIM: u8 = b'X';
pub(super) const LAST_INCARNATION: u8 = b'Y';
pub(super) const SESSION_STATE: u8 = b'Z';
/// No longer written, but backups may contain it.
pub(super) const LOST_SESSION: u8 = b'a';

/// An object about to be written or deleted.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Record<'o> {
    Version(u8),
    LastQueue(QueueId),
    LastNode(u16),
    LastIncarnation(u64),
    Node(&'o Node),
    ClusterId(u64),
    LastToken(u64),
    Lock(&'o Lock),
    Register(&'o Register),
    Journal(&'o Journal),
    Forgotten(NodeId),
    GlobalParameter(&'o GlobalParameter),
    User(&'o User),
    UserLimit(&'o str, UserLimit, i64),
    Vhost(&'o Vhost),
    VhostLimit(&'o str, VhostLimit, i64),
    Permission(&'o Permission),
    TopicPermission(&'o TopicPermission),
    Parameter(&'o Parameter),
    /// The flag is set for an operator policy.
    Policy(&'o Policy, bool),
    Exchange(&'o Exchange),
    Queue(&'o Queue),
    Binding(&'o Binding),
    ClientClaim(&'o ClientClaim),
    /// The virtual host, queue and state of an MQTT session.
    SessionState(&'o str, &'o str, &'o [u8]),
}

pub(crate) fn put(record: &Record<'_>) -> WriteOp {
    WriteOp::Put(encode_key(record), encode_value(record))
}

pub(crate) fn delete(record: &Record<'_>) -> WriteOp {
    WriteOp::Delete(encode_key(record))
}

fn encode_key(record: &Record<'_>) -> Vec<u8> {
    match record {
        Record::Version(_) => build_key(CLUSTER_VERSION, &[]),
        Record::LastQueue(_) => build_key(LAST_QUEUE, &[]),
        Record::LastIncarnation(_) => build_key(LAST_INCARNATION, &[]),
        Record::LastNode(_) => build_key(LAST_NODE, &[]),
        Record::Node(node) => build_key(NODE, &[&node.id.to_string()]),
        Record::ClusterId(_) => build_key(CLUSTER_ID, &[]),
        Record::LastToken(_) => build_key(LAST_TOKEN, &[]),
        Record::Lock(lock) => build_key(LOCK, &[&lock.id]),
        Record::Register(register) => build_key(REGISTER, &[&register.id]),
        Record::Journal(journal) => build_key(JOURNAL, &[&journal.name]),
        Record::Forgotten(node) => build_key(FORGOTTEN, &[&node.to_string()]),
        Record::GlobalParameter(parameter) => build_key(GLOBAL_PARAMETER, &[&parameter.name]),
        Record::User(user) => build_key(USER, &[&user.name]),
        Record::UserLimit(user, limit, _) => build_key(USER_LIMIT, &[user, limit.as_str()]),
        Record::Vhost(vhost) => build_key(VHOST, &[&vhost.name]),
        Record::VhostLimit(vhost, limit, _) => build_key(VHOST_LIMIT, &[vhost, limit.as_str()]),
        Record::Permission(permission) => {
            build_key(PERMISSION, &[&permission.vhost, &permission.user])
        }
        Record::TopicPermission(permission) => build_key(
            TOPIC_PERMISSION,
            &[&permission.vhost, &permission.user, &permission.exchange],
        ),
        Record::Parameter(parameter) => {
            build_key(PARAMETER, &[&parameter.vhost, &parameter.component, &parameter.name])
        }
        Record::Policy(policy, operator) => {
            let tag = if *operator { OPERATOR_POLICY } else { POLICY };
            build_key(tag, &[&policy.vhost, &policy.name])
        }
        Record::Exchange(exchange) => build_key(EXCHANGE, &[&exchange.vhost, &exchange.name]),
        Record::Queue(queue) => build_key(QUEUE, &[&queue.vhost, &queue.name]),
        Record::ClientClaim(claim) => build_key(CLIENT_CLAIM, &[&claim.vhost, &claim.client_id]),
        Record::SessionState(vhost, queue, _) => build_key(SESSION_STATE, &[vhost, queue]),
        Record::Binding(binding) => {
            let kind = match &binding.destination {
                Destination::Queue(_) => "q",
                Destination::Exchange(_) => "e",
            };
            let destination = binding.destination.name();
            let properties = binding.unique_key();
            build_key(BINDING, &[&binding.vhost, &binding.source, kind, destination, &properties])
        }
    }
}

fn build_key(tag: u8, names: &[&str]) -> Vec<u8> {
    let mut key = vec![tag];
    for name in names {
        let length = u16::try_from(name.len()).unwrap_or(u16::MAX);
        key.extend(length.to_be_bytes());
        key.extend(name.as_bytes());
    }
    key
}

fn encode_value(record: &Record<'_>) -> Vec<u8> {
    let mut out = vec![VERSION];
    let writer = &mut out;
    let result = match record {
        Record::Version(version) => to_writer(writer, version),
        Record::LastQueue(id) => to_writer(writer, &id.0),
        Record::LastIncarnation(number) => to_writer(writer, number),
        Record::LastNode(number) => to_writer(writer, number),
        Record::Node(node) => to_writer(writer, node),
        Record::ClusterId(number) | Record::LastToken(number) => to_writer(writer, number),
        Record::Lock(lock) => to_writer(writer, lock),
        Record::Register(register) => to_writer(writer, register),
        Record::Journal(journal) => to_writer(writer, journal),
        Record::Forgotten(node) => to_writer(writer, &node.0),
        Record::GlobalParameter(parameter) => to_writer(writer, parameter),
        Record::User(user) => to_writer(writer, user),
        Record::UserLimit(user, limit, value) => to_writer(writer, &(user, limit, value)),
        Record::Vhost(vhost) => to_writer(writer, vhost),
        Record::VhostLimit(vhost, limit, value) => to_writer(writer, &(vhost, limit, value)),
        Record::Permission(permission) => to_writer(writer, permission),
        Record::TopicPermission(permission) => to_writer(writer, permission),
        Record::Parameter(parameter) => to_writer(writer, parameter),
        Record::Policy(policy, _) => to_writer(writer, policy),
        Record::Exchange(exchange) => to_writer(writer, exchange),
        Record::Queue(queue) => to_writer(writer, queue),
        Record::Binding(binding) => to_writer(writer, binding),
        Record::ClientClaim(claim) => to_writer(writer, claim),
        Record::SessionState(vhost, queue, state) => to_writer(writer, &(vhost, queue, state)),
    };
    result.expect("records contain only string map keys");
    out
}

/// Visits every record of a state.
pub(crate) fn visit_all(state: &State, visit: &mut dyn FnMut(Record<'_>)) {
    if state.version > 0 {
        visit(Record::Version(state.version));
    }
    visit(Record::LastQueue(QueueId(state.last_queue_id)));
    for parameter in state.global_parameters.values() {
        visit(Record::GlobalParameter(parameter));
    }
    state.users.values().for_each(|user| visit(Record::User(user)));
    for ((user, limit), value) in &state.user_limits {
        visit(Record::UserLimit(user, *limit, *value));
    }
    state.vhosts.values().for_each(|vhost| visit_vhost(vhost, visit));
    if state.last_incarnation > 0 {
        visit(Record::LastIncarnation(state.last_incarnation));
    }
    if state.last_node_number > 0 {
        visit(Record::LastNode(state.last_node_number));
    }
    state.nodes.values().for_each(|node| visit(Record::Node(node)));
    if state.cluster_id > 0 {
        visit(Record::ClusterId(state.cluster_id));
    }
    if state.last_token > 0 {
        visit(Record::LastToken(state.last_token));
    }
    state.locks.values().for_each(|lock| visit(Record::Lock(lock)));
    state.registers.values().for_each(|register| visit(Record::Register(register)));
    state.journals.values().for_each(|journal| visit(Record::Journal(journal)));
    state.forgotten.iter().for_each(|node| visit(Record::Forgotten(NodeId(*node))));
}

/// Visits every record of a vhost.
pub(crate) fn visit_vhost(vhost: &Arc<VhostState>, visit: &mut dyn FnMut(Record<'_>)) {
    visit(Record::Vhost(&vhost.vhost));
    for (limit, value) in &vhost.limits {
        visit(Record::VhostLimit(&vhost.vhost.name, *limit, *value));
    }
    vhost.permissions.values().for_each(|compiled| visit(Record::Permission(&compiled.permission)));
    for compiled in vhost.topic_permissions.values() {
        visit(Record::TopicPermission(&compiled.permission));
    }
    vhost.parameters.values().for_each(|parameter| visit(Record::Parameter(parameter)));
    vhost.policies.values().for_each(|compiled| visit(Record::Policy(&compiled.policy, false)));
    for compiled in vhost.operator_policies.values() {
        visit(Record::Policy(&compiled.policy, true));
    }
    vhost.exchanges.values().for_each(|exchange| visit(Record::Exchange(exchange)));
    vhost.queues.values().for_each(|queue| visit(Record::Queue(queue)));
    vhost.by_source.iter().for_each(|entry| visit(Record::Binding(&entry.0)));
    vhost.client_claims.values().for_each(|claim| visit(Record::ClientClaim(claim)));
    for (queue, state) in &vhost.session_states {
        visit(Record::SessionState(&vhost.vhost.name, queue, state));
    }
}
