//! Checks that refusals match the error texts of RabbitMQ 4.3.

use amq_protocol_types::{AMQPValue, FieldTable};
use model::id::ConnectionId;
use serde_json::json;

use crate::command::{Command, DeclareExchange, DeclareQueue};
use crate::fixture::{
    StateExt, exchange, exclusive, integer, policy, queue, state, table, text, to_exchange,
    to_queue,
};
use crate::objects::limit::VhostLimit;
use crate::objects::queue::QueueKind;
use crate::objects::vhost::Vhost;
use crate::refusal::{Refusal, RefusalKind};
use crate::state::State;

/// Declares `q` with `arguments` after it was declared with `existing`.
fn redeclare(existing: FieldTable, arguments: FieldTable) -> Result<bool, String> {
    let mut state = state();
    state.apply(Command::DeclareQueue(DeclareQueue { arguments: existing, ..queue("q") })).unwrap();
    check_queue(&state, &DeclareQueue { arguments, ..queue("q") })
}

fn check_queue(state: &State, declare: &DeclareQueue) -> Result<bool, String> {
    state
        .check_declare_queue(declare, None)
        .map(|existing| existing.is_some())
        .map_err(|refusal| refusal.to_string())
}

fn check_exchange(state: &State, declare: &DeclareExchange) -> Result<bool, String> {
    state
        .check_declare_exchange(declare, None)
        .map(|existing| existing.is_some())
        .map_err(|refusal| refusal.to_string())
}

fn declare_with(key: &str, value: AMQPValue) -> Result<bool, String> {
    check_queue(&state(), &DeclareQueue { arguments: table([(key, value)]), ..queue("q") })
}

const LOCKED_TEXT: &str = "RESOURCE_LOCKED - cannot obtain exclusive access to locked queue 'q' in vhost \
                      '/'. It could be originally declared on another connection or the exclusive \
                      property value does not match that of the original declaration.";

#[test]
fn exclusive_owner_is_checked_before_properties() {
    let mut state = state();
    state.apply(Command::DeclareQueue(exclusive("q", 1))).unwrap();
    let other = DeclareQueue { durable: true, ..exclusive("q", 2) };
    assert_eq!(check_queue(&state, &other), Err(LOCKED_TEXT.into()));
    assert_eq!(check_queue(&state, &queue("q")), Err(LOCKED_TEXT.into()));
    // The owner's durable flag is ignored.
    let owned = DeclareQueue { durable: true, ..exclusive("q", 1) };
    assert_eq!(check_queue(&state, &owned), Ok(true));
    for connection in [None, Some(ConnectionId(2))] {
        let refusal = state.check_use_queue("/", "q", connection, None).unwrap_err();
        assert_eq!((refusal.kind, refusal.to_string()), (RefusalKind::Locked, LOCKED_TEXT.into()));
        assert!(state.check_passive_queue("/", "q", connection, None).is_err());
        assert!(state.check_delete_queue("/", "q", connection, None).is_err());
    }
    assert!(state.check_use_queue("/", "q", Some(ConnectionId(1)), None).is_ok());
}

#[test]
fn equivalence_ignores_integer_width() {
    let short = || table([("x-max-length", AMQPValue::ShortInt(10))]);
    let long = || table([("x-max-length", AMQPValue::LongLongInt(10))]);
    assert_eq!(redeclare(short(), long()), Ok(true));
    assert_eq!(
        redeclare(short(), table([("x-max-length", AMQPValue::LongLongInt(20))])),
        Err("PRECONDITION_FAILED - inequivalent arg 'x-max-length' for queue 'q' in vhost '/': \
             received '20' but current is '10'"
            .into())
    );
    assert_eq!(
        redeclare(FieldTable::default(), table([("x-message-ttl", integer(10))])),
        Err("PRECONDITION_FAILED - inequivalent arg 'x-message-ttl' for queue 'q' in vhost '/': \
             received the value '10' of type 'signedint' but current is none"
            .into())
    );
    assert_eq!(
        redeclare(table([("x-message-ttl", AMQPValue::LongLongInt(10))]), FieldTable::default()),
        Err("PRECONDITION_FAILED - inequivalent arg 'x-message-ttl' for queue 'q' in vhost '/': \
             received none but current is the value '10' of type 'long'"
            .into())
    );
}

