//! Routing tests for each exchange type.

mod naive;
mod near_match;
mod properties;
mod trace;

use amq_protocol_types::{AMQPValue, FieldTable};

use crate::command::{Command, DeclareExchange};
use crate::fixture::{
    StateExt, exchange, integer, policy, state, table, text, to_exchange, to_queue,
};
use crate::objects::binding::Binding;
use crate::routes::content::{Content, NoContent};
use crate::routes::targets::RouteSet;
use crate::state::State;

/// The properties of a test message.
#[derive(Debug, Default)]
struct Properties {
    headers: FieldTable,
    message_id: Option<String>,
    correlation_id: Option<String>,
    timestamp: Option<u64>,
    random: u64,
}

impl Content for Properties {
    fn headers(&self) -> Option<&FieldTable> {
        Some(&self.headers)
    }

    fn message_id(&self) -> Option<&str> {
        self.message_id.as_deref()
    }

    fn correlation_id(&self) -> Option<&str> {
        self.correlation_id.as_deref()
    }

    fn timestamp(&self) -> Option<u64> {
        self.timestamp
    }

    fn random(&self) -> u64 {
        self.random
    }
}

fn with_headers<const N: usize>(fields: [(&str, AMQPValue); N]) -> Properties {
    Properties { headers: table(fields), ..Properties::default() }
}

/// Whether a topic binding matches a key.
fn topic_matches(binding: &str, key: &str) -> bool {
    let mut state = state();
    state.add_exchange("t", "topic");
    state.add_queue("q");
    state.add_binding(to_queue("t", binding, "q"));
    let matches = !state.route_to_names("t", key, &NoContent).is_empty();
    state.drop_binding(to_queue("t", binding, "q"));
    assert!(state.route_to_names("t", key, &NoContent).is_empty());
    matches
}

/// Whether a headers binding matches a message.
fn headers_match<const N: usize, const M: usize>(
    binding: [(&str, AMQPValue); N],
    message: [(&str, AMQPValue); M],
) -> bool {
    let mut state = state();
    state.add_queue("q");
    state.add_binding(Binding { arguments: table(binding), ..to_queue("amq.headers", "", "q") });
    !state.route_to_names("amq.headers", "", &with_headers(message)).is_empty()
}

#[test]
fn empty_topic_key_has_no_words() {
    for (binding, key, matches) in [
        ("", "", true),
        ("#", "", true),
        ("#.#", "", true),
        ("*", "", false),
        ("a.*", "", false),
        ("", "a", false),
        ("*", "a", true),
        ("*.*", ".", true),
        ("*", ".", false),
        ("a.", "a.", true),
        ("a.*", "a.", true),
        ("a", "a.", false),
    ] {
        assert_eq!(topic_matches(binding, key), matches, "{binding:?} {key:?}");
    }
    // Bindings of one exchange do not affect another exchange.
    let mut state = state();
    state.add_exchange("x", "topic");
    state.add_exchange("y", "topic");
    state.add_queue("q");
    state.add_binding(to_queue("x", "", "q"));
    assert!(state.route_to_names("y", "", &NoContent).is_empty());
    assert_eq!(state.route_to_names("x", "", &NoContent), ["q"]);
}

#[test]
fn hash_wildcard_matches_zero_or_more_words() {
    for (binding, key, matches) in [
        ("a.#.b", "a.b", true),
        ("a.#.b", "a.x.y.b", true),
        ("a.#.b", "a.x.y", false),
        ("#", "", true),
        ("#", "a.b.c", true),
        ("a.#", "a", true),
        ("a.#", "b", false),
        ("#.a", "a", true),
        ("#.a.#", "x.a.y", true),
        ("#.a.#.a", "a", false),
        ("#.*", "", false),
        ("#.*.#", "x", true),
        ("*.#.*", "x", false),
    ] {
        assert_eq!(topic_matches(binding, key), matches, "{binding:?} {key:?}");
    }
}

