//! Sort orders for the two binding indexes.

use std::cmp::Ordering;
use std::sync::Arc;

use amq_protocol_types::FieldTable;

use crate::arguments;
use crate::objects::Name;
use crate::objects::binding::{Binding, Destination};

/// Orders bindings by source, destination, key and arguments.
#[derive(Debug, Clone)]
pub(crate) struct BySource(pub(crate) Arc<Binding>);

/// Orders bindings by destination, source, key and arguments.
#[derive(Debug, Clone)]
pub(crate) struct ByDestination(pub(crate) Arc<Binding>);

impl BySource {
    /// Returns a key that sorts before every binding from `source`. The smallest destination is a
    /// queue with an empty name, which cannot exist.
    pub(crate) fn lower_bound(vhost: &Name, source: &Name) -> Self {
        Self(Arc::new(Binding {
            vhost: Arc::clone(vhost),
            source: Arc::clone(source),
            destination: Destination::Queue("".into()),
            routing_key: "".into(),
            arguments: FieldTable::default(),
        }))
    }
}

impl ByDestination {
    /// Returns a key that sorts before every binding to `destination`.
    pub(crate) fn lower_bound(vhost: &Name, destination: &Destination) -> Self {
        Self(Arc::new(Binding {
            vhost: Arc::clone(vhost),
            source: "".into(),
            destination: destination.clone(),
            routing_key: "".into(),
            arguments: FieldTable::default(),
        }))
    }
}

/// Compares keys, then arguments. Avoids building canonical strings in the common case of empty
/// arguments.
fn cmp_properties(this: &Binding, other: &Binding) -> Ordering {
    this.routing_key.cmp(&other.routing_key).then_with(|| {
        match (this.arguments.inner().is_empty(), other.arguments.inner().is_empty()) {
            (true, true) => Ordering::Equal,
            (true, false) => Ordering::Less,
            (false, true) => Ordering::Greater,
            (false, false) => {
                arguments::canonical(&this.arguments).cmp(&arguments::canonical(&other.arguments))
            }
        }
    })
}

impl Ord for BySource {
    fn cmp(&self, other: &Self) -> Ordering {
        let (this, other) = (&self.0, &other.0);
        this.source
            .cmp(&other.source)
            .then_with(|| this.destination.cmp(&other.destination))
            .then_with(|| cmp_properties(this, other))
    }
}

impl Ord for ByDestination {
    fn cmp(&self, other: &Self) -> Ordering {
        let (this, other) = (&self.0, &other.0);
        this.destination
            .cmp(&other.destination)
            .then_with(|| this.source.cmp(&other.source))
            .then_with(|| cmp_properties(this, other))
    }
}

macro_rules! order_by_cmp {
    ($type:ty) => {
        impl PartialOrd for $type {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl PartialEq for $type {
            fn eq(&self, other: &Self) -> bool {
                self.cmp(other).is_eq()
            }
        }

        impl Eq for $type {}
    };
}

order_by_cmp!(BySource);
order_by_cmp!(ByDestination);
