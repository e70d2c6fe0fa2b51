//! Publishes the will of a closed MQTT connection, and passes its state on.

use std::sync::Arc;

use crate::mqtt::client_ids::HeldClientId;
use crate::mqtt::wills::{self, CONFIRM_TIMEOUT};

impl HeldClientId {
    /// Runs until the session is taken over, or its client ID is released. A will that must wait
    /// stays in the metadata. With `has_ended`, the next owner must delete the queues.
    /// `permit` is dropped at the end, or before the will waits for its queues.
    pub(super) async fn finish(mut self, has_ended: bool, mut permit: Option<impl Send>) {
        let delay_secs = self.claim.will.as_ref().map(|will| will.delay_secs);
        // A late will could overwrite what the client has published on a newer connection.
        let is_due = delay_secs == Some(0) && self.is_current().await;
        if is_due {
            self.publish_will(permit.take()).await;
        }
        let is_released = self.release().await;
        if let Some(takeover) = self.takeover.take() {
            let is_resumed = delay_secs > Some(0) && !takeover.clean_start;
            if is_resumed {
                self.claim.will = None;
            } else if !is_due && self.is_awaited() {
                self.publish_will(permit.take()).await;
            }
            drop(takeover.state_tx.send((has_ended, self.state.to_vec(), !is_resumed)));
        }
        let is_kept = is_released || self.cx.router.state().has_claim(&self.claim);
        if self.claim.will.is_some() && !is_kept {
            wills::report_failure(&self.claim, wills::REPLACED);
        }
    }

    /// Removes the will from `claim`, unless it must be tried again.
    async fn publish_will(&mut self, permit: impl Send) {
        let (cx, claim) = (Arc::clone(&self.cx), self.claim.clone());
        let mut is_stopping = cx.client_ids.is_stopping.subscribe();
        let give_up = async {
            tokio::time::sleep(CONFIRM_TIMEOUT).await;
            tokio::select! {
                biased;
                () = self.wait_for_takeover() => {}
                () = async { drop(is_stopping.wait_for(|it| *it).await) } => {}
            }
        };
        let is_settled = tokio::select! {
            biased;
            is_settled = Box::pin(wills::publish(&cx, &claim, permit)) => is_settled,
            () = give_up => false,
        };
        self.claim.will.take_if(|_| is_settled);
    }
}
