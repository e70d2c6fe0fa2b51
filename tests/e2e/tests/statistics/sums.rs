//! Totals are kept without visiting idle objects, and must still follow every change.

use e2e::cluster::ClusterBuilder;
use e2e::wait::until_equal;
use serde_json::{Value, json};

use super::{QUEUES, declare_queues, publish, scrape};

#[test]
fn totals_follow_objects_that_were_idle() {
    let cluster = ClusterBuilder::new().start();
    declare_queues(&cluster);
    let expect = |[connections, channels, ready, unacknowledged]: [usize; 4]| {
        let expected = [connections, channels, ready, unacknowledged, unacknowledged];
        // The first round leaves everything idle, and the second is answered from the sums.
        for _ in 0..2 {
            until_equal("the metrics", &expected, || {
                let all: Vec<_> =
                    (0..3).flat_map(|node| scrape(&cluster, node, "/metrics")).collect();
                [
                    "rabbitmq_connections",
                    "rabbitmq_channels",
                    "rabbitmq_queue_messages_ready",
                    "rabbitmq_queue_messages_unacked",
                    "rabbitmq_channel_messages_unacked",
                ]
                .map(|name| {
                    all.iter().filter(|it| it.0 == name).map(|it| it.1).sum::<f64>() as usize
                })
            });
        }
        let overview = cluster.api(2).get_json("overview");
        assert_eq!(overview["object_totals"]["connections"], connections);
        assert_eq!(overview["object_totals"]["channels"], channels);
        assert_eq!(overview["queue_totals"]["messages_ready"], ready);
    };
    let [mut first, mut second] = [0, 1].map(|node| cluster.channel(node));
    expect([2, 2, 0, 0]);
    for queue in QUEUES {
        publish(&mut first, queue, 3, 2);
    }
    expect([2, 2, 12, 0]);
    second.open_channel(2).unwrap();
    for queue in QUEUES {
        second.get(2, queue, false).unwrap().unwrap();
    }
    expect([2, 3, 8, 4]);
    first.delete_queue(1, "quorum").unwrap();
    drop(second);
    expect([1, 1, 9, 0]);
}

#[test]
fn connections_of_all_nodes_are_found_by_name_and_page() {
    let cluster = ClusterBuilder::new().start();
    let clients = [0, 1, 1, 2].map(|node| cluster.channel(node));
    let api = cluster.api(0);
    let list =
        |query: &str| api.get_json(&format!("connections?sort=name&columns=name,channels{query}"));
    until_equal("the clients", &clients.len(), || list("").as_array().unwrap().len());
    let pages = [1, 2].map(|page| list(&format!("&page={page}&page_size=3"))["items"].clone());
    let paged: Vec<Value> = pages.iter().flat_map(|it| it.as_array().unwrap().clone()).collect();
    assert_eq!(json!(paged), list(""));
    for row in paged {
        let name = row["name"].as_str().unwrap().replace(' ', "%20").replace('>', "%3E");
        assert_eq!(api.get_json(&format!("connections/{name}?columns=name,channels")), row);
        assert_eq!(api.get_json(&format!("channels/{name}%20(1)"))["number"], 1);
        assert_eq!(row["channels"], 1);
    }
}

#[test]
fn http_get_returns_messages_of_any_size_in_order() {
    let cluster = ClusterBuilder::new().start();
    declare_queues(&cluster);
    let mut client = cluster.channel(1);
    client.confirm_select(1).unwrap();
    let size = |number: usize| [10, 10, 700, 10, 5000, 10, 90_000][number / 40];
    for queue in QUEUES {
        let bodies: Vec<_> =
            (0..243).map(|number| number.to_string() + &" ".repeat(size(number))).collect();
        for body in &bodies {
            client.publish(1, "", queue, &e2e::content::Properties::persistent(), body).unwrap();
        }
        client.collect_confirms(1, bodies.len()).unwrap();
        let get = |count: usize, mode: &str| -> Vec<String> {
            let request = json!({"count": count, "ackmode": mode, "encoding": "auto"});
            let response = cluster.api(2).post(&format!("queues/%2F/{queue}/get"), &request).json();
            let messages = response.as_array().unwrap().iter();
            messages.map(|it| it["payload"].as_str().unwrap().to_owned()).collect()
        };
        assert!(get(100, "ack_requeue_false") == bodies[..100], "{queue}");
        assert!(get(1000, "ack_requeue_true") == bodies[100..], "{queue}");
        cluster.await_depth(1, queue, 143);
    }
}

#[test]
fn http_get_that_acknowledges_passes_the_limits_of_a_queue() {
    let cluster = ClusterBuilder::new().start();
    let mut client = cluster.channel(1);
    client.confirm_select(1).unwrap();
    let arguments = json!({"x-queue-type": "quorum", "x-max-unacked": 3});
    let declaration = json!({"durable": true, "arguments": arguments});
    assert_eq!(cluster.api(1).put("queues/%2F/limited", &declaration).status, 201);
    for (mode, published, fetched) in [("ack_requeue_false", 10, 10), ("ack_requeue_true", 10, 3)] {
        for _ in 0..published {
            client.publish(1, "", "limited", &e2e::content::Properties::persistent(), "").unwrap();
        }
        client.collect_confirms(1, published).unwrap();
        let request = json!({"count": 100, "ackmode": mode, "encoding": "auto"});
        let response = cluster.api(2).post("queues/%2F/limited/get", &request).json();
        assert_eq!(response.as_array().unwrap().len(), fetched, "{mode}");
    }
}

#[test]
fn a_channel_lists_each_of_its_own_consumers_once() {
    let cluster = ClusterBuilder::new().start();
    declare_queues(&cluster);
    let mut client = cluster.channel(1);
    client.open_channel(2).unwrap();
    for (channel, queue, tag) in
        [(1, "quorum", "a"), (1, "quorum", "b"), (1, "local", "c"), (2, "quorum", "other")]
    {
        client.consume(channel, queue, tag).unwrap();
    }
    let api = cluster.api(0);
    until_equal("the consumers of the channel", &"abc".to_owned(), || {
        let channels = api.get_json("channels?sort=consumer_count&sort_reverse=true");
        let name = channels[0]["name"].as_str().unwrap().replace(' ', "%20").replace('>', "%3E");
        let details = api.get_json(&format!("channels/{name}"))["consumer_details"].clone();
        let tags =
            details.as_array().unwrap().iter().map(|it| it["consumer_tag"].as_str().unwrap());
        let mut tags: Vec<&str> = tags.collect();
        tags.sort_unstable();
        tags.concat()
    });
}
