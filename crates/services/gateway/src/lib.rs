//! The layer between protocol front ends and queues. Each connection has a [`Gateway`], which
//! authorizes, routes and dispatches its `client-api` requests.
//!
//! ```text
//!  Publish ─► exchange, permission, properties ─► routing snapshot ─► staged per shard ─┐
//!  Settle, Sent, Grant ─────────────────────────────────────────────► staged per shard ─┤
//!                                                           end of a socket read: flush ┴─► inboxes
//!  declare, bind, delete … ─► metadata store      consume, get, purge … ─► shard, reply awaited
//! ```
//!
//! The requests from one socket read are *staged* (buffered), then flushed as one batch per shard.
//! Staged commands are also flushed before any request that needs a reply, so a client's
//! requests are never reordered.
//!
//! | Module | State of a gateway |
//! |---|---|
//! | `phase` | The life cycle, with the user, the virtual host and its metadata snapshot |
//! | `outbox` | Staged commands and events, and the publish window |
//! | `routing` | The cached route, and pauses after expensive routing |
//! | `consumers` | What must be released when a consumer, a channel or the connection ends |
//! | `meters` | Statistics that have not been flushed |
//!
//! All gateways of a node share a [`GatewayContext`]. Two background tasks use it too:
//! `queue_reaper` deletes unused queues, and [`revocation`] applies access changes to open
//! connections.
//!
//! # Current metadata
//!
//! A gateway works on a snapshot, which can be older than the node's metadata. The node in turn can
//! be behind the cluster, unless it holds its read lease. Each request uses the cheapest method
//! whose guarantee it needs:
//!
//! | Method | Guarantee | Waits | Used by |
//! |---|---|---|---|
//! | `refresh_metadata` | The snapshot has what this node has applied | No | Consume, get and passive declarations, which work without a majority |
//! | `check_lease` | The next refresh has every change that completed before the batch was received | No | Publishes on the fast path |
//! | `wait_for_lease` | As `check_lease` | Yes | Publishes that can wait |
//! | `wait_current` | The snapshot has every change that completed before the call | Yes | Changes of definitions, purges and retained publishes |

mod admission;
mod calls;
pub mod connection_limits;
pub mod connections;
mod consumers;
pub mod context;
mod declare;
pub mod deletion;
pub mod exchange_counts;
mod firehose;
mod holds;
pub mod id_generator;
pub mod in_process;
mod inspect;
pub mod interceptors;
mod lifecycle;
pub mod login;
pub mod message_sizes;
mod meters;
pub mod mqtt;
mod outbox;
mod pacing;
mod phase;
mod publish;
mod queue_reaper;
pub mod reply_to;
pub mod revocation;
mod routing;
mod schedule;
mod set_aside;
mod stream;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use auth::Principal;
use client_api::request::{
    ChannelId, CreditRequest, Delivery, Error, MethodFailure, Outcome, Publish, Reply, Request,
    Unsettled, WrittenDeliveries,
};
use client_api::session::{BoxFuture, ClientSession, Hold};
use client_api::status::ConnectionStatus;
use client_api::status::{ClientProtocol, TlsPeer};
use cluster::metadata_store::LocalNode;
use futures_util::FutureExt as _;
use journal::op::Lsn;
use model::cancel::CancelReason;
use model::counters::{ByteCounters, MessageCounters};
use model::flow::{FlowAction, FlowCause, FlowReason};
use model::id::{ConnectionId, ConsumerId, QueueId};
use queue_shard::command::{Batch, Command, Settlement};
use queue_shard::connection_handle::PublisherPolicy;
use queue_shard::rpc::command::{QueueCommand, to_ranges};

use crate::connection_limits::Permit;
use crate::connections::ConnectionRecord;
use crate::consumers::Consumers;
use crate::context::GatewayContext;
use crate::declare::changes_definitions;
use crate::meters::Meters;
use crate::outbox::Outbox;
use crate::phase::{Phase, VhostSession};
use crate::publish::ConfirmMode;
use crate::routing::Routing;

/// How the `connection_name` of a shovel starts, also that of RabbitMQ's.
pub const SHOVEL_NAME_PREFIX: &str = "Shovel ";

