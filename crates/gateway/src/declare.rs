//! Declaration and deletion of exchanges, queues and bindings.

use std::sync::Arc;
use std::time::Duration;

use client_api::request::{
    Binding as BindingRequest, Error, ExchangeDeclare, QueueDeclare, Reply, Request,
};
use cluster::proposer::no_majority;
use metadata::access::Right;
use metadata::command::{Command, DeclareExchange, DeclareQueue, InitialMembers};
use metadata::objects::Name;
use metadata::objects::binding::{Binding, Destination};
use metadata::objects::client_claim::ClientClaim;
use metadata::objects::queue::{Location, Queue};
use metadata::outcome::Outcome;
use metadata::refusal::Refusal;
use model::id::{NodeId, QueueId};
use model::refusal::code;
use queue_shard::command::{Command as ShardCommand, DeleteConditions, DeleteResult};
use queue_shard::rpc::command::QueueCommand;
use queue_shard::rpc::response::Reply as QueueReply;

use crate::context::GatewayContext;
use crate::deletion::delete_command;
use crate::{Gateway, ShardReply, VhostSession, reply_to, timeout_error};

/// Backoff for redeclaring a queue that its home node does not know. The delay doubles from the
/// minimum to the maximum, about eight seconds in total.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(1);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(4096);

