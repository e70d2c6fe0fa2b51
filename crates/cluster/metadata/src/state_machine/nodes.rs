//! Node registration, restart, replacement and removal.

use std::sync::Arc;

use model::id::NodeId;
use model::version::V2;

use crate::command::PutNode;
use crate::objects::node::Node;
use crate::objects::queue::Queue;
use crate::objects::queue::QueueKind;
use crate::outcome::Outcome;
use crate::refusal::{Refusal, Result};
use crate::state::State;
use crate::state_machine::primitives::not_found;
use crate::store::record::Record;

impl State {
    /// Maximum number of nodes that can ever join. The node number must fit into a connection ID.
    pub const MAX_NODES: u16 = 4095;

    pub(super) fn put_node(&mut self, put: PutNode, out: &mut Outcome) -> Result {
        let PutNode { id, name, address, role, boot, boot_nonces, boot_ends, zone, max_version } =
            put;
        let id = NodeId(id);
        if self.was_forgotten(id) {
            return Err(Refusal::not_allowed(format!("node '{name}' was forgotten")));
        }
        self.check_version(&name, max_version.unwrap_or(model::version::INITIAL))?;
        let number = match self.node(id).cloned() {
            Some(existing) if existing.lost => {
                return Err(Refusal::not_allowed(format!(
                    "node {id} was replaced by a new node named '{}'",
                    existing.name
                )));
            }
            Some(existing) if existing.supersedes(boot, &boot_nonces) => {
                return Err(Refusal::not_allowed(format!(
                    "boot {boot} of node '{name}' conflicts with registered boot {}; the data \
                     directory is outdated or a copy",
                    existing.boot
                )));
            }
            Some(existing) => {
                if existing.boot < boot {
                    self.drop_transient_objects(&existing, out);
                    self.release_locks_of_earlier_boots(id.0, boot, out);
                    self.abandon_conversions_of(id, out);
                    if self.is_only_node(id) {
                        self.drop_transient_exchanges(out);
                    }
                }
                existing.number
            }
            None => {
                if self.last_node_number >= Self::MAX_NODES {
                    return Err(Refusal::not_allowed(format!(
                        "cannot add node '{name}': the cluster has reached its lifetime limit of \
                         {} nodes",
                        Self::MAX_NODES
                    )));
                }
                self.last_node_number += 1;
                out.put_record(Record::LastNode(self.last_node_number));
                out.created = true;
                self.last_node_number
            }
        };
        let replaced = self.nodes().filter(|node| node.name == name && node.id != id && !node.lost);
        for old in replaced.cloned().collect::<Vec<_>>() {
            self.drop_transient_objects(&old, out);
            self.insert_node(Node { lost: true, ..Node::clone(&old) }, out);
        }
        let same_boot = self.node(id).filter(|existing| existing.boot == boot);
        let maintenance = same_boot.is_some_and(|existing| existing.maintenance);
        let lost = false;
        // A command without nonces keeps the recorded nonce.
        let recorded_nonce = same_boot.map_or(0, |existing| existing.boot_nonce);
        let boot_nonce = boot_nonces.last().copied().unwrap_or(recorded_nonce);
        let earlier_boots = self.node(id).map(|existing| existing.boots_before(boot, boot_ends));
        let node = Node {
            id,
            name,
            number,
            address,
            role,
            boot,
            boot_nonce,
            earlier_boots: earlier_boots.unwrap_or_default(),
            zone,
            lost,
            maintenance,
            max_version,
        };
        let (can_host, name) = (node.can_host_queues(), Arc::clone(&node.name));
        self.insert_node(node, out);
        self.inherit_copies(&name, id, can_host, out);
        Ok(())
    }

    /// Checks that a node which supports cluster versions up to `max_version` may be a member.
    ///
    /// # Errors
    /// 530, with instructions for the operator.
    pub fn check_version(&self, name: &str, max_version: u8) -> Result {
        if max_version >= self.version() {
            return Ok(());
        }
        Err(Refusal::not_allowed(format!(
            "node '{name}' supports cluster version {max_version}, but the upgrade to version {} \
             has been finalised; install the release that the other nodes run",
            self.version()
        )))
    }

