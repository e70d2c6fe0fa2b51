//! A routing oracle that scans every binding.

use std::collections::BTreeSet;

use amq_protocol_types::{AMQPValue, FieldTable};

use crate::arguments;
use crate::objects::binding::{Binding, Destination};
use crate::objects::exchange::ExchangeKind;
use crate::state::State;

/// Returns the names of the message's target queues.
pub(super) fn route(
    state: &State,
    exchange: &str,
    key: &str,
    headers: &FieldTable,
) -> BTreeSet<String> {
    let mut queues = BTreeSet::new();
    let mut visited = BTreeSet::new();
    let mut pending = vec![exchange.to_owned()];
    while let Some(name) = pending.pop() {
        if !visited.insert(name.clone()) {
            continue;
        }
        let Some(exchange) = state.exchange("/", &name) else { continue };
        if name.is_empty() {
            queues.extend(state.queue("/", key).map(|queue| queue.name.to_string()));
            continue;
        }
        let matching: Vec<_> = state
            .bindings("/")
            .filter(|binding| *binding.source == *name)
            .filter(|binding| matches(exchange.kind, binding, key, headers))
            .collect();
        if matching.is_empty()
            && let Some(alternate) = arguments::string(&exchange.arguments, "alternate-exchange")
        {
            pending.push(alternate.into_owned());
        }
        for binding in matching {
            match &binding.destination {
                Destination::Queue(name) => drop(queues.insert(name.to_string())),
                Destination::Exchange(name) => pending.push(name.to_string()),
            }
        }
    }
    queues
}

fn matches(kind: ExchangeKind, binding: &Binding, key: &str, headers: &FieldTable) -> bool {
    match kind {
        ExchangeKind::Direct => *binding.routing_key == *key,
        ExchangeKind::Fanout => true,
        ExchangeKind::Topic => {
            let words = |key: &str| -> Vec<String> {
                if key.is_empty() { vec![] } else { key.split('.').map(str::to_owned).collect() }
            };
            topic_matches(&words(&binding.routing_key), &words(key))
        }
        ExchangeKind::Headers => headers_match(&binding.arguments, headers),
        _ => panic!("single-destination exchange types are tested separately"),
    }
}

fn topic_matches(pattern: &[String], words: &[String]) -> bool {
    match (pattern.first().map(String::as_str), words.first()) {
        (None, None) => true,
        (Some("#"), _) => {
            topic_matches(&pattern[1..], words)
                || (!words.is_empty() && topic_matches(pattern, &words[1..]))
        }
        (Some("*"), Some(_)) => topic_matches(&pattern[1..], &words[1..]),
        (Some(expected), Some(word)) => {
            expected == word && topic_matches(&pattern[1..], &words[1..])
        }
        _ => false,
    }
}

fn headers_match(binding: &FieldTable, headers: &FieldTable) -> bool {
    let mode = arguments::string(binding, "x-match").unwrap_or("all".into());
    let mut results = binding
        .inner()
        .iter()
        .filter(|(key, _)| key.as_str() != "x-match")
        .filter(|(key, _)| mode.ends_with("-with-x") || !key.as_str().starts_with("x-"))
        .map(|(key, expected)| match headers.inner().get(key) {
            None => false,
            Some(_) if *expected == AMQPValue::Void => true,
            Some(value) => arguments::values_equal(expected, value),
        });
    if mode.starts_with("any") {
        results.any(|matched| matched)
    } else {
        results.all(|matched| matched)
    }
}
