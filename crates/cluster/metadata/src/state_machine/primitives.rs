//! Primitive mutations that keep the indexes, routing table and store records consistent.
//!
//! Inserting or replacing an object panics if its vhost is missing.

use std::sync::Arc;

use crate::effective::best_match;
use crate::objects::binding::{Binding, Destination};
use crate::objects::exchange::Exchange;
use crate::objects::queue::Queue;
use crate::outcome::Outcome;
use crate::refusal::{Refusal, Result};
use crate::state::{ByDestination, BySource, State, VhostState};
use crate::store::record::Record;

impl State {
    /// Returns a vhost for mutation, making a shallow copy if a snapshot shares it.
    pub(super) fn vhost_mut(&mut self, name: &str) -> Option<&mut VhostState> {
        self.vhosts.get_mut(name).map(Arc::make_mut)
    }

    /// Like `vhost_mut`, but refuses with 404 if the vhost is missing.
    pub(super) fn require_vhost_mut(&mut self, name: &str) -> Result<&mut VhostState> {
        self.vhost_mut(name).ok_or_else(|| vhost_not_found(name))
    }

    pub(crate) fn insert_exchange(&mut self, exchange: &Arc<Exchange>) {
        let vhost = self.vhost_mut(&exchange.vhost).expect("the vhost was checked");
        let policy = best_match(vhost.policies.values(), |policy| {
            policy.applies_to_exchange(&exchange.name)
        });
        if let Some(policy) = policy {
            vhost.exchange_policies.insert(Arc::clone(&exchange.name), Arc::clone(policy));
        }
        let alternate = vhost.alternate_exchange(exchange);
        vhost.name_bytes += exchange.name.len();
        vhost.charge(&**exchange);
        vhost.exchanges.insert(Arc::clone(&exchange.name), Arc::clone(exchange));
        self.routes.vhost_mut(&exchange.vhost).add_exchange(exchange, alternate);
    }

    pub(crate) fn insert_queue(&mut self, queue: Arc<Queue>) {
        self.last_queue_id = self.last_queue_id.max(queue.id.0);
        if let Some(owner) = queue.exclusive_owner {
            self.exclusive_by_owner.insert((owner.0, queue.id.0));
        }
        self.queues_by_id.insert(queue.id.0, Arc::clone(&queue));
        self.routes.vhost_mut(&queue.vhost).add_queue(&queue);
        let vhost = self.vhost_mut(&queue.vhost).expect("the vhost was checked");
        let policies = vhost.match_queue(queue.kind, &queue.name);
        if policies.iter().any(Option::is_some) {
            vhost.queue_policies.insert(Arc::clone(&queue.name), policies);
        }
        vhost.name_bytes += queue.name.len();
        vhost.charge(&*queue);
        vhost.queues.insert(Arc::clone(&queue.name), queue);
    }

    /// Replaces the record of an existing queue without changing its routes.
    pub(super) fn replace_queue(&mut self, queue: Arc<Queue>) {
        self.queues_by_id.insert(queue.id.0, Arc::clone(&queue));
        let vhost = self.vhost_mut(&queue.vhost).expect("a queue has a vhost");
        vhost.charge(&*queue);
        if let Some(old) = vhost.queues.insert(Arc::clone(&queue.name), queue) {
            vhost.release(&*old);
        }
    }

    /// # Panics
    /// If the source or destination is missing.
    pub(crate) fn insert_binding(&mut self, binding: Arc<Binding>) {
        self.routes.vhost_mut(&binding.vhost).bind(&binding);
        let vhost = self.vhost_mut(&binding.vhost).expect("the vhost was checked");
        vhost.charge(&*binding);
        vhost.by_source.insert(BySource(Arc::clone(&binding)));
        if let Some(member) = binding.member_queue() {
            vhost.by_member.insert((member, ByDestination(Arc::clone(&binding))));
        }
        vhost.by_destination.insert(ByDestination(binding));
    }