/// The addresses and TLS identity of a connection, as reported by its listener.
#[derive(Debug, Clone)]
pub struct ClientEndpoint {
    pub protocol: ClientProtocol,
    pub local: SocketAddr,
    pub remote: SocketAddr,
    /// See [`model::address::ClientAddress::is_proxied`].
    pub is_proxied: bool,
    /// The result of the TLS handshake; `None` for plain TCP.
    pub tls: Option<TlsPeer>,
    /// The user name from the verified client certificate.
    pub certificate_user: Option<String>,
}

impl ClientEndpoint {
    /// The endpoint of a client inside the node.
    fn without_socket(ip: Ipv4Addr) -> Self {
        let (protocol, local) = (ClientProtocol::Amqp, SocketAddr::from((ip, 0)));
        Self {
            protocol,
            local,
            remote: local,
            is_proxied: false,
            tls: None,
            certificate_user: None,
        }
    }
}

/// The kind of client that a gateway serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A client with a socket.
    Client,
    /// A client [inside the node](in_process). It passes messages on unchanged, so interceptors do not
    /// apply. With `trusts_user_id`, its messages may carry the `user_id` of any user.
    InProcess { trusts_user_id: bool },
    /// A management request or an MQTT will, which is not counted as a connection.
    Admin,
}

/// Implements [`ClientSession`] for one client connection or management request.
#[derive(Debug)]
pub struct Gateway {
    cx: Arc<GatewayContext>,
    record: Arc<ConnectionRecord>,
    kind: Kind,
    phase: Phase,
    outbox: Outbox,
    routing: Routing,
    consumers: Consumers,
    meters: Meters,
    /// Present once an MQTT client has asked for its client ID.
    mqtt: Option<Box<mqtt::OpenedSession>>,
    arrival: mqtt::turns::Arrival,
    /// Whether the node has held its read lease at some time since the requests of this batch were
    /// received. This says nothing about the age of the snapshot.
    batch_has_lease: bool,
    /// Replies are withheld until this LSN is durable.
    unsynced_lsn: Option<Lsn>,
    /// Whether an exclusive queue has been requested. Its declaration may still be pending.
    may_own_queues: bool,
    /// Number of requests that may have taken effect without this gateway handling their reply.
    /// A request that times out or is cancelled deliberately stays counted, because any value but 0
    /// makes `Drop` call [`Self::clean_up_after_abort`].
    requests_in_doubt: usize,
    idle_share: Option<Box<connections::Share>>,
    /// The `connection_name` client property, for the log.
    client_name: Option<String>,
    /// Present while the connection is open.
    admission: Option<admission::Admission>,
    /// The permits of the node and of the user, and the memory, for each open channel.
    channel_permits: Vec<(Permit, Option<Permit>, Option<runtime::memory::Reservation>)>,
}

impl Gateway {
    pub fn new(cx: Arc<GatewayContext>, record: Arc<ConnectionRecord>) -> Self {
        Self {
            outbox: Outbox::new(Arc::clone(&cx), Arc::clone(&record.handle)),
            consumers: Consumers::new(Arc::clone(&cx), Arc::clone(&record)),
            cx,
            record,
            kind: Kind::Client,
            phase: Phase::Accepted,
            routing: Routing::default(),
            meters: Meters::default(),
            mqtt: None,
            arrival: mqtt::turns::Arrival::default(),
            batch_has_lease: false,
            unsynced_lsn: None,
            may_own_queues: false,
            requests_in_doubt: 0,
            idle_share: None,
            client_name: None,
            admission: None,
            channel_permits: Vec::new(),
        }
    }

