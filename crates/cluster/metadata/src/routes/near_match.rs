//! Finds the bindings that a message nearly matches, and says why it does not.

use std::sync::Arc;

use amq_protocol_types::{AMQPValue, FieldTable};

use crate::arguments;
use crate::objects::binding::Binding;
use crate::objects::exchange::ExchangeKind;
use crate::routes::RouteResult;
use crate::routes::content::Content;
use crate::routes::headers::Criteria;
use crate::routes::targets::RouteSet;
use crate::routes::topic::split_words;
use crate::routes::trace::matches_keys;
use crate::routes::walk::walk;
use crate::state::State;

const MAX_MATCHES: usize = 5;
/// The number of unmet conditions that are examined in one binding of a headers exchange.
const MAX_CONDITIONS: usize = 8;

/// How a message differs from a binding, ranked from the most to the least likely mistake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// Letter case, one edit in a word, or the type of a header.
    Misspelt = 0,
    /// Up to two edits in a word, or a wildcard that does not apply.
    Similar = 1,
    /// Only digits, as between two devices or versions.
    Number = 2,
    Other = 3,
}

/// A binding that a message does not match.
#[derive(Debug)]
pub struct NearMatch {
    pub binding: Arc<Binding>,
    /// The largest of its differences.
    pub difference: Difference,
    /// A clause for each difference.
    pub reasons: Vec<String>,
}

/// The result of [`State::near_matches`].
#[derive(Debug)]
pub struct NearMatches {
    /// Up to five, the closest first.
    pub matches: Vec<NearMatch>,
    /// Some bindings were not compared.
    pub is_truncated: bool,
    /// Whether the message reaches a queue anyway, for example through an alternate exchange.
    pub is_routed: bool,
    /// The work done, in the unit of [`RouteResult::steps`].
    pub steps: usize,
}

impl State {
    /// Routes a message, and compares it with the bindings of each exchange at which none matches,
    /// for about `max_steps`. Only the first routing key is compared, and headers only if `content`
    /// has a table. Returns `None` if the exchange does not exist.
    pub fn near_matches(
        &self,
        vhost: &str,
        exchange: &str,
        routing_keys: &[&str],
        content: &dyn Content,
        max_steps: usize,
    ) -> Option<NearMatches> {
        let routes = self.routes().vhost(vhost)?;
        let (first, key) = (routes.exchange(exchange)?, *routing_keys.first()?);
        let mut unmatched = Vec::new();
        let result = walk(routes, first, routing_keys, content, &mut RouteSet::new(), |visit| {
            if visit.queues.is_empty() && visit.exchanges.is_empty() {
                unmatched.push((Arc::clone(&visit.exchange.name), visit.exchange.kind));
            }
        });
        let mut comparer = Comparer(if result.is_too_expensive() { 0 } else { max_steps });
        let mut matches: Vec<NearMatch> = Vec::new();
        for (name, kind) in &unmatched {
            let queues = name.is_empty().then(|| self.queues(vhost)).into_iter().flatten();
            let queues = queues.filter(|queue| !queue.is_internal());
            let implicit = queues.map(|queue| Arc::new(Self::default_binding(queue)));
            for binding in self.bindings_from(vhost, name).cloned().chain(implicit) {
                let found = match content.headers() {
                    _ if !comparer.charge(16 + key.len() + binding.routing_key.len()) => break,
                    _ if matches_keys(*kind) => comparer.keys(&binding.routing_key, key),
                    Some(headers) if *kind == ExchangeKind::Headers => {
                        comparer.headers(&Criteria::from_arguments(&binding.arguments), headers)
                    }
                    _ => break,
                };
                let Some(difference) = found.iter().map(|it| it.0).max() else { continue };
                let reasons = found.into_iter().map(|it| it.1).collect();
                matches.push(NearMatch { binding, difference, reasons });
                matches.sort_by_key(|it| (it.difference, it.reasons.len()));
                matches.truncate(MAX_MATCHES);
            }
        }
        let RouteResult { matched: is_routed, steps, .. } = result;
        let steps = steps + max_steps - comparer.0;
        Some(NearMatches { matches, is_truncated: comparer.0 == 0, is_routed, steps })
    }
}

/// Holds the remaining steps. Its methods return no differences for an unrelated binding.
struct Comparer(usize);

impl Comparer {
    fn charge(&mut self, steps: usize) -> bool {
        self.0 = self.0.saturating_sub(steps);
        self.0 > 0
    }

