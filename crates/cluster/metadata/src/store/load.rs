//! Rebuilds the state from store records.

use std::sync::Arc;

use model::version;
use serde::de::DeserializeOwned;

use crate::checks;
use crate::objects::Name;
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
use crate::state::State;
use crate::state_machine::users;
use crate::store::StoreError;
use crate::store::record::{self, VERSION};

/// Adds a record to the state. The objects it refers to must already be loaded, which tag order
/// guarantees.
#[expect(clippy::too_many_lines, reason = "an arm for each record")]
pub(super) fn insert_record(state: &mut State, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
    let tag = key.first().copied().unwrap_or_default();
    match tag {
        record::CLUSTER_VERSION => match decode(key, value)? {
            found @ ..=version::LATEST => state.version = found,
            found => {
                let reason = format!("cannot read the metadata: {}", version::too_new(found));
                return Err(StoreError { reason });
            }
        },
        record::APPLIED => {}
        record::LAST_INCARNATION => state.last_incarnation = decode(key, value)?,
        record::LAST_NODE => state.last_node_number = decode(key, value)?,
        record::NODE => {
            let node: Arc<Node> = decode(key, value)?;
            state.nodes.insert(node.id.0, node);
        }
        record::CLUSTER_ID => state.cluster_id = decode(key, value)?,
        record::LAST_TOKEN => state.last_token = decode(key, value)?,
        record::LOCK => {
            let lock: Arc<Lock> = decode(key, value)?;
            state.locks.insert(Arc::clone(&lock.id), lock);
        }
        record::REGISTER => {
            let register: Arc<Register> = decode(key, value)?;
            state.registers.insert(Arc::clone(&register.id), register);
        }
        record::JOURNAL => {
            let journal: Arc<Journal> = decode(key, value)?;
            state.journals.insert(Arc::clone(&journal.name), journal);
        }
        record::FORGOTTEN => {
            state.forgotten.insert(decode(key, value)?);
        }
        record::LAST_QUEUE => state.last_queue_id = decode(key, value)?,
        record::GLOBAL_PARAMETER => {
            let parameter: GlobalParameter = decode(key, value)?;
            state.global_parameters.insert(Arc::clone(&parameter.name), Arc::new(parameter));
        }
        record::USER => {
            let user: User = decode(key, value)?;
            state.users.insert(Arc::clone(&user.name), Arc::new(user));
        }
        record::USER_LIMIT => {
            let (user, limit, value): (Name, UserLimit, i64) = decode(key, value)?;
            state.user_limits.insert((user, limit), value);
        }
        record::VHOST => state.insert_vhost(decode(key, value)?),
        record::VHOST_LIMIT => {
            let (vhost, limit, value): (Name, VhostLimit, i64) = decode(key, value)?;
            let vhost =
                state.vhosts.get_mut(&vhost).ok_or_else(|| corrupt_record(key, &MISSING_VHOST))?;
            Arc::make_mut(vhost).limits.insert(limit, value);
        }
        record::PERMISSION => {
            let permission: Permission = decode(key, value)?;
            require_vhost(state, key, &permission.vhost)?;
            let compiled = users::compile_permission(permission)
                .map_err(|error| corrupt_record(key, &error))?;
            state.insert_permission(compiled);
        }
        record::TOPIC_PERMISSION => {
            let permission: Arc<TopicPermission> = decode(key, value)?;
            require_vhost(state, key, &permission.vhost)?;
            state.insert_topic_permission(permission);
        }
        record::PARAMETER => {
            let parameter: Arc<Parameter> = decode(key, value)?;
            require_vhost(state, key, &parameter.vhost)?;
            state.insert_parameter(parameter);
        }
        record::POLICY | record::OPERATOR_POLICY => {
            let operator = tag == record::OPERATOR_POLICY;
            let policy: Policy = decode(key, value)?;
            require_vhost(state, key, &policy.vhost)?;
            let compiled = checks::policy::compile(policy, operator)
                .map_err(|error| corrupt_record(key, &error))?;
            state.insert_policy(Arc::new(compiled), operator);
        }
        record::EXCHANGE => {
            let exchange: Arc<Exchange> = decode(key, value)?;
            require_vhost(state, key, &exchange.vhost)?;
            state.insert_exchange(&exchange);
        }
        record::QUEUE => {
            let queue: Arc<Queue> = decode(key, value)?;
            require_vhost(state, key, &queue.vhost)?;
            state.insert_queue(queue);
        }
        record::BINDING => {
            let binding: Arc<Binding> = decode(key, value)?;
            let vhost = &binding.vhost;
            let has_destination = match &binding.destination {
                Destination::Queue(name) => state.queue(vhost, name).is_some(),
                Destination::Exchange(name) => state.exchange(vhost, name).is_some(),
            };
            if !has_destination || state.exchange(vhost, &binding.source).is_none() {
                return Err(corrupt_record(key, &"binding source or destination is missing"));
            }
            state.insert_binding(binding);
        }
        record::CLIENT_CLAIM => {
            let claim: Arc<ClientClaim> = decode(key, value)?;
            let vhost = state.vhosts.get_mut(&claim.vhost);
            let vhost = vhost.ok_or_else(|| corrupt_record(key, &MISSING_VHOST))?;
            Arc::make_mut(vhost).insert_claim(claim);
        }
        record::SESSION_STATE => {
            let (vhost, queue, session): (Name, Name, Arc<[u8]>) = decode(key, value)?;
            let vhost =
                state.vhosts.get_mut(&vhost).ok_or_else(|| corrupt_record(key, &MISSING_VHOST))?;
            Arc::make_mut(vhost).session_states.insert(queue, session);
        }
        record::LOST_SESSION => {}
        _ => return Err(corrupt_record(key, &"unknown record type")),
    }
    Ok(())
}

const MISSING_VHOST: &str = "vhost is missing";

fn require_vhost(state: &State, key: &[u8], vhost: &str) -> Result<(), StoreError> {
    if state.vhosts.contains_key(vhost) { Ok(()) } else { Err(corrupt_record(key, &MISSING_VHOST)) }
}

fn decode<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T, StoreError> {
    match value.split_first() {
        Some((&VERSION, json)) => {
            crate::json::decode(json).map_err(|error| corrupt_record(key, &error))
        }
        Some((version, _)) => Err(corrupt_record(
            key,
            &format_args!("unsupported version {version} (expected {VERSION})"),
        )),
        None => Err(corrupt_record(key, &"empty value")),
    }
}

fn corrupt_record(key: &[u8], reason: &dyn std::fmt::Display) -> StoreError {
    StoreError {
        reason: format!("failed to load metadata record {}: {reason}", key.escape_ascii()),
    }
}
