//! The wills in the metadata, which every node with an MQTT listener publishes when they are due.
//!
//! A node claims the client ID before it publishes, and releases it afterwards. Its own failure and
//! the return of the client are therefore handled like those of a connection
//! (`docs/design/mqtt.md`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use auth::Principal;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use client_api::mqtt::{SessionExpiry, Will};
use client_api::request::{Error, Publish, PublishOptions};
use message::properties::{MessageExt as _, Properties};
use metadata::command::Command;
use metadata::objects::client_claim::{BRIEF_KEEP_ALIVE_SECS, ClientClaim, StoredWill};
use model::id::ConnectionId;
use model::message::Message;
use model::refusal::RefusalKind;
use model::time::Millis;
use rand::seq::SliceRandom as _;
use runtime::clock;
use runtime::memory::{Pool, Reservation};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::Gateway;
use crate::context::GatewayContext;
use crate::mqtt::client_ids::HeldClientId;

/// How long after the publish of a will the next connection, or a node that stops, waits for it.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const REPLACED: &str = "the client ID was taken over before the will was confirmed";
/// How long a will waits for an unavailable queue. This outlasts the restart of a node.
const MAX_QUEUE_WAIT: Duration = Duration::from_mins(5);
const SCAN_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Estimated memory for publishing a will, without its message.
const OVERHEAD_BYTES: usize = 32 << 10;
/// The same while it waits for its queues.
const WAITING_BYTES: usize = 4 << 10;

/// Ends the wait of a will for unavailable queues on drop.
struct Withdrawal(Option<client_api::mailbox::Mailbox>);

impl Drop for Withdrawal {
    fn drop(&mut self) {
        self.0.iter().for_each(client_api::mailbox::Mailbox::close);
    }
}

/// Leaves a quarter of `pool` to the wills that healthy subscribers have yet to get. Those fill the
/// node's pool for moments, which must not end a wait.
fn reserve_wait(pool: &Pool, bytes: usize) -> Option<Reservation> {
    let waiting = pool.share("waiting");
    let has_room = waiting.used() < pool.capacity() / 4 * 3
        && pool.with_ancestors().all(|it| it.used() / 3 < it.capacity() / 2);
    has_room.then(|| waiting.charge(bytes as u64))
}

/// The stored form of a will, while its connection is open or after it has closed.
pub(super) fn store(
    will: &Will,
    user: &Principal,
    expiry: SessionExpiry,
    is_open: bool,
) -> Arc<StoredWill> {
    let mut message = Vec::new();
    will.publish.message.encode_into(&mut message);
    Arc::new(StoredWill {
        message: BASE64_STANDARD.encode(message),
        retain: will.publish.is_retained(),
        delay_secs: will.delay_secs.min(expiry.0),
        keep_alive_secs: is_open.then_some(will.keep_alive_secs),
        login: user.to_stored(),
    })
}

impl GatewayContext {
    /// Runs for the lifetime of the node. Its claims need its `number`.
    pub async fn publish_pending_wills(self: Arc<Self>, mut number: watch::Receiver<Option<u16>>) {
        drop(number.wait_for(Option::is_some).await);
        let mut due_at = BTreeMap::<ConnectionId, Instant>::new();
        loop {
            tokio::time::sleep(SCAN_INTERVAL).await;
            if !self.cluster.has_current_metadata() || *self.client_ids.is_stopping.borrow() {
                continue;
            }
            let mut pending = self.pending_wills().await;
            // Nodes that used the same order would compete for each claim.
            pending.shuffle(&mut rand::rng());
            let (now, known) = (Instant::now(), std::mem::take(&mut due_at));
            for (claim, will) in pending {
                let (owner, delay) = (claim.owner, Duration::from_secs(will.delay_secs.into()));
                let mut at = known.get(&owner).copied().unwrap_or(now + delay);
                let bytes = (OVERHEAD_BYTES + 2 * will.message.len()) as u64;
                if at <= now
                    && let Some(memory) =
                        self.memory.account(&claim.vhost).mqtt_sessions.try_reserve(bytes)
                {
                    at = now + RETRY_INTERVAL;
                    runtime::task::spawn(Arc::clone(&self).adopt_will(claim, will, memory));
                }
                due_at.insert(owner, at);
            }
        }
    }

    /// The wills of connections that have closed, or whose node has restarted or stayed down for as
    /// long as a client may be silent.
    async fn pending_wills(&self) -> Vec<(Arc<ClientClaim>, Arc<StoredWill>)> {
        let (downtimes, state) = (self.cluster.downtimes().await, self.router.state());
        let is_gone = |owner: ConnectionId, keep_alive_secs: u16| {
            let limit = match keep_alive_secs {
                0 => Millis::from(self.cluster.node_grace_period),
                seconds => Millis(u64::from(seconds) * 1500),
            };
            let node = state.nodes().find(|it| !it.lost && owner.is_of_boot(it.number, it.boot));
            node.is_none_or(|node| downtimes.get(&node.id).is_some_and(|it| *it >= limit))
        };
        let pending = state.client_claims().filter_map(|claim| {
            let will = claim.will.as_ref()?;
            let is_pending = will.keep_alive_secs.is_none_or(|it| is_gone(claim.owner, it));
            is_pending.then(|| (Arc::clone(claim), Arc::clone(will)))
        });
        pending.collect()
    }

