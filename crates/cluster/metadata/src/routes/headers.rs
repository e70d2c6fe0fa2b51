//! The headers exchange: bindings with the same criteria share one rule.
//!
//! A rule is indexed by its *anchors*: conditions of which every matching message meets at least one.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use amq_protocol_types::{AMQPValue, FieldTable};
use imbl::{OrdMap, OrdSet};

use crate::arguments;
use crate::objects::Name;
use crate::routes::content::Content;
use crate::routes::hop::{Hop, HopSet};
use crate::routes::walk::RouteSink;

#[derive(Debug, Clone, Default)]
pub(crate) struct HeadersTable {
    /// Keyed by the canonical form of the binding arguments.
    rules: OrdMap<Name, Rule>,
    /// Each anchor with the key of its rule.
    by_anchor: OrdSet<(u64, Option<Name>)>,
}

#[derive(Debug, Clone)]
struct Rule {
    criteria: Arc<Criteria>,
    anchors: Arc<[u64]>,
    hops: HopSet,
}

/// The anchor of a rule that matches every message.
const ALWAYS: u64 = 0;

/// The header conditions of a binding.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Criteria {
    /// Whether a single matching header suffices. Otherwise all must match.
    pub(super) match_any: bool,
    /// Header names and values, sorted by name. A void value only requires the header to be
    /// present.
    pub(super) expected: Vec<(Name, AMQPValue)>,
}

impl HeadersTable {
    pub(crate) fn bind(&mut self, arguments: &FieldTable, hop: Hop) {
        let key = Name::from(arguments::canonical(arguments));
        if !self.rules.contains_key(&key) {
            let criteria = Arc::new(Criteria::from_arguments(arguments));
            let anchors = self.choose_anchors(&criteria);
            self.by_anchor.extend(anchors.iter().map(|anchor| (*anchor, Some(Arc::clone(&key)))));
            self.rules
                .insert(Arc::clone(&key), Rule { criteria, anchors, hops: HopSet::default() });
        }
        if let Some(rule) = self.rules.get_mut(&key) {
            rule.hops.add(hop);
        }
    }

    /// If all conditions must hold, one suffices as the anchor, and the rarest is the best.
    fn choose_anchors(&self, criteria: &Criteria) -> Arc<[u64]> {
        let anchors = criteria.expected.iter().map(|(name, value)| anchor(name, value));
        if criteria.match_any {
            return anchors.collect();
        }
        let rarest = anchors.min_by_key(|anchor| self.rules_with(*anchor).take(16).count());
        [rarest.unwrap_or(ALWAYS)].into()
    }

    fn rules_with(&self, anchor: u64) -> impl Iterator<Item = &Name> {
        let entries = self.by_anchor.range((anchor, None)..);
        entries.take_while(move |(other, _)| *other == anchor).filter_map(|(_, key)| key.as_ref())
    }

    pub(crate) fn unbind(&mut self, arguments: &FieldTable, hop: &Hop) {
        let key = arguments::canonical(arguments);
        if let Some(rule) = self.rules.get_mut(key.as_str()) {
            rule.hops.remove(hop);
            if rule.hops.is_empty()
                && let Some((key, rule)) = self.rules.remove_with_key(key.as_str())
            {
                for anchor in rule.anchors.iter() {
                    self.by_anchor.remove(&(*anchor, Some(Arc::clone(&key))));
                }
            }
        }
    }

    pub(crate) fn route<'r>(&'r self, content: &dyn Content, sink: &mut RouteSink<'r, '_>) {
        if self.rules.is_empty() {
            return;
        }
        let empty = FieldTable::default();
        let headers = content.headers().unwrap_or(&empty);
        if self.rules.len() <= 2 * headers.inner().len() {
            return Self::apply(self.rules.values(), headers, sink);
        }
        let anchors = headers.inner().iter().flat_map(|(name, value)| {
            [anchor(name.as_str(), value), anchor(name.as_str(), &AMQPValue::Void)]
        });
        let mut keys: Vec<&Name> = Vec::new();
        for anchor in anchors.chain([ALWAYS]) {
            let found = keys.len();
            keys.extend(self.rules_with(anchor));
            if !sink.charge((keys.len() - found).max(1)) {
                return;
            }
        }
        keys.sort_unstable();
        keys.dedup();
        Self::apply(keys.into_iter().filter_map(|key| self.rules.get(key)), headers, sink);
    }

    fn apply<'r>(
        rules: impl Iterator<Item = &'r Rule>,
        headers: &FieldTable,
        sink: &mut RouteSink<'r, '_>,
    ) {
        for rule in rules {
            if !sink.charge(rule.criteria.expected.len().max(1)) {
                return;
            }
            if rule.criteria.matches(headers) {
                sink.add_hops(&rule.hops);
            }
        }
    }
}

/// A hash that is equal for equal headers. It covers only the name unless the value is an integer or
/// a string.
fn anchor(name: &str, value: &AMQPValue) -> u64 {
    let mut hasher = DefaultHasher::new();
    (name, arguments::as_integer(value), arguments::as_bytes(value)).hash(&mut hasher);
    hasher.finish()
}

impl Criteria {
    /// Parses binding arguments. `x-match` is `all` (the default), `any`, `all-with-x` or
    /// `any-with-x`. Only the last two compare headers that start with `x-`.
    pub(crate) fn from_arguments(arguments: &FieldTable) -> Self {
        let (match_any, with_x) = match arguments::string(arguments, "x-match").as_deref() {
            Some("any") => (true, false),
            Some("any-with-x") => (true, true),
            Some("all-with-x") => (false, true),
            _ => (false, false),
        };
        let expected = arguments
            .inner()
            .iter()
            .filter(|(name, _)| {
                name.as_str() != "x-match" && (with_x || !name.as_str().starts_with("x-"))
            })
            .map(|(name, value)| (Name::from(name.as_str()), value.clone()))
            .collect();
        Self { match_any, expected }
    }

    pub(super) fn accepts(expected: &AMQPValue, value: &AMQPValue) -> bool {
        matches!(expected, AMQPValue::Void) || arguments::values_equal(expected, value)
    }

    pub(crate) fn matches(&self, headers: &FieldTable) -> bool {
        let mut results = self.expected.iter().map(|(name, expected)| {
            headers.inner().get(&**name).is_some_and(|value| Self::accepts(expected, value))
        });
        if self.match_any { results.any(|matched| matched) } else { results.all(|matched| matched) }
    }
}
