//! Delayed exchanges and their delay queues.

use serde_json::json;

use crate::command::{Command, DeclareExchange};
use crate::fixture::{StateExt, exchange, policy, put_node, records, state, table, text, to_queue};
use crate::routes::content::NoContent;
use crate::state::State;
use crate::store::dump;

const QUEUE: &str = "amq.delayed.x";

/// Declares the exchange as neither durable nor permanent, which must make no difference.
fn declare() -> Command {
    let arguments = table([("x-delayed-type", text("topic"))]);
    let delayed = exchange("x", "x-delayed-message");
    Command::DeclareExchange(DeclareExchange {
        durable: false,
        auto_delete: true,
        arguments,
        ..delayed
    })
}

fn state_with_exchange() -> State {
    let mut state = state();
    state.apply(declare()).unwrap();
    state.add_queue("q");
    state.add_binding(to_queue("x", "a.*", "q"));
    state
}

#[test]
fn undelayed_messages_are_routed_by_the_inner_type_after_a_reload() {
    let state = state_with_exchange();
    let mut bytes = bytes::BytesMut::new();
    dump::write(&state, &mut bytes);
    let loaded = dump::read(&bytes).unwrap();
    assert_eq!(records(&loaded), records(&state));
    assert_eq!(loaded.route_to_names("x", "a.b", &NoContent), ["q"]);
    assert_eq!(loaded.route_to_names("", QUEUE, &NoContent), [""; 0]);
}

#[test]
fn exchange_and_delay_queue_are_deleted_together() {
    let (vhost, name) = ("/".into(), "x".into());
    for command in [
        Command::DeleteExchange { vhost, name, if_unused: false },
        Command::DeleteQueue { vhost: "/".into(), name: QUEUE.into(), id: None, term: None },
    ] {
        let mut state = state_with_exchange();
        let outcome = state.apply(command).unwrap();
        assert_eq!((outcome.queues_deleted.len(), outcome.exchanges_deleted.len()), (1, 1));
        assert!(state.queue("/", QUEUE).is_none() && state.exchange("/", "x").is_none());
    }
}

#[test]
fn exchange_outlives_a_restart_and_its_last_binding() {
    let mut state = state_with_exchange();
    for boot in [1, 2] {
        state.apply(put_node(7, "a", boot)).unwrap();
    }
    assert_eq!(state.route_to_names("x", "a.b", &NoContent), ["q"]);
    state.apply(Command::Unbind(to_queue("x", "a.*", "q"))).unwrap();
    assert!(state.delay_queue("/", "x").is_some());
}

#[test]
fn policies_do_not_change_a_delay_queue() {
    let mut state = state_with_exchange();
    let settings = |state: &State| state.effective_queue(state.delay_queue("/", "x").unwrap());
    let before = settings(&state);
    let definition = json!({"message-ttl": 1, "expires": 1, "dead-letter-exchange": "other"});
    state.apply(Command::PutPolicy(policy("all", ".*", 0, definition))).unwrap();
    assert_eq!(settings(&state), before);
}

#[test]
fn only_the_length_limits_of_an_operator_policy_apply_to_a_delay_queue() {
    let mut state = state_with_exchange();
    let definition =
        json!({"max-length": 1, "max-length-bytes": 2, "message-ttl": 3, "overflow": "drop-head"});
    // A policy for all queues neither applies nor overrides the one that names the delay queues.
    let broad = policy("all", ".*", 1, json!({"max-length": 9}));
    let changed = state.apply(Command::PutOperatorPolicy(broad)).unwrap().queues_changed;
    assert!(!changed.contains(&state.delay_queue("/", "x").unwrap().id));
    let named = policy("delayed", r"^amq\.delayed\.", 0, definition);
    let outcome = state.apply(Command::PutOperatorPolicy(named));
    let queue = state.delay_queue("/", "x").unwrap();
    assert!(outcome.unwrap().queues_changed.contains(&queue.id));
    let settings = state.effective_queue(queue);
    assert_eq!(
        (settings.max_length, settings.max_bytes, settings.ttl, settings.overflow),
        (Some(1), Some(2), None, model::settings::Overflow::RejectPublish)
    );
}
