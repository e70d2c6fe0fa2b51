//! Health checks: 200 `{"status":"ok"}`, or 503 `{"status":"failed","reason":...}`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use admin_api::AdminApi;
use admin_api::admin_request::StatsQuery;
use admin_api::member_health::ClusterHealth;
use admin_api::view::node::{CertificateFile, ListenerCertificates, NodeStats, RemoteNodeStatus};
use admin_api::view::raft::RaftRole;
use axum::extract::State;
use axum::http::StatusCode;
use metadata::objects::queue::Queue;
use metadata::pattern::Matcher;
use model::id::{NodeId, QueueId};
use serde_json::{Value, json};
use tokio::runtime::Handle;
use utoipa_axum::routes;

use super::access::Access;
use super::context::{Api, RequestContext};
use super::router::Route;
use crate::clock::now_ms;
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;
use crate::journals::{JournalHealth, JournalInfo, JournalMember};
use crate::problems::rules::{active_alarms, has_lost_member};

/// How long the runtime that serves clients may take to run a task before probes fail.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    let leaders = "/health/checks/quorum-queues-without-elected-leaders";
    vec![
        Route::new(Access::Public, routes!(check_in_service)).probe(),
        Route::new(Access::Public, routes!(check_ready)).probe(),
        Route::new(Access::Public, routes!(check_connection_limit)),
        Route::new(Access::Public, routes!(check_cluster_size)),
        Route::new(Access::Management, routes!(check_cluster_alarms)),
        Route::new(Access::Management, routes!(check_local_alarms)),
        Route::new(Access::Management, routes!(check_port_listener)),
        Route::new(Access::Management, routes!(check_protocol_listener)),
        Route::new(Access::Management, routes!(check_certificates)),
        Route::new(Access::Management, routes!(check_vhosts)),
        Route::new(Access::Management, routes!(check_quorum_critical)),
        Route::new(Access::Management, routes!(check_initial_sync)),
        Route::new(Access::Management, routes!(check_lost_members)),
        Route::new(Access::Management, routes!(check_leaders))
            .alias(&format!("{leaders}/all-vhosts/{{pattern}}"))
            .alias(&format!("{leaders}/all-vhosts/pattern/{{pattern}}"))
            .alias(&format!("{leaders}/vhost/{{name}}"))
            .alias(&format!("{leaders}/vhost/{{name}}/{{pattern}}"))
            .alias(&format!("{leaders}/vhost/{{name}}/pattern/{{pattern}}")),
        Route::new(Access::Management, routes!(check_journal_integrity)),
        Route::new(Access::Management, routes!(check_journals_served)),
        Route::new(Access::Management, routes!(check_journals_in_sync)),
        Route::new(Access::Management, routes!(check_metadata_store))
            .alias("/health/checks/metadata-store/initialized/with-data"),
        Route::new(Access::Management, routes!(check_aliveness)).probe(),
        Route::new(Access::Management, routes!(check_legacy))
            .probe()
            .alias("/healthchecks/node/{node}"),
        Route::new(Access::Management, routes!(unknown_check)).undocumented(),
        Route::new(Access::Public, routes!(unknown_probe))
            .undocumented()
            .alias("/health/checks/ready-to-serve-clients/{*rest}")
            .alias("/health/checks/below-node-connection-limit/{*rest}")
            .alias("/health/checks/reached-target-cluster-size/{*rest}"),
    ]
}

/// The failure of a readiness or liveness probe if the runtime that serves clients is stalled. The
/// API has its own thread, so it would otherwise report success.
pub(super) async fn check_runtime_stall(client_runtime: &Handle) -> Option<ApiResponse> {
    match tokio::time::timeout(STALL_TIMEOUT, client_runtime.spawn(async {})).await {
        Ok(Ok(())) => None,
        _ => Some(failed("the threads that serve clients are not responding", json!({}))),
    }
}

/// Checks that the node has started, is not cut off from others and is not in maintenance mode.
#[utoipa::path(get, path = "/health/checks/is-in-service",
    responses((status = 200), (status = 503)))]
