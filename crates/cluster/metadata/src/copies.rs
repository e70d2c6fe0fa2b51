//! How many copies a classic queue should have, and RabbitMQ 3's `ha-*` keys that choose it.

use model::version::V2;
use serde_json::{Map, Value};

use crate::command::DeclareQueue;
use crate::objects::policy::Policy;
use crate::objects::queue::{Location, Queue, QueueKind};
use crate::scheduling::HISTORY_LENGTH;
use crate::state::State;

pub const MODE_KEY: &str = "ha-mode";
pub const PARAMS_KEY: &str = "ha-params";

/// The smallest group that outlasts the failure of any member.
pub const MIN_GROUP_SIZE: u64 = 3;

/// Whether a policy has any of the keys for mirrored queues.
pub fn has_mirroring_keys(definition: &Map<String, Value>) -> bool {
    definition.keys().any(|key| is_mirroring_key(key))
}

pub fn is_mirroring_key(key: &str) -> bool {
    key.starts_with("ha-")
}

/// Checks the dependencies between the `ha-*` keys.
pub(crate) fn check_policy(definition: &Map<String, Value>) -> Result<(), String> {
    let is_node_list = |nodes: &Vec<Value>| !nodes.is_empty() && nodes.iter().all(Value::is_string);
    let params = definition.get(PARAMS_KEY);
    let problem = match definition.get(MODE_KEY).and_then(Value::as_str) {
        None if has_mirroring_keys(definition) => "the other ha-* keys need ha-mode",
        Some("all") if params.is_some() => "ha-mode \"all\" takes no ha-params",
        Some("exactly") if params.and_then(Value::as_u64).is_none_or(|count| count == 0) => {
            "ha-mode \"exactly\" needs a positive integer in ha-params"
        }
        Some("nodes") if !params.and_then(Value::as_array).is_some_and(is_node_list) => {
            "ha-mode \"nodes\" needs a list of node names in ha-params"
        }
        _ => return Ok(()),
    };
    Err(problem.to_owned())
}

/// The odd number of copies that a policy and an operator policy ask for, or else `default`.
fn requested(policies: [Option<&Policy>; 2], default: u64) -> u64 {
    let mut definitions = policies.into_iter().rev().flatten().map(|policy| &policy.definition);
    match definitions.find(|definition| definition.contains_key(MODE_KEY)) {
        None => default,
        Some(definition) => match definition.get(PARAMS_KEY).and_then(Value::as_u64) {
            Some(count) => count | 1,
            None => default.max(MIN_GROUP_SIZE),
        },
    }
}

impl State {
    /// The number of nodes that can store queues.
    pub fn storing_node_count(&self) -> u64 {
        self.nodes().filter(|node| node.can_host_queues()).count() as u64
    }

    /// Lowers `copies` to the largest odd number of the storing nodes.
    fn within_nodes(&self, copies: u64) -> u64 {
        copies.min(self.storing_node_count().saturating_sub(1) | 1)
    }

    /// The number of copies that a classic queue should have. `default` is
    /// `classic_queue.group_size`. A cluster that is too small for a group does not lower it to one.
    pub fn target_copies(&self, queue: &Queue, default: u64) -> u64 {
        let Some(vhost) = self.vhosts.get(&queue.vhost).filter(|_| queue.durable) else { return 1 };
        let copies = requested(vhost.policies_of(queue), default);
        self.within_nodes(copies).max(copies.min(MIN_GROUP_SIZE))
    }

    /// Whether a classic queue should become a Raft group: for copies that enough nodes can store, or
    /// for its history. `default` is `classic_queue.group_size`.
    pub fn needs_conversion(&self, queue: &Queue, default: u64) -> bool {
        let needs_copies = self.is_convertible(queue)
            && self.version() >= V2
            && self.storing_node_count() >= MIN_GROUP_SIZE
            && self.target_copies(queue, default) > 1;
        needs_copies || self.lacks_group_for_history(queue)
    }

    /// Whether a classic queue should become a Raft group, even if that cannot grow.
    pub fn lacks_group_for_history(&self, queue: &Queue) -> bool {
        self.is_convertible(queue) && self.keeps_history(queue)
    }

    /// Whether a queue has the Raft group that a history needs, or can get one.
    pub fn can_keep_history(&self, queue: &Queue) -> bool {
        queue.has_raft_group() || self.is_convertible(queue)
    }

    /// Whether a history is configured. This is cheap for a queue that has none.
    pub fn keeps_history(&self, queue: &Queue) -> bool {
        let policies = self.vhosts.get(&queue.vhost).map_or_default(|it| it.policies_of(queue));
        let mut definitions = policies.into_iter().flatten().map(|it| &it.definition);
        (queue.sets("x-history-length") || definitions.any(|it| it.contains_key(HISTORY_LENGTH)))
            && self.effective_queue(queue).history_length.is_some()
    }

    /// Whether a queue is durable and stored only on its home node, and not in a journal that an
    /// operator has chosen.
    pub fn is_convertible(&self, queue: &Queue) -> bool {
        match queue.location() {
            Location::Node(_) => queue.durable,
            Location::Pair(name) => self
                .journal(name)
                .is_some_and(|it| it.is_from_retirement() && it.nodes().eq([queue.home])),
            Location::RaftGroup => false,
        }
    }

    /// The number of copies with which a classic queue starts.
    pub(crate) fn initial_copies(&self, declare: &DeclareQueue, default: u64) -> u64 {
        let Some(vhost) = self.vhosts.get(&declare.vhost) else { return 1 };
        if !self.may_start_in_group(declare) {
            return 1;
        }
        let [policy, operator, _] = vhost.match_queue(QueueKind::Classic, &declare.name);
        let policies = [&policy, &operator].map(|found| Some(&found.as_ref()?.policy));
        self.within_nodes(requested(policies, default))
    }

    /// Whether a classic queue may have members. They would cost a temporary one its speed for nothing.
    pub(crate) fn may_start_in_group(&self, declare: &DeclareQueue) -> bool {
        self.version() >= V2 && declare.durable && declare.exclusive_owner.is_none()
    }
}

#[cfg(test)]
mod tests;
