use admin_api::browse::{BrowsedMessage, MessageState, Page};
use admin_api::links::{Owner, Position, StoredShovel, StreamPosition};
use admin_api::moves::MoveStatus;
use amq_protocol_types::{AMQPValue, FieldTable};
use bytes::BytesMut;
use clap::Parser as _;
use message::properties::Properties;
use metadata::boot::{self, DefaultUser};
use metadata::command::{Command, DeclareExchange, DeclareQueue, InitialMembers};
use metadata::coordination::CoordinationCommand;
use metadata::objects::binding::{Binding, Destination};
use metadata::objects::parameter::Parameter;
use metadata::objects::policy::{ApplyTo, Policy};
use metadata::objects::user::HashingAlgorithm;
use metadata::state::State;
use metadata::store::dump;
use model::id::{NodeId, Seq};
use model::message::Message;
use model::time::Millis;
use proptest::collection::vec;
use proptest::prelude::*;
use runtime::clock::system_time_ms;
use serde_json::json;
use tempfile::NamedTempFile;

use super::file::{Kind, Writer};
use super::plan::Plan;
use super::restore::Backup;
use super::routes::{Routes, find_targets};
use super::schedule::{MAX_READS, Read, Schedule};
use super::strategies;
use crate::cli::{self, Arguments, BackupCommand};
use crate::client::Client;
use crate::exit::Exit;
use crate::run::{CommandContext, run};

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

fn declare_delayed_exchange(name: &str) -> Command {
    Command::DeclareExchange(DeclareExchange {
        vhost: "/".into(),
        name: name.into(),
        kind: "x-delayed-message".into(),
        durable: true,
        auto_delete: false,
        internal: false,
        arguments: table(Some(("x-delayed-type", "fanout"))),
        user: "guest".into(),
        members: InitialMembers::default(),
    })
}

