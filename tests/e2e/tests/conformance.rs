//! The rules that every store of messages obeys, whatever its type.
//!
//! To test a new type, implement [`Store`] and add a `conformance!` line at the end of this file.

mod links;
mod work_queues;

use std::collections::BTreeMap;
use std::ops::Range;

use e2e::client::topology::DURABLE;
use e2e::client::{Client, ClientResult};
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::codec::Table;
use e2e::content::Properties;
use e2e::ctl::leveretctl;
use e2e::node::Node;
use e2e::pair::await_in_sync;
use e2e::table;
use e2e::wait::{until, until_equal, until_some};
use serde_json::{Value, json};

use crate::client_interop::run_with_timeout;

/// The name under which a client declares the store. It is also the routing key.
const NAME: &str = "orders";
const CONSUMER: &str = "reader";
const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// How a rule treats the messages that it publishes.
#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    Read,
    Keep,
}

/// One type of store. The defaults suit a queue, and all operations use the first node.
trait Store {
    /// The size of the smallest cluster that can host the store. Each node must hold a copy.
    const NODES: usize = 1;
    /// The queue that represents the store in policies and statistics.
    const QUEUE: &str = NAME;
    /// The exchange that routes [`NAME`] to the store.
    const EXCHANGE: &str = "";
    /// The discard reason of messages that exceed a size limit.
    const OVERFLOW_REASON: &str = "maxlen";
    /// The discard reason of messages that [`Self::empty`] removes.
    const EMPTY_REASON: &str = "purged";
    /// Whether clients consume from the store itself, so that the rules about consumers apply.
    const HAS_CONSUMERS: bool = true;
    const IS_STREAM: bool = false;

    /// Creates the objects that the store depends on.
    fn prepare(_: &Cluster) {}

    fn create(client: &mut Client) -> ClientResult<()>;

    /// The headers with which a message stays in the store until it is read or removed.
    fn headers(_: Purpose) -> Table {
        table! {}
    }

    /// Starts [`CONSUMER`] at the first message that was published.
    fn subscribe(_: &Cluster, client: &mut Client) {
        client.consume(1, NAME, CONSUMER).unwrap();
    }

    /// Receives the bodies of the next `count` messages, in the order of publishing.
    fn read(client: &mut Client, count: usize) -> Vec<Vec<u8>> {
        client.await_deliveries(1, count).unwrap().into_iter().map(|message| message.body).collect()
    }

    /// Removes all messages without reading them.
    fn empty(cluster: &Cluster) {
        cluster.channel(0).purge(1, NAME).unwrap();
    }

    fn delete(cluster: &Cluster) {
        cluster.channel(0).delete_queue(1, NAME).unwrap();
    }

    /// Replaces the store with an empty one, and undoes [`Self::subscribe`].
    fn recreate(cluster: &Cluster) {
        Self::delete(cluster);
        Self::create(&mut cluster.channel(0)).unwrap();
    }
}

struct Classic;

impl Store for Classic {
    fn create(client: &mut Client) -> ClientResult<()> {
        client.declare_queue(1, NAME, DURABLE, &table! { "x-queue-type" => "classic" }).map(drop)
    }
}

struct Paired;

impl Store for Paired {
    /// No node fails, so the pair needs no witness.
    const NODES: usize = 2;

    fn prepare(cluster: &Cluster) {
        put(cluster, "journals/j", &json!({ "node": "n0", "backup": "n1" }));
        await_in_sync(cluster, 0);
    }

    fn create(client: &mut Client) -> ClientResult<()> {
        client.declare_queue(1, NAME, DURABLE, &table! { "x-journal" => "j" }).map(drop)
    }
}

struct Quorum;

impl Store for Quorum {
    fn create(client: &mut Client) -> ClientResult<()> {
        client.declare_queue(1, NAME, DURABLE, &quorum_arguments()).map(drop)
    }
}

struct Stream;

impl Store for Stream {
    const OVERFLOW_REASON: &str = "stream_retention";
    const EMPTY_REASON: &str = "stream_retention";
    const IS_STREAM: bool = true;

    fn create(client: &mut Client) -> ClientResult<()> {
        client.declare_queue(1, NAME, DURABLE, &table! { "x-queue-type" => "stream" }).map(drop)
    }

    fn subscribe(_: &Cluster, client: &mut Client) {
        client.consume_with(1, NAME, CONSUMER, 0, &table! { "x-stream-offset" => 0 }).unwrap();
    }

