//! Declaration of exchanges, queues and bindings, and deletion of all but queues.

use std::sync::Arc;
use std::time::Duration;

use client_api::request::{
    Binding as BindingRequest, Error, ExchangeDeclare, QueueDeclare, Reply, Request,
};
use metadata::access::Right;
use metadata::command::{Command, DeclareExchange, DeclareQueue, InitialMembers};
use metadata::objects::Name;
use metadata::objects::binding::{Binding, Destination};
use metadata::objects::client_claim::ClientClaim;
use metadata::objects::queue::{Location, Queue};
use metadata::outcome::Outcome;
use metadata::state::State;
use model::id::NodeId;
use model::refusal::{RefusalKind, code};
use queue_shard::command::QueueCounts;
use queue_shard::rpc::command::QueueCommand;
use queue_shard::rpc::response::Reply as QueueReply;
use tokio::time::Instant;

use crate::deletion::delete_command;
use crate::{Gateway, VhostSession, reply_to};

/// Backoff for redeclaring a queue that its home node does not know. The delay doubles from the
/// minimum to the maximum, about eight seconds in total.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(1);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(4096);
/// How long a declaration waits to learn whether the node of a temporary queue is down. It covers the
/// failure detection of the other nodes.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);
const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Whether `request` declares, binds, unbinds or deletes.
pub(super) fn changes_definitions(request: &Request) -> bool {
    match request {
        Request::ExchangeDeclare(ExchangeDeclare { passive, .. })
        | Request::QueueDeclare(QueueDeclare { passive, .. })
        | Request::InspectQueue(QueueDeclare { passive, .. }) => !passive,
        Request::Bind(_)
        | Request::Unbind(_)
        | Request::ExchangeDelete { .. }
        | Request::QueueDelete { .. } => true,
        _ => false,
    }
}

impl Gateway {
    /// Handles a request for which [`changes_definitions`] holds. One that finds nothing to change
    /// makes the same promise as one that is written to the log, so it needs current metadata.
    pub(super) async fn dispatch_change(&mut self, request: Request) -> Result<Reply, Error> {
        self.wait_current().await?;
        let seen = self.cx.metadata_store.read_lease.last_change();
        let reply = self.dispatch_call(request).await?;
        self.cx.metadata_store.read_lease.wait_propagated(seen).await;
        Ok(reply)
    }

    /// Applies a metadata command. The caller may reply at once: replies are withheld until the
    /// change is durable. It is refused if the connection has lost its MQTT client ID.
    pub(super) async fn change_metadata(&mut self, command: Command) -> Result<Outcome, Error> {
        self.change_fenced(command, self.claim().cloned()).await
    }

    /// Like [`Self::change_metadata`], but fails with 320 unless `fence` holds its client ID.
    pub(super) async fn change_fenced(
        &mut self,
        command: Command,
        fence: Option<ClientClaim>,
    ) -> Result<Outcome, Error> {
        let store = &self.cx.metadata_store;
        let result = store.submit_unsynced(command, fence, self.wait_for_majority_timeout()).await;
        // An exclusive queue may yet be created, and must then be deleted.
        let is_unknown = result.as_ref().is_err_and(|it| it.kind == RefusalKind::Unavailable);
        self.requests_in_doubt += usize::from(is_unknown);
        let (outcome, lsn) = result?;
        self.unsynced_lsn = self.unsynced_lsn.max(lsn);
        Ok(outcome)
    }

    pub(super) async fn exchange_declare(&mut self, declare: ExchangeDeclare) -> Result<(), Error> {
        let session @ VhostSession { state, vhost, .. } = self.phase.session()?;
        if declare.passive {
            session
                .authorize(|access| state.check_passive_exchange(vhost, &declare.exchange, access))
                .await?;
            return Ok(());
        }
        let declare = DeclareExchange {
            vhost: Arc::clone(vhost),
            name: declare.exchange.into(),
            kind: declare.kind.into(),
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            internal: declare.internal,
            arguments: declare.arguments,
            user: Arc::clone(&session.access.user.name),
            members: InitialMembers::default(),
        };
        let existing =
            session.authorize(|access| state.check_declare_exchange(&declare, access)).await?;
        if existing.is_none() {
            if declare.is_delayed() {
                self.cx.check_queue_limit(state)?;
            }
            self.change_metadata(Command::DeclareExchange(declare)).await?;
        }
        Ok(())
    }

    pub(super) async fn exchange_delete(
        &mut self,
        exchange: String,
        if_unused: bool,
    ) -> Result<(), Error> {
        let session @ VhostSession { state, vhost, .. } = self.phase.session()?;
        let existing = session
            .authorize(|access| state.check_delete_exchange(vhost, &exchange, if_unused, access))
            .await?;
        if existing.is_some() {
            let vhost = Arc::clone(vhost);
            let command = Command::DeleteExchange { vhost, name: exchange.into(), if_unused };
            self.change_metadata(command).await?;
        }
        Ok(())
    }