/// Whether `request` declares, binds, unbinds or deletes.
pub(super) fn changes_definitions(request: &Request) -> bool {
    match request {
        Request::ExchangeDeclare(ExchangeDeclare { passive, .. })
        | Request::QueueDeclare(QueueDeclare { passive, .. }) => !passive,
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
        self.ensure_current_metadata().await?;
        self.refresh_metadata();
        let seen = self.cx.metadata_store.read_lease.last_change();
        let reply = self.dispatch_call(request).await?;
        self.cx.metadata_store.read_lease.wait_propagated(seen).await;
        Ok(reply)
    }

    /// Waits until this node has applied every change that has completed.
    pub(super) async fn ensure_current_metadata(&mut self) -> Result<(), Error> {
        if !self.cx.metadata_store.read_lease.is_valid() && !self.cx.cluster.is_only_voter() {
            self.change_metadata(Command::barrier()).await?;
        }
        Ok(())
    }

    /// Applies a metadata command. The caller may reply at once: replies are withheld until the
    /// change is durable. It is refused if the connection has lost its MQTT client ID.
    pub(super) async fn change_metadata(&mut self, command: Command) -> Result<Outcome, Error> {
        self.submit(command, self.claim().cloned()).await
    }

    async fn submit(
        &mut self,
        command: Command,
        fence: Option<ClientClaim>,
    ) -> Result<Outcome, Error> {
        let (outcome, lsn) = self.cx.metadata_store.submit_unsynced(command, fence).await?;
        self.unsynced_lsn = self.unsynced_lsn.max(lsn);
        Ok(outcome)
    }

    pub(super) async fn exchange_declare(&mut self, declare: ExchangeDeclare) -> Result<(), Error> {
        let session @ VhostSession { state, vhost, .. } = self.session()?;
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
        let session @ VhostSession { state, vhost, .. } = self.session()?;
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
        let session @ VhostSession { state, vhost, .. } = self.session()?;
        let name = Name::from(request.destination);
        let binding = Binding {
            vhost: Arc::clone(vhost),
            source: request.source.into(),
            destination: if request.to_queue {
                Destination::Queue(name)
            } else {
                Destination::Exchange(name)
            },
            routing_key: request.routing_key.into(),
            arguments: request.arguments,
        };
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

    pub async fn queue_declare(&mut self, declare: QueueDeclare) -> Result<Reply, Error> {
        if declare.queue == reply_to::PSEUDO_QUEUE_NAME
            || declare.queue.starts_with(reply_to::ADDRESS_PREFIX)
        {
            return self.declare_reply_to(&declare).await;
        }
        self.pending_counters.queues_declared += u64::from(!declare.passive);
        self.may_own_queues |= declare.exclusive;
        let id = self.id();
        let session @ VhostSession { state, vhost, .. } = self.session()?;
        if declare.passive {
            let queue = session
                .authorize(|access| {
                    state.check_passive_queue(vhost, &declare.queue, Some(id), access)
                })
                .await?;
            let reply = self.fetch_declare_ok(&queue).await?;
            return reply.ok_or_else(|| self.queue_not_found_error(&queue.name));
        }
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
        loop {
            let session @ VhostSession { state, .. } = self.session()?;
            let existing =
                session.authorize(|access| state.check_declare_queue(&command, access)).await?;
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

    /// Marks an existing queue as used and builds its `declare-ok`. If the queue is being deleted,
    /// returns `None` once it has left the metadata of this connection.
    pub(super) async fn touch_queue(&mut self, queue: &Queue) -> Result<Option<Reply>, Error> {
        let mut delay = MIN_RETRY_DELAY;
        loop {
            if let Some(reply) = self.fetch_declare_ok(queue).await? {
                return Ok(Some(reply));
            }
            self.refresh_metadata();
            if self.session()?.state.queue_by_id(queue.id).is_none() {
                return Ok(None);
            }
            if !self.cx.is_remote_classic(queue) {
                // The queue has stopped. Its deletion is not this client's, so it has no fence.
                self.submit(delete_command(queue, None), None).await?;
                self.refresh_metadata();
                return Ok(None);
            }
            if delay > MAX_RETRY_DELAY || self.is_home_down(queue) {
                return Err(self.home_down_error(queue));
            }
            // The home node is deleting the queue, has not created it yet, or has just reconnected.
            // These look the same from here, so the queue must not be deleted.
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
        Error::not_found(format!(
            "home node '{home}' of durable queue '{}' in vhost '{}' is down or inaccessible",
            queue.name, queue.vhost
        ))
    }

    /// Marks an existing queue as used and builds its `declare-ok`. Returns `None` if the shard
    /// does not have the queue, for example during a deletion.
    async fn fetch_declare_ok(&mut self, queue: &Queue) -> Result<Option<Reply>, Error> {
        self.stage(queue.id, QueueCommand::Touch);
        let reply = self.call_shard(queue.id, QueueCommand::Count).await?;
        let QueueReply::Counted(counts) = reply else { return Ok(None) };
        Ok(Some(Reply::QueueDeclared {
            queue: queue.name.to_string(),
            messages: u32::try_from(counts.ready).unwrap_or(u32::MAX),
            consumers: u32::try_from(counts.consumers).unwrap_or(u32::MAX),
        }))
    }

    /// Declares a direct reply-to pseudo-queue, which exists as long as its consumer does.
    async fn declare_reply_to(&mut self, declare: &QueueDeclare) -> Result<Reply, Error> {
        let name = &declare.queue;
        self.session()?.access.check_not_revoked()?;
        let exists = name == reply_to::PSEUDO_QUEUE_NAME
            || (self.may_reply_to(name) && self.cx.reply_to.has_consumer(name).await);
        if exists {
            let queue = declare.queue.clone();
            return Ok(Reply::QueueDeclared { queue, messages: 0, consumers: 1 });
        }
        let vhost = &self.session()?.vhost;
        Err(Error::not_found(format!("no queue '{}' in vhost '{vhost}'", declare.queue)))
    }

    pub(super) async fn queue_delete(
        &mut self,
        queue: &str,
        if_unused: bool,
        if_empty: bool,
    ) -> Result<Reply, Error> {
        let id = self.id();
        let session @ VhostSession { state, vhost, .. } = self.session()?;
        let existing = session
            .authorize(|access| state.check_delete_queue(vhost, queue, Some(id), access))
            .await?;
        let Some(queue) = existing else { return Ok(Reply::Count(0)) };
        // Do not drop the messages if the metadata record cannot be deleted afterwards.
        if !self.cx.metadata_store.wait_available().await {
            return Err(no_majority());
        }
        if !if_empty && self.cx.replica_health.are_all_lost(&queue).await {
            // The queue can never elect a leader to process the deletion.
            self.reauthorize(Right::Configure, &queue.name).await?;
            self.change_metadata(delete_command(&queue, None)).await?;
            return Ok(Reply::Count(0));
        }
        let id = queue.id;
        let is_conditional = if_unused || if_empty;
        // As in RabbitMQ, a queue that cannot commit, such as on a full disk, is deleted anyway.
        let check_forced = |cx: &GatewayContext| {
            let is_forced =
                !is_conditional && (queue.has_raft_group() || cx.lacks_active_node(&queue));
            if is_forced { cx.check_stopped(&queue) } else { Err(timeout_error(&queue)) }
        };
        let is_responsive = self.prepare_removal(&queue, self.cx.config.request_timeout).await?;
        // The majority may have been lost during that wait.
        if !self.cx.metadata_store.wait_available().await {
            return Err(no_majority());
        }
        self.ensure_current_metadata().await?;
        self.reauthorize(Right::Configure, &queue.name).await?;
        if !is_responsive {
            check_forced(&self.cx)?;
            self.change_metadata(delete_command(&queue, None)).await?;
            return Ok(Reply::Count(0));
        }
        let conditions = DeleteConditions { unused: if_unused, empty: if_empty, expired: false };
        let delete =
            |reply_to| ShardCommand::request(id, QueueCommand::Delete(conditions), reply_to);
        let reply = match self.try_call_shard(id, delete).await? {
            ShardReply::Received(reply) => reply,
            ShardReply::TimedOut(reply_rx, _) => {
                let authorized = self.reauthorize(Right::Configure, &queue.name).await;
                if let Err(error) = authorized.and_then(|()| check_forced(&self.cx)) {
                    runtime::task::spawn(
                        Arc::clone(&self.cx).complete_late_deletion(queue, reply_rx),
                    );
                    return Err(error);
                }
                QueueReply::NoQueue
            }
        };
        let refuse = |reason: &str| {
            let text = format!("queue '{}' in vhost '{}' {reason}", queue.name, queue.vhost);
            Refusal::in_use(text)
        };
        let count = match reply {
            QueueReply::Deleted(DeleteResult::InUse) => return Err(refuse("in use")),
            QueueReply::Deleted(DeleteResult::NotEmpty) => return Err(refuse("not empty")),
            QueueReply::Deleted(
                DeleteResult::Deleted(ready) | DeleteResult::Stopped { ready, .. },
            ) => ready,
            _ => 0,
        };
        let command = match self.cx.deletion_after(&queue, &reply) {
            Some(command) => command,
            None if is_conditional && self.cx.router.state().queue_by_id(id).is_some() => {
                return Err(refuse(
                    "is unavailable, so if-unused and if-empty cannot be checked; try again, or \
                     delete it without conditions",
                ));
            }
            None => self.cx.check_stopped(&queue).map(|()| delete_command(&queue, None))?,
        };
        self.change_metadata(command).await?;
        Ok(Reply::Count(u32::try_from(count).unwrap_or(u32::MAX)))
    }

    /// Deletes the auto-delete queues that lost their last consumer to a channel close. Runs before
    /// `close-ok` is sent, so that a later declaration on any node creates a new queue.
    pub(super) async fn auto_delete(&mut self) {
        while let Some(queue) = self.unsubscribed.pop_first() {
            let record = self.cx.router.state().queue_by_id(queue).map(Arc::clone);
            let Some(record) = record.filter(|record| record.auto_delete) else { continue };
            // No client waits for `close-ok`, and the home node deletes the queue in any case.
            if self.record.is_force_closed() {
                continue;
            }
            let delete = QueueCommand::Delete(DeleteConditions::UNUSED);
            if let Ok(reply @ QueueReply::Deleted(_)) = self.call_shard(queue, delete).await
                && let Some(command) = self.cx.deletion_after(&record, &reply)
            {
                self.cx.metadata_store.submit_detached(command);
            }
        }
    }

    /// Deletes an auto-delete queue after this connection cancelled its last consumer, unless a new
    /// consumer has subscribed since.
    pub(super) async fn delete_unused(&mut self, queue: QueueId) -> Result<(), Error> {
        let delete = QueueCommand::Delete(DeleteConditions::UNUSED);
        let reply = self.call_shard(queue, delete).await?;
        self.refresh_metadata();
        let record = self.session()?.state.queue_by_id(queue);
        if let Some(command) = record.and_then(|record| self.cx.deletion_after(record, &reply)) {
            self.change_metadata(command).await?;
        }
        Ok(())
    }
}

/// Returns `amq.gen-` followed by 22 random URL-safe characters.
fn generate_queue_name() -> String {
    use base64::Engine as _;
    let random: [u8; 16] = rand::random();
    format!("amq.gen-{}", base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(random))
}
