//! The parts of MQTT sessions that are not ordinary queues and bindings.

use std::sync::Arc;

use amq_protocol_types::{AMQPValue, FieldTable};
use model::id::{NodeId, QueueId};
use model::mqtt::{TAKEN_OVER, is_subscription_queue, parse_session_queue, session_queues};
use model::refusal::{Refusal, code};
use model::version::V2;

use crate::objects::binding::{Binding, Destination};
use crate::objects::client_claim::ClientClaim;
use crate::objects::node::Node;
use crate::objects::queue::Queue;
use crate::outcome::Outcome;
use crate::refusal::Result;
use crate::state::{State, VhostState};
use crate::store::record::Record;

/// Marks a shared subscription that has lost a member to the maximum expiry.
const CUT_SHORT: &str = "x-mqtt-member-expired";

impl VhostState {
    /// Returns the claim that `claim` replaces.
    pub(crate) fn insert_claim(&mut self, claim: Arc<ClientClaim>) -> Option<Arc<ClientClaim>> {
        self.charge(&*claim);
        let previous = self.client_claims.insert(Arc::clone(&claim.client_id), claim);
        previous.inspect(|previous| self.release(&**previous))
    }
}

impl State {
    pub(super) fn claim_client_id(&mut self, claim: ClientClaim, out: &mut Outcome) -> Result {
        let [_, queue] = session_queues(&claim.client_id);
        // From version 2, the connection keeps the stored state current.
        out.session_state = if self.version() >= V2 {
            self.vhosts.get(&claim.vhost).and_then(|it| it.session_states.get(&*queue).cloned())
        } else {
            self.take_session_state(&claim.vhost, &queue, out)
        };
        let vhost = self.require_vhost_mut(&claim.vhost)?;
        out.put_record(Record::ClientClaim(&claim));
        let previous = vhost.insert_claim(Arc::new(claim));
        out.previous_owner = previous.as_ref().filter(|it| !it.is_closed()).map(|it| it.owner);
        out.replaced_claim = previous;
        Ok(())
    }

    /// Refuses a claim without a fence that would replace a will, which its node has not seen yet.
    pub(super) fn check_unfenced(&self, claim: &ClientClaim) -> Result {
        let old = self.client_claim(&claim.vhost, &claim.client_id);
        if self.version() >= V2 && old.is_some_and(|it| it.will.is_some()) {
            return Err(Refusal::new(code::CONNECTION_FORCED, TAKEN_OVER));
        }
        Ok(())
    }

    /// Refuses a connection that has lost its client ID.
    pub fn check_claim(&self, claim: &ClientClaim) -> Result {
        if self.has_claim(claim) {
            return Ok(());
        }
        Err(Refusal::new(code::CONNECTION_FORCED, TAKEN_OVER))
    }

    pub(super) fn release_client_id(
        &mut self,
        claim: &ClientClaim,
        state: Vec<u8>,
        out: &mut Outcome,
    ) {
        if self.has_claim(claim)
            && let Some(vhost) = self.vhost_mut(&claim.vhost)
        {
            if claim.will.is_some() {
                vhost.insert_claim(Arc::new(claim.clone()));
                out.put_record(Record::ClientClaim(claim));
            } else if let Some(removed) = vhost.client_claims.remove(&claim.client_id) {
                vhost.release(&*removed);
                out.delete_record(Record::ClientClaim(claim));
            }
            out.deleted = true;
            if !state.is_empty() {
                self.save_session(claim, state, out);
            }
        }
    }

    pub(super) fn save_session(&mut self, claim: &ClientClaim, state: Vec<u8>, out: &mut Outcome) {
        let [_, queue] = session_queues(&claim.client_id);
        if let Some(vhost) = self.vhost_mut(&claim.vhost)
            && let Some(queue) = vhost.queues.get(queue.as_str())
        {
            out.put_record(Record::SessionState(&claim.vhost, &queue.name, &state));
            vhost.session_states.insert(Arc::clone(&queue.name), state.into());
        }
    }

    /// Removes and returns the state of the session that has `queue`.
    pub(super) fn take_session_state(
        &mut self,
        vhost: &str,
        queue: &str,
        out: &mut Outcome,
    ) -> Option<Arc<[u8]>> {
        let state = self.vhost_mut(vhost)?.session_states.remove(queue)?;
        out.delete_record(Record::SessionState(vhost, queue, &state));
        Some(state)
    }

    /// A node that continues alone may have missed the claims that have outdated these states.
    pub(super) fn drop_session_states(&mut self, out: &mut Outcome) {
        for (name, vhost) in &self.vhosts.clone() {
            for queue in vhost.session_states.keys() {
                self.take_session_state(name, queue, out);
            }
        }
    }