#[test]
fn max_priority_is_limited_to_255() {
    assert_eq!(declare_with("x-max-priority", integer(255)), Ok(false));
    assert_eq!(declare_with("x-max-priority", integer(0)), Ok(false));
    assert_eq!(
        declare_with("x-max-priority", integer(256)),
        Err("PRECONDITION_FAILED - invalid arg 'x-max-priority' for queue 'q' in vhost '/': \
             {max_value_exceeded,256}"
            .into())
    );
}

#[test]
fn queue_redeclaration_must_be_equivalent() {
    let mut state = state();
    state.add_queue("q");
    assert_eq!(check_queue(&state, &queue("q")), Ok(true));
    let inequivalent = |declare: DeclareQueue| check_queue(&state, &declare).unwrap_err();
    assert_eq!(
        inequivalent(DeclareQueue { durable: false, auto_delete: true, ..queue("q") }),
        "PRECONDITION_FAILED - inequivalent arg 'durable' for queue 'q' in vhost '/': received \
         'false' but current is 'true'"
    );
    assert_eq!(
        inequivalent(DeclareQueue { auto_delete: true, ..queue("q") }),
        "PRECONDITION_FAILED - inequivalent arg 'auto_delete' for queue 'q' in vhost '/': received \
         'true' but current is 'false'"
    );
    let with_arguments = |arguments| DeclareQueue { arguments, ..queue("q") };
    assert_eq!(
        inequivalent(with_arguments(table([("x-queue-type", text("quorum"))]))),
        "PRECONDITION_FAILED - inequivalent arg 'x-queue-type' for queue 'q' in vhost '/': received \
         'quorum' but current is 'classic'"
    );
    assert_eq!(
        inequivalent(with_arguments(table([("x-queue-type", integer(1))]))),
        "PRECONDITION_FAILED - inequivalent arg 'x-queue-type' for queue 'q' in vhost '/': received \
         '1' but current is 'classic'"
    );
    assert_eq!(
        inequivalent(with_arguments(table([("x-queue-master-locator", text("min-masters"))]))),
        "PRECONDITION_FAILED - inequivalent arg 'x-queue-master-locator' for queue 'q' in vhost '/': \
         received the value 'min-masters' of type 'longstr' but current is none"
    );
    assert_eq!(
        inequivalent(with_arguments(table([("x-queue-mode", text("bogus"))]))),
        "PRECONDITION_FAILED - inequivalent arg 'x-queue-mode' for queue 'q' in vhost '/': received \
         the value 'bogus' of type 'longstr' but current is none"
    );
    assert_eq!(
        inequivalent(with_arguments(table([("x-dead-letter-routing-key", integer(7))]))),
        "PRECONDITION_FAILED - inequivalent arg 'x-dead-letter-routing-key' for queue 'q' in vhost \
         '/': received the value '7' of type 'signedint' but current is none"
    );
    // The default type may be named, and unknown arguments are not compared.
    assert_eq!(
        check_queue(&state, &with_arguments(table([("x-queue-type", text("classic"))]))),
        Ok(true)
    );
    assert_eq!(check_queue(&state, &with_arguments(table([("x-foo", integer(1))]))), Ok(true));
}

#[test]
fn queue_arguments_are_validated() {
    let invalid = |key: &str, value: AMQPValue| {
        let refusal = declare_with(key, value).unwrap_err();
        let start = format!("PRECONDITION_FAILED - invalid arg '{key}' for queue 'q' in vhost '/'");
        refusal.strip_prefix(&start).unwrap().to_owned()
    };
    let big = AMQPValue::LongLongInt;
    assert_eq!(invalid("x-expires", integer(0)), ": {value_zero,0}");
    assert_eq!(invalid("x-expires", integer(-1)), ": {value_negative,-1}");
    assert_eq!(invalid("x-expires", text("a")), ": \"expected integer, got longstr\"");
    assert_eq!(invalid("x-expires", AMQPValue::Double(1.5)), ": \"expected integer, got double\"");
    assert_eq!(declare_with("x-message-ttl", integer(0)), Ok(false));
    assert_eq!(declare_with("x-message-ttl", big(315_360_000_000)), Ok(false));
    assert_eq!(invalid("x-message-ttl", big(315_360_000_001)), ": {value_too_large,315360000001}");
    assert_eq!(invalid("x-max-length", integer(-1)), ": {value_negative,-1}");
    assert_eq!(invalid("x-overflow", text("foo")), ": invalid_overflow");
    assert_eq!(invalid("x-overflow", big(1)), ": {unacceptable_type,long}");
    assert_eq!(invalid("x-dead-letter-routing-key", text("k")), ": routing_key_but_no_dlx_defined");
    assert_eq!(invalid("x-single-active-consumer", text("a")), ": {unacceptable_type,longstr}");
    assert_eq!(invalid("x-queue-version", integer(1)), ": \"unsupported queue version '1'\"");
    assert_eq!(invalid("x-queue-type", text("foo")), ": \"unsupported queue type 'foo'\"");
    assert_eq!(invalid("x-queue-type", big(1)), ": {unacceptable_type,long}");
    assert_eq!(invalid("x-queue-leader-locator", text("foo")), ": invalid_queue_locator_arg");
    assert_eq!(invalid("x-max-age", text("1D")), " of queue type rabbit_classic_queue");
    assert_eq!(
        declare_with("x-dead-letter-exchange", big(1)),
        Err("PRECONDITION_FAILED - invalid type 'long' for arg 'x-dead-letter-exchange' in queue 'q' \
             in vhost '/'"
            .into())
    );
    for (key, value) in [
        ("x-delivery-limit", integer(5)),
        ("x-delivery-limit", integer(-1)),
        ("x-consumer-timeout", integer(1000)),
        ("x-queue-mode", text("lazy")),
        ("x-quorum-target-group-size", integer(3)),
        ("x-queue-version", integer(2)),
        ("x-overflow", text("reject-publish-dlx")),
        ("x-foo", text("a")),
    ] {
        assert_eq!(declare_with(key, value), Ok(false), "{key}");
    }
}

