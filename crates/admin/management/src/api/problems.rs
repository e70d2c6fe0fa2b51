//! `/problems`, `/replicas` and `/nodes/NODE/stop-check`. None of them wakes a queue.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin_api::AdminApi;
use admin_api::body::health::{Problem, ProblemList, ProblemObjectType, ProblemSeverity};
use admin_api::request::{Discards, JournalCopies, NodesExt as _};
use admin_api::stats_query::StatsQuery;
use admin_api::view::discards::merge;
use axum::Extension;
use message::set_aside::Label;
use model::cursor::{Cursor, SeqRange};
use model::discards::Source;
use model::set_aside::Reason;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};
use utoipa::ToSchema;

use super::access::Access;
use super::browse::read_page;
use super::context::RequestContext;
use super::discards::may_read;
use super::federation;
use super::replicas::resolve_node;
use super::router::{Route, handler};
use crate::clock::now_ms;
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;
use crate::problems::kind::ProblemKind;
use crate::problems::replicas::ReplicaOverview;
use crate::problems::rules::{self, Facts};
use crate::problems::{Findings, backlog, command, discards, stop};
use crate::sampler::Rates;

const MAX_PROBLEMS: usize = 100;
/// The messages of a store that are examined for their sources. Up to 1,000 can be replies.
const MAX_SAMPLED: usize = 2000;
const MAX_SOURCES: usize = 5;
/// An assessment is reused for one second per this many queues, so that the load on the cluster
/// does not grow with the number of queues or of consoles.
const QUEUES_PER_SECOND_OF_REUSE: u64 = 500;
/// An older assessment is never returned.
const MAX_AGE: Duration = Duration::from_secs(30);
/// How long a request waits for a new assessment if it can return the previous one instead.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that the members of a new queue get to start before they count as missing.
const STARTUP_GRACE: Duration = Duration::from_millis(100);
/// Longer than the timeout for other nodes, so it expires only if local queues do not respond.
const STATS_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Management, handler!(list)),
        Route::new(Access::Monitoring, handler!(replica_overview)),
        Route::new(Access::Monitoring, handler!(stop_check)),
    ]
}

/// Lists what needs attention, with cause and remedy.
///
/// Users without the `monitoring` tag get only the problems of queues in their virtual hosts, and
/// `publishers_blocked` during an alarm; policymakers also get those of shovels and federation. The result can be
/// 30 seconds old, unless `fresh=true`. With `vhost` and `queue`, it covers only that queue.
#[utoipa::path(get, path = "/problems", params(("fresh" = Option<bool>, Query),
    ("vhost" = Option<String>, Query), ("queue" = Option<String>, Query)),
    responses((status = 200, body = ProblemList)))]
async fn list(Extension(cache): Extension<AssessmentCache>, cx: RequestContext) -> ApiResult {
    let assessment = cache.get(&cx).await?;
    let findings = &assessment.findings;
    let mut problems = match cx.query.get("vhost").zip(cx.query.get("queue")) {
        Some((vhost, queue)) => {
            findings.of_queue(vhost, queue).problems(false, |vhost| cx.can_view_vhost(vhost))
        }
        None => visible_problems(&cx, findings),
    };
    let omitted = problems.len().saturating_sub(MAX_PROBLEMS);
    problems.truncate(MAX_PROBLEMS);
    for problem in &mut problems {
        if problem.object.kind == ProblemObjectType::Exchange {
            keep_readable_keys(&cx, problem).await;
        } else if problem.kind == ProblemKind::MessagesSetAside.to_string() {
            name_readable_sources(&cx, problem).await;
        }
    }
    problems.retain(|problem| problem.count > 0);
    let response = ProblemList { collected_at: assessment.collected_at_ms, problems, omitted };
    Ok(ApiResponse::json(&response))
}

/// Returns the quorum queue leaders, members and replication lag of each node.
///
/// The result can be 30 seconds old, unless `fresh=true`.
#[utoipa::path(get, path = "/replicas", params(("fresh" = Option<bool>, Query)),
    responses((status = 200, body = ReplicaOverview)))]
async fn replica_overview(
    Extension(cache): Extension<AssessmentCache>,
    cx: RequestContext,
) -> ApiResult {
    let assessment = cache.get(&cx).await?;
    let overview = assessment.replicas.for_user(|vhost| cx.can_view_vhost(vhost));
    Ok(ApiResponse::json(&overview))
}

/// The consequences of stopping a node.
#[derive(Serialize, ToSchema)]
struct StopCheck {
    node: String,
    /// Whether no reason is critical: the metadata, all quorum queues and all journal pairs would
    /// stay available.
    safe: bool,
    /// Up to 100 consequences, most severe first.
    reasons: Vec<Problem>,
}

