//! Changes to the recorded members of Raft groups, and to their home nodes.

use std::sync::Arc;

use model::id::{KeyspaceId, NodeId, QueueId};
use model::version::V2;

use crate::command::MemberRef;
use crate::objects::member::{Member, MemberStage};
use crate::objects::node::NodeRole;
use crate::objects::queue::Queue;
use crate::outcome::Outcome;
use crate::quoted;
use crate::refusal::{Refusal, Result};
use crate::state::State;
use crate::store::record::Record;

impl State {
    pub(super) fn add_member(
        &mut self,
        id: QueueId,
        node: NodeId,
        replaces: Option<NodeId>,
        out: &mut Outcome,
    ) -> Result {
        let queue = self.queue_by_id(id).cloned();
        let queue = queue.ok_or_else(|| Refusal::not_found(format!("no {id}")))?;
        if !queue.has_raft_group() {
            return Err(Refusal::precondition("the queue is not replicated, and has no members"));
        }
        let host = self.require_node(node)?;
        if host.lost {
            return Err(Refusal::not_allowed(format!("node '{}' was replaced", host.name)));
        }
        if host.role != NodeRole::Full {
            return Err(Refusal::not_allowed(format!("node '{}' cannot host queues", host.name)));
        }
        if let Some(old) = replaces
            && (queue.member(old).is_none()
                || queue.member(node).is_some()
                || queue.members.iter().any(|member| member.replaces == replaces))
        {
            return Err(Refusal::precondition(
                "the members have changed since the relocation was planned",
            ));
        }
        if queue.member(node).is_some_and(|member| member.stage != MemberStage::Lost) {
            out.queue = Some(queue);
            return Ok(());
        }
        // The successor of a lost member continues its relocation, even under a new node ID.
        let is_predecessor =
            |member: &&Member| self.node(member.node).is_some_and(|old| old.name == host.name);
        let replaces = replaces
            .or_else(|| queue.members.iter().filter(is_predecessor).find_map(|old| old.replaces));
        let is_addition =
            replaces.is_some() || !queue.members.iter().any(|member| is_predecessor(&member));
        // Queue and keyspace IDs share a counter, because the initial members use the queue ID as
        // their keyspace ID.
        self.last_queue_id += 1;
        out.put_record(Record::LastQueue(QueueId(self.last_queue_id)));
        let mut changed = Queue::clone(&queue);
        let is_new_home = replaces == Some(queue.home)
            || self.node(queue.home).is_some_and(|home| home.name == host.name);
        if is_new_home && self.version() >= V2 {
            changed.home = node;
        }
        changed.members.retain(|member| member.node != node);
        // All members have the same group address.
        let group = queue.members.first().map_or(0, |member| member.group);
        let member = Member::unstarted(KeyspaceId(self.last_queue_id), node);
        changed.members.push(Member { group, replaces, is_addition, ..member });
        out.created = true;
        out.queue = Some(self.change_members(changed, out));
        Ok(())
    }

    pub(super) fn mark_members_started(&mut self, started: &[MemberRef], out: &mut Outcome) {
        for member_ref in started {
            let Some(queue) = self.queue_by_id(member_ref.queue) else { continue };
            let is_newly_started =
                |candidate: &Member| matches_ref(candidate, member_ref) && is_starting(candidate);
            if !queue.members.iter().any(is_newly_started) {
                continue;
            }
            let mut changed = Queue::clone(queue);
            for candidate in &mut changed.members {
                if matches_ref(candidate, member_ref) {
                    candidate.stage = MemberStage::Started;
                }
            }
            end_bootstrap(&mut changed);
            self.change_members(changed, out);
        }
    }

    pub(super) fn mark_member_lost(&mut self, member_ref: MemberRef, out: &mut Outcome) {
        let Some(queue) = self.queue_by_id(member_ref.queue) else { return };
        let mut changed = Queue::clone(queue);
        // Applies at any stage, because an initial member votes before it is recorded as started.
        let is_newly_lost = |candidate: &&mut Member| {
            matches_ref(candidate, &member_ref) && candidate.stage != MemberStage::Lost
        };
        let Some(member) = changed.members.iter_mut().find(is_newly_lost) else { return };
        member.stage = MemberStage::Lost;
        self.change_members(changed, out);
    }

