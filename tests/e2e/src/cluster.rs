//! A cluster of broker processes on loopback.
//!
//! Nodes are named `n0`, `n1`, … and can start in any order. With [`ClusterBuilder::proxied`], each
//! node dials each peer through a dedicated [`Proxy`], so that any link can be cut in either
//! direction.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::client::connect::ConnectOptions;
use crate::client::topology::DURABLE;
use crate::client::{Client, ClientError, ClientResult};
use crate::codec::Table;
use crate::http::{Api, encode_segment};
use crate::node::{self, Node, free_port};
use crate::proxy::{Direction, Proxy};
use crate::table;
use crate::wait::{DEFAULT_TIMEOUT, until_some, until_some_within};

/// The default cluster secret.
pub const SECRET: &str = "known-to-all-nodes-of-this-test";
/// The address that proxied nodes advertise, so that peers cannot bypass the proxies. Connecting to
/// it fails immediately, with an error other than "connection refused".
const UNROUTABLE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::BROADCAST), 1);
/// Timeout of a single attempt while polling.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a metadata change, which can wait for an election and then for the read lease of a
/// failed node.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);

/// Configures and starts a [`Cluster`].
#[derive(Debug)]
pub struct ClusterBuilder {
    size: usize,
    proxied: bool,
    listeners: Vec<&'static str>,
    settings: Vec<(String, String)>,
    node_settings: Vec<(usize, String, String)>,
    joining_nodes: Vec<(usize, usize)>,
}

impl ClusterBuilder {
    /// Returns a builder for three nodes with default settings.
    pub fn new() -> Self {
        Self {
            size: 3,
            proxied: false,
            listeners: Vec::new(),
            settings: Vec::new(),
            node_settings: Vec::new(),
            joining_nodes: Vec::new(),
        }
    }

    /// Sets the number of nodes.
    #[must_use]
    pub fn size(mut self, size: usize) -> Self {
        self.size = size;
        self
    }

    /// Routes peer connections through proxies.
    #[must_use]
    pub fn proxied(mut self) -> Self {
        self.proxied = true;
        self
    }

    /// Sets a configuration key on all nodes.
    #[must_use]
    pub fn set(mut self, key: &str, value: impl Into<String>) -> Self {
        self.settings.push((key.to_owned(), value.into()));
        self
    }

    /// Keeps each classic queue on its home node alone.
    #[must_use]
    pub fn single_copy(self) -> Self {
        self.set("classic_queue.group_size", "1")
    }

    /// Sets a configuration key on one node.
    #[must_use]
    pub fn set_on(mut self, node: usize, key: &str, value: impl Into<String>) -> Self {
        self.node_settings.push((node, key.to_owned(), value.into()));
        self
    }

