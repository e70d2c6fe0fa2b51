//! `/find/VHOST`: searches the queues, their histories and the recent discards of a virtual host for a
//! message.
//!
//! A search is a series of bounded *steps*, one per request. Its whole state is in the cursor, so
//! each step checks permissions again, and a client cancels by not continuing.
//!
//! The search reads the first page of each queue, in the order of their IDs, before it continues
//! the longer queues in turn. Thus a backlog does not delay the other queues, and the order does
//! not depend on lengths, which change between steps.

mod settled;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use admin_api::body::discards::DiscardGroup;
use admin_api::browse::{BrowsedMessage, MessageState, Page};
use admin_api::cluster_stats::QueueInfo;
use admin_api::request::Unacknowledged;
use admin_api::response;
use admin_api::selector::MessageSelector;
use admin_api::stats_query::StatsQuery;
use admin_api::view::discards::DiscardQuery;
use admin_api::view::queue::QueueState;
use futures_util::future::join_all;
use message::properties::{MessageExt as _, Properties};
use message::set_aside::Label;
use metadata::access::{self, Right};
use metadata::objects::queue::{Queue, QueueKind};
use model::cursor::{Cursor, SeqRange};
use model::discards::Source;
use model::id::QueueId;
use model::job::{ERROR_HEADER, MAX_ERROR_BYTES};
use model::refusal::RefusalKind;
use model::scheduling::WaitReason;
use model::unacknowledged::UnacknowledgedQuery;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;

use super::access::Access;
use super::browse::{QueuedState, check_readable, describe_state, read_page};
use super::context::RequestContext;
use super::discards;
use super::router::{Route, handler};
use super::unacknowledged::{MessageHolder, describe_holder, visible_connections};
use crate::clock::now_ms;
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

/// Limits on one step. The time is checked between rounds of concurrent reads.
const MAX_TIME: Duration = Duration::from_secs(1);
const MAX_ROUNDS: usize = 32;
const MAX_MATCHES: usize = 100;
/// Reads take memory from a pool that the consumers of the virtual host also need.
const CONCURRENT_READS: usize = 4;
const PAGE_MESSAGES: usize = 1000;
/// Keeps the cursor short enough for a URL.
const MAX_OPEN_QUEUES: usize = 64;
/// The number of series of discards that are named as not covered.
const MAX_NAMED: usize = 10;
const UNLISTED: &str = "counted, but not listed";
const NEVER_COVERED: [&str; 3] = [
    "Discards that you may not read, or that a node has forgotten, as it does when it restarts",
    "Transient messages that a restart has dropped, and those that a stream's retention has removed",
    "Messages that were acknowledged, unless their queue has x-history-length and still remembers them",
];

pub(super) fn routes() -> Vec<Route> {
    vec![Route::new(Access::VhostPermission, handler!(find))]
}

/// The position of a search.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct FindParams {
    /// The `next` value of the previous step.
    cursor: Option<String>,
}

/// The results of one step of a search. Only `progress` includes the earlier steps.
#[derive(Debug, Default, Serialize, ToSchema)]
struct SearchStep {
    /// At most 100 matching messages that are still stored.
    items: Vec<FoundMessage>,
    /// The matching messages in the histories of queues, at most 100 for each and newest first.
    settled: Vec<settled::SettledMessage>,
    /// At most 100 matching messages that were discarded. Only the first step has any.
    discards: Vec<DiscardGroup>,
    /// The names of the queues that could not be searched, by reason.
    skipped_queues: BTreeMap<String, Vec<String>>,
    /// The nodes whose discards could not be searched. Only the first step has any.
    unreachable_nodes: Vec<String>,
    /// Descriptions of the other gaps in the search, including one for each unreachable node.
    not_covered: Vec<String>,
    progress: SearchProgress,
    /// The `cursor` of the next step, or null at the end.
    next: Option<String>,
}

/// The progress of a search. The totals are current, so they can change between steps.
#[derive(Debug, Default, Serialize, ToSchema)]
struct SearchProgress {
    queues: usize,
    /// The queues that have been searched, are empty or have been skipped.
    queues_done: usize,
    messages: u64,
    messages_searched: u64,
}

