//! Declaring and deleting exchanges and their bindings.

use std::sync::Arc;

use amq_protocol_types::{AMQPValue, FieldTable};
use model::id::NodeId;

use crate::command::{DeclareExchange, DeclareQueue};
use crate::objects::binding::Binding;
use crate::objects::exchange::{Exchange, ExchangeKind};
use crate::objects::queue::Queue;
use crate::outcome::Outcome;
use crate::refusal::Result;
use crate::state::State;
use crate::store::record::Record;

/// The arguments of a delayed exchange that apply to its delay queue.
const DELAY_QUEUE_ARGUMENTS: [&str; 4] = [
    "x-max-length",
    "x-max-length-bytes",
    "x-quorum-initial-group-size",
    "x-quorum-target-group-size",
];

impl DeclareExchange {
    /// The queue that is created with a delayed exchange; `None` for other types.
    pub fn delay_queue(&self) -> Option<DeclareQueue> {
        if !self.is_delayed() {
            return None;
        }
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        for key in DELAY_QUEUE_ARGUMENTS {
            if let Some(value) = self.arguments.inner().get(key) {
                arguments.insert(key.into(), value.clone());
            }
        }
        let name = Queue::delay_queue_name(&self.name);
        let (vhost, user) = (Arc::clone(&self.vhost), Arc::clone(&self.user));
        Some(DeclareQueue {
            members: self.members.nodes.clone(),
            offline_members: self.members.offline.clone(),
            ..DeclareQueue::privileged(vhost, name, arguments, user)
        })
    }
}

impl State {
    pub(super) fn declare_exchange(
        &mut self,
        declare: DeclareExchange,
        out: &mut Outcome,
    ) -> Result {
        if self.check_declare_exchange(&declare, None)?.is_some() {
            return Ok(());
        }
        let delay_queue = declare.delay_queue();
        let exchange = Arc::new(Exchange {
            vhost: declare.vhost,
            name: declare.name,
            kind: ExchangeKind::parse(&declare.kind).expect("the kind was checked"),
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            internal: declare.internal,
            arguments: declare.arguments,
            user_who_performed_action: declare.user,
        });
        out.created = true;
        out.put_record(Record::Exchange(&exchange));
        self.insert_exchange(&exchange);
        if let Some(mut queue) = delay_queue {
            // The home is the only member if the command lists none, as in a dry run.
            let first_host = self.nodes().find(|node| node.can_host_queues());
            queue.home = first_host.map_or(NodeId(0), |node| node.id);
            self.create_queue(queue, Some(Arc::clone(&exchange.name)), out)?;
        }
        Ok(())
    }

    pub(super) fn delete_exchange(
        &mut self,
        vhost: &str,
        name: &str,
        if_unused: bool,
        out: &mut Outcome,
    ) -> Result {
        if let Some(exchange) = self.check_delete_exchange(vhost, name, if_unused, None)? {
            self.drop_exchange(&exchange, out);
            out.deleted = true;
        }
        Ok(())
    }

    pub(super) fn bind(&mut self, binding: Binding, out: &mut Outcome) -> Result {
        // The session may have ended just before, and nothing would remove its membership.
        let is_orphan =
            binding.member_queue().is_some_and(|name| self.queue(&binding.vhost, &name).is_none());
        if self.check_bind(&binding, None, None)? || is_orphan {
            return Ok(());
        }
        let binding = Arc::new(binding);
        out.created = true;
        out.put_record(Record::Binding(&binding));
        self.insert_binding(Arc::clone(&binding));
        out.bindings_created.push(binding);
        Ok(())
    }

    pub(super) fn unbind(&mut self, binding: Binding, out: &mut Outcome) {
        if self.has_binding(&binding) {
            self.remove_bindings(vec![Arc::new(binding)], out);
            out.deleted = true;
        }
    }
}