    /// Creates a gateway for a management request by `user`, with the same checks as for a client.
    ///
    /// # Errors
    /// Returns 530 if the user has no access to the virtual host.
    pub async fn for_admin(
        cx: Arc<GatewayContext>,
        user: &Principal,
        vhost: &str,
    ) -> Result<Self, Error> {
        // Only a will is published for a user with a client ID.
        let record = Arc::new(cx.connections.internal());
        if user.client_id.is_some() {
            record.handle.set_policy(PublisherPolicy::WILL);
        }
        let state = cx.router.state();
        user.check_not_expired()?;
        let access = user.access(&state, vhost).await?;
        let mut gateway = Self::new(cx, record);
        gateway.meters.traffic.open(&gateway.cx.totals.traffic, vhost);
        let account = gateway.cx.memory.account(vhost);
        gateway.record.handle.in_flight.join(&account);
        gateway.kind = Kind::Admin;
        gateway.phase.open(user.clone(), access, state, account, Vec::new());
        Ok(gateway)
    }

    fn id(&self) -> ConnectionId {
        self.record.id
    }

    /// Like [`Self::flush`], and waits until the paced commands have been posted too.
    async fn flush_all(&mut self) {
        self.flush();
        while self.outbox.is_pacing() {
            self.outbox.wait_for_window().await;
            self.flush();
        }
    }

    fn vhost_pause(&self) -> Option<Duration> {
        self.phase.as_open()?.account.routing_pause()
    }

    fn delivery_counters(&mut self, queue: QueueId) -> &mut MessageCounters {
        let kind = || Some(self.phase.as_open()?.state.queue_by_id(queue)?.kind);
        self.meters.traffic.deliveries(queue, kind)
    }

    /// Stages one settlement per queue, preserving the order within each queue.
    fn settle(&mut self, unsettled: Vec<Unsettled>, outcome: Outcome) {
        let outcome = Settlement::Client(outcome);
        let Some(first) = unsettled.first() else { return };
        let queue = first.queue;
        if outcome == Settlement::Client(Outcome::Accept) {
            for run in unsettled.chunk_by(|delivery, next| delivery.queue == next.queue) {
                self.delivery_counters(run[0].queue).ack += run.len() as u64;
            }
        }
        if unsettled.iter().all(|delivery| delivery.queue == queue) {
            return self.stage_settlement(queue, to_ranges(unsettled), outcome);
        }
        let mut by_queue: Vec<(QueueId, Vec<Unsettled>)> = Vec::new();
        for delivery in unsettled {
            match by_queue.iter_mut().find(|(queue, _)| *queue == delivery.queue) {
                Some((_, list)) => list.push(delivery),
                None => by_queue.push((delivery.queue, vec![delivery])),
            }
        }
        for (queue, unsettled) in by_queue {
            self.stage_settlement(queue, to_ranges(unsettled), outcome);
        }
    }

    /// Posts the staged commands and local events, and flushes the counters.
    fn flush(&mut self) {
        self.consumers.stage_detached(&mut self.outbox);
        self.outbox.flush();
        self.meters.flush(&self.cx);
    }

    /// Whether the gateway, if dropped now, has released everything that its client has seen.
    fn has_ended_cleanly(&self) -> bool {
        self.kind == Kind::Admin || matches!(self.phase, Phase::Closed)
    }

    /// Cleans up after the connection task panicked or was aborted, or a shard request was
    /// abandoned. The gateway does not know which messages the connection holds, so the queues
    /// search for them.
    fn clean_up_after_abort(&self) {
        let connection = self.id();
        for &queue in self.consumers.used_queues() {
            // After an orderly end, only messages remain that the client has never seen.
            let command = if self.has_ended_cleanly() {
                QueueCommand::Evict { connection }
            } else {
                QueueCommand::ConnectionLost { connection }
            };
            self.cx.shards.post(queue, Batch::single(Command::cast(queue, command)));
        }
        // During shutdown, exclusive queues are left for the next boot to delete.
        if self.may_own_queues && !self.cx.stopping.load(Ordering::Acquire) {
            self.schedule_cleanup();
        }
    }

    /// Completes when a request should stop waiting for a majority, or soon after a forced close.
    /// A management request, whose failure closes no connection, waits only for an election.
    fn wait_for_majority_timeout(&self) -> impl Future<Output = ()> {
        let LocalNode { proposer, outage_timeout, .. } = &self.cx.metadata_store.local_node;
        let is_login = self.record.peer.protocol == ClientProtocol::Mqtt && self.mqtt.is_none();
        let max_wait = match self.kind {
            Kind::Admin => Duration::ZERO,
            _ if is_login => cluster::read_lease::LOGIN_TIMEOUT.min(*outage_timeout),
            _ => *outage_timeout,
        };
        self.record.until_closed(proposer.time_out(max_wait).map(Ok)).map(drop)
    }

