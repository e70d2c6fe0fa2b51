use amq_protocol_types::DecimalValue;
use bytes::BytesMut;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::json;

use super::*;
use crate::command::{DeclareExchange, DeclareQueue};
use crate::fixture::{
    StateExt, exchange, policy, queue, records, state, table, text, to_exchange, to_queue,
};
use crate::objects::Name;
use crate::objects::parameter::GlobalParameter;
use crate::objects::permission::{Permission, TopicPermission};
use crate::objects::policy::{ApplyTo, Policy};
use crate::objects::user::{HashingAlgorithm, User};
use crate::objects::vhost::Vhost;
use crate::store::{self, MemoryStore, dump};

fn string() -> impl Strategy<Value = String> {
    // The JSON parser treats the last string specially if it is the first key of an object.
    let special = select(vec!["", "1", "q", "\0\"\\", "(?!a)", "$serde_json::private::RawValue"]);
    prop_oneof![special.prop_map(str::to_owned), ".{0,8}"]
}

/// Generates depths that are shallow, near `MAX_DEPTH`, or near the JSON parser's limit.
fn depth() -> impl Strategy<Value = usize> {
    prop_oneof![3 => 0..2usize, 1 => 58..68usize, 1 => 120..130usize]
}

fn json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        any::<f64>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        string().prop_map(Value::from),
    ];
    let tree = leaf.prop_recursive(2, 8, 3, |inner| {
        vec((string(), inner), 0..3).prop_map(|fields| Value::Object(fields.into_iter().collect()))
    });
    (tree, depth()).prop_map(|(tree, depth)| nested(tree, depth))
}

fn nested(value: Value, depth: usize) -> Value {
    (0..depth).fold(value, |inner, _| Value::Array(vec![inner]))
}

fn arguments() -> impl Strategy<Value = FieldTable> {
    let leaf = prop_oneof![
        Just(AMQPValue::Void),
        proptest::num::f64::ANY.prop_map(AMQPValue::Double),
        any::<i16>().prop_map(AMQPValue::ShortInt),
        any::<u64>().prop_map(AMQPValue::Timestamp),
        any::<(u8, u32)>()
            .prop_map(|(scale, value)| AMQPValue::DecimalValue(DecimalValue { scale, value })),
        vec(any::<u8>(), 0..8).prop_map(|bytes| AMQPValue::LongString(bytes.into())),
        string().prop_map(|text| AMQPValue::ShortString(text.into())),
    ];
    (string(), leaf, depth()).prop_map(|(key, leaf, depth)| {
        let value = (0..depth).fold(leaf, |inner, _| AMQPValue::FieldArray(vec![inner].into()));
        table([(&key, value)])
    })
}

/// Every kind of command that stores text or values chosen by a client, and their deletions.
fn command() -> impl Strategy<Value = Command> {
    (0..15, string(), string(), json(), arguments()).prop_map(
        |(kind, id, text, value, arguments)| {
            let (vhost, user, name) = ("/".into(), "guest".into(), id.as_str().into());
            let (write, read) = (text.clone(), id.clone());
            match kind {
                0 => Command::PutPolicy(policy(
                    &id,
                    &text,
                    0,
                    json!({"dead-letter-exchange": value}),
                )),
                1 => Command::PutOperatorPolicy(policy(
                    &id,
                    &text,
                    0,
                    json!({"delivery-limit": value}),
                )),
                2 => Command::PutParameter(Parameter { component: "c".into(), vhost, name, value }),
                3 => Command::PutGlobalParameter(GlobalParameter { name, value }),
                4 => Command::DeclareQueue(DeclareQueue { arguments, ..queue(&id) }),
                5 => Command::DeclareExchange(DeclareExchange {
                    arguments,
                    ..exchange(&id, "topic")
                }),
                6 => Command::Bind(Binding { arguments, ..to_queue("amq.match", &text, "q") }),
                7 => Command::PutVhost(Vhost { description: text, ..Vhost::named(id) }),
                8 => {
                    Command::PutPermission(Permission { vhost, user, configure: text, write, read })
                }
                9 => Command::PutTopicPermission(TopicPermission {
                    vhost,
                    user,
                    exchange: name,
                    write,
                    read,
                }),
                10 => Command::PutUser(User {
                    incarnation: 0,
                    password_changes: 0,
                    name,
                    password_hash: text,
                    hashing_algorithm: HashingAlgorithm::Md5,
                    tags: vec![id],
                }),
                11 => Command::DeleteQueue { vhost, name, id: None, term: None },
                12 => Command::DeleteExchange { vhost, name, if_unused: false },
                13 => Command::DeletePolicy { vhost, name },
                _ => Command::DeleteParameter { component: "c".into(), vhost, name },
            }
        },
    )
}