#[test]
fn topic_binding_allows_at_most_two_hash_wildcards() {
    let mut state = state();
    state.add_queue("q");
    assert_eq!(
        state.expect_refusal(Command::Bind(to_queue("amq.topic", "#.a.#.#", "q"))).code,
        406
    );
    state.add_binding(to_queue("amq.topic", "#.a#.##.#", "q"));
    state.add_binding(to_queue("amq.direct", "#.#.#", "q"));
}

fn route_topic(state: &State, keys: &[&str]) -> (super::RouteResult, usize) {
    let (vhost, mut out) = (state.routes().vhost("/").unwrap(), RouteSet::new());
    let routed = vhost.route_keys(vhost.exchange("amq.topic").unwrap(), keys, &NoContent, &mut out);
    (routed, out.targets().len())
}

#[test]
fn topic_matching_is_linear_and_stops_at_the_work_limit() {
    let mut state = state();
    state.add_queue("q");
    for number in 0..200 {
        let words: Vec<_> = (0..8).map(|bit| ["a", "*"][(number >> bit) & 1]).collect();
        state.add_binding(to_queue("amq.topic", &format!("{}.#.a.#", words.join(".")), "q"));
    }
    let key = ["a"; 127].join(".");
    let (routed, targets) = route_topic(&state, &[&key]);
    assert!(targets == 1 && routed.steps <= 200 * 3 * 127, "{routed:?}");
    let (routed, targets) = route_topic(&state, &[key.as_str(); 400]);
    assert!(routed.is_too_expensive() && !routed.matched && targets == 0);
    assert!(routed.steps < super::RouteResult::MAX_STEPS + 1000, "{routed:?}");
}

#[test]
fn bindings_matched_by_many_keys_are_collected_once() {
    let mut state = state();
    for number in 0..100 {
        let queue = state.add_queue(&number.to_string());
        state.add_binding(to_queue("amq.topic", "#", &queue.name));
    }
    let (routed, targets) = route_topic(&state, &[""; 1000]);
    assert!(targets == 100 && routed.steps < 2000, "{routed:?}");
}

#[test]
fn headers_exchange_honours_x_match() {
    let all = || [("a", integer(1)), ("b", text("x"))];
    assert!(headers_match(all(), [("a", integer(1)), ("b", text("x")), ("c", integer(0))]));
    assert!(!headers_match(all(), [("a", integer(1))]));
    assert!(!headers_match(all(), [("a", integer(2)), ("b", text("x"))]));
    let any = || [("x-match", text("any")), ("a", integer(1)), ("b", text("x"))];
    assert!(headers_match(any(), [("b", text("x"))]));
    assert!(!headers_match(any(), [("b", text("y"))]));
    // Integer width is ignored, but the type must match.
    assert!(headers_match([("a", integer(1))], [("a", AMQPValue::LongLongInt(1))]));
    assert!(!headers_match([("a", integer(1))], [("a", text("1"))]));
    // A void value only requires the header to be present.
    assert!(headers_match([("a", AMQPValue::Void)], [("a", text("whatever"))]));
    assert!(!headers_match([("a", AMQPValue::Void)], [("b", text("whatever"))]));
    // Without criteria, `all` always matches and `any` never matches.
    assert!(headers_match([], []));
    assert!(headers_match([("x-match", text("all"))], [("a", integer(1))]));
    assert!(!headers_match([("x-match", text("any"))], [("a", integer(1))]));
    // Headers that start with `x-` are compared only in the `-with-x` modes.
    let x = |mode| [("x-match", text(mode)), ("x-a", integer(1))];
    assert!(!headers_match(x("any"), [("x-a", integer(1))]));
    assert!(headers_match(x("any-with-x"), [("x-a", integer(1))]));
    assert!(headers_match(x("all"), [("x-a", integer(2))]));
    assert!(!headers_match(x("all-with-x"), [("x-a", integer(2))]));
    // A message without headers.
    let mut state = state();
    state.add_queue("q");
    state.add_binding(Binding { arguments: table(all()), ..to_queue("amq.match", "", "q") });
    assert!(state.route_to_names("amq.match", "", &NoContent).is_empty());
}

