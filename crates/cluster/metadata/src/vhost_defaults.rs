//! The limits and operator policies that a node's configuration gives to new vhosts.
//!
//! The proposing node adds them to the command that creates the vhost, so all replicas agree even
//! if their configurations differ.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::command::Command;
use crate::objects::Name;
use crate::objects::limit::VhostLimit;
use crate::objects::parameter::RESTORE_PARAMETER;
use crate::objects::policy::{ApplyTo, Policy};
use crate::pattern::Matcher;
use crate::state::State;

/// The groups of configuration keys, by their IDs.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct VhostDefaults {
    /// `default_limits.vhosts.ID.*`. Only the first group that matches a vhost applies.
    pub limits: BTreeMap<Name, Group>,
    /// `default_policies.operator.ID.*`. Each group that matches becomes a policy named ID.
    pub policies: BTreeMap<Name, Group>,
}

/// A set of limits, or an operator policy.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Group {
    /// A regular expression. Empty matches every vhost.
    pub vhost_pattern: String,
    /// For a policy. `None` matches every queue.
    pub queue_pattern: Option<String>,
    /// For a policy.
    pub apply_to: ApplyTo,
    /// The limits or the policy definition, with the names of the HTTP API.
    pub values: Map<String, Value>,
}

impl VhostDefaults {
    /// Returns the commands that must follow `command`, which are none unless it creates a vhost.
    pub fn commands_after(&self, state: &State, command: &Command) -> Vec<Command> {
        let vhost = match command {
            Command::Bootstrap(bootstrap) => &bootstrap.vhost,
            Command::PutVhost(vhost) => &vhost.name,
            _ => return Vec::new(),
        };
        // During a restore, they could refuse the queues of the backup or drop its messages.
        if state.vhost(vhost).is_some() || state.global_parameter(RESTORE_PARAMETER).is_some() {
            return Vec::new();
        }
        self.commands_for(vhost)
    }

    /// The commands that give a new vhost its defaults.
    pub fn commands_for(&self, vhost: &Name) -> Vec<Command> {
        let matches =
            |it: &Group| Matcher::pattern(&it.vhost_pattern).is_ok_and(|it| it.matches(vhost));
        let first = self.limits.values().find(|group| matches(group));
        let limits =
            first.into_iter().flat_map(|group| &group.values).filter_map(|(key, value)| {
                let (limit, value) = (VhostLimit::parse(key)?, value.as_i64()?);
                Some(Command::PutVhostLimit { vhost: Name::clone(vhost), limit, value })
            });
        let policies =
            self.policies.iter().filter(|(_, it)| matches(it)).map(|(name, group)| Policy {
                vhost: Name::clone(vhost),
                name: Name::clone(name),
                pattern: group.queue_pattern.as_deref().unwrap_or(".*").to_owned(),
                apply_to: group.apply_to,
                definition: group.values.clone(),
                priority: 0,
                owner: None,
            });
        limits.chain(policies.map(Command::PutOperatorPolicy)).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixture::state;
    use crate::objects::parameter::GlobalParameter;
    use crate::objects::vhost::Vhost;

    fn group(id: &str, vhost_pattern: &str, key: &str, value: i64) -> (Name, Group) {
        let values = Map::from_iter([(key.to_owned(), json!(value))]);
        (id.into(), Group { vhost_pattern: vhost_pattern.into(), values, ..Group::default() })
    }

    /// Puts a vhost, and returns its limits and the names of its operator policies.
    fn put(state: &mut State, vhost: &str) -> (Vec<(VhostLimit, i64)>, Vec<String>) {
        let defaults = VhostDefaults {
            limits: [group("1", "^a", "max-queues", 1), group("2", "", "max-connections", 2)]
                .into(),
            policies: [group("p", "^a", "max-length", 3), group("q", "", "expires", 4)].into(),
        };
        let put = Command::PutVhost(Vhost::named(vhost));
        let rest = defaults.commands_after(state, &put);
        state.apply(Command::Atomic([vec![put], rest].concat())).unwrap();
        let policies = state.operator_policies(vhost).map(|policy| policy.name.to_string());
        (state.vhost_limits(vhost).collect(), policies.collect())
    }

    #[test]
    fn new_vhost_gets_the_first_matching_limits_and_all_matching_policies() {
        let mut state = state();
        let (limits, policies) = put(&mut state, "a");
        assert_eq!(limits, [(VhostLimit::MaxQueues, 1)]);
        assert_eq!(policies, ["p", "q"]);
        let (limits, policies) = put(&mut state, "b");
        assert_eq!(limits, [(VhostLimit::MaxConnections, 2)]);
        assert_eq!(policies, ["q"]);
    }

    #[test]
    fn existing_and_restored_vhosts_get_nothing() {
        let mut state = state();
        assert_eq!(put(&mut state, "/"), (vec![], vec![]));
        let marker = GlobalParameter { name: RESTORE_PARAMETER.into(), value: json!("run") };
        state.apply(Command::PutGlobalParameter(marker)).unwrap();
        assert_eq!(put(&mut state, "a"), (vec![], vec![]));
    }
}