    fn empty(cluster: &Cluster) {
        set_policy(cluster, "policies", NAME, &json!({ "max-age": "1s" }));
    }
}

/// A delayed exchange. A pending message cannot be made due early, so messages that will be read
/// are due at once, and stay in the delay queue because their target is full.
struct Delayed;

impl Store for Delayed {
    const QUEUE: &str = "amq.delayed.orders";
    const EXCHANGE: &str = NAME;
    const OVERFLOW_REASON: &str = "publish_refused";
    const HAS_CONSUMERS: bool = false;

    fn prepare(cluster: &Cluster) {
        let full = json!({ "max-length": 0, "overflow": "reject-publish" });
        set_policy(cluster, "policies", "target", &full);
        cluster.channel(0).declare_queue(1, "target", DURABLE, &table! {}).unwrap();
    }

    fn create(client: &mut Client) -> ClientResult<()> {
        let arguments = table! { "x-delayed-type" => "direct" };
        client.declare_exchange(1, NAME, "x-delayed-message", DURABLE, &arguments)?;
        client.bind(1, "target", NAME, NAME, &table! {})
    }

    fn headers(purpose: Purpose) -> Table {
        table! { "x-delay" => if purpose == Purpose::Read { 1 } else { 3_600_000 } }
    }

    fn subscribe(cluster: &Cluster, client: &mut Client) {
        assert_eq!(cluster.api(0).delete("policies/%2F/target").status, 204);
        client.consume(1, "target", CONSUMER).unwrap();
    }

    /// Retries do not keep the order.
    fn read(client: &mut Client, count: usize) -> Vec<Vec<u8>> {
        let mut bodies = Classic::read(client, count);
        bodies.sort_unstable();
        bodies
    }

    fn empty(cluster: &Cluster) {
        assert_eq!(cluster.api(0).delete(&format!("exchanges/%2F/{NAME}/contents")).status, 204);
    }

    fn delete(cluster: &Cluster) {
        cluster.channel(0).delete_exchange(1, NAME, false).unwrap();
    }

    fn recreate(cluster: &Cluster) {
        Self::delete(cluster);
        cluster.channel(0).delete_queue(1, "target").unwrap();
        Self::prepare(cluster);
        Self::create(&mut cluster.channel(0)).unwrap();
    }
}

fn put(cluster: &Cluster, path: &str, body: &Value) {
    let response = cluster.api(0).put(path, body);
    assert!(response.status < 300, "{path}: {}", response.text());
}

/// Sets a policy that is named after its queue. `kind` is `policies` or `operator-policies`.
fn set_policy(cluster: &Cluster, kind: &str, queue: &str, definition: &Value) {
    let pattern = format!("^{queue}$");
    let policy = json!({ "pattern": pattern, "definition": definition, "apply-to": "queues" });
    put(cluster, &format!("{kind}/%2F/{queue}"), &policy);
}

/// Starts a cluster with buffers so small that a few megabytes exceed them.
fn start_cluster<S: Store>() -> Cluster {
    let builder = ClusterBuilder::new().size(S::NODES).set("journal.segment_size", "1MiB");
    let mut cluster = builder.set("memory.message_cache", "1MiB").prepare();
    for node in &mut cluster.nodes {
        // Unlike a command-line setting, a setting in the file can be reloaded.
        node.write_config("memory.limit = \"256MiB\"");
        node.spawn();
    }
    cluster.await_formed();
    cluster
}

/// Starts a cluster with an empty store.
fn start<S: Store>() -> Cluster {
    let cluster = start_cluster::<S>();
    S::prepare(&cluster);
    S::create(&mut cluster.channel(0)).unwrap();
    cluster
}

/// Returns a body of `size` bytes. Bodies sort by `number`.
fn body(number: u8, size: u64) -> Vec<u8> {
    vec![number; size.try_into().unwrap()]
}

/// Publishes in confirm mode on a new connection, without waiting for the confirms.
fn publish<S: Store>(cluster: &Cluster, purpose: Purpose, numbers: Range<u8>, size: u64) -> Client {
    let properties = Properties { headers: Some(S::headers(purpose)), ..Properties::persistent() };
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    for number in numbers {
        client.publish(1, S::EXCHANGE, NAME, &properties, body(number, size)).unwrap();
    }
    client.flush().unwrap();
    client
}

/// Stores `count` messages of `size` bytes in an empty store.
fn fill<S: Store>(cluster: &Cluster, purpose: Purpose, count: u8, size: u64) {
    let mut client = publish::<S>(cluster, purpose, 0..count, size);
    assert_eq!(client.collect_confirms(1, count.into()).unwrap().acked().len(), usize::from(count));
    await_messages::<S>(cluster, count.into());
}

