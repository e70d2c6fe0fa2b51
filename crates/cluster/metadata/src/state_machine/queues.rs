//! Declaring and deleting queues.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::id::{ConnectionId, NodeId, QueueId};
use model::version::V2;
use serde_json::{Map, Value};

use crate::checks::arguments as queue_arguments;
use crate::command::DeclareQueue;
use crate::limits::MAX_NAME_BYTES;
use crate::objects::Name;
use crate::objects::binding::Destination;
use crate::objects::member::Member;
use crate::objects::queue::{Location, Queue, QueueKind};
use crate::outcome::Outcome;
use crate::overrides::{self, MAX_PAUSED_GROUPS};
use crate::quoted;
use crate::refusal::{Refusal, Result};
use crate::state::State;
use crate::store::record::Record;

impl State {
    pub(super) fn declare_queue(&mut self, declare: DeclareQueue, out: &mut Outcome) -> Result {
        if let Some(existing) = self.check_declare_queue(&declare, None)? {
            out.queue = Some(existing);
            return Ok(());
        }
        self.create_queue(declare, None, out)
    }

    /// Adds a queue whose declaration has been checked.
    pub(super) fn create_queue(
        &mut self,
        declare: DeclareQueue,
        delayed_exchange: Option<Name>,
        out: &mut Outcome,
    ) -> Result {
        let id = QueueId(self.last_queue_id + 1);
        let arguments = self.resolve_queue_arguments(&declare);
        let kind = queue_arguments::requested_kind(&arguments);
        let journal = self.resolve_journal(&declare, &arguments)?;
        let journal_home =
            journal.as_deref().and_then(|name| self.journal(name)).map(|record| record.home());
        let member = |node: &NodeId| {
            if declare.offline_members.contains(node) {
                Member::unstarted(id.into(), *node)
            } else {
                Member::initial(id, *node)
            }
        };
        let members: Vec<Member> = match kind {
            QueueKind::Classic if journal.is_some() || !self.may_start_in_group(&declare) => {
                Vec::new()
            }
            QueueKind::Quorum | QueueKind::Stream if declare.members.is_empty() => {
                vec![Member::initial(id, declare.home)]
            }
            _ => declare.members.iter().map(member).collect(),
        };
        let initial_leader = members.first().filter(|_| self.version() >= V2).map(|it| it.node);
        let queue = Arc::new(Queue {
            id,
            vhost: declare.vhost,
            name: declare.name,
            kind,
            durable: declare.durable && declare.exclusive_owner.is_none(),
            auto_delete: declare.auto_delete,
            exclusive_owner: declare.exclusive_owner,
            arguments,
            user_who_performed_action: declare.user,
            home: journal_home.or(initial_leader).unwrap_or(declare.home),
            journal,
            members,
            delayed_exchange,
            is_paused: false,
            paused_groups: BTreeSet::new(),
            overrides: Map::new(),
            conversion: None,
        });
        out.created = true;
        out.put_record(Record::LastQueue(id));
        out.put_record(Record::Queue(&queue));
        self.insert_queue(Arc::clone(&queue));
        out.queue = Some(Arc::clone(&queue));
        out.queues_created.push(queue);
        Ok(())
    }

    /// Replaces a queue with an empty one on `home`. It keeps its bindings, and gets a new ID because
    /// its sequence numbers start again.
    pub(super) fn recreate_queue(&mut self, id: QueueId, home: NodeId, out: &mut Outcome) {
        let Some(old) = self.queue_by_id(id).cloned() else { return };
        let destination = Destination::Queue(Arc::clone(&old.name));
        let bindings: Vec<_> = self.bindings_to(&old.vhost, &destination).cloned().collect();
        let id = QueueId(self.last_queue_id + 1);
        let needs_group = old.kind != QueueKind::Classic;
        let members = needs_group.then(|| Member::initial(id, home)).into_iter().collect();
        let mut arguments = old.arguments.inner().clone();
        arguments.remove("x-journal");
        let (arguments, journal) = (arguments.into(), None);
        let old_queue = Queue { conversion: None, ..Queue::clone(&old) };
        let queue = Arc::new(Queue { id, arguments, home, journal, members, ..old_queue });
        let routes = self.routes.vhost_mut(&old.vhost);
        for binding in &bindings {
            routes.unbind(binding);
        }
        routes.remove_queue(&old.name);
        routes.add_queue(&queue);
        for binding in &bindings {
            routes.bind(binding);
        }
        self.last_queue_id = id.0;
        self.queues_by_id.remove(&old.id.0);
        self.replace_queue(Arc::clone(&queue));
        out.put_record(Record::LastQueue(id));
        out.put_record(Record::Queue(&queue));
        out.queues_deleted.push(old);
        out.queues_created.push(queue);
    }

