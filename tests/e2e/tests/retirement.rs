//! `leveretctl retire_node` under load.

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::content::Properties;
use e2e::ctl::{CtlOutput, leveretctl};
use e2e::pair::{SYNC_TIMEOUT, await_in_sync};
use e2e::table;
use e2e::wait::{until, until_some_within};
use e2e::workload::{Workload, WorkloadSpec};
use serde_json::json;

const STREAM_MESSAGES: u32 = 10;

/// Declares every type of queue on `n0`, and uses them through the other nodes. The queues in
/// `unconsumed` get their consumers at the end.
fn start_cluster(unconsumed: &[&str]) -> (Cluster, Vec<Workload>) {
    let cluster = ClusterBuilder::new().single_copy().start();
    for (name, backup) in [("j", "n1"), ("single", "")] {
        let journal = json!({ "node": "n0", "backup": backup });
        assert_eq!(cluster.api(0).put(&format!("journals/{name}"), &journal).status, 201);
    }
    await_in_sync(&cluster, 0);
    let mut client = cluster.channel(0);
    client.declare_queue(1, "stream", DURABLE, &table! { "x-queue-type" => "stream" }).unwrap();
    client.bind(1, "stream", "amq.fanout", "", &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    for _ in 0..STREAM_MESSAGES {
        client.publish_to_queue(1, "stream", "event").unwrap();
    }
    client.collect_confirms(1, STREAM_MESSAGES as usize).unwrap();
    let mut loads = Vec::new();
    for (queue, arguments) in [
        ("classic", table! {}),
        ("backlog", table! { "x-max-priority" => 3 }),
        ("paired", table! { "x-journal" => "j" }),
        ("unpaired", table! { "x-journal" => "single" }),
        ("quorum", quorum_arguments()),
        ("one-member", table! { "x-queue-type" => "quorum", "x-quorum-initial-group-size" => 1 }),
    ] {
        client.declare_queue(1, queue, DURABLE, &arguments).unwrap();
        client.bind(1, queue, "amq.fanout", "", &table! {}).unwrap();
        let mut spec = WorkloadSpec::new(queue, &[cluster.amqp(1)], &[cluster.amqp(2)]);
        spec.rate = 200;
        if queue == "backlog" {
            spec.burst = 10_000;
        }
        if unconsumed.contains(&queue) {
            spec.consumer.clear();
        }
        let (burst, load) = (spec.burst, spec.start());
        until("the backlog is confirmed", || load.confirmed() > burst);
        loads.push(load);
    }
    (cluster, loads)
}

fn retire(cluster: &Cluster, options: &[&str]) -> CtlOutput {
    leveretctl(&cluster.api(1), &[options, &["retire_node", "leveret@n0"]].concat())
}

/// Takes one step, like a command that is then interrupted.
fn take_step(cluster: &Cluster, node: usize) {
    let response = cluster.api(node).post("nodes/leveret@n0/retire", &json!({}));
    assert_eq!(response.json()["is_member"], true, "{}", response.text());
}

/// Stops the retired node, and checks that the others have everything.
fn assert_retired(cluster: &mut Cluster, loads: &[Workload]) {
    cluster.kill(0);
    let api = cluster.api(1);
    // A retired node is listed for as long as it is connected.
    until("two nodes are listed", || api.get_json("nodes").as_array().unwrap().len() == 2);
    for journal in api.get_json("journals").as_array().unwrap() {
        let copies = if journal["name"] == "j" { 2 } else { 1 };
        assert_eq!(journal["nodes"].as_array().unwrap().len(), copies, "{journal}");
    }
    let bindings = api.get_json("exchanges/%2F/amq.fanout/bindings/source");
    assert_eq!(bindings.as_array().unwrap().len(), loads.len() + 1);
    cluster.await_depth(1, "stream", STREAM_MESSAGES);
    for load in loads {
        load.await_more_confirms(20);
    }
}

#[test]
fn interrupted_retirement_loses_nothing_and_fails_no_client() {
    let (mut cluster, loads) = start_cluster(&["backlog"]);
    take_step(&cluster, 0);
    take_step(&cluster, 2);
    let retired = retire(&cluster, &["--timeout", "60"]);
    assert_eq!(retired.code, 0, "{retired:?}");
    assert_retired(&mut cluster, &loads);
    for load in loads {
        let report = load.finish(SYNC_TIMEOUT);
        report.assert_valid();
        assert_eq!((report.nacked, report.sessions), (0, (1, 1)), "{report}");
    }
    let repeated = cluster.api(1).post("nodes/leveret@n0/retire", &json!({}));
    assert!(repeated.text().contains("leveret@n0 is not a member"), "{}", repeated.text());
}

#[test]
fn retirement_continues_after_the_node_has_crashed() {
    // The crash would cancel a consumer of `classic`.
    let (mut cluster, loads) = start_cluster(&["backlog", "classic"]);
    // The first crash meets the conversions, the second the moves of the members.
    for is_converted in [false, true] {
        until_some_within(SYNC_TIMEOUT, "the retirement has advanced", || {
            let step = cluster.api(1).post("nodes/leveret@n0/retire", &json!({}));
            let is_due =
                !is_converted || cluster.queue_info(1, "backlog")["members"][1].is_string();
            (step.status == 200 && is_due).then_some(())
        });
        cluster.kill(0);
        cluster.await_down(1, 0);
        let refused = retire(&cluster, &[]);
        assert!(refused.code == 69 && refused.error.contains("forget_cluster_node"), "{refused:?}");
        cluster.start(0);
    }
    until("the node is retired", || retire(&cluster, &["--timeout", "60"]).code == 0);
    assert_retired(&mut cluster, &loads);
    for load in loads {
        load.finish(SYNC_TIMEOUT).assert_valid();
    }
}

#[test]
fn transient_messages_survive_two_retirements() {
    const BATCH: usize = 50;
    let mut cluster = ClusterBuilder::new().single_copy().start();
    let journal = json!({ "node": "n0", "backup": "n1" });
    assert_eq!(cluster.api(0).put("journals/j", &journal).status, 201);
    await_in_sync(&cluster, 0);
    let queues =
        [("durable", DURABLE, table! {}), ("paired", DURABLE, table! { "x-journal" => "j" })];
    let mut client = cluster.channel(0);
    for (queue, flags, arguments) in &queues {
        client.declare_queue(1, queue, *flags, arguments).unwrap();
        client.bind(1, queue, "amq.fanout", "", &table! {}).unwrap();
    }
    let delivery_mode = |number: usize| Some(if number.is_multiple_of(3) { 2 } else { 1 });
    // The second retirement takes the node to which the first has moved the queues.
    let (mut leaving, mut remaining) = (0, vec![0, 1, 2]);
    for round in 0..2 {
        remaining.retain(|node| *node != leaving);
        let mut client = cluster.channel(remaining[0]);
        client.confirm_select(1).unwrap();
        for number in round * BATCH..(round + 1) * BATCH {
            let properties =
                Properties { delivery_mode: delivery_mode(number), ..Properties::default() };
            client.publish(1, "amq.fanout", "", &properties, number.to_string()).unwrap();
        }
        client.collect_confirms(1, BATCH).unwrap();
        let (api, name) = (cluster.api(remaining[0]), format!("leveret@n{leaving}"));
        let retired = leveretctl(&api, &["--timeout", "60", "retire_node", &name]);
        assert_eq!(retired.code, 0, "{retired:?}");
        cluster.kill(leaving);
        leaving = until_some_within(SYNC_TIMEOUT, "the queue is on a remaining node", || {
            let queue = cluster.api(remaining[0]).get_json("queues/%2F/durable");
            let home = queue["node"].as_str()?.strip_prefix("leveret@n")?.parse::<usize>().ok();
            home.filter(|node| remaining.contains(node))
        });
    }
    let mut client = cluster.channel(leaving);
    for (queue, flags, arguments) in &queues {
        cluster.await_depth(leaving, queue, u32::try_from(2 * BATCH).unwrap());
        client.declare_queue(1, queue, *flags, arguments).unwrap();
        for number in 0..2 * BATCH {
            let message = client.get(1, queue, true).unwrap().unwrap();
            assert_eq!(message.body, number.to_string().as_bytes(), "{queue}");
            assert_eq!(message.properties.delivery_mode, delivery_mode(number));
        }
    }
}

#[test]
fn last_node_is_not_retired() {
    let cluster = ClusterBuilder::new().size(1).start();
    let refused = leveretctl(&cluster.api(0), &["retire_node", "leveret@n0"]);
    assert!(refused.code == 65 && refused.error.contains("no other node"), "{refused:?}");
    cluster.channel(0).declare_queue(1, "q", DURABLE, &table! {}).unwrap();
}
