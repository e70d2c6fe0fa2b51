//! The credit of a link to the client, and the grants with which its queue follows it.
//!
//! The client sets its credit at will, but a grant can only be added or reclaimed. Each granted delivery
//! is eventually made or reported as unused, so a reclaim has ended when no grant remains. Meanwhile
//! nothing is granted, because its answer could not be told from that of the reclaim.
//!
//! ```text
//!            the credit is lowered                       the client drains
//!  Waiting ◄─────────────────────────── Open ──────────────────────────────────► Draining
//!     │ ▲                               ▲  ▲                                       │  │
//!     │ └──────────── the credit changes ──┼───────────────────────────────────────┘  │
//!     └────── no grant remains ─────────┘  └──── no grant remains: the credit is used up
//! ```

/// The next action of the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Grant(u32),
    Reclaim {
        drain: bool,
    },
    /// Tell the client that its credit is used up.
    Drained,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Open,
    /// A drain has become outdated, and may have to be cut short.
    Interrupted,
    Waiting,
    Draining,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Credit {
    delivery_count: u32,
    remaining: u32,
    is_drain: bool,
    /// The granted deliveries that have been neither sent nor given up.
    granted: u32,
    stage: Stage,
}

impl Credit {
    /// The delivery count, the credit and the drain flag, for a `flow`.
    pub fn state(self) -> (u32, u32, bool) {
        (self.delivery_count, self.remaining, self.is_drain)
    }

    /// Applies a `flow` of the client, which had seen `delivery_count` deliveries.
    pub fn on_flow(&mut self, delivery_count: u32, link_credit: u32, is_drain: bool) {
        let in_transit = self.delivery_count.wrapping_sub(delivery_count).cast_signed();
        let credit = link_credit.saturating_sub_signed(in_transit);
        if self.stage == Stage::Draining && (credit, is_drain) != (self.remaining, self.is_drain) {
            self.stage = Stage::Interrupted;
        }
        (self.remaining, self.is_drain) = (credit, is_drain);
    }

    pub fn has_credit(self) -> bool {
        self.remaining > 0
    }

    /// Uses the credit for a delivery whose first frame is sent.
    pub fn take(&mut self) {
        self.remaining -= 1;
        self.delivery_count = self.delivery_count.wrapping_add(1);
    }

    /// Records granted deliveries that are completely sent, were returned, or will not be made.
    pub fn on_finished(&mut self, count: u32) {
        self.granted = self.granted.saturating_sub(count);
    }

    /// Call until it returns `None`, but not while a delivery is partly sent.
    pub fn next_action(&mut self) -> Option<Action> {
        match self.stage {
            Stage::Draining if self.granted == 0 => {
                self.delivery_count =
                    self.delivery_count.wrapping_add(std::mem::take(&mut self.remaining));
                self.stage = Stage::Open;
                Some(Action::Drained)
            }
            Stage::Waiting | Stage::Interrupted if self.granted == 0 => {
                self.stage = Stage::Open;
                self.next_action()
            }
            Stage::Interrupted => Some(self.reclaim(Stage::Waiting)),
            Stage::Open if self.granted > self.remaining => Some(self.reclaim(Stage::Waiting)),
            Stage::Open if self.granted < self.remaining => Some(Action::Grant(
                self.remaining - std::mem::replace(&mut self.granted, self.remaining),
            )),
            Stage::Open if self.is_drain && self.remaining > 0 => {
                Some(self.reclaim(Stage::Draining))
            }
            Stage::Open | Stage::Waiting | Stage::Draining => None,
        }
    }

    fn reclaim(&mut self, next: Stage) -> Action {
        self.stage = next;
        Action::Reclaim { drain: next == Stage::Draining }
    }
}
