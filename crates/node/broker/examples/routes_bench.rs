//! Benchmarks routing and binding. Run with `--release`.
//!
//! Like the broker, the binding benchmark takes and holds a snapshot after every change.
#![expect(clippy::print_stdout, reason = "the benchmark prints its results")]

use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use amq_protocol_types::{AMQPValue, FieldTable, LongString};
use broker::rocksdb_store::RocksDbStore;
use metadata::boot::{self, DefaultUser};
use metadata::command::{Command, DeclareExchange, DeclareQueue};
use metadata::objects::binding::{Binding, Destination};
use metadata::objects::user::HashingAlgorithm;
use metadata::routes::content::{Content, NoContent};
use metadata::routes::targets::RouteSet;
use metadata::state::State;
use metadata::store::{self, MemoryStore};

fn main() {
    bench_bindings("topic", "k.%.a");
    bench_bindings("direct", "k%");
    bench_bindings("fanout", "%");
    bench_lookups();
    bench_topic();
    bench_headers();
    bench_hash_exchanges();
    bench_declarations();
}

fn state() -> State {
    let mut state = State::new();
    let user = DefaultUser {
        name: "guest".into(),
        password_hash: String::new(),
        hashing_algorithm: HashingAlgorithm::Sha256,
        tags: vec![],
    };
    for command in boot::commands("/", user) {
        state.apply(command).expect("failed to bootstrap");
    }
    state
}

fn declare_queue(state: &mut State, name: &str) {
    let declare = DeclareQueue {
        vhost: "/".into(),
        name: name.into(),
        generated: false,
        durable: true,
        auto_delete: false,
        exclusive_owner: None,
        home: model::id::NodeId(0),
        members: Vec::new(),
        offline_members: Vec::new(),
        arguments: FieldTable::default(),
        user: "guest".into(),
    };
    state.apply(Command::DeclareQueue(declare)).expect("failed to declare queue");
}

fn declare_exchange(state: &mut State, name: &str, kind: &str) {
    let declare = DeclareExchange {
        vhost: "/".into(),
        name: name.into(),
        kind: kind.into(),
        durable: true,
        auto_delete: false,
        internal: false,
        arguments: FieldTable::default(),
        user: "guest".into(),
        members: metadata::command::InitialMembers::default(),
    };
    state.apply(Command::DeclareExchange(declare)).expect("failed to declare exchange");
}

fn binding(source: &str, key: &str, queue: &str) -> Binding {
    Binding {
        vhost: "/".into(),
        source: source.into(),
        destination: Destination::Queue(queue.into()),
        routing_key: key.into(),
        arguments: FieldTable::default(),
    }
}

/// Adds and removes 100,000 bindings from one exchange to ten queues.
fn bench_bindings(kind: &str, key: &str) {
    const COUNT: usize = 100_000;
    let mut state = state();
    declare_exchange(&mut state, "e", kind);
    for number in 0..10 {
        declare_queue(&mut state, &format!("q{number}"));
    }
    let all: Vec<_> = (0..COUNT)
        .map(|number| {
            let key = key.replace('%', &number.to_string());
            binding("e", &key, &format!("q{}", number % 10))
        })
        .collect();
    let mut snapshot = state.clone();
    let started = Instant::now();
    for binding in &all {
        state.apply(Command::Bind(binding.clone())).expect("failed to bind");
        snapshot = state.clone();
    }
    let bind_time = started.elapsed();
    let full_snapshot = snapshot.clone();
    let started = Instant::now();
    for binding in &all {
        state.apply(Command::Unbind(binding.clone())).expect("failed to unbind");
        snapshot = state.clone();
    }
    let unbind_time = started.elapsed();
    assert_eq!((full_snapshot.bindings("/").count(), snapshot.bindings("/").count()), (COUNT, 0));
    let resident = resident_mib();
    println!(
        "{kind}: {COUNT} bindings, one snapshot per change: added in {bind_time:.2?}, removed in \
         {unbind_time:.2?} ({resident} MiB resident)"
    );
}

/// Routes to one of 10,000 queues through the default exchange and a direct exchange.
fn bench_lookups() {
    let mut state = state();
    for number in 0..10_000 {
        let name = format!("queue number {number}");
        declare_queue(&mut state, &name);
        let bind = Command::Bind(binding("amq.direct", &name, &name));
        state.apply(bind).expect("failed to bind");
    }
    let names: Vec<_> = (0..10_000).step_by(97).map(|n| format!("queue number {n}")).collect();
    let routes = state.routes().clone();
    let vhost = routes.vhost("/").expect("vhost exists");
    let mut out = RouteSet::new();
    for exchange in ["", "amq.direct"] {
        let mut next = names.iter().cycle();
        let per_message = measure(|| {
            let exchange = vhost.exchange(exchange).expect("exchange exists");
            let key = next.next().expect("the iterator cycles");
            out.clear();
            black_box(vhost.route(exchange, key, &NoContent, &mut out));
        });
        println!(
            "'{exchange}', 10000 queues: {per_message:?} per message, exchange lookup included"
        );
    }
    let default_exchange = Arc::clone(vhost.exchange("").expect("exchange exists"));
    let per_message = measure(|| {
        out.clear();
        black_box(vhost.route(&default_exchange, "queue number 5000", &NoContent, &mut out));
    });
    println!("the default exchange, exchange and queue hot: {per_message:?} per message");
}

