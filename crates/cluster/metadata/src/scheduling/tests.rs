use amq_protocol_types::FieldTable;
use model::scheduling::{GroupBy, GroupMode, GroupRules, Rate, Scheduling};
use model::settings::{DelayedRetry, Multiplier, RetryType};
use model::time::Millis;
use model::version::{INITIAL, V2};
use serde_json::{Value, json};

use super::{is_ordered, without_invalid_arguments};
use crate::command::{Command, DeclareQueue};
use crate::effective::QueueSettings;
use crate::fixture::{integer, policy, queue, state, table, text};
use crate::limits::Limits;

const NONE: &Value = &Value::Null;

/// Declares the queue `q`. The names in `arguments` lack their `x-`.
fn declare(kind: &str, arguments: &Value) -> Command {
    let mut all: FieldTable = table([("x-queue-type", text(kind))]);
    for (key, value) in arguments.as_object().into_iter().flatten() {
        let number = || integer(i32::try_from(value.as_i64().unwrap()).unwrap());
        all.insert(format!("x-{key}").as_str().into(), value.as_str().map_or_else(number, text));
    }
    Command::DeclareQueue(DeclareQueue { arguments: all, ..queue("q") })
}

fn settings(kind: &str, arguments: &Value, regular: &Value, operator: &Value) -> QueueSettings {
    let mut state = state();
    if !regular.is_null() {
        state.apply(Command::PutPolicy(policy("p", "", 0, regular.clone()))).unwrap();
    }
    if !operator.is_null() {
        state.apply(Command::PutOperatorPolicy(policy("o", "", 0, operator.clone()))).unwrap();
    }
    let queue = state.apply(declare(kind, arguments)).unwrap().queue.unwrap();
    state.effective_queue(&queue)
}

fn rate(text: &str, burst: u32) -> Option<Rate> {
    Rate::parse(text).map(|rate| Rate { burst, ..rate })
}

#[test]
fn the_lowest_delivery_limit_applies() {
    let arguments = json!({"delivery-rate": "2/s", "delivery-burst": 3, "max-unacked": 9});
    let regular = json!({"delivery-rate": "100/min", "delivery-burst": 5, "max-unacked": 8});
    let operator = json!({"delivery-rate": "3/s", "delivery-burst": 6, "max-unacked": 7, "max-length-bytes": 1});
    for kind in ["classic", "quorum"] {
        let merged = settings(kind, &arguments, &regular, &operator);
        assert_eq!(merged.scheduling.rate, rate("100/min", 3));
        assert_eq!(merged.scheduling.max_unacked, Some(7));
        assert_eq!(merged.effective_policy_definition["delivery-rate"], "100/min");
        assert_eq!(settings(kind, &arguments, NONE, &operator).scheduling.rate, rate("2/s", 3));
        assert_eq!(settings(kind, NONE, &operator, &regular).scheduling.rate, rate("100/min", 5));
    }
    let stream = settings("stream", NONE, NONE, &operator);
    assert_eq!((stream.scheduling, stream.max_bytes), (Scheduling::default(), Some(1)));
}

#[test]
fn a_burst_cannot_be_added_to_the_rate_of_an_operator_policy() {
    let operator = json!({"delivery-rate": "1/s"});
    let greedy = json!({"delivery-rate": "9/s", "delivery-burst": 1000});
    for (arguments, regular) in [(&greedy, NONE), (NONE, &greedy)] {
        let merged = settings("classic", arguments, regular, &operator);
        assert_eq!(merged.scheduling.rate, rate("1/s", 1));
    }
}

#[test]
fn a_multiplier_brings_defaults_and_applies_policies_to_classic_queues() {
    let linear = json!({"delayed-retry-type": "all", "delayed-retry-min": 5});
    let retry = Some(DelayedRetry::linear(RetryType::All, Millis(5), Millis(5)));
    assert_eq!(settings("classic", NONE, &linear, NONE).scheduling.retry, None);
    assert_eq!(settings("quorum", &linear, NONE, NONE).scheduling.retry, retry);
    let refusal = state().apply(declare("classic", &linear)).unwrap_err();
    assert!(refusal.to_string().contains("add x-delayed-retry-multiplier"), "{refusal}");

    let mut keys =
        json!({"delayed-retry-multiplier": 2, "delayed-retry-min": 5, "delayed-retry-max": 50});
    let linear = DelayedRetry::linear(RetryType::Failed, Millis(5), Millis(50));
    let retry = DelayedRetry { multiplier: Multiplier::new(2.0), jitter_percent: 20, ..linear };
    for (arguments, regular) in [(&keys, NONE), (NONE, &keys)] {
        let merged = settings("classic", arguments, regular, NONE);
        assert_eq!((merged.scheduling.retry, merged.delivery_limit), (Some(retry), Some(20)));
    }
    keys["delivery-limit"] = 3.into();
    keys["delayed-retry-jitter"] = 0.into();
    let merged = settings("classic", NONE, NONE, &keys);
    assert_eq!(merged.scheduling.retry, Some(DelayedRetry { jitter_percent: 0, ..retry }));
    assert_eq!(merged.delivery_limit, Some(3));
}

