//! Command application.
//!
//! Each command is atomic: it is either fully applied or refused. The `primitives` module keeps the
//! indexes, the routing table and the store records consistent with each other.

mod bootstrap;
mod conversion;
mod coordination;
mod exchanges;
mod journals;
mod members;
mod mqtt;
mod nodes;
mod parameters;
mod policies;
mod primitives;
mod queues;
pub(crate) mod users;
mod vhosts;

use amq_protocol_types::AMQPValue;
use model::id::NodeId;

use crate::command::Command;
use crate::outcome::Outcome;
use crate::refusal::Result;
use crate::state::State;

impl State {
    /// Applies a command. The result depends only on the state and the command.
    ///
    /// # Errors
    /// Returns the refusal to send to the client. A refused command leaves the state unchanged.
    pub fn apply(&mut self, command: Command) -> Result<Outcome> {
        let mut outcome = Outcome::default();
        if let Command::ClaimClientId(claim) = &command {
            self.check_unfenced(claim)?;
        }
        self.apply_into(command, &mut outcome)?;
        self.drop_rest_of_sessions(&mut outcome);
        Ok(outcome)
    }

    #[expect(clippy::too_many_lines, reason = "an arm for each command")]
    fn apply_into(&mut self, command: Command, out: &mut Outcome) -> Result {
        command.check_limits()?;
        match command {
            Command::Bootstrap(bootstrap) => self.bootstrap(bootstrap, out)?,
            Command::PutVhost(vhost) => self.put_vhost(vhost, out)?,
            Command::DeleteVhost { name } => self.delete_vhost(&name, out)?,
            Command::SetTracing { vhost, enabled } => self.set_tracing(&vhost, enabled, out)?,
            Command::PutUser(user) => self.put_user(user, out)?,
            Command::DeleteUser { name } => self.delete_user(&name, out)?,
            Command::PutPermission(permission) => self.put_permission(permission, out)?,
            Command::DeletePermission { vhost, user } => {
                self.delete_permission(&vhost, &user, out)?;
            }
            Command::PutTopicPermission(permission) => {
                self.put_topic_permission(permission, out)?;
            }
            Command::DeleteTopicPermission { vhost, user, exchange } => {
                self.delete_topic_permission(&vhost, &user, exchange.as_deref(), out)?;
            }
            Command::DeclareExchange(declare) => self.declare_exchange(declare, out)?,
            Command::DeleteExchange { vhost, name, if_unused } => {
                self.delete_exchange(&vhost, &name, if_unused, out)?;
            }
            Command::DeclareQueue(declare) => self.declare_queue(declare, out)?,
            Command::DeleteQueue { vhost, name, id, term } => {
                self.delete_queue(&vhost, &name, id, term, out)?;
            }
            Command::RecreateQueue { queue, node } => self.recreate_queue(queue, NodeId(node), out),
            Command::DeleteExclusiveQueues { owner } => self.delete_exclusive_queues(owner, out),
            Command::SetQueueExpiry { queue, expires_ms } => {
                let value = expires_ms.map(|ms| AMQPValue::LongLongInt(ms.cast_signed()));
                self.set_queue_argument(queue, "x-expires", value, out);
            }
            Command::SetSessionOwner { queue, owner } => {
                let value = Some(AMQPValue::LongString(owner.into()));
                self.set_queue_argument(queue, model::mqtt::OWNER_ARGUMENT, value, out);
            }
            Command::SetQueuePaused { vhost, name, paused } => {
                self.set_queue_paused(&vhost, &name, paused, out)?;
            }
            Command::SetGroupPaused { vhost, name, group, paused } => {
                self.set_group_paused(&vhost, &name, group, paused, out)?;
            }
            Command::ChangeQueue { vhost, name, changes } => {
                self.change_queue(&vhost, &name, changes, out)?;
            }
            Command::Fenced { claim, command } => {
                self.check_claim(&claim)?;
                self.apply_into(*command, out)?;
            }
            Command::ClaimClientId(claim) => self.claim_client_id(claim, out)?,
            Command::ReleaseClientId { claim, state } => self.release_client_id(&claim, state, out),
            Command::SaveSession { claim, state } => {
                self.check_claim(&claim)?;
                self.save_session(&claim, state, out);
            }
            Command::Bind(binding) => self.bind(binding, out)?,
            Command::Unbind(binding) => self.unbind(binding, out),
            Command::PutPolicy(policy) => self.put_policy(policy, false, out)?,
            Command::DeletePolicy { vhost, name } => {
                self.delete_policy(&vhost, &name, false, out)?;
            }
            Command::PutOperatorPolicy(policy) => self.put_policy(policy, true, out)?,
            Command::DeleteOperatorPolicy { vhost, name } => {
                self.delete_policy(&vhost, &name, true, out)?;
            }
            Command::Atomic(parts) => {
                let mut next = self.clone();
                parts.into_iter().try_for_each(|part| next.apply_into(part, out))?;
                *self = next;
            }
            Command::PutVhostLimit { vhost, limit, value } => {
                self.put_vhost_limit(&vhost, limit, value, out)?;
            }
            Command::DeleteVhostLimit { vhost, limit } => {
                self.delete_vhost_limit(&vhost, limit, out)?;
            }
            Command::PutUserLimit { user, limit, value } => {
                self.put_user_limit(&user, limit, value, out)?;
            }
            Command::DeleteUserLimit { user, limit } => {
                self.delete_user_limit(&user, limit, out)?;
            }
            Command::PutParameter(parameter) => self.put_parameter(parameter, out)?,
            Command::DeleteParameter { component, vhost, name } => {
                self.delete_parameter(&component, &vhost, &name, out)?;
            }
            Command::PutGlobalParameter(parameter) => self.put_global_parameter(parameter, out),
            Command::DeleteGlobalParameter { name } => self.delete_global_parameter(&name, out)?,
            Command::PutNode(put) => self.put_node(put, out)?,
            Command::BootEnded { id, boot } => self.on_boot_ended(NodeId(id), boot, out),
            Command::EndCleanSessions { node } => self.end_clean_sessions(NodeId(node), out),
            Command::RaiseVersion(version) => self.raise_version(version, out)?,
            Command::ForgetNode { id } => self.forget_node(NodeId(id), out)?,
            Command::SetMaintenance { id, enabled } => {
                self.set_maintenance(NodeId(id), enabled, out)?;
            }
            Command::AddMember { queue, node } => {
                self.add_member(queue, NodeId(node), None, out)?;
            }
            Command::RelocateMember { queue, from, to } => {
                self.add_member(queue, NodeId(to), Some(NodeId(from)), out)?;
            }
            Command::MembersStarted(members) => self.mark_members_started(&members, out),
            Command::SetHomes(homes) => self.set_homes(&homes, out),
            Command::MemberLost(member) => self.mark_member_lost(member, out),
            Command::ForceShrink(member) => self.force_shrink(member, out)?,
            Command::RemoveMember(member) => self.remove_member(member, out),
            Command::WithdrawMember(member) => self.withdraw_member(member, out),
            Command::Convert(change) => self.convert(change, out)?,
            Command::Coordinate(change) => self.coordinate(change, out)?,
            Command::ChangeJournal(change) => self.change_journal(change, out)?,
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
