//! `upgrade`: follows the upgrade runbook under confirmed load.
//!
//! `OLD_BIN` names the broker of the old release.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, node_name, quorum_arguments};
use e2e::ctl::leveretctl;
use e2e::pair::{SYNC_TIMEOUT, await_active, await_in_sync};
use e2e::recovery_fixture::{QUORUM_QUEUES, check_health, start_load};
use e2e::runbook::Runbook;
use e2e::table;
use e2e::wait::{until, until_ok_within};
use e2e::workload::{Workload, WorkloadReport, WorkloadSpec};
use serde_json::json;

use crate::Measurement;

pub(crate) fn measure(backlog: usize) -> Measurement {
    let old = std::env::var_os("OLD_BIN").expect("set OLD_BIN, or run `make upgrade-test`");
    let old = fs::canonicalize(old).expect("OLD_BIN");
    let new = fs::canonicalize(e2e::node::binary()).expect("the broker under test");

    let mut cluster = ClusterBuilder::new().prepare();
    for node in &mut cluster.nodes {
        node.binary.clone_from(&old);
        node.spawn();
    }
    cluster.await_formed();
    let overview = cluster.api(0).get_json("overview");
    let old_version = overview["product_version"].as_str().expect("version");
    let loads = start_load(&cluster, backlog, 50);
    fill_other_queue_types(&cluster);
    let names = exercise(&cluster, &loads, 0);

    let runbook = Runbook::open("upgrade.md");
    let mut upgrade = Upgrade { cluster, runbook, loads, names, witnessed: 0, is_final: false };
    if old_version == "0.3.0" {
        upgrade.restart_all(&old, &new);
    } else {
        upgrade.roll_forward_and_back(&old, &new);
        upgrade.finalise(&new);
        upgrade.assert_empty_node_is_refused(&old);
    }
    upgrade.assert_refused(&old, &new);

    let Upgrade { cluster, loads, names, witnessed, .. } = upgrade;
    verify_other_queue_types(&cluster);
    for name in &names {
        await_metadata(&cluster, name);
        assert_eq!(cluster.channel(0).await_get(1, name).text(), *name);
    }
    let reports: Vec<_> = loads.into_iter().map(|load| load.finish(SYNC_TIMEOUT)).collect();
    let passed = reports.iter().all(WorkloadReport::is_valid);
    if !passed {
        cluster.save_logs();
    }
    let details: Vec<_> = reports.iter().map(ToString::to_string).collect();
    let summary = format!(
        "from {old_version}; clients of running nodes got {witnessed} confirms during restarts, \
         and no error\n  {}",
        details.join("\n  ")
    );
    Measurement { summary, passed }
}

struct Upgrade {
    cluster: Cluster,
    runbook: Runbook,
    loads: Vec<Workload>,
    /// The results of [`exercise`].
    names: Vec<String>,
    /// The confirms that [`Self::without_errors`] has seen.
    witnessed: usize,
    /// Whether a classic queue must outlast the restart of its node too.
    is_final: bool,
}

impl Upgrade {
    fn exercise(&mut self) {
        let stage = self.names.len();
        self.names.extend(exercise(&self.cluster, &self.loads, stage));
    }

    /// Stops `node`, and starts `binary` on its data without waiting for it.
    fn replace(&mut self, node: usize, binary: &Path) {
        let node = self.cluster.node(node);
        assert!(!node.is_running() || node.stop().success(), "the node did not stop cleanly");
        node.binary = binary.into();
        node.spawn();
    }

    /// Upgrades from a version with another peer protocol.
    fn restart_all(&mut self, old: &Path, new: &Path) {
        // An attempt at a rolling upgrade must tell the operator what to do, and can be undone.
        self.replace(2, new);
        for node in [0, 2] {
            let advice = "Stop all nodes, and start them with the same version";
            self.cluster.node(node).await_log(advice);
        }
        self.replace(2, old);
        self.cluster.await_formed();
        self.exercise();

        self.runbook.target(&self.cluster, 0);
        self.runbook.run("Prepare the cluster");
        self.cluster.nodes.iter_mut().for_each(|node| assert!(node.stop().success()));
        (0..3).for_each(|node| self.replace(node, new));
        for node in 0..3 {
            self.runbook.target(&self.cluster, node);
            assert!(!self.runbook.run("Restart all nodes").contains("0.3.0"), "wrong version");
        }
        self.exercise();
    }