async fn check_in_service<N: AdminApi>(State(api): State<Api<N>>) -> ApiResponse {
    let stats = api.node.stats();
    if stats.serving && stats.metadata_current && stats.broken_links.is_empty() && !stats.draining {
        ok(json!({}))
    } else {
        failed("this rabbit is not in service", json!({}))
    }
}

/// Checks that no node has a resource alarm.
#[utoipa::path(get, path = "/health/checks/alarms", responses((status = 200), (status = 503)))]
async fn check_cluster_alarms<N: AdminApi>(cx: RequestContext<N>) -> ApiResponse {
    let reason = "There are alarms in effect in the cluster";
    check_alarms(&cx.node.stats(), &cx.node.other_nodes(), reason)
}

/// Checks that this node has no resource alarm.
#[utoipa::path(get, path = "/health/checks/local-alarms",
    responses((status = 200), (status = 503)))]
async fn check_local_alarms<N: AdminApi>(cx: RequestContext<N>) -> ApiResponse {
    check_alarms(&cx.node.stats(), &[], "There are alarms in effect on the node")
}

/// Always succeeds, because virtual hosts cannot stop.
#[utoipa::path(get, path = "/health/checks/virtual-hosts")]
async fn check_vhosts() -> ApiResponse {
    ok(json!({}))
}

/// Checks that the node's journal has not lost data.
#[utoipa::path(get, path = "/health/checks/journal-integrity",
    responses((status = 200), (status = 503)))]
async fn check_journal_integrity<N: AdminApi>(cx: RequestContext<N>) -> ApiResponse {
    let stats = cx.node.stats();
    let damaged_member = stats.damaged_queues.first().map(|queue| {
        let (vhost, name) = cx.state.queue_label(QueueId(*queue));
        let queue = if cx.can_view_vhost(&vhost) {
            format!("queue '{name}' in vhost '{vhost}'")
        } else {
            "a quorum queue".to_owned()
        };
        format!("this node's member of {queue} is damaged; the node's log names the next step")
    });
    let damage = stats.journal_loss.or(damaged_member);
    damage.map_or_else(|| ok(json!({})), |damage| failed(&damage, json!({})))
}

/// Checks that every named journal is active.
#[utoipa::path(get, path = "/health/checks/journals-are-served",
    responses((status = 200), (status = 503)))]
async fn check_journals_served<N: AdminApi>(cx: RequestContext<N>) -> ApiResponse {
    check_journals(&cx, false).await
}

/// Checks that every named journal is active and that its backup is in sync.
#[utoipa::path(get, path = "/health/checks/journals-are-in-sync",
    responses((status = 200), (status = 503)))]
async fn check_journals_in_sync<N: AdminApi>(cx: RequestContext<N>) -> ApiResponse {
    check_journals(&cx, true).await
}

/// Checks that the metadata store is initialized.
#[utoipa::path(get, path = "/health/checks/metadata-store/initialized",
    responses((status = 200), (status = 503)))]
async fn check_metadata_store<N: AdminApi>(cx: RequestContext<N>) -> ApiResponse {
    if cx.node.stats().serving {
        ok(json!({}))
    } else {
        failed("Metadata store has not yet been initialized", json!({}))
    }
}

/// Refuses an unknown check with 404.
#[utoipa::path(get, path = "/health/checks/{*rest}")]
async fn unknown_check() -> ApiError {
    ApiError::not_found()
}

/// Refuses a path below a public check with 404.
#[utoipa::path(get, path = "/health/checks/is-in-service/{*rest}")]
async fn unknown_probe() -> ApiError {
    ApiError::not_found()
}

/// A failed check without the queues and journals that the user may not see. The status stays:
/// a restart script must not be told that a node is safe to stop when it is not.
fn failed_redacted<N: AdminApi>(
    cx: &RequestContext<N>,
    reason: &str,
    mut details: Value,
) -> ApiResponse {
    if let Some(Value::Array(queues)) = details.get_mut("queues") {
        queues.retain(|queue| {
            queue["virtual_host"].as_str().is_some_and(|vhost| cx.can_view_vhost(vhost))
        });
    }
    if let Some(Value::Array(journals)) = details.get_mut("journals")
        && !cx.user.is_monitor()
    {
        journals.clear();
    }
    failed(reason, details)
}

