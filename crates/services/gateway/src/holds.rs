//! Finds out whether a publish must wait for memory or disk space; see [`cluster::holds`].

use std::time::Duration;

use client_api::request::{Error, Publish};
use client_api::session::{ClientSession as _, Hold};
use metadata::routes::targets::Target;
use model::flow::FlowCause;

use crate::Gateway;
use crate::publish::ConfirmMode;

/// How often a held publish is routed again, because a binding or a policy may have changed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A deletion with larger properties could add more to its subscribers than it frees.
const MAX_DELETION_BYTES: usize = 2048;

impl Gateway {
    /// Whether `publish` must wait for memory or disk space. An invalid publish need not.
    pub async fn resource_hold(&mut self, publish: &Publish) -> Option<Hold> {
        let for_connection = self.connection_hold();
        let is_deletion =
            publish.deletes_retained() && publish.message.encoded_len() <= MAX_DELETION_BYTES;
        if !is_deletion && (for_connection.is_some() || !self.cx.cluster.alarms.may_hold_queues()) {
            return Some(self.hold_for(for_connection?));
        }
        let mut targets = self.find_targets(publish).await.ok()?;
        let cause = if is_deletion {
            // It frees space. Only if there is nothing to delete do the copies for subscribers wait.
            let store = self.retained_store();
            targets.retain(|target| Some(target.id) != store);
            targets.first()?;
            let cause = for_connection.or_else(|| self.queue_hold(&targets, false))?;
            // The store must have applied this connection's earlier deletion of the same topic.
            self.flush_all().await;
            let stored = self.record.handle.in_flight.wait_below(1);
            let is_late = tokio::time::timeout(RECHECK_INTERVAL, stored).await.is_err();
            (is_late || !self.has_retained(store, &publish.message).await).then_some(cause)
        } else {
            self.queue_hold(&targets, self.accepts_nack(publish))
        };
        Some(self.hold_for(cause?))
    }

    /// Like [`Self::resource_hold`], for [`Self::publish_to_queue`].
    pub fn resource_hold_of_queue(&self, queue: &str) -> Option<Hold> {
        let state = self.cx.router.state();
        Some(self.hold_for(self.cx.hold_of(state.queue(&self.phase.as_open()?.vhost, queue)?)?))
    }

    /// Why this connection may publish nothing.
    pub(crate) fn connection_hold(&self) -> Option<FlowCause> {
        let vhost = self.phase.as_open().map(|session| &*session.vhost);
        self.cx.cluster.alarms.holds().of_connection(vhost).map(FlowCause::from)
    }

    /// The hold of the first of `targets` that makes a publish wait. If the publisher `accepts_nack`,
    /// a queue that prefers a nack does not.
    pub(crate) fn queue_hold(&self, targets: &[Target], accepts_nack: bool) -> Option<FlowCause> {
        let state = &self.phase.as_open()?.state;
        targets.iter().filter_map(|target| state.queue_by_id(target.id)).find_map(|queue| {
            let cause = self.cx.cluster.publisher_hold(state, queue)?;
            (!accepts_nack || !state.rejects_in_shortage(queue)).then_some(cause)
        })
    }

    /// If some of `targets` refuse `publish` instead of making it wait, returns why, and the others.
    #[inline]
    pub(crate) fn shortage_refusal(
        &self,
        publish: &Publish,
        targets: &[Target],
    ) -> Option<(FlowCause, Vec<Target>)> {
        if !self.cx.cluster.alarms.may_hold_queues() || !self.accepts_nack(publish) {
            return None;
        }
        let state = &self.phase.as_open()?.state;
        let refusal = |target: &Target| {
            let queue = state.queue_by_id(target.id).filter(|it| state.rejects_in_shortage(it))?;
            self.cx.cluster.publisher_hold(state, queue)
        };
        let cause = targets.iter().find_map(refusal)?;
        Some((cause, targets.iter().filter(|target| refusal(target).is_none()).copied().collect()))
    }

    /// Without a confirm, a refused message would be lost. A client that moves messages would send
    /// it again, also to the queues that have accepted it.
    fn accepts_nack(&self, publish: &Publish) -> bool {
        publish.confirm.is_some()
            && !self.record.handle.policy().moves_messages
            && !publish.deletes_retained()
    }

    /// Waits until no publish of a transaction is held.
    ///
    /// # Errors
    /// Fails if the client has disconnected meanwhile.
    pub(crate) async fn wait_out_holds(&mut self, publishes: &[Publish]) -> Result<(), Error> {
        let Some(mailbox) = self.record.handle.sink.mailbox().cloned() else { return Ok(()) };
        for publish in publishes {
            while (self.cx.cluster.alarms.may_hold_queues() || self.connection_hold().is_some())
                && let Some(Hold { cause, release }) = self.resource_hold(publish).await
            {
                if mailbox.is_client_gone() {
                    return Err(Error::unavailable(format!("the commit was blocked: {cause}")));
                }
                self.set_wait(Some(cause.clone()));
                mailbox.set_request_hold(Some(cause));
                release.await;
                mailbox.set_request_hold(None);
            }
            self.routing.wait_for_capacity().await;
        }
        self.set_wait(None);
        Ok(())
    }

    /// Validates and routes a publish without any effect.
    async fn find_targets(&mut self, publish: &Publish) -> Result<Vec<Target>, Error> {
        let (mut mode, copied_bytes) = (ConfirmMode::DryRun(Vec::new()), self.outbox.copied_bytes);
        let remote_access = self.authorize_remotely(&publish.message).await?;
        self.refresh_for_publish();
        self.handle_publish(publish.clone(), remote_access.as_ref(), &mut mode)?;
        self.outbox.copied_bytes = copied_bytes;
        Ok(if let ConfirmMode::DryRun(targets) = mode { targets } else { Vec::new() })
    }

    fn hold_for(&self, cause: FlowCause) -> Hold {
        let mut holds = self.cx.cluster.alarms.subscribe();
        let changed =
            async move { _ = tokio::time::timeout(RECHECK_INTERVAL, holds.changed()).await };
        Hold { cause, release: Box::pin(changed) }
    }
}