    pub(super) fn raise_version(&mut self, version: u8, out: &mut Outcome) -> Result {
        if let Some((node, _)) = self.supported_versions().find(|(_, max)| *max < version) {
            return Err(Refusal::precondition(format!(
                "cannot finalise the upgrade, because node '{}' runs an older release; upgrade or \
                 forget that node",
                node.name
            )));
        }
        if version > self.version() {
            self.version = version;
            out.put_record(Record::Version(version));
            // Effective settings depend on the version.
            out.queues_changed.extend(self.all_queues().map(|queue| queue.id));
            if version == V2 {
                self.clear_homes(out);
            }
        }
        Ok(())
    }

    /// Assigns the journal copies and durable classic queues of a wiped node's previous
    /// incarnations to its new incarnation. A witness gets the queues too, or they would stay down.
    fn inherit_copies(&mut self, name: &str, id: NodeId, can_host: bool, out: &mut Outcome) {
        let wiped = self.nodes().filter(|node| node.lost && *node.name == *name);
        for old in wiped.map(|node| node.id).collect::<Vec<_>>() {
            if can_host {
                self.reassign_copies(old, id, out);
            }
            if self.version() >= V2 {
                self.recreate_moved_queues(old, id, out);
            }
            let queues = self.all_queues().filter(|queue| {
                queue.is_local_to(old)
                    || (queue.kind == QueueKind::Classic && queue.nodes().eq([old]))
            });
            for queue in queues.map(|queue| queue.id).collect::<Vec<_>>() {
                self.recreate_queue(queue, id, out);
            }
        }
    }

    pub(super) fn set_maintenance(
        &mut self,
        id: NodeId,
        enabled: bool,
        out: &mut Outcome,
    ) -> Result {
        let node = self.require_node(id)?;
        if node.maintenance != enabled {
            self.insert_node(Node { maintenance: enabled, ..Node::clone(&node) }, out);
            // The named journals of a drained node also store transient messages.
            let hosted = self.all_queues().filter(|queue| queue.is_paired() && queue.home == id);
            out.queues_changed.extend(hosted.map(|queue| queue.id));
        }
        Ok(())
    }

    pub(super) fn on_boot_ended(&mut self, id: NodeId, boot: u64, out: &mut Outcome) {
        // If a later boot is registered, the transient queues belong to that boot.
        if let Some(node) = self.node(id).filter(|node| node.boot <= boot).cloned() {
            self.drop_transient_objects(&node, out);
        }
    }

    pub(super) fn forget_node(&mut self, id: NodeId, out: &mut Outcome) -> Result {
        let node = self.require_node(id)?;
        self.drop_transient_objects(&node, out);
        self.drop_queues(|queue| queue.is_local_to(id), out);
        self.forget_copies(id, out);
        self.nodes.remove(&id.0);
        out.delete_record(Record::Node(&node));
        self.forgotten.insert(id.0);
        out.put_record(Record::Forgotten(id));
        out.deleted = true;
        Ok(())
    }

    pub(super) fn require_node(&self, id: NodeId) -> Result<Arc<Node>> {
        self.node(id).cloned().ok_or_else(|| not_found("node", &id.to_string()))
    }

    fn insert_node(&mut self, node: Node, out: &mut Outcome) {
        let node = Arc::new(node);
        out.put_record(Record::Node(&node));
        self.nodes.insert(node.id.0, node);
    }

    /// Deletes the queues that do not survive a restart of the node: the exclusive queues of its
    /// connections and the non-durable queues it hosts.
    /// Also releases the client IDs of its connections.
    fn drop_transient_objects(&mut self, node: &Node, out: &mut Outcome) {
        self.drop_queues(|queue| is_transient_on(queue, node), out);
        for claim in self.claims_of(node).cloned().collect::<Vec<_>>() {
            self.release_client_id(&claim, Vec::new(), out);
        }
    }

    fn drop_transient_exchanges(&mut self, out: &mut Outcome) {
        let exchanges = self.vhosts.values().flat_map(|vhost| vhost.exchanges.values());
        let transient: Vec<_> =
            exchanges.filter(|exchange| !exchange.survives_restart()).cloned().collect();
        for exchange in transient {
            // The exchange may have been auto-deleted in an earlier iteration.
            if self.exchange(&exchange.vhost, &exchange.name).is_some() {
                self.drop_exchange(&exchange, out);
            }
        }
    }

