//! Keeps MQTT clients working beside queues that are unavailable or fill a node (ADR 0116).

use metadata::objects::queue::Queue;
use metadata::routes::targets::Target;
use model::discards::DiscardReason;
use model::message::Message;
use model::mqtt::parse_session_queue;

use crate::{Gateway, VhostSession};

impl Gateway {
    /// Whether a request whose queue has not responded keeps waiting. It does not on a node without a
    /// majority, whose clients should move to another.
    pub(crate) async fn keeps_waiting(&mut self) -> bool {
        self.record.handle.outwaits_queues()
            && self.record.check_open().is_ok()
            && self.wait_current().await.is_ok()
    }

    /// The queue of `target`, if it is a session that takes too much memory or disk space and this is
    /// an MQTT client. Only messages with QoS 0 may skip it.
    pub(crate) fn marked_session(&self, target: Target) -> Option<&Queue> {
        let VhostSession { state, access, .. } = self.phase.as_open()?;
        let queue = state.queue_by_id(target.id)?;
        let is_marked = access.is_mqtt_client()
            && parse_session_queue(&queue.name).is_some()
            && self.cx.cluster.queue_hold(state, queue).is_some_and(|it| it.reason.is_shortage());
        is_marked.then_some(&**queue)
    }

    /// Records the `targets` that the transient `message` skips for a shortage, and returns the
    /// others. Returns `None` if no queue has a shortage.
    #[inline]
    pub(crate) fn skip_marked_sessions(
        &self,
        message: &Message,
        targets: &[Target],
    ) -> Option<Vec<Target>> {
        self.cx.cluster.alarms.may_hold_queues().then_some(())?;
        let (discards, mut others) = (&self.cx.totals.discards, Vec::new());
        for target in targets {
            if let Some(queue) = self.marked_session(*target) {
                discards.record_copy(queue.into(), DiscardReason::Shortage, Some(message));
            } else {
                others.push(*target);
            }
        }
        Some(others)
    }
}