    /// Takes the client ID from `old` and publishes its will, unless that must wait.
    async fn adopt_will(
        self: Arc<Self>,
        old: Arc<ClientClaim>,
        will: Arc<StoredWill>,
        memory: Reservation,
    ) {
        let refusal = Box::pin(prepare(&self, &old, &will)).await.err();
        if refusal.is_some_and(|it| it.kind == RefusalKind::Unavailable) {
            return;
        }
        let record = Arc::new(self.connections.internal());
        let owner = record.id;
        let claim = |keep_alive_secs| {
            let will = StoredWill { delay_secs: 0, keep_alive_secs, ..StoredWill::clone(&will) };
            ClientClaim { owner, will: Some(Arc::new(will)), ..ClientClaim::clone(&old) }
        };
        let mut held = HeldClientId::new(&self, claim(None), record);
        let command = Box::new(Command::ClaimClientId(claim(Some(BRIEF_KEEP_ALIVE_SECS))));
        let fence = ClientClaim { will: None, ..ClientClaim::clone(&old) };
        let result = self.metadata_store.submit(Command::Fenced { claim: fence, command }).await;
        let Ok(state) = result.map(|outcome| outcome.session_state) else { return };
        held.on_claimed();
        held.state = state.map_or_default(bytes::Bytes::from_owner);
        held.finish(false, Some(memory)).await;
    }
}

/// Publishes the pending will of a claim that a connection has replaced, unless resuming the session
/// cancels it. Returns whether the will is settled, which includes that only some queues have it.
pub(super) async fn settle_replaced(
    cx: &Arc<GatewayContext>,
    claim: &ClientClaim,
    clean_start: bool,
) -> bool {
    if claim.will.as_ref().is_some_and(|will| !clean_start && will.delay_secs > 0) {
        return false;
    }
    let result = timeout(CONFIRM_TIMEOUT, publish(cx, claim, ())).await;
    if result != Ok(true) {
        report_failure(claim, REPLACED);
    }
    result != Ok(false)
}

/// Publishes the will of `claim` with the current permissions of its user, or reports why it cannot.
/// Returns `false` if it must be tried again. Drops `permit` before it waits for the queues, so that
/// one of them cannot keep other wills from healthy subscribers.
pub(super) async fn publish(
    cx: &Arc<GatewayContext>,
    claim: &ClientClaim,
    permit: impl Send,
) -> bool {
    let Some(will) = &claim.will else { return true };
    let account = cx.memory.account(&claim.vhost);
    if account.wait_for_routing().await && !cx.router.state().has_claim(claim) {
        return false;
    }
    let result = async {
        let (mut gateway, publish) = Box::pin(prepare(cx, claim, will)).await?;
        let _withdrawal = Withdrawal(gateway.record.handle.sink.mailbox().cloned());
        let posted = timeout(MAX_QUEUE_WAIT, Box::pin(gateway.post_publish(publish))).await;
        drop((gateway, permit));
        let Ok(posted) = posted else { return Ok(None) };
        let memory = reserve_wait(&account.mqtt_sessions, WAITING_BYTES + 2 * will.message.len());
        let limit = if memory.is_some() { MAX_QUEUE_WAIT } else { CONFIRM_TIMEOUT };
        Ok::<_, Error>(timeout(limit, posted?.1).await.ok())
    };
    // The other queues have the message, so a retry would duplicate it for them.
    match Box::pin(result).await {
        Ok(Some(None)) => {}
        Ok(Some(Some(cause))) => report_failure(claim, &cause.to_string()),
        Ok(None) => report_failure(claim, "a queue has not confirmed it"),
        Err(error) if error.kind == RefusalKind::Unavailable => return false,
        Err(error) => report_failure(claim, &error.text),
    }
    true
}

/// Fails with [`RefusalKind::Unavailable`] during a shortage, or an outage of the HTTP backend.
async fn prepare(
    cx: &Arc<GatewayContext>,
    claim: &ClientClaim,
    will: &StoredWill,
) -> Result<(Box<Gateway>, Publish), Error> {
    let bytes = BASE64_STANDARD.decode(&will.message).unwrap_or_default();
    let message = Message::decode(bytes.into());
    let mut message = message.map_err(|_| Error::precondition("the stored will is malformed"))?;
    // Subscribers are told the remaining lifetime of a message, which starts at its timestamp.
    let properties = message.properties();
    if properties.timestamp.is_some() {
        let timestamp = Some(clock::to_wall_time(clock::now().0) / 1000);
        message = message.with_properties(&Properties { timestamp, ..properties });
    }
    let alternative_keys = model::mqtt::alternative_keys(&message::mqtt::topic(&message));
    let options =
        PublishOptions { retain: will.retain, alternative_keys, ..PublishOptions::default() };
    let options = Some(Box::new(options));
    let publish = Publish { channel: 0, confirm: None, mandatory: false, message, options };
    let user = cx.authenticator.restore(&cx.router.state(), claim, &will.login)?;
    let mut gateway = Box::new(Gateway::for_admin(Arc::clone(cx), &user, &claim.vhost).await?);
    // The check of the client ID has shown this, possibly before the lease returns.
    gateway.batch_has_lease = true;
    match gateway.resource_hold(&publish).await {
        Some(hold) => Err(Error::unavailable(hold.cause.to_string())),
        None => Ok((gateway, publish)),
    }
}

pub(super) fn report_failure(claim: &ClientClaim, reason: &str) {
    let (vhost, client_id) = (&*claim.vhost, claim.requested_id());
    tracing::warn!(vhost, client_id, reason, "failed to publish an MQTT will");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_wills_are_charged_and_leave_room_for_others() {
        let pool = Pool::new(400);
        let waiting: Vec<_> = (0..9).filter_map(|_| reserve_wait(&pool, 100)).collect();
        assert_eq!((waiting.len(), pool.used()), (3, 300));
        drop(waiting);
        let _burst = pool.try_reserve(400).unwrap();
        assert!(reserve_wait(&pool, 100).is_some());
    }
}
