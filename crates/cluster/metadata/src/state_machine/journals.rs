//! Named journals and their assignment to nodes. A journal is paired once it has a register.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::id::{NodeId, QueueId};

use crate::command::{DeclareExchange, JournalChange};
use crate::objects::Name;
use crate::objects::journal::{ActiveBoot, Journal};
use crate::objects::queue::Queue;
use crate::outcome::Outcome;
use crate::refusal::{Refusal, Result};
use crate::state::State;
use crate::state_machine::primitives::not_found;
use crate::store::record::Record;

/// Queue IDs left free for other journals of the same lost cluster.
const ADOPTION_ID_GAP: u64 = 1 << 32;

impl State {
    /// Maximum length of a journal name, which becomes part of a directory name.
    pub const MAX_JOURNAL_NAME_BYTES: usize = 100;

    pub(super) fn change_journal(&mut self, change: JournalChange, out: &mut Outcome) -> Result {
        match change {
            JournalChange::Create { name, uid, node, backup, incarnation } => {
                self.create_journal(name, uid, NodeId(node), NodeId(backup), incarnation, out)
            }
            JournalChange::SetBackup { name, node } => self.set_backup(&name, NodeId(node), out),
            JournalChange::MoveQueues { uid, queues } => {
                self.move_queues(&uid, &queues, out);
                Ok(())
            }
            JournalChange::RemoveBackup { name } => self.remove_backup(&name, out),
            JournalChange::Pair { uid, initial_node, incarnation } => {
                self.pair_journal(&uid, NodeId(initial_node), incarnation, out)
            }
            JournalChange::Serve { uid, node, boot, token } => {
                self.serve_journal(&uid, NodeId(node), boot, token, out)
            }
            JournalChange::Adopt {
                name,
                uid,
                node,
                exchanges,
                queues,
                bindings,
                last_queue_id,
            } => {
                // Work on a copy, so that a refused exchange or binding leaves the state unchanged.
                let mut adopted = self.clone();
                // The queue of a delayed exchange must not take the ID of a queue in this journal,
                // or in one that is adopted later.
                let used_ids = queues.iter().map(|queue| queue.id.0).chain([last_queue_id]);
                adopted.last_queue_id = used_ids.fold(self.last_queue_id, u64::max);
                if exchanges.iter().any(DeclareExchange::is_delayed) {
                    adopted.last_queue_id += ADOPTION_ID_GAP;
                }
                for exchange in exchanges {
                    if adopted.exchange(&exchange.vhost, &exchange.name).is_none() {
                        adopted.declare_exchange(exchange, out)?;
                    }
                }
                adopted.adopt_journal(name, uid, NodeId(node), queues, out)?;
                for binding in bindings {
                    adopted.bind(binding, out)?;
                }
                *self = adopted;
                Ok(())
            }
            JournalChange::Delete { name } => self.delete_journal(&name, out),
            JournalChange::Import { name, uid, node, mut queues } => {
                let node = self.require_node(NodeId(node))?;
                self.create_journal(Name::clone(&name), uid, node.id, NodeId(0), 0, out)?;
                // The boot number was the queues' term, and bounds their sequence numbers.
                let journal = Journal { term: node.boot, ..self.require_journal(&name)? };
                queues.retain(|id| self.queue_by_id(*id).is_some_and(|it| it.is_local_to(node.id)));
                self.assign_queues(journal, queues, out);
                Ok(())
            }
            JournalChange::MoveCopy { name, from, to } => {
                self.move_copy(&name, NodeId(from), NodeId(to), out)
            }
        }
    }

    fn create_journal(
        &mut self,
        name: Name,
        uid: Name,
        node: NodeId,
        backup: NodeId,
        incarnation: u64,
        out: &mut Outcome,
    ) -> Result {
        self.check_new_journal(&name, &uid, node)?;
        let paired = backup.0 != 0;
        if paired {
            self.check_backup(node, backup)?;
            self.put_new_register(&uid, node.0, incarnation, out);
        }
        out.created = true;
        self.put_journal(Journal { backup, paired, ..Journal::new(name, uid, node) }, out);
        Ok(())
    }

