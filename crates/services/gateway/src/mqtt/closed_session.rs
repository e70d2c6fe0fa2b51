//! Publishes the will of a closed MQTT connection, and passes its state on.

use std::sync::Arc;
use std::time::Duration;

use amqp_codec::properties::Properties;
use auth::Principal;
use client_api::mqtt::{SessionExpiry, Will};
use client_api::request::{Publish, PublishOutcome};
use futures_util::FutureExt as _;
use metadata::objects::client_claim::ClientClaim;
use runtime::clock;
use runtime::memory::Reservation;
use tokio::time::{Instant, sleep_until, timeout};

use crate::Gateway;
use crate::mqtt::client_ids::HeldClientId;

/// Estimated memory of the task, the claim and the connection's record.
const OVERHEAD_BYTES: usize = 8 << 10;
/// How often a will that is due is tried again while it is held, or without current metadata.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the next connection waits for the will. It is still delivered afterwards.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct ClosedSession {
    pub(super) client_id: HeldClientId,
    pub(super) user: Principal,
    pub(super) will: Option<Will>,
    pub(super) expiry: SessionExpiry,
    /// Whether the next owner must delete the queues, because its claim came first.
    pub(super) has_ended: bool,
    /// Only a will with a reservation may wait.
    pub(super) memory: Option<Reservation>,
}

impl ClosedSession {
    /// Runs until the session is taken over, or its client ID is released.
    pub(super) async fn run(mut self) {
        let delay_secs = self.will.as_ref().map_or(0, |will| will.delay_secs.min(self.expiry.0));
        self.wait_for_will(Duration::from_secs(delay_secs.into())).await;
        self.client_id.release().await;
        if let Some(takeover) = self.client_id.takeover.take() {
            if delay_secs > 0 && !takeover.clean_start {
                self.will = None;
            } else if self.client_id.is_awaited() {
                self.publish_will().await;
            }
            drop(takeover.state_tx.send((self.has_ended, self.client_id.state.to_vec())));
        }
        if self.will.is_some() {
            report_lost_will(
                &self.client_id.claim,
                "the client ID was taken over, or the node stopped, before it could be published",
            );
        }
    }

    /// Publishes the will after `delay`, unless the client ID is taken over first.
    async fn wait_for_will(&mut self, delay: Duration) {
        let Some(will) = &self.will else { return };
        let cx = Arc::clone(&self.client_id.cx);
        let bytes =
            OVERHEAD_BYTES + will.publish.message.encoded_len() + self.client_id.state.len();
        self.memory =
            cx.memory.account(&self.client_id.claim.vhost).mqtt_sessions.try_reserve(bytes as u64);
        let may_wait = self.memory.is_some();
        let mut will_at = Instant::now() + delay;
        let mut is_stopping = cx.client_ids.is_stopping.subscribe();
        loop {
            // Without memory or time to wait, the will is published early rather than never.
            let is_last = tokio::select! {
                biased;
                () = self.client_id.wait_for_takeover() => return,
                () = is_stopping.wait_for(|is_stopping| *is_stopping || !may_wait).map(drop) => true,
                () = sleep_until(will_at) => false,
            };
            // A late will could overwrite what the client has published on a newer connection.
            if self.client_id.is_current().await {
                self.publish_will().await;
            }
            if is_last || self.will.is_none() {
                return;
            }
            will_at = Instant::now() + RETRY_INTERVAL;
        }
    }

    /// Publishes with the current permissions of the user. Does nothing while the will is held.
    async fn publish_will(&mut self) {
        let cx = Arc::clone(&self.client_id.cx);
        let is_held = Box::pin(self.is_will_held()).await;
        let Some(Will { publish, .. }) = self.will.take_if(|_| !is_held) else {
            return;
        };
        let (user, claim) = (self.user.clone(), self.client_id.claim.clone());
        let memory = self.memory.take();
        let task = runtime::task::spawn(async move {
            if memory.is_some()
                && cx.memory.account(&claim.vhost).wait_for_routing().await
                && let Some(current) =
                    cx.router.state().client_claim(&claim.vhost, &claim.client_id)
                && current.owner != claim.owner
            {
                return report_lost_will(&claim, "the client reconnected while routing was paused");
            }
            let result = async {
                let mut gateway = Box::new(Gateway::for_admin(cx, &user, &claim.vhost).await?);
                // The check of the client ID has shown this, possibly before the lease returns.
                gateway.batch_has_lease = true;
                gateway.complete_publish(restart_expiry(publish)).await
            };
            match result.await {
                Ok(PublishOutcome::Rejected(cause)) => report_lost_will(&claim, &cause.to_string()),
                Ok(_) => {}
                Err(error) => report_lost_will(&claim, &error.text),
            }
        });
        drop(timeout(CONFIRM_TIMEOUT, task).await);
    }

    async fn is_will_held(&mut self) -> bool {
        let (cx, vhost) = (&self.client_id.cx, &self.client_id.claim.vhost);
        let alarms = &cx.cluster.alarms;
        let may_be_held =
            alarms.may_hold_queues() || alarms.holds().of_connection(Some(vhost)).is_some();
        let Some(will) = self.will.as_ref().filter(|_| may_be_held) else { return false };
        let Ok(mut gateway) = Gateway::for_admin(Arc::clone(cx), &self.user, vhost).await else {
            return false;
        };
        gateway.batch_has_lease = true;
        gateway.resource_hold(&will.publish).await.is_some()
    }
}

fn report_lost_will(claim: &ClientClaim, reason: &str) {
    tracing::warn!(vhost = %claim.vhost, client_id = %claim.client_id, reason, "failed to publish an MQTT will");
}

/// Subscribers are told the remaining lifetime of a message, which starts at its timestamp.
fn restart_expiry(mut publish: Publish) -> Publish {
    if let Ok(properties @ Properties { timestamp: Some(_), .. }) =
        Properties::parse(publish.message.properties())
    {
        let timestamp = Some(clock::to_wall_time(clock::now().0) / 1000);
        publish.message =
            publish.message.with_properties(&Properties { timestamp, ..properties }.encode());
    }
    publish
}