#[test]
fn headers_exchange_routes_by_value() {
    let mut state = state();
    for (queue, value) in [("q1", 1), ("q2", 2)] {
        state.add_queue(queue);
        let arguments = table([("x-match", text("all")), ("type", integer(value))]);
        state.add_binding(Binding { arguments, ..to_queue("amq.headers", "", queue) });
    }
    for (queue, value) in [("q1", 1), ("q2", 2)] {
        let message = with_headers([("type", integer(value))]);
        assert_eq!(state.route_to_names("amq.headers", "", &message), [queue]);
    }
}

#[test]
fn topic_exchange_handles_many_bindings() {
    let mut state = state();
    state.add_exchange("t", "topic");
    state.add_queue("q");
    let binding = |number: u32| to_queue("t", &format!("a.{number}.*"), "q");
    let mut half = state.clone();
    for number in 0..20_000 {
        state.add_binding(binding(number));
        if number == 9_999 {
            half = state.clone();
        }
    }
    assert_eq!(state.route_to_names("t", "a.19999.x", &NoContent), ["q"]);
    for number in 0..20_000 {
        state.drop_binding(binding(number));
    }
    assert_eq!(state.bindings("/").count(), 0);
    assert!(state.route_to_names("t", "a.19999.x", &NoContent).is_empty());
    // An earlier snapshot is unaffected.
    assert_eq!(half.route_to_names("t", "a.9999.x", &NoContent), ["q"]);
    assert!(half.route_to_names("t", "a.10000.x", &NoContent).is_empty());
}

#[test]
fn result_reports_whether_it_depends_only_on_keys() {
    let mut state = state();
    for (name, kind, expected) in [
        ("d", "direct", true),
        ("t", "topic", true),
        ("h", "headers", false),
        ("r", "x-random", false),
        ("c", "x-consistent-hash", true),
    ] {
        state.add_exchange(name, kind);
        let vhost = state.routes().vhost("/").unwrap();
        let exchange = vhost.exchange(name).unwrap();
        let routed = vhost.route(exchange, "k", &NoContent, &mut RouteSet::new());
        assert_eq!(routed.depends_only_on_keys, expected, "{name}");
    }
    // A headers exchange anywhere on the path clears the flag.
    state.add_binding(to_exchange("d", "k", "h"));
    let vhost = state.routes().vhost("/").unwrap();
    let exchange = vhost.exchange("d").unwrap();
    let route =
        |key| vhost.route(exchange, key, &NoContent, &mut RouteSet::new()).depends_only_on_keys;
    assert!(!route("k") && route("other"));
}

#[test]
fn direct_fanout_and_default_exchanges_route() {
    let mut state = state();
    for name in ["q1", "q2", "q3"] {
        state.add_queue(name);
        state.add_binding(to_queue("amq.fanout", "ignored", name));
    }
    state.add_binding(to_queue("amq.direct", "k", "q1"));
    state.add_binding(to_queue("amq.direct", "k", "q2"));
    assert_eq!(state.route_to_names("amq.fanout", "", &NoContent), ["q1", "q2", "q3"]);
    assert_eq!(state.route_to_names("amq.direct", "k", &NoContent), ["q1", "q2"]);
    assert!(state.route_to_names("amq.direct", "K", &NoContent).is_empty());
    assert_eq!(state.route_to_names("", "q3", &NoContent), ["q3"]);
    assert!(state.route_to_names("", "none", &NoContent).is_empty());
}