    /// Runs `change`, which interrupts `node`, beside clients of the other two nodes.
    fn without_errors(&mut self, node: usize, change: impl FnOnce(&mut Self)) {
        let [publisher, consumer] = [1, 2].map(|offset| [self.cluster.amqp((node + offset) % 3)]);
        let queues = [("quorum", quorum_arguments()), ("pair", table! { "x-journal" => "j" })];
        let queues = queues.into_iter().chain(self.is_final.then(|| ("classic", table! {})));
        let witnesses = queues.map(|(kind, arguments)| {
            let name = format!("witness-{kind}-{}", self.witnessed);
            let mut client = self.cluster.channel(node);
            client.declare_queue(1, &name, DURABLE, &arguments).expect("declare");
            WorkloadSpec { rate: 50, ..WorkloadSpec::new(&name, &publisher, &consumer) }.start()
        });
        let witnesses: Vec<_> = witnesses.collect();
        await_progress(&witnesses);
        change(self);
        await_progress(&witnesses);
        for witness in witnesses {
            let report = witness.finish(SYNC_TIMEOUT);
            assert!(
                report.is_valid() && (report.nacked, report.sessions) == (0, (1, 1)),
                "{report}"
            );
            self.witnessed += report.confirmed;
        }
    }

    /// Follows the runbook to restart `node` with `binary`.
    fn roll(&mut self, node: usize, binary: &Path) {
        eprintln!("restarting {} with {}", node_name(node), binary.display());
        self.without_errors(node, |this| {
            this.runbook.target(&this.cluster, node);
            this.runbook.set("NODE", node_name(node));
            this.runbook.run("Check that the node can stop");
            this.runbook.run("Drain the node");
            this.replace(node, binary);
            this.runbook.run("Restart the node");
        });
        // Two builds can report the same version.
        let running = fs::read_link(format!("/proc/{}/exe", self.cluster.node(node).pid()));
        assert_eq!(running.expect("read executable"), binary);
        self.exercise();
    }

    /// Upgrades all nodes, undoes that, and upgrades two of them again.
    fn roll_forward_and_back(&mut self, old: &Path, new: &Path) {
        self.roll(0, new);
        // The old version has replicated the pair to the new version. Reverse the direction.
        await_active(&self.cluster, 1);
        self.roll(1, old);
        await_active(&self.cluster, 0);
        await_in_sync(&self.cluster, 0);
        for (node, binary) in [(1, new), (2, new), (0, old), (1, old), (2, old), (2, new)] {
            self.roll(node, binary);
        }
        // An old and a new node crash while they lead a queue.
        for node in [0, 2] {
            transfer_leadership(&self.cluster, QUORUM_QUEUES[1], node);
            self.without_errors(node, |this| {
                this.cluster.node(node).kill();
                await_progress(&this.loads);
                this.cluster.start(node);
            });
            self.exercise();
        }
        self.roll(1, new);
    }

    /// Upgrades the last node, and enables the new version.
    fn finalise(&mut self, new: &Path) {
        // Node 0 runs the old release, and must not report success either.
        for node in [0, 1] {
            let refused = leveretctl(&self.cluster.api(node), &["enable_feature_flag", "all"]);
            assert!(refused.code != 0 && refused.error.contains("older release"), "{refused:?}");
        }
        self.roll(0, new);
        let is_reported = |cluster: &Cluster| {
            leveretctl(&cluster.api(0), &["doctor"]).stdout.contains("enable_feature_flag all")
        };
        assert!(is_reported(&self.cluster), "doctor does not report the unfinalised upgrade");
        assert!(!speaks_amqp10(&self.cluster), "an older node could still return");
        self.is_final = true;
        self.without_errors(0, |this| {
            this.runbook.run("Finalise the upgrade");
            for queue in ["classic", "priority", &format!("witness-classic-{}", this.witnessed)] {
                this.cluster.await_copies(1, queue);
            }
        });
        until("doctor sees that the upgrade is final", || !is_reported(&self.cluster));
        assert!(speaks_amqp10(&self.cluster));
        self.exercise();
        // Each node must read back what it has stored in the new formats.
        for node in 0..3 {
            self.roll(node, new);
        }
    }

    /// Starts the `old` release on an empty directory in place of node 2.
    fn assert_empty_node_is_refused(&mut self, old: &Path) {
        assert!(self.cluster.node(2).stop().success());
        let mut empty = self.cluster.node(2).clone_config();
        empty.binary = old.into();
        empty.spawn();
        assert!(!empty.await_exit().success());
        empty.await_log("install the release that the other nodes run");
        self.cluster.start(2);
    }

    /// After the upgrade is final, the old release must refuse the data without harming it.
    fn assert_refused(&mut self, old: &Path, new: &Path) {
        self.replace(2, old);
        assert!(!self.cluster.node(2).await_exit().success());
        self.cluster.node(2).await_log("nothing was changed");
        self.replace(2, new);
        self.cluster.await_formed();
        self.exercise();
    }
}

fn speaks_amqp10(cluster: &Cluster) -> bool {
    const HEADER: [u8; 8] = *b"AMQP\x03\x01\0\0";
    let mut socket = TcpStream::connect(cluster.amqp(0)).expect("connect");
    socket.write_all(&HEADER).expect("send the protocol header");
    let mut reply = [0; 8];
    socket.read_exact(&mut reply).expect("read the protocol header");
    reply == HEADER
}