fn subscribe<S: Store>(cluster: &Cluster) -> Client {
    let mut client = cluster.channel(0);
    client.qos(1, u8::MAX.into(), false).unwrap();
    S::subscribe(cluster, &mut client);
    client
}

#[track_caller]
fn assert_reads<S: Store>(client: &mut Client, numbers: Range<u8>, size: u64) {
    for (number, actual) in numbers.clone().zip(S::read(client, numbers.len())) {
        let is_intact = actual == body(number, size);
        assert!(is_intact, "expected {number}, got {:?}", actual.first());
    }
}

/// Returns a numeric field of the store's queue in the HTTP API.
fn statistic<S: Store>(cluster: &Cluster, field: &str) -> u64 {
    until_some(&format!("the store reports {field}"), || {
        cluster.queue_info(0, S::QUEUE)[field].as_u64()
    })
}

fn await_messages<S: Store>(cluster: &Cluster, count: u64) {
    until_equal("the store reports its messages", &count, || statistic::<S>(cluster, "messages"));
}

fn metric(cluster: &Cluster, name: &str) -> BTreeMap<String, u64> {
    cluster.metric(0..cluster.nodes.len(), name)
}

/// Waits until exactly `count` messages have been discarded, all for `reason`.
fn await_discarded(cluster: &Cluster, reason: &str, count: u64) {
    until_equal("the messages are counted", &[(reason.to_owned(), count)].into(), || {
        metric(cluster, "leveret_messages_discarded_total")
    });
    // A log message can give the reason in words, such as "a deleted queue" for `queue_deleted`.
    await_logged(cluster, &[NAME, reason.rsplit('_').next().unwrap()]);
}

fn await_logged(cluster: &Cluster, parts: &[&str]) {
    until(&format!("a log line contains {parts:?}"), || {
        cluster.nodes[0].log().lines().any(|line| parts.iter().all(|part| line.contains(part)))
    });
}

fn limits_and_alarms_apply<S: Store>() {
    let mut cluster = start_cluster::<S>();
    S::prepare(&cluster);
    queue_limit_refuses_creation::<S>(&cluster);
    // This rule counts all discarded messages, so it precedes the others that publish.
    operator_policy_limits_the_size_and_the_excess_is_reported::<S>(&cluster);
    alarms_block_only_publishers::<S>(&mut cluster);
    if S::HAS_CONSUMERS {
        run_with_timeout(links::links_follow_their_credit_and_only_senders_wait::<S>(&mut cluster));
    }
    storage_limit_blocks_publishers_on_every_node::<S>(&cluster);
}

fn queue_limit_refuses_creation<S: Store>(cluster: &Cluster) {
    let queues = cluster.api(0).get_json("queues").as_array().unwrap().len();
    put(cluster, "vhost-limits/%2F/max-queues", &json!({ "value": queues }));
    let error = S::create(&mut cluster.channel(0)).unwrap_err();
    let (code, text) = error.reply().unwrap();
    assert!(code == 406 && text.contains("queue limit"), "{error:?}");
    put(cluster, "vhost-limits/%2F/max-queues", &json!({ "value": queues + 1 }));
    S::create(&mut cluster.channel(0)).unwrap();
    assert_eq!(cluster.api(0).delete("vhost-limits/%2F/max-queues").status, 204);
}

fn operator_policy_limits_the_size_and_the_excess_is_reported<S: Store>(cluster: &Cluster) {
    set_policy(cluster, "operator-policies", S::QUEUE, &json!({ "max-length-bytes": 20 * KIB }));
    set_policy(cluster, "policies", S::QUEUE, &json!({ "max-length-bytes": MIB }));
    S::recreate(cluster);
    publish::<S>(cluster, Purpose::Keep, 0..100, KIB).collect_confirms(1, 100).unwrap();
    // A stream removes up to an eighth of its limit at a time.
    let kept = until_some("the store is at its limit", || {
        Some(statistic::<S>(cluster, "messages")).filter(|count| (16..=20).contains(count))
    });
    // A message of a stream is lost only when a consumer misses it.
    let _consumer = subscribe::<S>(cluster);
    await_discarded(cluster, S::OVERFLOW_REASON, 100 - kept);
    for kind in ["operator-policies", "policies"] {
        assert_eq!(cluster.api(0).delete(&format!("{kind}/%2F/{}", S::QUEUE)).status, 204);
    }
}