    /// Whether no node other than `id` is registered, apart from previous incarnations.
    pub fn is_only_node(&self, id: NodeId) -> bool {
        self.nodes().all(|node| node.id == id || node.lost)
    }

    /// Whether any queue or claim to a client ID would be deleted by a restart of the node.
    pub fn has_transient_objects(&self, node: &Node) -> bool {
        self.all_queues().any(|queue| is_transient_on(queue, node))
            || self.claims_of(node).next().is_some()
    }
}

fn is_transient_on(queue: &Queue, node: &Node) -> bool {
    match queue.exclusive_owner {
        Some(owner) => owner.node() == node.number,
        None => !queue.durable && queue.home == node.id,
    }
}

#[cfg(test)]
mod tests {
    use model::id::ConnectionId;

    use super::*;
    use crate::command::{Command, DeclareQueue};
    use crate::fixture::{StateExt, exclusive, put_node as put, queue, state};
    use crate::objects::node::NodeRole;

    #[test]
    fn boot_from_copied_data_directory_is_refused() {
        let register_boot = |boot, boot_nonces: &[u64]| match put(7, "a", boot) {
            Command::PutNode(put) => {
                Command::PutNode(PutNode { boot_nonces: boot_nonces.to_vec(), ..put })
            }
            other => other,
        };
        let mut state = state();
        state.apply(register_boot(1, &[11])).unwrap();
        state.apply(register_boot(1, &[11])).unwrap();
        // Two copies of the directory diverge after the first boot.
        state.apply(register_boot(2, &[11, 22])).unwrap();
        for copy in [register_boot(2, &[11, 12]), register_boot(3, &[11, 12, 13])] {
            let refusal = state.expect_refusal(copy);
            assert!(refusal.text.contains("conflicts with registered boot"), "{refusal}");
        }
        // Gaps in boot numbers are accepted if the list contains the registered nonce.
        state.apply(register_boot(5, &[22, 24, 25])).unwrap();
        state.apply(register_boot(6, &[22, 24, 25, 26])).unwrap();
        assert_eq!(state.node(NodeId(7)).unwrap().boot_nonce, 26);
        // A record without a nonce skips the check.
        state.apply(put(7, "a", 7)).unwrap();
        state.apply(register_boot(8, &[88])).unwrap();
    }

    #[test]
    fn node_numbers_are_never_reused() {
        let mut state = state();
        assert!(state.apply(put(7, "a", 1)).unwrap().created);
        assert!(state.apply(put(5, "b", 1)).unwrap().created);
        let rebooted = state.apply(put(7, "a", 2)).unwrap();
        assert!(!rebooted.created);
        let numbers: Vec<_> =
            state.nodes().map(|node| (node.id.0, node.number, node.boot)).collect();
        assert_eq!(numbers, [(5, 2, 1), (7, 1, 2)]);
        let refusal = state.expect_refusal(put(7, "a", 1));
        assert!(
            refusal.text.contains("boot 1 of node 'a' conflicts with registered boot 2"),
            "{refusal}"
        );
        state.apply(Command::ForgetNode { id: 5 }).unwrap();
        state.apply(put(9, "c", 1)).unwrap();
        assert_eq!(state.node(NodeId(9)).unwrap().number, 3);
        state.expect_refusal(Command::ForgetNode { id: 5 });
    }

    #[test]
    fn forgotten_node_cannot_rejoin() {
        let mut state = state();
        state.apply(put(7, "a", 1)).unwrap();
        state.apply(put(5, "b", 1)).unwrap();
        assert!(!state.was_forgotten(NodeId(5)));
        state.apply(Command::ForgetNode { id: 5 }).unwrap();
        assert!(state.was_forgotten(NodeId(5)) && !state.was_forgotten(NodeId(7)));
        assert_eq!(state.expect_refusal(put(5, "b", 2)).text, "node 'b' was forgotten");
        state.apply(put(6, "b", 1)).unwrap();
    }

