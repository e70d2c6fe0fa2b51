//! The definitions that make exchanges and queues follow other brokers.

use std::sync::Arc;

use imbl::ordset::DiffItem;
use serde_json::{Map, Value};

use crate::arguments;
use crate::objects::binding::Binding;
use crate::objects::exchange::{Exchange, SCHEDULE_EXCHANGE};
use crate::objects::policy::Policy;
use crate::objects::queue::Queue;
use crate::pattern::Matcher;
use crate::state::State;

/// The component of the parameters that describe other brokers, and the policy key that names one.
pub const UPSTREAM: &str = "federation-upstream";
/// The same for lists of upstreams.
pub const UPSTREAM_SET: &str = "federation-upstream-set";
/// The policy key that selects upstreams by a regular expression.
pub const UPSTREAM_PATTERN: &str = "federation-upstream-pattern";
/// The argument, and its value, that marks the objects which a link declares on its upstream.
pub const PURPOSE: (&str, &str) = ("x-internal-purpose", "federation");

const KEYS: [&str; 3] = [UPSTREAM, UPSTREAM_SET, UPSTREAM_PATTERN];

/// The key by which a policy selects upstreams, with its value.
pub fn selection(definition: &Map<String, Value>) -> Option<(&'static str, &str)> {
    KEYS.into_iter().find_map(|key| Some((key, definition.get(key)?.as_str()?)))
}

pub(crate) fn check_policy(definition: &Map<String, Value>) -> Result<(), String> {
    if KEYS.iter().filter(|key| definition.contains_key(**key)).count() > 1 {
        return Err(format!(
            "cannot specify {UPSTREAM}, {UPSTREAM_SET} or {UPSTREAM_PATTERN} together"
        ));
    }
    let Some((UPSTREAM_PATTERN, pattern)) = selection(definition) else { return Ok(()) };
    let compiled = Matcher::pattern(pattern);
    compiled.map(drop).map_err(|error| format!("{UPSTREAM_PATTERN} is invalid: {error}"))
}

/// An exchange or queue that can follow an upstream.
#[derive(Debug, Clone, Copy)]
pub enum Federated<'a> {
    Exchange(&'a Exchange),
    Queue(&'a Queue),
}

impl Federated<'_> {
    /// Clients cannot publish to the exchanges that are excluded. The queues belong to one client, or to
    /// a link, or have no demand.
    fn is_eligible(self) -> bool {
        match self {
            Self::Exchange(it) => !(it.internal || ["", SCHEDULE_EXCHANGE].contains(&&*it.name)),
            Self::Queue(it) => {
                it.kind.capabilities().destructive_reads
                    && !(it.is_internal() || it.auto_delete || it.exclusive_owner.is_some())
                    && !model::mqtt::is_subscription_queue(&it.name)
                    && arguments::string(&it.arguments, PURPOSE.0).as_deref() != Some(PURPOSE.1)
            }
        }
    }
}

impl State {
    /// The objects of `vhost` whose policy selects upstreams, exchanges first.
    pub fn federated(&self, vhost: &str) -> impl Iterator<Item = (Federated<'_>, &Policy)> {
        let federates = |policy: &Policy| selection(&policy.definition).is_some();
        let vhost = self.vhosts.get(vhost).filter(|_| self.policies(vhost).any(federates));
        let objects = vhost.into_iter().flat_map(|vhost| {
            let exchanges = vhost.exchange_policies.iter().filter_map(|(name, it)| {
                Some((Federated::Exchange(vhost.exchanges.get(name)?), &it.policy))
            });
            let queues = vhost.queue_policies.iter().filter_map(|(name, [policy, ..])| {
                let policy = &policy.as_ref()?.policy;
                Some((Federated::Queue(vhost.queues.get(name)?), policy))
            });
            exchanges.chain(queues)
        });
        objects.filter(move |(object, policy)| federates(policy) && object.is_eligible())
    }

    /// The bindings from `exchange` that were added (`true`) or removed since `earlier`. The cost follows
    /// the number of changes in `vhost`.
    pub fn binding_changes(
        &self,
        earlier: &Self,
        vhost: &str,
        exchange: &str,
    ) -> Vec<(bool, Arc<Binding>)> {
        let [old, new] = [earlier, self]
            .map(|it| it.vhosts.get(vhost).map_or_default(|it| it.by_source.clone()));
        let changes = old.diff(&new).map(|change| match change {
            DiffItem::Add(added) => (true, &added.0),
            DiffItem::Remove(removed) => (false, &removed.0),
        });
        let own = changes.filter(|(_, binding)| *binding.source == *exchange);
        own.map(|(is_added, binding)| (is_added, Arc::clone(binding))).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use crate::command::Command;
    use crate::fixture::{queue, state, to_queue};

    proptest! {
        #[test]
        fn binding_changes_lead_from_one_state_to_another(
            rounds in prop::collection::vec(prop::collection::vec((any::<[bool; 2]>(), 0..300_u16), 0..150), 1..8),
        ) {
            let (mut state, mut keys) = (state(), BTreeSet::new());
            state.apply(Command::DeclareQueue(queue("q"))).unwrap();
            for round in rounds {
                let earlier = state.clone();
                for ([is_bind, is_own], key) in round {
                    let source = if is_own { "amq.topic" } else { "amq.direct" };
                    let binding = to_queue(source, &key.to_string(), "q");
                    state.apply(if is_bind { Command::Bind(binding) } else { Command::Unbind(binding) }).unwrap();
                }
                for (is_added, binding) in state.binding_changes(&earlier, "/", "amq.topic") {
                    let key = binding.routing_key.clone();
                    let has_changed = if is_added { keys.insert(key) } else { keys.remove(&key) };
                    prop_assert!(has_changed);
                }
                prop_assert!(keys.iter().eq(state.bindings_from("/", "amq.topic").map(|it| &it.routing_key)));
            }
        }
    }
}