    /// Returns whether the next snapshot has every change that preceded the requests of this batch.
    /// Call [`Self::refresh_metadata`] afterwards, not before.
    #[inline]
    fn check_lease(&mut self) -> bool {
        self.batch_has_lease = self.batch_has_lease || self.cx.metadata_store.read_lease.is_valid();
        self.batch_has_lease
    }

    /// Like [`Self::check_lease`], after waiting for the lease. Returns `false` after the outage
    /// timeout or a forced close.
    async fn wait_for_lease(&mut self) -> bool {
        if !self.check_lease() {
            self.flush();
            let lease = &self.cx.metadata_store.read_lease;
            self.set_wait(lease.time_left().map(|_| FlowReason::NoMajority.into()));
            let valid = lease.wait_valid().map(Ok);
            self.batch_has_lease = self.record.until_closed(valid).await == Ok(true);
            self.set_wait(None);
        }
        self.batch_has_lease
    }

    /// Waits until the snapshot of this connection has every change that has completed by now. A
    /// lease from earlier in the batch is not enough. The only voter needs none.
    async fn wait_current(&mut self) -> Result<(), Error> {
        if !self.cx.cluster.has_current_metadata() {
            self.batch_has_lease = false;
            if !self.wait_for_lease().await {
                return Err(self.outdated_error());
            }
        }
        self.refresh_metadata();
        Ok(())
    }

    /// Switches to this node's latest snapshot, which may be behind the cluster, and invalidates
    /// the caches derived from the old one.
    fn refresh_metadata(&mut self) {
        if let Phase::Open(session) = &mut self.phase
            && !self.cx.router.is_current(&session.state)
        {
            self.routing.clear_cache();
            self.meters.exchange.reset();
            session.refresh(self.cx.router.state());
        }
    }
}

