//! The memory of declared objects by holder. It is derived from the objects, and not stored.

use imbl::OrdMap;
use model::holders::{self, Holder, LargestHolder, Report, Usage};

use super::Footprint;
use crate::state::{State, VhostState};

/// What a metadata capacity is for.
#[derive(Debug, Clone, Copy)]
pub(super) enum Resource {
    Queues,
    /// Everything that has a [`Footprint`].
    Objects,
}

impl Resource {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Queues => "queues",
            Self::Objects => "bindings and other objects",
        }
    }
}

/// Estimated bytes in one virtual host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Holdings {
    pub(super) total: u64,
    /// No value is 0.
    by_holder: OrdMap<Holder, u64>,
}

impl Holdings {
    fn add(&mut self, holder: &Holder, bytes: usize) {
        if bytes > 0 {
            self.total += bytes as u64;
            *self.by_holder.entry(holder.clone()).or_insert(0) += bytes as u64;
        }
    }

    fn remove(&mut self, holder: &Holder, bytes: usize) {
        self.total -= bytes as u64;
        let Some(held) = self.by_holder.get_mut(holder) else { return };
        *held -= bytes as u64;
        if *held == 0 {
            self.by_holder.remove(holder);
        }
    }
}

impl VhostState {
    /// Counts an object that is added to the virtual host.
    pub(crate) fn charge(&mut self, object: &impl Footprint) {
        let holder = object.holder(self);
        self.footprint.add(&holder, object.footprint());
        self.queue_bytes.add(&holder, object.queue_bytes());
    }

    /// Reverses [`Self::charge`].
    pub(crate) fn release(&mut self, object: &impl Footprint) {
        let holder = object.holder(self);
        self.footprint.remove(&holder, object.footprint());
        self.queue_bytes.remove(&holder, object.queue_bytes());
    }
}

impl State {
    fn holdings(&self, resource: Resource) -> impl Iterator<Item = &Holdings> {
        self.vhosts.values().map(move |vhost| match resource {
            Resource::Queues => &vhost.queue_bytes,
            Resource::Objects => &vhost.footprint,
        })
    }

    pub(super) fn used(&self, resource: Resource) -> u64 {
        self.holdings(resource).map(|holdings| holdings.total).sum()
    }

    pub(super) fn held(&self, resource: Resource, holder: &Holder) -> u64 {
        self.holdings(resource).filter_map(|holdings| holdings.by_holder.get(holder)).sum()
    }

    /// Describes the use of the two capacities of [`State::check_limits`], in bytes.
    pub fn capacity_reports(&self, capacity: usize) -> [Report; 2] {
        [Resource::Queues, Resource::Objects].map(|resource| {
            let usage = Usage { used: self.used(resource), capacity: capacity as u64 };
            Report::new(resource.label(), usage, || {
                let all = self.holdings(resource).flat_map(|holdings| holdings.by_holder.iter());
                let (holder, held) = holders::largest(all.map(|(holder, held)| (holder, *held)))?;
                Some(LargestHolder { name: holder.to_string(), held, ..LargestHolder::default() })
            })
        })
    }
}