#[test]
fn only_arguments_make_groups_ordered() {
    let groups = |arguments: &Value, regular: &Value| {
        settings("quorum", arguments, regular, NONE).scheduling.groups.map(|it| (it.by, it.rules))
    };
    let fair = json!({"group-by": "property:type", "group-mode": "fair", "group-concurrency": 5});
    let ordered = GroupRules { concurrency: Some(1), ..GroupRules::UNLIMITED };
    let by_key = json!({"group-by": "routing-key"});
    assert_eq!(groups(&by_key, &fair), Some((GroupBy::RoutingKey, ordered)));
    let shared = GroupRules { mode: GroupMode::Fair, concurrency: Some(5), ..ordered };
    assert_eq!(groups(NONE, &fair), Some((GroupBy::Type, shared)));
    for kind in ["classic", "stream"] {
        assert_eq!(settings(kind, NONE, &fair, NONE).policy, None);
    }

    let tuning = json!({"group-rate": "1/h", "group-burst": 2, "group-max-length": 3});
    assert_eq!(groups(NONE, &tuning), None);
    let own = json!({"group-by": "routing-key", "group-max-length": 9});
    let tuned = GroupRules { rate: rate("1/h", 2), max_length: Some(9), ..ordered };
    assert_eq!(groups(&own, &tuning), Some((GroupBy::RoutingKey, tuned)));
    for (arguments, expected) in [(&own, true), (&fair, false), (NONE, false)] {
        let queue = state().apply(declare("quorum", arguments)).unwrap().queue.unwrap();
        assert_eq!(is_ordered(&queue), expected);
    }
}

#[test]
fn an_invalid_argument_is_refused_unless_it_is_in_the_log_already() {
    let by = "routing-key";
    for (kind, arguments, key, advice) in [
        ("quorum", json!({"delivery-rate": 5}), "delivery-rate", "such as 100/s"),
        ("classic", json!({"max-unacked": 0}), "max-unacked", "an integer from 1 to"),
        ("classic", json!({"delivery-burst": 2}), "delivery-burst", "requires x-delivery-rate"),
        ("stream", json!({"max-unacked": 1}), "max-unacked", "only classic and quorum"),
        ("classic", json!({"group-by": by}), "group-by", "only quorum queues"),
        ("quorum", json!({"group-by": "id", "group-mode": "fair"}), "group-by", "header:NAME"),
        ("quorum", json!({"group-rate": "1/s"}), "group-rate", "requires x-group-by"),
        ("quorum", json!({"group-by": by, "group-burst": 2}), "group-burst", "x-group-rate"),
        ("quorum", json!({"group-by": by, "group-concurrency": 2}), "group-concurrency", "fair"),
        (
            "quorum",
            json!({"delayed-retry-multiplier": 2, "delayed-retry-min": 5}),
            "delayed-retry-multiplier",
            "x-delayed-retry-max",
        ),
    ] {
        let (mut state, command) = (state(), declare(kind, &arguments));
        let refusal = state.check_limits(&command, Limits::Client, 1 << 30).unwrap_err();
        assert!(refusal.text.contains(&format!("invalid arg 'x-{key}'")), "{refusal:?}");
        assert!(refusal.text.contains(advice), "{refusal:?}");

        let stored = state.apply(command.clone()).unwrap().queue.unwrap();
        state.check_limits(&command, Limits::Client, 1 << 30).unwrap();
        state.apply(command).unwrap();
        let valid = without_invalid_arguments(&stored.arguments, stored.kind);
        let restore = Command::DeclareQueue(DeclareQueue { arguments: valid, ..queue("q") });
        state.apply(restore.clone()).unwrap();
        let mut target = crate::fixture::state();
        target.check_limits(&restore, Limits::Import, 1 << 30).unwrap();
        let restored = target.apply(restore).unwrap().queue.unwrap();
        assert_eq!(state.effective_queue(&stored), target.effective_queue(&restored));
    }
}

#[test]
fn invalid_policies_are_refused() {
    for (definition, reason) in [
        (json!({"delivery-rate": "fast"}), "not a valid delivery-rate. Must be a count"),
        (json!({"delayed-retry-jitter": 101}), "from 0 to 100"),
        (json!({"delayed-retry-multiplier": 2, "delayed-retry-min": 1}), "delayed-retry-max"),
        (json!({"group-by": "routing-key"}), "group-mode must be fair"),
        (json!({"group-mode": "ordered"}), "group-mode must be fair"),
    ] {
        let refusal = state().apply(Command::PutPolicy(policy("p", "", 0, definition)));
        let text = refusal.unwrap_err().text;
        assert!(text.contains(reason), "{text}");
    }
    let groups = policy("o", "", 0, json!({"group-rate": "1/s"}));
    state().apply(Command::PutOperatorPolicy(groups)).unwrap_err();
}

