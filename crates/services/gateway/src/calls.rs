//! Dispatches the requests that have a reply, and implements consume, cancel, get and purge.
//!
//! A request can wait long for its queue, and cannot be recalled once it is sent. So that a
//! revocation or a disconnect applies meanwhile, a request that drops messages is sent only after the
//! queue has answered a harmless one, and the result of a get can be returned to the queue.
//!
//! | Request | After its first authorisation | Authorised again by |
//! |---|---|---|
//! | Purge, deletion | `prepare_removal` waits for the queue and its dead letters | `reauthorize_removal`, before the request |
//! | Consume with `no_ack`, or from an auto-delete queue | `probe` waits for the queue, unless it is local | `reauthorize`, before the request |
//! | Any other consume | The request is sent at once | [`revocation`], which cancels the consumer |
//! | Get | The request is sent at once | `reauthorize`, after the reply |
//!
//! # Adding a request that waits
//!
//! `queue_purge` is a short example.
//!
//! 1. Add an arm to `dispatch_call`. If the request changes definitions, add it to
//!    `changes_definitions`. If it otherwise needs current metadata, start with `wait_current`.
//! 2. Authorise it, for example with `check_readable`.
//! 3. If it cannot be undone, wait for the queue with `probe` or `prepare_removal`, and then
//!    authorise it again.
//! 4. Send it with `call_shard`. After an error it may still take effect. Wrap any other wait in
//!    `until_closed`, so that a forced close ends it.
//! 5. If the reply can hand a message to this connection, call `Consumers::track_use` first, and
//!    keep `requests_in_doubt` raised across any later wait, as `accept_fetched` does.

use std::sync::Arc;
use std::time::Duration;

use client_api::mailbox::Mailbox;
use client_api::request::{
    ChannelId, Consume, Delivery, Error, FetchedMessage, Flow, LinkSource, Outcome, Reply, Request,
    Unsettled,
};
use futures_util::FutureExt as _;
use metadata::access::{Access, Right};
use metadata::objects::queue::{Location, Queue, QueueKind};
use metadata::{arguments, scheduling};
use model::id::{ConsumerId, QueueId, Seq};
use model::job::{DeliveryNote, Note};
use model::refusal::code;
use model::time::Millis;
use model::version::V2;
use queue_shard::command::{Batch, Command, ConsumeRequest, ConsumeResult, Settlement};
use queue_shard::rpc::command::{AckMode, ConsumerSpec, QueueCommand, SeqRange};
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response::Reply as QueueReply;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::connections::ConsumerRecord;
use crate::phase::Phase;
use crate::{Gateway, Kind, VhostSession, reply_to, revocation, stream};

/// RabbitMQ's limit for a consumer of a quorum queue that acknowledges and has no prefetch count.
/// Each message that a consumer holds when it fails counts against the delivery limit.
const DEFAULT_QUORUM_FLOW: Flow = Flow::Prefetch(2000);
/// How long a purge or deletion waits for dead letters. It covers an election.
const FORWARDING_TIMEOUT: Duration = Duration::from_secs(10);
const FORWARDING_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The reply to a purge or deletion, whose count saturates at the limit of the protocol.
pub(super) fn count_reply(messages: u64) -> Reply {
    Reply::Count(u32::try_from(messages).unwrap_or(u32::MAX))
}

/// How [`Gateway::prepare_removal`] has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Preparation {
    /// Nothing is left to wait for. Holds the number of ready messages.
    Ready(u64),
    /// No connected node runs the queue.
    NotRunning,
    /// The queue still forwards dead letters. The removal proceeds, and drops them.
    GaveUp,
    /// The queue has not responded within the request timeout, so the request must not be sent.
    Unresponsive,
}

impl Gateway {
    /// Whether a request whose queue has not responded keeps waiting. It does not on a node without a
    /// majority, whose clients should move to another.
    pub(crate) async fn keeps_waiting(&mut self) -> bool {
        self.record.handle.outwaits_queues()
            && self.record.check_open().is_ok()
            && self.wait_current().await.is_ok()
    }