impl ClientSession for Gateway {
    fn admit(&mut self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.wait_until_ready())
    }

    fn publish(&mut self, publish: Publish) -> Result<(), Error> {
        self.consumers.stage_detached(&mut self.outbox);
        let mut mode = ConfirmMode::of(&publish);
        self.handle_publish(publish, None, &mut mode)
    }

    fn has_remote_permissions(&self) -> bool {
        self.phase.as_open().is_some_and(|session| session.principal.has_remote_permissions())
    }

    fn can_publish_at_once(&mut self, publish: &Publish) -> bool {
        self.refresh_for_publish()
            && !publish.is_retained()
            && !self.lacks_store(publish, publish.confirm.is_some())
            && !self.lacks_schedule(publish)
            && !self.has_remote_permissions()
            && !self.cx.cluster.alarms.may_hold_queues()
    }

    /// Without a lease, a publish could miss a new binding or use a revoked permission. One without a
    /// confirm cannot be nacked, so it waits for as long as that takes.
    fn hold<'a>(&'a mut self, publish: &'a Publish) -> BoxFuture<'a, Option<Hold>> {
        Box::pin(async move {
            if self.check_lease() {
                return self.resource_hold(publish).await;
            }
            let store = Arc::clone(&self.cx.metadata_store);
            let release: BoxFuture<'_, ()> = if publish.confirm.is_some() {
                store.read_lease.time_left()?;
                Box::pin(async move { _ = store.read_lease.wait_valid().await })
            } else {
                Box::pin(async move { store.read_lease.wait_renewed().await })
            };
            Some(Hold { cause: FlowReason::NoMajority.into(), release })
        })
    }

    fn authorize_and_publish(&mut self, publish: Publish) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            self.consumers.stage_detached(&mut self.outbox);
            if !self.wait_for_lease().await {
                return self.refuse_outdated(&publish);
            }
            let mut mode = ConfirmMode::of(&publish);
            self.prepare_and_publish(publish, &mut mode).await
        })
    }

    fn call(&mut self, request: Request) -> BoxFuture<'_, Reply> {
        Box::pin(async move {
            self.flush_all().await;
            self.auto_delete().await;
            let turn =
                if self.needs_turn(&request) { Some(self.wait_for_turn().await) } else { None };
            if let Some(Err(error)) = turn {
                return Reply::Refused(error);
            }
            let reply = if changes_definitions(&request) {
                self.dispatch_change(request).await
            } else {
                self.refresh_metadata();
                self.dispatch_call(request).await
            };
            reply.unwrap_or_else(Reply::Refused)
        })
    }

    fn cast(&mut self, request: Request) {
        if !matches!(request, Request::ChannelClosed { .. }) {
            self.consumers.stage_detached(&mut self.outbox);
        }
        match request {
            Request::Settle { channel, mut unsettled, outcome } => {
                self.consumers.release_fetched(channel, &mut unsettled);
                self.settle(unsettled, outcome);
            }
            Request::RequireGrants { consumer, queue } => {
                self.outbox.stage(queue, QueueCommand::Limit { consumer });
            }
            Request::Grant { consumer, queue, count } => {
                self.outbox.stage(queue, QueueCommand::Grant { consumer, count });
            }
            Request::Reclaim { consumer, queue, drain } => {
                self.outbox.stage(queue, QueueCommand::Reclaim { consumer, drain });
            }
            Request::Identify { protocol, client_properties } => {
                self.record.protocol_name.get_or_init(|| protocol);
                self.identify(&client_properties);
            }
            Request::ConsumerEnded { consumer, queue } => {
                self.consumers.detach(&mut self.outbox, consumer, queue);
            }
            Request::ChannelClosed { channel, consumers, unsettled } => {
                self.meters.on_channel_closed(&self.cx, channel);
                self.consumers.on_channel_closed(channel, consumers, unsettled);
                self.channel_permits.pop();
            }
            Request::CloseSession(close) => self.on_session_closed(close),
            Request::Discard { queue, message, reason } => self.on_unsent(queue, &message, reason),
            other => {
                debug_assert!(false, "{other:?} requires a reply and must be sent with `call`");
            }
        }
    }

    fn on_input(&mut self) {
        self.arrival.has_begun = false;
    }

    fn end_of_batch(&mut self) {
        self.batch_has_lease = false;
        self.routing.end_of_batch();
        self.flush();
    }

    fn on_channel_failure(&mut self, failure: &MethodFailure) {
        tracing::warn!(
            peer = %self.record.peer.remote,
            connection_name = self.client_name,
            user = self.phase.user().ok().map(|user| &*user.name),
            vhost = self.phase.as_open().map(|session| &*session.vhost),
            channel = failure.channel,
            method = failure.method_name(),
            code = failure.error.code,
            reason = failure.error.reply_text(),
            "channel closed with an error"
        );
    }

    fn on_consumer_cancelled(
        &mut self,
        id: ConsumerId,
        queue: &str,
        tag: &str,
        reason: CancelReason,
    ) {
        self.record.remove_consumer(id);
        self.cx.totals.discards.add_cancelled_consumer(reason);
        tracing::warn!(
            peer = %self.record.peer.remote,
            connection_name = self.client_name,
            user = self.phase.user().ok().map(|user| &*user.name),
            vhost = self.phase.as_open().map(|session| &*session.vhost),
            queue,
            consumer = tag,
            reason = reason.label(),
            "consumer cancelled by the broker"
        );
    }

    fn before_delivery(&mut self, delivery: &Delivery) {
        self.trace_delivery(delivery);
    }

    fn on_delivery_sent(&mut self, delivery: &Delivery, no_ack: bool) {
        let counters = self.delivery_counters(delivery.queue);
        counters.deliver += u64::from(!no_ack);
        counters.deliver_no_ack += u64::from(no_ack);
        counters.redeliver += u64::from(delivery.redelivered);
    }

    fn on_confirm_sent(&mut self) {
        self.meters.traffic.publishes().confirm += 1;
    }

    fn on_nack(&self, cause: &FlowCause) {
        self.cx.totals.discards.add_held(FlowAction::Nack, cause.reason);
        *self.record.last_nack.lock() = Some(cause.clone());
    }

    /// A wait is counted once, and lasts until its reason changes.
    fn set_wait(&self, cause: Option<FlowCause>) {
        let in_flight = &self.record.handle.in_flight;
        let is_paused = self.routing.is_paused() || self.vhost_pause().is_some();
        let is_full = !self.outbox.has_room(in_flight.bytes());
        let cause = cause
            .or_else(|| is_paused.then(|| FlowReason::RoutingTime.into()))
            .or_else(|| is_full.then(|| FlowReason::PublishWindow.into()));
        let for_window = cause.as_ref().filter(|it| it.reason == FlowReason::PublishWindow);
        let cause = for_window.and_then(|_| in_flight.outage()).or(cause);
        let reason = cause.as_ref().map(|cause| cause.reason);
        let before = std::mem::replace(&mut *self.record.wait.lock(), cause).map(|it| it.reason);
        if let Some(reason) = reason.filter(|_| reason != before) {
            self.cx.totals.discards.add_held(FlowAction::Wait, reason);
        }
    }

    fn on_transferred(&mut self, received: u64, sent: u64) {
        self.meters.traffic.set_transferred(ByteCounters { received, sent });
    }

    fn rest(&mut self) {
        if let Phase::Open(session) = &mut self.phase {
            session.release_snapshot();
        }
    }

    fn wake(&mut self) {
        self.refresh_metadata();
    }

    fn set_idle(&mut self, status: Option<&ConnectionStatus>) {
        let new = status.map(|it| Box::new((it.session.protocol.clone(), it.gauges())));
        if new.is_some() || self.idle_share.is_some() {
            self.cx.connections.set_idle(self.id(), self.idle_share.as_deref(), new.as_deref());
            self.idle_share = new;
        }
    }

    fn dropped_unroutable(&self, channel: ChannelId) -> u64 {
        self.meters.dropped_unroutable(channel)
    }

    fn on_written(&mut self, written: WrittenDeliveries) {
        let WrittenDeliveries { consumer, queue, count, bytes } = written;
        if queue != reply_to::PSEUDO_QUEUE_ID {
            self.outbox.stage(queue, QueueCommand::Sent { consumer, messages: count, bytes });
        }
    }

    fn grant_credit(&mut self, request: CreditRequest) {
        let CreditRequest { queue, consumer, last, .. } = request;
        self.outbox.stage(queue, QueueCommand::Credit { consumer, last });
    }

    /// Holds are separate, because the client is told about those.
    fn has_capacity(&self) -> bool {
        self.outbox.has_room(self.record.handle.in_flight.bytes())
            && self.routing.has_capacity()
            && self.vhost_pause().is_none()
    }

    fn wait_for_capacity(&mut self) -> BoxFuture<'_, ()> {
        if !self.routing.is_paused() {
            self.routing.set_pause(self.vhost_pause());
        }
        if self.routing.is_paused() && !self.outbox.is_pacing() {
            return Box::pin(self.routing.wait_out_pause());
        }
        Box::pin(self.outbox.wait_for_window())
    }

    fn on_disconnected(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.flush_all().await;
            self.release_permits();
            let turn = self.wait_for_departure().await;
            self.on_close().await;
            self.end_session(turn).await;
            self.phase = Phase::Closed;
        })
    }

    fn has_unsynced_changes(&self) -> bool {
        self.unsynced_lsn.is_some()
    }

    fn wait_until_durable(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.auto_delete().await;
            if let Some(lsn) = self.unsynced_lsn.take() {
                self.cx.metadata_store.wait_durable(lsn).await;
            }
        })
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.wake();
        self.consumers.cancel_all_replies();
        self.flush();
        self.outbox.post_paced(usize::MAX);
        if self.requests_in_doubt > 0 || !self.has_ended_cleanly() {
            self.clean_up_after_abort();
        }
        if self.kind != Kind::Admin {
            self.meters.on_connection_closed(&self.cx);
            self.set_idle(None);
            self.cx.connections.remove(&self.record);
        }
        self.keep_will();
    }
}

#[cfg(test)]
#[path = "../../../../tests/golden/messages.rs"]
mod golden;
