//! Round trips of the state through a store.

use std::sync::Arc;

use proptest::prelude::*;
use serde_json::json;

use crate::command::{Command, DeclareQueue};
use crate::coordination::CoordinationCommand;
use crate::fixture::{
    StateExt, exchange, exclusive, integer, policy, put_node, queue, records, state, table,
    to_exchange, to_queue,
};
use crate::objects::binding::Binding;
use crate::objects::limit::{UserLimit, VhostLimit};
use crate::objects::parameter::{GlobalParameter, Parameter};
use crate::objects::permission::TopicPermission;
use crate::objects::vhost::Vhost;
use crate::outcome::Outcome;
use crate::routes::content::NoContent;
use crate::state::State;
use crate::store::{self, KvStore, MemoryStore, StoreError, WriteOp};

/// Returns commands that create objects of many different types.
fn sample_commands() -> Vec<Command> {
    let user = |command: fn(Arc<str>) -> Command| command("u".into());
    let mut unusual_arguments = table([("x", integer(1))]);
    unusual_arguments.insert("f".into(), amq_protocol_types::AMQPValue::Double(f64::NAN));
    unusual_arguments
        .insert("b".into(), amq_protocol_types::AMQPValue::LongString(vec![0xff, 0].into()));
    vec![
        Command::PutVhost(Vhost { tags: vec!["a".into()], ..Vhost::named("v\0/ü") }),
        user(|name| {
            Command::PutUser(crate::objects::user::User {
                incarnation: 0,
                password_changes: 0,
                name,
                password_hash: "AAAA".into(),
                hashing_algorithm: crate::objects::user::HashingAlgorithm::Sha512,
                tags: vec!["monitoring".into(), "custom".into()],
            })
        }),
        user(|user| {
            Command::PutPermission(crate::objects::permission::Permission {
                vhost: "/".into(),
                user,
                configure: "^a".into(),
                write: String::new(),
                read: ".*".into(),
            })
        }),
        user(|user| {
            Command::PutTopicPermission(TopicPermission {
                vhost: "/".into(),
                user,
                exchange: "amq.topic".into(),
                write: "^{username}".into(),
                read: ".*".into(),
            })
        }),
        user(|user| Command::PutUserLimit { user, limit: UserLimit::MaxChannels, value: 3 }),
        Command::PutVhostLimit { vhost: "/".into(), limit: VhostLimit::MaxQueues, value: 30 },
        Command::PutPolicy(policy("p", "^q", 1, json!({"alternate-exchange": "amq.fanout"}))),
        Command::PutOperatorPolicy(policy("p", "^q", 1, json!({"max-length": 2}))),
        Command::PutParameter(Parameter {
            component: "c".into(),
            vhost: "/".into(),
            name: "n".into(),
            value: json!([1, 2.5, null]),
        }),
        Command::PutGlobalParameter(GlobalParameter {
            name: "cluster_name".into(),
            value: json!("c"),
        }),
        Command::DeclareExchange(exchange("qx", "topic")),
        Command::DeclareExchange(exchange("y", "headers")),
        Command::DeclareQueue(DeclareQueue { arguments: unusual_arguments.clone(), ..queue("q1") }),
        Command::DeclareQueue(exclusive("q2", 7)),
        Command::Bind(to_queue("qx", "a.*", "q1")),
        Command::Bind(to_exchange("qx", "a.#", "y")),
        Command::Bind(Binding { arguments: unusual_arguments, ..to_queue("y", "", "q2") }),
        Command::Bind(to_queue("amq.fanout", "", "q2")),
        Command::Coordinate(CoordinationCommand::Acquire {
            id: "j".into(),
            node: u64::MAX,
            boot: 1,
            attempt: 1,
            lease_ms: 2000,
        }),
        Command::Coordinate(CoordinationCommand::Create {
            id: "j".into(),
            initial_node: 7,
            incarnation: 1,
        }),
        Command::Coordinate(CoordinationCommand::Renew { id: "j".into(), token: 1 }),
        Command::Coordinate(CoordinationCommand::CompareAndSet {
            id: "j".into(),
            incarnation: 1,
            expected: 0,
            new: -1,
            token: 1,
        }),
        Command::Coordinate(CoordinationCommand::Release { id: "j".into(), token: 1 }),
        Command::Coordinate(CoordinationCommand::Force {
            id: "k".into(),
            expected: None,
            value: i64::MAX,
            incarnation: u64::MAX,
            adopted_incarnation: 3,
            initial_node: 7,
        }),
        Command::Coordinate(CoordinationCommand::SetClusterId { cluster_id: 5 }),
    ]
}

