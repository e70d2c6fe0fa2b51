//! Listings that need only the definitions and counts of queues, which is what monitors poll. Shards
//! keep these counts, whereas a whole row has to be computed for each request.

use std::sync::Arc;

use admin_api::response;
use admin_api::stats_query::StatsQuery;
use metadata::objects::queue::Queue;
use model::gauges::QueueCounts;

use crate::api::context::RequestContext;

const FIELDS: &str =
    "name vhost type durable messages messages_ready messages_unacknowledged consumers";

response! {
    /// The [`FIELDS`] of a whole row.
    pub(super) struct Counts<'a>(queue: &'a Queue, counts: QueueCounts) {
        name: &'a str = &queue.name,
        vhost: &'a str = &queue.vhost,
        r#type: &'a str = queue.kind.as_str(),
        durable: bool = queue.durable,
        messages: u64 = counts[0],
        messages_ready: u64 = counts[1],
        messages_unacknowledged: u64 = counts[2],
        consumers: u64 = counts[3],
    }
}

/// Returns `None` if the request needs other fields, or unless exactly one node reports each queue. Only
/// whole reports show which of two leaders is the later, and what is known of a queue without one.
pub(super) async fn rows<'a>(
    cx: &RequestContext,
    queues: &[&'a Arc<Queue>],
) -> Option<Vec<Counts<'a>>> {
    cx.query.get("columns")?;
    let lists = ["columns", "sort", "filter_fields"].into_iter().filter_map(|it| cx.query.get(it));
    let is_known = |name| FIELDS.split(' ').any(|field| field == name);
    lists.flat_map(|list| list.split(',')).all(is_known).then_some(())?;
    let mut all = Vec::new();
    for report in cx.collect_reports(StatsQuery::QUEUE_COUNTS).await {
        all.extend(report.queue_counts?.into_iter().map(|(id, counts)| (id, report.id, counts)));
    }
    all.sort_by_key(|it| it.0);
    all.is_sorted_by(|one, next| one.0 < next.0).then_some(())?;
    let row = |queue: &&'a Arc<Queue>| {
        let (_, node, counts) = all[all.binary_search_by_key(&queue.id, |it| it.0).ok()?];
        (queue.has_raft_group() || node == queue.home).then(|| Counts::new(queue, counts))
    };
    queues.iter().map(row).collect()
}
