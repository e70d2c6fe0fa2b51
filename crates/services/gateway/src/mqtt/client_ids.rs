//! The MQTT client IDs that the connections of this node hold, and their takeover by others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client_api::request::Error;
use cluster::channel::{self, ChannelHandler};
use metadata::command::Command;
use metadata::objects::client_claim::ClientClaim;
use model::codec;
use model::id::{ConnectionId, NodeId};
use model::mqtt::{MAX_SESSION_STATE_BYTES, TAKEN_OVER};
use model::time::Timestamp;
use parking_lot::Mutex;
use peer::responder::Responder;
use runtime::clock;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::connections::ConnectionRecord;
use crate::context::GatewayContext;

/// How long a new connection waits for the previous one to hand over its session.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a connection may publish its will after it was asked to hand its session over.
const HANDOVER_GRACE_PERIOD_MS: u64 = 2500;
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which the holders are compared with the metadata.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// The sweeps after which the new owner of a lost claim is not expected to ask for a handover.
const SWEEPS_UNTIL_REMOVAL: u8 = 3;

/// Whether the session has ended with its connection, the state that this has left, and whether
/// it has settled its will.
pub(super) type Handover = (bool, Vec<u8>, bool);

/// A request to hand over a session. Dropping it reports that nothing is left to hand over.
#[derive(Debug)]
pub(super) struct Takeover {
    pub(super) clean_start: bool,
    pub(super) state_tx: oneshot::Sender<Handover>,
}

#[derive(Debug)]
struct Holder {
    claim: ClientClaim,
    record: Arc<ConnectionRecord>,
    /// Present until a takeover is requested.
    takeover_tx: Option<oneshot::Sender<Takeover>>,
    /// When the request was sent, which can be long before it arrives at a suspended node.
    takeover_at: Option<Timestamp>,
    /// The number of sweeps that have found the claim replaced; `None` until it is committed.
    lost_for: Option<u8>,
}

/// The open and closed connections of the node that hold a client ID.
#[derive(Debug, Default)]
pub struct ClientIds {
    holders: Mutex<BTreeMap<ConnectionId, Holder>>,
    pub(super) is_stopping: watch::Sender<bool>,
}

impl ClientIds {
    /// Leaves the wills that are not confirmed soon to other nodes, or to the next boot.
    pub fn stop(&self) {
        self.is_stopping.send_replace(true);
    }

    pub fn is_empty(&self) -> bool {
        self.holders.lock().is_empty()
    }

    /// Closes a connection, waits until it has ended, and returns the state that it has left.
    async fn hand_over(
        &self,
        connection: ConnectionId,
        clean_start: bool,
        at: Timestamp,
    ) -> Handover {
        let (state_tx, state_rx) = oneshot::channel();
        let takeover = Takeover { clean_start, state_tx };
        if let Some(holder) = self.holders.lock().get_mut(&connection)
            && let Some(takeover_tx) = holder.takeover_tx.take()
        {
            holder.takeover_at = Some(at);
            holder.record.close_with(taken_over());
            drop(takeover_tx.send(takeover));
        } else {
            return Handover::default();
        }
        state_rx.await.unwrap_or_default()
    }
}

/// A state that is too large is stored as a lost one.
pub(super) fn storable(state: &[u8]) -> Vec<u8> {
    if state.len() <= MAX_SESSION_STATE_BYTES { state.to_vec() } else { Vec::new() }
}

fn taken_over() -> Error {
    Error::locked(TAKEN_OVER)
}

impl ChannelHandler for ClientIds {
    fn on_request(self: Arc<Self>, _: NodeId, _: u8, request: Bytes, responder: Responder) {
        if let Ok((connection, clean_start, at)) = codec::decode(&request) {
            runtime::task::spawn(async move {
                let handover = self.hand_over(connection, clean_start, Timestamp(at)).await;
                responder.send(codec::encode(&handover));
            });
        }
    }
}

impl GatewayContext {
    /// Ends a connection of any node and returns its state; `None` if it does not end in time.
    pub(super) async fn take_over(
        &self,
        owner: ConnectionId,
        clean_start: bool,
    ) -> Option<Handover> {
        let node =
            self.router.state().nodes().find(|node| node.number == owner.node() && !node.lost)?.id;
        let now = clock::now();
        if node == self.cluster.local.node {
            let handover = self.client_ids.hand_over(owner, clean_start, now);
            return timeout(HANDOVER_TIMEOUT, handover).await.ok();
        }
        let request = codec::encode(&(owner, clean_start, now.0));
        let transport = &self.cluster.transport;
        let response =
            transport.request(node, channel::SESSION_TAKEOVERS, request, HANDOVER_TIMEOUT);
        codec::decode(&response.await?).ok()
    }

