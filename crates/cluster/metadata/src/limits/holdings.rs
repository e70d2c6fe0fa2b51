//! The memory of declared objects by holder. It is derived from the objects, and not stored.

use imbl::OrdMap;
use model::holders::{self, Holder, LargestHolder, Report, Usage};

use super::Footprint;
use crate::state::{State, VhostState};

/// The indexes of the two capacities in [`LABELS`] and [`VhostState::holdings`].
pub(super) const QUEUES: usize = 0;
pub(super) const OBJECTS: usize = 1;
pub(super) const LABELS: [&str; 2] = ["queues", "bindings and other objects"];

/// The estimated bytes that one virtual host uses of a capacity.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Holdings {
    pub(super) total: u64,
    /// No value is 0.
    by_holder: OrdMap<Holder, u64>,
}

impl VhostState {
    /// Counts an object that is added to the virtual host.
    pub(crate) fn charge(&mut self, object: &impl Footprint) {
        self.update_holdings(object, u64::saturating_add);
    }

    /// Reverses [`Self::charge`].
    pub(crate) fn release(&mut self, object: &impl Footprint) {
        self.update_holdings(object, u64::saturating_sub);
    }

    fn update_holdings(&mut self, object: &impl Footprint, apply: fn(u64, u64) -> u64) {
        let holder = object.holder(self);
        for (resource, bytes) in [(QUEUES, object.queue_bytes()), (OBJECTS, object.footprint())] {
            let Holdings { total, by_holder } = &mut self.holdings[resource];
            *total = apply(*total, bytes as u64);
            match apply(by_holder.get(&holder).copied().unwrap_or(0), bytes as u64) {
                0 => by_holder.remove(&holder),
                held => by_holder.insert(Holder::clone(&holder), held),
            };
        }
    }
}

impl State {
    pub(super) fn used(&self, resource: usize) -> u64 {
        self.vhosts.values().map(|vhost| vhost.holdings[resource].total).sum()
    }

    pub(super) fn held(&self, resource: usize, holder: &str) -> u64 {
        self.vhosts.values().filter_map(|it| it.holdings[resource].by_holder.get(holder)).sum()
    }

    /// Describes the use of the two capacities of [`State::check_limits`], in bytes.
    pub fn capacity_reports(&self, capacity: usize) -> [Report; 2] {
        [QUEUES, OBJECTS].map(|resource| {
            let usage = Usage { used: self.used(resource), capacity: capacity as u64 };
            Report::new(LABELS[resource], usage, || {
                let all = self.vhosts.values().flat_map(|it| &it.holdings[resource].by_holder);
                let (name, held) = holders::largest(all.map(|(name, held)| (&**name, *held)))?;
                Some(LargestHolder { name: name.to_owned(), held, ..LargestHolder::default() })
            })
        })
    }
}
