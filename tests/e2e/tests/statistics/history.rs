//! Listings and charts of hibernating queues.

use e2e::client::topology::DURABLE;
use e2e::cluster::{ClusterBuilder, quorum_arguments};
use e2e::hibernation::HibernationStats;
use e2e::wait::{until, until_some};
use serde_json::{Value, json};

const RANGES: &str = "lengths_age=60&lengths_incr=1&msg_rates_age=60&msg_rates_incr=1";

#[test]
fn listings_and_charts_wake_no_queue() {
    const QUEUE_COUNT: u64 = 10;
    let cluster = ClusterBuilder::new().set("quorum_queue.hibernate_after", "500ms").start();
    let mut client = cluster.channel(0);
    for number in 0..QUEUE_COUNT {
        client.declare_queue(1, format!("q{number}"), DURABLE, &quorum_arguments()).unwrap();
    }
    super::publish(&mut client, "q3", 2, 2);
    let before = until_some("all queues hibernate", || {
        let stats = HibernationStats::scrape(&cluster);
        stats.all_hibernating(QUEUE_COUNT * 3).then_some(stats)
    });
    for node in 0..3 {
        let api = cluster.api(node);
        let get = |path: &str| api.get_json(&format!("{path}{RANGES}"));
        let latest = |item: &Value| item["messages_details"]["samples"][0]["sample"].clone();
        until("the history has the messages", || latest(&get("queues/%2F/q3?")) == 2);
        for path in ["queues?page=2&page_size=3&", "queues?page=1&sort=messages&sort_reverse=true&"]
        {
            let page = get(path);
            let queue = &page["items"][0];
            let online = queue["online"].as_array().unwrap().len();
            let actual = json!([queue["name"], queue["messages"], latest(queue), online]);
            assert_eq!(actual, json!(["q3", 2, 2, 3]), "{path} through node {node}");
        }
        assert_eq!(get("overview?")["queue_totals"]["messages"], 2);
        assert_eq!(get("vhosts?")[0]["messages"], 2);
    }
    assert_eq!(HibernationStats::scrape(&cluster), before, "no queue may be woken");
}
