//! The bindings that a message nearly matches.

use super::with_headers;
use crate::fixture::{StateExt, integer, state, table, text, to_exchange, to_queue};
use crate::objects::binding::Binding;
use crate::routes::content::NoContent;
use crate::routes::near_match::Difference::{self, Misspelt, Number, Other, Similar};
use crate::state::State;

const MAX_STEPS: usize = 1_000_000;

fn with_exchange(kind: &str) -> State {
    let mut state = state();
    state.add_exchange("x", kind);
    state.add_queue("q");
    state
}

fn compare(kind: &str, binding: &str, key: &str) -> Option<(Difference, String)> {
    let mut state = with_exchange(kind);
    state.add_binding(to_queue("x", binding, "q"));
    let near = state.near_matches("/", "x", &[key], &NoContent, MAX_STEPS).unwrap();
    assert!(!near.is_routed && !near.is_truncated, "{binding} {key}");
    near.matches.first().map(|it| (it.difference, it.reasons.join("; ")))
}

#[test]
fn keys_are_ranked_by_how_likely_they_are_mistakes() {
    for (binding, key, expected) in [
        ("order.created", "order.craeted", Some(Misspelt)),
        ("order.created", "order_created", Some(Misspelt)),
        ("order.#", "ordr.created.eu", Some(Misspelt)),
        ("#.created", "eu.order.creatd", Some(Misspelt)),
        ("order.created", "order.crated2", Some(Similar)),
        ("*.created", "eu.order.created", Some(Similar)),
        ("order.*", "order", Some(Similar)),
        ("room-a", "room-b", Some(Similar)),
        ("device.a1f3", "device.a1e3", Some(Similar)),
        ("sensor.1001.#", "sensor.1002.heat", Some(Number)),
        ("order.created", "order.paid", Some(Other)),
        ("order.created", "order.created.north", Some(Other)),
        ("order.*", "invoice.paid", None),
        ("order.created.eu", "order.paid.us", None),
        ("order", "", None),
        ("", "order", None),
    ] {
        assert_eq!(compare("topic", binding, key).map(|it| it.0), expected, "{binding} {key}");
    }
}

#[test]
fn reasons_name_the_difference() {
    for (kind, binding, key, reason) in [
        ("direct", "a.paid", "a.Paid", "the key has 'Paid' instead of 'paid' (letter case)"),
        ("direct", "a.*", "a.b", "only a topic exchange has wildcards"),
        ("topic", "a.*", "a.b.c", "the key's word count is 3, not 2: '*' matches exactly one word"),
    ] {
        assert_eq!(compare(kind, binding, key).unwrap().1, reason);
    }
}

#[test]
fn headers_differ_in_name_type_or_presence() {
    let reasons = |mode: &str| {
        let mut state = with_exchange("headers");
        let arguments = table([
            ("x-match", text(mode)),
            ("format", text("pdf")),
            ("pages", integer(2)),
            ("region", text("eu")),
        ]);
        state.add_binding(Binding { arguments, ..to_queue("x", "", "q") });
        let unknown = state.near_matches("/", "x", &[""], &NoContent, MAX_STEPS).unwrap();
        assert!(unknown.matches.is_empty());
        let message = with_headers([("Format", text("pdf")), ("pages", text("2"))]);
        state.near_matches("/", "x", &[""], &message, MAX_STEPS).unwrap().matches.remove(0).reasons
    };
    let expected = [
        "header 'Format' is not 'format'",
        "header 'pages' is the string '2', not the integer '2'",
        "header 'region' is missing",
    ];
    assert_eq!(reasons("all"), expected);
    assert_eq!(reasons("any"), [expected[0]]);
}

#[test]
fn queue_names_and_later_exchanges_are_compared() {
    let mut state = with_exchange("direct");
    state.add_queue("orders");
    state.add_binding(to_exchange("amq.fanout", "", "x"));
    state.add_binding(to_queue("x", "order", "q"));
    for (exchange, key, destination) in [("", "ordrs", "orders"), ("amq.fanout", "ordr", "q")] {
        let near = state.near_matches("/", exchange, &[key], &NoContent, MAX_STEPS).unwrap();
        assert_eq!(&**near.matches[0].binding.destination.name(), destination);
    }
}

#[test]
fn work_and_results_are_bounded() {
    let mut state = with_exchange("topic");
    for number in 0..200 {
        state.add_binding(to_queue("x", &format!("order.{number}"), "q"));
    }
    state.add_binding(to_queue("x", "order.paid", "q"));
    let search = |steps| state.near_matches("/", "x", &["order.piad"], &NoContent, steps).unwrap();
    let (complete, partial) = (search(MAX_STEPS), search(1000));
    assert_eq!((complete.matches.len(), complete.matches[0].difference), (5, Misspelt));
    assert!(!complete.is_truncated && partial.is_truncated && partial.steps < 1100);
}