fn bench_topic() {
    let mut state = state();
    declare_exchange(&mut state, "t", "topic");
    for number in 0..10_000 {
        let name = format!("q{number}");
        declare_queue(&mut state, &name);
        for key in [format!("orders.{number}.created"), format!("orders.{number}.*")] {
            state.apply(Command::Bind(binding("t", &key, &name))).expect("failed to bind");
        }
    }
    state.apply(Command::Bind(binding("t", "orders.#", "q1"))).expect("failed to bind");
    let routes = state.routes().clone();
    let vhost = routes.vhost("/").expect("vhost exists");
    let topic = vhost.exchange("t").expect("exchange exists");
    let mut out = RouteSet::new();
    let per_message = measure(|| {
        out.clear();
        black_box(vhost.route(topic, "orders.7777.created", &NoContent, &mut out));
    });
    println!("topic, 20001 bindings, 3 match, 2 queues: {per_message:?} per message");
}

fn bench_headers() {
    struct ParsedHeaders(FieldTable);
    impl Content for ParsedHeaders {
        fn headers(&self) -> Option<&FieldTable> {
            Some(&self.0)
        }
        fn message_id(&self) -> Option<&str> {
            None
        }
        fn correlation_id(&self) -> Option<&str> {
            None
        }
        fn timestamp(&self) -> Option<u64> {
            None
        }
        fn random(&self) -> u64 {
            0
        }
    }
    let arguments = |number: i32| {
        let mut table = FieldTable::default();
        table.insert("number".into(), AMQPValue::LongInt(number));
        table.insert("region".into(), AMQPValue::LongString(LongString::from("eu")));
        table
    };
    let mut state = state();
    for number in 0..100 {
        let name = format!("q{number}");
        declare_queue(&mut state, &name);
        let binding = binding("amq.headers", "", &name);
        let bind = Command::Bind(Binding { arguments: arguments(number), ..binding });
        state.apply(bind).expect("failed to bind");
    }
    let routes = state.routes().clone();
    let vhost = routes.vhost("/").expect("vhost exists");
    let exchange = vhost.exchange("amq.headers").expect("exchange exists");
    let mut out = RouteSet::new();
    let content = ParsedHeaders(arguments(50));
    let per_message = measure(|| {
        out.clear();
        black_box(vhost.route(exchange, "", &content, &mut out));
    });
    println!(
        "headers, 100 bindings, 1 matches: {per_message:?} per message, header parsing excluded"
    );
}

fn bench_hash_exchanges() {
    for kind in ["x-consistent-hash", "x-modulus-hash"] {
        let mut state = state();
        declare_exchange(&mut state, "c", kind);
        for number in 0..10 {
            let name = format!("q{number}");
            declare_queue(&mut state, &name);
            state.apply(Command::Bind(binding("c", "1", &name))).expect("failed to bind");
        }
        let routes = state.routes().clone();
        let vhost = routes.vhost("/").expect("vhost exists");
        let exchange = vhost.exchange("c").expect("exchange exists");
        let mut out = RouteSet::new();
        let per_message = measure(|| {
            out.clear();
            black_box(vhost.route(exchange, "some key", &NoContent, &mut out));
        });
        println!("{kind}, 10 bindings: {per_message:?} per message");
    }
}

/// Declares, stores and reloads 10,000 queues.
fn bench_declarations() {
    const COUNT: u64 = 10_000;
    let directory = std::env::temp_dir().join(format!("routes-bench-{}", std::process::id()));
    let rocks = RocksDbStore::open(&directory).expect("failed to open the store");
    let memory = MemoryStore::new();
    let stores: [(&str, &dyn store::KvStore); 2] = [("memory", &memory), ("RocksDB", &rocks)];
    for (name, kv) in stores {
        let mut state = state();
        store::save_all(kv, &state, 0).expect("failed to save the state");
        let started = Instant::now();
        for number in 1..=COUNT {
            let declare = Command::DeclareQueue(DeclareQueue {
                vhost: "/".into(),
                name: format!("queue number {number}").into(),
                generated: false,
                durable: true,
                auto_delete: false,
                exclusive_owner: None,
                home: model::id::NodeId(0),
                members: Vec::new(),
                offline_members: Vec::new(),
                arguments: FieldTable::default(),
                user: "guest".into(),
            });
            black_box(declare.encode());
            let outcome = state.apply(declare).expect("failed to declare queue");
            store::save(kv, &outcome, number).expect("failed to save the outcome");
        }
        let declared = started.elapsed();
        kv.flush().expect("failed to flush the store");
        let started = Instant::now();
        let (read, _) =
            store::load(kv).expect("failed to load the state").expect("the store is not empty");
        assert_eq!(read.queue_count("/") as u64, COUNT);
        let loaded = started.elapsed();
        println!("{COUNT} queues in {name}: declared in {declared:.2?}, loaded in {loaded:.2?}");
    }
    drop(rocks);
    std::fs::remove_dir_all(&directory).expect("failed to remove the temporary directory");
}

/// Returns the time per call in the best of five rounds. Uses CPU time where available, to reduce
/// noise from other processes.
fn measure(mut call: impl FnMut()) -> Duration {
    const CALLS: u32 = 1_000_000;
    (0..5)
        .map(|_| {
            let (started, before) = (Instant::now(), thread_cpu_time());
            for _ in 0..CALLS {
                call();
            }
            let cpu_time =
                thread_cpu_time().zip(before).map(|(after, before)| after.saturating_sub(before));
            cpu_time.unwrap_or_else(|| started.elapsed()) / CALLS
        })
        .min()
        .expect("at least one round ran")
}

fn thread_cpu_time() -> Option<Duration> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    text.split_whitespace().next()?.parse().ok().map(Duration::from_nanos)
}

/// Resident memory of this process, 0 where there is no /proc.
fn resident_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap_or_default();
    line.split_whitespace().nth(1).and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) / 1024
}