    /// Enables listeners, such as `mqtt` and `stomp`, on all nodes. See [`Cluster::listener`].
    #[must_use]
    pub fn listeners(mut self, names: &[&'static str]) -> Self {
        self.listeners.extend(names);
        self
    }

    /// Omits `node` from the other nodes' peer lists and gives it `seed` as its only peer.
    #[must_use]
    pub fn joining_node(mut self, node: usize, seed: usize) -> Self {
        self.joining_nodes.push((node, seed));
        self
    }

    fn lists_peer(&self, node: usize, other: usize) -> bool {
        let find_joining = |index: usize| {
            self.joining_nodes.iter().find(|(joining_node, _)| *joining_node == index)
        };
        let lists_peer =
            find_joining(node).map_or(find_joining(other).is_none(), |(_, seed)| *seed == other);
        node == other || lists_peer
    }

    /// Starts all nodes and waits until the cluster has formed.
    pub fn start(self) -> Cluster {
        let mut cluster = self.prepare();
        for node in 0..cluster.nodes.len() {
            cluster.spawn(node);
        }
        cluster.await_formed();
        cluster
    }

    /// Allocates ports and directories without starting any node.
    pub fn prepare(self) -> Cluster {
        let ports: Vec<u16> = (0..self.size).map(|_| free_port()).collect();
        let local = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let mut proxies = BTreeMap::new();
        let mut nodes = Vec::new();
        for (index, local_port) in ports.iter().enumerate() {
            let mut peers = Vec::new();
            let listed =
                ports.iter().enumerate().filter(|(other, _)| self.lists_peer(index, *other));
            for (other, port) in listed {
                let dial_address = match (self.proxied, other == index) {
                    (false, _) => local(*port),
                    (true, true) => UNROUTABLE_ADDRESS,
                    (true, false) => {
                        let proxy = free_port();
                        proxies.insert((index, other), Proxy::start(proxy, local(*port)));
                        local(proxy)
                    }
                };
                peers.push(format!("\"{}@{dial_address}\"", node_name(other)));
            }
            let mut setup = node::NodeBuilder::new()
                .listeners(&self.listeners)
                .set("node.name", node_name(index))
                .set("listeners.peer", local(*local_port).to_string())
                .set("cluster.peers", format!("[{}]", peers.join(",")));
            let node_settings = self.node_settings.iter().filter(|(node, ..)| *node == index);
            let mut settings: Vec<(&str, &str)> = vec![("cluster.secret", SECRET)];
            if peers.len() == 1 {
                // Saves the seconds for which the node would listen for an existing cluster.
                settings.push(("cluster.discovery.size", "1"));
            }
            settings.extend(self.settings.iter().map(|(key, value)| (&**key, &**value)));
            settings.extend(node_settings.map(|(_, key, value)| (&**key, &**value)));
            for (position, (key, value)) in settings.iter().enumerate() {
                // Later settings override earlier ones.
                if !settings.iter().skip(position + 1).any(|(later, _)| later == key) {
                    setup = setup.set(key, *value);
                }
            }
            nodes.push(setup.prepare());
        }
        Cluster { nodes, proxies, paused: vec![false; self.size], isolated: vec![false; self.size] }
    }
}

impl Default for ClusterBuilder {
    fn default() -> Self {
        Self::new()
    }
}

pub fn node_name(node: usize) -> String {
    format!("n{node}")
}

/// Returns the queue arguments `x-queue-type: quorum`.
pub fn quorum_arguments() -> Table {
    table! { "x-queue-type" => "quorum" }
}

/// Connects and opens channel 1.
pub fn channel(address: SocketAddr) -> ClientResult<Client> {
    channel_with_timeout(address, DEFAULT_TIMEOUT)
}

/// Connects and opens channel 1, waiting up to `timeout` for each reply.
pub fn channel_with_timeout(address: SocketAddr, timeout: Duration) -> ClientResult<Client> {
    let mut client = ConnectOptions::new(address).timeout(timeout).connect()?;
    client.open_channel(1)?;
    Ok(client)
}

/// Broker processes and the proxies between them.
///
/// The processes are killed on drop. If the test fails, their logs are printed, or saved to the
/// directory named by `E2E_LOGS` if it is set.
#[derive(Debug)]
pub struct Cluster {
    /// All nodes, including those that are not running.
    pub nodes: Vec<Node>,
    /// Keyed by `(dialling node, target node)`.
    proxies: BTreeMap<(usize, usize), Proxy>,
    paused: Vec<bool>,
    isolated: Vec<bool>,
}

impl Cluster {
    /// Returns a node by index.
    ///
    /// # Panics
    /// Panics if the index is out of range.
    pub fn node(&mut self, node: usize) -> &mut Node {
        self.nodes.get_mut(node).expect("node index out of range")
    }

    /// Returns a node's AMQP address.
    pub fn amqp(&self, node: usize) -> SocketAddr {
        self.nodes.get(node).expect("node index out of range").amqp
    }

    /// Returns the address of a listener that was enabled with [`ClusterBuilder::listeners`].
    pub fn listener(&self, node: usize, name: &str) -> SocketAddr {
        self.nodes.get(node).expect("node index out of range").listener(name)
    }

    /// Returns the AMQP addresses of all nodes.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.amqp).collect()
    }