/// The delayed exchange `later`, bound to the queue `target`.
fn delayed_state(target_dead_letter_exchange: Option<&str>) -> State {
    let exchange = declare_delayed_exchange("later");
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

fn routes(state: &State) -> Routes {
    Routes::new(state.clone(), Vec::new())
}

fn backup_order(state: &State) -> Vec<String> {
    routes(state).sort_queues().into_iter().map(|queue| queue.name.to_string()).collect()
}

/// Declares a queue that dead-letters to `exchange` with `key`.
fn declare_source(name: &str, exchange: &str, key: &str) -> Command {
    let Command::DeclareQueue(mut queue) = declare_queue(name, Some(exchange)) else {
        unreachable!()
    };
    queue.arguments.insert("x-dead-letter-routing-key".into(), AMQPValue::LongString(key.into()));
    Command::DeclareQueue(queue)
}

/// Reads until no queue is due, and returns the names. The `busy` queues always have gaps.
fn read_due(schedule: &mut Schedule, busy: &[&str]) -> Vec<String> {
    let mut names = Vec::new();
    while let Some((queue, first)) = schedule.next(true) {
        schedule.on_read(Read { next: Some(first + 1), has_gaps: busy.contains(&&*queue.name) });
        names.push(queue.name.to_string());
    }
    names
}

#[test]
fn retry_loop_settles_unless_all_its_queues_keep_having_gaps() {
    let mut state = empty_state();
    apply(&mut state, [declare_source("a", "", "b"), declare_source("b", "", "a")]);
    for (busy, reads) in [(&[][..], 2..=2), (&["a"], 2..=3), (&["b"], 2..=3)] {
        let mut schedule = Schedule::new(routes(&state));
        let names = read_due(&mut schedule, busy);
        assert!(reads.contains(&names.len()) && !busy.contains(&&*names[names.len() - 1]));
        assert_eq!(schedule.due().count(), 0);
    }
    let mut schedule = Schedule::new(routes(&state));
    assert_eq!(read_due(&mut schedule, &["a", "b"]).len(), 2 * MAX_READS as usize);
    assert_eq!(schedule.due().count(), 1);
}

#[test]
fn dead_letters_with_another_topic_form_no_cycle() {
    let bind = |queue: &str, key: &str| {
        Command::Bind(Binding {
            vhost: "/".into(),
            source: "amq.topic".into(),
            destination: Destination::Queue(queue.into()),
            routing_key: key.into(),
            arguments: FieldTable::default(),
        })
    };
    let mut state = empty_state();
    apply(&mut state, [declare_source("work", "amq.topic", "dead.a"), declare_queue("dead", None)]);
    apply(&mut state, [bind("work", "jobs.*"), bind("dead", "dead.#")]);
    assert_eq!(read_due(&mut Schedule::new(routes(&state)), &["work", "dead"]), ["work", "dead"]);
}

#[test]
fn gaps_are_followed_along_routes_that_appear_during_the_backup() {
    let mut state = empty_state();
    apply(&mut state, ["a", "b", "c"].map(|name| declare_queue(name, None)));
    let after = |command: Command| {
        let mut state = state.clone();
        apply(&mut state, [command]);
        routes(&state)
    };
    let moved = |source: &str, destination: Option<&str>| {
        let (vhost, source, replay) = ("/".into(), source.into(), destination.is_none());
        let destination = destination.map(Into::into);
        let status = MoveStatus { vhost, source, destination, replay, ..MoveStatus::default() };
        Routes::new(state.clone(), vec![status])
    };
    let store =
        DeclareQueue::privileged("/".into(), "amq.set-aside".into(), table(None), "u".into());
    let lock = CoordinationCommand::Acquire {
        id: "s".into(),
        node: 0,
        boot: 1,
        attempt: 1,
        lease_ms: 1000,
    };
    for (later, expected) in [
        (after(declare_queue("unrelated", None)), &[][..]),
        (after(Command::DeclareQueue(store)), &["amq.set-aside"]),
        (moved("a", Some("b")), &["b"]),
        (moved("c", Some("b")), &[]),
        (moved("a", None), &["a", "b", "c"]),
        (after(Command::Coordinate(lock)), &["a", "b", "c"]),
    ] {
        let mut schedule = Schedule::new(routes(&state));
        read_due(&mut schedule, &["a"]);
        schedule.update(later);
        let mut names = read_due(&mut schedule, &[]);
        names.sort();
        assert_eq!(names, expected);
    }
}

#[test]
fn verification_reports_messages_that_the_backup_may_have_missed() {
    let (file, mut snapshot) = (NamedTempFile::new().unwrap(), BytesMut::new());
    dump::write(&empty_state(), &mut snapshot);
    let mut writer = Writer::new(file.as_file()).unwrap();
    writer.write(Kind::Definitions, &snapshot).unwrap();
    writer.finish("queue 'q' in vhost '/' faster than they were read").unwrap();
    assert_eq!(verify_only(&file, &[]).0, Exit::Incomplete);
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
fn scheduled_messages_are_read_before_queues_that_have_no_binding() {
    let mut state = empty_state();
    let exchange = declare_delayed_exchange("amq.scheduled");
    apply(&mut state, [declare_queue("a", None), exchange, declare_queue("z", None)]);
    let first = &backup_order(&state)[0];
    assert_eq!(**first, *state.delay_queue("/", "amq.scheduled").unwrap().name);
}

#[test]
fn delay_queue_is_read_first_in_a_retry_cycle() {
    assert_eq!(backup_order(&delayed_state(Some("later"))), [DELAY_QUEUE, "target"]);
}

#[test]
fn shared_subscription_keeps_only_members_that_are_restored() {
    let membership = |group: &str, member| {
        Command::Bind(Binding {
            vhost: "/".into(),
            source: "amq.topic".into(),
            destination: Destination::Queue(group.into()),
            routing_key: "t".into(),
            arguments: table(Some(("x-mqtt-member", member))),
        })
    };
    let (mixed, transient) = ("mqtt-shared-mixed/t", "mqtt-shared-transient/t");
    let mut source = empty_state();
    apply(&mut source, ["a", "b", mixed, transient].map(|name| declare_queue(name, None)));
    let Command::DeclareQueue(clean) = declare_queue("clean", None) else { unreachable!() };
    apply(&mut source, [Command::DeclareQueue(DeclareQueue { durable: false, ..clean })]);
    apply(&mut source, ["a", "b", "clean"].map(|member| membership(mixed, member)));
    apply(&mut source, [membership(transient, "clean")]);
    assert!(!backup_order(&source).contains(&transient.to_owned()));
    let mut target = empty_state();
    // The second pass is a restart.
    for _ in 0..2 {
        let plan = Plan::new(&source, &target, "guest", &["queue 'b' in vhost '/'".to_owned()]);
        apply(&mut target, plan.unwrap().objects);
        assert_eq!(target.queues("/").map(|queue| &*queue.name).collect::<Vec<_>>(), ["a", mixed]);
        let members: Vec<_> = target.bindings("/").map(|it| it.member_queue()).collect();
        assert_eq!(members, [Some("a".into())]);
    }
}

/// The queues `a` and `b`, and a shovel of `guest` between them.
fn shovelled_state(from: &str, to: &str) -> State {
    let definition =
        json!({"src-uri": "amqp://", "src-queue": from, "dest-uri": "amqp://", "dest-queue": to});
    let shovel = StoredShovel::new(definition, Some(Owner::Named("guest".into())), None, 1);
    let shovel = Command::PutParameter(shovel.into_parameter("/", "s"));
    let mut state = empty_state();
    apply(&mut state, [declare_queue("a", None), declare_queue("b", Some("none")), shovel]);
    state
}

#[test]
fn source_of_a_shovel_is_read_before_its_destination() {
    for [from, to] in [["a", "b"], ["b", "a"]] {
        assert_eq!(backup_order(&shovelled_state(from, to)), [from, to]);
    }
}

#[test]
fn shovel_is_skipped_with_its_owner_or_a_local_queue() {
    let shovels = |skip: &str| {
        let plan = Plan::without_target(&shovelled_state("a", "b"), &[skip.to_owned()]);
        plan.unwrap().result.parameters("/").count()
    };
    let skips = ["user 'guest'", "queue 'a' in vhost '/'", "queue 'b' in vhost '/'"];
    assert_eq!(skips.map(shovels), [0; 3]);
    assert_eq!(shovels("permission of 'guest' in vhost '/'"), 1);
}

#[test]
fn a_paused_queue_is_restored_paused() {
    let mut source = empty_state();
    let pause = Command::SetQueuePaused { vhost: "/".into(), name: "q".into(), paused: true };
    apply(&mut source, [declare_queue("q", None), pause]);
    let plan = Plan::new(&source, &empty_state(), "guest", &[]).unwrap();
    assert!(plan.result.queue("/", "q").unwrap().is_paused);
}

#[test]
fn restore_and_restart_create_a_new_delay_queue_through_its_exchange() {
    let (source, mut target) = (delayed_state(None), empty_state());
    let ids = [(); 2].map(|()| {
        let plan = Plan::new(&source, &target, "guest", &[]).unwrap();
        apply(&mut target, plan.objects);
        assert_eq!(target.bindings_from("/", "later").count(), 1);
        target.delay_queue("/", "later").unwrap().id
    });
    assert_ne!(ids[0], ids[1]);
}

#[test]
fn restart_keeps_a_queue_that_it_skips() {
    let state = delayed_state(None);
    for queue in state.all_queues() {
        let plan = Plan::new(&state, &state, "guest", &[super::describe(queue)]).unwrap();
        assert!(plan.result.queue_by_id(queue.id).is_some(), "{}", queue.name);
    }
}

#[test]
fn restore_names_the_owner_of_a_shovel_unless_it_was_deleted() {
    let mut source = empty_state();
    let current = source.user("guest").unwrap().incarnation;
    for (stored, restored) in [
        (json!({"name": "guest", "incarnation": current}), json!("guest")),
        (json!({"name": "guest", "incarnation": current + 1}), json!({"deleted": "guest"})),
        // Older backups store only the name.
        (json!("guest"), json!("guest")),
        (json!("gone"), json!({"deleted": "gone"})),
    ] {
        let (component, vhost, name) = ("shovel".into(), "/".into(), "s".into());
        let value = json!({ "owner": stored });
        apply(&mut source, [Command::PutParameter(Parameter { component, vhost, name, value })]);
        let plan = Plan::new(&source, &empty_state(), "guest", &[]).unwrap();
        let owner = plan.finish.iter().find_map(|command| match command {
            Command::PutParameter(shovel) => Some(&shovel.value["owner"]),
            _ => None,
        });
        assert_eq!(owner, Some(&restored));
    }
}

#[test]
fn restore_removes_the_operator_policies_of_a_new_target() {
    let mut target = empty_state();
    let policy = Policy {
        owner: None,
        vhost: "/".into(),
        name: "default".into(),
        pattern: ".*".into(),
        apply_to: ApplyTo::All,
        definition: serde_json::Map::from_iter([("max-length".to_owned(), json!(1))]),
        priority: 0,
    };
    apply(&mut target, [Command::PutOperatorPolicy(policy)]);
    assert_eq!(admin_api::restore::find_existing_object(&target), None);
    let plan = Plan::new(&empty_state(), &target, "guest", &[]).unwrap();
    assert_eq!(plan.result.operator_policies("/").count(), 0);
}

#[test]
fn shovels_exist_only_at_the_end_of_a_restore() {
    let shovel = Command::PutParameter(Parameter {
        component: "shovel".into(),
        vhost: "/".into(),
        name: "s".into(),
        value: json!({}),
    });
    let mut source = empty_state();
    apply(&mut source, [shovel]);
    assert_eq!(
        admin_api::restore::find_existing_object(&source).as_deref(),
        Some("shovel 's' in vhost '/'")
    );
    // The second target is left by a restore that was interrupted after it created the shovel.
    for mut target in [empty_state(), source.clone()] {
        let plan = Plan::new(&source, &target, "guest", &[]).unwrap();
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
        let mut shovel = StoredShovel::new(json!({}), None, None, 1);
        let start = Position::Offset(7);
        shovel.restored_position = Some(StreamPosition { start, queue_id, fingerprint: None });
        apply(&mut source, [Command::PutParameter(shovel.into_parameter("/", "s"))]);
        let mut target = empty_state();
        let plan = Plan::new(&source, &target, "guest", &[]).unwrap();
        apply(
            &mut target,
            plan.finish.into_iter().filter(|c| matches!(c, Command::PutParameter(_))),
        );
        let restored = StreamPosition::load(&target, target.parameter("shovel", "/", "s").unwrap());
        assert_eq!((restored.start, restored.queue_id), (Position::Offset(offset), None));
    }
}

type Frames = Vec<(Kind, Vec<u8>)>;

/// Writes a backup of `state`. `content` returns the frames of the queue with a given name.
fn write_backup(state: &State, content: impl Fn(&str) -> Frames) -> NamedTempFile {
    let (file, mut snapshot) = (NamedTempFile::new().unwrap(), BytesMut::new());
    dump::write(state, &mut snapshot);
    let mut writer = Writer::new(file.as_file()).unwrap();
    writer.write(Kind::Definitions, &snapshot).unwrap();
    for queue in routes(state).sort_queues() {
        writer.write(Kind::Queue, &queue.id.0.to_le_bytes()).unwrap();
        for (kind, payload) in content(&queue.name) {
            writer.write(kind, &payload).unwrap();
        }
    }
    writer.finish("").unwrap();
    file
}

fn verify_arguments(file: &NamedTempFile, skip: &[&str]) -> Arguments {
    let mut words = vec!["leveretctl", "restore", "--verify-only", file.path().to_str().unwrap()];
    words.extend(skip.iter().flat_map(|name| ["--skip", *name]));
    Arguments::parse_from(words)
}

/// Returns the exit status and the output of `restore --verify-only`.
fn verify_only(file: &NamedTempFile, skip: &[&str]) -> (Exit, String) {
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let exit = run(&verify_arguments(file, skip), &mut out, &mut err);
    (exit, String::from_utf8([out, err].concat()).unwrap())
}

fn open(file: &NamedTempFile, skip: &[&str]) -> Backup {
    let arguments = verify_arguments(file, skip);
    let cli::Command::Backup(BackupCommand::Restore(options)) = &arguments.command else {
        unreachable!()
    };
    let client = Client::new(arguments.connection.clone(), arguments.request_timeout());
    let mut cx = CommandContext { client, arguments: &arguments, out: &mut Vec::new() };
    let mut backup = Backup::open(file.reopen().unwrap(), &options.skip).unwrap();
    backup.verify(&mut cx, false, None).unwrap();
    backup
}

fn read_pages(backup: &mut Backup, index: usize) -> Vec<Page> {
    let mut pages = Vec::new();
    let collect = |page: &Page| {
        pages.push(page.clone());
        Ok(true)
    };
    backup.read_pages(index, collect).unwrap();
    pages
}

fn entry(seq: u64, ttl: Option<u64>, message: Message) -> BrowsedMessage {
    BrowsedMessage {
        seq: Seq(seq),
        state: MessageState::Ready,
        delivered: false,
        durable: true,
        delivery_count: 0,
        ttl: ttl.map(Millis),
        arrived_at: None,
        body_bytes: message.body().len().try_into().unwrap(),
        message,
    }
}

fn page_frame(seq: u64, ttl: Option<u64>, properties: &[u8]) -> (Kind, Vec<u8>) {
    let messages = vec![entry(seq, ttl, Message::from_parts("", "", properties, b""))];
    (Kind::Page, Page { messages, next: None }.encode())
}

fn message() -> impl Strategy<Value = BrowsedMessage> {
    let bytes = || vec(any::<u8>(), 0..256);
    (".{0,60}", strategies::table(), bytes(), bytes(), any::<(u32, Option<u64>)>()).prop_map(
        |(key, headers, id, body, (seq, ttl))| {
            let headers = message::table::encode(&headers);
            let (headers, message_id) = (Some(&headers[4..]), Some(&id[..]));
            let properties = Properties { headers, message_id, ..Properties::default() }.encode();
            entry(seq.into(), ttl, Message::from_parts(&key, &key, &properties, &body))
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn accepted_definitions_and_messages_are_restored(
        commands in strategies::accepted_commands(),
        messages in vec(message(), 0..4),
    ) {
        let (mut source, mut target) = (empty_state(), empty_state());
        apply(&mut source, commands.clone());
        let page = Page { messages, next: None }.encode();
        let file = write_backup(&source, |_| vec![(Kind::Page, page.clone())]);
        let mut backup = open(&file, &[]);
        let durable_count = source.all_queues().filter(|queue| queue.durable).count();
        prop_assert_eq!(backup.queues.len(), durable_count);
        for index in 0..durable_count {
            prop_assert_eq!(&read_pages(&mut backup, index)[0].encode(), &page);
        }
        // The second pass is a restart.
        for _ in 0..2 {
            let mut plan = Plan::new(&backup.source, &target, "guest", &[]).unwrap();
            // Only the restore itself creates the parameter that the last command deletes.
            plan.finish.pop();
            let stages = plan.objects.iter().chain(&plan.access).chain(&plan.finish);
            apply(&mut target, stages.map(|command| Command::decode(&command.encode()).unwrap()));
            strategies::assert_copied(&commands, &source, &target, false);
        }
    }
}

/// Runs `restore` with `options` on a pipe that holds `bytes`, which must fit into its buffer.
fn restore_pipe(bytes: &[u8], options: &[&str]) -> (Exit, String) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    std::io::Write::write_all(&mut writer, bytes).unwrap();
    drop(writer);
    let path = format!("/dev/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&reader));
    let words = [&["leveretctl", "restore", path.as_str()][..], options].concat();
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let exit = run(&Arguments::parse_from(words), &mut out, &mut err);
    (exit, String::from_utf8([out, err].concat()).unwrap())
}

#[test]
fn pipe_is_verified_like_a_file() {
    let file = write_backup(&delayed_state(None), |_| vec![page_frame(1, None, &[0, 0])]);
    let bytes = std::fs::read(file.path()).unwrap();
    let (exit, output) = restore_pipe(&bytes, &["--verify-only"]);
    assert_eq!(exit, Exit::Success, "{output}");
    assert_eq!(output.lines().last(), verify_only(&file, &[]).1.lines().last());
    let (exit, output) = restore_pipe(&bytes[..bytes.len() - 1], &["--verify-only"]);
    assert!(exit == Exit::Data && output.contains("the backup is incomplete"), "{output}");
}

#[test]
fn pipe_is_refused_if_a_stream_may_get_dead_letters() {
    let Command::DeclareQueue(mut stream) = declare_queue("s", None) else { unreachable!() };
    stream.arguments = table(Some(("x-queue-type", "stream")));
    stream.members = vec![NodeId(0)];
    let binding = Command::Bind(Binding {
        vhost: "/".into(),
        source: "amq.fanout".into(),
        destination: Destination::Queue("s".into()),
        routing_key: "".into(),
        arguments: FieldTable::default(),
    });
    let mut state = empty_state();
    apply(
        &mut state,
        [Command::DeclareQueue(stream), declare_queue("q", Some("amq.fanout")), binding],
    );
    let file = write_backup(&state, |_| Vec::new());
    let (exit, output) = restore_pipe(&std::fs::read(file.path()).unwrap(), &[]);
    assert!(exit == Exit::Data && output.contains("could change its offsets"), "{output}");
}

#[test]
fn verification_names_a_refused_object_which_can_be_skipped() {
    let (mut state, mut snapshot) = (delayed_state(None), BytesMut::new());
    dump::write(&state, &mut snapshot);
    // An auto-delete quorum queue stands for one that another build has accepted.
    let (old, new) = (
        br#""classic","durable":true,"auto_delete":false"#,
        br#""quorum","durable":true,"auto_delete":true  "#,
    );
    let start = snapshot.windows(old.len()).position(|window| window == old).unwrap();
    snapshot[start..][..new.len()].copy_from_slice(new);
    state = dump::read(&snapshot).unwrap();
    let (file, queue) = (write_backup(&state, |_| Vec::new()), "queue 'target' in vhost '/'");
    let (exit, output) = verify_only(&file, &[]);
    assert!(exit == Exit::Data && output.contains(&format!("{queue} cannot be")), "{output}");
    let (exit, output) = verify_only(&file, &[queue]);
    assert!(exit == Exit::Success && output.contains("Not checked"), "{output}");
    let definitions = open(&file, &[queue]).definitions;
    assert_eq!((definitions.all_queues().count(), definitions.bindings("/").count()), (1, 0));
    assert_eq!(open(&file, &["vhost '/'"]).definitions.vhosts().count(), 0);
    assert_eq!(open(&file, &[queue, "user 'guest'"]).definitions.permissions("/").count(), 0);
    assert!(verify_only(&file, &[queue, "vhost 'typo'"]).1.contains("matches no object"));
}

#[test]
fn verification_names_a_malformed_message_whose_queue_can_be_skipped() {
    let file = write_backup(&delayed_state(None), |queue| {
        vec![page_frame(7, None, if queue == DELAY_QUEUE { &[0xff] } else { &[0, 0] })]
    });
    let queue = format!("queue '{DELAY_QUEUE}' in vhost '/'");
    let (exit, output) = verify_only(&file, &[]);
    assert!(exit == Exit::Data && output.contains(&format!("{queue}: message 7")), "{output}");
    let mut backup = open(&file, &[&queue]);
    assert!(backup.definitions.exchange("/", "later").is_none());
    assert_eq!((backup.queues.len(), read_pages(&mut backup, 0).len()), (1, 1));
}

#[test]
fn backup_without_an_unavailable_queue_is_reported_as_incomplete() {
    for (reason, expected) in [("", Exit::Success), ("node down", Exit::Incomplete)] {
        let file = write_backup(&delayed_state(None), |_| vec![(Kind::Skipped, reason.into())]);
        let (exit, output) = verify_only(&file, &[]);
        assert!(exit == expected && output.contains("skipped_queues\t2"), "{output}");
        assert_eq!(verify_only(&file, &["vhost '/'"]).0, Exit::Success);
    }
}

#[test]
fn delayed_messages_keep_their_due_time() {
    const HOUR: u64 = 3_600_000;
    let an_hour_ago = (Kind::Time, (system_time_ms() - HOUR).to_string().into_bytes());
    let pages = [page_frame(1, Some(3 * HOUR), &[0, 0]), page_frame(2, Some(5), &[0, 0])];
    let content = [&[an_hour_ago][..], &pages].concat();
    let mut backup = open(&write_backup(&delayed_state(None), |_| content.clone()), &[]);
    let mut ttls = |index| -> Vec<u64> {
        read_pages(&mut backup, index).iter().map(|page| page.messages[0].ttl.unwrap().0).collect()
    };
    let delays = ttls(0);
    assert!((HOUR..=2 * HOUR).contains(&delays[0]) && delays[1] == 0, "{delays:?}");
    assert_eq!(ttls(1), [3 * HOUR, 5], "the TTLs of other queues start at the restore");
}

#[test]
fn verification_predicts_the_losses_of_a_stream() {
    let Command::DeclareQueue(mut declare) = declare_queue("s", None) else { unreachable!() };
    declare.arguments = table(Some(("x-queue-type", "stream")));
    let size = Message::from_parts("", "", &[0, 0], b"").encoded_len();
    let limit = AMQPValue::LongLongInt((2 * size).try_into().unwrap());
    declare.arguments.insert("x-max-length-bytes".into(), limit);
    declare.members = vec![NodeId(0)];
    let mut state = empty_state();
    apply(&mut state, [Command::DeclareQueue(declare)]);
    for (messages, clock_error_ms, is_lossy) in [(2, 0, false), (3, 0, true), (2, 3_600_000, true)]
    {
        let time = (Kind::Time, (system_time_ms() + clock_error_ms).to_string().into_bytes());
        let pages = (0..messages).map(|offset| page_frame(offset, None, &[0, 0]));
        let content: Frames = [time].into_iter().chain(pages).collect();
        let (_, output) = verify_only(&write_backup(&state, |_| content.clone()), &[]);
        assert_eq!(output.contains("--accept-message-loss"), is_lossy, "{output}");
    }
}