    fn check_new_journal(&self, name: &Name, uid: &Name, node: NodeId) -> Result {
        check_name(name)?;
        if uid.len() != 32 || !uid.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(Refusal::invalid("journal UID must be 32 hexadecimal digits"));
        }
        if self.journals.contains_key(name) {
            return Err(Refusal::invalid(format!("journal '{name}' already exists")));
        }
        if self.journal_by_uid(uid).is_some() || self.registers.contains_key(uid) {
            return Err(Refusal::invalid(format!("journal UID {uid} is already in use")));
        }
        self.check_can_host(node)
    }

    /// Registers the journal and its queues. Validates all queues before inserting any.
    fn adopt_journal(
        &mut self,
        name: Name,
        uid: Name,
        node: NodeId,
        queues: Vec<Queue>,
        out: &mut Outcome,
    ) -> Result {
        self.check_new_journal(&name, &uid, node)?;
        let mut names = BTreeSet::new();
        let mut ids = BTreeSet::new();
        for queue in &queues {
            let (vhost, queue_name) = (&queue.vhost, &queue.name);
            if queue.has_raft_group()
                || !queue.durable
                || queue.exclusive_owner.is_some()
                || queue.id < Self::FIRST_QUEUE_ID
            {
                return Err(Refusal::invalid(format!(
                    "queue '{queue_name}' in vhost '{vhost}' cannot be stored in a named journal"
                )));
            }
            if !self.vhosts.contains_key(vhost) {
                return Err(Refusal::invalid(format!(
                    "vhost '{vhost}' does not exist; create it first"
                )));
            }
            if self.queue(vhost, queue_name).is_some() || !names.insert((vhost, queue_name)) {
                return Err(Refusal::invalid(format!(
                    "queue '{queue_name}' in vhost '{vhost}' already exists; delete it first"
                )));
            }
            let other = self.queue_by_id(queue.id);
            if other.is_some() || !ids.insert(queue.id) {
                let other = other.map_or(queue, |other| other);
                return Err(Refusal::invalid(format!(
                    "queue '{}' in vhost '{}' has the same ID as queue '{queue_name}' in vhost \
                     '{vhost}'; delete it first",
                    other.name, other.vhost
                )));
            }
        }
        for queue in queues {
            let journal = Some(Name::clone(&name));
            let queue = Arc::new(Queue { journal, home: node, conversion: None, ..queue });
            out.put_record(Record::Queue(&queue));
            self.insert_queue(Arc::clone(&queue));
            out.queues_created.push(queue);
        }
        out.put_record(Record::LastQueue(QueueId(self.last_queue_id)));
        out.created = true;
        let last_adopted_queue = Some(self.last_queue_id);
        self.put_journal(Journal { last_adopted_queue, ..Journal::new(name, uid, node) }, out);
        Ok(())
    }

    /// Removes a forgotten node from its journals. A journal without another copy is deleted
    /// together with its queues.
    pub(super) fn forget_copies(&mut self, id: NodeId, out: &mut Outcome) {
        let is_on_node = |journal: &&Arc<Journal>| journal.is_on(id);
        let journals: Vec<Arc<Journal>> = self.journals().filter(is_on_node).cloned().collect();
        for journal in journals {
            // Until the journal is paired, only the primary has data.
            let other = journal.peer_of(id).filter(|_| journal.paired || journal.node != id);
            let Some(other) = other else {
                self.drop_queues(|queue| queue.journal.as_ref() == Some(&journal.name), out);
                self.drop_journal(&journal, out);
                continue;
            };
            let active = journal.active.filter(|active| active.node != id.0);
            let backup = NodeId(0);
            let remaining = Journal { node: other, backup, active, ..Journal::clone(&journal) };
            self.put_journal(remaining, out);
        }
    }

    /// Replaces the previous incarnation of a wiped node with the new incarnation in every journal
    /// that has another copy. The new, empty copy cannot become active before its initial sync.
    ///
    /// A journal whose only copy was wiped is not reassigned, because an empty journal would
    /// silently replace confirmed messages.
    pub(super) fn reassign_copies(&mut self, old: NodeId, new: NodeId, out: &mut Outcome) {
        let should_move = |journal: &&Arc<Journal>| {
            // Until the journal is paired, only the primary has data.
            let has_other_copy = journal.backup.0 != 0 && (journal.paired || journal.backup == old);
            journal.is_on(old) && has_other_copy && !journal.is_on(new)
        };
        let journals: Vec<Arc<Journal>> = self.journals().filter(should_move).cloned().collect();
        for journal in journals {
            self.reset_register_if_never_served(&journal, old, new, out);
            let mut journal = Journal::clone(&journal);
            if journal.node == old {
                journal.node = new;
            } else {
                journal.backup = new;
            }
            // If the active node was wiped, it is unknown which copy is the newest.
            journal.active = journal.active.filter(|active| active.node != old.0);
            self.put_journal(journal, out);
        }
    }

    /// Makes `new` the register's `initial_node` if `old` was wiped before the journal was ever
    /// served, in which case no message was confirmed. The register gets a new incarnation, which
    /// invalidates any claim by `old`.
    fn reset_register_if_never_served(
        &mut self,
        journal: &Journal,
        old: NodeId,
        new: NodeId,
        out: &mut Outcome,
    ) {
        let register = self.coordination_view(&journal.uid).register;
        let never_served = journal.term == 0
            && register.is_some_and(|record| {
                record.initial_node == old.0 && (-1..=0).contains(&record.value)
            });
        if never_served {
            // Node IDs are never reused, so the ID is also a unique register incarnation.
            self.put_new_register(&journal.uid, new.0, new.0, out);
        }
    }

    fn move_queues(&mut self, uid: &Name, ids: &[QueueId], out: &mut Outcome) {
        // The journal can be deleted during the copy. A new journal of that name lacks the records.
        let Ok(journal) = self.require_journal_by_uid(uid) else { return };
        let movable = self.queues_to_move(&journal);
        let ids = ids.iter().copied().filter(|id| movable.contains(id)).collect();
        self.assign_queues(journal, ids, out);
    }

    fn assign_queues(&mut self, journal: Journal, ids: Vec<QueueId>, out: &mut Outcome) {
        let name = &journal.name;
        for id in ids {
            let Some(queue) = self.queue_by_id(id) else { continue };
            let queue = Arc::new(Queue { journal: Some(Name::clone(name)), ..Queue::clone(queue) });
            out.put_record(Record::Queue(&queue));
            self.replace_queue(queue);
        }
        self.put_journal(journal, out);
    }

    fn set_backup(&mut self, name: &Name, node: NodeId, out: &mut Outcome) -> Result {
        let journal = self.require_journal(name)?;
        if journal.peer_of(journal.home()) == Some(node) {
            return Ok(());
        }
        if let Some(other) = journal.peer_of(journal.home()) {
            return Err(Refusal::invalid(format!(
                "journal '{name}' already has a backup on node {}; remove it first",
                self.node_name(other)
            )));
        }
        self.check_backup(journal.home(), node)?;
        self.put_journal(Journal { backup: node, is_moving: false, ..journal }, out);
        Ok(())
    }

    /// A pair replaces its backup in one command, so that an interruption cannot leave it single.
    fn move_copy(&mut self, name: &Name, from: NodeId, to: NodeId, out: &mut Outcome) -> Result {
        let journal = self.require_journal(name)?;
        if journal.nodes().eq([from]) {
            self.check_backup(from, to)?;
            self.put_journal(Journal { backup: to, is_moving: true, ..journal }, out);
            return Ok(());
        }
        if journal.peer_of(journal.home()) != Some(from) {
            let node = self.node_name(from);
            return Err(Refusal::invalid(format!("node {node} is not the backup of '{name}'")));
        }
        if journal.is_moving || to.0 == 0 {
            return self.remove_backup(name, out);
        }
        self.check_backup(journal.home(), to)?;
        self.remove_backup(name, out)?;
        self.set_backup(name, to, out)
    }

    /// Leaves the backup's data on disk. The active node detects the change from the metadata.
    fn remove_backup(&mut self, name: &Name, out: &mut Outcome) -> Result {
        let journal = self.require_journal(name)?;
        if journal.backup.0 == 0 {
            return Err(Refusal::invalid(format!("journal '{name}' has no backup")));
        }
        // During a takeover, `active` still names the node that has lost the lock.
        let holder = self.lock(&journal.uid).and_then(|lock| lock.holder.as_ref());
        let is_served =
            journal.active.zip(holder).is_some_and(|(active, holder)| active.node == holder.node);
        if journal.paired && !is_served {
            return Err(Refusal::invalid(format!(
                "cannot remove the backup of journal '{name}': no node is active, so the newest \
                 copy is unknown"
            )));
        }
        let node = journal.home();
        self.put_journal(Journal { node, backup: NodeId(0), ..journal }, out);
        Ok(())
    }

    /// Creates the journal's register at the request of the active node.
    fn pair_journal(
        &mut self,
        uid: &Name,
        initial_node: NodeId,
        incarnation: u64,
        out: &mut Outcome,
    ) -> Result {
        let journal = self.require_journal_by_uid(uid)?;
        if journal.node != initial_node {
            return Err(Refusal::invalid(format!(
                "node {} is not the primary of journal '{}'",
                self.node_name(initial_node),
                journal.name
            )));
        }
        if journal.paired {
            // The node may be retrying after a lost response.
            let is_retry = self.registers.get(uid).is_some_and(|record| {
                (record.incarnation, record.initial_node) == (incarnation, initial_node.0)
            });
            return if is_retry {
                Ok(())
            } else {
                Err(Refusal::invalid(format!("journal '{}' already has a register", journal.name)))
            };
        }
        self.put_new_register(uid, initial_node.0, incarnation, out);
        self.put_journal(Journal { paired: true, ..journal }, out);
        Ok(())
    }

    fn serve_journal(
        &mut self,
        uid: &Name,
        node: NodeId,
        boot: u64,
        token: u64,
        out: &mut Outcome,
    ) -> Result {
        let journal = self.require_journal_by_uid(uid)?;
        let name = &journal.name;
        if !journal.is_on(node) {
            return Err(Refusal::invalid(format!(
                "node {} has no copy of journal '{name}'",
                self.node_name(node)
            )));
        }
        let holds_lock = self.coordination_view(uid).lock_token == Some(token);
        if journal.paired && !holds_lock {
            return Err(Refusal::invalid(format!(
                "node {} does not hold the lock of journal '{name}'",
                self.node_name(node)
            )));
        }
        let active = Some(ActiveBoot { node: node.0, boot });
        if journal.active == active && !journal.paired {
            return Ok(());
        }
        let term = journal.term + 1;
        // The active node becomes the home node of the journal's queues.
        let queues: Vec<_> =
            self.queues_in_journal(name).filter(|queue| queue.home != node).cloned().collect();
        for queue in queues {
            let queue = Arc::new(Queue { home: node, ..Queue::clone(&queue) });
            out.put_record(Record::Queue(&queue));
            self.replace_queue(queue);
        }
        self.put_journal(Journal { active, term, ..journal }, out);
        Ok(())
    }

    fn delete_journal(&mut self, name: &Name, out: &mut Outcome) -> Result {
        let journal = self.require_journal(name)?;
        let queues = self.queues_in_journal(name).count();
        if queues > 0 {
            return Err(Refusal::invalid(format!(
                "journal '{name}' has {queues} queues; delete them first"
            )));
        }
        self.drop_journal(&journal, out);
        Ok(())
    }

    /// Empties the queues that a retirement has moved to the wiped node `old`, like its own queues.
    pub(super) fn recreate_moved_queues(&mut self, old: NodeId, new: NodeId, out: &mut Outcome) {
        let lost = self.journals().filter(|it| it.is_from_retirement() && it.nodes().eq([old]));
        for journal in lost.cloned().collect::<Vec<_>>() {
            let queues = self.queues_in_journal(&journal.name).map(|queue| queue.id);
            for id in queues.collect::<Vec<_>>() {
                self.recreate_queue(id, new, out);
            }
            self.drop_journal(&journal, out);
        }
    }

    fn drop_journal(&mut self, journal: &Journal, out: &mut Outcome) {
        self.remove_coordination(&journal.uid, out);
        self.journals.remove(&journal.name);
        out.delete_record(Record::Journal(journal));
        out.deleted = true;
        out.journals_changed.push(Name::clone(&journal.name));
    }

    fn put_journal(&mut self, journal: Journal, out: &mut Outcome) {
        out.put_record(Record::Journal(&journal));
        out.journals_changed.push(Name::clone(&journal.name));
        let queues: Vec<_> = self.queues_in_journal(&journal.name).map(|queue| queue.id).collect();
        // The journal may start its queues again, or get a second copy of them.
        for id in &queues {
            self.abandon_conversion(*id, out);
        }
        out.queues_changed.extend(queues);
        self.journals.insert(Name::clone(&journal.name), Arc::new(journal));
    }

    fn require_journal(&self, name: &Name) -> Result<Journal> {
        let journal = self.journals.get(name).map(|journal| Journal::clone(journal));
        journal.ok_or_else(|| not_found("journal", name))
    }

    fn require_journal_by_uid(&self, uid: &Name) -> Result<Journal> {
        let journal = self.journal_by_uid(uid).map(|journal| Journal::clone(journal));
        journal.ok_or_else(|| not_found("journal", uid))
    }

    fn check_backup(&self, node: NodeId, backup: NodeId) -> Result {
        if node == backup {
            return Err(Refusal::invalid(format!(
                "node {} cannot be the backup of a journal that it already hosts",
                self.node_name(node)
            )));
        }
        self.check_can_host(backup)
    }

    /// Checks that the node exists and can store a journal copy.
    fn check_can_host(&self, node: NodeId) -> Result {
        let record = self.require_node(node)?;
        if record.can_host_queues() {
            Ok(())
        } else {
            Err(Refusal::invalid(format!("node {} cannot host queues", record.name)))
        }
    }
}

fn check_name(name: &str) -> Result {
    let is_valid_byte =
        |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_' || byte == b'.';
    let invalid_length = name.is_empty() || name.len() > State::MAX_JOURNAL_NAME_BYTES;
    if invalid_length || name.starts_with('.') || !name.bytes().all(is_valid_byte) {
        return Err(Refusal::invalid(format!(
            "invalid journal name '{name}': use 1 to {} letters, digits, dots, dashes or \
             underscores, not starting with a dot",
            State::MAX_JOURNAL_NAME_BYTES
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