    /// Removes bindings and cascades to auto-delete exchanges that lose their last outgoing
    /// binding. Uses a work list instead of recursion, because exchange chains can be long.
    pub(super) fn remove_bindings(&mut self, mut to_delete: Vec<Arc<Binding>>, out: &mut Outcome) {
        while let Some(binding) = to_delete.pop() {
            let Some(vhost) = self.vhost_mut(&binding.vhost) else { continue };
            let Some(stored) = vhost.by_source.remove(&BySource(Arc::clone(&binding))) else {
                continue;
            };
            vhost.release(&*stored.0);
            vhost.by_destination.remove(&ByDestination(Arc::clone(&binding)));
            let member = binding.member_queue();
            if let Some(member) = &member {
                vhost.by_member.remove(&(Arc::clone(member), ByDestination(Arc::clone(&binding))));
            }
            let was_last = vhost.bindings_from(&binding.source).next().is_none();
            let source = vhost.exchanges.get(&binding.source).cloned();
            self.routes.vhost_mut(&binding.vhost).unbind(&binding);
            out.delete_record(Record::Binding(&binding));
            if let Some(source) =
                source.filter(|source| was_last && source.is_deleted_when_unbound())
            {
                to_delete.extend(self.remove_exchange(&source, out));
            }
            if member.is_some() {
                self.drop_empty_group(&binding, out);
            }
            out.bindings_deleted.push(binding);
        }
    }

    /// Removes an exchange without outgoing bindings, and its delay queue. Returns the bindings
    /// that lead to the exchange.
    fn remove_exchange(
        &mut self,
        exchange: &Arc<Exchange>,
        out: &mut Outcome,
    ) -> Vec<Arc<Binding>> {
        if let Some(queue) = self.delay_queue(&exchange.vhost, &exchange.name).cloned() {
            self.drop_queue(&queue, out);
        }
        let vhost = self.vhost_mut(&exchange.vhost).expect("an exchange has a vhost");
        vhost.exchanges.remove(&exchange.name);
        vhost.release(&**exchange);
        vhost.name_bytes -= exchange.name.len();
        vhost.exchange_policies.remove(&exchange.name);
        let destination = Destination::Exchange(Arc::clone(&exchange.name));
        let incoming = vhost.bindings_to(&destination).cloned().collect();
        self.routes.vhost_mut(&exchange.vhost).remove_exchange(&exchange.name);
        out.delete_record(Record::Exchange(exchange));
        out.exchanges_deleted.push(Arc::clone(exchange));
        incoming
    }

    /// Removes an exchange with all bindings from and to it.
    pub(super) fn drop_exchange(&mut self, exchange: &Arc<Exchange>, out: &mut Outcome) {
        let outgoing = self.bindings_from(&exchange.vhost, &exchange.name).cloned().collect();
        self.remove_bindings(outgoing, out);
        // An auto-delete exchange was already removed with its last binding.
        if self.exchange(&exchange.vhost, &exchange.name).is_some() {
            let incoming = self.remove_exchange(exchange, out);
            self.remove_bindings(incoming, out);
        }
    }

    pub(super) fn drop_queues(&mut self, predicate: impl Fn(&Queue) -> bool, out: &mut Outcome) {
        let to_delete: Vec<_> =
            self.all_queues().filter(|queue| predicate(queue)).cloned().collect();
        for queue in to_delete {
            self.drop_queue(&queue, out);
        }
    }

    /// Removes a queue with all bindings to it, and its memberships in shared subscriptions.
    pub(super) fn drop_queue(&mut self, queue: &Arc<Queue>, out: &mut Outcome) {
        let destination = Destination::Queue(Arc::clone(&queue.name));
        let incoming = self.bindings_to(&queue.vhost, &destination);
        let bindings =
            incoming.chain(self.memberships(&queue.vhost, &queue.name)).cloned().collect();
        self.remove_bindings(bindings, out);
        // The queue of a shared subscription is removed with its last member.
        if self.queue_by_id(queue.id).is_none() {
            return;
        }
        if let Some(owner) = queue.exclusive_owner {
            self.exclusive_by_owner.remove(&(owner.0, queue.id.0));
        }
        self.take_session_state(&queue.vhost, &queue.name, out);
        self.queues_by_id.remove(&queue.id.0);
        self.routes.vhost_mut(&queue.vhost).remove_queue(&queue.name);
        let vhost = self.vhost_mut(&queue.vhost).expect("a queue has a vhost");
        if let Some(old) = vhost.queues.remove(&queue.name) {
            vhost.release(&*old);
        }
        vhost.name_bytes -= queue.name.len();
        vhost.queue_policies.remove(&queue.name);
        out.delete_record(Record::Queue(queue));
        out.queues_deleted.push(Arc::clone(queue));
    }
}

pub(super) fn vhost_not_found(name: &str) -> Refusal {
    Refusal::not_found(format!("vhost '{name}' not found"))
}

pub(super) fn not_found(object_type: &str, name: &str) -> Refusal {
    Refusal::not_found(format!("no {object_type} '{name}'"))
}
