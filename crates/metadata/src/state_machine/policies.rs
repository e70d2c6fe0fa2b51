//! Changes to policies and operator policies.

use std::sync::Arc;

use crate::checks::policy as check;
use crate::limits::Footprint as _;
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
        let pattern = check::compile(&policy, operator)?;
        let vhost = Arc::clone(&policy.vhost);
        let new = Arc::new(CompiledPolicy { policy, pattern });
        out.put_record(Record::Policy(&new.policy, operator));
        let old = self.insert_policy(Arc::clone(&new), operator);
        out.created = old.is_none();
        self.on_policies_changed(&vhost, &[Some(new), old], out);
        Ok(())
    }

    /// Returns the replaced policy, if any.
    pub(crate) fn insert_policy(
        &mut self,
        policy: Arc<CompiledPolicy>,
        operator: bool,
    ) -> Option<Arc<CompiledPolicy>> {
        let vhost = self.vhost_mut(&policy.policy.vhost).expect("the vhost was checked");
        let policies = if operator { &mut vhost.operator_policies } else { &mut vhost.policies };
        vhost.footprint += policy.footprint();
        policies
            .insert(Arc::clone(&policy.policy.name), policy)
            .inspect(|old| vhost.footprint -= old.footprint())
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
        vhost_state.footprint -= old.footprint();
        out.deleted = true;
        out.delete_record(Record::Policy(&old.policy, operator));
        self.on_policies_changed(vhost, &[Some(old)], out);
        Ok(())
    }

    /// Reports the queues that match a changed policy and recomputes alternate exchanges.
    fn on_policies_changed(
        &mut self,
        vhost: &str,
        changed: &[Option<Arc<CompiledPolicy>>],
        out: &mut Outcome,
    ) {
        self.policy_changes += 1;
        let Some(vhost_state) = self.vhosts.get(vhost) else { return };
        for queue in vhost_state.queues.values() {
            let affected = changed.iter().flatten().any(|policy| policy.applies_to_queue(queue));
            if affected {
                out.queues_changed.push(queue.id);
            }
        }
        if !changed.iter().flatten().any(|policy| policy.policy.apply_to.covers_exchanges()) {
            return;
        }
        let alternates: Vec<_> = vhost_state
            .exchanges
            .values()
            .map(|exchange| (Arc::clone(&exchange.name), vhost_state.alternate_exchange(exchange)))
            .collect();
        let routes = self.routes.vhost_mut(vhost);
        for (exchange, alternate) in alternates {
            out.routes_changed |= routes.set_alternate(&exchange, alternate);
        }
    }
}
