//! Traces of the route of a message.

use super::with_headers;
use crate::command::{Command, DeclareExchange};
use crate::fixture::{StateExt, exchange, integer, state, table, text, to_exchange, to_queue};
use crate::objects::binding::Binding;
use crate::routes::content::NoContent;
use crate::routes::trace::Trace;

/// One line per matching binding and alternate exchange.
fn describe(trace: &Trace) -> Vec<String> {
    let mut lines = Vec::new();
    for step in &trace.steps {
        let source = &step.exchange.name;
        for (binding, key) in &step.bindings {
            let destination = binding.destination.name();
            lines.push(format!("{source} '{}' {destination} key {key}", binding.routing_key));
        }
        lines.extend(step.alternate.iter().map(|name| format!("{source} alternate {name}")));
    }
    lines
}

#[test]
fn trace_follows_exchange_bindings_alternates_and_cycles() {
    let mut state = state();
    let arguments = table([("alternate-exchange", text("amq.fanout"))]);
    let declare = DeclareExchange { arguments, ..exchange("inner", "direct") };
    state.apply(Command::DeclareExchange(declare)).unwrap();
    state.add_queue("q");
    state.add_binding(to_exchange("amq.topic", "*.b", "inner"));
    state.add_binding(to_exchange("amq.topic", "other", "inner"));
    state.add_binding(to_exchange("amq.fanout", "", "amq.topic"));
    state.add_binding(to_queue("amq.fanout", "", "q"));
    let trace = state.trace_route("/", "amq.topic", &["x", "a.b"], &NoContent).unwrap();
    let mut lines = describe(&trace);
    lines[2..].sort();
    let expected = [
        "amq.topic '*.b' inner key 1",
        "inner alternate amq.fanout",
        "amq.fanout '' amq.topic key 0",
        "amq.fanout '' q key 0",
    ];
    assert_eq!(lines, expected);
    assert_eq!((trace.queues.len(), trace.is_truncated), (1, false));
}

#[test]
fn trace_lists_the_implicit_bindings_of_the_default_exchange() {
    let mut state = state();
    state.add_queue("q");
    let trace = state.trace_route("/", "", &["absent", "q"], &NoContent).unwrap();
    assert_eq!(describe(&trace), [" 'q' q key 1"]);
    assert!(state.trace_route("/", "absent", &["q"], &NoContent).is_none());
}

#[test]
fn trace_omits_other_bindings_to_the_same_queue() {
    let mut state = state();
    state.add_queue("q");
    for (key, value) in [("one", 1), ("two", 2)] {
        let arguments = table([("h", integer(value))]);
        state.add_binding(Binding { arguments, ..to_queue("amq.headers", key, "q") });
    }
    let content = with_headers([("h", integer(2))]);
    let trace = state.trace_route("/", "amq.headers", &[""], &content).unwrap();
    assert_eq!(describe(&trace), ["amq.headers 'two' q key 0"]);
}

#[test]
fn trace_names_the_destination_that_a_hash_selects() {
    for kind in ["x-consistent-hash", "x-modulus-hash", "x-random"] {
        let mut state = state();
        state.add_exchange("x", kind);
        for queue in ["a", "b", "c"] {
            state.add_queue(queue);
            state.add_binding(to_queue("x", "1", queue));
        }
        for key in ["k1", "k2", "k3", "k4"] {
            let queue = state.route_to_names("x", key, &NoContent).remove(0);
            let trace = state.trace_route("/", "x", &[key], &NoContent).unwrap();
            assert_eq!(describe(&trace), [format!("x '1' {queue} key 0")], "{kind}");
        }
    }
}

#[test]
fn trace_limits_the_bindings_that_it_lists() {
    let mut state = state();
    state.add_queue("q");
    for key in 0..1001 {
        state.add_binding(to_queue("amq.fanout", &key.to_string(), "q"));
    }
    let trace = state.trace_route("/", "amq.fanout", &[""], &NoContent).unwrap();
    assert_eq!((trace.steps[0].bindings.len(), trace.is_truncated), (1000, true));
}