/// Reports whether a node can be stopped safely, and what stopping it would affect.
///
/// Unlike the health check `node-is-quorum-critical`, this does not exempt a single node or a
/// drained node. The result is never cached.
#[utoipa::path(get, path = "/nodes/{node}/stop-check", responses((status = 200, body = StopCheck)))]
async fn stop_check(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let node = resolve_node(&cx, name)?;
    let (health, copies, clients) = tokio::join!(
        cx.node.member_health(None),
        cx.node.collect(JournalCopies),
        cx.cluster_stats(StatsQuery::CONNECTIONS),
    );
    let names = cx.node.node_names();
    let findings = stop::evaluate(node, &cx.state, &names, &health, &copies, &clients.connections);
    let mut reasons = visible_problems(&cx, &findings);
    let safe = reasons.iter().all(|reason| reason.severity != ProblemSeverity::Critical);
    reasons.truncate(MAX_PROBLEMS);
    let response = StopCheck { node: name.to_owned(), safe, reasons };
    Ok(ApiResponse::json(&response))
}

fn visible_problems(cx: &RequestContext, findings: &Findings) -> Vec<Problem> {
    let mut problems = findings.problems(cx.user.is_monitor(), |vhost| cx.can_view_vhost(vhost));
    if cx.authorize(Access::MonitoringOrPolicymaker).is_err() {
        problems.retain(|problem| {
            !matches!(
                problem.object.kind,
                ProblemObjectType::Shovel | ProblemObjectType::Federation
            )
        });
    }
    problems
}

/// Removes the routing keys that the user may not read, and suggests a command for the first other.
/// This cannot be part of an assessment, which users share.
async fn keep_readable_keys(cx: &RequestContext, problem: &mut Problem) {
    for example in &mut problem.examples {
        let keys = std::mem::take(&mut example.routing_keys);
        let vhost = example.vhost.as_deref().unwrap_or_default();
        let Ok(access) = cx.user.access(&cx.state, vhost).await else { continue };
        let name = if example.name == "amq.default" { String::new() } else { example.name.clone() };
        let source = Source::Exchange(name);
        for key in keys {
            if may_read(cx, &access, &source, &key.routing_key).await {
                example.routing_keys.push(key);
            }
        }
    }
    problem.command =
        command("explain_route --vhost={vhost} {name} {key}", problem.examples.first());
}

/// Names the sources of the oldest messages in each store, as far as the user may read them. Only
/// monitoring users learn of a store that is known to have none of those.
async fn name_readable_sources(cx: &RequestContext, problem: &mut Problem) {
    let unlisted = problem.count - problem.examples.len();
    for example in &mut problem.examples {
        let vhost = example.vhost.as_deref().unwrap_or_default();
        let Some(store) = cx.state.set_aside_store(vhost) else { continue };
        let read = read_page(cx, store.id, Cursor::Range(SeqRange::ALL), MAX_SAMPLED, 0);
        let Ok(Ok(page)) = timeout(REFRESH_TIMEOUT, read).await else { continue };
        let mut counts = BTreeMap::new();
        let labels = page.messages.iter().filter_map(|entry| Label::read(&entry.message));
        // What looked like a reply was not one, if its queue has been declared since.
        let is_reported = |it: &Label<'_>| {
            it.reason != Reason::UnclaimedReply || cx.state.queue(vhost, it.source).is_some()
        };
        for label in labels.filter(is_reported) {
            *counts.entry((label.source, label.reason.label())).or_insert(0) += 1;
        }
        let mut counts: Vec<_> = counts.into_iter().collect();
        counts.sort_by_key(|(_, count)| Reverse(*count));
        let named = counts.iter().take(MAX_SOURCES);
        let mut parts: Vec<_> = named
            .map(|((source, reason), count)| format!("{count} for '{source}' ({reason})"))
            .collect();
        let has_more = page.next.is_some() || counts.len() > MAX_SOURCES;
        parts.extend(has_more.then(|| "possibly more".to_owned()));
        if !counts.is_empty() {
            example.detail = Some(parts.join("; "));
        } else if page.next.is_none() && !cx.user.is_monitor() {
            example.detail = None;
        }
    }
    problem.examples.retain(|example| example.detail.is_some());
    problem.count = problem.examples.len() + unlisted;
}

/// The result of one round of queries to all nodes.
struct Assessment {
    findings: Findings,
    replicas: ReplicaOverview,
    collected_at_ms: u64,
    started_at: Instant,
    finished_at: Instant,
    reusable_for: Duration,
    /// The [`node_flags`] before the round.
    flags: Vec<bool>,
}