    pub(super) async fn dispatch_call(&mut self, request: Request) -> Result<Reply, Error> {
        let done = |()| Reply::Done;
        match request {
            Request::Authenticate { mechanism, client_properties, vhost } => {
                self.authenticate(mechanism, client_properties, vhost.as_deref()).await
            }
            Request::Open { vhost } => self.open_vhost(&vhost).await.map(done),
            Request::UpdateSecret { secret } => self.update_secret(&secret).await.map(done),
            Request::ChannelOpen { .. } => self.channel_open().await.map(done),
            Request::ExchangeDeclare(declare) => self.exchange_declare(declare).await.map(done),
            Request::ExchangeDelete { exchange, if_unused, .. } => {
                self.exchange_delete(exchange, if_unused).await.map(done)
            }
            Request::Bind(binding) => self.bind(binding, true).await.map(done),
            Request::Unbind(binding) => self.bind(binding, false).await.map(done),
            Request::QueueDeclare(declare) => self.queue_declare(declare).await,
            Request::InspectQueue(declare) => self.inspect_queue(declare).await,
            Request::ListBindings(binding) => self.list_bindings(binding).await,
            Request::CheckTarget { exchange, queue } => {
                self.check_target(&exchange, queue.as_deref()).await.map(done)
            }
            Request::QueuePurge { queue, .. } => self.queue_purge(&queue).await,
            Request::QueueDelete { queue, if_unused, if_empty, .. } => {
                self.queue_delete(&queue, if_unused, if_empty).await
            }
            Request::Consume(consume) => self.consume(consume).await,
            Request::Cancel { channel, consumer, queue } => {
                self.cancel(channel, consumer, queue).await?;
                self.record.remove_consumer(consumer);
                Ok(Reply::Done)
            }
            Request::Get { channel, queue, no_ack, max_bytes } => {
                self.get(channel, &queue, no_ack, max_bytes).await
            }
            Request::Note { delivery, note } => self.note(delivery, note).map(done),
            Request::Commit { channel, publishes, mut settlements } => {
                for (unsettled, _) in &mut settlements {
                    self.consumers.release_fetched(channel, unsettled);
                }
                self.commit(publishes, settlements).await.map(done)
            }
            Request::Closing => {
                self.on_close().await;
                Ok(Reply::Done)
            }
            Request::OpenSession(open) => self.open_session(*open).await,
            Request::AcceptSession => self.replace_will().await.map(done),
            Request::SaveSession(state) => self.save_session(&state).await.map(done),
            Request::ReadRetained { cursor, max_bytes, .. } => {
                self.wait_for_retained(cursor, max_bytes).await
            }
            Request::CheckDelivery { queue, message } => {
                self.check_delivery(queue, &message).await.map(Reply::Checked)
            }
            Request::Publish(_)
            | Request::Discard { .. }
            | Request::CloseSession(_)
            | Request::Settle { .. }
            | Request::RequireGrants { .. }
            | Request::Grant { .. }
            | Request::Reclaim { .. }
            | Request::Identify { .. }
            | Request::ConsumerEnded { .. }
            | Request::ChannelClosed { .. } => Err(Error::new(
                code::INTERNAL_ERROR,
                "asynchronous request was submitted as a call",
            )),
        }
    }

    /// Flushes the staged commands, sends a request to the queue's shard and waits for the reply.
    ///
    /// # Errors
    /// Returns 541 if the node is stopping, or if a replicated queue does not respond in
    /// time, and the reason if the node closes the connection. The request may still take effect.
    pub(super) async fn call_shard(
        &mut self,
        queue: QueueId,
        command: QueueCommand,
    ) -> Result<QueueReply, Error> {
        let request = |reply_to| Command::request(queue, command, reply_to);
        let record = Arc::clone(&self.record);
        record.until_closed(self.call_shard_ignoring_close(queue, request)).await
    }

    /// Like [`Self::call_shard`], but keeps waiting after a forced close.
    pub(super) async fn call_shard_ignoring_close(
        &mut self,
        queue: QueueId,
        request: impl FnOnce(ReplyTo) -> Command,
    ) -> Result<QueueReply, Error> {
        self.flush_all().await;
        let (reply_to, reply_rx) = ReplyTo::channel();
        self.post_requests(queue, vec![request(reply_to)]);
        self.receive_reply(queue, reply_rx).await
    }

