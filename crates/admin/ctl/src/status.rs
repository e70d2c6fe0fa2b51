//! Commands that describe a node or the cluster.

use admin_api::body::cluster::{Listener, Node, NodeDetails, Overview};
use serde_json::{Value, json};

use crate::cli::{Formatter, StatusCommand};
use crate::client::{error_for_status, path};
use crate::diagnostics::details;
use crate::exit::Result;
use crate::rabbitmq_status::fetch_own;
use crate::run::CommandContext;
use crate::{columns, config, doctor, list, rabbitmq_status};

/// The listings of `report`, as API path and columns. Users and parameters are omitted, because
/// they may hold secrets.
const REPORT_LISTINGS: &[(&str, &str)] = &[
    ("vhosts", "name default_queue_type tracing"),
    ("connections", "name vhost user node state channels"),
    ("channels", "name vhost consumer_count prefetch_count messages_unacknowledged"),
    ("queues", "vhost name type durable state node messages consumers policy arguments"),
    ("exchanges", "vhost name type durable arguments"),
    ("bindings", "vhost source destination destination_type routing_key arguments"),
    ("consumers", "queue.vhost queue.name consumer_tag prefetch_count active"),
    ("permissions", "vhost user configure write read"),
    ("policies", "vhost name pattern apply-to definition priority"),
];

pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &StatusCommand) -> Result<()> {
    let is_parsed = cx.arguments.is_rabbitmq_alias() || cx.arguments.formatter == Formatter::Json;
    match command {
        StatusCommand::Status if is_parsed => rabbitmq_status::print_node(cx)?,
        StatusCommand::Status => print_status(cx)?,
        StatusCommand::ClusterStatus if is_parsed => rabbitmq_status::print_cluster(cx)?,
        StatusCommand::ClusterStatus => print_cluster_status(cx)?,
        StatusCommand::MemoryBreakdown => rabbitmq_status::print_memory(cx)?,
        StatusCommand::Doctor => doctor::run(cx)?,
        StatusCommand::Alarms => print_alarms(cx)?,
        StatusCommand::Listeners => {
            let overview: Overview = cx.client.get("overview")?;
            let columns = ["protocol", "ip_address", "port", "node"];
            cx.print_columns(&overview.listeners.unwrap_or_default(), &columns)?;
        }
        StatusCommand::Report => print_report(cx)?,
        StatusCommand::Version => writeln!(cx.out, "{}", env!("CARGO_PKG_VERSION"))?,
        StatusCommand::ServerVersion => {
            let overview: Overview = cx.client.get("overview")?;
            writeln!(cx.out, "{}", overview.versions.product_version)?;
        }
        StatusCommand::ListFeatureFlags { columns } => {
            list::run(cx, "feature flags", "feature-flags", columns, &columns::FEATURE_FLAGS)?;
        }
        StatusCommand::EnableFeatureFlag { name } => {
            cx.print_info(&format!("Enabling feature flag \"{name}\" ..."))?;
            cx.client.put(path!("feature-flags/{}/enable", name), &json!({}))?;
        }
    }
    Ok(())
}

fn print_report(cx: &mut CommandContext<'_>) -> Result<()> {
    cx.print_result("# status")?;
    print_status(cx)?;
    cx.print_result("\n# nodes")?;
    print_cluster_status(cx)?;
    cx.print_result("\n# configuration")?;
    config::print_environment(cx)?;
    for (path, columns) in REPORT_LISTINGS {
        cx.print_result(&format!("\n# {path}"))?;
        let items: Vec<Value> = cx.client.get(path)?;
        cx.print_columns(&items, &columns.split(' ').collect::<Vec<_>>())?;
    }
    Ok(())
}

fn print_alarms(cx: &mut CommandContext<'_>) -> Result<()> {
    let response = cx.client.get_response("health/checks/alarms")?;
    let items = details(&response).alarms.unwrap_or_default();
    if response.status != 503 {
        error_for_status(response)?;
    }
    if items.is_empty() {
        return cx.print_info("no alarms are in effect");
    }
    cx.print_columns(&items, &["node", "resource"])
}

fn describe_alarms(node: &NodeDetails) -> &'static str {
    match (node.mem_alarm, node.disk_free_alarm) {
        (true, true) => "memory, disk",
        (true, false) => "memory",
        (false, true) => "disk",
        (false, false) => "none",
    }
}

fn print_cluster_status(cx: &mut CommandContext<'_>) -> Result<()> {
    let row = |Node { name, running, details, link_error, .. }| {
        json!({
            "name": name,
            "running": running,
            "version": details.as_ref().map(|node| &node.versions.product_version),
            "alarms": details.as_ref().map(describe_alarms),
            "maintenance": details.as_ref().map(|node| node.being_drained),
            "error": link_error,
        })
    };
    let items: Vec<Value> = cx.client.get::<Vec<Node>>("nodes")?.into_iter().map(row).collect();
    cx.print_columns(&items, &["name", "running", "version", "alarms", "maintenance", "error"])
}

fn print_status(cx: &mut CommandContext<'_>) -> Result<()> {
    let (overview, name, node) = fetch_own(cx)?;
    let (totals, messages) = (overview.object_totals, overview.queue_totals);
    cx.print_pairs(&[
        ("node", name.into()),
        ("cluster", overview.cluster_name.into()),
        ("version", overview.versions.product_version.into()),
        ("compatible with RabbitMQ", overview.versions.rabbitmq_version.into()),
        ("OS process", json!(node.os_pid)),
        ("uptime (seconds)", (node.uptime / 1000).into()),
        ("data directory", json!(node.db_dir)),
        ("alarms", describe_alarms(&node).into()),
        ("memory used (bytes)", node.usage.mem_used.into()),
        ("memory limit (bytes)", node.mem_limit.into()),
        ("disk free (bytes)", node.usage.disk_free.into()),
        ("disk free limit (bytes)", node.disk_free_limit.into()),
        ("file descriptors used", node.usage.fd_used.into()),
        ("file descriptors limit", node.fd_total.into()),
        ("connections", totals.connections.into()),
        ("channels", totals.channels.into()),
        ("consumers", totals.consumers.into()),
        ("queues", totals.queues.into()),
        ("exchanges", totals.exchanges.into()),
        ("messages ready", messages.messages_ready.into()),
        ("messages unacknowledged", messages.messages_unacknowledged.into()),
    ])?;
    let listeners = overview.listeners.filter(|_| cx.arguments.formatter.is_table());
    for Listener { protocol, ip_address, port, .. } in listeners.into_iter().flatten() {
        cx.print_pairs(&[("listener", format!("{protocol} on {ip_address} port {port}").into())])?;
    }
    Ok(())
}