response! {
    /// A message in a queue, in a stream or in a delayed exchange.
    struct FoundMessage(
        queue: &Queue,
        info: Option<&QueueInfo>,
        entry: &BrowsedMessage,
        properties: &Properties<'_>,
    ) {
        /// `queue`, `stream` or `exchange`.
        source_type: String = match (&queue.delayed_exchange, queue.kind) {
            (Some(_), _) => "exchange".into(),
            (None, QueueKind::Stream) => "stream".into(),
            (None, _) => "queue".into(),
        },
        /// Its name.
        source: String = queue.delayed_exchange.as_ref().unwrap_or(&queue.name).to_string(),
        /// The ID by which `source` lists the message.
        id: String = entry.seq.to_string(),
        /// Always `delayed` in an exchange.
        state: QueuedState = match queue.delayed_exchange {
            Some(_) => QueuedState::Delayed,
            None => describe_state(entry.state).0,
        },
        /// The number of failed deliveries.
        delivery_count: u32 = entry.delivery_count,
        routing_key: String = entry.message.routing_key().to_owned(),
    } optional {
        /// Why a `dead_letter` left its queue, why a message was set aside, or why a `ready` one
        /// waits: `no_consumers`, or the `waiting_for` of its queue.
        reason: String = find_reason(queue, info, entry).map(str::to_owned),
        /// The queue or delayed exchange of a message that was set aside.
        set_aside_from: String = label(queue, entry).map(|label| label.source.to_owned()),
        message_id: String = properties.message_id.map(to_text),
        correlation_id: String = properties.correlation_id.map(to_text),
        /// In milliseconds since the Unix epoch, as precise as in a listing of the queue.
        arrived_at: u64 = entry.arrived_at,
        /// When a delayed exchange will route the message. Absent once it is due.
        due_at: u64 = queue.delayed_exchange.as_ref().and(entry.ttl).map(|ttl| now_ms() + ttl.0),
        /// Why the message was last dead-lettered, according to its `x-death` header.
        death_reason: String = last_death(entry, "reason"),
        /// The queue that it left then.
        death_queue: String = last_death(entry, "queue"),
        /// The last error that a worker has reported.
        last_error: String = entry.message.header(ERROR_HEADER).and_then(|it| Some(it.as_text()?.chars().take(MAX_ERROR_BYTES).collect())),
        /// The client that holds an `unacknowledged` message.
        holder: MessageHolder,
    }
}

fn label<'a>(queue: &Queue, entry: &'a BrowsedMessage) -> Option<Label<'a>> {
    Label::read(&entry.message).filter(|_| queue.is_set_aside_store())
}

fn find_reason(
    queue: &Queue,
    info: Option<&QueueInfo>,
    entry @ &BrowsedMessage { state, .. }: &BrowsedMessage,
) -> Option<&'static str> {
    if let Some(label) = label(queue, entry) {
        return Some(label.reason.label());
    }
    if state != MessageState::Ready {
        return describe_state(state).1.filter(|_| queue.delayed_exchange.is_none());
    }
    if entry.ttl.is_some_and(|left| left.0 == 0) {
        return Some("expired");
    }
    let stats = &info?.stats;
    match stats.waiting_for? {
        WaitReason::Consumers if stats.consumers == 0 => Some("no_consumers"),
        reason => Some(reason.as_str()),
    }
}

fn last_death(entry: &BrowsedMessage, field: &str) -> Option<String> {
    let newest = entry.message.header("x-death")?.items()?.next()?;
    message::table::get(newest.bytes, field)?.as_string().map(to_text)
}

/// Truncates to the length of a name, because a publisher can supply `x-death`.
fn to_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(255)]).into_owned()
}

/// The content of a cursor.
#[derive(Debug)]
struct Position {
    /// The queues with this or a higher ID have not been read.
    next_queue: u64,
    searched: u64,
    /// The rest of each queue that has been read in part.
    open: VecDeque<(QueueId, SeqRange)>,
}

impl Position {
    fn parse(cursor: &str) -> Option<Self> {
        let numbers: Vec<u64> =
            cursor.split('-').map(|it| it.parse().ok()).collect::<Option<_>>()?;
        let (&[next_queue, searched], rest) = numbers.split_first_chunk::<2>()?;
        let (open, excess) = rest.as_chunks::<3>();
        let open = open.iter().map(|&[id, first, last]| (QueueId(id), SeqRange { first, last }));
        excess.is_empty().then(|| Self { next_queue, searched, open: open.collect() })
    }

    fn format(&self) -> String {
        let open = self.open.iter().flat_map(|(id, range)| [id.0, range.first, range.last]);
        let numbers = [self.next_queue, self.searched].into_iter().chain(open);
        numbers.map(|number| number.to_string()).collect::<Vec<_>>().join("-")
    }
}