    /// Each of the `commands` needs a call of [`Self::receive_reply`].
    fn post_requests(&mut self, queue: QueueId, commands: Vec<Command>) {
        // After a timeout or a cancellation, a request stays counted: its reply may carry a message,
        // which must be requeued when the gateway is dropped.
        self.requests_in_doubt += commands.len();
        let connection = Some(Arc::clone(&self.record.handle));
        self.cx.shards.post(queue, Batch { connection, bytes: 0, commands });
    }

    async fn receive_reply(
        &mut self,
        queue: QueueId,
        mut reply_rx: oneshot::Receiver<QueueReply>,
    ) -> Result<QueueReply, Error> {
        let state = self.cx.router.state();
        let is_replicated = |queue: &&Arc<Queue>| !matches!(queue.location(), Location::Node(_));
        let replicated =
            state.queue_by_id(queue).filter(|it| reply_rx.is_empty() && is_replicated(it));
        let reply = if let Some(queue) = replicated {
            let timeout = self.cx.config.request_timeout;
            loop {
                if let Ok(reply) = tokio::time::timeout(timeout, &mut reply_rx).await {
                    break reply;
                }
                if !self.keeps_waiting().await {
                    return Err(timeout_error(queue));
                }
            }
        } else {
            reply_rx.await
        };
        self.requests_in_doubt -= 1;
        let stopping = |_| Error::new(code::INTERNAL_ERROR, "the node is stopping");
        reply.map_err(stopping)
    }

    /// Waits until a queue responds, with a request that has no effect. The reply is
    /// [`QueueReply::Counted`] if the queue is running.
    pub(super) async fn probe(&mut self, queue: &Queue) -> Result<QueueReply, Error> {
        self.call_shard(queue.id, QueueCommand::Count).await
    }

    async fn queue_purge(&mut self, queue: &str) -> Result<Reply, Error> {
        self.wait_current().await?;
        let id = Some(self.id());
        let session @ VhostSession { state, vhost, .. } = self.phase.session()?;
        let record = session.authorize(|it| state.check_purge_queue(vhost, queue, id, it)).await?;
        stream::check_removal(&record, "queue.purge")?;
        if self.prepare_removal(&record).await? == Preparation::Unresponsive {
            return Err(timeout_error(&record));
        }
        self.reauthorize_removal(Right::Read, queue).await?;
        match self.call_shard(record.id, QueueCommand::Purge).await? {
            QueueReply::Purged(count) => Ok(count_reply(count)),
            _ => Err(self.queue_not_found_error(queue)),
        }
    }

    /// Waits until a queue responds and has forwarded its dead letters, which a purge or deletion
    /// would drop. Letters that have no target, or whose target refuses them, are not waited for.
    /// Gives up on the others after [`FORWARDING_TIMEOUT`].
    pub(super) async fn prepare_removal(&mut self, queue: &Queue) -> Result<Preparation, Error> {
        self.flush_all().await;
        let mut deadline = None;
        while deadline.is_none_or(|deadline| Instant::now() < deadline) {
            let request = self.cx.shards.request(queue.id, QueueCommand::Count);
            let request = tokio::time::timeout(self.cx.config.request_timeout, request);
            self.record.check_open()?;
            match self.record.until_closed(request.map(Ok)).await? {
                Ok(Ok(QueueReply::Counted(counts))) if counts.is_forwarding => {}
                Ok(Ok(QueueReply::NoQueue)) => return Ok(Preparation::NotRunning),
                Ok(Ok(QueueReply::Counted(counts))) => return Ok(Preparation::Ready(counts.ready)),
                Ok(_) => return Ok(Preparation::Ready(0)),
                Err(_) => return Ok(Preparation::Unresponsive),
            }
            deadline.get_or_insert(Instant::now() + FORWARDING_TIMEOUT);
            tokio::time::sleep(FORWARDING_POLL_INTERVAL).await;
        }
        Ok(Preparation::GaveUp)
    }

    /// The 404 error for a queue that its shard cannot find: either the queue was deleted after
    /// this connection's metadata snapshot was taken, or its home node is down.
    pub(super) fn queue_not_found_error(&self, queue: &str) -> Error {
        if let Some(session) = self.phase.as_open()
            && let Some(record) = session.state.queue(&session.vhost, queue)
            && self.cx.router.state().queue_by_id(record.id).is_some()
            && (record.is_paired() || self.is_home_down(record))
        {
            return self.home_down_error(record);
        }
        let vhost = self.phase.as_open().map_or("", |session| &session.vhost);
        Error::not_found(format!("no queue '{queue}' in vhost '{vhost}'"))
    }

