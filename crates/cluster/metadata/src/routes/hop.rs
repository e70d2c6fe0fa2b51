//! Binding destinations as stored in the routing tables.

use crate::arguments;
use crate::compact_map::CompactMap;
use crate::objects::Name;
use crate::objects::binding::Binding;
use crate::routes::targets::Target;

/// The next destination of a message: a queue or another exchange.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hop {
    Queue(Target),
    Exchange(Name),
}

/// Identifies a binding within its source exchange.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BindingId {
    pub(super) hop: Hop,
    pub(super) key: Name,
    pub(super) arguments: Name,
}

impl BindingId {
    pub(super) fn new(hop: Hop, binding: &Binding) -> Self {
        let arguments = arguments::canonical(&binding.arguments).into();
        Self { hop, key: Name::clone(&binding.routing_key), arguments }
    }
}

/// A reference-counted set of hops. Bindings that differ only in their arguments share a hop, which
/// is removed with the last such binding.
#[derive(Debug, Clone, Default)]
pub(crate) struct HopSet {
    counts: CompactMap<Hop, u32>,
}

impl HopSet {
    pub(crate) fn add(&mut self, hop: Hop) {
        *self.counts.get_or_insert_with(hop, || 0) += 1;
    }

    pub(crate) fn remove(&mut self, hop: &Hop) {
        if let Some(count) = self.counts.get_mut(hop) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(hop);
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    pub(crate) fn for_each<'a>(&'a self, mut visit: impl FnMut(&'a Hop)) {
        self.counts.for_each(|hop, _| visit(hop));
    }
}
