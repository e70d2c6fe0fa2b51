//! Publishes whose caller waits for every outcome: transactions, the HTTP API and wills.

use std::sync::Arc;

use client_api::request::{Error, Outcome, Publish, PublishOutcome, Unsettled};
use client_api::session::ClientSession as _;
use model::flow::FlowCause;
use model::message::Message;

use super::{ConfirmMode, refusal_of};
use crate::Gateway;

impl Gateway {
    /// Publishes a mandatory message and waits until its queues have accepted or rejected it.
    pub async fn publish_and_wait(&mut self, message: Message) -> Result<PublishOutcome, Error> {
        let publish =
            Publish { channel: 0, confirm: None, mandatory: true, message, options: None };
        self.phase.session()?.account.wait_for_routing().await;
        self.wait_for_lease().await;
        if let Some(hold) = self.resource_hold(&publish).await {
            return Ok(PublishOutcome::Blocked(hold.cause));
        }
        let (is_returned, refusal) = self.post_publish(publish).await?;
        Ok(match refusal.await.inspect(|cause| self.on_nack(cause)) {
            None if is_returned => PublishOutcome::Unroutable,
            None => PublishOutcome::Routed,
            Some(cause) => PublishOutcome::Rejected(cause),
        })
    }

    /// Returns whether the message is returned, and a wait for its refusal that needs no gateway.
    pub(crate) async fn post_publish(
        &mut self,
        publish: Publish,
    ) -> Result<(bool, impl Future<Output = Option<FlowCause>> + Send + use<>), Error> {
        let mut mode = ConfirmMode::Transaction(Vec::new());
        self.wait_for_lease().await;
        self.prepare_and_publish(publish, &mut mode).await?;
        let is_returned = self.outbox.has_returns();
        self.flush_all().await;
        Ok((is_returned, wait_for_refusal(mode)))
    }

    /// Handles `tx.commit`: applies the settlements once every publish is confirmed. A client that
    /// acknowledges a message and publishes its result therefore cannot lose both.
    pub(crate) async fn commit(
        &mut self,
        publishes: Vec<Publish>,
        settlements: Vec<(Vec<Unsettled>, Outcome)>,
    ) -> Result<(), Error> {
        let record = Arc::clone(&self.record);
        if let Err(error) = record.until_closed(self.commit_publishes(publishes)).await {
            // Roll back what has not been posted.
            self.outbox.discard();
            // The error closes the channel, so these are requeued with its other messages.
            let unsettled = settlements.into_iter().flat_map(|(unsettled, _)| unsettled);
            self.consumers.detach_holders(unsettled);
            return Err(error);
        }
        for (unsettled, outcome) in settlements {
            self.settle(unsettled, outcome);
        }
        self.flush_all().await;
        Ok(())
    }

    /// A transaction that exceeds the publish window is posted in parts, because all its copies
    /// could exhaust the memory. Nothing is posted before every message has been validated.
    async fn commit_publishes(&mut self, publishes: Vec<Publish>) -> Result<(), Error> {
        self.wait_out_holds(&publishes).await?;
        let mut mode = ConfirmMode::Transaction(Vec::new());
        let (mut publishes, mut is_validated) = (publishes.into_iter(), false);
        while let Some(publish) = publishes.next() {
            self.publish_in_transaction(publish, &mut mode).await?;
            // Only the transaction's own size counts, not what earlier publishes have in flight.
            if !self.outbox.has_room(0) {
                let copied_bytes = self.outbox.copied_bytes;
                if !std::mem::replace(&mut is_validated, true) {
                    for publish in publishes.as_slice() {
                        let mut dry_run = ConfirmMode::DryRun(Vec::new());
                        self.publish_in_transaction(publish.clone(), &mut dry_run).await?;
                    }
                }
                self.flush_all().await;
                self.set_wait(None);
                self.outbox.wait_for_window().await;
                // The limit is for the whole transaction, also if bindings are added meanwhile.
                self.outbox.copied_bytes = copied_bytes;
                self.check_committed(mode.take_refusal())?;
            }
        }
        self.flush_all().await;
        let refusal = wait_for_refusal(mode).await;
        self.check_committed(refusal)
    }

    fn check_committed(&self, refusal: Option<FlowCause>) -> Result<(), Error> {
        let Some(cause) = refusal else { return Ok(()) };
        self.on_nack(&cause);
        Err(Error::precondition(format!("partial tx completion: {cause}")))
    }

    async fn publish_in_transaction(
        &mut self,
        publish: Publish,
        mode: &mut ConfirmMode,
    ) -> Result<(), Error> {
        self.routing.wait_for_capacity().await;
        // Remote checks can take minutes in total, during which no events are read.
        self.record.check_open()?;
        self.wait_for_lease().await;
        let result = self.authorize_remotely(&publish.message).await;
        let remote_access = result.inspect_err(|it| self.on_refused(&publish.message, it, mode))?;
        self.prepare_store(&publish, mode).await;
        self.handle_publish(publish, remote_access.as_ref(), mode)
    }
}

/// Waits for all outcomes of a transaction, and returns the first refusal.
async fn wait_for_refusal(mode: ConfirmMode) -> Option<FlowCause> {
    let ConfirmMode::Transaction(receivers) = mode else { return None };
    let mut refusal = None;
    for receiver in receivers {
        refusal = refusal.or(refusal_of(receiver.await));
    }
    refusal
}
