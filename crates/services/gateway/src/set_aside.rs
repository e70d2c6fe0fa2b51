//! [Sets aside](model::set_aside) the confirmed publishes to queues that do not exist.

use std::sync::Arc;

use client_api::request::Publish;
use message::properties::MessageExt as _;
use message::set_aside::Label;
use metadata::command::{Command, DeclareQueue};
use metadata::limits::Limits;
use metadata::objects::Name;
use metadata::refusal::Refusal;
use metadata::routes::targets::Target;
use model::flow::FlowReason;
use model::set_aside::Reason;
use queue_shard::cc_bcc;
use queue_shard::router::DeliveryOptions;

use crate::context::GatewayContext;
use crate::publish::ConfirmMode;
use crate::{Gateway, VhostSession, reply_to};

impl GatewayContext {
    /// Declares the store of `vhost` unless it exists. Limits on declarations do not apply, because
    /// messages would be lost for them.
    pub(crate) async fn declare_store(&self, vhost: &Name) -> Result<(), Refusal> {
        if self.router.state().set_aside_store(vhost).is_some() {
            return Ok(());
        }
        let declare = Command::DeclareQueue(DeclareQueue::set_aside_store(Arc::clone(vhost)));
        self.metadata_store.submit_within(declare, Limits::Import).await.map(drop)
    }
}

impl Gateway {
    /// Whether `publish` would be set aside, but its virtual host has no store yet.
    #[inline]
    pub(crate) fn lacks_store(&self, publish: &Publish, is_confirmed: bool) -> bool {
        is_confirmed
            && publish.message.raw_route().0.is_empty()
            && !self.routing.is_cached(&publish.message)
            && self.reason_to_set_aside(publish).is_some()
            && self.store().is_none()
    }

    /// Like [`Self::refresh_for_publish`], and declares the store or the schedule if `publish` needs it.
    /// After a failure, the publish is refused.
    pub(crate) async fn prepare_store(&mut self, publish: &Publish, mode: &ConfirmMode) {
        let has_lease = self.refresh_for_publish();
        self.prepare_schedule(publish).await;
        if has_lease
            && self.lacks_store(publish, mode.is_confirmed(publish))
            && let Some(session) = self.phase.as_open()
        {
            if session.authorize_publish(publish).await.is_ok() {
                drop(self.cx.declare_store(&session.vhost).await);
            }
            self.refresh_metadata();
        }
    }

    /// Why `publish` must be set aside if it is confirmed and reaches no queue.
    pub(crate) fn reason_to_set_aside(&self, publish: &Publish) -> Option<Reason> {
        let VhostSession { state, vhost, .. } = self.phase.as_open()?;
        let (message, departed) = (&publish.message, &self.cx.totals.discards.departed);
        let queue = message.routing_key();
        let is_lost = !publish.mandatory
            && message.exchange().is_empty()
            && state.queue(vhost, queue).is_none()
            && state.has_safeguards()
            && !queue.starts_with(reply_to::ADDRESS_PREFIX)
            && !departed.contains(vhost, queue);
        // This can precede the publish, which refuses invalid properties.
        let properties = is_lost.then(|| message.check_properties())?.ok()?;
        let is_reply = properties.correlation_id.is_some() && properties.reply_to.is_none();
        let reason = if is_reply { Reason::UnclaimedReply } else { Reason::NoQueue };
        (!properties.is_transient()).then_some(reason)
    }

    /// The store of the connection's virtual host, once it exists.
    pub(crate) fn store(&self) -> Option<Target> {
        let VhostSession { state, vhost, .. } = self.phase.as_open()?;
        state.set_aside_store(vhost).map(|store| Target::new(store.id, true))
    }

    /// Stages `publish` for the store, whose answer is its confirm.
    pub(crate) fn set_aside(
        &mut self,
        publish: &Publish,
        reason: Reason,
        options: &DeliveryOptions,
        mode: &mut ConfirmMode,
    ) {
        let (Some(store), Some(session)) = (self.store(), self.phase.as_open()) else {
            if let ConfirmMode::Transaction(receivers) = mode {
                // An outcome that never arrives is a refusal.
                receivers.push(tokio::sync::oneshot::channel().1);
            }
            return self.nack(publish, FlowReason::QueueUnavailable.into());
        };
        let label = Label { reason, source: publish.message.routing_key(), owner: None };
        let message = label.attach(&cc_bcc::strip_bcc(publish.message.clone()));
        let confirm_target = self.confirm_target(mode, 1, true);
        self.outbox.stage_enqueues(&session.state, message, options, &[store], confirm_target);
    }
}
