//! The values of all objects in one sample, and their changes between two samples.
//!
//! The value of an object is a sum over sources: an exchange has counters on each node, and a
//! virtual host has many queues. Changes are computed for each source, so that a source that
//! restarts, moves or does not respond causes no jump in the sum.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::objects::Name;
use metadata::state::State;
use model::id::{ConnectionId, NodeId, QueueId};

/// A connection that is busy, or whose node is slow, can be missing from a sample without having
/// closed. It counts as closed once it has missed more samples than this.
const MAX_MISSED_BY_CONNECTION: u8 = 2;

/// Something that has a history. A virtual host is identified by its incarnation, so that it does
/// not inherit the history of a deleted one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Object {
    Cluster,
    Node(Name),
    Vhost(u64),
    /// The virtual host and the name.
    Exchange(u64, Name),
    Queue(QueueId),
    Connection(ConnectionId),
    Channel(ConnectionId, u16),
}

/// Something that keeps counters, and is reported or missing as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    Node(NodeId),
    Queue(QueueId),
    Connection(ConnectionId),
}

/// A statistic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Field {
    pub index: u8,
    /// A gauge can rise and fall. A counter falls only when it is reset.
    pub is_gauge: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LastReport {
    node: NodeId,
    /// The number of samples since then.
    missed: u8,
}

/// The fields that are not 0.
type Values = Box<[(Field, i64)]>;

/// The values in one sample.
#[derive(Debug, Clone, Default)]
pub struct Readings {
    state: Arc<State>,
    /// The names of the virtual hosts by incarnation.
    vhosts: BTreeMap<u64, Name>,
    sources: BTreeMap<Source, LastReport>,
    values: BTreeMap<(Object, Source), Values>,
}

impl Readings {
    /// Creates empty readings for the objects in `state`.
    pub fn new(state: Arc<State>) -> Self {
        let vhosts =
            state.vhosts().map(|vhost| (vhost.incarnation, Arc::clone(&vhost.name))).collect();
        Self { state, vhosts, sources: BTreeMap::new(), values: BTreeMap::new() }
    }

    /// Records that `node` reported `source`.
    pub fn add_source(&mut self, source: Source, node: NodeId) {
        self.sources.insert(source, LastReport { node, missed: 0 });
    }

    /// Sets what `source` contributes to `object`.
    pub fn set(
        &mut self,
        object: Object,
        source: Source,
        values: impl IntoIterator<Item = (Field, u64)>,
    ) {
        let values: Values = values
            .into_iter()
            .filter(|(_, value)| *value != 0)
            .map(|(field, value)| (field, i64::try_from(value).unwrap_or(i64::MAX)))
            .collect();
        if !values.is_empty() {
            self.values.insert((object, source), values);
        }
    }

    /// Keeps the previous values of sources that still exist but were not reported.
    pub(super) fn carry_over(&mut self, previous: &Self) {
        for (source, report) in &previous.sources {
            let exists = match *source {
                Source::Node(id) => self.state.node(id).is_some_and(|node| !node.lost),
                Source::Queue(id) => self.state.queue_by_id(id).is_some(),
                Source::Connection(_) => report.missed < MAX_MISSED_BY_CONNECTION,
            };
            if exists {
                let missed = report.missed.saturating_add(1);
                self.sources.entry(*source).or_insert(LastReport { missed, ..*report });
            }
        }
        for (key, values) in &previous.values {
            if self.sources.get(&key.1).is_some_and(|report| report.missed > 0) {
                self.values.insert(key.clone(), values.clone());
            }
        }
    }

    /// The changes of gauges, and the growth of counters where it is known.
    pub(super) fn changes_since(&self, previous: &Self) -> BTreeMap<(Object, Field), i64> {
        let mut changes: BTreeMap<(Object, Field), i64> = BTreeMap::new();
        let removed = previous.values.keys().filter(|key| !self.values.contains_key(*key));
        for key in self.values.keys().chain(removed) {
            let (before, after) = (previous.values_of(key), self.values_of(key));
            if before == after {
                continue;
            }
            let (object, source) = key;
            // Counters are comparable only if the same node reported them in both samples.
            let is_continuous = match (previous.sources.get(source), self.sources.get(source)) {
                (Some(earlier), later) => Some(earlier) == later,
                (None, Some(later)) if previous.precedes(*source, later.node) => true,
                (None, _) => continue,
            };
            let cleared = before.iter().filter(|(field, _)| value_of(after, *field) == 0);
            for &(field, _) in after.iter().chain(cleared) {
                let delta = value_of(after, field) - value_of(before, field);
                if field.is_gauge || (is_continuous && delta > 0) {
                    let sum = changes.entry((object.clone(), field)).or_default();
                    *sum = sum.saturating_add(delta);
                }
            }
        }
        changes.retain(|_, delta| *delta != 0);
        changes
    }

    /// Whether `source`, which is missing here and is later reported by `node`, did not exist yet,
    /// so that its values started at 0.
    fn precedes(&self, source: Source, node: NodeId) -> bool {
        let responded = self.sources.get(&Source::Node(node)).is_some_and(|last| last.missed == 0);
        responded && !matches!(source, Source::Queue(id) if self.state.queue_by_id(id).is_some())
    }

    pub(super) fn exists(&self, object: &Object) -> bool {
        match object {
            Object::Cluster | Object::Node(_) => true,
            Object::Vhost(vhost) => self.vhosts.contains_key(vhost),
            Object::Exchange(vhost, name) => {
                let vhost = self.vhosts.get(vhost);
                vhost.is_some_and(|vhost| self.state.exchange(vhost, name).is_some())
            }
            Object::Queue(id) => self.state.queue_by_id(*id).is_some(),
            Object::Connection(id) | Object::Channel(id, _) => {
                self.values.contains_key(&(object.clone(), Source::Connection(*id)))
            }
        }
    }

    /// The sum of `field` over the sources of `object`.
    pub(super) fn total(&self, object: &Object, field: Field) -> i64 {
        let rows = self.values.range((object.clone(), Source::Node(NodeId(0)))..);
        let rows = rows.take_while(|(key, _)| key.0 == *object);
        rows.map(|(_, values)| value_of(values, field)).fold(0, i64::saturating_add)
    }

    fn values_of(&self, key: &(Object, Source)) -> &[(Field, i64)] {
        match self.values.get(key) {
            Some(values) => values,
            None => &[],
        }
    }
}

fn value_of(values: &[(Field, i64)], field: Field) -> i64 {
    values.iter().find(|(other, _)| *other == field).map_or(0, |(_, value)| *value)
}