    /// Checks read permission and exclusive ownership, and returns the queue.
    async fn check_readable(&mut self, queue: &str) -> Result<Arc<Queue>, Error> {
        let id = self.id();
        let session @ VhostSession { state, vhost, .. } = self.phase.session()?;
        session.authorize(|access| state.check_use_queue(vhost, queue, Some(id), access)).await
    }

    /// Checks that a request may continue after it has waited for its queue.
    pub(super) async fn reauthorize(&mut self, right: Right, queue: &str) -> Result<(), Error> {
        self.refresh_metadata();
        let VhostSession { state, principal, access, .. } = self.phase.session()?;
        principal.reauthorize(access, |it: &Access| it.check_queue(state, right, queue)).await?;
        self.check_not_abandoned(queue)
    }

    /// Like [`Self::reauthorize`], with current metadata, because a purge or deletion cannot be undone.
    pub(super) async fn reauthorize_removal(
        &mut self,
        right: Right,
        queue: &str,
    ) -> Result<(), Error> {
        self.wait_current().await?;
        self.reauthorize(right, queue).await
    }

    /// Fails if the client or the node has closed the connection while a request for `queue` waited.
    pub(super) fn check_not_abandoned(&self, queue: &str) -> Result<(), Error> {
        if self.record.handle.sink.mailbox().is_some_and(Mailbox::is_client_gone) {
            let text = format!(
                "a request for queue '{queue}' was abandoned, because its client disconnected \
                 while it waited"
            );
            return Err(Error::new(code::CONNECTION_FORCED, text));
        }
        self.record.check_open()
    }

    /// Like [`Self::check_readable`], after waiting for a queue that would drop messages for a
    /// consumer that is cancelled at once.
    async fn check_consumable(&mut self, consume: &mut Consume) -> Result<Arc<Queue>, Error> {
        let queue = self.check_readable(&consume.queue).await?;
        if consume.no_ack {
            check_no_ack(&queue)?;
        }
        consume.no_ack &= consume.flow != Flow::Link;
        if consume.no_ack || queue.auto_delete {
            if !queue.is_local_to(self.cx.cluster.local.node) {
                self.probe(&queue).await?;
            }
            self.reauthorize(Right::Read, &queue.name).await?;
        }
        Ok(queue)
    }

    fn consumer_timeout(&mut self, queue: QueueId) -> Option<Millis> {
        let Phase::Open(session) = &mut self.phase else { return None };
        session.consumer_timeout(
            queue,
            self.cx.metadata_store.local_node.queue_defaults.consumer_timeout,
        )
    }

    async fn get(
        &mut self,
        channel: ChannelId,
        queue: &str,
        no_ack: bool,
        max_bytes: u64,
    ) -> Result<Reply, Error> {
        let (record, acks) = self.prepare_get(queue, no_ack).await?;
        let reply =
            self.call_shard(record.id, QueueCommand::get(self.id(), acks, max_bytes)).await?;
        self.finish_get(channel, &record, no_ack, reply).await
    }

    /// Performs up to `count` gets together, so that they share one log entry. Each may return an equal
    /// part of `max_bytes`. A refusal is the last reply.
    pub async fn get_batch(
        &mut self,
        queue: &str,
        no_ack: bool,
        mut count: u64,
        max_bytes: u64,
    ) -> Vec<Reply> {
        let mut replies = Vec::new();
        let fetch = async {
            // A queue with limits offers more once it has the previous batch's acknowledgements.
            self.flush_all().await;
            self.refresh_metadata();
            let (record, acks) = self.prepare_get(queue, no_ack).await?;
            if count > 1
                && let QueueReply::Counted(counts) = self.probe(&record).await?
            {
                count = counts.ready.clamp(1, count);
            }
            let request = |_| {
                let (reply_to, reply_rx) = ReplyTo::channel();
                let get = QueueCommand::get(self.id(), acks, max_bytes / count);
                (Command::request(record.id, get, reply_to), reply_rx)
            };
            let (commands, receivers): (_, Vec<_>) = (0..count).map(request).unzip();
            self.post_requests(record.id, commands);
            for reply_rx in receivers {
                let reply = self.receive_reply(record.id, reply_rx).await?;
                replies.push(self.finish_get(0, &record, no_ack, reply).await?);
            }
            Ok(())
        };
        let refusal = fetch.await.err().map(Reply::Refused);
        replies.extend(refusal);
        replies
    }

