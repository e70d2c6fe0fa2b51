//! Changes to policies and operator policies.

use std::sync::Arc;

use imbl::OrdMap;

use crate::checks::policy as check;
use crate::effective::best_match;
use crate::objects::Name;
use crate::objects::policy::Policy;
use crate::outcome::Outcome;
use crate::refusal::Result;
use crate::state::{CompiledPolicy, State};
use crate::state_machine::primitives::not_found;
use crate::store::record::Record;

impl State {
    pub(super) fn put_policy(
        &mut self,
        policy: Policy,
        operator: bool,
        out: &mut Outcome,
    ) -> Result {
        self.check_vhost_not_deleted(&policy.vhost)?;
        let new = Arc::new(check::compile(policy, operator)?);
        out.put_record(Record::Policy(&new.policy, operator));
        out.created = self.insert_policy(Arc::clone(&new), operator).is_none();
        self.on_policy_changed(&new.policy.vhost, &new.policy.name, operator, out);
        Ok(())
    }

    /// Returns the replaced policy, if any.
    pub(crate) fn insert_policy(
        &mut self,
        policy: Arc<CompiledPolicy>,
        operator: bool,
    ) -> Option<Arc<CompiledPolicy>> {
        let vhost = self.vhost_mut(&policy.policy.vhost).expect("the vhost was checked");
        vhost.charge(&*policy);
        let policies = if operator { &mut vhost.operator_policies } else { &mut vhost.policies };
        policies
            .insert(Arc::clone(&policy.policy.name), policy)
            .inspect(|old| vhost.release(&**old))
    }

    pub(super) fn delete_policy(
        &mut self,
        vhost: &Name,
        name: &Name,
        operator: bool,
        out: &mut Outcome,
    ) -> Result {
        let vhost_state = self.require_vhost_mut(vhost)?;
        let policies =
            if operator { &mut vhost_state.operator_policies } else { &mut vhost_state.policies };
        let old = policies.remove(name).ok_or_else(|| not_found("policy", name))?;
        vhost_state.release(&*old);
        out.deleted = true;
        out.delete_record(Record::Policy(&old.policy, operator));
        self.on_policy_changed(vhost, name, operator, out);
        Ok(())
    }

    /// Updates which policy applies to each object after the policy `name` was set or deleted.
    fn on_policy_changed(&mut self, vhost: &str, name: &str, operator: bool, out: &mut Outcome) {
        self.policy_changes += 1;
        let Some(state) = self.vhosts.get_mut(vhost).map(Arc::make_mut) else { return };
        let all = if operator { &state.operator_policies } else { &state.policies };
        let change = Change { all, name, new: all.get(name) };
        for queue in state.queues.values() {
            let mut policies = state.queue_policies.get(&queue.name).cloned().unwrap_or_default();
            let applies =
                |policy: &CompiledPolicy| policy.applies_to_queue(queue.kind, &queue.name);
            let denies =
                |policy: &CompiledPolicy| policy.denies_dead_letters(queue.kind, &queue.name);
            let is_denial_changed = !operator && change.update(&mut policies[2], denies);
            if change.update(&mut policies[usize::from(operator)], applies) || is_denial_changed {
                state.queue_policies.insert(Arc::clone(&queue.name), policies);
                out.queues_changed.push(queue.id);
            }
        }
        if operator {
            return;
        }
        for exchange in state.exchanges.values() {
            let mut policy = state.exchange_policies.get(&exchange.name).cloned();
            if change.update(&mut policy, |policy| policy.applies_to_exchange(&exchange.name)) {
                match policy {
                    Some(policy) => {
                        state.exchange_policies.insert(Arc::clone(&exchange.name), policy)
                    }
                    None => state.exchange_policies.remove(&exchange.name),
                };
                let (routes, alternate) =
                    (self.routes.vhost_mut(vhost), state.alternate_exchange(exchange));
                routes.set_alternate(&exchange.name, alternate);
            }
        }
    }
}

/// A policy that was set or deleted.
struct Change<'a> {
    /// The policies of its kind after the change.
    all: &'a OrdMap<Name, Arc<CompiledPolicy>>,
    name: &'a str,
    new: Option<&'a Arc<CompiledPolicy>>,
}

impl Change<'_> {
    /// Updates the policy of one object, and returns whether it has changed. Matches other patterns
    /// than the new one only if the object had the changed policy.
    fn update(
        &self,
        current: &mut Option<Arc<CompiledPolicy>>,
        applies: impl Fn(&CompiledPolicy) -> bool,
    ) -> bool {
        if current.as_ref().is_some_and(|current| *current.policy.name == *self.name) {
            *current = best_match(self.all.values(), applies).cloned();
            return true;
        }
        let is_new = |policy: &CompiledPolicy| *policy.policy.name == *self.name;
        let best =
            best_match(current.iter().chain(self.new), |policy| !is_new(policy) || applies(policy));
        let is_replaced = best.is_some_and(|best| is_new(best));
        if is_replaced {
            *current = self.new.cloned();
        }
        is_replaced
    }
}