proptest! {
    #[test]
    fn accepted_commands_decode_from_log_store_and_snapshot(commands in vec(command(), 1..16)) {
        let mut leader = state();
        leader.add_queue("q");
        let (mut follower, kv) = (leader.clone(), MemoryStore::new());
        store::save_all(&kv, &leader, 1).unwrap();
        for command in commands {
            let Ok(bytes) = command.encode_checked() else { continue };
            let replayed = follower.apply(Command::decode(&bytes).unwrap());
            prop_assert_eq!(leader.apply(command).err(), replayed.as_ref().err().cloned());
            if let Ok(outcome) = replayed {
                store::save(&kv, &outcome, 1).unwrap();
            }
        }
        let mut snapshot = BytesMut::new();
        dump::write(&leader, &mut snapshot);
        let expected = records(&leader);
        for copy in [follower, dump::read(&snapshot).unwrap(), store::load(&kv).unwrap().unwrap().0] {
            prop_assert_eq!(&records(&copy), &expected);
            for (name, vhost) in &leader.vhosts {
                prop_assert_eq!(&copy.vhosts[name].holdings, &vhost.holdings);
            }
        }
    }
}

#[test]
fn size_depth_and_validity_are_checked_before_proposing() {
    let put = |pattern, definition| Command::PutPolicy(policy("p", pattern, 0, definition));
    let arguments = table([("k", AMQPValue::FieldArray(vec![AMQPValue::Void; 5000].into()))]);
    let oversized = Vhost { description: "x".repeat(MAX_COMMAND_BYTES), ..Vhost::named("v") };
    for (command, reason) in [
        (put("x", json!({"k": nested(json!(1), 125)})), "nested deeper"),
        (put("x", json!({"k": 1})), "not recognised"),
        (put("a{99999}", json!({"expires": 1})), "too complex"),
        (Command::DeclareQueue(DeclareQueue { arguments, ..queue("q") }), "when parsed"),
        (Command::PutVhost(Vhost::named("v".repeat(MAX_NAME_BYTES + 1))), "name is longer"),
        (Command::PutVhost(oversized), "change is larger"),
    ] {
        let refusal = command.encode_checked().unwrap_err();
        assert!(refusal.text.contains(reason), "{refusal}");
    }
}

/// Room for 200 classic queues.
const CAPACITY: usize = 200 * CLASSIC_QUEUE_BYTES;

fn declare_as(user: &str, vhost: &str, name: &str) -> Command {
    Command::DeclareQueue(DeclareQueue { user: user.into(), vhost: vhost.into(), ..queue(name) })
}

fn submit(state: &mut State, command: Command) -> Result {
    state.check_limits(&command, Limits::Client, CAPACITY)?;
    state.apply(command).map(drop)
}

/// Submits commands until one is refused. Returns how many were accepted, and the reason.
fn fill(state: &mut State, command: impl Fn(&str) -> Command) -> (usize, String) {
    let refused = |number: usize| {
        submit(state, command(&number.to_string())).err().map(|refusal| (number, refusal.text))
    };
    (0..10_000).find_map(refused).unwrap()
}

fn largest_holders(state: &State) -> [Option<String>; 2] {
    state.capacity_reports(CAPACITY).map(|report| report.largest.map(|holder| holder.name))
}

