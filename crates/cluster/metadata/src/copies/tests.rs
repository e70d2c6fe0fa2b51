use model::id::NodeId;
use serde_json::json;

use super::*;
use crate::command::{Command, ConversionChange, MemberRef};
use crate::fixture::{StateExt, exclusive, put_node, queue, state};
use crate::objects::policy::ApplyTo;
use crate::objects::queue::Location;
use crate::placement::{self, Condition, Defaults, Locator};

fn cluster(nodes: u64, version: u8) -> State {
    let mut state = state();
    for id in 1..=nodes {
        let Command::PutNode(mut put) = put_node(id, &format!("n{id}"), 1) else { unreachable!() };
        put.max_version = Some(V2);
        state.apply(Command::PutNode(put)).unwrap();
    }
    state.apply(Command::RaiseVersion(version)).unwrap();
    state
}

fn policy(definition: &Value) -> Policy {
    Policy {
        vhost: "/".into(),
        name: "ha".into(),
        pattern: ".*".into(),
        apply_to: ApplyTo::All,
        definition: definition.as_object().unwrap().clone(),
        priority: 0,
        owner: None,
    }
}

/// Declares a queue through node 2.
fn declare(state: &mut State, mut declare: DeclareQueue, classic_group_size: u64) -> Queue {
    let defaults = Defaults { group_size: 3, classic_group_size, locator: Locator::ClientLocal };
    placement::place(state, NodeId(2), &mut declare, defaults, |_| Condition::Healthy);
    Queue::clone(&state.apply(Command::DeclareQueue(declare)).unwrap().queue.unwrap())
}

#[test]
fn a_durable_queue_has_copies_on_three_finalised_nodes() {
    let replicated = declare(&mut cluster(3, V2), queue("q"), 3);
    assert_eq!((replicated.kind, replicated.location()), (QueueKind::Classic, Location::RaftGroup));
    assert_eq!((replicated.members.len(), replicated.home), (3, NodeId(2)));
    assert_eq!(replicated.keyspace(NodeId(9)), None);
    for (nodes, version, setting) in [(2, V2, 3), (3, 1, 3), (3, V2, 1)] {
        let single = declare(&mut cluster(nodes, version), queue("q"), setting);
        assert_eq!(single.location(), Location::Node(NodeId(2)), "{nodes} {version} {setting}");
    }
}

#[test]
fn temporary_queues_have_one_copy_whatever_the_policy() {
    let mut state = cluster(3, V2);
    state.apply(Command::PutPolicy(policy(&json!({"ha-mode": "all"})))).unwrap();
    let transient = DeclareQueue { durable: false, ..queue("transient") };
    let exclusive = DeclareQueue { durable: true, ..exclusive("exclusive", 1) };
    for single in [transient, exclusive] {
        let single = declare(&mut state, single, 3);
        assert!(!single.has_raft_group(), "{}", single.name);
        assert_eq!(state.target_copies(&single, 3), 1);
    }
}

#[test]
fn policies_override_the_setting_within_the_number_of_nodes() {
    let exactly = |count| json!({"ha-mode": "exactly", "ha-params": count});
    let cases = [
        (exactly(1), None, 3, 1),
        (exactly(2), None, 1, 3),
        (exactly(4), None, 1, 5),
        (exactly(100), None, 1, 5),
        (json!({"ha-mode": "all"}), None, 1, 3),
        (json!({"ha-mode": "nodes", "ha-params": ["rabbit@a"]}), None, 5, 5),
        (exactly(1), Some(json!({"ha-mode": "all"})), 1, 3),
        (exactly(5), Some(exactly(1)), 3, 1),
        (exactly(1), Some(json!({"max-length": 5})), 3, 1),
    ];
    for (regular, operator, setting, copies) in cases {
        let mut state = cluster(6, V2);
        state.apply(Command::PutPolicy(policy(&regular))).unwrap();
        if let Some(operator) = &operator {
            state.apply(Command::PutOperatorPolicy(policy(operator))).unwrap();
        }
        let queue = declare(&mut state, queue("q"), setting);
        let found =
            (state.storing_nodes(&queue).len() as u64, state.target_copies(&queue, setting));
        assert_eq!(found, (copies, copies), "{regular} {operator:?}");
    }
}

#[test]
fn inconsistent_keys_are_refused() {
    for (definition, problem) in [
        (json!({"ha-sync-mode": "automatic"}), "need ha-mode"),
        (json!({"ha-mode": "some"}), "not a valid ha-mode"),
        (json!({"ha-mode": "all", "ha-params": 2}), "takes no ha-params"),
        (json!({"ha-mode": "exactly"}), "positive integer"),
        (json!({"ha-mode": "exactly", "ha-params": 0}), "positive integer"),
        (json!({"ha-mode": "nodes", "ha-params": []}), "list of node names"),
        (json!({"ha-mode": "all", "ha-promote-on-failure": "never"}), "ha-promote-on-failure"),
    ] {
        let refusal = cluster(3, V2).expect_refusal(Command::PutPolicy(policy(&definition)));
        assert!(refusal.text.contains(problem), "{definition}: {refusal}");
    }
}

