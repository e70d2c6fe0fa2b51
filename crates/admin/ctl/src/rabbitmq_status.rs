//! The status of a node and of the cluster, with the keys and labels that scripts expect of
//! `rabbitmqctl`. Those that describe Erlang are omitted.

use admin_api::body::Named;
use admin_api::body::cluster::{Node, NodeDetails, NodeMemory, Overview};
use serde_json::{Map, Value, json};

use crate::cli::Formatter;
use crate::client::{elements, node_name, path};
use crate::exit::{CommandError, Result};
use crate::output::{format_cell, to_text};
use crate::run::CommandContext;

/// The lines of `status`, with the JSON pointer of each value.
const NODE_LINES: &[(&str, &str)] = &[
    ("OS PID", "/pid"),
    ("Uptime (seconds)", "/uptime"),
    ("Is under maintenance?", "/is_under_maintenance"),
    ("Product name", "/product_name"),
    ("Product version", "/product_version"),
    ("RabbitMQ version", "/rabbitmq_version"),
    ("Node name", "/node"),
    ("Node data directory", "/data_directory"),
    ("Total memory used (bytes)", "/memory/total/rss"),
    ("Memory high watermark (bytes)", "/vm_memory_high_watermark_limit"),
    ("Free disk space (bytes)", "/disk_free"),
    ("Low free disk space watermark (bytes)", "/disk_free_limit"),
    ("Connection count", "/totals/connection_count"),
    ("Queue count", "/totals/queue_count"),
    ("Virtual host count", "/totals/virtual_host_count"),
];

/// Returns the overview, and the name and details of the node that answers.
pub(crate) fn fetch_own(cx: &CommandContext<'_>) -> Result<(Overview, String, NodeDetails)> {
    let overview = cx.client.get("overview")?;
    let name = node_name(&overview)?;
    let details = cx.client.get::<Node>(path!("nodes/{}", name))?.details;
    let silent = || CommandError::unavailable(format!("node {name} did not report its status"));
    let details = details.ok_or_else(silent)?;
    Ok((overview, name, details))
}

pub(crate) fn print_node(cx: &mut CommandContext<'_>) -> Result<()> {
    let (overview, name, node) = fetch_own(cx)?;
    let status = json!({
        "node": name,
        "pid": node.os_pid.parse::<u32>().ok(),
        "os": "Linux",
        "uptime": node.uptime / 1000,
        "is_under_maintenance": node.being_drained,
        "product_name": node.versions.product_name,
        "product_version": node.versions.product_version,
        "rabbitmq_version": node.versions.rabbitmq_version,
        "erlang_version": node.versions.erlang_full_version,
        "active_plugins": node.enabled_plugins,
        "data_directory": node.db_dir,
        "config_files": node.config_files,
        "log_files": node.log_files,
        "alarms": alarms(&name, &node),
        "memory": cx.client.get::<NodeMemory>(path!("nodes/{}/memory", name))?.memory,
        "vm_memory_calculation_strategy": node.mem_calculation_strategy,
        "vm_memory_high_watermark_setting": {"absolute": node.mem_limit},
        "vm_memory_high_watermark_limit": node.mem_limit,
        "disk_free": node.usage.disk_free,
        "disk_free_limit": node.disk_free_limit,
        "listeners": listeners(&overview, &name),
        "totals": {
            "connection_count": overview.object_totals.connections,
            "queue_count": overview.object_totals.queues,
            "virtual_host_count": cx.client.get::<Vec<Named>>("vhosts?columns=name")?.len(),
        },
    });
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(&status);
    }
    cx.print_info(&format!("Status of node {name} ..."))?;
    let line = |(label, pointer): &(&str, &str)| {
        format!("{label}: {}", status.pointer(pointer).map_or_default(format_cell))
    };
    print_section(cx, "Runtime", NODE_LINES.iter().map(line))?;
    print_section(cx, "Alarms", elements(&status["alarms"]).iter().map(describe_alarm))?;
    let listeners = elements(&status["listeners"]).iter();
    print_section(
        cx,
        "Listeners",
        listeners.map(|listener| format!("Interface: {}", describe_listener(listener))),
    )
}

