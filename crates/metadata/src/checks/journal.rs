//! Selection of the named journal for a new queue.

use amq_protocol_types::FieldTable;
use model::id::QueueId;

use crate::checks::arguments as queue_arguments;
use crate::command::DeclareQueue;
use crate::objects::Name;
use crate::objects::queue::{Queue, QueueKind};
use crate::refusal::Refusal;
use crate::state::State;
use crate::{arguments, quoted};

impl State {
    /// Returns the named journal selected by the `x-journal` argument or, failing that, by the
    /// matching policy. `None` selects the node's own journal. `arguments` must include the vhost's
    /// defaults.
    ///
    /// # Errors
    /// 406 if the journal does not exist, or the argument is set on an exclusive or non-durable
    /// queue.
    pub(crate) fn resolve_journal(
        &self,
        declare: &DeclareQueue,
        arguments: &FieldTable,
    ) -> Result<Option<Name>, Refusal> {
        if !queue_arguments::requested_kind(arguments).capabilities().home_node {
            return Ok(None);
        }
        let object = quoted::queue(&declare.vhost, &declare.name);
        let is_durable = declare.durable && declare.exclusive_owner.is_none();
        let requested = arguments::string(arguments, queue_arguments::JOURNAL_KEY).map(Name::from);
        let name = match requested {
            Some(_) if declare.exclusive_owner.is_some() => {
                return Err(invalid_property("exclusive-owner", &object));
            }
            Some(_) if !declare.durable => return Err(invalid_property("non-durable", &object)),
            Some(name) => Some(name),
            // Exclusive and non-durable queues gain nothing from a named journal, so ignore the
            // policy.
            None if !is_durable => None,
            None => self.journal_from_policy(declare, arguments),
        };
        match name {
            Some(name) if self.journal(&name).is_none() => Err(Refusal::precondition(format!(
                "invalid arg '{}' for {object}: journal '{name}' does not exist",
                queue_arguments::JOURNAL_KEY
            ))),
            name => Ok(name),
        }
    }

    fn journal_from_policy(&self, declare: &DeclareQueue, arguments: &FieldTable) -> Option<Name> {
        let vhost = self.vhosts.get(&declare.vhost)?;
        let any_policy_sets = |key: &str| {
            let policies = &vhost.policies;
            policies.values().any(|policy| policy.policy.definition.contains_key(key))
        };
        if !any_policy_sets(queue_arguments::JOURNAL_KEY) {
            return None;
        }
        let queue = Queue {
            id: QueueId(0),
            vhost: Name::clone(&declare.vhost),
            name: Name::clone(&declare.name),
            kind: QueueKind::Classic,
            durable: true,
            auto_delete: declare.auto_delete,
            exclusive_owner: None,
            arguments: arguments.clone(),
            user_who_performed_action: Name::clone(&declare.user),
            home: declare.home,
            journal: None,
            members: Vec::new(),
        };
        let policy = vhost.queue_policy(&queue)?;
        policy.definition.get(queue_arguments::JOURNAL_KEY)?.as_str().map(Name::from)
    }
}

fn invalid_property(name: &str, object: &str) -> Refusal {
    Refusal::precondition(format!("invalid property '{name}' for {object}"))
}
