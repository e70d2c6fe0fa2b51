//! `basic.qos` with `global=true`: one limit for all consumers of a channel.
//!
//! The queues of such consumers deliver only what the session grants. Granted and delivered but
//! unsettled messages together never exceed the limit:
//!
//! ```text
//!   demand ──► grant n ──► n deliveries (or part comes back unused) ──► settled
//!              └─ granted ─┘└────────────── unsettled ─────────────────┘   ≤ limit
//! ```

use client_api::request::Request;

use crate::consumers::Consumers;

/// The maximum number of slots in one grant.
const MAX_GRANT: u32 = 1000;

/// Distributes a channel's global prefetch count among its consumers.
#[derive(Debug, Default)]
pub(crate) struct Limiter {
    limit: u32,
    /// Set once the channel has had a limit. From then on, its consumers need grants.
    active: bool,
    /// Granted slots that are neither used nor returned yet.
    granted: u32,
    /// Unsettled deliveries to consumers.
    unsettled: u32,
    /// The consumer at which the next round starts, for round-robin fairness.
    next_index: usize,
}

impl Limiter {
    /// The global prefetch count; 0 means unlimited.
    pub(crate) fn limit(&self) -> u32 {
        self.limit
    }

    /// Whether settlements have to be reported.
    pub(crate) fn is_active(&self) -> bool {
        self.active
    }

    /// Sets the limit. Returns `true` if this activates the limiter; the caller must then report
    /// existing unsettled deliveries with [`Limiter::on_delivered`].
    pub(crate) fn set_limit(&mut self, limit: u16) -> bool {
        self.limit = u32::from(limit);
        let activated = limit != 0 && !self.active;
        self.active |= activated;
        activated
    }

    /// Records a delivery that needs an acknowledgement.
    pub(crate) fn on_delivered(&mut self, was_granted: bool) {
        if self.active {
            self.unsettled += 1;
            if was_granted {
                self.granted = self.granted.saturating_sub(1);
            }
        }
    }

    pub(crate) fn on_settled(&mut self, count: u32) {
        self.unsettled = self.unsettled.saturating_sub(count);
    }

    /// Releases slots that a queue returned or whose consumer was cancelled.
    pub(crate) fn on_unused(&mut self, count: u32) {
        self.granted = self.granted.saturating_sub(count);
    }

    /// Divides the free slots equally among the consumers with demand.
    pub(crate) fn grant(&mut self, consumers: &mut Consumers, mut send: impl FnMut(Request)) {
        let mut free = match self.limit {
            0 => u32::MAX,
            limit => limit.saturating_sub(self.granted.saturating_add(self.unsettled)),
        };
        let mut waiting = consumers.demand_count();
        let (first, count) = (self.next_index, consumers.len());
        for offset in 0..count {
            if free == 0 || waiting == 0 {
                break;
            }
            let index = (first + offset) % count;
            let consumer = consumers.get_index_mut(index);
            if !consumer.has_demand {
                continue;
            }
            let share = (free / waiting).clamp(1, MAX_GRANT);
            waiting -= 1;
            let share = share.min(consumer.available_prefetch());
            if share == 0 {
                continue;
            }
            consumer.has_demand = false;
            consumer.granted += share;
            self.granted += share;
            if self.limit != 0 {
                free -= share;
            }
            self.next_index = index + 1;
            send(Request::Grant { consumer: consumer.id, queue: consumer.queue, count: share });
        }
    }
}