#[test]
fn empty_and_undefined_queue_types_select_the_default() {
    for name in ["", "undefined"] {
        let mut state = state();
        let vhost = Vhost { default_queue_type: Some("quorum".into()), ..Vhost::named("/") };
        state.apply(Command::PutVhost(vhost)).unwrap();
        let with_type =
            |name| DeclareQueue { arguments: table([("x-queue-type", text(name))]), ..queue("q") };
        let declared = state.apply(Command::DeclareQueue(with_type(name))).unwrap().queue.unwrap();
        assert_eq!(declared.kind, QueueKind::Quorum);
        for declare in [with_type(name), with_type("quorum"), queue("q")] {
            assert_eq!(check_queue(&state, &declare), Ok(true));
        }
        assert!(check_queue(&state, &with_type("classic")).is_err());
    }
}

#[test]
fn invalid_values_of_unvalidated_arguments_count_as_unset() {
    let settings = |key, value| {
        let mut state = state();
        let arguments = table([("x-queue-type", text("quorum")), (key, value)]);
        let declare = Command::DeclareQueue(DeclareQueue { arguments, ..queue("q") });
        let queue = state.apply(declare).unwrap().queue.unwrap();
        (state.effective_queue(&queue), state.target_size(&queue))
    };
    for (key, value) in [
        ("x-delivery-limit", text("5")),
        ("x-delayed-retry-type", text("often")),
        ("x-delayed-retry-min", integer(-1)),
        ("x-delayed-retry-max", text("1s")),
        ("x-quorum-target-group-size", text("3")),
    ] {
        assert_eq!(settings(key, value), settings("x-foo", integer(1)), "{key}");
    }
}

/// The expected types were read from RabbitMQ 4.3.6.
#[test]
fn policy_keys_exclude_the_same_queue_types_as_in_rabbitmq() {
    let all = json!({
        "alternate-exchange": "x", "consumer-disconnected-timeout": 0, "consumer-timeout": 1,
        "delayed-retry-type": "disabled", "delayed-retry-min": 1, "delayed-retry-max": 1,
        "max-length-bytes": 1, "queue-leader-locator": "random", "queue-version": 2,
        "stream-filter-size-bytes": 16,
    });
    let not_streams = json!({
        "dead-letter-exchange": "x", "dead-letter-routing-key": "k", "expires": 1,
        "max-length": 1, "message-ttl": 1, "overflow": "drop-head",
    });
    let quorum = json!({
        "dead-letter-strategy": "at-most-once", "delivery-limit": 1, "max-in-memory-bytes": 1,
        "max-in-memory-length": 1, "target-group-size": 3,
    });
    let streams =
        json!({"initial-cluster-size": 1, "max-age": "1D", "stream-max-segment-size-bytes": 1});
    for (expected, keys) in [
        ("classic quorum stream", all),
        ("classic quorum", not_streams),
        ("classic", json!({"queue-mode": "lazy"})),
        ("quorum", quorum),
        ("stream", streams),
    ] {
        for (key, value) in keys.as_object().unwrap() {
            let compiled = super::policy::compile(policy("p", "", 0, json!({key: value})), false);
            let kinds = compiled.unwrap().supported_kinds;
            let kinds: Vec<&str> = kinds.iter().map(|kind| kind.as_str()).collect();
            assert_eq!(kinds.join(" "), expected, "{key}");
        }
    }
}

