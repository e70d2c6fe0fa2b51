//! Listings that need only the definitions and counts of queues, which is what monitors poll. Shards
//! keep these counts, whereas a whole row has to be computed for each request.

use std::sync::Arc;

use admin_api::stats_query::StatsQuery;
use metadata::objects::queue::Queue;
use serde::Serialize;

use crate::api::context::RequestContext;

const FIELDS: &str =
    "name vhost type durable messages messages_ready messages_unacknowledged consumers";

/// The [`FIELDS`] of a [whole row](super::row::Queue).
#[derive(Serialize)]
pub(super) struct Counts<'a> {
    name: &'a str,
    vhost: &'a str,
    r#type: &'a str,
    durable: bool,
    messages: u64,
    messages_ready: u64,
    messages_unacknowledged: u64,
    consumers: u64,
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
    let reports = cx.collect_reports(StatsQuery::QUEUE_COUNTS).await;
    let mut all: Vec<_> = reports.into_iter().flat_map(|report| report.queue_counts).collect();
    all.sort_by_key(|(id, _)| *id);
    all.is_sorted_by(|one, next| one.0 < next.0).then_some(())?;
    let row = |queue: &&'a Arc<Queue>| {
        let [messages, messages_ready, messages_unacknowledged, consumers] =
            all[all.binary_search_by_key(&queue.id, |(id, _)| *id).ok()?].1;
        Some(Counts {
            name: &queue.name,
            vhost: &queue.vhost,
            r#type: queue.kind.as_str(),
            durable: queue.durable,
            messages,
            messages_ready,
            messages_unacknowledged,
            consumers,
        })
    };
    queues.iter().map(row).collect()
}