    #[test]
    fn wiped_node_replaces_previous_incarnation() {
        let mut state = state();
        state.apply(put(7, "a", 4)).unwrap();
        let outcome = state.apply(put(8, "a", 1)).unwrap();
        assert!(outcome.created);
        assert!(state.node(NodeId(7)).unwrap().lost);
        let new = state.node(NodeId(8)).unwrap();
        assert!(!new.lost && new.number == 2);
        assert!(state.expect_refusal(put(7, "a", 5)).text.contains("was replaced"));
        assert_eq!(state.node_by_name("a").unwrap().id, NodeId(8));
    }

    #[test]
    fn wiped_witness_inherits_the_classic_queues_of_its_previous_incarnation() {
        let put_witness = |id| match put(id, "a", 1) {
            Command::PutNode(put) => Command::PutNode(PutNode { role: NodeRole::Witness, ..put }),
            other => other,
        };
        let mut state = state();
        state.apply(put_witness(7)).unwrap();
        state.apply(Command::DeclareQueue(DeclareQueue { home: NodeId(7), ..queue("q") })).unwrap();
        state.apply(put_witness(8)).unwrap();
        // On the lost incarnation, the queue would stay down and be deleted when that is forgotten.
        assert_eq!(state.queue("/", "q").unwrap().home, NodeId(8));
        assert!(state.apply(Command::ForgetNode { id: 7 }).unwrap().queues_deleted.is_empty());
    }

    #[test]
    fn restart_ends_maintenance_mode() {
        let mut state = state();
        state.apply(put(7, "a", 1)).unwrap();
        let set = |id, enabled| Command::SetMaintenance { id, enabled };
        let in_maintenance = |state: &State| state.node(NodeId(7)).unwrap().maintenance;
        state.apply(set(7, true)).unwrap();
        state.apply(put(7, "a", 1)).unwrap();
        assert!(in_maintenance(&state) && !state.node(NodeId(7)).unwrap().accepts_new_queues());
        state.apply(put(7, "a", 2)).unwrap();
        assert!(!in_maintenance(&state));
        state.apply(set(7, true)).unwrap();
        state.apply(set(7, false)).unwrap();
        assert!(!in_maintenance(&state) && state.node(NodeId(7)).unwrap().accepts_new_queues());
        state.expect_refusal(set(8, true));
    }

    #[test]
    fn restart_deletes_only_the_nodes_transient_queues() {
        let mut state = state();
        state.apply(put(7, "a", 1)).unwrap();
        state.apply(put(8, "b", 1)).unwrap();
        for (name, node, home) in [("mine", 1, 7), ("other", 2, 8)] {
            let owner = ConnectionId::new(node, 1, 3);
            let declare = DeclareQueue { home: NodeId(home), ..exclusive(name, owner.0) };
            state.apply(Command::DeclareQueue(declare)).unwrap();
            for durable in [true, false] {
                let name = format!("{name}-{durable}");
                let declare = DeclareQueue { durable, home: NodeId(home), ..queue(&name) };
                state.apply(Command::DeclareQueue(declare)).unwrap();
            }
        }
        // Registering the same boot again deletes nothing.
        assert!(state.apply(put(7, "a", 1)).unwrap().queues_deleted.is_empty());
        let outcome = state.apply(put(7, "a", 2)).unwrap();
        let deleted: Vec<_> = outcome.queues_deleted.iter().map(|queue| &*queue.name).collect();
        assert_eq!(deleted, ["mine", "mine-false"]);
        // The end of an earlier boot is ignored.
        let ended = Command::BootEnded { id: 7, boot: 1 };
        assert!(state.apply(ended).unwrap().queues_deleted.is_empty());
        assert!(state.has_transient_objects(state.node(NodeId(8)).unwrap()));
        let mut copy = state.clone();
        let outcome = copy.apply(Command::BootEnded { id: 8, boot: 1 }).unwrap();
        let deleted: Vec<_> = outcome.queues_deleted.iter().map(|queue| &*queue.name).collect();
        assert_eq!(deleted, ["other", "other-false"]);
        let outcome = state.apply(Command::ForgetNode { id: 8 }).unwrap();
        let deleted: Vec<_> = outcome.queues_deleted.iter().map(|queue| &*queue.name).collect();
        assert_eq!(deleted, ["other", "other-false", "other-true"]);
        assert!(state.queue("/", "mine-true").is_some());
    }
}