#[test]
fn the_keys_and_homes_wait_for_the_finalised_upgrade() {
    let put = Command::PutPolicy(policy(&json!({"ha-mode": "all"})));
    for command in [put, Command::SetHomes(Vec::new())] {
        assert!(cluster(3, 1).check_features(&command).is_err());
        assert_eq!(cluster(3, V2).check_features(&command), Ok(()));
    }
}

#[test]
fn the_home_follows_a_relocated_member() {
    let mut state = cluster(4, V2);
    let queue = declare(&mut state, queue("q"), 3);
    let spare = (1..=4).map(NodeId).find(|node| queue.member(*node).is_none()).unwrap();
    state.apply(Command::RelocateMember { queue: queue.id, from: 2, to: spare.0 }).unwrap();
    assert_eq!(state.queue_by_id(queue.id).unwrap().home, spare);
}

#[test]
fn finalising_leaves_the_leaders_of_older_groups_where_they_are() {
    let mut state = cluster(3, 1);
    let mut quorum = queue("quorum");
    quorum.arguments.insert("x-queue-type".into(), crate::fixture::text("quorum"));
    let (quorum, classic) = (declare(&mut state, quorum, 3), declare(&mut state, queue("q"), 3));
    state.apply(Command::RaiseVersion(V2)).unwrap();
    let home = |queue: &Queue| state.queue_by_id(queue.id).unwrap().home;
    assert_eq!((home(&quorum), home(&classic)), (NodeId(0), NodeId(2)));
}

fn begin_conversion(state: &mut State, queue: &Queue) -> Command {
    let begin = Command::Convert(ConversionChange::Begin { queue: queue.id, node: 2 });
    let keyspace = state.apply(begin).unwrap().queue.unwrap().conversion.unwrap().0;
    Command::Convert(ConversionChange::Complete(MemberRef { queue: queue.id, node: 2, keyspace }))
}

#[test]
fn conversion_makes_a_group_of_one_member_in_a_new_keyspace() {
    let mut state = cluster(3, V2);
    let single = declare(&mut state, queue("q"), 1);
    assert!(state.needs_conversion(&single, 3) && !state.needs_conversion(&single, 1));
    let complete = begin_conversion(&mut state, &single);
    assert!(!state.queue_by_id(single.id).unwrap().has_raft_group());
    state.apply(complete.clone()).unwrap();
    let group = state.queue_by_id(single.id).unwrap();
    assert_eq!(
        (group.location(), group.members.len(), group.conversion),
        (Location::RaftGroup, 1, None)
    );
    assert_ne!(group.keyspace(NodeId(2)), single.keyspace(NodeId(2)));
    assert!(state.apply(complete).is_err());
}

#[test]
fn delayed_completion_is_refused_once_the_old_queue_serves_again() {
    for has_restarted in [false, true] {
        let mut state = cluster(3, V2);
        let single = declare(&mut state, queue("q"), 1);
        let complete = begin_conversion(&mut state, &single);
        let Command::PutNode(mut put) = put_node(2, "n2", 2) else { unreachable!() };
        put.max_version = Some(V2);
        let abandon = Command::Convert(ConversionChange::Abandon { queue: single.id });
        state.apply(if has_restarted { Command::PutNode(put) } else { abandon }).unwrap();
        assert!(state.apply(complete.clone()).is_err());
        begin_conversion(&mut state, &single);
        assert!(state.apply(complete).is_err(), "it names the keyspace of the first attempt");
    }
}

#[test]
fn nothing_is_converted_before_the_upgrade_is_finalised() {
    let mut state = cluster(3, 1);
    let single = declare(&mut state, queue("q"), 3);
    assert!(!state.needs_conversion(&single, 3));
    let begin = Command::Convert(ConversionChange::Begin { queue: single.id, node: 2 });
    assert_eq!(begin.encode()[0], V2, "the first byte is the version that a command needs");
}

#[test]
fn balanced_locator_spreads_the_leaders_of_replicated_queues() {
    let mut state = cluster(3, V2);
    let balanced = json!({"queue-leader-locator": "balanced"});
    state.apply(Command::PutPolicy(policy(&balanced))).unwrap();
    let mut homes = ["a", "b", "c"].map(|name| declare(&mut state, queue(name), 3).home.0);
    homes.sort_unstable();
    assert_eq!(homes, [1, 2, 3]);
}
