//! Applies deleted users, deleted vhosts, revoked permissions and expired tokens to open
//! connections.
//!
//! A gateway checks each request against the current state. This task covers what needs no request:
//! idle connections and running consumers. It compares connections with the state instead of
//! reacting to commands, so the result is the same when a node catches up by snapshot. The HTTP
//! backend announces no changes, so the connections of its users are checked periodically.

use std::sync::Arc;
use std::time::Duration;

use auth::Principal;
use client_api::mailbox::Mailbox;
use client_api::request::{ChannelId, Error, Event, STOMP_SUBSCRIPTION_PREFIX};
use client_api::status::ClientProtocol;
use futures_util::future::join_all;
use metadata::access::{Access, Right};
use metadata::objects::binding::Destination;
use model::cancel::CancelReason;
use model::id::{ConsumerId, QueueId};
use queue_shard::command::DeleteConditions;
use queue_shard::rpc::command::QueueCommand;
use queue_shard::rpc::response::Reply;
use runtime::task::AbortOnDrop;

use crate::connections::{ConnectionRecord, LoginState};
use crate::context::GatewayContext;
use crate::{mqtt, reply_to};

/// How long a token can outlive its expiry if the system clock jumps past it.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Runs for the lifetime of the node.
pub async fn run(cx: Arc<GatewayContext>) {
    loop {
        cx.metadata_store.access_changed().await;
        for record in cx.connections.all() {
            if let Some(reason) = close_reason(&cx, &record) {
                record.close(&reason);
            } else if record.refresh_access(&cx.router.state()) {
                // A busy connection must not delay the others.
                runtime::task::spawn(cancel_forbidden_consumers(Arc::clone(&cx), record));
            }
        }
    }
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
        loop {
            tokio::time::sleep(interval).await;
            let LoginState { user: Some(user), access: Some(access) } = record.login() else {
                continue;
            };
            if let Err(refusal) = user.reauthorize_vhost(&access.vhost).await {
                record.close(&refusal.text);
                return;
            }
            cancel_forbidden_consumers(Arc::clone(&cx), Arc::clone(&record)).await;
        }
    });
    AbortOnDrop(timer.abort_handle())
}

pub(crate) async fn cancel_forbidden_consumers(
    cx: Arc<GatewayContext>,
    record: Arc<ConnectionRecord>,
) {
    let Some(mailbox) = record.handle.sink.mailbox() else { return };
    // The session answers between requests, so this includes a `basic.consume` that was authorised
    // just before the change.
    let Ok(status) = mailbox.request_status().await else { return };
    let LoginState { user: Some(user), access: Some(mut access) } = record.login() else { return };
    let state = cx.router.state();
    access.refresh(&state);
    if let Some(client_id) = &user.client_id {
        // Unlike an AMQP binding, an MQTT subscription belongs to its client.
        let exchange = &cx.config.mqtt_exchange;
        for binding in mqtt::subscriptions(&state, &access.vhost, exchange, client_id) {
            let check = |access: &Access| mqtt::check_subscription(&state, access, &binding);
            if let Err(refusal) = user.reauthorize(&access, check).await {
                return record.close_with(refusal);
            }
        }
    }
    let mut cancellations = Vec::new();
    for channel in status.session.channels {
        for consumer in channel.consumers {
            let (queue, name) = (consumer.queue, &consumer.queue_name);
            // The binding of a STOMP subscription belongs to it as well.
            let destination = Destination::Queue(name.as_str().into());
            let is_subscription = record.peer.protocol == ClientProtocol::Stomp
                && name.starts_with(STOMP_SUBSCRIPTION_PREFIX);
            let check = |access: &Access| {
                let mut bindings =
                    state.bindings_to(&access.vhost, &destination).filter(|_| is_subscription);
                access.check_queue(Right::Read, name)?;
                bindings.try_for_each(|binding| mqtt::check_subscription(&state, access, binding))
            };
            if queue == reply_to::PSEUDO_QUEUE_ID {
                // No shard knows a direct reply-to consumer; it ends with its channel.
                if let Err(refusal) = access.check_not_revoked() {
                    let error = Error::new(refusal.code, refusal.text);
                    mailbox.post_one(Event::CloseChannel { channel: channel.number, error });
                }
            } else if user.reauthorize(&access, check).await.is_err() {
                // In a task of its own, which completes even if this check is aborted.
                let (cx, mailbox) = (Arc::clone(&cx), mailbox.clone());
                let cancellation = cancel(cx, mailbox, channel.number, queue, consumer.id);
                cancellations.push(runtime::task::spawn(cancellation));
            }
        }
    }
    join_all(cancellations).await;
}

/// Cancels a consumer the way its client would, so that deliveries in flight are not lost.
async fn cancel(
    cx: Arc<GatewayContext>,
    mailbox: Mailbox,
    channel: ChannelId,
    queue: QueueId,
    consumer: ConsumerId,
) {
    // In a one-way partition, the queue keeps delivering without receiving the cancellation.
    mailbox.post_one(Event::ConsumerRevoked { channel, consumer });
    let reply = cx.shards.request(queue, QueueCommand::Cancel { consumer }).await;
    let reason = CancelReason::AccessRevoked;
    mailbox.post_one(Event::ConsumerCancelled { channel, consumer, reason });
    if let Ok(Reply::Cancelled(true)) = reply {
        cx.delete_unused(queue, DeleteConditions::UNUSED).await;
    }
}