/// Checks that the cluster has formed and this node has joined it.
///
/// This is a startup probe, so it does not fail because another node is down.
#[utoipa::path(get, path = "/health/checks/reached-target-cluster-size",
    responses((status = 200), (status = 503)))]
async fn check_cluster_size<N: AdminApi>(State(api): State<Api<N>>) -> ApiResponse {
    let stats = api.node.stats();
    let others = api.node.other_nodes();
    let running = others.iter().filter(|other| other.running).count();
    let counts = json!({"online": 1 + running, "target": 1 + others.len()});
    if stats.serving {
        ok(counts)
    } else {
        failed("this node has not joined a formed cluster yet", counts)
    }
}

/// Checks that this node can be stopped safely.
///
/// Fails if that would leave a quorum queue or the metadata group without a majority, or a journal
/// pair without an eligible copy. Members that lag or whose disk is full or stalled do not count.
#[utoipa::path(get, path = "/health/checks/node-is-quorum-critical",
    responses((status = 200), (status = 503)))]
async fn check_quorum_critical<N: AdminApi>(cx: RequestContext<N>) -> ApiResponse {
    if cx.node.other_nodes().is_empty() {
        return ok(json!({"reason": "single node cluster"}));
    }
    let stats = cx.node.stats();
    if stats.draining {
        return ok(json!({"reason": "the node is in maintenance mode"}));
    }
    let local_name = stats.name;
    let health = cx.node.member_health(None).await;
    let names = cx.node.node_names();
    let local_id = names.find(&local_name);
    let is_critical = |group| local_id.is_none_or(|node| health.is_critical(group, node));
    let explain = |reason: &str| {
        let mut parts = vec![reason.to_owned()];
        for (node, warning) in health.node_warnings() {
            parts.push(format!("members on {} are not counted ({warning})", names.name_of(node)));
        }
        parts.join("; ")
    };
    let affected = cx.state.all_queues().filter(|queue| is_critical(Some(queue.id)));
    let queues: Vec<Value> = affected.map(|queue| queue_to_json(queue)).collect();
    if !queues.is_empty() {
        let reason =
            "There are quorum queues that would lose their quorum if the target node is shut down";
        return failed_redacted(&cx, &explain(reason), json!({ "queues": queues }));
    }
    let journals = critical_journals(&cx, local_id, &health).await;
    if !journals.is_empty() {
        let reason =
            "There are journals that would become unavailable if the target node is shut down";
        return failed_redacted(
            &cx,
            &explain(reason),
            json!({ "queues": [], "journals": journals }),
        );
    }
    if !is_critical(None) {
        return ok(json!({}));
    }
    let reason = "The metadata store would lose its quorum if the target node is shut down";
    failed(&explain(reason), json!({"queues": []}))
}

/// Checks that every named journal is active and, with `require_in_sync`, that its backup is in
/// sync.
///
/// A failure lists the nodes that may activate each journal and why the others are waiting. Uses
/// local metadata, so it works without a majority.
async fn check_journals<N: AdminApi>(cx: &RequestContext<N>, require_in_sync: bool) -> ApiResponse {
    let names = cx.node.node_names();
    let reports = cx.node.all_journal_copies().await;
    let mut unhealthy = Vec::new();
    for journal in cx.state.journals() {
        let info = JournalInfo::new(&cx.state, &names, &reports, journal);
        let is_healthy = match info.health() {
            JournalHealth::Healthy => true,
            JournalHealth::Degraded => !require_in_sync,
            JournalHealth::Starting | JournalHealth::Down => false,
        };
        if is_healthy {
            continue;
        }
        let may_activate = info.members.iter().filter(|member| info.may_activate(member));
        let wait_reason = |member: &JournalMember| {
            Some(json!({"node": member.name, "reason": info.wait_reason(member)?}))
        };
        unhealthy.push(json!({
            "name": &*journal.name,
            "summary": info.summary(),
            "active": info.active_member().map(|member| &member.name),
            "may_activate": may_activate.map(|member| &member.name).collect::<Vec<_>>(),
            "waiting": info.members.iter().filter_map(wait_reason).collect::<Vec<_>>(),
        }));
    }
    if unhealthy.is_empty() {
        return ok(json!({}));
    }
    let reason = if require_in_sync {
        "There are journals that are inactive or whose backup is not in sync"
    } else {
        "There are journals without an active node"
    };
    failed_redacted(cx, reason, json!({ "journals": unhealthy }))
}

