//! Health checks: 200 `{"status":"ok"}`, or 503 `{"status":"failed","reason":...}`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use admin_api::AdminApi;
use admin_api::body::health::{
    AffectedJournal, AffectedQueue, Alarm, ExpiringListener, HealthCheck, HealthStatus, WaitingCopy,
};
use admin_api::body::journals::JournalHealth;
use admin_api::member_health::ClusterHealth;
use admin_api::request::{JournalCopies, LostMembers, NodesExt as _};
use admin_api::stats_query::StatsQuery;
use admin_api::view::node::{CertificateFile, ListenerCertificates, NodeStats, RemoteNodeStatus};
use admin_api::view::raft::RaftRole;
use axum::extract::State;
use axum::http::StatusCode;
use metadata::objects::queue::Queue;
use metadata::pattern::Matcher;
use model::id::{NodeId, QueueId};
use tokio::runtime::Handle;

use super::access::Access;
use super::context::{Api, RequestContext};
use super::router::{Route, handler};
use crate::clock::now_ms;
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;
use crate::journals::{JournalInfo, JournalMember};
use crate::problems::rules::{active_alarms, has_lost_member};

/// How long the runtime that serves clients may take to run a task before probes fail.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn routes() -> Vec<Route> {
    let leaders = "/health/checks/quorum-queues-without-elected-leaders";
    vec![
        Route::new(Access::Public, handler!(check_in_service)).probe(),
        Route::new(Access::Public, handler!(check_ready)).probe(),
        Route::new(Access::Public, handler!(check_connection_limit)),
        Route::new(Access::Public, handler!(check_cluster_size)),
        Route::new(Access::Management, handler!(check_cluster_alarms)),
        Route::new(Access::Management, handler!(check_local_alarms)),
        Route::new(Access::Management, handler!(check_port_listener)),
        Route::new(Access::Management, handler!(check_protocol_listener)),
        Route::new(Access::Management, handler!(check_certificates)),
        Route::new(Access::Management, handler!(check_vhosts)),
        Route::new(Access::Management, handler!(check_quorum_critical)),
        Route::new(Access::Management, handler!(check_mirror_critical)),
        Route::new(Access::Management, handler!(check_initial_sync)),
        Route::new(Access::Management, handler!(check_lost_members)),
        Route::new(Access::Management, handler!(check_leaders))
            .alias(&format!("{leaders}/all-vhosts/{{pattern}}"))
            .alias(&format!("{leaders}/all-vhosts/pattern/{{pattern}}"))
            .alias(&format!("{leaders}/vhost/{{name}}"))
            .alias(&format!("{leaders}/vhost/{{name}}/{{pattern}}"))
            .alias(&format!("{leaders}/vhost/{{name}}/pattern/{{pattern}}")),
        Route::new(Access::Management, handler!(check_journal_integrity)),
        Route::new(Access::Management, handler!(check_journals_served)),
        Route::new(Access::Management, handler!(check_journals_in_sync)),
        Route::new(Access::Management, handler!(check_metadata_store))
            .alias("/health/checks/metadata-store/initialized/with-data"),
        Route::new(Access::Management, handler!(check_aliveness)).probe(),
        Route::new(Access::Management, handler!(check_legacy))
            .probe()
            .alias("/healthchecks/node/{node}"),
        Route::new(Access::Management, handler!(unknown_check)).undocumented(),
        Route::new(Access::Public, handler!(unknown_probe))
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
        _ => {
            Some(respond(HealthCheck::failed("the threads that serve clients are not responding")))
        }
    }
}

/// Checks that the node has started, is not cut off from others and is not in maintenance mode.
#[utoipa::path(get, path = "/health/checks/is-in-service",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_in_service(State(api): State<Api>) -> ApiResponse {
    let stats = api.node.stats();
    if stats.serving && stats.metadata_current && stats.broken_links.is_empty() && !stats.draining {
        ok()
    } else {
        respond(HealthCheck::failed("this rabbit is not in service"))
    }
}

/// Checks that no node has a resource alarm.
#[utoipa::path(get, path = "/health/checks/alarms",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_cluster_alarms(cx: RequestContext) -> ApiResponse {
    let reason = "There are alarms in effect in the cluster";
    check_alarms(&cx.node.stats(), &cx.node.other_nodes(), reason)
}

/// Checks that this node has no resource alarm.
#[utoipa::path(get, path = "/health/checks/local-alarms",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_local_alarms(cx: RequestContext) -> ApiResponse {
    check_alarms(&cx.node.stats(), &[], "There are alarms in effect on the node")
}