    pub async fn bind(&mut self, request: BindingRequest, bind: bool) -> Result<(), Error> {
        if request.to_queue && request.destination.starts_with(reply_to::PSEUDO_QUEUE_NAME) {
            let text = format!("operation not permitted on the queue '{}'", request.destination);
            return Err(Error::new(code::ACCESS_REFUSED, text));
        }
        let id = self.id();
        let session @ VhostSession { state, vhost, .. } = self.phase.session()?;
        let binding = to_binding(Arc::clone(vhost), request);
        let command = if bind {
            if session.authorize(|access| state.check_bind(&binding, Some(id), access)).await? {
                return Ok(());
            }
            Command::Bind(binding)
        } else {
            if !session.authorize(|access| state.check_unbind(&binding, Some(id), access)).await? {
                return Ok(());
            }
            Command::Unbind(binding)
        };
        self.change_metadata(command).await?;
        Ok(())
    }

    pub async fn queue_declare(&mut self, mut declare: QueueDeclare) -> Result<Reply, Error> {
        if declare.queue == reply_to::PSEUDO_QUEUE_NAME
            || declare.queue.starts_with(reply_to::ADDRESS_PREFIX)
        {
            return self.declare_reply_to(&declare).await;
        }
        self.meters.counters.queues_declared += u64::from(!declare.passive);
        self.may_own_queues |= declare.exclusive;
        let id = self.id();
        let session @ VhostSession { state, vhost, .. } = self.phase.session()?;
        if declare.passive {
            let queue = session
                .authorize(|access| {
                    state.check_passive_queue(vhost, &declare.queue, Some(id), access)
                })
                .await?;
            return match self.touch(&queue).await? {
                QueueReply::Counted(counts) => Ok(declare_ok(&queue, counts)),
                _ => Err(self.queue_not_found_error(&queue.name)),
            };
        }
        self.choose_session_type(&mut declare)?;
        self.add_owner(&declare.queue, &mut declare.arguments)?;
        let generated = declare.queue.is_empty();
        let name: Name =
            if generated { generate_queue_name().into() } else { declare.queue.into() };
        let command = DeclareQueue {
            vhost: Arc::clone(vhost),
            name,
            generated,
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            exclusive_owner: declare.exclusive.then_some(id),
            arguments: declare.arguments,
            user: Arc::clone(&session.access.user.name),
            // The metadata store decides the placement.
            home: NodeId(0),
            members: Vec::new(),
            offline_members: Vec::new(),
        };
        match self.create_or_touch(&command).await {
            // These errors follow the check of the permissions.
            Err(Error { code: code::NOT_FOUND..=code::PRECONDITION_FAILED, .. })
                if self.take_over_name(&command).await? =>
            {
                self.create_or_touch(&command).await
            }
            result => result,
        }
    }

    async fn create_or_touch(&mut self, command: &DeclareQueue) -> Result<Reply, Error> {
        loop {
            let session @ VhostSession { state, .. } = self.phase.session()?;
            let existing =
                session.authorize(|access| state.check_declare_queue(command, access)).await?;
            let queue = if let Some(queue) = existing {
                queue
            } else {
                self.cx.check_queue_limit(state)?;
                let outcome = self.change_metadata(Command::DeclareQueue(command.clone())).await?;
                let Some(queue) = outcome.queue else {
                    let text = "the metadata store returned no queue for the declaration";
                    return Err(Error::new(code::INTERNAL_ERROR, text));
                };
                if outcome.created {
                    // No need to wait for a quorum queue's replicas: the metadata record already
                    // names the members and the initial leader.
                    let queue = queue.name.to_string();
                    return Ok(Reply::QueueDeclared { queue, messages: 0, consumers: 0 });
                }
                queue
            };
            if let Some(reply) = self.touch_queue(&queue).await? {
                return Ok(reply);
            }
        }
    }

    /// Replaces the temporary queue of the same name if a majority regards its node as down, so that
    /// a client of that node can declare it again here. Should the node return, it cancels the
    /// queue's consumers. Returns whether the earlier queue is gone.
    async fn take_over_name(&mut self, command: &DeclareQueue) -> Result<bool, Error> {
        let VhostSession { state, vhost, .. } = self.phase.session()?;
        let queue = state.queue(vhost, &command.name).filter(|queue| !queue.durable);
        let Some(queue) = queue.cloned() else { return Ok(false) };
        // The client may have noticed the failure before this node. Then the reply comes when it has.
        if let QueueReply::Counted(_) = self.probe(&queue).await? {
            return Ok(false);
        }
        let deadline = Instant::now() + TAKEOVER_TIMEOUT;
        loop {
            // A node that has restarted deletes its temporary queues itself.
            self.refresh_metadata();
            let is_gone = self.phase.session()?.state.queue_by_id(queue.id).is_none();
            if is_gone || Instant::now() >= deadline {
                return Ok(is_gone);
            }
            if self.cx.cluster.is_down(queue.home).await {
                self.replace_queue(&queue, command).await?;
            } else {
                tokio::time::sleep(TAKEOVER_POLL_INTERVAL).await;
            }
        }
    }