/// Returns the journal pairs for which only this node has a copy eligible for activation.
async fn critical_journals<N: AdminApi>(
    cx: &RequestContext<N>,
    local_id: Option<NodeId>,
    health: &ClusterHealth,
) -> Vec<Value> {
    let paired = || cx.state.journals().filter(|journal| journal.paired && journal.backup.0 != 0);
    if paired().next().is_none() {
        return Vec::new();
    }
    let names = cx.node.node_names();
    let reports = cx.node.all_journal_copies().await;
    let critical = paired().filter(|journal| {
        let info = JournalInfo::new(&cx.state, &names, &reports, journal);
        local_id.is_some_and(|node| info.depends_on(node, health))
    });
    let summary = "no other running node has a copy eligible for activation and a working disk";
    critical.map(|journal| json!({"name": &*journal.name, "summary": summary})).collect()
}

/// Fails if any local quorum queue member is still a learner.
#[utoipa::path(get, path = "/health/checks/new-quorum-queue-replicas-have-finished-initial-sync",
    responses((status = 200), (status = 503)))]
async fn check_initial_sync<N: AdminApi>(cx: RequestContext<N>) -> ApiResponse {
    let members = cx.node.raft_members().into_iter();
    let learners = members.filter(|member| member.role == RaftRole::Learner);
    let queues: Vec<Value> = learners
        .filter_map(|member| cx.state.queue_by_id(member.queue))
        .map(|queue| queue_to_json(queue))
        .collect();
    if queues.is_empty() {
        return ok(json!({}));
    }
    let reason =
        "There are new quorum queue replicas on this node that have not finished initial sync";
    failed_redacted(&cx, reason, json!({ "queues": queues }))
}

/// Fails if a quorum queue has a member whose node has left the cluster or lost the member's data.
#[utoipa::path(get, path = "/health/checks/quorum-queues-without-lost-members",
    responses((status = 200), (status = 503)))]
async fn check_lost_members<N: AdminApi>(cx: RequestContext<N>) -> ApiResponse {
    let lost = cx.node.lost_members().await;
    let affected = cx.state.all_queues().filter(|queue| has_lost_member(&cx.state, queue, &lost));
    let queues: Vec<Value> = affected.map(|queue| queue_to_json(queue)).collect();
    if queues.is_empty() {
        return ok(json!({}));
    }
    let reason =
        "There are quorum queues with members whose nodes were forgotten or have lost their data";
    failed_redacted(&cx, reason, json!({ "queues": queues }))
}

/// Checks that the selected quorum queues have a leader.
#[utoipa::path(get, path = "/health/checks/quorum-queues-without-elected-leaders/all-vhosts",
    responses((status = 200), (status = 503)))]
async fn check_leaders<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let (vhost, pattern) = (cx.param("name"), cx.param("pattern").unwrap_or(".*"));
    if let Some(vhost) = vhost {
        cx.require_vhost_monitoring(vhost)?;
    }
    let pattern = Matcher::pattern(pattern)
        .map_err(|error| ApiError::bad_request(format!("invalid pattern: {error}")))?;
    let is_selected = |queue: &&Arc<Queue>| {
        queue.has_raft_group()
            && vhost.is_none_or(|vhost| *queue.vhost == *vhost)
            && cx.can_view_vhost(&queue.vhost)
            && pattern.matches(&queue.name)
    };
    if !cx.state.all_queues().any(|queue| is_selected(&queue)) {
        return Ok(ok(json!({})));
    }
    let cluster_stats = cx.node.cluster_stats(StatsQuery::QUEUES).await;
    let has_leader = |queue: &Queue| {
        cluster_stats.queues.get(&queue.id).is_none_or(|info| info.placement.has_leader)
    };
    let affected = cx.state.all_queues().filter(|queue| is_selected(queue) && !has_leader(queue));
    let queues: Vec<Value> = affected.map(|queue| queue_to_json(queue)).collect();
    Ok(if queues.is_empty() {
        ok(json!({}))
    } else {
        let reason = "Detected quorum queues without an elected leader";
        failed_redacted(&cx, reason, json!({ "queues": queues }))
    })
}