#[test]
fn exchange_cycles_terminate_without_duplicates() {
    let mut state = state();
    for name in ["x", "y", "z"] {
        state.add_exchange(name, "fanout");
    }
    state.add_queue("q");
    for (source, destination) in [("x", "y"), ("x", "z"), ("y", "z"), ("z", "x"), ("y", "y")] {
        state.add_binding(to_exchange(source, "", destination));
    }
    state.add_binding(to_queue("y", "", "q"));
    state.add_binding(to_queue("z", "", "q"));
    state.add_binding(to_queue("x", "1", "q"));
    for exchange in ["x", "y", "z"] {
        assert_eq!(state.route_to_names(exchange, "k", &NoContent), ["q"]);
    }
}

#[test]
fn multiple_keys_yield_distinct_targets() {
    let mut state = state();
    for name in ["q1", "q2"] {
        state.add_queue(name);
        state.add_binding(to_queue("amq.direct", name, name));
    }
    let vhost = state.routes().vhost("/").unwrap();
    let mut out = RouteSet::new();
    let direct = vhost.exchange("amq.direct").unwrap();
    vhost.route_keys(direct, &["q1", "q2", "q1", "none"], &NoContent, &mut out);
    assert_eq!(out.targets().len(), 2);
}

fn with_alternate(name: &str, kind: &str, alternate: &str) -> Command {
    let arguments = table([("alternate-exchange", text(alternate))]);
    Command::DeclareExchange(DeclareExchange { arguments, ..exchange(name, kind) })
}

#[test]
fn alternate_exchange_receives_unmatched_messages() {
    let mut state = state();
    state.apply(with_alternate("x", "direct", "y")).unwrap();
    state.apply(with_alternate("y", "direct", "x")).unwrap();
    for name in ["q1", "q2", "q3"] {
        state.add_queue(name);
    }
    // A cycle of alternate exchanges terminates without a match.
    assert!(state.route_to_names("x", "k", &NoContent).is_empty());
    state.add_binding(to_queue("y", "k", "q1"));
    let route = |state: &State, key| {
        let vhost = state.routes().vhost("/").unwrap();
        let mut out = RouteSet::new();
        vhost.route(vhost.exchange("x").unwrap(), key, &NoContent, &mut out)
    };
    assert_eq!(state.route_to_names("x", "k", &NoContent), ["q1"]);
    assert!(route(&state, "k").matched);
    // The alternate exchange is not used if a binding matches.
    state.add_binding(to_queue("x", "k", "q2"));
    assert_eq!(state.route_to_names("x", "k", &NoContent), ["q2"]);
    // This also holds if the binding leads to an exchange that routes to no queue.
    state.add_exchange("dead end", "direct");
    state.add_binding(to_exchange("x", "j", "dead end"));
    state.add_binding(to_queue("y", "j", "q3"));
    assert!(state.route_to_names("x", "j", &NoContent).is_empty());
    // The alternate exchange may be missing, or may be the default exchange.
    state.apply(with_alternate("m", "fanout", "none")).unwrap();
    assert!(state.route_to_names("m", "q1", &NoContent).is_empty());
    state.apply(with_alternate("d", "fanout", "")).unwrap();
    assert_eq!(state.route_to_names("d", "q1", &NoContent), ["q1"]);
}

#[test]
fn alternate_exchange_argument_overrides_policy() {
    let mut state = state();
    state.add_exchange("x", "direct");
    state.apply(with_alternate("y", "direct", "amq.direct")).unwrap();
    state.add_queue("q");
    state.add_binding(to_queue("amq.fanout", "", "q"));
    let definition = serde_json::json!({"alternate-exchange": "amq.fanout"});
    state.apply(Command::PutPolicy(policy("p", "^[xy]$", 0, definition))).unwrap();
    assert_eq!(state.route_to_names("x", "k", &NoContent), ["q"]);
    assert!(state.route_to_names("y", "k", &NoContent).is_empty());
    state.add_exchange("later", "direct");
    assert!(state.route_to_names("later", "k", &NoContent).is_empty());
    let (vhost, name) = ("/".into(), "p".into());
    state.apply(Command::DeletePolicy { vhost, name }).unwrap();
    assert!(state.route_to_names("x", "k", &NoContent).is_empty());
}