fn alarms_block_only_publishers<S: Store>(cluster: &mut Cluster) {
    // A memory alarm blocks the whole connection, and a disk alarm only the queues of its node.
    let low_on_disk = format!("low on disk (node 'n0', queue '{}')", S::QUEUE);
    for (config, reason, field, limit) in [
        ("memory.limit = \"1B\"", "low on memory", "mem_limit", 1_u64),
        ("disk.free_limit = \"900TiB\"", low_on_disk.as_str(), "disk_free_limit", 900 << 40),
    ] {
        S::recreate(cluster);
        let api = cluster.api(0);
        fill::<S>(cluster, Purpose::Read, 10, KIB);
        cluster.node(0).write_config(config);
        cluster.node(0).reload();
        until_equal("the alarm is raised", &503, || api.get("health/checks/local-alarms").status);
        assert_eq!(api.get_json("nodes/leveret@n0")[field], limit);
        let mut publisher = publish::<S>(cluster, Purpose::Read, 10..11, KIB);
        assert_eq!(publisher.await_blocked().unwrap(), reason);
        let mut consumer = subscribe::<S>(cluster);
        assert_reads::<S>(&mut consumer, 0..10, KIB);
        for client in [&mut publisher, &mut consumer] {
            client.read_available();
            assert_eq!(client.pending_methods(1), [], "the blocked publish was accepted");
        }
        cluster.node(0).write_config("");
        cluster.node(0).reload();
        publisher.await_unblocked().unwrap();
        assert_eq!(publisher.collect_confirms(1, 1).unwrap().acked(), [1]);
        assert_reads::<S>(&mut consumer, 10..11, KIB);
        until_equal("the alarm is cleared", &200, || api.get("health/checks/local-alarms").status);
    }
}

fn storage_limit_blocks_publishers_on_every_node<S: Store>(cluster: &Cluster) {
    S::recreate(cluster);
    put(cluster, "vhost-limits/%2F/max-storage-bytes", &json!({"value": 8 * MIB}));
    fill::<S>(cluster, Purpose::Keep, 1, 8 * MIB);
    for node in 0..S::NODES {
        let api = cluster.api(node);
        until("the alarm is reported", || api.get("problems").text().contains("storage_alarm"));
    }
    let mut publisher = publish::<S>(cluster, Purpose::Keep, 1..2, KIB);
    assert_eq!(publisher.await_blocked().unwrap(), "vhost storage limit reached");
    S::empty(cluster);
    publisher.await_unblocked().unwrap();
    assert_eq!(publisher.collect_confirms(1, 1).unwrap().acked(), [1]);
}

fn backlog_stays_on_disk_until_the_store_is_emptied<S: Store>() {
    let cluster = start::<S>();
    let (idle, resident) = (statistic::<S>(&cluster, "memory"), cluster.resident_bytes());
    assert_reclaims_disk_space::<S>(&cluster, 192, || {
        assert!(statistic::<S>(&cluster, "memory") > idle, "the messages are not accounted for");
        until("the bodies fit the cache", || statistic::<S>(&cluster, "message_bytes_ram") <= MIB);
        let bound = resident + 24 * MIB * u64::try_from(S::NODES).unwrap();
        until("memory has grown by less than half of the backlog", || {
            cluster.resident_bytes() < bound
        });
        S::empty(&cluster);
    });
    until_equal("the memory is released", &(idle, 0), || {
        (statistic::<S>(&cluster, "memory"), statistic::<S>(&cluster, "message_bytes_ram"))
    });
    await_messages::<S>(&cluster, 0);
    // A message of a stream is lost only when a consumer misses it.
    let _consumer = subscribe::<S>(&cluster);
    await_discarded(&cluster, S::EMPTY_REASON, 192);
}

/// Stores `count` messages, removes them with `remove` and checks the disk usage of every node.
fn assert_reclaims_disk_space<S: Store>(cluster: &Cluster, count: u8, remove: impl FnOnce()) {
    // An empty journal may keep eight segments.
    let bounds: Vec<u64> = cluster.nodes.iter().map(|node| node.disk_usage() + 8 * MIB).collect();
    let excess = || {
        let usages = cluster.nodes.iter().map(Node::disk_usage);
        usages.zip(&bounds).map(|(usage, bound)| usage.saturating_sub(*bound)).collect::<Vec<_>>()
    };
    fill::<S>(cluster, Purpose::Keep, count, 256 * KIB);
    assert!(!excess().contains(&0), "a node does not store the messages: {:?}", excess());
    remove();
    until_equal("every node has reclaimed the space", &vec![0; S::NODES], excess);
}