    /// Returns a management API client for a node.
    pub fn api(&self, node: usize) -> Api {
        Api::new(self.nodes.get(node).expect("node index out of range").http)
    }

    /// Connects to a node and opens channel 1.
    pub fn channel(&self, node: usize) -> Client {
        channel(self.amqp(node)).expect("connect to node")
    }

    /// Starts a node's process without waiting for it to be ready.
    pub fn spawn(&mut self, node: usize) {
        self.node(node).spawn();
    }

    /// Starts a node on its existing data and waits until the cluster has formed. That needs a
    /// majority, so [`spawn`](Self::spawn) the other stopped nodes first.
    pub fn start(&mut self, node: usize) {
        self.spawn(node);
        self.await_formed();
    }

    /// Sends SIGKILL to a node.
    pub fn kill(&mut self, node: usize) {
        self.node(node).kill();
        self.set_paused(node, false);
    }

    /// Sends SIGSTOP to a node.
    pub fn pause(&mut self, node: usize) {
        self.node(node).pause();
        self.set_paused(node, true);
    }

    /// Sends SIGCONT to a node.
    pub fn resume(&mut self, node: usize) {
        self.node(node).resume();
        self.set_paused(node, false);
    }

    fn set_paused(&mut self, node: usize, paused: bool) {
        *self.paused.get_mut(node).expect("node index out of range") = paused;
    }

    /// Blocks or unblocks traffic in one direction. Requires [`ClusterBuilder::proxied`].
    pub fn cut(&self, from: usize, to: usize, cut: bool) {
        let proxy = |pair| self.proxies.get(&pair).expect("requires a proxied cluster");
        proxy((from, to)).cut(Direction::Upstream, cut);
        proxy((to, from)).cut(Direction::Downstream, cut);
    }

    /// The bytes that all nodes have sent to each other. Requires [`ClusterBuilder::proxied`].
    pub fn peer_bytes(&self) -> usize {
        self.proxies.values().map(Proxy::forwarded_bytes).sum()
    }

    /// Partitions a node from all others, in both directions.
    pub fn isolate(&mut self, node: usize) {
        self.set_isolated(node, true);
    }

    /// Heals the partition created by [`isolate`](Self::isolate).
    pub fn rejoin(&mut self, node: usize) {
        self.set_isolated(node, false);
    }