/// Shares assessments between requests, and runs one round of queries at a time.
#[derive(Clone, Default)]
pub(super) struct AssessmentCache {
    latest: Arc<Mutex<Option<Arc<Assessment>>>>,
    refreshing: Arc<tokio::sync::Mutex<()>>,
}

impl AssessmentCache {
    async fn get(&self, cx: &RequestContext) -> ApiResult<Arc<Assessment>> {
        let (node, rates, fresh) = (&cx.node, Arc::clone(&cx.rates), cx.query.is_true("fresh"));
        let previous =
            self.latest().filter(|latest| !fresh && latest.finished_at.elapsed() < MAX_AGE);
        if let Some(previous) = &previous
            && previous.finished_at.elapsed() < previous.reusable_for
            && previous.flags == node_flags(node.as_ref())
        {
            return Ok(Arc::clone(previous));
        }
        // A task, so that a slow round continues after the response and serves the next request.
        let refresh =
            tokio::spawn(self.clone().refresh(Arc::clone(node), rates, Instant::now(), fresh));
        let result = match previous {
            Some(previous) => timeout(REFRESH_TIMEOUT, refresh).await.unwrap_or(Ok(previous)),
            None => refresh.await,
        };
        result.map_err(|error| ApiError::unavailable(format!("failed to query the nodes: {error}")))
    }

    fn latest(&self) -> Option<Arc<Assessment>> {
        self.latest.lock().clone()
    }

    async fn refresh(
        self,
        node: Arc<dyn AdminApi>,
        rates: Arc<Rates>,
        requested_at: Instant,
        fresh: bool,
    ) -> Arc<Assessment> {
        let _refreshing = self.refreshing.lock().await;
        // A round that was already running can miss a change that preceded the request.
        if let Some(latest) = self.latest()
            && requested_at < (if fresh { latest.started_at } else { latest.finished_at })
        {
            return latest;
        }
        let (started_at, flags) = (Instant::now(), node_flags(node.as_ref()));
        let facts = collect_facts(node.as_ref(), &rates).await;
        let assessment = Arc::new(Assessment {
            findings: rules::evaluate(&facts),
            replicas: ReplicaOverview::new(&facts),
            collected_at_ms: facts.now_ms,
            started_at,
            finished_at: Instant::now(),
            reusable_for: Duration::from_secs(
                facts.queues.len() as u64 / QUEUES_PER_SECOND_OF_REUSE,
            ),
            flags,
        });
        *self.latest.lock() = Some(Arc::clone(&assessment));
        assessment
    }
}

/// The links, alarms and maintenance modes of all nodes, which are known without a query. An
/// assessment is not reused after they have changed.
fn node_flags(node: &dyn AdminApi) -> Vec<bool> {
    let (local, state) = (node.stats(), node.state());
    let mut flags = vec![local.memory_alarm, local.disk_alarm];
    for other in node.other_nodes() {
        flags.extend([other.running, other.memory_alarm, other.disk_alarm]);
    }
    flags.extend(state.nodes().map(|record| record.maintenance));
    flags
}

/// Sends all queries at once, so that an unresponsive node costs only one timeout.
async fn collect_facts(node: &dyn AdminApi, rates: &Rates) -> Facts {
    let before = node.state();
    sleep(STARTUP_GRACE).await;
    let started_at_ms = now_ms();
    let query = StatsQuery { connections: false, consumers: true, ..StatsQuery::ALL };
    let (stats, health, lost_members, copies, shovels, series) = tokio::join!(
        timeout(STATS_TIMEOUT, node.cluster_stats(query)),
        node.member_health(None),
        super::health::lost_members(node),
        node.collect(JournalCopies),
        super::shovels::collect(node),
        node.collect(Discards { query: discards::query() }),
    );
    let state = node.state();
    // A queue that was declared or deleted meanwhile would seem to lack members.
    let mut queues = Vec::new();
    for queue in state.all_queues().filter(|queue| before.queue_by_id(queue.id).is_some()) {
        queues.push((Arc::clone(queue), node.target_size(&state, queue)));
    }
    let stats = stats.unwrap_or_default();
    let throughput = queues.iter().filter_map(|(queue, _)| {
        let stats = &stats.queues.get(&queue.id)?.stats;
        Some((queue.id, backlog::throughput(&rates.history(), queue.id, stats)?))
    });
    let mut failing_links =
        federation::describe(node, &state, state.vhosts().map(|it| &*it.name), &shovels);
    failing_links.retain(federation::has_problem);
    Facts {
        failing_links,
        throughput: throughput.collect(),
        now_ms: started_at_ms,
        state,
        queues,
        names: node.node_names(),
        local: node.stats(),
        others: node.other_nodes(),
        stats,
        health,
        lost_members,
        copies,
        shovels,
        discards: merge(series.into_iter().flatten().collect()),
    }
}
