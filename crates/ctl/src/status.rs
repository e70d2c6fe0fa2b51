//! Commands that describe a node or the cluster.

use serde_json::{Value, json};

use crate::cli::{Command, StatusCommand};
use crate::client::{elements, error_for_status};
use crate::exit::Result;
use crate::run::CommandContext;
use crate::{config, doctor};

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

/// Executes the command. Returns `false` if it belongs to another module.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    let Command::Status(command) = &cx.arguments.command else { return Ok(false) };
    match command {
        StatusCommand::Status => print_status(cx)?,
        StatusCommand::ClusterStatus => print_cluster_status(cx)?,
        StatusCommand::Doctor => doctor::run(cx)?,
        StatusCommand::Alarms => print_alarms(cx)?,
        StatusCommand::Listeners => {
            let overview = cx.client.get("overview")?;
            let columns = ["protocol", "ip_address", "port", "node"];
            cx.print_columns(elements(&overview["listeners"]), &columns)?;
        }
        StatusCommand::Report => print_report(cx)?,
        StatusCommand::Version => writeln!(cx.out, "{}", env!("CARGO_PKG_VERSION"))?,
        StatusCommand::ServerVersion => {
            let overview = cx.client.get("overview")?;
            writeln!(cx.out, "{}", overview["product_version"].as_str().unwrap_or_default())?;
        }
        StatusCommand::ListFeatureFlags { .. } => return Ok(false),
    }
    Ok(true)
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
        let items = cx.client.get(path)?;
        cx.print_columns(elements(&items), &columns.split(' ').collect::<Vec<_>>())?;
    }
    Ok(())
}

fn print_alarms(cx: &mut CommandContext<'_>) -> Result<()> {
    let response = cx.client.get_response("health/checks/alarms")?;
    let items = response.body["alarms"].as_array().cloned().unwrap_or_default();
    if response.status != 503 {
        error_for_status(response)?;
    }
    if items.is_empty() {
        return cx.print_info("no alarms are in effect");
    }
    cx.print_columns(&items, &["node", "resource"])
}

/// `None` if the node did not report its state.
fn describe_alarms(node: &Value) -> Option<&'static str> {
    Some(match (node["mem_alarm"].as_bool()?, node["disk_free_alarm"] == true) {
        (true, true) => "memory, disk",
        (true, false) => "memory",
        (false, true) => "disk",
        (false, false) => "none",
    })
}

fn print_cluster_status(cx: &mut CommandContext<'_>) -> Result<()> {
    let nodes = cx.client.get("nodes")?;
    let row = |node: &Value| {
        json!({
            "name": node["name"],
            "running": node["running"],
            "version": node["product_version"],
            "alarms": describe_alarms(node),
            "maintenance": node["being_drained"],
            "error": node["link_error"].as_str().unwrap_or_default(),
        })
    };
    let items: Vec<Value> = elements(&nodes).iter().map(row).collect();
    cx.print_columns(&items, &["name", "running", "version", "alarms", "maintenance", "error"])
}

fn print_status(cx: &mut CommandContext<'_>) -> Result<()> {
    let overview = cx.client.get("overview")?;
    let nodes = cx.client.get("nodes")?;
    // The overview names the target node.
    let mut candidates = elements(&nodes).iter();
    let node =
        candidates.find(|node| node["name"] == overview["node"]).cloned().unwrap_or_default();
    let totals = &overview["object_totals"];
    let messages = &overview["queue_totals"];
    let pairs = [
        ("node", overview["node"].clone()),
        ("cluster", overview["cluster_name"].clone()),
        ("version", overview["product_version"].clone()),
        ("compatible with RabbitMQ", overview["rabbitmq_version"].clone()),
        ("OS process", node["os_pid"].clone()),
        ("uptime (seconds)", json!(node["uptime"].as_u64().unwrap_or(0) / 1000)),
        ("data directory", node["db_dir"].clone()),
        ("alarms", json!(describe_alarms(&node))),
        ("memory used (bytes)", node["mem_used"].clone()),
        ("memory limit (bytes)", node["mem_limit"].clone()),
        ("disk free (bytes)", node["disk_free"].clone()),
        ("disk free limit (bytes)", node["disk_free_limit"].clone()),
        ("file descriptors used", node["fd_used"].clone()),
        ("file descriptors limit", node["fd_total"].clone()),
        ("connections", totals["connections"].clone()),
        ("channels", totals["channels"].clone()),
        ("consumers", totals["consumers"].clone()),
        ("queues", totals["queues"].clone()),
        ("exchanges", totals["exchanges"].clone()),
        ("messages ready", messages["messages_ready"].clone()),
        ("messages unacknowledged", messages["messages_unacknowledged"].clone()),
    ];
    cx.print_pairs(&pairs)?;
    if cx.arguments.formatter.is_table() {
        for listener in elements(&overview["listeners"]) {
            let protocol = listener["protocol"].as_str().unwrap_or_default();
            let address = listener["ip_address"].as_str().unwrap_or_default();
            let text = format!("{protocol} on {address} port {}", listener["port"]);
            cx.print_pairs(&[("listener", json!(text))])?;
        }
    }
    Ok(())
}
