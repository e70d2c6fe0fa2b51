use amq_protocol_types::FieldTable;
use serde_json::{Value, json};

use super::*;
use crate::command::{Command, DeclareQueue};
use crate::fixture::{StateExt, integer, queue, state, table, text};
use crate::objects::policy::{ApplyTo, Policy};

fn finalised() -> State {
    let mut state = state();
    state.apply(Command::RaiseVersion(V2)).unwrap();
    state
}

fn declare(state: &mut State, name: &str, arguments: FieldTable) -> Arc<Queue> {
    let declare = DeclareQueue { arguments, ..queue(name) };
    state.apply(Command::DeclareQueue(declare)).unwrap().queue.unwrap()
}

fn safeguards(state: &State, queue: &Queue) -> Safeguards {
    state.effective_queue(queue).safeguards.unwrap()
}

fn policy(name: &str, pattern: &str, priority: i64, definition: &Value) -> Policy {
    Policy {
        owner: None,
        vhost: "/".into(),
        name: name.into(),
        pattern: pattern.into(),
        definition: definition.as_object().unwrap().clone(),
        priority,
        apply_to: ApplyTo::All,
    }
}

fn declare_store(state: &mut State) -> Arc<Queue> {
    let declare = Command::DeclareQueue(DeclareQueue::set_aside_store("/".into()));
    state.apply(declare).unwrap().queue.unwrap()
}

#[test]
fn finalising_an_upgrade_gives_every_queue_its_safeguards() {
    let mut state = state();
    let queue = state.add_queue("q");
    assert_eq!(state.effective_queue(&queue).safeguards, None);
    let store = Command::DeclareQueue(DeclareQueue::set_aside_store("/".into()));
    assert!(state.check_features(&store).is_err());
    let outcome = state.apply(Command::RaiseVersion(V2)).unwrap();
    assert_eq!(outcome.queues_changed, [queue.id]);
    assert!(state.effective_queue(&queue).safeguards.is_some());
    assert!(state.check_features(&store).is_ok());
}

#[test]
fn only_a_delivery_limit_that_somebody_set_discards() {
    let mut state = finalised();
    let quorum = || ("x-queue-type", text("quorum"));
    let limit = || ("x-delivery-limit", integer(3));
    let ordered = || ("x-group-by", text("routing-key"));
    let exchange = ("x-dead-letter-exchange", text("dlx"));
    let chosen = policy("p", "^by-policy$", 0, &json!({"delivery-limit": 20}));
    state.apply(Command::PutPolicy(chosen)).unwrap();
    for (name, arguments, expected) in [
        ("default", table([quorum()]), AtLimit::SetAside),
        ("by-argument", table([quorum(), limit()]), AtLimit::Discard),
        ("by-policy", table([quorum()]), AtLimit::Discard),
        ("ordered", table([quorum(), ordered(), limit()]), AtLimit::Park),
        ("ordered-with-exchange", table([quorum(), ordered(), exchange]), AtLimit::SetAside),
    ] {
        let queue = declare(&mut state, name, arguments);
        assert_eq!(safeguards(&state, &queue).at_delivery_limit, expected, "{name}");
    }
}

#[test]
fn only_an_explicit_at_most_once_strategy_discards_dead_letters() {
    let mut state = finalised();
    let exchange = || ("x-dead-letter-exchange", text("dlx"));
    let default = declare(&mut state, "default", table([exchange()]));
    assert_eq!(safeguards(&state, &default).dead_letters, DeadLetterFallback::SetAside);
    let strategy = ("x-dead-letter-strategy", text("at-most-once"));
    let arguments = table([("x-queue-type", text("quorum")), exchange(), strategy]);
    let chosen = declare(&mut state, "chosen", arguments);
    assert_eq!(safeguards(&state, &chosen).dead_letters, DeadLetterFallback::Discard);
}

#[test]
fn a_queue_that_its_dead_letter_policy_skips_sets_all_dead_letters_aside() {
    let mut state = finalised();
    let before = state.add_queue("before");
    let definition = json!({"dead-letter-exchange": "dlx", "delivery-limit": 5});
    let outcome = state.apply(Command::PutPolicy(policy("dlx", "", 1, &definition))).unwrap();
    assert_eq!(outcome.queues_changed, [before.id]);
    let after = state.add_queue("after");
    let fallback = |state: &State| [&before, &after].map(|it| safeguards(state, it).dead_letters);
    assert_eq!(fallback(&state), [DeadLetterFallback::PolicySkipped; 2]);

    // A policy of a higher priority would have applied anyway.
    let limit = json!({"max-length": 5});
    state.apply(Command::PutPolicy(policy("low", "before", 0, &limit))).unwrap();
    state.apply(Command::PutPolicy(policy("high", "after", 2, &limit))).unwrap();
    assert_eq!(fallback(&state), [DeadLetterFallback::PolicySkipped, DeadLetterFallback::SetAside]);

    state.apply(Command::DeletePolicy { vhost: "/".into(), name: "dlx".into() }).unwrap();
    assert_eq!(fallback(&state), [DeadLetterFallback::SetAside; 2]);
}

#[test]
fn a_store_takes_only_the_length_limits_of_an_operator_policy_that_names_it() {
    let mut state = finalised();
    let store = declare_store(&mut state);
    let definition = json!({"max-length": 8, "message-ttl": 1});
    let limits = |state: &State| {
        let settings = state.effective_queue(&store);
        (settings.max_length, settings.max_bytes, settings.ttl)
    };
    state.apply(Command::PutPolicy(policy("p", r"^amq\.set-aside$", 0, &definition))).unwrap();
    state.apply(Command::PutOperatorPolicy(policy("all", ".*", 0, &definition))).unwrap();
    assert_eq!(limits(&state), (Some(DEFAULT_MAX_LENGTH), Some(DEFAULT_MAX_BYTES), None));

    let named = policy("named", r"^amq\.set-aside$", 0, &definition);
    state.apply(Command::PutOperatorPolicy(named)).unwrap();
    let (vhost, limit) = ("/".into(), VhostLimit::MaxStorageBytes);
    let outcome = state.apply(Command::PutVhostLimit { vhost, limit, value: 4000 }).unwrap();
    assert_eq!(outcome.queues_changed, [store.id]);
    assert_eq!(limits(&state), (Some(8), Some(1000), None));
}

#[test]
fn a_store_does_not_count_towards_the_queue_limit() {
    let mut state = finalised();
    state.add_queue("first");
    let limit =
        |value| Command::PutVhostLimit { vhost: "/".into(), limit: VhostLimit::MaxQueues, value };
    state.apply(limit(1)).unwrap();
    declare_store(&mut state);
    state.apply(limit(2)).unwrap();
    state.add_queue("second");
    assert!(state.apply(Command::DeclareQueue(queue("third"))).is_err());
}