    async fn prepare_get(
        &mut self,
        queue: &str,
        no_ack: bool,
    ) -> Result<(Arc<Queue>, AckMode), Error> {
        let record = self.check_readable(queue).await?;
        stream::check_removal(&record, "basic.get")?;
        // An operator who removes messages through the HTTP API does not process them.
        if no_ack && self.kind != Kind::Admin {
            check_no_ack(&record)?;
        }
        self.consumers.track_use(record.id);
        Ok((record, if no_ack { AckMode::Node } else { AckMode::Client }))
    }

    async fn finish_get(
        &mut self,
        channel: ChannelId,
        record: &Queue,
        no_ack: bool,
        reply: QueueReply,
    ) -> Result<Reply, Error> {
        let (id, queue) = (record.id, &*record.name);
        match reply {
            QueueReply::GetOk { seq, redelivered, message, remaining } => {
                self.accept_fetched(record, seq, no_ack).await?;
                if !no_ack {
                    self.consumers.on_fetched(channel, id, seq);
                }
                let delivery =
                    Delivery { channel, consumer: None, queue: id, seq, redelivered, message };
                self.trace_delivery(&delivery);
                let counters = self.delivery_counters(id);
                counters.get += u64::from(!no_ack);
                counters.get_no_ack += u64::from(no_ack);
                counters.redeliver += u64::from(redelivered);
                let remaining = u32::try_from(remaining).unwrap_or(u32::MAX);
                let timeout = if no_ack { None } else { self.consumer_timeout(id) };
                Ok(Reply::Get(Some(FetchedMessage { delivery, remaining, timeout })))
            }
            QueueReply::TooLarge(bytes) => Ok(Reply::TooLarge(bytes)),
            QueueReply::Empty => {
                self.delivery_counters(id).get_empty += 1;
                Ok(Reply::Get(None))
            }
            QueueReply::SingleActive => {
                let vhost = &self.phase.session()?.vhost;
                let text = format!(
                    "cannot obtain access to queue '{queue}' in vhost '{vhost}'. basic.get \
                     operations are not supported by queues with single active consumer"
                );
                Err(Error::new(code::RESOURCE_LOCKED, text))
            }
            _ => Err(self.queue_not_found_error(queue)),
        }
    }

    /// Returns a fetched message to its queue if the client may no longer have it. Otherwise
    /// acknowledges it on behalf of a `no_ack` client.
    async fn accept_fetched(&mut self, queue: &Queue, seq: Seq, no_ack: bool) -> Result<(), Error> {
        // If the get is cancelled meanwhile, dropping the gateway returns the message.
        self.requests_in_doubt += 1;
        let result = self.reauthorize(Right::Read, &queue.name).await;
        self.requests_in_doubt -= 1;
        let outcome = match result {
            Ok(()) if no_ack => Settlement::AutoAck,
            Ok(()) => return result,
            Err(_) => Settlement::Client(Outcome::Return),
        };
        self.stage_settlement(queue.id, vec![SeqRange::single(None, seq)], outcome);
        result
    }

    /// Needs no permission: the connection holds the delivery, and could settle it.
    fn note(&mut self, delivery: Unsettled, note: Option<Note>) -> Result<(), Error> {
        let Unsettled { queue, seq, consumer: holder } = delivery;
        let state = &self.phase.session()?.state;
        state.require_version(V2, "the commands of amq.jobs")?;
        if let Some(stream) = state.queue_by_id(queue).filter(|it| it.kind == QueueKind::Stream) {
            return Err(Error::precondition(format!(
                "invalid command to amq.jobs: the delivery is from stream '{}' in vhost '{}', which \
                 does not retry or dead-letter messages",
                stream.name, stream.vhost
            )));
        }
        if let Some(note) = note {
            self.outbox.stage(queue, QueueCommand::Notes(vec![DeliveryNote { holder, seq, note }]));
        }
        Ok(())
    }

