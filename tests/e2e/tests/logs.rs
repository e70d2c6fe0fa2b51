//! What the log says about starts, stops and failovers.

use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use e2e::client::topology::DURABLE;
use e2e::cluster::{ClusterBuilder, quorum_arguments};
use e2e::wait::until;

#[test]
fn log_tells_a_stop_from_a_crash_and_summarises_the_failover() {
    let mut cluster = ClusterBuilder::new().start();
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    cluster.await_replicated(0, "q");
    cluster.kill(0);
    let summary = "peer led node=n0 queues=1 led_here=1 without_leader=0";
    until(summary, || cluster.nodes.iter().any(|node| node.log().contains(summary)));
    assert!(cluster.nodes[2].log().contains("lost connection to peer node=n0"));
    cluster.start(0);
    cluster.await_formed();
    cluster.node(1).restart();
    until("the stop is logged", || cluster.nodes[2].log().contains("peer has stopped node=n1"));
    assert!(!cluster.nodes[2].log().contains("lost connection to peer node=n1"));
    assert!(cluster.nodes[1].log().contains("quorum=1 streams=0"));
    assert!(cluster.nodes.iter().any(|node| node.log().contains("role=follower of n")));
}

#[test]
fn lines_have_a_priority_under_systemd() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let log = std::fs::File::create(&path).unwrap();
    let stream = log.metadata().map(|file| format!("{}:{}", file.dev(), file.ino())).unwrap();
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let amqp = format!("listeners.amqp={}", occupied.local_addr().unwrap());
    let mut command = Command::new(e2e::node::binary());
    for setting in [&amqp, "listeners.http=none", "listeners.metrics=none"] {
        command.args(["--set", setting]);
    }
    command.current_dir(directory.path()).env("JOURNAL_STREAM", stream).stderr(log);
    assert!(!command.status().unwrap().success());
    let text = std::fs::read_to_string(path).unwrap();
    assert!(text.starts_with("<6>") && text.contains("\n<3>"), "{text}");
    assert!(!text.contains("will take longer"), "{text}");
}