/// Checks that the node can serve its virtual hosts, which needs a majority of the cluster.
#[utoipa::path(get, path = "/health/checks/virtual-hosts",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_vhosts(cx: RequestContext) -> ApiResponse {
    respond(serves_vhosts(&cx.node.stats()))
}

fn serves_vhosts(stats: &NodeStats) -> HealthCheck {
    let failure = "the node is starting, or cannot reach a majority of the cluster";
    outcome(stats.serving && stats.metadata_current, failure)
}

/// Checks that the node's journal has not lost data.
#[utoipa::path(get, path = "/health/checks/journal-integrity",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_journal_integrity(cx: RequestContext) -> ApiResponse {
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
    damage.map_or_else(ok, |damage| respond(HealthCheck::failed(&damage)))
}

/// Checks that every named journal is active.
#[utoipa::path(get, path = "/health/checks/journals-are-served",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_journals_served(cx: RequestContext) -> ApiResponse {
    check_journals(&cx, false).await
}

/// Checks that every named journal is active and that its backup is in sync.
#[utoipa::path(get, path = "/health/checks/journals-are-in-sync",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_journals_in_sync(cx: RequestContext) -> ApiResponse {
    check_journals(&cx, true).await
}

/// Checks that the metadata store is initialized.
#[utoipa::path(get, path = "/health/checks/metadata-store/initialized",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_metadata_store(cx: RequestContext) -> ApiResponse {
    if cx.node.stats().serving {
        ok()
    } else {
        respond(HealthCheck::failed("Metadata store has not yet been initialized"))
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
fn failed_redacted(
    cx: &RequestContext,
    reason: &str,
    mut queues: Option<Vec<AffectedQueue>>,
    mut journals: Option<Vec<AffectedJournal>>,
) -> ApiResponse {
    if let Some(queues) = &mut queues {
        queues.retain(|queue| cx.can_view_vhost(&queue.virtual_host));
    }
    if let Some(journals) = journals.as_mut().filter(|_| !cx.user.is_monitor()) {
        journals.clear();
    }
    respond(HealthCheck { queues, journals, ..HealthCheck::failed(reason) })
}

/// Checks that the cluster has formed and this node has joined it.
///
/// This is a startup probe, so it does not fail because another node is down.
#[utoipa::path(get, path = "/health/checks/reached-target-cluster-size",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_cluster_size(State(api): State<Api>) -> ApiResponse {
    let stats = api.node.stats();
    let others = api.node.other_nodes();
    let running = others.iter().filter(|other| other.running).count();
    let check = outcome(stats.serving, "this node has not joined a formed cluster yet");
    respond(HealthCheck { online: Some(1 + running), target: Some(1 + others.len()), ..check })
}

/// RabbitMQ 3's name for `node-is-quorum-critical`.
#[utoipa::path(get, path = "/health/checks/node-is-mirror-sync-critical",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_mirror_critical(cx: RequestContext) -> ApiResponse {
    check_quorum_critical(cx).await
}

/// Checks that this node can be stopped safely.
///
/// Fails if that would leave a replicated queue or the metadata group without a majority, or a journal
/// pair without an eligible copy. Members that lag or whose disk is full or stalled do not count.
#[utoipa::path(get, path = "/health/checks/node-is-quorum-critical",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_quorum_critical(cx: RequestContext) -> ApiResponse {
    if cx.node.other_nodes().is_empty() {
        return respond(HealthCheck::new(HealthStatus::Ok, Some("single node cluster")));
    }
    let local_name = cx.node.stats().name;
    let health = cx.node.member_health(None).await;
    let names = cx.node.node_names();
    let local_id = names.find(&local_name);
    let is_critical = |group| local_id.is_none_or(|node| health.is_critical(group, node));
    let explain = |reason: &str| {
        let mut parts = vec![reason.to_owned()];
        for (node, warning) in health.node_warnings() {
            parts.push(format!("members on {} are not counted ({warning})", names.name_of(node)));
        }
        for (a, b) in health.broken_links() {
            parts.push(format!("{} cannot reach {}", names.name_of(a), names.name_of(b)));
        }
        parts.join("; ")
    };
    let affected = cx.state.all_queues().filter(|queue| is_critical(Some(queue.id)));
    let queues: Vec<_> = affected.map(|queue| AffectedQueue::new(queue)).collect();
    if !queues.is_empty() {
        let reason =
            "There are quorum queues that would lose their quorum if the target node is shut down";
        return failed_redacted(&cx, &explain(reason), Some(queues), None);
    }
    let journals = critical_journals(&cx, local_id, &health).await;
    if !journals.is_empty() {
        let reason =
            "There are journals that would become unavailable if the target node is shut down";
        return failed_redacted(&cx, &explain(reason), Some(Vec::new()), Some(journals));
    }
    if !is_critical(None) {
        return ok();
    }
    let reason = "The metadata store would lose its quorum if the target node is shut down";
    failed_redacted(&cx, &explain(reason), Some(Vec::new()), None)
}