    /// Whether this is the QoS 0 queue of a stored session. It ends with the session's other queue
    /// instead of expiring by itself, so that no client resumes half of its subscriptions.
    pub fn ends_with_session(&self, queue: &Queue) -> bool {
        let Some((client_id, 0)) = parse_session_queue(&queue.name) else { return false };
        let main = self.queue(&queue.vhost, &session_queues(client_id)[1]);
        main.is_some_and(|main| main.exclusive_owner.is_none())
    }

    /// Whether this is a queue of a session whose client ID no connection holds.
    pub fn is_session_offline(&self, queue: QueueId) -> bool {
        self.queue_by_id(queue).is_some_and(|queue| {
            parse_session_queue(&queue.name)
                .is_some_and(|(client_id, _)| self.client_claim(&queue.vhost, client_id).is_none())
        })
    }

    /// Deletes the queues for which [`Self::ends_with_session`] held before this command.
    pub(super) fn drop_rest_of_sessions(&mut self, out: &mut Outcome) {
        let stored = out.queues_deleted.iter().filter(|queue| queue.exclusive_owner.is_none());
        let rest = stored.filter_map(|main| match parse_session_queue(&main.name)? {
            (client_id, 1) => self.queue(&main.vhost, &session_queues(client_id)[0]),
            _ => None,
        });
        for queue in rest.filter(|it| !self.ends_with_session(it)).cloned().collect::<Vec<_>>() {
            self.drop_queue(&queue, out);
        }
    }

    /// The claims in all virtual hosts.
    pub fn client_claims(&self) -> impl Iterator<Item = &Arc<ClientClaim>> {
        self.vhosts.values().flat_map(|vhost| vhost.client_claims.values())
    }

    /// The claims that end with the boot of a node. The others remain until their wills are published.
    pub(super) fn claims_of(&self, node: &Node) -> impl Iterator<Item = &Arc<ClientClaim>> {
        self.client_claims().filter(|it| it.will.is_none() && it.owner.node() == node.number)
    }

    pub(super) fn end_clean_sessions(&mut self, node: NodeId, out: &mut Outcome) {
        let queues = self.all_queues().filter(|it| it.home == node && it.exclusive_owner.is_some());
        for queue in
            queues.filter(|it| is_subscription_queue(&it.name)).cloned().collect::<Vec<_>>()
        {
            self.drop_queue(&queue, out);
        }
    }

    pub(super) fn set_queue_argument(
        &mut self,
        id: QueueId,
        key: &str,
        value: Option<AMQPValue>,
        out: &mut Outcome,
    ) {
        let Some(old) = self.queue_by_id(id).cloned() else { return };
        let mut arguments = old.arguments.inner().clone();
        arguments.remove(key);
        arguments.extend(value.map(|value| (key.into(), value)));
        let queue =
            Arc::new(Queue { arguments: FieldTable::from(arguments), ..Queue::clone(&old) });
        out.put_record(Record::Queue(&queue));
        out.queues_changed.push(id);
        self.replace_queue(queue);
    }

    /// Ends the shared subscription of a membership that was removed, if it has no bindings left.
    pub(super) fn drop_empty_group(&mut self, membership: &Binding, out: &mut Outcome) {
        let Destination::Queue(name) = &membership.destination else { return };
        let Some(group) = self.queue(&membership.vhost, name).cloned() else { return };
        let is_empty =
            self.bindings_to(&membership.vhost, &membership.destination).next().is_none();
        match (is_empty, self.expires_with_member(&group, membership)) {
            (true, false) => self.drop_queue(&group, out),
            (false, true) => {
                self.set_queue_argument(group.id, CUT_SHORT, Some(AMQPValue::Boolean(true)), out);
            }
            _ => {}
        }
    }

    /// Whether the session of `membership` ends at the node's maximum expiry, which is also that of
    /// its `group`, or expires after one that did. The group is then left to expire too, so that it
    /// sets its messages aside.
    fn expires_with_member(&self, group: &Queue, membership: &Binding) -> bool {
        let expiry = |queue: &Queue| crate::arguments::integer(&queue.arguments, "x-expires");
        let member = membership.member_queue().and_then(|name| self.queue(&group.vhost, &name));
        self.has_safeguards()
            && member.is_some_and(|member| {
                self.is_session_offline(member.id)
                    && (group.arguments.contains_key(CUT_SHORT)
                        || expiry(member).is_some_and(|own| Some(own) == expiry(group)))
            })
    }
}

#[cfg(test)]
mod tests;