    /// Applies at any stage: only the member's node knows whether it has data.
    pub(super) fn force_shrink(&mut self, member_ref: MemberRef, out: &mut Outcome) -> Result {
        let (id, node) = (member_ref.queue, member_ref.node);
        let queue = self.queue_by_id(id).cloned();
        let queue = queue.ok_or_else(|| Refusal::not_found(format!("no {id}")))?;
        let member = queue.members.iter().find(|candidate| matches_ref(candidate, &member_ref));
        let Some(&member) = member else {
            return Err(Refusal::not_found(format!(
                "node {} has no member of {}",
                self.node_name(NodeId(node)),
                quoted::queue(&queue.vhost, &queue.name)
            )));
        };
        if member.stage == MemberStage::SoleSurvivor && queue.members.len() == 1 {
            out.queue = Some(queue);
            return Ok(());
        }
        // Allocate the group address from the queue ID counter, so that it is unique.
        self.last_queue_id += 1;
        out.put_record(Record::LastQueue(QueueId(self.last_queue_id)));
        let mut changed = Queue::clone(&queue);
        changed.members =
            vec![Member { stage: MemberStage::SoleSurvivor, group: self.last_queue_id, ..member }];
        out.created = true;
        out.queue = Some(self.change_members(changed, out));
        Ok(())
    }

    pub(super) fn remove_member(&mut self, member_ref: MemberRef, out: &mut Outcome) {
        let Some(queue) = self.queue_by_id(member_ref.queue) else { return };
        if !queue.members.iter().any(|candidate| matches_ref(candidate, &member_ref)) {
            return;
        }
        let mut changed = Queue::clone(queue);
        changed.members.retain(|candidate| !matches_ref(candidate, &member_ref));
        // Without members, a classic queue would seem to be stored on its home node.
        if changed.location() != queue.location() {
            return;
        }
        end_bootstrap(&mut changed);
        out.deleted = true;
        self.change_members(changed, out);
    }

    pub(super) fn withdraw_member(&mut self, member_ref: MemberRef, out: &mut Outcome) {
        let mut members =
            self.queue_by_id(member_ref.queue).into_iter().flat_map(|queue| &queue.members);
        let is_new = |candidate: &Member| {
            matches!(candidate.stage, MemberStage::Initial | MemberStage::Unstarted)
        };
        if members.any(|candidate| matches_ref(candidate, &member_ref) && is_new(candidate)) {
            self.remove_member(member_ref, out);
        }
    }

    pub(super) fn set_homes(&mut self, homes: &[(QueueId, NodeId)], out: &mut Outcome) {
        for &(id, home) in homes {
            let queue = self.queue_by_id(id).filter(|it| it.has_raft_group() && it.home != home);
            if let Some(queue) = queue.map(|queue| Arc::new(Queue { home, ..Queue::clone(queue) }))
            {
                out.put_record(Record::Queue(&queue));
                self.replace_queue(queue);
            }
        }
    }

    /// Cluster version 1 records the declaring node as the home of a group. A return to it would undo
    /// every rebalancing.
    pub(super) fn clear_homes(&mut self, out: &mut Outcome) {
        let homes: Vec<_> = self.all_queues().map(|queue| (queue.id, NodeId(0))).collect();
        self.set_homes(&homes, out);
    }

    pub(super) fn change_members(&mut self, mut queue: Queue, out: &mut Outcome) -> Arc<Queue> {
        let nodes: Vec<NodeId> = queue.nodes().collect();
        for member in &mut queue.members {
            member.replaces = member.replaces.filter(|old| nodes.contains(old));
        }
        let queue = Arc::new(queue);
        out.put_record(Record::Queue(&queue));
        self.replace_queue(Arc::clone(&queue));
        if !out.queues_changed.contains(&queue.id) {
            out.queues_changed.push(queue.id);
        }
        queue
    }
}

/// Whether the member has yet to be recorded as started.
fn is_starting(member: &Member) -> bool {
    matches!(
        member.stage,
        MemberStage::Initial | MemberStage::Unstarted | MemberStage::SoleSurvivor
    )
}