/// Checks that every named journal is active and, with `require_in_sync`, that its backup is in
/// sync.
///
/// A failure lists the nodes that may activate each journal and why the others are waiting. Uses
/// local metadata, so it works without a majority.
async fn check_journals(cx: &RequestContext, require_in_sync: bool) -> ApiResponse {
    let names = cx.node.node_names();
    let reports = cx.node.collect(JournalCopies).await;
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
            Some(WaitingCopy { node: member.name.clone(), reason: info.wait_reason(member)? })
        };
        unhealthy.push(AffectedJournal {
            name: journal.name.to_string(),
            summary: info.summary(),
            active: info.active_member().map(|member| member.name.clone()),
            may_activate: may_activate.map(|member| member.name.clone()).collect(),
            waiting: info.members.iter().filter_map(wait_reason).collect(),
        });
    }
    if unhealthy.is_empty() {
        return ok();
    }
    let reason = if require_in_sync {
        "There are journals that are inactive or whose backup is not in sync"
    } else {
        "There are journals without an active node"
    };
    failed_redacted(cx, reason, None, Some(unhealthy))
}

/// Returns the journal pairs for which only this node has a copy eligible for activation.
async fn critical_journals(
    cx: &RequestContext,
    local_id: Option<NodeId>,
    health: &ClusterHealth,
) -> Vec<AffectedJournal> {
    let paired = || cx.state.journals().filter(|journal| journal.paired && journal.backup.0 != 0);
    if paired().next().is_none() {
        return Vec::new();
    }
    let names = cx.node.node_names();
    let reports = cx.node.collect(JournalCopies).await;
    let critical = paired().filter(|journal| {
        let info = JournalInfo::new(&cx.state, &names, &reports, journal);
        local_id.is_some_and(|node| info.depends_on(node, health))
    });
    let summary = "no other running node has a copy eligible for activation and a working disk";
    critical
        .map(|journal| AffectedJournal {
            name: journal.name.to_string(),
            summary: summary.to_owned(),
            ..AffectedJournal::default()
        })
        .collect()
}

/// Fails if a local queue member is still a learner, or a local classic queue awaits its conversion.
#[utoipa::path(get, path = "/health/checks/new-quorum-queue-replicas-have-finished-initial-sync",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_initial_sync(cx: RequestContext) -> ApiResponse {
    let members = cx.node.raft_members().into_iter();
    let learners = members.filter(|member| member.role == RaftRole::Learner);
    let local_id = cx.node.node_names().find(&cx.node.stats().name);
    let unconverted = cx.state.all_queues().filter(|queue| {
        Some(queue.home) == local_id
            && cx.state.needs_conversion(queue, cx.node.target_size(&cx.state, queue))
    });
    let queues: Vec<_> = learners
        .filter_map(|member| cx.state.queue_by_id(member.queue))
        .chain(unconverted)
        .map(|queue| AffectedQueue::new(queue))
        .collect();
    if queues.is_empty() {
        return ok();
    }
    let reason =
        "There are new quorum queue replicas on this node that have not finished initial sync";
    failed_redacted(&cx, reason, Some(queues), None)
}

/// Fails if a quorum queue has a member whose node has left the cluster or lost the member's data.
#[utoipa::path(get, path = "/health/checks/quorum-queues-without-lost-members",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_lost_members(cx: RequestContext) -> ApiResponse {
    let lost = lost_members(&*cx.node).await;
    let affected = cx.state.all_queues().filter(|queue| has_lost_member(&cx.state, queue, &lost));
    let queues: Vec<_> = affected.map(|queue| AffectedQueue::new(queue)).collect();
    if queues.is_empty() {
        return ok();
    }
    let reason =
        "There are quorum queues with members whose nodes were forgotten or have lost their data";
    failed_redacted(&cx, reason, Some(queues), None)
}