#[test]
fn user_with_the_most_queues_is_refused_first_in_every_vhost() {
    let mut state = state();
    state.apply(Command::PutVhost(Vhost::named("other"))).unwrap();
    let (count, reason) = fill(&mut state, |name| declare_as("leaky", "/", name));
    assert_eq!(count, 180);
    assert!(reason.contains("queues is exhausted for user 'leaky', which holds 90%"), "{reason}");
    assert_eq!(largest_holders(&state), [Some("user 'leaky'".to_owned()), None]);

    let mut snapshot = BytesMut::new();
    dump::write(&state, &mut snapshot);
    let mut state = dump::read(&snapshot).unwrap();
    let delayed = DeclareExchange {
        user: "leaky".into(),
        arguments: table([("x-delayed-type", text("direct"))]),
        ..exchange("x", "x-delayed-message")
    };
    for command in [declare_as("leaky", "other", "q"), Command::DeclareExchange(delayed)] {
        assert!(submit(&mut state, command.clone()).unwrap_err().text.contains("is exhausted"));
        assert_eq!(state.check_limits(&command, Limits::Import, CAPACITY), Ok(()));
    }
    for (user, vhost, name) in [("leaky", "/", "0"), ("app", "/", "q"), ("app", "other", "q")] {
        assert_eq!(submit(&mut state, declare_as(user, vhost, name)), Ok(()));
    }
    state.apply(Command::DeleteVhost { name: "/".into() }).unwrap();
    assert_eq!(submit(&mut state, declare_as("leaky", "other", "next")), Ok(()));
}

#[test]
fn quorum_queue_counts_as_two_classic_queues() {
    let declare = |name: &str| {
        let arguments = table([("x-queue-type", text("quorum"))]);
        Command::DeclareQueue(DeclareQueue { arguments, ..queue(name) })
    };
    assert_eq!(fill(&mut state(), declare).0, 90);
}

#[test]
fn bindings_count_against_the_user_of_their_queue() {
    let mut state = state();
    for user in ["leaky", "app"] {
        state.apply(declare_as(user, "/", user)).unwrap();
    }
    let bind = |key: &str, queue: &str| Command::Bind(to_queue("amq.direct", key, queue));
    let (_, reason) = fill(&mut state, |key| bind(key, "leaky"));
    assert!(reason.contains("objects is exhausted for user 'leaky'"), "{reason}");
    assert_eq!(largest_holders(&state), [None, Some("user 'leaky'".to_owned())]);
    for command in [
        bind("0", "leaky"),
        declare_as("leaky", "/", "q"),
        bind("0", "app"),
        Command::Bind(to_exchange("amq.direct", "k", "amq.topic")),
        Command::DeclareExchange(exchange("x", "direct")),
        Command::PutPolicy(policy("p", "q", 0, json!({"max-length": 1}))),
    ] {
        assert_eq!(submit(&mut state, command), Ok(()));
    }
    let (vhost, name) = ("/".into(), "leaky".into());
    state.apply(Command::DeleteQueue { vhost, name, id: None, term: None }).unwrap();
    assert_eq!(state.held(OBJECTS, "user 'leaky'"), 0);
}

#[test]
fn limited_vhost_gets_only_a_share_of_the_capacity() {
    let large = |number: usize| {
        let arguments = table([("k", text(&"x".repeat(250 << 10)))]);
        Command::DeclareExchange(DeclareExchange {
            arguments,
            ..exchange(&number.to_string(), "direct")
        })
    };
    // An exchange takes about a quarter of a MiB.
    for (limit_mib, capacity_mib, expected) in
        [(-1, 64, 99), (1, 1024, 16), (256, 1024, 33), (4096, 128, 65)]
    {
        let (mut state, capacity) = (state(), capacity_mib << 20);
        let (limit, value) = (VhostLimit::MaxStorageBytes, limit_mib << 20);
        state.apply(Command::PutVhostLimit { vhost: "/".into(), limit, value }).unwrap();
        let is_added = |number: &usize| {
            let command = large(*number);
            state.check_share(&command, capacity).and_then(|()| state.apply(command)).is_ok()
        };
        assert_eq!((0..99).take_while(is_added).count(), expected, "{limit_mib} MiB");
        assert_eq!(state.check_share(&large(0), capacity), Ok(()), "the exchange exists");
        assert_eq!(state.check_share(&Command::DeclareQueue(queue("q")), capacity), Ok(()));
        let put = Command::PutPolicy(policy("p", "q", 0, json!({"max-length": 1})));
        assert_eq!(state.check_share(&put, capacity), Ok(()));
    }
}