fn queue_to_json(queue: &Queue) -> Value {
    json!({
        "readable_name": format!("queue '{}' in vhost '{}'", queue.name, queue.vhost),
        "name": &*queue.name,
        "virtual_host": &*queue.vhost,
        "type": queue.kind.as_str(),
    })
}

/// As in RabbitMQ 4, only checks that the virtual host exists.
#[utoipa::path(get, path = "/aliveness-test/{vhost}", responses((status = 200), (status = 503)))]
async fn check_aliveness<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost] = cx.params();
    cx.require_vhost_visible(vhost)?;
    Ok(ok(json!({})))
}

/// Reports resource alarms with status 200, for older tools.
#[utoipa::path(get, path = "/healthchecks/node")]
async fn check_legacy<N: AdminApi>(cx: RequestContext<N>) -> ApiResponse {
    let stats = cx.node.stats();
    if stats.memory_alarm || stats.disk_alarm {
        return ApiResponse::Json(json!({
            "status": "failed", "reason": "resource alarm(s) in effect",
        }));
    }
    ApiResponse::Json(json!({"status": "ok"}))
}

fn ok(mut extra: Value) -> ApiResponse {
    extra["status"] = json!("ok");
    ApiResponse::Json(extra)
}

fn failed(reason: &str, mut extra: Value) -> ApiResponse {
    extra["status"] = json!("failed");
    extra["reason"] = json!(reason);
    ApiResponse::Status(StatusCode::SERVICE_UNAVAILABLE, extra)
}

fn check_alarms(stats: &NodeStats, others: &[RemoteNodeStatus], reason: &str) -> ApiResponse {
    let alarms: Vec<Value> = active_alarms(stats, others)
        .into_iter()
        .map(|(node, resource)| json!({"node": node, "resource": resource}))
        .collect();
    if alarms.is_empty() { ok(json!({})) } else { failed(reason, json!({ "alarms": alarms })) }
}

/// Checks that the node listens on a port.
#[utoipa::path(get, path = "/health/checks/port-listener/{port}",
    responses((status = 200), (status = 503)))]
async fn check_port_listener<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [port] = cx.params();
    let stats = cx.node.stats();
    let port: u16 = port.parse().map_err(|_| ApiError::bad_request("Invalid port"))?;
    let ports: BTreeSet<u16> = stats.listeners.iter().map(|listener| listener.port).collect();
    if ports.contains(&port) {
        return Ok(ok(json!({ "port": port })));
    }
    Ok(failed("No active listener", json!({"missing": port, "ports": ports})))
}

/// Checks that the node has a listener for each of the comma-separated protocols.
#[utoipa::path(get, path = "/health/checks/protocol-listener/{protocols}",
    responses((status = 200), (status = 503)))]
async fn check_protocol_listener<N: AdminApi>(cx: RequestContext<N>) -> ApiResponse {
    let [requested] = cx.params();
    let stats = cx.node.stats();
    let protocols: BTreeSet<&str> =
        stats.listeners.iter().map(|listener| listener.protocol.as_str()).collect();
    let missing: Vec<&str> = requested
        .split(',')
        .map(str::trim)
        .filter(|name| !protocols.contains(canonical_protocol(name).as_str()))
        .collect();
    if missing.is_empty() {
        ok(json!({ "protocols": protocols }))
    } else {
        failed("No active listener", json!({"missing": missing, "protocols": protocols}))
    }
}

