//! The statistics that a node reports for a query.

use std::sync::Arc;

use admin_api::AdminApi as _;
use admin_api::stats_query::StatsQuery;

use super::fixture::{Fixture, queue};
use crate::admin::AdminBackend;

/// Starts a node with the queues `a`, `b` and `c`, which hold one message each.
async fn start() -> (Fixture, AdminBackend) {
    let fixture = Fixture::start_with(|config| config.node.shards = 2).await;
    let mut client = fixture.client().await;
    for name in ["a", "b", "c"] {
        client.declare(queue(name)).await;
        client.publish(name, true, b"body");
    }
    let backend = AdminBackend::new(Arc::clone(&fixture.running.node));
    (fixture, backend)
}

#[tokio::test]
async fn report_contains_only_the_selected_queues() {
    let (fixture, backend) = start().await;
    let [a, b] = ["a", "b"].map(|name| fixture.queue_id(name).unwrap());
    let query = StatsQuery { only_queues: Some(vec![b.0, u64::MAX, a.0]), ..StatsQuery::QUEUES };
    let report = backend.collect_reports(query).await.remove(0);
    let queues: Vec<_> = report.queues.iter().map(|queue| (queue.id, queue.stats.ready)).collect();
    assert_eq!(queues, [(a, 1), (b, 1)]);
}

#[tokio::test]
async fn sums_replace_individual_queues() {
    let (_fixture, backend) = start().await;
    let query = StatsQuery { queues: false, queue_sums: true, ..StatsQuery::QUEUES };
    let report = backend.collect_reports(query).await.remove(0);
    assert!(report.queues.is_empty() && report.members.is_empty());
    let sums = report.queue_sums.unwrap();
    let sums: Vec<_> = sums.iter().map(|sum| (sum.vhost.as_str(), sum.queues, sum.ready)).collect();
    assert_eq!(sums, [("/", 3, 3)]);
}

#[tokio::test]
async fn counts_follow_each_change() {
    let (fixture, backend) = start().await;
    let [a, b, c] = ["a", "b", "c"].map(|name| fixture.queue_id(name).unwrap());
    let counts = async || {
        let report = backend.collect_reports(StatsQuery::QUEUE_COUNTS).await.remove(0);
        assert!(report.queues.is_empty());
        let mut counts = report.queue_counts.unwrap();
        counts.sort_unstable();
        counts
    };
    assert_eq!(counts().await, [a, b, c].map(|id| (id, [1, 1, 0, 0])));
    let mut client = fixture.client().await;
    client.consume("b", false, 1).await;
    assert_eq!(counts().await, [(a, [1, 1, 0, 0]), (b, [1, 0, 1, 1]), (c, [1, 1, 0, 0])]);
}

#[tokio::test]
async fn consumers_are_always_counted_but_listed_only_on_request() {
    let (fixture, backend) = start().await;
    let mut client = fixture.client().await;
    client.consume("a", false, 1).await;
    let id = fixture.queue_id("a").unwrap();
    for (consumers, listed) in [(false, 0), (true, 1)] {
        let query = StatsQuery { consumers, ..StatsQuery::queue(id) };
        let report = backend.collect_reports(query).await.remove(0);
        let queue = &report.queues[0];
        assert_eq!((queue.stats.consumers, queue.consumers.len()), (1, listed));
    }
}
