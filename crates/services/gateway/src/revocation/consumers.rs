//! Stops the deliveries that a connection's user may no longer receive.
//!
//! | What delivers | It needs | Otherwise |
//! |---|---|---|
//! | A subscription of the client's session | Its queue and its binding | The connection closes |
//! | A direct reply-to consumer | Access to the virtual host | Its channel closes |
//! | A consumer of a queue that the broker has made for it | The queue and its bindings | It is cancelled |
//! | Any other consumer | The queue | It is cancelled |
//!
//! Publishers need no such check, because each publish is authorised.
//!
//! Several checks of one connection can run at once. Whichever removes a consumer from the
//! connection's record ends it, so that happens once.

use std::collections::BTreeMap;
use std::sync::Arc;

use auth::Principal;
use client_api::request::{Error, Event};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metadata::access::{Access, Right};
use metadata::objects::binding::Destination;
use metadata::state::State;
use model::cancel::CancelReason;
use model::id::{ConsumerId, QueueId};
use queue_shard::command::DeleteConditions;
use queue_shard::rpc::command::QueueCommand;
use queue_shard::rpc::response::Reply;

use crate::connections::{ConnectionRecord, ConsumerRecord, LoginState};
use crate::context::GatewayContext;
use crate::{mqtt, reply_to};

/// The questions about one connection that may wait for the HTTP backend at once.
const MAX_CONCURRENT_CHECKS: usize = 16;

/// The consumers of a connection, with permissions that are no older than any of them.
struct Review<'a> {
    record: &'a ConnectionRecord,
    consumers: BTreeMap<ConsumerId, ConsumerRecord>,
    user: Principal,
    access: Access,
    state: Arc<State>,
}

impl<'a> Review<'a> {
    /// Returns `None` before the login. The order of the reads matters: older permissions could
    /// forbid a consumer that newer ones have just allowed.
    fn read(cx: &GatewayContext, record: &'a ConnectionRecord) -> Option<Self> {
        let consumers = record.consumers();
        let LoginState { user, access } = record.login();
        let (user, mut access, state) = (user?, access?, cx.router.state());
        access.refresh(&state);
        Some(Self { record, consumers, user, access, state })
    }

    /// Checks the subscriptions of the client's session, if it has one.
    async fn check_session(&self, exchange: &str) -> Result<(), Error> {
        let Self { user, access, state, .. } = self;
        let Some(client_id) = &user.client_id else { return Ok(()) };
        // A session of another user is about to be replaced.
        if !access.user.is_administrator()
            && state.session_owner(&access.vhost, client_id) != Some(access.identity())
        {
            return Ok(());
        }
        let bindings = mqtt::subscriptions(state, &access.vhost, exchange, client_id);
        let checks = bindings.into_iter().map(|binding| async move {
            user.reauthorize(access, |it| mqtt::check_subscription(state, it, &binding)).await
        });
        stream::iter(checks).buffer_unordered(MAX_CONCURRENT_CHECKS).try_collect().await
    }

    /// No shard knows a direct reply-to consumer, so it ends with its channel.
    fn close_reply_channels(&self) {
        let Err(refusal) = self.access.check_not_revoked() else { return };
        for (&id, &ConsumerRecord { queue, channel, .. }) in &self.consumers {
            if queue == reply_to::PSEUDO_QUEUE_ID && self.record.remove_consumer(id).is_some() {
                let error = Error::new(refusal.code, refusal.text.clone());
                self.record.handle.sink.post_one(Event::CloseChannel { channel, error });
            }
        }
    }

    /// Whether the user may not consume from `queue`. One that is gone cancels its consumers itself.
    async fn forbids(&self, queue: QueueId) -> bool {
        let Some(queue) = self.state.queue_by_id(queue) else { return false };
        let destination = Destination::Queue(Arc::clone(&queue.name));
        let owns_bindings = self.record.peer.protocol.has_bound(&queue.name);
        let check = |access: &Access| {
            access.check_queue(&self.state, Right::Read, &queue.name)?;
            let bindings = self.state.bindings_to(&access.vhost, &destination);
            let mut owned = bindings.filter(|_| owns_bindings);
            owned.try_for_each(|binding| mqtt::check_subscription(&self.state, access, binding))
        };
        self.user.reauthorize(&self.access, check).await.is_err()
    }
}

/// Applies the [table](self) to one connection.
pub(crate) async fn cancel_forbidden_consumers(
    cx: Arc<GatewayContext>,
    record: Arc<ConnectionRecord>,
) {
    let Some(mailbox) = record.handle.sink.mailbox() else { return };
    let Some(review) = &Review::read(&cx, &record) else { return };
    if let Err(refusal) = review.check_session(&cx.config.mqtt_exchange).await {
        return record.close_with(refusal);
    }
    review.close_reply_channels();
    let queues: Vec<_> = review.consumers.iter().map(|(id, it)| (*id, it.queue)).collect();
    let checks =
        queues.into_iter().map(|(id, queue)| async move { (id, review.forbids(queue).await) });
    let mut results = stream::iter(checks).buffer_unordered(MAX_CONCURRENT_CHECKS);
    let mut cancellations = Vec::new();
    while let Some((id, is_forbidden)) = results.next().await {
        let Some(consumer) = is_forbidden.then(|| record.remove_consumer(id)).flatten() else {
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