#[test]
fn declaration_without_an_effect_is_refused_if_a_race_could_give_it_one() {
    let mut state = state();
    let arguments = table([("k", text(&"x".repeat(250 << 10)))]);
    let large = |name: &str| {
        let arguments = arguments.clone();
        Command::DeclareExchange(DeclareExchange { arguments, ..exchange(name, "direct") })
    };
    let (limit, value) = (VhostLimit::MaxStorageBytes, 1);
    state.apply(Command::PutVhostLimit { vhost: "/".into(), limit, value }).unwrap();
    state.apply(Command::DeclareExchange(exchange("small", "direct"))).unwrap();
    state.add_queue("q");
    (0..16).for_each(|number| drop(state.apply(large(&number.to_string())).unwrap()));
    let large_queue = DeclareQueue { arguments: arguments.clone(), ..queue("q") };
    for command in [large("small"), Command::DeclareQueue(large_queue)] {
        assert!(!state.clone().apply(command.clone()).unwrap().created);
        assert!(
            state.check_share(&command, 0).is_err()
                && state.check_capacity(&command, Limits::Client, 0).is_err()
        );
    }
}

#[test]
fn work_of_matching_policies_is_bounded_per_vhost() {
    let put = |name: &str, pattern: &str| {
        Command::PutPolicy(policy(name, pattern, 0, json!({"max-length": 1})))
    };
    let long_name = |number: usize| format!("{number:a>255}");
    let mut state = state();
    let backtracking = put("p", r"(?:(?=(?:(.*)){150}\d$)a|a)*(?=y)");
    assert!(state.check_matching_work(&backtracking).unwrap_err().text.contains("linear time"));
    (0..5000).for_each(|number| drop(state.add_queue(&long_name(number))));
    // These match no queue type, which keeps the test fast.
    let on_exchanges = |number: usize| {
        let policy = policy(&number.to_string(), "x", 0, json!({"alternate-exchange": "a"}));
        Command::PutPolicy(Policy { apply_to: ApplyTo::Exchanges, ..policy })
    };
    while state.check_matching_work(&on_exchanges(state.policies("/").count())).is_ok() {
        state.apply(on_exchanges(state.policies("/").count())).unwrap();
    }
    assert!((50..100).contains(&state.policies("/").count()));
    // An import can exceed the limit. Then only what adds no work is accepted.
    (1000..1020).for_each(|number| drop(state.apply(on_exchanges(number)).unwrap()));
    let declare = |number| Command::DeclareQueue(queue(&long_name(number)));
    assert_eq!(state.check_matching_work(&declare(5000)).unwrap_err().code, 406);
    assert_eq!(state.check_matching_work(&declare(0)), Ok(()));
    assert_eq!(state.check_matching_work(&on_exchanges(0)), Ok(()));
}

proptest! {
    #[test]
    fn stored_policies_equal_those_of_a_fresh_match(
        steps in vec((0..4u8, select(vec!["a", "b", "ab"]), select(vec!["", "^a", "b"]), 0..2i64), 0..24),
    ) {
        let mut state = state();
        for (action, name, pattern, priority) in steps {
            let (vhost, definition) = (Name::from("/"), json!({"max-length": 1}));
            let before = state.clone();
            let command = match action {
                0 => Command::PutPolicy(policy(name, pattern, priority, definition)),
                1 => Command::DeletePolicy { vhost, name: name.into() },
                2 => Command::DeclareQueue(queue(name)),
                _ => Command::DeleteQueue { vhost, name: name.into(), id: None, term: None },
            };
            let Ok(outcome) = state.apply(command) else { continue };
            for queue in state.queues("/") {
                let fresh = state.vhosts["/"].policy_for_new_queue(queue.kind, &queue.name);
                let stored = state.effective_queue(queue).policy;
                prop_assert_eq!(stored.as_ref(), fresh.map(|policy| &policy.name));
                if action < 2 && before.effective_queue(queue).policy != stored {
                    prop_assert!(outcome.queues_changed.contains(&queue.id));
                }
            }
        }
    }
}