    pub(super) fn set_queue_paused(
        &mut self,
        vhost: &str,
        name: &str,
        is_paused: bool,
        out: &mut Outcome,
    ) -> Result {
        self.edit_queue(vhost, name, out, |queue| {
            queue.is_paused = is_paused;
            Ok(())
        })
    }

    pub(super) fn set_group_paused(
        &mut self,
        vhost: &str,
        name: &str,
        group: String,
        is_paused: bool,
        out: &mut Outcome,
    ) -> Result {
        self.edit_queue(vhost, name, out, |queue| {
            if !is_paused {
                queue.paused_groups.remove(&group);
                return Ok(());
            }
            let is_valid = (1..=MAX_NAME_BYTES).contains(&group.len());
            queue.paused_groups.insert(group);
            if is_valid && queue.paused_groups.len() <= MAX_PAUSED_GROUPS {
                return Ok(());
            }
            Err(Refusal::invalid(format!(
                "cannot pause this group of queue '{name}' in vhost '{vhost}': a queue can have \
                 {MAX_PAUSED_GROUPS} paused groups, whose keys have 1 to {MAX_NAME_BYTES} bytes"
            )))
        })
    }

    pub(super) fn change_queue(
        &mut self,
        vhost: &str,
        name: &str,
        changes: Map<String, Value>,
        out: &mut Outcome,
    ) -> Result {
        self.edit_queue(vhost, name, out, |queue| {
            changes.iter().try_for_each(|(key, value)| overrides::check(queue.kind, key, value))?;
            queue.overrides.extend(changes);
            queue.overrides.retain(|_, value| !value.is_null());
            Ok(())
        })
    }

    fn edit_queue(
        &mut self,
        vhost: &str,
        name: &str,
        out: &mut Outcome,
        edit: impl FnOnce(&mut Queue) -> Result,
    ) -> Result {
        let old = self.check_controlled_queue(vhost, name)?;
        let mut queue = Queue::clone(&old);
        edit(&mut queue)?;
        if queue != *old {
            out.put_record(Record::Queue(&queue));
            out.queues_changed.push(queue.id);
            self.replace_queue(Arc::new(queue));
        }
        Ok(())
    }

    /// The boot of a classic queue's node, or the term of its journal pair. In a new one, a queue that
    /// had stopped for its deletion runs again.
    pub fn term_of(&self, queue: &Queue) -> Option<u64> {
        match queue.location() {
            Location::Node(home) => self.node(home).map(|home| home.boot),
            Location::Pair(name) => self.journal(name).map(|journal| journal.term),
            Location::RaftGroup => None,
        }
    }

    pub(super) fn delete_queue(
        &mut self,
        vhost: &str,
        name: &str,
        id: Option<QueueId>,
        term: Option<u64>,
        out: &mut Outcome,
    ) -> Result {
        let queue = self.queue(vhost, name).filter(|queue| id.is_none_or(|id| id == queue.id));
        let Some(queue) = queue else { return Ok(()) };
        if term.zip(self.term_of(queue)).is_some_and(|(stopped_in, current)| current > stopped_in) {
            return Err(Refusal::unavailable(format!(
                "{} has restarted or failed over during its deletion; delete it again",
                quoted::queue(vhost, name)
            )));
        }
        let queue = Arc::clone(queue);
        match queue.delayed_exchange.as_ref().and_then(|name| self.exchange(vhost, name)) {
            // A delayed exchange cannot work without its queue, and takes the queue with it.
            Some(exchange) => self.drop_exchange(&Arc::clone(exchange), out),
            None => self.drop_queue(&queue, out),
        }
        out.deleted = true;
        Ok(())
    }

    pub(super) fn delete_exclusive_queues(&mut self, owner: ConnectionId, out: &mut Outcome) {
        let to_delete: Vec<_> = self.exclusive_queues(owner).cloned().collect();
        for queue in to_delete {
            self.drop_queue(&queue, out);
            out.deleted = true;
        }
    }
}