#[test]
fn reserved_names_are_refused() {
    let mut state = state();
    assert_eq!(
        check_queue(&state, &queue("amq.foo")),
        Err("ACCESS_REFUSED - queue name 'amq.foo' contains reserved prefix 'amq.*'".into())
    );
    let generated = DeclareQueue { generated: true, ..queue("amq.gen-x") };
    assert_eq!(check_queue(&state, &generated), Ok(false));
    // As in RabbitMQ, the name cannot be declared again.
    state.apply(Command::DeclareQueue(generated)).unwrap();
    assert!(check_queue(&state, &queue("amq.gen-x")).is_err());
    assert_eq!(
        check_exchange(&state, &exchange("amq.foo", "direct")),
        Err("ACCESS_REFUSED - exchange name 'amq.foo' contains reserved prefix 'amq.*'".into())
    );
    assert_eq!(check_exchange(&state, &exchange("amq.direct", "direct")), Ok(true));
    let refusal = state.check_delete_exchange("/", "amq.direct", false, None).unwrap_err();
    assert_eq!(
        refusal.to_string(),
        "ACCESS_REFUSED - deletion of system exchange 'amq.direct' in vhost '/' not allowed"
    );
}

#[test]
fn default_exchange_operations_are_refused() {
    let state = state();
    let text = |refusal: Refusal| refusal.to_string();
    let expected = "ACCESS_REFUSED - operation not permitted on the default exchange";
    assert_eq!(check_exchange(&state, &exchange("", "direct")).unwrap_err(), expected);
    assert_eq!(text(state.check_passive_exchange("/", "", None).unwrap_err()), expected);
    assert_eq!(text(state.check_delete_exchange("/", "", false, None).unwrap_err()), expected);
    for binding in [to_queue("", "k", "q"), to_exchange("amq.direct", "k", "")] {
        assert_eq!(text(state.check_bind(&binding, None, None).unwrap_err()), expected);
        assert_eq!(text(state.check_unbind(&binding, None, None).unwrap_err()), expected);
    }
}

#[test]
fn exchange_redeclaration_must_be_equivalent() {
    let mut state = state();
    state.add_exchange("e", "direct");
    assert_eq!(check_exchange(&state, &exchange("e", "direct")), Ok(true));
    let inequivalent = |declare: DeclareExchange| {
        let refusal = check_exchange(&state, &declare).unwrap_err();
        refusal.strip_prefix("PRECONDITION_FAILED - inequivalent arg ").unwrap().to_owned()
    };
    let infix = "for exchange 'e' in vhost '/': received";
    assert_eq!(
        inequivalent(DeclareExchange { durable: false, ..exchange("e", "fanout") }),
        format!("'type' {infix} 'fanout' but current is 'direct'")
    );
    let same = || exchange("e", "direct");
    assert_eq!(
        inequivalent(DeclareExchange { durable: false, ..same() }),
        format!("'durable' {infix} 'false' but current is 'true'")
    );
    assert_eq!(
        inequivalent(DeclareExchange { auto_delete: true, ..same() }),
        format!("'auto_delete' {infix} 'true' but current is 'false'")
    );
    assert_eq!(
        inequivalent(DeclareExchange { internal: true, ..same() }),
        format!("'internal' {infix} 'true' but current is 'false'")
    );
    let arguments = table([("alternate-exchange", text("f"))]);
    assert_eq!(
        inequivalent(DeclareExchange { arguments, ..same() }),
        format!("'alternate-exchange' {infix} the value 'f' of type 'longstr' but current is none")
    );
}

#[test]
fn invalid_or_missing_exchange_is_refused() {
    let state = state();
    assert_eq!(
        check_exchange(&state, &exchange("e", "foo")),
        Err("PRECONDITION_FAILED - unknown exchange type 'foo'".into())
    );
    let arguments = table([("alternate-exchange", integer(1))]);
    assert_eq!(
        check_exchange(&state, &DeclareExchange { arguments, ..exchange("e", "direct") }),
        Err("PRECONDITION_FAILED - invalid type 'signedint' for arg 'alternate-exchange' in exchange \
             'e' in vhost '/'"
            .into())
    );
    assert_eq!(
        state.check_passive_exchange("/", "e", None).unwrap_err().to_string(),
        "NOT_FOUND - no exchange 'e' in vhost '/'"
    );
    assert_eq!(
        state.check_passive_queue("/", "q", None, None).unwrap_err().to_string(),
        "NOT_FOUND - no queue 'q' in vhost '/'"
    );
}