    /// Deletes `old` and declares its successor in one command, so that a refusal deletes nothing.
    async fn replace_queue(&mut self, old: &Queue, new: &DeclareQueue) -> Result<(), Error> {
        self.reauthorize(Right::Configure, &new.name).await?;
        let session @ VhostSession { state, .. } = self.phase.session()?;
        // The state machine checks neither permissions nor the limit of this node.
        let (delete, mut draft) = (delete_command(old, None), State::clone(state));
        draft.apply(delete.clone())?;
        session.authorize(|access| draft.check_declare_queue(new, access)).await?;
        self.cx.check_queue_limit(&draft)?;
        let declare = Command::DeclareQueue(new.clone());
        self.change_metadata(Command::Atomic(vec![delete, declare])).await.map(drop)
    }

    /// Marks an existing queue as used and builds its `declare-ok`. If the queue is being deleted,
    /// returns `None` once it has left the metadata of this connection.
    pub(super) async fn touch_queue(&mut self, queue: &Queue) -> Result<Option<Reply>, Error> {
        let mut delay = MIN_RETRY_DELAY;
        loop {
            match self.touch(queue).await? {
                QueueReply::Counted(counts) => return Ok(Some(declare_ok(queue, counts))),
                QueueReply::Stopped => self.wait_removed(queue).await?,
                _ => {}
            }
            self.refresh_metadata();
            if self.phase.session()?.state.queue_by_id(queue.id).is_none() {
                return Ok(None);
            }
            if delay > MAX_RETRY_DELAY || self.is_home_down(queue) {
                return Err(self.home_down_error(queue));
            }
            // The home node has already removed the queue, or has just reconnected.
            tokio::time::sleep(delay).await;
            delay *= 2;
        }
    }

    /// Whether the queue is stored only on a node that is not connected.
    pub(super) fn is_home_down(&self, queue: &Queue) -> bool {
        matches!(queue.location(), Location::Node(home) if self.cx.cluster.boot_of(home).is_none())
    }

    /// The 404 error for a queue that exists but whose home node is unreachable.
    pub(super) fn home_down_error(&self, queue: &Queue) -> Error {
        let state = self.cx.router.state();
        let home = state
            .node(queue.home)
            .map_or_else(|| queue.home.to_string(), |node| node.name.to_string());
        let durable = if queue.durable { "durable " } else { "" };
        Error::not_found(format!(
            "home node '{home}' of {durable}queue '{}' in vhost '{}' is down or inaccessible",
            queue.name, queue.vhost
        ))
    }

    /// Marks an existing queue as used, and asks for its counts.
    async fn touch(&mut self, queue: &Queue) -> Result<QueueReply, Error> {
        self.outbox.stage(queue.id, QueueCommand::Touch);
        self.probe(queue).await
    }

    /// Declares a direct reply-to pseudo-queue, which exists as long as its consumer does.
    async fn declare_reply_to(&mut self, declare: &QueueDeclare) -> Result<Reply, Error> {
        let name = &declare.queue;
        self.phase.session()?.access.check_not_revoked()?;
        let exists = name == reply_to::PSEUDO_QUEUE_NAME
            || (self.may_reply_to(name) && self.cx.reply_to.has_consumer(name).await);
        if exists {
            let queue = declare.queue.clone();
            return Ok(Reply::QueueDeclared { queue, messages: 0, consumers: 1 });
        }
        let vhost = &self.phase.session()?.vhost;
        Err(Error::not_found(format!("no queue '{}' in vhost '{vhost}'", declare.queue)))
    }
}

pub(super) fn to_binding(vhost: Name, request: BindingRequest) -> Binding {
    let name = Name::from(request.destination);
    Binding {
        vhost,
        source: request.source.into(),
        destination: if request.to_queue {
            Destination::Queue(name)
        } else {
            Destination::Exchange(name)
        },
        routing_key: request.routing_key.into(),
        arguments: request.arguments,
    }
}

fn declare_ok(queue: &Queue, counts: QueueCounts) -> Reply {
    Reply::QueueDeclared {
        queue: queue.name.to_string(),
        messages: u32::try_from(counts.ready).unwrap_or(u32::MAX),
        consumers: u32::try_from(counts.consumers).unwrap_or(u32::MAX),
    }
}

/// Returns `amq.gen-` followed by 22 random URL-safe characters.
fn generate_queue_name() -> String {
    use base64::Engine as _;
    let random: [u8; 16] = rand::random();
    format!("amq.gen-{}", base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(random))
}