/// Routes 10,000 keys and returns the number of messages per queue.
fn count_per_queue(state: &State, exchange: &str, queues: &[&str]) -> Vec<usize> {
    let mut counts = vec![0; queues.len()];
    for number in 0..10_000u64 {
        let content = Properties { random: number * 7919, ..Properties::default() };
        let routed = state.route_to_names(exchange, &format!("key {number}"), &content);
        assert!(routed.len() <= 1);
        if let Some(name) = routed.first() {
            counts[queues.iter().position(|queue| queue == name).unwrap()] += 1;
        }
    }
    counts
}

#[test]
fn consistent_hash_distributes_by_weight() {
    let mut state = state();
    state.add_exchange("c", "x-consistent-hash");
    for (queue, weight) in [("q1", "1"), ("q2", "2"), ("q3", "7")] {
        state.add_queue(queue);
        state.add_binding(to_queue("c", weight, queue));
    }
    let counts = count_per_queue(&state, "c", &["q1", "q2", "q3"]);
    for (count, expected) in counts.iter().zip([1000, 2000, 7000]) {
        assert!(count.abs_diff(expected) < 200, "{counts:?}");
    }
    // Only the keys of the removed binding are remapped.
    let target_queue = |state: &State, number: u64| {
        state.route_to_names("c", &format!("key {number}"), &NoContent).pop().unwrap()
    };
    let before: Vec<_> = (0..1000).map(|number| target_queue(&state, number)).collect();
    state.drop_binding(to_queue("c", "2", "q2"));
    for (number, before) in before.iter().enumerate() {
        let after = target_queue(&state, number as u64);
        assert!(after == *before || before == "q2");
    }
}

#[test]
fn consistent_hash_sums_weights_of_same_queue() {
    let mut state = state();
    state.add_exchange("c", "x-consistent-hash");
    state.add_queue("q1");
    state.add_queue("q2");
    for (weight, queue) in [("1", "q1"), ("3", "q1"), ("4", "q2")] {
        state.add_binding(to_queue("c", weight, queue));
    }
    let counts = count_per_queue(&state, "c", &["q1", "q2"]);
    assert!(counts[0].abs_diff(5000) < 300, "weights of a queue add up: {counts:?}");
    state.drop_binding(to_queue("c", "3", "q1"));
    let counts = count_per_queue(&state, "c", &["q1", "q2"]);
    assert!(counts[0].abs_diff(2000) < 300, "{counts:?}");
    state.drop_binding(to_queue("c", "1", "q1"));
    assert_eq!(count_per_queue(&state, "c", &["q1", "q2"]), [0, 10_000]);
    state.drop_binding(to_queue("c", "4", "q2"));
    assert_eq!(count_per_queue(&state, "c", &["q1", "q2"]), [0, 0]);
}

#[test]
fn consistent_hash_routes_message_without_hashed_property() {
    for argument in [
        ("hash-header", "h"),
        ("hash-property", "message_id"),
        ("hash-property", "correlation_id"),
        ("hash-property", "timestamp"),
    ] {
        let mut state = state();
        let arguments = table([(argument.0, text(argument.1))]);
        let declare = DeclareExchange { arguments, ..exchange("c", "x-consistent-hash") };
        state.apply(Command::DeclareExchange(declare)).unwrap();
        for queue in ["q1", "q2"] {
            state.add_queue(queue);
            state.add_binding(to_queue("c", "1", queue));
        }
        let without = state.route_to_names("c", "k", &NoContent);
        assert_eq!(without.len(), 1);
        assert_eq!(
            without,
            state.route_to_names("c", "another key", &NoContent),
            "the target must be stable"
        );
        // With the property set, messages are distributed regardless of the routing key.
        let mut seen = std::collections::BTreeSet::new();
        for number in 0..100 {
            let text = format!("v{number}");
            let content = Properties {
                headers: table([("h", crate::fixture::text(&text))]),
                message_id: Some(text.clone()),
                correlation_id: Some(text),
                timestamp: Some(number),
                random: 0,
            };
            let routed = state.route_to_names("c", "k", &content);
            assert_eq!(routed, state.route_to_names("c", "j", &content));
            seen.extend(routed);
        }
        assert_eq!(seen.len(), 2);
    }
}

