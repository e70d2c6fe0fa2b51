//! Applies deleted users, deleted vhosts, revoked permissions, expired tokens and storage limits to
//! open connections.
//!
//! A gateway checks each request against the current state. This task covers what needs no request:
//! idle connections and running consumers. It compares connections with the state instead of
//! reacting to commands, so the result is the same when a node catches up by snapshot. The HTTP
//! backend announces no changes, so the connections of its users are checked periodically.

use std::sync::Arc;
use std::time::Duration;

use auth::Principal;
use client_api::request::{Error, Event, STOMP_SUBSCRIPTION_PREFIX};
use client_api::status::ClientProtocol;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use metadata::access::{Access, Right};
use metadata::objects::binding::Destination;
use model::cancel::CancelReason;
use model::id::ConsumerId;
use queue_shard::command::DeleteConditions;
use queue_shard::rpc::command::QueueCommand;
use queue_shard::rpc::response::Reply;
use runtime::task::AbortOnDrop;

use crate::connections::{ConnectionRecord, ConsumerRecord, LoginState};
use crate::context::GatewayContext;
use crate::{mqtt, reply_to};

/// How long a token can outlive its expiry if the system clock jumps past it.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The questions about one connection that may wait for the HTTP backend at once.
const MAX_CONCURRENT_CHECKS: usize = 16;

/// Runs for the lifetime of the node.
pub async fn run(cx: Arc<GatewayContext>) {
    loop {
        cx.update_accounts();
        cx.metadata_store.access_changed().await;
        for record in cx.connections.all() {
            if let Some(reason) = close_reason(&cx, &record) {
                record.close(&reason);
            } else if record.refresh_access(&cx.router.state()) {
                // A busy connection must not delay the others.
                runtime::task::spawn(on_permissions_changed(Arc::clone(&cx), record));
            }
        }
    }
}

/// Checks the consumers at once, and again after the request in progress. That may be a subscription
/// which was authorised just before the change.
async fn on_permissions_changed(cx: Arc<GatewayContext>, record: Arc<ConnectionRecord>) {
    let check = || cancel_forbidden_consumers(Arc::clone(&cx), Arc::clone(&record));
    tokio::join!(check(), async {
        // The session answers between requests.
        if let Some(mailbox) = record.handle.sink.mailbox()
            && mailbox.request_status().await.is_ok()
        {
            check().await;
        }
    });
}

/// Returns the reason to close a connection if its user or vhost has been deleted.
pub(crate) fn close_reason(cx: &GatewayContext, record: &ConnectionRecord) -> Option<String> {
    let login = record.login();
    // Read after the login: in an older state a new user would appear to be deleted.
    let state = cx.router.state();
    let user = login.user?;
    if user.refreshed(&state).is_none() {
        return Some(format!("user '{}' is deleted", user.name));
    }
    let access = login.access?;
    access.is_vhost_deleted(&state).then(|| format!("vhost '{}' is deleted", access.vhost))
}

/// Closes a connection when its token expires, unless the result is dropped before.
pub(crate) fn start_expiry_timer(record: Arc<ConnectionRecord>, user: Principal) -> AbortOnDrop {
    let timer = runtime::task::spawn(async move {
        while let Some(remaining) = user.time_to_expiry().filter(|time| !time.is_zero()) {
            tokio::time::sleep(remaining.min(CLOCK_CHECK_INTERVAL)).await;
        }
        record.close("credential expired");
    });
    AbortOnDrop(timer.abort_handle())
}

/// Checks the vhost and the consumers of a connection every `interval`, until the result is dropped.
pub(crate) fn start_recheck_timer(
    cx: Arc<GatewayContext>,
    record: Arc<ConnectionRecord>,
    interval: Duration,
) -> AbortOnDrop {
    let timer = runtime::task::spawn(async move {
        let check_vhost = async {
            loop {
                tokio::time::sleep(interval).await;
                if let LoginState { user: Some(user), access: Some(access) } = record.login()
                    && let Err(refusal) = user.reauthorize_vhost(&access.vhost).await
                {
                    return record.close(&refusal.text);
                }
            }
        };
        // Many consumers must not postpone the other check.
        let check_consumers = async {
            loop {
                tokio::time::sleep(interval).await;
                cancel_forbidden_consumers(Arc::clone(&cx), Arc::clone(&record)).await;
            }
        };
        tokio::select! {
            biased;
            () = check_vhost => {}
            () = check_consumers => {}
        }
    });
    AbortOnDrop(timer.abort_handle())
}

