//! The result of applying a command.

use std::sync::Arc;

use model::id::{ConnectionId, QueueId};

use crate::coordination::CoordinationResult;
use crate::objects::Name;
use crate::objects::binding::Binding;
use crate::objects::client_claim::ClientClaim;
use crate::objects::exchange::Exchange;
use crate::objects::queue::Queue;
use crate::store::WriteOp;
use crate::store::record::{self, Record};

/// The changes made by a command, for the driver to act on. Object lists are in no particular
/// order.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Outcome {
    /// The command created its target object. The HTTP API responds with 201 if set and 204
    /// otherwise.
    pub created: bool,
    /// The command deleted its target object.
    pub deleted: bool,
    /// The queue that [`crate::command::Command::DeclareQueue`] created or found.
    pub queue: Option<Arc<Queue>>,
    /// The connection whose claim [`crate::command::Command::ClaimClientId`] has replaced.
    pub previous_owner: Option<ConnectionId>,
    /// The replaced claim. If it [was closed](ClientClaim::is_closed), there is no previous owner.
    pub replaced_claim: Option<Arc<ClientClaim>>,
    /// The state that the same command has taken from the session.
    pub session_state: Option<Arc<[u8]>>,
    /// The result of a lock or register command.
    pub coordination: Option<CoordinationResult>,
    /// The driver must start these queues.
    pub queues_created: Vec<Arc<Queue>>,
    /// The driver must stop these queues and cancel their consumers.
    pub queues_deleted: Vec<Arc<Queue>>,
    /// Queues whose members, journal or settings may have changed. The driver must call
    /// `State::effective_queue` again.
    pub queues_changed: Vec<QueueId>,
    /// Named journals that were created, changed or deleted.
    pub journals_changed: Vec<Name>,
    pub vhosts_created: Vec<Name>,
    pub exchanges_deleted: Vec<Arc<Exchange>>,
    pub bindings_created: Vec<Arc<Binding>>,
    pub bindings_deleted: Vec<Arc<Binding>>,
    /// A user, vhost or permission was deleted, a permission was set, or a limit of a vhost has
    /// changed. The driver must apply this to open connections.
    pub access_changed: bool,
    /// The writes that persist the changes; see [`crate::store::save`].
    pub records: Vec<WriteOp>,
}

impl Outcome {
    pub(crate) fn put_record(&mut self, record: Record<'_>) {
        self.records.push(record::put(&record));
    }

    pub(crate) fn delete_record(&mut self, record: Record<'_>) {
        self.records.push(record::delete(&record));
    }
}
