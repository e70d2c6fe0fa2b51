//! Declarations, policies and placement of streams.

use amq_protocol_types::{AMQPValue, FieldTable};
use model::id::NodeId;
use model::time::Millis;
use serde_json::{Value, json};

use crate::command::{Command, DeclareQueue};
use crate::effective::QueueSettings;
use crate::fixture::{StateExt, exclusive, integer, policy, put_node, queue, state, table, text};
use crate::objects::policy::{ApplyTo, Policy};
use crate::objects::queue::QueueKind;
use crate::objects::vhost::Vhost;
use crate::placement;

fn stream<const N: usize>(fields: [(&str, AMQPValue); N]) -> DeclareQueue {
    let mut arguments = table(fields);
    arguments.insert("x-queue-type".into(), text("stream"));
    DeclareQueue { arguments, ..queue("s") }
}

fn refusal(declare: DeclareQueue) -> String {
    let refusal = state().expect_refusal(Command::DeclareQueue(declare));
    assert_eq!(refusal.code, 406);
    refusal.text.replace("queue 's' in vhost '/'", "Q")
}

fn default_to_streams() -> Command {
    Command::PutVhost(Vhost { default_queue_type: Some("stream".into()), ..Vhost::named("/") })
}

fn settings(declare: DeclareQueue, policies: impl IntoIterator<Item = Command>) -> QueueSettings {
    let mut state = state();
    for command in policies {
        state.apply(command).unwrap();
    }
    let queue = state.apply(Command::DeclareQueue(declare)).unwrap().queue.unwrap();
    state.effective_queue(&queue)
}

fn regular(definition: Value) -> Command {
    Command::PutPolicy(policy("regular", "", 0, definition))
}

fn operator(definition: Value) -> Command {
    Command::PutOperatorPolicy(policy("operator", "", 0, definition))
}

#[test]
fn temporary_streams_are_refused() {
    for (declare, property) in [
        (DeclareQueue { durable: false, ..stream([]) }, "non-durable"),
        (DeclareQueue { auto_delete: true, ..stream([]) }, "auto-delete"),
        (DeclareQueue { arguments: stream([]).arguments, ..exclusive("s", 1) }, "exclusive-owner"),
    ] {
        assert_eq!(refusal(declare), format!("invalid property '{property}' for Q"));
    }
    let unnamed = DeclareQueue { generated: true, name: "amq.gen-x".into(), ..stream([]) };
    assert!(refusal(unnamed).ends_with("server-named queue for type rabbit_stream_queue"));
}

#[test]
fn stream_arguments_are_validated() {
    let (segment, filter) = ("x-stream-max-segment-size-bytes", "x-stream-filter-size-bytes");
    let too_large = AMQPValue::LongLongInt(3_000_000_001);
    for (key, value, expected) in [
        ("x-max-age", text("7d"), "invalid arg 'KEY' for Q: invalid_max_age"),
        ("x-initial-cluster-size", integer(0), "invalid arg 'KEY' for Q: {value_zero,0}"),
        (segment, too_large, "Exceeded max value for KEY"),
        (filter, integer(15), "Invalid value for KEY"),
        (filter, integer(256), "Invalid value for KEY"),
    ] {
        assert_eq!(refusal(stream([(key, value)])).replace(key, "KEY"), expected);
    }
    for key in ["x-max-length", "x-expires", "x-max-priority", "x-quorum-initial-group-size"] {
        let expected = format!("invalid arg '{key}' for Q of queue type rabbit_stream_queue");
        assert_eq!(refusal(stream([(key, integer(1))])), expected);
    }
    let valid = stream([(segment, integer(1000)), (filter, integer(16))]);
    state().apply(Command::DeclareQueue(valid)).unwrap();
}