/// Stores one message in each kind of queue that [`start_load`] leaves out.
fn fill_other_queue_types(cluster: &Cluster) {
    let mut client = cluster.channel(2);
    client.confirm_select(1).expect("enable confirms");
    for (queue, arguments) in [
        ("classic", table! {}),
        ("priority", table! { "x-max-priority" => 5 }),
        ("stream", table! { "x-queue-type" => "stream" }),
    ] {
        client.declare_queue(1, queue, DURABLE, &arguments).expect("declare");
        client.publish_to_queue(1, queue, queue).expect("publish");
    }
    let delayed =
        json!({ "type": "x-delayed-message", "arguments": { "x-delayed-type": "fanout" } });
    assert_eq!(cluster.api(2).put("exchanges/%2F/later", &delayed).status, 201);
    let properties = e2e::content::Properties::with_headers(table! { "x-delay" => 86_400_000 });
    client.publish(1, "later", "", &properties, "delayed").expect("publish");
    assert_eq!(client.collect_confirms(1, 4).expect("confirms").acked().len(), 4);
}

fn verify_other_queue_types(cluster: &Cluster) {
    let mut client = cluster.channel(0);
    for queue in ["classic", "priority"] {
        assert_eq!(client.await_get(1, queue).text(), queue);
    }
    client.qos(1, 10, false).expect("set the prefetch count");
    let first = table! { "x-stream-offset" => "first" };
    client.consume_with(1, "stream", "reader", 0, &first).expect("consume");
    assert_eq!(client.await_delivery(1).expect("delivery").text(), "stream");
    until("the delayed message is pending", || {
        cluster.api(0).get_json("exchanges/%2F/later")["messages_delayed"] == 1
    });
}

/// Makes each node lead the quorum queues and change the metadata. Each returned name identifies a
/// new user, a policy, and a queue with one message.
fn exercise(cluster: &Cluster, loads: &[Workload], stage: usize) -> Vec<String> {
    until_ok_within(SYNC_TIMEOUT, || check_health(cluster)).expect("healthy cluster");
    let mut names = Vec::new();
    for node in 0..3 {
        for queue in QUORUM_QUEUES {
            transfer_leadership(cluster, queue, node);
        }
        run_until_success(cluster, node, &["force_checkpoint"]);

        let (api, name) = (cluster.api(node), format!("stage-{stage}-{node}"));
        let user = json!({ "password": "secret", "tags": "management" });
        assert_eq!(api.put(&format!("users/{name}"), &user).status, 201);
        let policy = json!({ "pattern": name, "definition": { "max-length": 10 } });
        assert_eq!(api.put(&format!("policies/%2F/{name}"), &policy).status, 201);
        let mut client = cluster.channel(node);
        client.declare_queue(1, &name, DURABLE, &quorum_arguments()).expect("declare");
        client.bind(1, &name, "amq.direct", &name, &table! {}).expect("bind");
        client.confirm_select(1).expect("enable confirms");
        client.publish_to_queue(1, &name, &name).expect("publish");
        assert_eq!(client.collect_confirms(1, 1).expect("confirm").acked(), [1]);
        await_metadata(cluster, &name);
        await_progress(loads);
        assert_client_is_visible(cluster, node);
        names.push(name);
    }
    names
}

/// Checks that every node, whatever its version, finds a connection of `node`.
fn assert_client_is_visible(cluster: &Cluster, node: usize) {
    let _client = cluster.channel(node);
    let owner = format!("leveret@{}", node_name(node));
    for asked in 0..3 {
        let page = cluster.api(asked).get_json("connections?page=1&page_size=500");
        let mut items = page["items"].as_array().expect("a page").iter();
        assert!(items.any(|it| it["node"] == owner.as_str()), "n{asked} omits {owner}: {page}");
    }
}

fn transfer_leadership(cluster: &Cluster, queue: &str, node: usize) {
    let leader = format!("leveret@{}", node_name(node));
    until("the leader has moved", || {
        leveretctl(&cluster.api(node), &["transfer_leadership", queue, &leader]);
        cluster.queue_info(node, queue)["leader"] == leader.as_str()
    });
}

fn await_metadata(cluster: &Cluster, name: &str) {
    let binding = format!("bindings/%2F/e/amq.direct/q/{name}/{name}");
    for path in [format!("users/{name}"), format!("policies/%2F/{name}"), binding] {
        for node in 0..3 {
            until(&format!("n{node} has {path}"), || cluster.api(node).get(&path).status == 200);
        }
    }
}

fn run_until_success(cluster: &Cluster, node: usize, arguments: &[&str]) {
    until_ok_within(SYNC_TIMEOUT, || {
        let output = leveretctl(&cluster.api(node), arguments);
        if output.code == 0 { Ok(()) } else { Err(output) }
    })
    .unwrap_or_else(|output| panic!("{arguments:?}: {output:?}"));
}

fn await_progress(loads: &[Workload]) {
    for load in loads {
        load.await_more_confirms(20);
    }
}