/// Finds a message in the queues, histories, streams, delayed exchanges and recent discards of a virtual host.
///
/// Requires `term`, `message_id` or `correlation_id`. One request searches for about a second; pass
/// `next` as `cursor` until it is null. Only messages that the user may read are found. Searching
/// changes no message, but wakes the hibernating queues that are not empty.
#[utoipa::path(get, path = "/find/{vhost}", params(MessageSelector, FindParams),
    responses((status = 200, body = SearchStep)))]
async fn find(cx: RequestContext) -> ApiResult {
    let [vhost] = cx.params();
    let selector: MessageSelector = cx.query.decode()?;
    let has_id = selector.message_id.is_some() || selector.correlation_id.is_some();
    if selector.term.is_none() && (selector.header.is_some() || !has_id) {
        let reason = "give term, message_id or correlation_id; header requires term";
        return Err(ApiError::bad_request(reason));
    }
    let FindParams { cursor } = cx.query.decode()?;
    let position = Position::parse(cursor.as_deref().unwrap_or("0-0"))
        .ok_or_else(|| ApiError::bad_request("cursor must be the next value of a step"))?;
    let access = cx.user.access(&cx.state, vhost).await?;
    let _memory = cx.memory.reserve(2 * CONCURRENT_READS * Page::TARGET_BYTES).await?;
    let mut step = search_queues(&cx, &access, &selector, position).await;
    // After the queues, so that a message that is discarded meanwhile is found in one of them.
    if cursor.is_none() {
        search_discards(&cx, &access, selector, &mut step).await;
    }
    Ok(ApiResponse::json(&step))
}

async fn search_queues(
    cx: &RequestContext,
    access: &access::Access,
    selector: &MessageSelector,
    mut position: Position,
) -> SearchStep {
    let queues: BTreeMap<QueueId, &Queue> =
        cx.state.queues(&access.vhost).map(|queue| (queue.id, &**queue)).collect();
    let only_queues = Some(queues.keys().map(|id| id.0).collect());
    let query = StatsQuery { only_queues, head_timestamps: false, ..StatsQuery::QUEUES };
    let infos = cx.cluster_stats(query).await.queues;
    let mut unread: VecDeque<QueueId> =
        queues.range(QueueId(position.next_queue)..).map(|(id, _)| *id).collect();
    unread.retain(|id| {
        !infos.get(id).is_some_and(is_known_empty) || settled::has_history(cx, queues[id])
    });
    // A queue may have been deleted, and a client can put any ID into a cursor.
    position.open.retain(|(id, _)| queues.contains_key(id));

    let (mut items, mut held, mut step) = (Vec::new(), Vec::new(), SearchStep::default());
    let deadline = Instant::now() + MAX_TIME;
    for _ in 0..MAX_ROUNDS {
        let (mut round, mut reads) = (Vec::new(), Vec::new());
        while round.len() < CONCURRENT_READS
            && items.len().max(step.settled.len()) < MAX_MATCHES
            && Instant::now() < deadline
        {
            let has_room = position.open.len() + round.len() < MAX_OPEN_QUEUES;
            let new = if has_room { unread.pop_front() } else { None };
            let next = new.map(|id| (id, SeqRange::ALL)).or_else(|| position.open.pop_front());
            let Some((id, range)) = next else { break };
            let queue = queues[&id];
            if let Some(reason) = find_obstacle(cx, access, queue, infos.get(&id)).await {
                step.skipped_queues.entry(reason).or_default().push(queue.name.to_string());
                continue;
            }
            round.push(queue);
            reads.push(read_page(cx, id, Cursor::Range(range), PAGE_MESSAGES, 0));
        }
        let pages = join_all(reads).await;
        for (queue, page) in round.into_iter().zip(pages) {
            let Page { messages, mut next } = page.unwrap_or_else(|error| {
                step.skipped_queues.entry(error.reason).or_default().push(queue.name.to_string());
                Page::default()
            });
            let last_listed = messages.last().map_or(0, |entry| entry.seq.0);
            for entry in &messages {
                let seq = entry.seq.0;
                if items.len() == MAX_MATCHES {
                    next =
                        Some(SeqRange { first: seq, last: next.map_or(last_listed, |it| it.last) });
                    break;
                }
                position.searched = position.searched.saturating_add(1);
                if !selector.matches(&entry.message) {
                    continue;
                }
                if let Some(exchange) = &queue.delayed_exchange {
                    let source = Source::Exchange(exchange.to_string());
                    if !discards::may_read(cx, access, &source, entry.message.routing_key()).await {
                        continue;
                    }
                }
                if entry.state == MessageState::Unacknowledged {
                    let range = SeqRange { first: seq, last: seq };
                    held.push((
                        items.len(),
                        UnacknowledgedQuery { queue: queue.id, range, max_messages: 1 },
                    ));
                }
                let properties = entry.message.properties();
                items.push(FoundMessage::new(queue, infos.get(&queue.id), entry, &properties));
            }
            // After the queue, so that a message that is settled meanwhile is found in one of them.
            if next.is_none() && settled::has_history(cx, queue) {
                settled::search(cx, queue, selector, &mut step).await;
            }
            position.open.extend(next.map(|rest| (queue.id, rest)));
        }
    }
    if !held.is_empty() {
        add_holders(cx, &mut items, held).await;
    }

    position.next_queue = unread.front().map_or(u64::MAX, |id| id.0);
    let remaining = unread.len() + position.open.len();
    SearchStep {
        items,
        progress: SearchProgress {
            queues: queues.len(),
            queues_done: queues.len().saturating_sub(remaining),
            messages: infos.values().map(|info| info.stats.messages()).sum(),
            messages_searched: position.searched,
        },
        next: (remaining > 0).then(|| position.format()),
        ..step
    }
}