    /// A queue without a Raft group is told which connection settles a fetched message, because it may have
    /// given that message to another.
    pub(super) fn stage_settlement(
        &mut self,
        queue: QueueId,
        ranges: Vec<SeqRange>,
        outcome: Settlement,
    ) {
        let names_holder = ranges.iter().any(|range| range.holder.is_none())
            && self.cx.router.state().queue_by_id(queue).is_some_and(|it| !it.has_raft_group())
            && self.cx.cluster.version() >= V2;
        let command = if names_holder {
            QueueCommand::SettleFetched { connection: self.id(), ranges, outcome }
        } else {
            QueueCommand::Settle { ranges, outcome }
        };
        self.outbox.stage(queue, command);
    }

    /// How the deliveries of `queue` to a consumer are acknowledged.
    fn ack_mode(&self, queue: &Queue, no_ack: bool) -> AckMode {
        let cluster = &self.cx.cluster;
        // Before version 2, a classic queue may ignore the mode and remove what it delivers.
        let can_track = || queue.has_raft_group() || cluster.version() >= V2;
        match no_ack {
            false => AckMode::Client,
            true if !queue.is_local_to(cluster.local.node) && can_track() => AckMode::Node,
            true => AckMode::Untracked,
        }
    }

    async fn consume(&mut self, mut consume: Consume) -> Result<Reply, Error> {
        if consume.queue == reply_to::PSEUDO_QUEUE_NAME {
            return self.consumers.consume_replies(&self.phase.session()?.access, &consume);
        }
        let queue = self.check_consumable(&mut consume).await?;
        let id = queue.id;
        let argument_bytes =
            metadata::limits::check_session_table("the argument table", &consume.arguments)?;
        // Stream consumers do not hold or compete for messages, so timeouts and exclusivity do not
        // apply to them.
        let holds_messages = queue.kind.capabilities().destructive_reads;
        if holds_messages {
            stream::refuse_offset(&queue, &consume)?;
        } else {
            stream::prepare_single_active(&self.phase.session()?.state, &queue, &mut consume)?;
            if stream::check_consume(&queue, &consume)?.is_tracked {
                self.check_trackable(&queue, &consume.tag).await?;
            }
            stream::convert_start_time(&mut consume.arguments);
        }
        let session = self.phase.session()?;
        let priority = match consume.arguments.inner().get("x-priority") {
            None => 0,
            Some(value) => arguments::as_integer(value).ok_or_else(|| {
                let (queue, vhost) = (&consume.queue, &session.vhost);
                let kind = arguments::type_name(value);
                Error::precondition(format!(
                    "invalid arg 'x-priority' for queue '{queue}' in vhost '{vhost}': \
                     \"expected integer, got {kind}\""
                ))
            })?,
        };
        let timeout = match arguments::integer(&consume.arguments, "x-consumer-timeout") {
            Some(timeout) if timeout >= 0 => {
                holds_messages.then_some(Millis(timeout.unsigned_abs()))
            }
            Some(_) => {
                let text = format!(
                    "invalid arg 'x-consumer-timeout' for queue '{}' in vhost '{}': must not be \
                     negative",
                    consume.queue, session.vhost
                );
                return Err(Error::precondition(text));
            }
            None => None,
        };
        let user_incarnation = session.access.user.incarnation;
        let (user, vhost) = (session.access.user.name.to_string(), Arc::clone(&session.vhost));
        let connection = Arc::clone(&self.record.handle);
        let consumer = self.cx.next_consumer_id();
        let credit = self.consumers.reserve(session, &queue, &consume, argument_bytes)?;
        let name = consume.queue;
        let window = self.cx.config.consumer_window;
        let priority =
            i32::try_from(priority).unwrap_or(if priority < 0 { i32::MIN } else { i32::MAX });
        // The limit is part of the logged subscription, so earlier ones replay as they were applied.
        let is_quorum_queue = queue.kind == QueueKind::Quorum;
        let flow = match consume.flow {
            Flow::Prefetch(0) if is_quorum_queue && !consume.no_ack => DEFAULT_QUORUM_FLOW,
            flow => flow,
        };
        let spec = ConsumerSpec {
            node_boot: self.cx.cluster.local,
            connection: connection.id,
            channel: consume.channel,
            consumer,
            tag: consume.tag,
            acks: self.ack_mode(&queue, consume.no_ack),
            // Quorum queues ignore the flag, as in RabbitMQ.
            exclusive: consume.exclusive && queue.kind == QueueKind::Classic,
            priority,
            timeout,
            flow,
            window: credit.window(window),
            credit: credit.bytes,
            arguments: Arc::new(consume.arguments),
            user,
            user_incarnation,
        };
        let subscribe =
            |reply_to| Command::consume(id, ConsumeRequest { spec, connection, credit, reply_to });
        let (channel, no_ack) = (consume.channel, consume.no_ack);
        let record = ConsumerRecord { channel, queue: id, no_ack, is_subscribed: false };
        match self.subscribe(consumer, record, subscribe).await? {
            QueueReply::Consumed(ConsumeResult::Subscribed) if flow == Flow::Link => {
                let source = if holds_messages { LinkSource::Queue } else { LinkSource::Stream };
                Ok(Reply::Linked { consumer, queue: id, source })
            }
            QueueReply::Consumed(ConsumeResult::Subscribed) => {
                let timeout =
                    timeout.or_else(|| self.consumer_timeout(id)).filter(|_| holds_messages);
                Ok(Reply::Consuming { consumer, queue: id, timeout })
            }
            QueueReply::Consumed(ConsumeResult::ExclusiveUse) => Err(Error::new(
                code::ACCESS_REFUSED,
                format!("queue '{name}' in vhost '{vhost}' in exclusive use"),
            )),
            QueueReply::Consumed(ConsumeResult::TooManyOffsets) => {
                Err(stream::too_many_offsets_error(&queue))
            }
            _ => Err(self.queue_not_found_error(&name)),
        }
    }

