//! Selection of the named journal for a new queue.

use std::collections::BTreeSet;

use amq_protocol_types::FieldTable;
use model::id::QueueId;

use crate::checks::arguments::{JOURNAL_KEY, requested_kind};
use crate::checks::invalid_property;
use crate::command::DeclareQueue;
use crate::objects::Name;
use crate::objects::journal::Journal;
use crate::objects::queue::QueueKind;
use crate::refusal::{Refusal, Result};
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
    ) -> Result<Option<Name>> {
        if requested_kind(arguments) != QueueKind::Classic {
            return Ok(None);
        }
        let object = quoted::queue(&declare.vhost, &declare.name);
        let is_durable = declare.durable && declare.exclusive_owner.is_none();
        let requested = arguments::string(arguments, JOURNAL_KEY).map(Name::from);
        let name = match requested {
            Some(_) if declare.exclusive_owner.is_some() => {
                return Err(invalid_property("exclusive-owner", &object));
            }
            Some(_) if !declare.durable => return Err(invalid_property("non-durable", &object)),
            Some(name) => Some(name),
            // Exclusive and non-durable queues gain nothing from a named journal, so ignore the
            // policy.
            None if !is_durable => None,
            None => self.journal_from_policy(&declare.vhost, &declare.name),
        };
        match name {
            Some(name) if self.journal(&name).is_none() => Err(Refusal::precondition(format!(
                "invalid arg '{JOURNAL_KEY}' for {object}: journal '{name}' does not exist"
            ))),
            name => Ok(name),
        }
    }

    /// Returns the durable classic queues in the node's own journal whose policy selects `journal`.
    /// Empty unless the journal has never had a backup.
    pub(crate) fn queues_to_move(&self, journal: &Journal) -> BTreeSet<QueueId> {
        if journal.paired {
            return BTreeSet::new();
        }
        self.all_queues()
            .filter(|queue| queue.durable && queue.is_local_to(journal.node))
            .filter(|queue| {
                self.journal_from_policy(&queue.vhost, &queue.name).as_ref() == Some(&journal.name)
            })
            .map(|queue| queue.id)
            .collect()
    }

    /// The journal that a policy selects for a new durable classic queue. It may not exist.
    pub fn journal_from_policy(&self, vhost: &Name, queue: &Name) -> Option<Name> {
        let vhost = self.vhosts.get(vhost)?;
        let mut definitions = vhost.policies.values().map(|compiled| &compiled.policy.definition);
        if !definitions.any(|definition| definition.contains_key(JOURNAL_KEY)) {
            return None;
        }
        let policy = vhost.policy_for_new_queue(QueueKind::Classic, queue)?;
        policy.definition.get(JOURNAL_KEY)?.as_str().map(Name::from)
    }
}
