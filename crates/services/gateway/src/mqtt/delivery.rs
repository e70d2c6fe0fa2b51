//! Messages that reach an MQTT session without matching its filters, or that it cannot send.

use client_api::request::Error;
use message::properties::MessageExt as _;
use metadata::access::{Access, Right};
use model::discards::DiscardReason;
use model::id::QueueId;
use model::message::Message;
use model::refusal::code;
use queue_shard::discards::Origin;
use queue_shard::router::MessageContent;

use crate::{Gateway, VhostSession};

impl Gateway {
    /// Checks that a message is still meant for `queue`, and that the user may read its topic.
    pub(crate) async fn check_delivery(
        &mut self,
        queue: QueueId,
        message: &Message,
    ) -> Result<Result<(), DiscardReason>, Error> {
        let session @ VhostSession { state, principal, access, .. } = self.phase.session()?;
        let (name, key) = (&self.cx.config.mqtt_exchange, message.routing_key());
        if let Some(exchange) = session.routes.exchange(name).filter(|_| message.exchange() == name)
        {
            let properties = message.properties();
            let copies = Self::extra_routing_keys(&properties).unwrap_or_default();
            let keys: Vec<&str> = copies.iter().map(String::as_str).chain([key]).collect();
            let content = MessageContent::new(&properties);
            self.routing.set_watched(false);
            let (_, targets) = self.routing.route(session, exchange, &keys, &content);
            if targets.iter().all(|target| target.id != queue) {
                return Ok(Err(DiscardReason::Unsubscribed));
            }
        }
        let topic = message::mqtt::topic(message);
        let check = |it: &Access| state.check_routing_key(it, Right::Read, name, key, Some(&topic));
        match principal.authorize(access, check).await {
            Err(error) if error.code == code::ACCESS_REFUSED => {
                Ok(Err(DiscardReason::AccessRefused))
            }
            result => result.map(Ok),
        }
    }

    /// Records a message that the session has not sent. The source of a retained message is its
    /// exchange, so that topic permissions decide who sees the record.
    pub(crate) fn on_unsent(
        &self,
        queue: Option<QueueId>,
        message: &Message,
        reason: DiscardReason,
    ) {
        let Some(VhostSession { state, vhost, .. }) = self.phase.as_open() else { return };
        let queue = queue.and_then(|id| state.queue_by_id(id));
        let origin = queue.map_or(Origin::exchange(vhost, message.exchange()), |it| (&**it).into());
        self.cx.totals.discards.record_one(origin, reason, Some(message));
    }
}