#[test]
fn redeclaration_compares_max_age_by_duration() {
    let mut state = state();
    let declare = |age| Command::DeclareQueue(stream([("x-max-age", text(age))]));
    assert!(state.apply(declare("1h")).unwrap().created);
    assert!(!state.apply(declare("3600s")).unwrap().created);
    for command in [declare("2h"), declare("invalid"), Command::DeclareQueue(stream([]))] {
        assert!(state.expect_refusal(command).text.starts_with("inequivalent arg 'x-max-age'"));
    }
}

#[test]
fn default_type_applies_only_to_new_durable_queues() {
    let mut state = state();
    state.add_queue("old");
    state.apply(default_to_streams()).unwrap();
    for (declare, kind) in [
        (queue("new"), QueueKind::Stream),
        (queue("old"), QueueKind::Classic),
        (exclusive("own", 1), QueueKind::Classic),
    ] {
        let command = Command::DeclareQueue(declare);
        let is_stream = kind == QueueKind::Stream;
        let queue = state.apply(command).unwrap().queue.unwrap();
        assert_eq!((queue.kind, queue.members.len()), (kind, usize::from(is_stream)));
    }
}

#[test]
fn policy_overrides_retention_and_operator_policy_limits_it() {
    let limits = |size: u64| json!({"max-length-bytes": size, "max-age": format!("{size}s")});
    for (policies, expected) in [
        (vec![], 20),
        (vec![regular(limits(100))], 100),
        (vec![operator(limits(100))], 20),
        (vec![operator(limits(9))], 9),
        (vec![regular(limits(100)), operator(limits(30))], 30),
        (vec![regular(limits(30)), operator(limits(100))], 30),
    ] {
        let declare = stream([("x-max-length-bytes", integer(20)), ("x-max-age", text("20s"))]);
        let effective = settings(declare, policies);
        assert_eq!(effective.max_bytes, Some(expected));
        assert_eq!(effective.max_age, Some(Millis(expected * 1000)));
    }
}

#[test]
fn policy_applies_only_if_streams_support_all_its_keys() {
    for (apply_to, key, applies) in [
        (ApplyTo::Streams, "max-length-bytes", true),
        (ApplyTo::Queues, "target-group-size", false),
        (ApplyTo::All, "consumer-timeout", true),
        (ApplyTo::QuorumQueues, "max-length-bytes", false),
        (ApplyTo::All, "message-ttl", false),
        (ApplyTo::All, "expires", false),
    ] {
        let put = Command::PutPolicy(Policy { apply_to, ..policy("p", "", 0, json!({key: 5})) });
        let effective = settings(stream([]), [put]);
        assert_eq!(effective.policy.is_some(), applies, "{apply_to:?} {key}");
        assert_eq!(effective.consumer_timeout, None);
    }
}

#[test]
fn deduplication_always_has_a_window() {
    let effective = settings(stream([]), [regular(json!({"message-deduplication": true}))]);
    assert!(effective.deduplication.unwrap().window.is_some());
}

#[test]
fn initial_cluster_size_sets_the_number_of_members() {
    let mut state = state();
    for (id, name) in (1..).zip(["a", "b", "c", "d", "e"]) {
        state.apply(put_node(id, name, 1)).unwrap();
    }
    let mut with_policy = state.clone();
    with_policy.apply(regular(json!({"initial-cluster-size": 5}))).unwrap();
    let count = |state, arguments: &FieldTable| {
        let locator = placement::Locator::Balanced;
        let defaults = placement::Defaults { group_size: 3, classic_group_size: 1, locator };
        let mut declare = DeclareQueue { arguments: arguments.clone(), ..queue("s") };
        placement::place(state, NodeId(1), &mut declare, defaults, |_| {
            placement::Condition::Healthy
        });
        declare.members.len()
    };
    let single = stream([("x-initial-cluster-size", integer(1))]).arguments;
    assert_eq!(count(&state, &stream([]).arguments), 3);
    assert_eq!(count(&state, &single), 1);
    assert_eq!(count(&with_policy, &single), 5);
}