    fn set_isolated(&mut self, node: usize, isolated: bool) {
        *self.isolated.get_mut(node).expect("node index out of range") = isolated;
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            self.cut(node, other, isolated);
            self.cut(other, node, isolated);
        }
    }

    /// Closes the connections between two nodes, which can reconnect immediately.
    pub fn reset_connections(&self, node: usize, other: usize) {
        for pair in [(node, other), (other, node)] {
            self.proxies.get(&pair).expect("requires a proxied cluster").reset();
        }
    }

    /// Starts or stops closing all peer connections of a node, both open and new ones. Unlike after
    /// [`isolate`](Self::isolate), the nodes notice that at once.
    pub fn reject_connections(&self, node: usize, rejects: bool) {
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            for pair in [(node, other), (other, node)] {
                self.proxies.get(&pair).expect("requires a proxied cluster").reject(rejects);
            }
            if rejects {
                self.reset_connections(node, other);
            }
        }
    }

    /// Returns the nodes that are running and neither paused nor isolated.
    pub fn reachable(&self) -> Vec<usize> {
        let flag = |list: &[bool], node: usize| list.get(node).copied().unwrap_or_default();
        (0..self.nodes.len())
            .filter(|node| self.nodes.get(*node).is_some_and(Node::is_running))
            .filter(|node| !flag(&self.paused, *node) && !flag(&self.isolated, *node))
            .collect()
    }

    /// Finds the metadata leader from the last role that each node logged. The highest term wins.
    pub fn metadata_leader(&self) -> Option<usize> {
        let leader_term = |node: usize| {
            let log = self.nodes.get(node)?.log();
            let last = log
                .lines()
                .rev()
                .find(|line| line.contains("metadata group role changed"))?
                .to_owned();
            let (_, term) = last.split_once("role=leader of term ")?;
            Some((term.trim().parse::<u64>().ok()?, node))
        };
        self.reachable().into_iter().filter_map(leader_term).max().map(|(_, node)| node)
    }

    /// Waits until every reachable node accepts clients, can change metadata and sees the other
    /// nodes' changes.
    ///
    /// # Panics
    /// Panics if a process exits or the cluster does not form in time.
    pub fn await_formed(&mut self) {
        for node in self.reachable() {
            self.node(node).await_ready();
        }
        for node in self.reachable() {
            let queue = format!("formed-{node}");
            let description = format!("{} accepts metadata changes", node_name(node));
            let change = |delete: bool| {
                let mut client = channel_with_timeout(self.amqp(node), ATTEMPT_TIMEOUT).ok()?;
                client.timeout = CHANGE_TIMEOUT;
                if delete {
                    client.delete_queue(1, &queue).ok().map(drop)
                } else {
                    client.declare_queue(1, &queue, DURABLE, &table! {}).ok().map(drop)
                }
            };
            until_some_within(Duration::from_mins(1), &description, || change(false));
            for other in self.reachable() {
                until_some("all nodes see the new queue", || {
                    channel_with_timeout(self.amqp(other), ATTEMPT_TIMEOUT)
                        .ok()?
                        .inspect_queue(1, &queue)
                        .ok()
                });
            }
            until_some(&description, || change(true));
        }
    }

    /// Waits until a quorum queue accepts and returns a message through `node`, and returns the
    /// elapsed time.
    ///
    /// # Panics
    /// Panics if the queue has consumers, which could receive the probe, or other messages. Use
    /// [`await_depth`](Self::await_depth) for a queue that is in use.
    pub fn await_available(&self, node: usize, queue: &str) -> Duration {
        let started = Instant::now();
        until_some(&format!("{queue} is available through {}", node_name(node)), || {
            probe(self.amqp(node), queue).ok()
        });
        started.elapsed()
    }

    /// Waits until `node` reports at least `messages` ready messages in the queue.
    pub fn await_depth(&self, node: usize, queue: &str, messages: u32) {
        until_some(
            &format!("{queue} has {messages} messages, through {}", node_name(node)),
            || {
                let mut client = channel_with_timeout(self.amqp(node), ATTEMPT_TIMEOUT).ok()?;
                client.inspect_queue(1, queue).ok().filter(|queue| queue.messages >= messages)
            },
        );
    }

    /// Waits until every member of an idle quorum queue has applied the whole log. A confirm proves
    /// only that a majority has the message.
    pub fn await_replicated(&self, node: usize, queue: &str) {
        let path = format!("queues/quorum/%2F/{}/status", encode_segment(queue));
        until_some(&format!("all members of {queue} have applied the log"), || {
            let status = self.api(node).get_json(&path);
            let rows = status.as_array()?;
            let last = rows.iter().filter_map(|row| row["Last Log Index"].as_u64()).max()?;
            rows.iter().all(|row| row["Last Applied"] == last).then_some(())
        });
    }

    /// Waits until all reachable nodes report the same one of them as the leader of a quorum
    /// queue, and returns it.
    pub fn await_leader(&self, queue: &str) -> usize {
        let nodes = self.reachable();
        until_some(&format!("all nodes report the same leader of {queue}"), || {
            nodes.iter().copied().find(|leader| {
                let name = format!("leveret@{}", node_name(*leader));
                nodes.iter().all(|node| self.queue_info(*node, queue)["leader"] == name.as_str())
            })
        })
    }

    /// Waits until `observer` reports that `node` is not running.
    pub fn await_down(&self, observer: usize, node: usize) {
        let name = format!("leveret@{}", node_name(node));
        until_some(&format!("{} reports {name} as down", node_name(observer)), || {
            let nodes = self.api(observer).get_json("nodes");
            let is_down = |row: &Value| row["name"] == name && row["running"] == false;
            nodes.as_array()?.iter().any(is_down).then_some(())
        });
    }

    /// Returns the non-zero samples of a metric by the value of its label, summed over `nodes`.
    pub fn metric(
        &self,
        nodes: impl IntoIterator<Item = usize>,
        name: &str,
    ) -> BTreeMap<String, u64> {
        let (prefix, mut sums) = (format!("{name}{{"), BTreeMap::new());
        for node in nodes {
            let api = Api::new(self.nodes[node].metrics);
            let text = api.request("GET", "/metrics", None).expect("the node responds").text();
            assert!(text.contains(&prefix), "the metric {name} is missing");
            for line in text.lines().filter(|line| line.starts_with(&prefix)) {
                let value = line.rsplit(' ').next().and_then(|value| value.parse::<u64>().ok());
                let (label, value) = line.split('"').nth(1).zip(value).expect("a labelled integer");
                *sums.entry(label.to_owned()).or_default() += value;
            }
        }
        sums.retain(|_, sum| *sum > 0);
        sums
    }

    /// Fetches a queue of the virtual host `/` from a node's management API.
    pub fn queue_info(&self, node: usize, queue: &str) -> Value {
        self.api(node).get_json(&format!("queues/%2F/{}", encode_segment(queue)))
    }

    /// Waits until `node` reports three current copies of a classic queue.
    pub fn await_copies(&self, node: usize, queue: &str) {
        crate::wait::until(&format!("{queue} has three copies"), || {
            self.queue_info(node, queue)["synchronised_slave_nodes"]
                .as_array()
                .is_some_and(|it| it.len() == 2)
        });
    }

    /// Returns the total resident memory of the running nodes.
    pub fn resident_bytes(&self) -> u64 {
        self.nodes.iter().filter(|node| node.is_running()).map(Node::resident_bytes).sum()
    }

    /// Returns the total CPU time of the running nodes.
    pub fn cpu_time(&self) -> Duration {
        self.nodes.iter().filter(|node| node.is_running()).map(Node::cpu_time).sum()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let mut text = String::new();
        for (index, node) in self.nodes.iter().enumerate() {
            let state = match (node.is_running(), self.paused.get(index), self.isolated.get(index))
            {
                (false, ..) => "is not running",
                (_, Some(true), _) => "is paused",
                (_, _, Some(true)) => "is isolated",
                _ => "is running",
            };
            write!(text, " {} {state};", node_name(index))
                .expect("writing to a String cannot fail");
        }
        eprintln!("--- the cluster:{text} AMQP at {:?}", self.addresses());
        self.save_logs();
        if std::env::var_os("E2E_LOGS").is_some() {
            self.nodes.iter_mut().for_each(|node| node.quiet = true);
        }
    }
}