fn matches_ref(member: &Member, member_ref: &MemberRef) -> bool {
    (member.node.0, member.keyspace.0) == (member_ref.node, member_ref.keyspace)
}

/// Once the group exists, initial members that have not started must join it instead of
/// bootstrapping it again.
fn end_bootstrap(queue: &mut Queue) {
    for member in &mut queue.members {
        if member.stage == MemberStage::Initial {
            member.stage = MemberStage::Unstarted;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, DeclareQueue, PutNode};
    use crate::fixture::{StateExt, queue, state, table, text};

    fn add_node(state: &mut State, id: u64, role: NodeRole) {
        add_named_node(state, id, &format!("n{id}"), role);
    }

    fn add_named_node(state: &mut State, id: u64, name: &str, role: NodeRole) {
        let put = PutNode {
            id,
            name: name.into(),
            address: String::new(),
            role,
            boot: 1,
            boot_nonces: Vec::new(),
            boot_ends: Vec::new(),
            zone: None,
            max_version: None,
        };
        state.apply(Command::PutNode(put)).unwrap();
    }

    /// Creates nodes 1 to 3, a witness, and a queue on nodes 1 and 2 declared while node 2 is
    /// offline.
    fn cluster() -> (State, QueueId) {
        let mut state = state();
        for id in 1..=3 {
            add_node(&mut state, id, NodeRole::Full);
        }
        add_node(&mut state, 4, NodeRole::Witness);
        let declare = DeclareQueue {
            arguments: table([("x-queue-type", text("quorum"))]),
            home: NodeId(1),
            members: vec![NodeId(1), NodeId(2)],
            offline_members: vec![NodeId(2)],
            ..queue("q")
        };
        let declared = state.apply(Command::DeclareQueue(declare)).unwrap().queue.unwrap();
        (state, declared.id)
    }

    fn stages(state: &State, id: QueueId) -> Vec<(u64, u64, MemberStage)> {
        let queue = state.queue_by_id(id).unwrap();
        assert_eq!(state.queue("/", "q").unwrap(), queue, "all indexes agree");
        let summarize = |member: &Member| (member.node.0, member.keyspace.0, member.stage);
        queue.members.iter().map(summarize).collect()
    }

    fn member_ref(queue: QueueId, node: u64, keyspace: u64) -> MemberRef {
        MemberRef { queue, node, keyspace }
    }

    #[test]
    fn members_are_added_started_and_removed() {
        let (mut state, id) = cluster();
        let initial_keyspace = id.0;
        assert_eq!(
            stages(&state, id),
            [
                (1, initial_keyspace, MemberStage::Initial),
                (2, initial_keyspace, MemberStage::Unstarted)
            ],
            "an offline member must not bootstrap the group"
        );
        let add = |node| Command::AddMember { queue: id, node };
        let outcome = state.apply(add(3)).unwrap();
        assert!(outcome.created && outcome.queues_changed == [id]);
        let third = initial_keyspace + 1;
        assert!(!state.apply(add(3)).unwrap().created, "already a member");
        let started = Command::MembersStarted(vec![
            member_ref(id, 1, initial_keyspace),
            member_ref(id, 9, 9),
        ]);
        state.apply(started).unwrap();
        assert_eq!(
            stages(&state, id),
            [
                (1, initial_keyspace, MemberStage::Started),
                (2, initial_keyspace, MemberStage::Unstarted),
                (3, third, MemberStage::Unstarted)
            ]
        );
        // A command for an earlier member does not affect a later member on the same node.
        let remove = |keyspace| Command::RemoveMember(member_ref(id, 3, keyspace));
        assert!(!state.apply(remove(initial_keyspace)).unwrap().deleted);
        assert!(state.apply(remove(third)).unwrap().deleted);
        assert!(!state.apply(remove(third)).unwrap().deleted);
        state.apply(add(3)).unwrap();
        assert_eq!(stages(&state, id)[2], (3, third + 1, MemberStage::Unstarted), "a new keyspace");
        // Queue IDs do not collide with keyspace IDs.
        let next = state.apply(Command::DeclareQueue(queue("next"))).unwrap().queue.unwrap();
        assert_eq!(next.id.0, third + 2);
    }

    #[test]
    fn started_member_is_not_withdrawn() {
        let (mut state, id) = cluster();
        let initial_keyspace = id.0;
        let withdraw = |node, keyspace| Command::WithdrawMember(member_ref(id, node, keyspace));
        state.apply(Command::AddMember { queue: id, node: 3 }).unwrap();
        let third = initial_keyspace + 1;
        assert!(
            !state.apply(withdraw(3, initial_keyspace)).unwrap().deleted,
            "the keyspace ID does not match"
        );
        let outcome = state.apply(withdraw(3, third)).unwrap();
        assert!(outcome.deleted && outcome.queues_changed == [id]);
        assert!(!state.apply(withdraw(3, third)).unwrap().deleted);
        state.apply(Command::MembersStarted(vec![member_ref(id, 2, initial_keyspace)])).unwrap();
        let before = stages(&state, id);
        assert!(!state.apply(withdraw(2, initial_keyspace)).unwrap().deleted);
        state.apply(Command::MemberLost(member_ref(id, 2, initial_keyspace))).unwrap();
        assert!(!state.apply(withdraw(2, initial_keyspace)).unwrap().deleted);
        assert_eq!(before.len(), stages(&state, id).len());
    }

    #[test]
    fn lost_member_is_kept_until_replaced() {
        let (mut state, id) = cluster();
        let initial_keyspace = id.0;
        let lost = |node, keyspace| Command::MemberLost(member_ref(id, node, keyspace));
        let mut early = state.clone();
        early.apply(lost(1, initial_keyspace)).unwrap();
        assert_eq!(stages(&early, id)[0].2, MemberStage::Lost, "an initial member may have voted");
        state.apply(Command::MembersStarted(vec![member_ref(id, 1, initial_keyspace)])).unwrap();
        state.apply(lost(1, initial_keyspace + 9)).unwrap();
        assert_eq!(stages(&state, id)[0].2, MemberStage::Started, "the keyspace ID does not match");
        state.apply(lost(1, initial_keyspace)).unwrap();
        assert_eq!(stages(&state, id)[0], (1, initial_keyspace, MemberStage::Lost));
        let initial_members =
            crate::objects::member::initial_members(&state.queue_by_id(id).unwrap().members);
        assert_eq!(initial_members, []);
        // A lost member cannot start again, but can be replaced on the same node.
        state.apply(Command::MembersStarted(vec![member_ref(id, 1, initial_keyspace)])).unwrap();
        assert_eq!(stages(&state, id)[0].2, MemberStage::Lost);
        let add = Command::AddMember { queue: id, node: 1 };
        assert!(state.apply(add.clone()).unwrap().created);
        let next = initial_keyspace + 1;
        assert_eq!(
            stages(&state, id),
            [(2, initial_keyspace, MemberStage::Unstarted), (1, next, MemberStage::Unstarted)]
        );
        assert!(!state.apply(add).unwrap().created);
        state.apply(lost(1, initial_keyspace)).unwrap();
        assert_eq!(
            stages(&state, id)[1],
            (1, next, MemberStage::Unstarted),
            "a stale report must be ignored"
        );
    }

    #[test]
    fn force_shrink_assigns_new_group_id() {
        let (mut state, id) = cluster();
        let initial_keyspace = id.0;
        let force_shrink = |node, keyspace| Command::ForceShrink(member_ref(id, node, keyspace));
        assert!(
            state.expect_refusal(force_shrink(3, initial_keyspace)).text.contains("has no member")
        );
        assert!(
            state
                .expect_refusal(Command::ForceShrink(member_ref(QueueId(999), 1, 1)))
                .text
                .contains("no queue")
        );
        state
            .apply(Command::MembersStarted(vec![
                member_ref(id, 1, initial_keyspace),
                member_ref(id, 2, initial_keyspace),
            ]))
            .unwrap();
        let outcome = state.apply(force_shrink(2, initial_keyspace)).unwrap();
        assert!(outcome.created && outcome.queues_changed == [id]);
        assert_eq!(stages(&state, id), [(2, initial_keyspace, MemberStage::SoleSurvivor)]);
        let group = |state: &State| -> Vec<u64> {
            state.queue_by_id(id).unwrap().members.iter().map(|member| member.group).collect()
        };
        assert_eq!(group(&state), [initial_keyspace + 1]);
        assert!(!state.apply(force_shrink(2, initial_keyspace)).unwrap().created, "already shrunk");
        let initial_members =
            crate::objects::member::initial_members(&state.queue_by_id(id).unwrap().members);
        assert_eq!(initial_members, []);
        state.apply(Command::MembersStarted(vec![member_ref(id, 2, initial_keyspace)])).unwrap();
        // Members added later get the new group address.
        state.apply(Command::AddMember { queue: id, node: 1 }).unwrap();
        assert_eq!(
            stages(&state, id),
            [
                (2, initial_keyspace, MemberStage::Started),
                (1, initial_keyspace + 2, MemberStage::Unstarted)
            ]
        );
        assert_eq!(group(&state), [initial_keyspace + 1, initial_keyspace + 1]);
        // The group can be shrunk again.
        state.apply(force_shrink(2, initial_keyspace)).unwrap();
        assert_eq!(group(&state), [initial_keyspace + 3]);
    }

    #[test]
    fn force_shrink_accepts_initial_member() {
        let (mut state, id) = cluster();
        state.apply(Command::ForceShrink(member_ref(id, 1, id.0))).unwrap();
        assert_eq!(stages(&state, id), [(1, id.0, MemberStage::SoleSurvivor)]);
    }

    #[test]
    fn removing_a_member_ends_bootstrap() {
        let (mut state, id) = cluster();
        state.apply(Command::AddMember { queue: id, node: 3 }).unwrap();
        state.apply(Command::RemoveMember(member_ref(id, 3, id.0 + 1))).unwrap();
        let members = &state.queue_by_id(id).unwrap().members;
        assert_eq!(crate::objects::member::initial_members(members), []);
    }

    #[test]
    fn add_member_rejects_ineligible_nodes_and_queues() {
        let (mut state, id) = cluster();
        let classic = state.apply(Command::DeclareQueue(queue("classic"))).unwrap().queue.unwrap();
        // Node 3 was wiped, so its previous incarnation is marked as lost.
        add_named_node(&mut state, 33, "n3", NodeRole::Full);
        for (queue, node, expected) in [
            (QueueId(999), 1, "no queue#999"),
            (classic.id, 1, "not replicated"),
            (id, 77, "no node"),
            (id, 3, "was replaced"),
            (id, 4, "cannot host queues"),
        ] {
            let add = Command::AddMember { queue, node };
            assert!(state.expect_refusal(add).text.contains(expected), "{expected}");
        }
        assert!(state.apply(Command::AddMember { queue: id, node: 33 }).unwrap().created);
    }

    #[test]
    fn relocation_is_recorded_once_and_until_the_old_member_is_removed() {
        let (mut state, id) = cluster();
        add_node(&mut state, 5, NodeRole::Full);
        let relocate = |from, to| Command::RelocateMember { queue: id, from, to };
        let new_member = |state: &State| *state.queue_by_id(id).unwrap().member(NodeId(3)).unwrap();
        state.apply(relocate(2, 3)).unwrap();
        for (from, to) in [(2, 5), (1, 3), (4, 5)] {
            assert!(state.expect_refusal(relocate(from, to)).text.contains("have changed"));
        }
        // The successor of a lost member continues the relocation.
        state.apply(Command::MemberLost(MemberRef::new(id, &new_member(&state)))).unwrap();
        state.apply(Command::AddMember { queue: id, node: 3 }).unwrap();
        assert_eq!(new_member(&state).replaces, Some(NodeId(2)));
        // So does the member on a node that was wiped and has rejoined.
        let mut wiped = state.clone();
        add_named_node(&mut wiped, 33, "n3", NodeRole::Full);
        let added = wiped.apply(Command::AddMember { queue: id, node: 33 }).unwrap();
        assert_eq!(added.queue.unwrap().member(NodeId(33)).unwrap().replaces, Some(NodeId(2)));
        state.apply(Command::RemoveMember(member_ref(id, 2, id.0))).unwrap();
        assert_eq!(new_member(&state).replaces, None);
    }
}
