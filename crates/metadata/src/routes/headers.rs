//! The headers exchange: bindings with the same criteria share one rule.

use std::sync::Arc;

use amq_protocol_types::{AMQPValue, FieldTable};
use imbl::OrdMap;

use crate::arguments;
use crate::objects::Name;
use crate::routes::content::Content;
use crate::routes::hop::{Hop, HopSet};
use crate::routes::walk::RouteSink;

#[derive(Debug, Clone, Default)]
pub(crate) struct HeadersTable {
    /// Keyed by the canonical form of the binding arguments.
    rules: OrdMap<Name, Rule>,
}

#[derive(Debug, Clone)]
struct Rule {
    criteria: Arc<Criteria>,
    hops: HopSet,
}

/// The header conditions of a binding.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Criteria {
    /// Whether a single matching header suffices. Otherwise all must match.
    match_any: bool,
    /// Header names and values, sorted by name. A void value only requires the header to be
    /// present.
    expected: Vec<(Name, AMQPValue)>,
}

impl HeadersTable {
    pub(crate) fn bind(&mut self, arguments: &FieldTable, hop: Hop) {
        let rule =
            self.rules.entry(arguments::canonical(arguments).into()).or_insert_with(|| Rule {
                criteria: Arc::new(Criteria::from_arguments(arguments)),
                hops: HopSet::default(),
            });
        rule.hops.add(hop);
    }

    pub(crate) fn unbind(&mut self, arguments: &FieldTable, hop: &Hop) {
        let key = arguments::canonical(arguments);
        if let Some(rule) = self.rules.get_mut(key.as_str()) {
            rule.hops.remove(hop);
            if rule.hops.is_empty() {
                self.rules.remove(key.as_str());
            }
        }
    }

    pub(crate) fn route<'r>(&'r self, content: &dyn Content, sink: &mut RouteSink<'r, '_>) {
        if self.rules.is_empty() {
            return;
        }
        let empty = FieldTable::default();
        let headers = content.headers().unwrap_or(&empty);
        for rule in self.rules.values() {
            if !sink.charge(rule.criteria.expected.len().max(1)) {
                return;
            }
            if rule.criteria.matches(headers) {
                sink.add_hops(&rule.hops);
            }
        }
    }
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

    pub(crate) fn matches(&self, headers: &FieldTable) -> bool {
        let mut results = self.expected.iter().map(|(name, expected)| {
            headers.inner().get(&**name).is_some_and(|value| {
                matches!(expected, AMQPValue::Void) || arguments::values_equal(expected, value)
            })
        });
        if self.match_any { results.any(|matched| matched) } else { results.all(|matched| matched) }
    }
}