impl Cluster {
    /// Copies the logs to the directory named by `E2E_LOGS`, if it is set.
    pub fn save_logs(&self) {
        let Some(directory) = std::env::var_os("E2E_LOGS").map(std::path::PathBuf::from) else {
            return;
        };
        let test = std::thread::current().name().unwrap_or("main").replace("::", "-");
        for (index, node) in self.nodes.iter().enumerate() {
            let path = directory.join(format!("{test}-{}.log", node_name(index)));
            if std::fs::write(&path, node.log()).is_ok() {
                eprintln!("saved {}", path.display());
            }
        }
    }
}

/// Publishes a message, waits for the confirm and drains the queue.
fn probe(address: SocketAddr, queue: &str) -> ClientResult<()> {
    let mut client = channel_with_timeout(address, ATTEMPT_TIMEOUT)?;
    client.confirm_select(1)?;
    // An abandoned probe could be enqueued after the next attempt has drained the queue.
    client.timeout = DEFAULT_TIMEOUT;
    client.publish_to_queue(1, queue, "probe")?;
    if client.collect_confirms(1, 1)?.acked().is_empty() {
        return Err(ClientError::Timeout);
    }
    assert_eq!(client.inspect_queue(1, queue)?.consumers, 0, "probed queue {queue} has consumers");
    for message in client.drain_queue(1, queue)? {
        let is_probe = message.body == b"probe";
        assert!(is_probe, "probed queue {queue} was not empty");
    }
    Ok(())
}