#[test]
fn a_redeclaration_compares_the_arguments_and_keeps_a_pause() {
    let mut state = state();
    let original = declare("classic", &json!({"max-unacked": 1}));
    let id = state.apply(original.clone()).unwrap().queue.unwrap().id;
    for other in [json!({}), json!({"max-unacked": 1, "group-by": "routing-key"})] {
        let text = state.apply(declare("classic", &other)).unwrap_err().text;
        assert!(text.contains("inequivalent arg"), "{text}");
    }
    let pause = Command::SetQueuePaused { vhost: "/".into(), name: "q".into(), paused: true };
    assert_eq!(state.apply(pause.clone()).unwrap().queues_changed, [id]);
    assert!(state.apply(pause).unwrap().queues_changed.is_empty());
    let queue = state.apply(original).unwrap().queue.unwrap();
    assert!(state.effective_queue(&queue).scheduling.is_paused);
}

#[test]
fn an_ordered_queue_backs_off_by_default_from_cluster_version_2() {
    let retry = |version, extra: Value| {
        let mut arguments = json!({"group-by": "routing-key"});
        arguments.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        let mut state = state();
        if version == V2 {
            state.apply(Command::RaiseVersion(V2)).unwrap();
        }
        let queue = state.apply(declare("quorum", &arguments)).unwrap().queue.unwrap();
        let retry = state.effective_queue(&queue).scheduling.retry;
        retry.map(|it| (it.min.0, it.max.0, it.multiplier.and_then(Multiplier::whole)))
    };
    assert_eq!(retry(INITIAL, json!({})), None);
    assert_eq!(retry(V2, json!({})), Some((1_000, 60_000, Some(2))));
    assert_eq!(retry(V2, json!({"delayed-retry-min": 5})), Some((5, 60_000, Some(2))));
    let linear = json!({"delayed-retry-type": "all", "delayed-retry-min": 5});
    assert_eq!(retry(V2, linear), Some((5, 5, None)));
    assert_eq!(retry(V2, json!({"delayed-retry-type": "disabled"})), None);
    assert_eq!(retry(V2, json!({"group-mode": "fair"})), None);
}

fn change(changes: &Value) -> Command {
    let changes = changes.as_object().unwrap().clone();
    Command::ChangeQueue { vhost: "/".into(), name: "q".into(), changes }
}

#[test]
fn an_override_replaces_the_argument_and_the_policy_but_not_the_operator_policy() {
    let mut state = state();
    state.apply(Command::RaiseVersion(V2)).unwrap();
    let regular = json!({"delivery-rate": "2/s", "max-length": 2, "delivery-limit": 2});
    state.apply(Command::PutPolicy(policy("p", "", 0, regular))).unwrap();
    state.apply(Command::PutOperatorPolicy(policy("o", "", 0, json!({"max-length": 7})))).unwrap();
    let arguments = json!({"delivery-rate": "1/s", "max-length": 1, "max-unacked": 1});
    state.apply(declare("quorum", &arguments)).unwrap();
    let mut apply = |changes: Value| {
        state.apply(change(&changes)).unwrap();
        state.apply(declare("quorum", &arguments)).unwrap();
        let it = state.effective_queue(state.queue("/", "q").unwrap());
        (it.scheduling.rate, it.max_length, it.scheduling.max_unacked, it.delivery_limit)
    };
    let raised = json!({"delivery-rate": "9/s", "max-length": 5, "max-unacked": 9});
    assert_eq!(apply(raised), (rate("9/s", 1), Some(5), Some(9), Some(2)));
    let off = json!({"delivery-rate": "none", "max-length": "none", "delivery-limit": "none"});
    assert_eq!(apply(off), (None, Some(7), Some(9), None));
    let undone = json!({"delivery-rate": null, "max-length": null, "delivery-limit": null});
    assert_eq!(apply(undone), (rate("1/s", 1), Some(1), Some(9), Some(2)));
}

#[test]
fn an_invalid_override_changes_nothing() {
    let mut state = state();
    state.apply(declare("classic", NONE)).unwrap();
    assert!(state.check_features(&change(&json!({}))).is_err(), "before the upgrade is finalised");
    for (key, value) in [("group-by", "routing-key"), ("max-length", "many"), ("overflow", "x")] {
        let refusal =
            state.apply(change(&json!({"delivery-rate": "1/s", key: value}))).unwrap_err();
        assert!(refusal.text.contains(key), "{refusal:?}");
        assert!(state.queue("/", "q").unwrap().overrides.is_empty());
    }
}

#[test]
fn a_stored_value_of_version_2_applies_only_once_the_upgrade_is_finalised() {
    let mut state = state();
    let queue =
        state.apply(declare("quorum", &json!({"delivery-rate": "9/d"}))).unwrap().queue.unwrap();
    assert_eq!(state.effective_queue(&queue).scheduling.rate, None);
    state.apply(Command::RaiseVersion(V2)).unwrap();
    assert_eq!(state.effective_queue(&queue).scheduling.rate, rate("9/d", 1));
}