/// Checks that the selected quorum queues have a leader.
#[utoipa::path(get, path = "/health/checks/quorum-queues-without-elected-leaders/all-vhosts",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_leaders(cx: RequestContext) -> ApiResult {
    let (vhost, pattern) = (cx.param("name"), cx.param("pattern").unwrap_or(".*"));
    if let Some(vhost) = vhost {
        cx.require_vhost_monitoring(vhost)?;
    }
    let pattern = Matcher::filter(pattern)
        .map_err(|error| ApiError::bad_request(format!("invalid pattern: {error}")))?;
    let is_selected = |queue: &&Arc<Queue>| {
        queue.has_raft_group()
            && vhost.is_none_or(|vhost| *queue.vhost == *vhost)
            && cx.can_view_vhost(&queue.vhost)
            && pattern.matches(&queue.name)
    };
    if !cx.state.all_queues().any(|queue| is_selected(&queue)) {
        return Ok(ok());
    }
    let cluster_stats = cx.cluster_stats(StatsQuery::QUEUES).await;
    let has_leader = |queue: &Queue| {
        cluster_stats.queues.get(&queue.id).is_none_or(|info| info.placement.has_leader)
    };
    let affected = cx.state.all_queues().filter(|queue| is_selected(queue) && !has_leader(queue));
    let queues: Vec<_> = affected.map(|queue| AffectedQueue::new(queue)).collect();
    Ok(if queues.is_empty() {
        ok()
    } else {
        let reason = "Detected quorum queues without an elected leader";
        failed_redacted(&cx, reason, Some(queues), None)
    })
}

/// Checks that the virtual host exists, and that the node can serve it.
#[utoipa::path(get, path = "/aliveness-test/{vhost}",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_aliveness(cx: RequestContext) -> ApiResult {
    let [vhost] = cx.params();
    cx.require_vhost_visible(vhost)?;
    let stats = cx.node.stats();
    let drained = stats.draining.then(|| HealthCheck::failed("the node is in maintenance mode"));
    Ok(respond(drained.unwrap_or_else(|| serves_vhosts(&stats))))
}

/// Reports resource alarms and a missing majority with status 200, for older tools.
#[utoipa::path(get, path = "/healthchecks/node", responses((status = 200, body = HealthCheck)))]
async fn check_legacy(cx: RequestContext) -> ApiResult {
    let stats = cx.node.stats();
    let mut has_alarm = stats.memory_alarm || stats.disk_alarm;
    if let Some(name) = cx.param("node").filter(|name| *name != stats.name) {
        let node = cx.node.other_nodes().into_iter().find(|other| other.name == name);
        let node = node.ok_or_else(|| ApiError::unknown_node(name))?;
        if !node.running {
            return Ok(ApiResponse::json(&HealthCheck::failed("the node is down or cut off")));
        }
        has_alarm = node.memory_alarm || node.disk_alarm;
    }
    let alarm = has_alarm.then(|| HealthCheck::failed("resource alarm(s) in effect"));
    Ok(ApiResponse::json(&alarm.unwrap_or_else(|| serves_vhosts(&stats))))
}

/// Returns the quorum queues for which a responding member node has no data.
pub(super) async fn lost_members(node: &dyn AdminApi) -> BTreeSet<QueueId> {
    node.collect(LostMembers).await.into_iter().flatten().collect()
}

fn ok() -> ApiResponse {
    respond(HealthCheck::ok())
}

fn outcome(is_ok: bool, failure: &str) -> HealthCheck {
    if is_ok { HealthCheck::ok() } else { HealthCheck::failed(failure) }
}

fn respond(check: HealthCheck) -> ApiResponse {
    let is_ok = check.status == HealthStatus::Ok;
    let status = if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    ApiResponse::Status(status, serde_json::to_value(check).unwrap_or_default())
}

fn check_alarms(stats: &NodeStats, others: &[RemoteNodeStatus], reason: &str) -> ApiResponse {
    let alarms: Vec<_> = active_alarms(stats, others)
        .into_iter()
        .map(|(node, resource)| Alarm { node: node.to_owned(), resource: resource.to_owned() })
        .collect();
    if alarms.is_empty() {
        return ok();
    }
    respond(HealthCheck { alarms: Some(alarms), ..HealthCheck::failed(reason) })
}

/// Checks that the node listens on a port.
#[utoipa::path(get, path = "/health/checks/port-listener/{port}",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_port_listener(cx: RequestContext) -> ApiResult {
    let [port] = cx.params();
    let stats = cx.node.stats();
    let port: u16 = port.parse().map_err(|_| ApiError::bad_request("Invalid port"))?;
    let ports: BTreeSet<u16> = stats.listeners.iter().map(|listener| listener.port).collect();
    if ports.contains(&port) {
        return Ok(respond(HealthCheck { port: Some(port), ..HealthCheck::ok() }));
    }
    let (missing, ports) = (Some(port.into()), Some(ports.into_iter().collect()));
    Ok(respond(HealthCheck { missing, ports, ..HealthCheck::failed("No active listener") }))
}