    /// Sends the request for a consumer, which a revocation can find from now on.
    async fn subscribe(
        &mut self,
        id: ConsumerId,
        consumer: ConsumerRecord,
        request: impl FnOnce(ReplyTo) -> Command,
    ) -> Result<QueueReply, Error> {
        let queue = consumer.queue;
        self.consumers.track_use(queue);
        self.record.shards.get_or_init(|| Arc::clone(&self.cx.shards));
        self.record.add_consumer(id, consumer);
        self.record.check_open()?;
        let record = Arc::clone(&self.record);
        let reply = record.until_closed(self.call_shard_ignoring_close(queue, request)).await;
        if reply.is_err() {
            // The queue may yet accept the consumer, whose deliveries the session would drop.
            self.consumers.detach(&mut self.outbox, id, queue);
            self.flush();
        } else if !matches!(reply, Ok(QueueReply::Consumed(ConsumeResult::Subscribed))) {
            self.record.remove_consumer(id);
        } else if !self.record.on_subscribed(id) {
            runtime::task::spawn(revocation::cancel(Arc::clone(&self.cx), record, id, consumer));
        }
        reply
    }

    async fn cancel(
        &mut self,
        channel: ChannelId,
        consumer: ConsumerId,
        queue: QueueId,
    ) -> Result<(), Error> {
        if queue == reply_to::PSEUDO_QUEUE_ID {
            self.consumers.cancel_replies(channel);
            return Ok(());
        }
        let reply = self.call_shard(queue, QueueCommand::Cancel { consumer }).await?;
        if let QueueReply::Cancelled(true) = reply {
            self.delete_unused(queue).await?;
        }
        Ok(())
    }
}

/// The error for a queue that has not replied within the request timeout.
pub(super) fn timeout_error(queue: &Queue) -> Error {
    let cause = match queue.location() {
        Location::Node(_) => "its node did not respond in time",
        Location::Pair(journal) => {
            &format!("timed out waiting for a node to serve its journal '{journal}'")
        }
        Location::RaftGroup => "no majority of its members responded in time",
    };
    let (name, vhost) = (&queue.name, &queue.vhost);
    Error::new(code::INTERNAL_ERROR, format!("queue '{name}' in vhost '{vhost}': {cause}"))
}

/// Refuses automatic acknowledgement with 406 if `queue` has ordered message groups.
fn check_no_ack(queue: &Queue) -> Result<(), Error> {
    if !scheduling::is_ordered(queue) {
        return Ok(());
    }
    Err(Error::precondition(format!(
        "queue '{}' in vhost '{}' has ordered message groups, which need manual acknowledgements; \
         turn off automatic acknowledgement, and acknowledge each message after processing it",
        queue.name, queue.vhost
    )))
}