pub(crate) async fn cancel_forbidden_consumers(
    cx: Arc<GatewayContext>,
    record: Arc<ConnectionRecord>,
) {
    let Some(mailbox) = record.handle.sink.mailbox() else { return };
    // Read first, so that the permissions are no older than any of them.
    let consumers = record.consumers();
    let LoginState { user: Some(user), access: Some(mut access) } = record.login() else { return };
    let state = cx.router.state();
    access.refresh(&state);
    let (state, user, access) = (&*state, &user, &access);
    if let Some(client_id) = &user.client_id
        && (access.user.is_administrator()
            || state.session_owner(&access.vhost, client_id) == Some(access.identity()))
    {
        // Unlike an AMQP binding, an MQTT subscription belongs to its client.
        let exchange = &cx.config.mqtt_exchange;
        let bindings = mqtt::subscriptions(state, &access.vhost, exchange, client_id);
        let checks = bindings.into_iter().map(|binding| async move {
            user.reauthorize(access, |it| mqtt::check_subscription(state, it, &binding)).await
        });
        let mut results = stream::iter(checks).buffer_unordered(MAX_CONCURRENT_CHECKS);
        while let Some(result) = results.next().await {
            if let Err(refusal) = result {
                return record.close_with(refusal);
            }
        }
    }
    let is_stomp = record.peer.protocol == ClientProtocol::Stomp;
    let mut checks = Vec::new();
    for (id, consumer) in consumers {
        if consumer.queue != reply_to::PSEUDO_QUEUE_ID {
            let name = state.queue_by_id(consumer.queue).map(|queue| Arc::clone(&queue.name));
            checks.extend(name.map(|name| (id, name)));
        } else if let Err(refusal) = access.check_not_revoked()
            && record.remove_consumer(id).is_some()
        {
            // No shard knows a direct reply-to consumer; it ends with its channel.
            let error = Error::new(refusal.code, refusal.text);
            mailbox.post_one(Event::CloseChannel { channel: consumer.channel, error });
        }
    }
    let checks = checks.into_iter().map(|(id, name)| async move {
        // The binding of a STOMP subscription belongs to it as well.
        let destination = Destination::Queue(Arc::clone(&name));
        let is_subscription = is_stomp && name.starts_with(STOMP_SUBSCRIPTION_PREFIX);
        let check = |access: &Access| {
            let mut bindings =
                state.bindings_to(&access.vhost, &destination).filter(|_| is_subscription);
            access.check_queue(state, Right::Read, &name)?;
            bindings.try_for_each(|binding| mqtt::check_subscription(state, access, binding))
        };
        user.reauthorize(access, check).await.is_err().then_some(id)
    });
    let mut cancellations = Vec::new();
    let mut results = stream::iter(checks).buffer_unordered(MAX_CONCURRENT_CHECKS);
    while let Some(result) = results.next().await {
        let Some((id, consumer)) = result.zip(result.and_then(|id| record.remove_consumer(id)))
        else {
            continue;
        };
        // In a one-way partition, the queue keeps delivering without receiving the cancellation.
        mailbox.post_one(Event::ConsumerRevoked { channel: consumer.channel, consumer: id });
        if consumer.is_subscribed {
            // In a task of its own, which completes even if this check is aborted.
            let cancellation = cancel(Arc::clone(&cx), Arc::clone(&record), id, consumer);
            cancellations.push(runtime::task::spawn(cancellation));
        }
    }
    join_all(cancellations).await;
}

/// Cancels a consumer the way its client would, so that deliveries in flight are not lost.
pub(crate) async fn cancel(
    cx: Arc<GatewayContext>,
    record: Arc<ConnectionRecord>,
    consumer: ConsumerId,
    ConsumerRecord { channel, queue, .. }: ConsumerRecord,
) {
    let reply = cx.shards.request(queue, QueueCommand::Cancel { consumer }).await;
    let reason = CancelReason::AccessRevoked;
    record.handle.sink.post_one(Event::ConsumerCancelled { channel, consumer, reason });
    if let Ok(Reply::Cancelled(true)) = reply {
        drop(cx.shards.request(queue, QueueCommand::Delete(DeleteConditions::UNUSED)).await);
    }
}