fn load(kv: &dyn KvStore) -> (State, u64) {
    store::load(kv).unwrap().unwrap()
}

/// Asserts that loading the store yields `state` and `applied`.
fn check_round_trip(kv: &dyn KvStore, state: &State, applied: u64) {
    let (loaded, position) = load(kv);
    assert_eq!(position, applied);
    assert_eq!(records(&loaded), records(state));
    let queues = |state: &State| -> Vec<_> { state.all_queues().map(|queue| queue.id).collect() };
    assert_eq!(queues(&loaded), queues(state));
}

#[test]
fn objects_round_trip_through_store() {
    let kv = &MemoryStore::new();
    assert!(store::load(kv).unwrap().is_none());
    let mut state = state();
    store::save_all(kv, &state, 3).unwrap();
    for (applied, command) in (4..).zip(sample_commands()) {
        let outcome = state.apply(command).unwrap();
        store::save(kv, &outcome, applied).unwrap();
        check_round_trip(kv, &state, applied);
    }
    assert_eq!(store::last_applied(kv).unwrap(), Some(3 + sample_commands().len() as u64));
    let (mut loaded, _) = load(kv);
    assert_eq!(
        loaded.route_to_names("qx", "a.b", &NoContent),
        state.route_to_names("qx", "a.b", &NoContent)
    );
    assert_eq!(loaded.route_to_names("qx", "none", &NoContent), ["q2"], "alternate by policy");
    assert!(loaded.access("u", "/").unwrap().has_topic_permissions());
    // The queue ID counter survives the deletion of the newest queue.
    assert_eq!(loaded.add_queue("new").id, state.add_queue("new").id);
    // `save_all` removes stale records.
    state.apply(Command::DeleteVhost { name: "/".into() }).unwrap();
    store::save_all(kv, &state, 99).unwrap();
    check_round_trip(kv, &state, 99);
}

#[test]
fn refused_command_advances_position() {
    let kv = MemoryStore::new();
    store::save_all(&kv, &state(), 3).unwrap();
    store::save(&kv, &Outcome::default(), 4).unwrap();
    assert_eq!(store::last_applied(&kv).unwrap(), Some(4));
}

#[test]
fn a_record_of_older_backups_is_skipped() {
    let kv = MemoryStore::new();
    store::save_all(&kv, &state(), 3).unwrap();
    kv.put(b"a\0\x011", b"\x011").unwrap();
    check_round_trip(&kv, &state(), 3);
}

#[test]
fn corrupt_records_are_reported() {
    let kv = MemoryStore::new();
    store::save_all(&kv, &state(), 3).unwrap();
    for (key, value, expected) in [
        (
            &b"N\0\x01/\0\x01q"[..],
            &b"\x01{"[..],
            "failed to load metadata record N\\x00\\x01/\\x00\\x01q",
        ),
        (b"D\0\x01u", b"\x02{}", "unsupported version 2 (expected 1)"), (b"z", b"", "unknown record type"),
        (b"F", b"", "empty"),
        (
            b"N\0\x01v\0\x01q",
            b"\x01{\"id\":2000,\"vhost\":\"v\",\"name\":\"q\",\"kind\":\"classic\",\"durable\":true,\
              \"auto_delete\":false,\"arguments\":\"\",\"user_who_performed_action\":\"u\"}",
            "vhost is missing",
        ),
        (
            b"O",
            b"\x01{\"vhost\":\"/\",\"source\":\"amq.direct\",\"destination\":{\"queue\":\"none\"},\
              \"routing_key\":\"k\",\"arguments\":\"\"}",
            "binding source or destination is missing",
        ),
    ] {
        kv.put(key, value).unwrap();
        let StoreError { reason } = store::load(&kv).unwrap_err();
        assert!(reason.contains(expected), "{reason}");
        kv.write(vec![WriteOp::Delete(key.to_vec())]).unwrap();
    }
    assert!(store::load(&kv).unwrap().is_some());
}

