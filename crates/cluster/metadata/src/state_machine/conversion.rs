//! Records the conversion of a classic queue with one copy into a Raft group.

use std::sync::Arc;

use model::id::{KeyspaceId, NodeId, QueueId};

use crate::command::{ConversionChange, MemberRef};
use crate::objects::member::{Member, MemberStage};
use crate::objects::queue::Queue;
use crate::outcome::Outcome;
use crate::refusal::{Refusal, Result};
use crate::state::State;
use crate::store::record::Record;

impl State {
    pub(super) fn convert(&mut self, change: ConversionChange, out: &mut Outcome) -> Result {
        match change {
            ConversionChange::Begin { queue, node } => {
                let queue = self.convertible_queue(queue, NodeId(node))?;
                self.last_queue_id += 1;
                out.put_record(Record::LastQueue(QueueId(self.last_queue_id)));
                let keyspace = Some(KeyspaceId(self.last_queue_id));
                out.queue = Some(self.set_conversion(queue, keyspace, out));
            }
            ConversionChange::Complete(member) => self.complete_conversion(member, out)?,
            ConversionChange::Abandon { queue } => self.abandon_conversion(queue, out),
        }
        Ok(())
    }

    fn convertible_queue(&self, id: QueueId, node: NodeId) -> Result<Queue> {
        let queue = self.queue_by_id(id).filter(|it| it.home == node && self.is_convertible(it));
        queue.map(|queue| Queue::clone(queue)).ok_or_else(|| {
            Refusal::precondition("the queue has been deleted, or is no longer only on this node")
        })
    }

    fn complete_conversion(&mut self, member: MemberRef, out: &mut Outcome) -> Result {
        let (node, keyspace) = (NodeId(member.node), KeyspaceId(member.keyspace));
        let queue = self.convertible_queue(member.queue, node)?;
        if queue.conversion != Some(keyspace) {
            return Err(Refusal::precondition("the queue has restarted since it was copied"));
        }
        let members =
            vec![Member { stage: MemberStage::Started, ..Member::unstarted(keyspace, node) }];
        self.change_members(Queue { members, journal: None, conversion: None, ..queue }, out);
        Ok(())
    }

    pub(super) fn abandon_conversion(&mut self, id: QueueId, out: &mut Outcome) {
        if let Some(queue) = self.queue_by_id(id).filter(|queue| queue.conversion.is_some()) {
            self.set_conversion(Queue::clone(queue), None, out);
        }
    }

    /// A new boot serves the old form of these queues, so a delayed completion must be refused.
    pub(super) fn abandon_conversions_of(&mut self, node: NodeId, out: &mut Outcome) {
        let queues = self.all_queues().filter(|it| it.conversion.is_some() && it.home == node);
        for id in queues.map(|queue| queue.id).collect::<Vec<_>>() {
            self.abandon_conversion(id, out);
        }
    }

    fn set_conversion(
        &mut self,
        queue: Queue,
        conversion: Option<KeyspaceId>,
        out: &mut Outcome,
    ) -> Arc<Queue> {
        let queue = Arc::new(Queue { conversion, ..queue });
        out.put_record(Record::Queue(&queue));
        self.replace_queue(Arc::clone(&queue));
        queue
    }
}