    /// Closes the connections whose client IDs were taken while this node could not be asked. Runs
    /// for the lifetime of the node.
    pub async fn close_replaced_connections(self: Arc<Self>) {
        let (mut checked_index, mut has_lost) = (0, false);
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            let index = self.metadata_store.applied();
            if std::mem::replace(&mut checked_index, index) == index && !has_lost {
                continue;
            }
            has_lost = false;
            let mut holders = self.client_ids.holders.lock();
            // Read under the lock, so that it has every claim that is marked as committed.
            let state = self.router.state();
            for holder in holders.values_mut().filter(|holder| holder.takeover_tx.is_some()) {
                has_lost |= holder.lost_for.is_none();
                if let Some(sweeps) =
                    holder.lost_for.as_mut().filter(|_| !state.has_claim(&holder.claim))
                {
                    (*sweeps, has_lost) = (*sweeps + 1, true);
                    holder.record.close_with(taken_over());
                    holder.takeover_tx.take_if(|_| *sweeps == SWEEPS_UNTIL_REMOVAL);
                }
            }
        }
    }
}

/// A claim to a client ID, which is released on drop.
#[derive(Debug)]
pub(super) struct HeldClientId {
    pub(super) cx: Arc<GatewayContext>,
    /// Has no will while the connection is open, because each of its commands repeats the claim.
    pub(super) claim: ClientClaim,
    /// Fails if the claim is lost and no handover is requested.
    takeover_rx: oneshot::Receiver<Takeover>,
    pub(super) takeover: Option<Takeover>,
    /// For the next owner. Empty until the connection has ended in order.
    pub(super) state: Bytes,
}

impl HeldClientId {
    /// Call before submitting the claim, so that the next owner finds this one.
    pub(super) fn new(
        cx: &Arc<GatewayContext>,
        claim: ClientClaim,
        record: Arc<ConnectionRecord>,
    ) -> Self {
        let (takeover_tx, takeover_rx) = oneshot::channel();
        let holder = Holder {
            claim: claim.clone(),
            record,
            takeover_tx: Some(takeover_tx),
            takeover_at: None,
            lost_for: None,
        };
        cx.client_ids.holders.lock().insert(claim.owner, holder);
        Self { cx: Arc::clone(cx), claim, takeover_rx, takeover: None, state: Bytes::new() }
    }

    pub(super) fn on_claimed(&self) {
        if let Some(holder) = self.cx.client_ids.holders.lock().get_mut(&self.claim.owner) {
            holder.lost_for = Some(0);
        }
    }

    /// Waits until `takeover` is set, or it is known that it never will be. Cancel safe.
    pub(super) async fn wait_for_takeover(&mut self) {
        if !self.takeover_rx.is_terminated() {
            self.takeover = (&mut self.takeover_rx).await.ok();
        }
    }

    /// Stores the state for the next owner. If that owner has already replaced the claim, waits until
    /// it sets `takeover`. Returns whether the release has taken effect.
    pub(super) async fn release(&mut self) -> bool {
        let (cx, owner, command) = (Arc::clone(&self.cx), self.claim.owner, self.to_release());
        let store = async {
            if !cx.metadata_store.submit(command).await.is_ok_and(|outcome| outcome.deleted) {
                std::future::pending::<()>().await;
            }
            cx.client_ids.holders.lock().remove(&owner);
        };
        tokio::select! {
            biased;
            () = self.wait_for_takeover() => false,
            result = timeout(HANDOVER_TIMEOUT, store) => result.is_ok(),
        }
    }

    fn to_release(&self) -> Command {
        Command::ReleaseClientId { claim: self.claim.clone(), state: storable(&self.state) }
    }

    /// Whether the next owner is still waiting for this one to finish.
    pub(super) fn is_awaited(&self) -> bool {
        let holders = self.cx.client_ids.holders.lock();
        let requested_at = holders.get(&self.claim.owner).and_then(|holder| holder.takeover_at);
        requested_at.is_some_and(|at| clock::now().0 < at.0 + HANDOVER_GRACE_PERIOD_MS)
    }

    /// Whether it is certain that no other connection has been given the client ID.
    pub(super) async fn is_current(&self) -> bool {
        let store = &self.cx.metadata_store;
        let is_fresh = self.cx.cluster.has_current_metadata()
            || matches!(
                timeout(BARRIER_TIMEOUT, store.submit(Command::barrier())).await,
                Ok(Ok(_))
            );
        is_fresh && store.state().has_claim(&self.claim)
    }
}

impl Drop for HeldClientId {
    fn drop(&mut self) {
        let holder = self.cx.client_ids.holders.lock().remove(&self.claim.owner);
        if holder.is_some_and(|holder| holder.takeover_at.is_none()) {
            self.cx.metadata_store.submit_detached(self.to_release());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn takeover_matches_golden() {
        // The request has no named type, so this must mirror `GatewayContext::take_over`.
        let request = codec::encode(&(ConnectionId(7), true, 1_800_000_000_000_u64));
        let response: Handover = (true, b"state".to_vec(), false);
        let lines = [("Request", request), ("Response", codec::encode(&response))];
        golden::assert_bytes("mqtt-takeovers", &lines);
    }
}
