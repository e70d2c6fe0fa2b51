use admin_api::shovels::{Position, StoredShovel, StreamPosition};
use amq_protocol_types::{AMQPValue, FieldTable};
use metadata::boot::{self, DefaultUser};
use metadata::command::{Command, DeclareExchange, DeclareQueue, InitialMembers};
use metadata::objects::binding::{Binding, Destination};
use metadata::objects::parameter::Parameter;
use metadata::objects::user::HashingAlgorithm;
use metadata::state::State;
use model::id::NodeId;

use super::dead_letter::{find_targets, sort_queues};
use super::plan::{Plan, find_existing_object};

const DELAY_QUEUE: &str = "amq.delayed.later";

fn apply(state: &mut State, commands: impl IntoIterator<Item = Command>) {
    for command in commands {
        state.apply(command).unwrap();
    }
}

fn empty_state() -> State {
    let hash = metadata::access::password::hash(HashingAlgorithm::Sha256, [1, 2, 3, 4], b"guest");
    let user = DefaultUser {
        name: "guest".into(),
        password_hash: hash,
        hashing_algorithm: HashingAlgorithm::Sha256,
        tags: Vec::new(),
    };
    let mut state = State::new();
    apply(&mut state, boot::commands("/", user));
    state
}

fn table(entry: Option<(&str, &str)>) -> FieldTable {
    let mut table = FieldTable::default();
    if let Some((key, value)) = entry {
        table.insert(key.into(), AMQPValue::LongString(value.into()));
    }
    table
}

fn declare_queue(name: &str, dead_letter_exchange: Option<&str>) -> Command {
    Command::DeclareQueue(DeclareQueue {
        vhost: "/".into(),
        name: name.into(),
        generated: false,
        durable: true,
        auto_delete: false,
        exclusive_owner: None,
        arguments: table(dead_letter_exchange.map(|name| ("x-dead-letter-exchange", name))),
        user: "guest".into(),
        home: NodeId(0),
        members: Vec::new(),
        offline_members: Vec::new(),
    })
}

/// The delayed exchange `later`, bound to the queue `target`.
fn delayed_state(target_dead_letter_exchange: Option<&str>) -> State {
    let exchange = Command::DeclareExchange(DeclareExchange {
        vhost: "/".into(),
        name: "later".into(),
        kind: "x-delayed-message".into(),
        durable: true,
        auto_delete: false,
        internal: false,
        arguments: table(Some(("x-delayed-type", "fanout"))),
        user: "guest".into(),
        members: InitialMembers::default(),
    });
    let binding = Command::Bind(Binding {
        vhost: "/".into(),
        source: "later".into(),
        destination: Destination::Queue("target".into()),
        routing_key: "".into(),
        arguments: FieldTable::default(),
    });
    let mut state = empty_state();
    apply(&mut state, [exchange, declare_queue("target", target_dead_letter_exchange), binding]);
    state
}

fn backup_order(state: &State) -> Vec<&str> {
    sort_queues(state).into_iter().map(|queue| &*queue.name).collect()
}

#[test]
fn delay_queue_is_read_between_its_sources_and_its_targets() {
    let mut state = delayed_state(None);
    apply(&mut state, [declare_queue("source", Some("later"))]);
    assert_eq!(backup_order(&state), ["source", DELAY_QUEUE, "target"]);
    let targets = find_targets(&state, state.delay_queue("/", "later").unwrap());
    assert_eq!(targets.iter().map(|queue| &*queue.name).collect::<Vec<_>>(), ["target"]);
}

#[test]
fn delay_queue_is_read_first_in_a_retry_cycle() {
    assert_eq!(backup_order(&delayed_state(Some("later"))), [DELAY_QUEUE, "target"]);
}

#[test]
fn restore_and_restart_create_a_new_delay_queue_through_its_exchange() {
    let (source, mut target) = (delayed_state(None), empty_state());
    let ids = [(); 2].map(|()| {
        let plan = Plan::new(&source, &target, "guest").unwrap();
        apply(&mut target, plan.objects);
        assert_eq!(target.bindings_from("/", "later").count(), 1);
        target.delay_queue("/", "later").unwrap().id
    });
    assert_ne!(ids[0], ids[1]);
}

#[test]
fn shovels_exist_only_at_the_end_of_a_restore() {
    let shovel = Command::PutParameter(Parameter {
        component: "shovel".into(),
        vhost: "/".into(),
        name: "s".into(),
        value: serde_json::json!({}),
    });
    let mut source = empty_state();
    apply(&mut source, [shovel]);
    assert_eq!(find_existing_object(&source).as_deref(), Some("shovel 's' in vhost '/'"));
    // The second target is left by a restore that was interrupted after it created the shovel.
    for mut target in [empty_state(), source.clone()] {
        let plan = Plan::new(&source, &target, "guest").unwrap();
        apply(&mut target, plan.objects.into_iter().chain(plan.access));
        assert_eq!(target.parameters("/").count(), 0);
        assert!(matches!(
            plan.finish.as_slice(),
            [Command::PutUser(_), Command::PutParameter(_), Command::DeleteGlobalParameter { .. }]
        ));
    }
}

#[test]
fn shovel_keeps_its_position_unless_its_stream_was_replaced() {
    let mut source = empty_state();
    apply(&mut source, [declare_queue("source", None)]);
    let id = source.queue("/", "source").unwrap().id.0;
    for (queue_id, offset) in [(None, 7), (Some(id), 7), (Some(id + 1), 0)] {
        let mut shovel = StoredShovel::new(serde_json::json!({}), None, None, 1);
        let start = Position::Offset(7);
        shovel.restored_position = Some(StreamPosition { start, queue_id, fingerprint: None });
        apply(&mut source, [Command::PutParameter(shovel.into_parameter("/", "s"))]);
        let mut target = empty_state();
        let plan = Plan::new(&source, &target, "guest").unwrap();
        apply(
            &mut target,
            plan.finish.into_iter().filter(|c| matches!(c, Command::PutParameter(_))),
        );
        let restored = StreamPosition::load(&target, target.parameter("shovel", "/", "s").unwrap());
        assert_eq!((restored.start, restored.queue_id), (Position::Offset(offset), None));
    }
}