pub(crate) fn print_cluster(cx: &mut CommandContext<'_>) -> Result<()> {
    let overview: Overview = cx.client.get("overview")?;
    let nodes: Vec<Node> = cx.client.get("nodes")?;
    let reporting = || nodes.iter().filter_map(|node| Some((&*node.name, node.details.as_ref()?)));
    let by_node = |value: &dyn Fn(&str, &NodeDetails) -> Value| -> Map<String, Value> {
        reporting().map(|(name, node)| (name.to_owned(), value(name, node))).collect()
    };
    let maintenance = by_node(&|_, node| {
        json!(if node.being_drained { "under maintenance" } else { "not under maintenance" })
    });
    let running = nodes.iter().filter(|node| node.running);
    let status = json!({
        "cluster_name": overview.cluster_name,
        "cluster_tags": overview.cluster_tags,
        "disk_nodes": nodes.iter().map(|node| &node.name).collect::<Vec<_>>(),
        "running_nodes": running.map(|node| &node.name).collect::<Vec<_>>(),
        "versions": by_node(&|_, node| json!({
            "rabbitmq_name": node.versions.product_name,
            "rabbitmq_version": node.versions.rabbitmq_version,
            "erlang_version": node.versions.erlang_version,
        })),
        "cpu_cores": by_node(&|_, node| node.processors.into()),
        "maintenance_status": maintenance,
        "alarms": reporting().flat_map(|(name, node)| alarms(name, node)).collect::<Value>(),
        // As with RabbitMQ's Raft-based metadata store, the sides of a partition cannot diverge.
        "partitions": {},
        "listeners": by_node(&|name, _| listeners(&overview, name)),
        "feature_flags": cx.client.get::<Value>("feature-flags")?,
    });
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(&status);
    }
    cx.print_info(&format!("Cluster status of node {} ...", node_name(&overview)?))?;
    print_section(
        cx,
        "Basics",
        [format!("Cluster name: {}", format_cell(&status["cluster_name"]))],
    )?;
    print_section(cx, "Disk Nodes", elements(&status["disk_nodes"]).iter().map(format_cell))?;
    print_section(cx, "Running Nodes", elements(&status["running_nodes"]).iter().map(format_cell))?;
    let states =
        maintenance.iter().map(|(name, state)| format!("Node: {name}, status: {}", to_text(state)));
    print_section(cx, "Maintenance status", states)?;
    print_section(cx, "Alarms", elements(&status["alarms"]).iter().map(describe_alarm))?;
    print_section(cx, "Network Partitions", [])
}

pub(crate) fn print_memory(cx: &mut CommandContext<'_>) -> Result<()> {
    let NodeMemory { memory } = cx.client.get(path!("nodes/{}/memory", cx.node_name()?))?;
    let total = memory["total"]["rss"].as_f64().unwrap_or_default();
    let categories = memory.as_object().into_iter().flatten();
    let is_json = cx.arguments.formatter == Formatter::Json;
    let pairs = categories.filter_map(|(name, bytes)| {
        let percentage = (bytes.as_f64()? / total * 10_000.0).round() / 100.0;
        let with_share = || json!({"bytes": bytes, "percentage": percentage});
        (is_json || *bytes != 0)
            .then(|| (name.as_str(), if is_json { with_share() } else { bytes.clone() }))
    });
    cx.print_pairs(&pairs.collect::<Vec<_>>())
}

fn alarms(name: &str, node: &NodeDetails) -> Vec<Value> {
    let all = [("memory", node.mem_alarm), ("disk", node.disk_free_alarm)].into_iter();
    let describe = |resource| json!({"node": name, "type": "resource_limit", "resource": resource});
    all.filter(|(_, is_set)| *is_set).map(|(resource, _)| describe(resource)).collect()
}

fn listeners(overview: &Overview, node: &str) -> Value {
    let own = overview.listeners.iter().flatten().filter(|listener| listener.node == node);
    own.map(|it| {
        json!({"node": node, "protocol": it.protocol, "interface": it.ip_address, "port": it.port})
    })
    .collect()
}

fn describe_alarm(alarm: &Value) -> String {
    let resource = if alarm["resource"] == "disk" { "Free disk space" } else { "Memory" };
    format!("{resource} alarm on node {}", to_text(&alarm["node"]))
}

fn describe_listener(listener: &Value) -> String {
    let [interface, port, protocol] =
        ["interface", "port", "protocol"].map(|key| to_text(&listener[key]));
    format!("{interface}, port: {port}, protocol: {protocol}")
}

fn print_section(
    cx: &mut CommandContext<'_>,
    title: &str,
    lines: impl IntoIterator<Item = String>,
) -> Result<()> {
    let text = lines.into_iter().collect::<Vec<_>>().join("\n");
    Ok(writeln!(cx.out, "{title}\n\n{}\n", if text.is_empty() { "(none)" } else { &text })?)
}
