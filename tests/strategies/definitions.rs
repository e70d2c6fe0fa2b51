//! Generates definitions that a node accepts, and compares them with a copy. The tests of import and
//! restore include this file as a module.

use amq_protocol_types::{AMQPValue, DecimalValue, FieldTable};
use metadata::arguments::{as_integer, text};
use metadata::command::{Command, DeclareExchange, DeclareQueue, InitialMembers};
use metadata::objects::Name;
use metadata::objects::binding::{Binding, Destination};
use metadata::objects::limit::VhostLimit;
use metadata::objects::parameter::GlobalParameter;
use metadata::objects::permission::Permission;
use metadata::objects::policy::{ApplyTo, Policy};
use metadata::objects::user::{HashingAlgorithm, User};
use metadata::objects::vhost::Vhost;
use metadata::state::State;
use model::id::NodeId;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Map, Value, json};

const RESERVED_KEY: &str = "$serde_json::private::RawValue";
const VHOSTS: [&str; 2] = ["/", "a b/%2F\u{0}ü"];
const QUEUE_TYPES: [&str; 3] = ["classic", "quorum", "stream"];

fn name() -> impl Strategy<Value = Name> {
    let names = ["a".to_owned(), "..".to_owned(), "'\"\\/?#%\t\u{0}😀".to_owned(), "n".repeat(255)];
    select(names.to_vec()).prop_map(Name::from)
}

fn vhost() -> impl Strategy<Value = Name> {
    select(VHOSTS.to_vec()).prop_map(Name::from)
}

fn key() -> impl Strategy<Value = String> {
    let special = vec![
        RESERVED_KEY.to_owned(),
        format!("\\{RESERVED_KEY}"),
        format!("{RESERVED_KEY:k<255}"),
        "x-delayed-retry-type".to_owned(),
        "x-cache-size".to_owned(),
    ];
    prop_oneof![3 => ".{0,4}", 1 => select(special)]
}

fn string(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

fn table_of(values: impl Strategy<Value = AMQPValue>) -> impl Strategy<Value = FieldTable> {
    btree_map(key(), values, 0..4).prop_map(|entries| {
        let mut table = FieldTable::default();
        for (key, value) in entries {
            table.insert(key.as_str().into(), value);
        }
        table
    })
}

fn value() -> impl Strategy<Value = AMQPValue> {
    let special_floats = vec![f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -0.0, 1.0];
    let leaf = prop_oneof![
        Just(AMQPValue::Void),
        any::<bool>().prop_map(AMQPValue::Boolean),
        any::<i8>().prop_map(AMQPValue::ShortShortInt),
        any::<u8>().prop_map(AMQPValue::ShortShortUInt),
        any::<i16>().prop_map(AMQPValue::ShortInt),
        any::<u16>().prop_map(AMQPValue::ShortUInt),
        any::<i32>().prop_map(AMQPValue::LongInt),
        any::<u32>().prop_map(AMQPValue::LongUInt),
        any::<i64>().prop_map(AMQPValue::LongLongInt),
        any::<u64>().prop_map(AMQPValue::Timestamp),
        any::<u32>().prop_map(|bits| AMQPValue::Float(f32::from_bits(bits))),
        any::<u64>().prop_map(|bits| AMQPValue::Double(f64::from_bits(bits))),
        select(special_floats).prop_map(AMQPValue::Double),
        any::<(u8, u32)>()
            .prop_map(|(scale, value)| AMQPValue::DecimalValue(DecimalValue { scale, value })),
        "undefined|.{0,4}".prop_map(|text| string(&text)),
        vec(any::<u8>(), 0..4).prop_map(|bytes| AMQPValue::LongString(bytes.into())),
        vec(any::<u8>(), 0..4).prop_map(|bytes| AMQPValue::ByteArray(bytes.into())),
    ]
    .boxed();
    let deep = (leaf.clone(), select(vec![40, 63])).prop_map(|(leaf, depth)| {
        (0..depth).fold(leaf, |inner, _| AMQPValue::FieldArray(vec![inner].into()))
    });
    let nested = leaf.prop_recursive(2, 8, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(|items| AMQPValue::FieldArray(items.into())),
            table_of(inner).prop_map(AMQPValue::FieldTable),
        ]
    });
    prop_oneof![8 => nested, 1 => deep]
}

/// Tables with every field type, nested up to the limit of AMQP.
pub(crate) fn table() -> impl Strategy<Value = FieldTable> {
    table_of(value())
}