fn store_is_deleted_backed_up_and_consumed<S: Store>() {
    // The first counts all discarded messages of its nodes.
    e2e::scenarios!(
        deletion_reclaims_disk_space_and_is_reported::<S>(&start::<S>()),
        store_is_consumed_and_backed_up::<S>(&start::<S>()),
    );
}

fn store_is_consumed_and_backed_up<S: Store>(cluster: &Cluster) {
    if S::HAS_CONSUMERS {
        cancelled_consumers_are_notified_counted_and_logged::<S>(cluster);
        S::create(&mut cluster.channel(0)).unwrap();
        unread_deliveries_are_charged_to_the_memory_budget::<S>(cluster);
        S::recreate(cluster);
    }
    backup_restores_the_store_and_its_messages::<S>(cluster);
}

fn deletion_reclaims_disk_space_and_is_reported<S: Store>(cluster: &Cluster) {
    assert_reclaims_disk_space::<S>(cluster, 96, || S::delete(cluster));
    await_discarded(cluster, "queue_deleted", 96);
}

fn backup_restores_the_store_and_its_messages<S: Store>(source: &Cluster) {
    fill::<S>(source, Purpose::Read, 40, 64 * KIB);
    let path = source.nodes[0].temp_dir().join("backup");
    let target = start_cluster::<S>();
    for (cluster, command) in [(source, "backup"), (&target, "restore")] {
        let output = leveretctl(&cluster.api(0), &[command, path.to_str().unwrap()]);
        assert_eq!(output.code, 0, "{output:?}");
    }
    let [original, restored] = [source, &target].map(|cluster| {
        await_messages::<S>(cluster, 40);
        let definition = cluster.queue_info(0, S::QUEUE);
        assert_reads::<S>(&mut subscribe::<S>(cluster), 0..40, 64 * KIB);
        ["type", "arguments"].map(|field| definition.get(field).unwrap().clone())
    });
    assert_eq!(restored, original);
}

fn unread_deliveries_are_charged_to_the_memory_budget<S: Store>(cluster: &Cluster) {
    fill::<S>(cluster, Purpose::Read, 16, 2 * MIB);
    let reserved = || metric(cluster, "leveret_memory_budget_used_bytes").remove("deliveries");
    let mut consumer = subscribe::<S>(cluster);
    let bytes = until_some("a delivery is charged", || reserved().filter(|used| *used >= 2 * MIB));
    assert!(bytes <= 16 * MIB, "a consumer that does not read holds {bytes} bytes");
    assert_reads::<S>(&mut consumer, 0..16, 2 * MIB);
    until_equal("the memory is released", &None, reserved);
}

fn cancelled_consumers_are_notified_counted_and_logged<S: Store>(cluster: &Cluster) {
    fn allow_reading(cluster: &Cluster, pattern: &str) {
        let permissions = json!({ "configure": ".*", "write": ".*", "read": pattern });
        put(cluster, "permissions/%2F/guest", &permissions);
    }
    let revoke: fn(&Cluster) = |cluster| allow_reading(cluster, "^$");
    let mut counts = BTreeMap::new();
    for (cancel, reason) in [(revoke, "access_revoked"), (S::delete, "queue_deleted")] {
        let mut consumer = subscribe::<S>(cluster);
        cancel(cluster);
        assert_eq!(consumer.await_cancel(1).unwrap(), CONSUMER);
        counts.insert(reason.to_owned(), 1);
        until_equal("the consumer is counted", &counts, || {
            metric(cluster, "leveret_consumers_cancelled_total")
        });
        await_logged(cluster, &["consumer cancelled by the broker", NAME, CONSUMER, reason]);
        allow_reading(cluster, ".*");
    }
}

/// Defines a module with one test for each group of rules that share a cluster.
macro_rules! conformance {
    ($module:ident: $store:ident) => {
        conformance!(@tests $module $store
            limits_and_alarms_apply
            backlog_stays_on_disk_until_the_store_is_emptied
            store_is_deleted_backed_up_and_consumed
        );
    };
    (@tests $module:ident $store:ident $($group:ident)*) => {
        mod $module {
            $(#[test]
            fn $group() {
                super::$group::<super::$store>();
            })*
        }
    };
}

conformance!(classic: Classic);
conformance!(paired: Paired);
conformance!(quorum: Quorum);
conformance!(stream: Stream);
conformance!(delayed: Delayed);
