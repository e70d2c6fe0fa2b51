//! Classic queues whose backlogs are mostly paged out.

use std::ops::Range;

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::content::{Delivery, Properties};
use e2e::ctl::leveretctl;
use e2e::pair::{await_active, await_in_sync, start_pair};
use e2e::table;
use e2e::wait::until_equal;
use serde_json::json;

const COUNT: usize = 3000;

fn paged() -> ClusterBuilder {
    ClusterBuilder::new().set("memory.resident_messages", "16")
}

fn fill(cluster: &Cluster, queue: &str, properties: impl Fn(usize) -> Properties) {
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    for number in 0..COUNT {
        client.publish(1, "", queue, &properties(number), number.to_string()).unwrap();
    }
    assert_eq!(client.collect_confirms(1, COUNT).unwrap().acked().len(), COUNT);
}

fn await_ready(client: &mut Client, queue: &str, count: usize) {
    until_equal(queue, &count, || client.inspect_queue(1, queue).unwrap().messages as usize);
}

fn assert_holds(client: &mut Client, queue: &str, expected: impl Iterator<Item = usize>) {
    let expected: Vec<String> = expected.map(|number| number.to_string()).collect();
    await_ready(client, queue, expected.len());
    let messages = client.consume_ready(1, queue).unwrap();
    assert!(messages.iter().map(Delivery::text).eq(expected), "{queue}");
}

#[test]
fn every_operation_works_after_a_restart() {
    const ALL: Range<usize> = 0..COUNT;
    let mut cluster = paged().size(1).start();
    let mut client = cluster.channel(0);
    let plain = ["get", "purged", "deleted", "moved", "limited", "expired"];
    for queue in plain.into_iter().chain(["target", "dead"]) {
        client.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
    }
    client.declare_queue(1, "priorities", DURABLE, &table! { "x-max-priority" => 2 }).unwrap();
    for queue in plain {
        fill(&cluster, queue, |_| Properties::persistent());
    }
    let with_priority =
        |number| Properties { priority: u8::try_from(number % 3).ok(), ..Properties::persistent() };
    fill(&cluster, "priorities", with_priority);
    cluster.node(0).restart();

    let (api, mut client) = (cluster.api(0), cluster.channel(0));
    let found = leveretctl(&api, &["browse_messages", "get", "--body", "2900"]);
    assert!(found.stdout.ends_with("\t2900\n"), "{found:?}");
    for number in ALL.take(600) {
        let message = client.get(1, "get", true).unwrap().expect("the queue is not empty");
        assert_eq!(message.text(), number.to_string());
    }
    assert_holds(&mut client, "get", 600..COUNT);
    let by_priority = [2, 1, 0].into_iter().flat_map(|first| (first..COUNT).step_by(3));
    assert_holds(&mut client, "priorities", by_priority);

    let request = json!({"source": "moved", "destination": "target"});
    assert_eq!(api.post("moves/%2F", &request).status, 201);
    assert_holds(&mut client, "target", ALL);

    let definition =
        json!({"max-length": 10, "dead-letter-exchange": "", "dead-letter-routing-key": "dead"});
    api.put("policies/%2F/limit", &json!({"pattern": "limited", "definition": definition}));
    assert_holds(&mut client, "dead", 0..COUNT - 10);
    assert_holds(&mut client, "limited", COUNT - 10..COUNT);

    let expiring = |_| Properties { expiration: Some("1".into()), ..Properties::persistent() };
    fill(&cluster, "expired", expiring);
    client.qos(1, 0, false).unwrap();
    client.consume(1, "expired", "c").unwrap();
    let last = client.await_deliveries(1, COUNT).unwrap().pop().unwrap();
    client.ack(1, last.tag, true).unwrap();
    await_ready(&mut client, "expired", 0);
    assert!(client.take_delivery(1).is_none(), "the later messages have expired");

    assert_eq!(client.purge(1, "purged").unwrap() as usize, COUNT);
    // The ID is computed, because browsing to it would load its page.
    let first = api.get_json("queues/%2F/deleted/messages?count=1");
    let first: usize = first["items"][0]["id"].as_str().unwrap().parse().unwrap();
    let request = json!({"ids": [(first + COUNT / 2).to_string()]});
    assert_eq!(api.post("queues/%2F/deleted/messages/delete", &request).json()["deleted"], 1);
    cluster.node(0).restart();
    assert_holds(&mut cluster.channel(0), "deleted", ALL.filter(|number| *number != COUNT / 2));
    for queue in ["purged", "expired"] {
        assert_eq!(cluster.channel(0).inspect_queue(1, queue).unwrap().messages, 0, "{queue}");
    }
}

#[test]
fn recovered_backlog_is_copied_to_an_empty_backup() {
    let mut cluster = start_pair(paged());
    fill(&cluster, "q", |_| Properties::persistent());
    cluster.node(0).stop();
    await_active(&cluster, 1);
    std::fs::remove_dir_all(cluster.node(0).directory.join("journals")).unwrap();
    cluster.start(0);
    await_in_sync(&cluster, 1);
    cluster.kill(1);
    await_active(&cluster, 0);
    assert_holds(&mut cluster.channel(0), "q", 0..COUNT);
}