/// Maps a protocol alias to the name that listeners report.
fn canonical_protocol(alias: &str) -> String {
    let name = alias.to_ascii_lowercase();
    match name.as_str() {
        "amqp091" | "amqp0.9.1" | "amqp-0-9-1" | "amqp0-9-1" | "amqp09" => "amqp",
        "amqps" | "amqp/tls" | "amqp091/tls" => "amqp/ssl",
        "prometheus" => "http/prometheus",
        other => other,
    }
    .to_owned()
}

/// Checks that no listener certificate expires within a number of days, weeks, months or years.
#[utoipa::path(get, path = "/health/checks/certificate-expiration/{within}/{unit}",
    responses((status = 200), (status = 503)))]
async fn check_certificates<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [within, unit] = cx.params();
    let (node, listeners) = (cx.node.stats().name, cx.node.certificates());
    let within: u64 = within
        .parse()
        .map_err(|_| ApiError::bad_request(format!("Invalid expiration value: {within}")))?;
    let days = match unit.to_ascii_lowercase().as_str() {
        "d" | "day" | "days" => 1,
        "w" | "week" | "weeks" => 7,
        "m" | "month" | "months" => 30,
        "y" | "year" | "years" => 365,
        _ => {
            return Err(ApiError::bad_request(
                "Time unit not recognised. Supported units: days, weeks, months, years.",
            ));
        }
    };
    let deadline_ms =
        now_ms().saturating_add(within.saturating_mul(days).saturating_mul(86_400_000));
    let expiring = |file: &CertificateFile| -> Vec<String> {
        let dates = file.expires_at_ms.iter().copied().filter(|at| *at <= deadline_ms);
        dates.map(super::overview::format_timestamp).collect()
    };
    let path = |file: &CertificateFile| file.path.as_ref().map(|path| path.display().to_string());
    let mut expired = Vec::new();
    for ListenerCertificates { listener, chain, authorities } in &listeners {
        let (chain_expiry, ca_expiry) = (expiring(chain), expiring(authorities));
        if !chain_expiry.is_empty() || !ca_expiry.is_empty() {
            expired.push(json!({
                "node": node,
                "protocol": listener.protocol,
                "interface": listener.address,
                "port": listener.port,
                "certfile": path(chain),
                "certfile_expires_on": chain_expiry,
                "cacertfile": path(authorities),
                "cacertfile_expires_on": ca_expiry,
            }));
        }
    }
    Ok(if expired.is_empty() {
        ok(json!({}))
    } else {
        failed("Certificates expiring", json!({ "expired": expired }))
    })
}

/// Checks that the node can accept AMQP connections, has current metadata and reaches every
/// running node.
#[utoipa::path(get, path = "/health/checks/ready-to-serve-clients",
    responses((status = 200), (status = 503)))]
async fn check_ready<N: AdminApi>(State(api): State<Api<N>>) -> ApiResponse {
    let stats = api.node.stats();
    if stats.cluster_mismatch {
        return failed("the node's peers belong to another cluster", json!({}));
    }
    if !stats.serving || stats.draining {
        return failed("the node is booting or in maintenance mode", json!({}));
    }
    if !stats.metadata_current {
        return failed("the node cannot confirm that its metadata is current", json!({}));
    }
    if !stats.broken_links.is_empty() {
        let details = json!({"nodes": stats.broken_links});
        return failed("the node cannot reach other nodes that are running", details);
    }
    if !stats.listeners.iter().any(|listener| listener.protocol.starts_with("amqp")) {
        return failed("there are no active listeners for AMQP clients", json!({}));
    }
    if !is_below_limit(&stats) {
        return failed("node connection limit is reached", json!({}));
    }
    ok(json!({}))
}

/// Checks that the node is below its connection limit.
#[utoipa::path(get, path = "/health/checks/below-node-connection-limit",
    responses((status = 200), (status = 503)))]
async fn check_connection_limit<N: AdminApi>(State(api): State<Api<N>>) -> ApiResponse {
    let stats = api.node.stats();
    let count = json!({ "connections": stats.connections });
    if is_below_limit(&stats) {
        ok(count)
    } else {
        failed("node connection limit is reached", count)
    }
}

fn is_below_limit(stats: &NodeStats) -> bool {
    stats.connection_limit.is_none_or(|limit| stats.connections < limit)
}