/// Checks that the node has a listener for each of the comma-separated protocols.
#[utoipa::path(get, path = "/health/checks/protocol-listener/{protocols}",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_protocol_listener(cx: RequestContext) -> ApiResponse {
    let [requested] = cx.params();
    let stats = cx.node.stats();
    let protocols: BTreeSet<&str> =
        stats.listeners.iter().map(|listener| listener.protocol.as_str()).collect();
    let missing: Vec<&str> = requested
        .split(',')
        .map(str::trim)
        .filter(|name| !protocols.contains(canonical_protocol(name).as_str()))
        .collect();
    let check = outcome(missing.is_empty(), "No active listener");
    let protocols = Some(protocols.into_iter().map(str::to_owned).collect());
    respond(HealthCheck {
        missing: (!missing.is_empty()).then(|| missing.into()),
        protocols,
        ..check
    })
}

/// Maps a protocol alias to the name that listeners report.
fn canonical_protocol(alias: &str) -> String {
    let name = alias.to_ascii_lowercase();
    match &*name.replace(['-', '_', '.'], "").replace("/tls", "s").replace("/ssl", "s") {
        "amqp091" | "amqp09" | "amqp10" => "amqp",
        "amqps" | "amqp091s" | "amqp10s" => "amqp/ssl",
        "webamqp" => "http/web-amqp",
        "webamqps" => "https/web-amqp",
        "mqtt31" | "mqtt311" | "mqtt5" | "mqtt50" => "mqtt",
        "mqtts" => "mqtt/ssl",
        "webmqtt" => "http/web-mqtt",
        "webmqtts" => "https/web-mqtt",
        "stomp10" | "stomp11" | "stomp12" => "stomp",
        "stomps" => "stomp/ssl",
        "webstomp" => "http/web-stomp",
        "webstomps" => "https/web-stomp",
        "prometheus" => "http/prometheus",
        _ => name.as_str(),
    }
    .to_owned()
}

/// Checks that no listener certificate expires within a number of days, weeks, months or years.
#[utoipa::path(get, path = "/health/checks/certificate-expiration/{within}/{unit}",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_certificates(cx: RequestContext) -> ApiResult {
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
            expired.push(ExpiringListener {
                node: node.clone(),
                protocol: listener.protocol.clone(),
                interface: listener.address.clone(),
                port: listener.port,
                certfile: path(chain),
                certfile_expires_on: chain_expiry,
                cacertfile: path(authorities),
                cacertfile_expires_on: ca_expiry,
            });
        }
    }
    let check = outcome(expired.is_empty(), "Certificates expiring");
    Ok(respond(HealthCheck { expired: (!expired.is_empty()).then_some(expired), ..check }))
}

/// Checks that the node can accept client connections, has current metadata and reaches every
/// running node.
#[utoipa::path(get, path = "/health/checks/ready-to-serve-clients",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_ready(State(api): State<Api>) -> ApiResponse {
    let stats = api.node.stats();
    let is_served = |name| stats.listeners.iter().any(|listener| listener.protocol.contains(name));
    let has_listener = ["amqp", "mqtt", "stomp"].into_iter().any(is_served);
    let is_running = stats.serving && !stats.cluster_mismatch && (has_listener || stats.draining);
    let (booting, running, mut nodes) = (Some(!stats.serving), Some(is_running), None);
    let reason = if stats.cluster_mismatch {
        "the node's peers belong to another cluster"
    } else if !stats.serving || stats.draining {
        "the node is booting or in maintenance mode"
    } else if !stats.metadata_current {
        "the node cannot confirm that its metadata is current"
    } else if !stats.broken_links.is_empty() {
        nodes = Some(stats.broken_links);
        "the node cannot reach other nodes that are running"
    } else if !has_listener {
        "there are no active listeners for AMQP, MQTT or STOMP clients"
    } else if !is_below_limit(&stats) {
        "node connection limit is reached"
    } else {
        return ok();
    };
    respond(HealthCheck { booting, running, nodes, ..HealthCheck::failed(reason) })
}

/// Checks that the node is below its connection limit.
#[utoipa::path(get, path = "/health/checks/below-node-connection-limit",
    responses((status = 200, body = HealthCheck), (status = 503, body = HealthCheck)))]
async fn check_connection_limit(State(api): State<Api>) -> ApiResponse {
    let stats = api.node.stats();
    let check = outcome(is_below_limit(&stats), "node connection limit is reached");
    respond(HealthCheck { connections: Some(stats.connections), ..check })
}

fn is_below_limit(stats: &NodeStats) -> bool {
    stats.connection_limit.is_none_or(|limit| stats.connections < limit)
}
