//! Consumers with link credit, as in AMQP 1.0. The queue keeps their grants until it can use them, or
//! until the consumer reclaims them. Each granted delivery is therefore either made or reported as
//! unused, which is all that the consumer's node needs to know.

use model::id::ConsumerId;

use super::Queue;
use crate::consumers::ConsumerSlot;
use crate::effect::Effect;

impl Queue {
    /// The deliveries that a consumer with link credit may still receive; 0 for any other consumer.
    pub fn link_credit(&self, consumer: ConsumerId) -> u32 {
        self.consumers.get(consumer).and_then(|it| it.link_credit).unwrap_or(0)
    }

    /// Called for each change, and for a grant from zero, which follows an attach and each failover.
    pub(super) fn report_activity(&self, consumer: ConsumerId, effects: &mut Vec<Effect>) {
        let is_link = || self.consumers.get(consumer).is_some_and(|it| it.link_credit.is_some());
        if self.settings.single_active_consumer && is_link() {
            let is_active = self.consumers.active() == Some(consumer);
            effects.push(Effect::Activity { consumer, is_active });
        }
    }

    pub(super) fn reclaim(&mut self, id: ConsumerId, drain: bool, effects: &mut Vec<Effect>) {
        match self.consumers.find(id) {
            Some(_) if drain => _ = self.consumers.drains.insert(id),
            Some(slot) => self.return_link_credit(slot, effects),
            None => {}
        }
    }

    /// Ends the drains that have used their credit, or to which no message is on its way.
    #[inline]
    pub(super) fn end_drains(&mut self, effects: &mut Vec<Effect>) {
        if self.consumers.drains.is_empty() || self.dispatch_deferred {
            return;
        }
        for id in std::mem::take(&mut self.consumers.drains) {
            let Some(slot) = self.consumers.find(id) else { continue };
            // Such messages wait only for the consumer's socket, the disk or a recall.
            let has_messages = self.has_deliverable()
                || (self.ready.is_head_paged() && !self.settings.scheduling.is_paused)
                || self.consumers.is_held;
            if has_messages && self.link_credit(id) > 0 && self.consumers.is_entitled(slot) {
                self.consumers.drains.insert(id);
            } else {
                self.return_link_credit(slot, effects);
            }
        }
    }

    fn return_link_credit(&mut self, slot: ConsumerSlot, effects: &mut Vec<Effect>) {
        let consumer = self.consumers.at_mut(slot);
        if let Some(count @ 1..) = consumer.link_credit.as_mut().map(std::mem::take) {
            effects.push(Effect::GrantUnused { consumer: consumer.subscription.consumer, count });
            self.consumers.update_rotation(slot);
        }
    }
}