#[test]
fn if_unused_refuses_exchange_with_outgoing_bindings() {
    let mut state = state();
    state.add_exchange("e", "direct");
    state.add_queue("q");
    state.add_binding(to_queue("e", "k", "q"));
    let refusal = state.check_delete_exchange("/", "e", true, None).unwrap_err();
    assert_eq!(
        (refusal.kind, refusal.to_string().as_str()),
        (RefusalKind::InUse, "PRECONDITION_FAILED - exchange 'e' in vhost '/' in use")
    );
    assert!(state.check_delete_exchange("/", "e", false, None).unwrap().is_some());
    assert!(state.check_delete_exchange("/", "none", true, None).unwrap().is_none());
    // Incoming bindings do not count as use.
    state.add_exchange("f", "direct");
    state.add_binding(to_exchange("e", "k", "f"));
    assert!(state.check_delete_exchange("/", "f", true, None).unwrap().is_some());
}

#[test]
fn invalid_bindings_are_refused() {
    let mut state = state();
    state.add_queue("q");
    for (name, kind) in [("h", "headers"), ("c", "x-consistent-hash"), ("l", "x-local-random")] {
        state.add_exchange(name, kind);
    }
    let refusal_text = |binding| state.check_bind(&binding, None, None).unwrap_err().to_string();
    assert_eq!(
        refusal_text(to_queue("none", "", "none")),
        "NOT_FOUND - no exchange 'none' in vhost '/'"
    );
    assert_eq!(refusal_text(to_queue("h", "", "none")), "NOT_FOUND - no queue 'none' in vhost '/'");
    assert_eq!(
        refusal_text(to_exchange("h", "", "none")),
        "NOT_FOUND - no exchange 'none' in vhost '/'"
    );
    let matching = |value| {
        let mut binding = to_queue("h", "", "q");
        binding.arguments = table([("x-match", value)]);
        binding
    };
    assert_eq!(
        refusal_text(matching(text("foo"))),
        "PRECONDITION_FAILED - Invalid x-match field value <<\"foo\">>; expected all, any, \
         all-with-x, or any-with-x"
    );
    assert_eq!(
        refusal_text(matching(AMQPValue::LongLongInt(1))),
        "PRECONDITION_FAILED - Invalid x-match field type long (value 1); expected longstr"
    );
    assert_eq!(
        refusal_text(to_queue("l", "abc", "q")),
        "PRECONDITION_FAILED - Non empty binding 'abc' key not permitted"
    );
}

#[test]
fn consistent_hash_weight_must_be_positive_integer() {
    let mut state = state();
    state.add_queue("q");
    state.add_exchange("c", "x-consistent-hash");
    for (key, expected) in [
        ("abc", "The binding key must be an integer: <<\"abc\">>"),
        ("1.5", "The binding key must be an integer: <<\"1.5\">>"),
        ("", "The binding key must be an integer: <<\"\">>"),
        ("0", "The binding key must be greater than 0"),
        ("-1", "The binding key must be greater than 0"),
    ] {
        let refusal = state.expect_refusal(Command::Bind(to_queue("c", key, "q")));
        assert_eq!((refusal.code, refusal.text.as_str()), (406, expected));
    }
    assert_eq!(state.bindings("/").count(), 0);
    assert!(state.add_binding(to_queue("c", "10", "q")).created);
}

#[test]
fn vhost_queue_limit_is_enforced() {
    let mut state = state();
    let (vhost, limit) = ("/".into(), VhostLimit::MaxQueues);
    state.apply(Command::PutVhostLimit { vhost, limit, value: 2 }).unwrap();
    state.add_queue("q1");
    state.add_queue("q2");
    let refusal = state.expect_refusal(Command::DeclareQueue(queue("q3")));
    assert_eq!(
        refusal.to_string(),
        "PRECONDITION_FAILED - cannot declare queue 'q3': queue limit in vhost '/' (2) is reached"
    );
    // Redeclaration still succeeds, and arguments are validated before the limit.
    state.add_queue("q1");
    let bad = DeclareQueue { arguments: table([("x-expires", integer(0))]), ..queue("q3") };
    assert!(state.expect_refusal(Command::DeclareQueue(bad)).text.contains("value_zero"));
    // A negative limit means unlimited.
    state.apply(Command::PutVhostLimit { vhost: "/".into(), limit, value: -1 }).unwrap();
    state.add_queue("q3");
}