fn declare_queue() -> impl Strategy<Value = Command> {
    let kind = select(vec!["classic", "quorum", "stream", "", "undefined"]);
    let flags = (prop::bool::weighted(0.8), prop::bool::weighted(0.1), prop::bool::weighted(0.1));
    (vhost(), name(), prop::option::of(kind), flags, table()).prop_map(
        |(vhost, name, kind, (durable, auto_delete, generated), mut arguments)| {
            if let Some(kind) = kind {
                arguments.insert("x-queue-type".into(), string(kind));
            }
            Command::DeclareQueue(DeclareQueue {
                vhost,
                name: if generated { "amq.gen-1".into() } else { name },
                generated,
                durable: durable || generated,
                auto_delete,
                exclusive_owner: None,
                arguments,
                user: "guest".into(),
                home: NodeId(0),
                members: Vec::new(),
                offline_members: Vec::new(),
            })
        },
    )
}

fn declare_exchange() -> impl Strategy<Value = Command> {
    let kind = select(vec!["direct", "headers", "x-delayed-message"]);
    (vhost(), name(), kind, any::<[bool; 3]>(), table()).prop_map(
        |(vhost, name, kind, [durable, auto_delete, internal], mut arguments)| {
            arguments.insert("x-delayed-type".into(), string("headers"));
            Command::DeclareExchange(DeclareExchange {
                vhost,
                name,
                kind: kind.into(),
                durable,
                auto_delete,
                internal,
                arguments,
                user: "guest".into(),
                members: InitialMembers::default(),
            })
        },
    )
}

fn bind() -> impl Strategy<Value = Command> {
    let source = prop_oneof![name(), Just(Name::from("amq.headers"))];
    let destination =
        prop_oneof![name().prop_map(Destination::Queue), name().prop_map(Destination::Exchange)];
    (vhost(), source, destination, name(), table()).prop_map(
        |(vhost, source, destination, routing_key, arguments)| {
            Command::Bind(Binding { vhost, source, destination, routing_key, arguments })
        },
    )
}

/// Changes what later declarations mean, or whether they are accepted.
fn change_setting() -> impl Strategy<Value = Command> {
    let entry = select(vec![("max-length", json!(5)), ("x-journal", json!("missing"))]);
    let policy = (vhost(), name(), entry).prop_map(|(vhost, name, (key, value))| Policy {
        owner: None,
        vhost,
        name,
        pattern: ".*".into(),
        apply_to: ApplyTo::All,
        definition: Map::from_iter([(key.to_owned(), value)]),
        priority: 0,
    });
    prop_oneof![
        policy.prop_map(Command::PutPolicy),
        (vhost(), select(QUEUE_TYPES.to_vec())).prop_map(|(name, kind)| {
            Command::PutVhost(Vhost { default_queue_type: Some(kind.into()), ..Vhost::named(name) })
        }),
        (vhost(), -1..3_i64).prop_map(|(vhost, value)| Command::PutVhostLimit {
            vhost,
            limit: VhostLimit::MaxQueues,
            value
        }),
    ]
}

fn change_access() -> impl Strategy<Value = Command> {
    prop_oneof![
        name().prop_map(|name| Command::PutUser(User {
            name,
            password_hash: String::new(),
            hashing_algorithm: HashingAlgorithm::Sha512,
            tags: vec!["monitoring".into()],
            incarnation: 0,
            password_changes: 0,
        })),
        (vhost(), name()).prop_map(|(vhost, user)| Command::PutPermission(Permission {
            vhost,
            user,
            configure: String::new(),
            write: "^a".into(),
            read: ".*".into(),
        })),
        name().prop_map(|name| Command::PutGlobalParameter(GlobalParameter {
            name,
            value: json!([null, {"a": u64::MAX}]),
        })),
    ]
}

/// Enlarges the arguments of a declaration to the last byte that `state` accepts.
fn pad(state: &State, command: &Command) -> Command {
    let padded = |length: usize| {
        let mut command = command.clone();
        if let Command::DeclareQueue(DeclareQueue { arguments, .. })
        | Command::DeclareExchange(DeclareExchange { arguments, .. })
        | Command::Bind(Binding { arguments, .. }) = &mut command
        {
            // A void value is small on the wire, but counts as 64 bytes.
            let mut items = vec![AMQPValue::Void; length / 64];
            items.push(string(&"p".repeat(length % 64)));
            arguments.insert("padding".into(), AMQPValue::FieldArray(items.into()));
        }
        command
    };
    let (mut accepted, mut refused) = (0, 512 << 10);
    while accepted + 1 < refused {
        let length = usize::midpoint(accepted, refused);
        if state.clone().apply(padded(length)).is_ok() {
            accepted = length;
        } else {
            refused = length;
        }
    }
    padded(accepted)
}