#[test]
fn modulus_and_random_exchanges_distribute_evenly() {
    for (kind, key) in [("x-modulus-hash", "k"), ("x-random", "k"), ("x-local-random", "")] {
        let mut state = state();
        state.add_exchange("m", kind);
        assert!(state.route_to_names("m", "k", &NoContent).is_empty());
        for queue in ["q1", "q2", "q3", "q4"] {
            state.add_queue(queue);
            state.add_binding(to_queue("m", key, queue));
        }
        let counts = count_per_queue(&state, "m", &["q1", "q2", "q3", "q4"]);
        assert!(counts.iter().all(|count| count.abs_diff(2500) < 250), "{kind}: {counts:?}");
        state.drop_binding(to_queue("m", key, "q2"));
        assert_eq!(count_per_queue(&state, "m", &["q1", "q2", "q3", "q4"])[1], 0);
    }
}

#[test]
fn federation_upstream_drops_messages_that_would_loop() {
    let mut state = state();
    let declare = exchange("up", "x-federation-upstream");
    let refusal = state.expect_refusal(Command::DeclareExchange(declare.clone()));
    assert_eq!(refusal.text, "Argument x-max-hops missing");
    let arguments = table([
        ("x-max-hops", integer(2)),
        ("x-downstream-name", text("down")),
        ("x-downstream-vhost", text("v")),
    ]);
    state.apply(Command::DeclareExchange(DeclareExchange { arguments, ..declare })).unwrap();
    state.add_queue("q");
    state.add_binding(to_queue("up", "", "q"));
    let is_routed = |hops: &[(&str, &str)]| {
        let hop = |(cluster, vhost): &(&str, &str)| {
            AMQPValue::FieldTable(table([("cluster-name", text(cluster)), ("vhost", text(vhost))]))
        };
        let hops = AMQPValue::FieldArray(hops.iter().map(hop).collect::<Vec<_>>().into());
        let content =
            Properties { headers: table([("x-received-from", hops)]), ..Properties::default() };
        !state.route_to_names("up", "k", &content).is_empty()
    };
    assert!(is_routed(&[]) && is_routed(&[("down", "other")]));
    assert!(!is_routed(&[("down", "v")]) && !is_routed(&[("a", "v"), ("b", "v")]));
}

#[test]
fn an_mqtt_session_is_one_target_with_the_highest_matching_qos() {
    let (mut state, [_, name]) = (state(), model::mqtt::session_queues("c"));
    state.add_exchange("t", "topic");
    state.add_queue(&name);
    let options = AMQPValue::FieldTable(table([("qos", AMQPValue::ShortShortUInt(0))]));
    let qos_0 = table([(model::mqtt::OPTIONS_ARGUMENT, options)]);
    for key in ["a.*", "b"] {
        state.add_binding(Binding { arguments: qos_0.clone(), ..to_queue("t", key, &name) });
    }
    for key in ["a.b", "b"] {
        state.add_binding(to_queue("t", key, &name));
    }
    let vhost = state.routes().vhost("/").unwrap();
    for (key, expected) in [("a.a", 0), ("a.b", 1), ("b", 1)] {
        let mut out = RouteSet::new();
        vhost.route(vhost.exchange("t").unwrap(), key, &NoContent, &mut out);
        let found: Vec<_> = out.targets().iter().map(|target| target.mqtt_qos).collect();
        assert_eq!(found, [Some(expected)], "{key}");
    }
}