/// Reading such a queue would only wake it. Its length needs no read permission.
fn is_known_empty(info: &QueueInfo) -> bool {
    info.has_stats && info.stats.state == QueueState::Running && info.stats.messages() == 0
}

/// Returns why a queue cannot be searched. One that only lacks a leader can: a read may elect one.
async fn find_obstacle(
    cx: &RequestContext,
    access: &access::Access,
    queue: &Queue,
    info: Option<&QueueInfo>,
) -> Option<String> {
    let refusal = if let Some(exchange) = &queue.delayed_exchange {
        cx.user.authorize(access, |access| access.check_exchange(Right::Read, exchange)).await.err()
    } else {
        check_readable(cx, access, &queue.name).await.err()
    };
    let Some(refusal) = refusal else {
        // Each read of such a queue would wait for its timeout.
        let info = info?;
        let is_down = info.stats.state == QueueState::Minority || info.placement.online.is_empty();
        return is_down.then(|| "down or without a majority".to_owned());
    };
    Some(match refusal.kind {
        RefusalKind::AccessRefused => "no read permission".to_owned(),
        RefusalKind::Locked => "exclusive to a connection".to_owned(),
        _ => refusal.text,
    })
}

/// `held` has the index of each unacknowledged item, and the query for its holder.
async fn add_holders(
    cx: &RequestContext,
    items: &mut [FoundMessage],
    held: Vec<(usize, UnacknowledgedQuery)>,
) {
    let connections = visible_connections(cx).await;
    for (index, query) in held {
        let page = cx.node.read_queue(query.queue, Unacknowledged { query }).await;
        let Ok(mut page) = page else { return };
        let holder = page.messages.pop().map(|message| message.holder);
        items[index].holder = holder.map(|holder| describe_holder(cx, holder, &connections));
    }
}

async fn search_discards(
    cx: &RequestContext,
    access: &access::Access,
    selector: MessageSelector,
    step: &mut SearchStep,
) {
    let vhost = Some(access.vhost.to_string());
    let query = DiscardQuery {
        vhost,
        selector: Some(selector),
        max_messages: MAX_MATCHES,
        ..DiscardQuery::default()
    };
    let (all, unreachable_nodes) = discards::collect(cx, query).await;
    let (mut room, mut sampled) = (MAX_MATCHES, Vec::new());
    for series in all {
        let mut group = discards::describe(cx, access, series).await;
        let DiscardGroup { source_type, source, reason, count, listed, .. } = &group;
        if count > listed {
            sampled.push(format!(
                "{} of {count} discards of {source_type} '{source}' ({reason}): {UNLISTED}",
                count - listed
            ));
        }
        group.messages.truncate(room);
        room -= group.messages.len();
        if !group.messages.is_empty() {
            step.discards.push(group);
        }
    }
    if sampled.len() > MAX_NAMED {
        let more = sampled.split_off(MAX_NAMED).len();
        sampled.push(format!("Some discards of {more} other sources or reasons: {UNLISTED}"));
    }
    let gaps = &mut step.not_covered;
    gaps.extend(
        unreachable_nodes.iter().map(|node| format!("The discards of node {node}: no response")),
    );
    step.unreachable_nodes = unreachable_nodes;
    gaps.append(&mut sampled);
    if room == 0 {
        gaps.push(format!("Older discards: the search stops at {MAX_MATCHES} matches"));
    }
    gaps.extend(NEVER_COVERED.map(str::to_owned));
}