#[test]
fn only_owner_can_bind_exclusive_queue() {
    let mut state = state();
    state.apply(Command::DeclareQueue(exclusive("q", 1))).unwrap();
    let access = state.access("guest", "/").unwrap();
    let binding = to_queue("amq.direct", "k", "q");
    let check =
        |state: &State, owner| state.check_bind(&binding, Some(ConnectionId(owner)), Some(&access));
    assert_eq!(check(&state, 2).unwrap_err().to_string(), LOCKED_TEXT);
    assert_eq!(check(&state, 1), Ok(false));
    // Any connection may unbind a binding that does not exist.
    let other = Some(ConnectionId(2));
    assert_eq!(state.check_unbind(&binding, other, Some(&access)), Ok(false));
    state.add_binding(binding.clone());
    assert!(state.check_unbind(&binding, other, Some(&access)).is_err());
}

#[test]
fn quorum_queue_arguments_and_properties_are_validated() {
    let state = state();
    let with_arguments = |key: &str, value: AMQPValue| DeclareQueue {
        arguments: table([("x-queue-type", text("quorum")), (key, value)]),
        ..queue("q")
    };
    let quorum = with_arguments("x-foo", text("a"));
    assert_eq!(check_queue(&state, &quorum), Ok(false));
    for (key, value) in [
        ("x-quorum-initial-group-size", integer(5)),
        ("x-quorum-target-group-size", integer(3)),
        ("x-quorum-target-group-size", integer(0)),
        ("x-delivery-limit", integer(-1)),
        ("x-dead-letter-strategy", text("at-least-once")),
        ("x-delayed-retry-type", text("failed")),
        ("x-delayed-retry-min", integer(10)),
        ("x-queue-leader-locator", text("balanced")),
        ("x-queue-leader-locator", text("least-leaders")),
        ("x-queue-leader-locator", text("min-masters")),
        ("x-queue-leader-locator", text("random")),
        ("x-consumer-timeout", AMQPValue::LongLongInt(1 << 40)),
        ("x-consumer-disconnected-timeout", integer(0)),
        ("x-overflow", text("reject-publish-dlx")),
        ("x-single-active-consumer", AMQPValue::Boolean(true)),
    ] {
        assert_eq!(check_queue(&state, &with_arguments(key, value)), Ok(false), "{key}");
    }
    let refusal_text = |declare: &DeclareQueue| check_queue(&state, declare).unwrap_err();
    for (key, value, reason) in [
        ("x-max-priority", integer(3), " of queue type rabbit_quorum_queue"),
        ("x-max-priority", integer(300), " of queue type rabbit_quorum_queue"),
        ("x-queue-mode", text("lazy"), " of queue type rabbit_quorum_queue"),
        ("x-max-age", text("1D"), " of queue type rabbit_quorum_queue"),
        ("x-quorum-initial-group-size", integer(0), ": {value_zero,0}"),
        ("x-quorum-initial-group-size", integer(-1), ": {value_negative,-1}"),
        ("x-dead-letter-strategy", text("often"), ": invalid_dlx_strategy"),
        ("x-expires", integer(0), ": {value_zero,0}"),
    ] {
        assert_eq!(
            refusal_text(&with_arguments(key, value)),
            format!("PRECONDITION_FAILED - invalid arg '{key}' for queue 'q' in vhost '/'{reason}")
        );
    }
    let transient = DeclareQueue { durable: false, ..quorum.clone() };
    let auto_delete = DeclareQueue { auto_delete: true, ..quorum.clone() };
    let owned = DeclareQueue { exclusive_owner: Some(ConnectionId(1)), ..quorum.clone() };
    for (declare, property) in
        [(transient, "non-durable"), (auto_delete, "auto-delete"), (owned, "exclusive-owner")]
    {
        assert_eq!(
            refusal_text(&declare),
            format!(
                "PRECONDITION_FAILED - invalid property '{property}' for queue 'q' in vhost '/'"
            )
        );
    }
    let unnamed = DeclareQueue { generated: true, name: "amq.gen-x".into(), ..quorum.clone() };
    assert_eq!(
        refusal_text(&unnamed),
        "PRECONDITION_FAILED - Cannot declare a server-named queue for type rabbit_quorum_queue"
    );
    let imported = DeclareQueue { generated: true, ..quorum };
    assert_eq!(check_queue(&state, &imported), Ok(false));
}