/// A parameter at the nesting limit can be decoded from both the journal and the store.
#[test]
fn maximum_nesting_round_trips() {
    let nested = |levels: usize| (1..levels).fold(json!(1), |inner, _| json!([inner]));
    let put = |value| {
        let parameter =
            Parameter { component: "shovel".into(), vhost: "/".into(), name: "s".into(), value };
        Command::PutParameter(parameter)
    };
    let put_global =
        |value| Command::PutGlobalParameter(GlobalParameter { name: "g".into(), value });
    let kv = MemoryStore::new();
    let mut state = state();
    store::save_all(&kv, &state, 0).unwrap();
    for (applied, command) in [(1, put(nested(64))), (2, put_global(nested(64)))] {
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
        let outcome = state.apply(command).unwrap();
        store::save(&kv, &outcome, applied).unwrap();
        check_round_trip(&kv, &state, applied);
    }
    for command in [put(nested(65)), put_global(nested(65)), put(nested(127))] {
        let refusal = state.expect_refusal(command);
        assert_eq!(refusal.kind, crate::refusal::RefusalKind::Invalid);
        assert_eq!(refusal.text, "the value is nested deeper than 64");
    }
}

proptest! {
    /// The leader applies the original command and followers apply the decoded command, so the two
    /// must be equal.
    #[test]
    fn floats_round_trip_exactly(number in any::<f64>()) {
        let value = json!({"n": number});
        let command =
            Command::PutGlobalParameter(GlobalParameter { name: "g".into(), value });
        prop_assert_eq!(Command::decode(&command.encode()), Ok(command));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    /// For any command sequence, including refused commands, the saved outcomes match the state,
    /// and replaying the encoded commands reaches the same state.
    #[test]
    fn outcome_records_keep_store_in_sync(
        picks in proptest::collection::vec((any::<proptest::sample::Index>(), 0..8u8), 0..60)
    ) {
        let kv = MemoryStore::new();
        let mut state = state();
        let mut replica = state.clone();
        store::save_all(&kv, &state, 0).unwrap();
        let (vhost, name) = (Arc::<str>::from("/"), Arc::<str>::from("p"));
        for (applied, (pick, kind)) in (1..).zip(picks) {
            let sample = pick.get(&sample_commands()).clone();
            let command = match (kind, sample) {
                (0, Command::DeclareQueue(object)) => {
                    Command::DeleteQueue { vhost: object.vhost, name: object.name, id: None, term: None }
                }
                (0, Command::DeclareExchange(object)) => {
                    Command::DeleteExchange { vhost: object.vhost, name: object.name, if_unused: true }
                }
                (0 | 1, Command::Bind(binding)) => Command::Unbind(binding),
                (0, Command::PutPolicy(_)) => {
                    Command::DeletePolicy { vhost: vhost.clone(), name: name.clone() }
                }
                (0, Command::PutUser(user)) => Command::DeleteUser { name: user.name },
                (0, Command::PutVhost(object)) => Command::DeleteVhost { name: object.name },
                (0, Command::PutGlobalParameter(_)) => put_node(7, "a", applied),
                (_, sample) => sample,
            };
            let decoded = Command::decode(&command.encode()).unwrap();
            let outcome = state.apply(command).unwrap_or_default();
            prop_assert_eq!(records(&state), {
                let outcome = replica.apply(decoded).unwrap_or_default();
                drop(outcome);
                records(&replica)
            });
            store::save(&kv, &outcome, applied).unwrap();
            check_round_trip(&kv, &state, applied);
        }
    }
}