    fn keys(&mut self, binding_key: &str, key: &str) -> Vec<(Difference, String)> {
        let mut pattern: Vec<&str> = split_words(binding_key).collect();
        let words: Vec<&str> = split_words(key).collect();
        // The first `#` takes all the words that the rest of the pattern leaves.
        if let Some(index) = pattern.iter().position(|word| *word == "#") {
            pattern.retain(|word| *word != "#");
            let rest = pattern.split_off(index);
            pattern.resize(words.len().saturating_sub(rest.len()).max(index), "*");
            pattern.extend(rest);
        }
        let pairs = || pattern.iter().copied().zip(words.iter().copied());
        let fits = |(expected, word): &(&str, &str)| *expected == "*" || expected == word;
        if pattern.len() != words.len() {
            let ends = pattern.iter().rev().copied().zip(words.iter().rev().copied());
            let shared = pairs().take_while(fits).count() + ends.take_while(fits).count();
            let overlaps = shared >= pattern.len().min(words.len()).max(1);
            let count = format!("the key's word count is {}, not {}", words.len(), pattern.len());
            return match self.texts(binding_key, key) {
                _ if overlaps && pattern.contains(&"*") => {
                    vec![(Difference::Similar, format!("{count}: '*' matches exactly one word"))]
                }
                Difference::Other if !overlaps => Vec::new(),
                difference => vec![(difference, count)],
            };
        }
        let mut found = Vec::new();
        for (expected, word) in pairs().filter(|pair| !fits(pair)) {
            let case = if expected.eq_ignore_ascii_case(word) { " (letter case)" } else { "" };
            let reason = format!("the key has '{word}' instead of '{expected}'{case}");
            found.push((self.texts(expected, word), reason));
        }
        let may_differ = found.len() == 1 && pairs().any(|(expected, word)| expected == word);
        if found.is_empty() {
            found.push((Difference::Similar, "only a topic exchange has wildcards".to_owned()));
        } else if !may_differ && found.iter().any(|it| it.0 == Difference::Other) {
            found.clear();
        }
        found
    }

    fn headers(&mut self, criteria: &Criteria, headers: &FieldTable) -> Vec<(Difference, String)> {
        let (headers, mut found) = (headers.inner(), Vec::new());
        for (name, expected) in &criteria.expected {
            if !self.charge(16) || found.len() == MAX_CONDITIONS {
                break;
            }
            if let Some(value) = headers.get(&**name) {
                if !Criteria::accepts(expected, value) {
                    let (has, needs) = (self.describe(value), self.describe(expected));
                    let reason = format!("header '{name}' is {}, not {}", has.1, needs.1);
                    found.push((self.texts(&needs.0, &has.0), reason));
                }
                continue;
            }
            let others = headers.keys().map(|it| (self.texts(name, it.as_str()), it.as_str()));
            found.push(match others.min().filter(|it| it.0 <= Difference::Similar) {
                Some((difference, it)) => (difference, format!("header '{it}' is not '{name}'")),
                None => (Difference::Other, format!("header '{name}' is missing")),
            });
        }
        if criteria.match_any { found.into_iter().min().into_iter().collect() } else { found }
    }

    /// Returns the start of a header's value as text, without and with its type.
    fn describe(&mut self, value: &AMQPValue) -> (String, String) {
        let (kind, text) = match (arguments::as_bytes(value), arguments::as_integer(value), value) {
            (Some(bytes), ..) => ("string", String::from_utf8_lossy(bytes).into_owned()),
            (_, Some(integer), _) => ("integer", integer.to_string()),
            (.., AMQPValue::Boolean(flag)) => ("boolean", flag.to_string()),
            _ => ("value", format!("{value:?}")),
        };
        self.charge(text.len());
        (format!("{text:.64}"), format!("the {kind} '{text:.64}'"))
    }

    fn texts(&mut self, expected: &str, actual: &str) -> Difference {
        let is_comparable = expected.len().abs_diff(actual.len()) <= 2;
        if !self.charge(16) || !is_comparable || !self.charge(expected.len() * actual.len() / 4) {
            return Difference::Other;
        }
        let (expected, actual) = (expected.to_lowercase(), actual.to_lowercase());
        let letters = |text: &str| text.replace(char::is_numeric, "");
        // Such words are often the names of siblings, as in `room-a` and `room-b`.
        let is_name = expected.contains(char::is_numeric)
            || expected.chars().rev().skip(1).eq(actual.chars().rev().skip(1));
        match (strsim::osa_distance(&expected, &actual), expected.len().max(actual.len())) {
            (0, _) => Difference::Misspelt,
            _ if letters(&expected) == letters(&actual) => Difference::Number,
            (1, 4..) if !is_name => Difference::Misspelt,
            (1, 3..) | (2, 6..) => Difference::Similar,
            _ => Difference::Other,
        }
    }
}
