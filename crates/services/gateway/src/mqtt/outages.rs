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

    /// Whether this is an MQTT client, whose messages skip `queue` because it is a session that takes
    /// too much memory or disk space.
    pub(crate) fn skips_full_session(&self, queue: &Queue) -> bool {
        let Some(VhostSession { state, access, .. }) = self.phase.as_open() else { return false };
        let hold = || self.cx.cluster.queue_hold(state, queue);
        access.is_mqtt_client()
            && parse_session_queue(&queue.name).is_some()
            && hold().is_some_and(|it| it.reason.is_shortage() || state.rejects_in_shortage(queue))
    }

    /// Records the `targets` that `message` skips for a shortage, and returns the others. Returns
    /// `None` if no queue has a shortage.
    #[inline]
    pub(crate) fn skip_full_sessions(
        &self,
        message: &Message,
        targets: &[Target],
    ) -> Option<Vec<Target>> {
        self.cx.cluster.alarms.may_hold_queues().then_some(())?;
        let state = &self.phase.as_open()?.state;
        let mut others = Vec::new();
        for target in targets {
            if let Some(queue) = state.queue_by_id(target.id)
                && self.skips_full_session(queue)
            {
                let discards = &self.cx.totals.discards;
                discards.record_copy((&**queue).into(), DiscardReason::Shortage, Some(message));
            } else {
                others.push(*target);
            }
        }
        Some(others)
    }
}