/// Commands that an empty state accepts in this order.
pub(crate) fn accepted_commands() -> impl Strategy<Value = Vec<Command>> {
    let command = prop_oneof![
        3 => declare_queue(),
        2 => declare_exchange(),
        4 => bind(),
        2 => change_setting(),
        1 => change_access(),
    ];
    vec((command, prop::bool::weighted(0.05)), 0..24).prop_map(|candidates| {
        let vhosts = VHOSTS.map(|name| {
            let vhost = Vhost { default_queue_type: Some("classic".into()), ..Vhost::named(name) };
            (Command::PutVhost(vhost), false)
        });
        let (mut state, mut accepted) = (State::new(), Vec::new());
        for (command, is_padded) in vhosts.into_iter().chain(candidates) {
            let command = if is_padded { pad(&state, &command) } else { command };
            if command.encode_checked().is_ok() && state.apply(command.clone()).is_ok() {
                accepted.push(command);
            }
        }
        accepted
    })
}

fn widen_integers(value: &AMQPValue) -> AMQPValue {
    match value {
        AMQPValue::FieldArray(items) => {
            let items: Vec<_> = items.as_slice().iter().map(widen_integers).collect();
            AMQPValue::FieldArray(items.into())
        }
        AMQPValue::FieldTable(table) => AMQPValue::FieldTable(widen_table(table)),
        _ => as_integer(value).map_or_else(|| value.clone(), AMQPValue::LongLongInt),
    }
}

fn widen_table(table: &FieldTable) -> FieldTable {
    let mut widened = FieldTable::default();
    for (key, value) in table {
        widened.insert(key.clone(), widen_integers(value));
    }
    widened
}

/// Lists the definitions, without IDs, placement and the width of integers.
fn describe(state: &State, has_transient_queues: bool) -> Vec<Value> {
    let encode = |table: &FieldTable| {
        text::serialize(&widen_table(table), serde_json::value::Serializer).expect("a valid table")
    };
    let mut objects: Vec<Value> = state
        .users()
        .map(|user| json!(User { incarnation: 0, password_changes: 0, ..User::clone(user) }))
        .collect();
    objects.extend(state.global_parameters().map(|parameter| json!(parameter)));
    for vhost in state.vhosts() {
        objects.push(json!(Vhost { incarnation: 0, ..Vhost::clone(vhost) }));
        let vhost = &vhost.name;
        objects.extend(state.vhost_limits(vhost).map(|limit| json!(limit)));
        objects.extend(state.permissions(vhost).map(|permission| json!(permission)));
        objects.extend(state.policies(vhost).map(|policy| json!(policy)));
        for exchange in state.exchanges(vhost) {
            let flags = [exchange.durable, exchange.auto_delete, exchange.internal];
            objects.push(json!([exchange.name, exchange.kind, flags, encode(&exchange.arguments)]));
        }
        let is_kept = |name: &str| {
            has_transient_queues || state.queue(vhost, name).is_some_and(|queue| queue.durable)
        };
        for queue in state.queues(vhost).filter(|queue| is_kept(&queue.name)) {
            let flags = [queue.durable, queue.auto_delete];
            objects.push(json!([queue.name, queue.kind, flags, encode(&queue.arguments)]));
        }
        for binding in state.bindings(vhost) {
            let Binding { source, destination, routing_key, arguments, .. } = &**binding;
            if matches!(destination, Destination::Exchange(_)) || is_kept(destination.name()) {
                objects.push(json!([source, destination, routing_key, encode(arguments)]));
            }
        }
    }
    objects
}

/// Asserts that `copy` has the definitions of `source`, and that a client can repeat the queue
/// declarations among the `commands` that built it.
pub(crate) fn assert_copied(
    commands: &[Command],
    source: &State,
    copy: &State,
    has_transient_queues: bool,
) {
    assert_eq!(describe(copy, true), describe(source, has_transient_queues));
    for command in commands {
        if let Command::DeclareQueue(declare) = command
            && (has_transient_queues || declare.durable)
        {
            assert!(copy.check_declare_queue(declare, None).expect("equivalent").is_some());
        }
    }
}
