//! Status commands and health checks.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::cli::{Command, Formatter};
use crate::client::{Client, elements, encode_segment, error_for_status};
use crate::doctor;
use crate::exit::{CommandError, Exit, Result};
use crate::members::{queue_response_body, quorum_queue_path};
use crate::run::CommandContext;

/// Executes the command. Returns `false` if it belongs to another module.
///
/// # Errors
/// Returns [`Exit::Unavailable`] if a check fails.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    match &cx.arguments.command {
        Command::Ping => {
            cx.client.get("version")?;
            cx.print_info("Ping succeeded")?;
        }
        Command::ServerVersion => {
            let overview = cx.client.get("overview")?;
            let version = overview["product_version"].as_str().unwrap_or_default().to_owned();
            writeln!(cx.out, "{version}")?;
        }
        Command::Status => print_status(cx)?,
        Command::ClusterStatus => cluster_status(cx)?,
        Command::Doctor => doctor::run(cx)?,
        Command::Alarms => print_alarms(cx)?,
        Command::CheckAlarms => {
            run_health_check(cx, "alarms", "no alarms are in effect in the cluster")?;
        }
        Command::CheckLocalAlarms => {
            run_health_check(cx, "local-alarms", "no alarms are in effect on the node")?;
        }
        Command::CheckRunning => run_health_check(cx, "is-in-service", "the node serves clients")?,
        Command::AwaitStartup => await_startup(cx)?,
        Command::HashPassword { cleartext } => {
            cx.print_info("Will hash the password")?;
            let hash =
                cx.client.get(&format!("auth/hash_password/{}", encode_segment(cleartext)))?;
            writeln!(cx.out, "{}", hash["ok"].as_str().unwrap_or_default())?;
        }
        Command::CheckVirtualHosts => {
            run_health_check(cx, "virtual-hosts", "all virtual hosts are up")?;
        }
        Command::CheckPortListener { port } => {
            let success_message = format!("a listener is open on port {port}");
            run_health_check(cx, &format!("port-listener/{port}"), &success_message)?;
        }
        Command::CheckProtocolListener { protocol } => {
            let success_message = format!("a listener for {protocol} is open");
            let path = format!("protocol-listener/{}", encode_segment(protocol));
            run_health_check(cx, &path, &success_message)?;
        }
        Command::QuorumStatus { queue } => quorum_status(cx, queue)?,
        Command::CheckIfNodeIsQuorumCritical => {
            let success_message = "no quorum queue would lose its majority if the node stopped";
            run_health_check(cx, "node-is-quorum-critical", success_message)?;
        }
        Command::AwaitOnlineQuorumPlusOne => {
            cx.print_info(
                "Will wait for a quorum + 1 of nodes to be online for all quorum queues",
            )?;
            await_quorum_plus_one(cx)?;
        }
        Command::CheckIfJournalsAreServed => {
            run_health_check(cx, "journals-are-served", "all journals are served")?;
        }
        Command::CheckIfJournalsAreInSync => {
            let success_message = "all journals are served, and their copies are in sync";
            run_health_check(cx, "journals-are-in-sync", success_message)?;
        }
        Command::CheckIfNewQuorumQueueReplicasHaveFinishedInitialSync => {
            let path = "new-quorum-queue-replicas-have-finished-initial-sync";
            run_health_check(cx, path, "all quorum queue members on the node are voters")?;
        }
        Command::CheckForQuorumQueuesWithGhostMembers => {
            let success_message = "all members of quorum queues are on nodes of the cluster";
            run_health_check(cx, "quorum-queues-without-ghost-members", success_message)?;
        }
        Command::CheckForQuorumQueuesWithoutAnElectedLeader { pattern, across_all_vhosts } => {
            let scope = if *across_all_vhosts {
                "all-vhosts".to_owned()
            } else {
                format!("vhost/{}", encode_segment(&cx.arguments.vhost))
            };
            let pattern = encode_segment(pattern);
            let path = format!("quorum-queues-without-elected-leaders/{scope}/pattern/{pattern}");
            run_health_check(cx, &path, "all quorum queues have a leader")?;
        }
        Command::AuthenticateUser { username, candidate } => {
            authenticate(cx, username, candidate)?;
        }
        Command::Listeners => {
            let overview = cx.client.get("overview")?;
            let columns = ["protocol", "ip_address", "port", "node"];
            cx.print_columns(elements(&overview["listeners"]), &columns)?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn run_health_check(cx: &mut CommandContext<'_>, path: &str, success_message: &str) -> Result<()> {
    let path = format!("health/checks/{path}");
    let response = cx.client.get_response(&path)?;
    if response.status == 503 {
        let mut reason = response.reason();
        for journal in elements(&response.body["journals"]) {
            reason += &describe_unhealthy_journal(journal);
        }
        return Err(CommandError::unavailable(reason));
    }
    error_for_status(response)?;
    cx.print_info(success_message)
}

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Retries on connection errors as well as 503, because a starting node does not listen at first.
fn await_startup(cx: &CommandContext<'_>) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(cx.arguments.timeout);
    loop {
        let path = "health/checks/is-in-service";
        let reason = match cx.client.get_response(path) {
            Ok(response) if response.status != 503 => return error_for_status(response).map(drop),
            Ok(response) => response.reason(),
            Err(error) => error.reason,
        };
        if Instant::now() + POLL_INTERVAL > deadline {
            return Err(CommandError::new(Exit::Timeout, reason));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn await_quorum_plus_one(cx: &mut CommandContext<'_>) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(cx.arguments.timeout);
    loop {
        let path = "health/checks/node-is-quorum-critical";
        let response = cx.client.get_response(path)?;
        if response.status != 503 {
            return error_for_status(response).map(drop);
        }
        if Instant::now() + POLL_INTERVAL > deadline {
            return Err(CommandError::new(Exit::Timeout, response.reason()));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Formats a summary line followed by one line per waiting node.
fn describe_unhealthy_journal(journal: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let journal_line =
        format!("\njournal '{}': {}", text(&journal["name"]), text(&journal["summary"]));
    let waiting = elements(&journal["waiting"]).iter();
    let node_line =
        |entry: &Value| format!("\n  {}: {}", text(&entry["node"]), text(&entry["reason"]));
    [journal_line].into_iter().chain(waiting.map(node_line)).collect()
}

/// Checks a password. Users without a management tag also get 401, but with a different `error`
/// value than for a wrong password.
fn authenticate(cx: &mut CommandContext<'_>, user: &str, password: &str) -> Result<()> {
    let arguments = cx.arguments;
    let timeout = Duration::from_secs(arguments.timeout);
    let client = Client::new(&arguments.url, user, password, timeout);
    let response = client.get_response("whoami")?;
    if response.status == 401 && response.body["error"] == "not_authorized" {
        return Err(CommandError::data(format!("failed to authenticate user \"{user}\"")));
    }
    if response.status != 401 {
        error_for_status(response)?;
    }
    cx.print_info("Success")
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

fn cluster_status(cx: &mut CommandContext<'_>) -> Result<()> {
    let nodes = cx.client.get("nodes")?;
    let row = |node: &Value| {
        let error = node["link_error"].as_str().unwrap_or_default();
        json!({"name": node["name"], "running": node["running"], "error": error})
    };
    let items: Vec<Value> = elements(&nodes).iter().map(row).collect();
    cx.print_columns(&items, &["name", "running", "error"])
}

fn quorum_status(cx: &mut CommandContext<'_>, queue: &str) -> Result<()> {
    let path = quorum_queue_path(cx, queue, "status");
    let response = cx.client.get_response(&path)?;
    if response.status == 400 && response.reason() == "not a quorum queue" {
        return Err(CommandError::data("Cannot get quorum status of a classic queue"));
    }
    let members = queue_response_body(cx, queue, "", response)?;
    let mut columns = vec![
        "Node Name",
        "Raft State",
        "Membership",
        "Last Log Index",
        "Last Written",
        "Last Applied",
        "Commit Index",
        "Snapshot Index",
        "Term",
        "Machine Version",
    ];
    if elements(&members).iter().any(|member| member["Impairment"].is_string()) {
        columns.push("Impairment");
    }
    cx.print_columns(elements(&members), &columns)
}

fn print_status(cx: &mut CommandContext<'_>) -> Result<()> {
    let overview = cx.client.get("overview")?;
    let nodes = cx.client.get("nodes")?;
    // The overview names the target node.
    let mut candidates = elements(&nodes).iter();
    let node =
        candidates.find(|node| node["name"] == overview["node"]).cloned().unwrap_or_default();
    let alarms = match (node["mem_alarm"] == true, node["disk_free_alarm"] == true) {
        (true, true) => "memory, disk",
        (true, false) => "memory",
        (false, true) => "disk",
        (false, false) => "none",
    };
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
        ("alarms", json!(alarms)),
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
    if cx.arguments.formatter == Formatter::Table {
        for listener in elements(&overview["listeners"]) {
            let protocol = listener["protocol"].as_str().unwrap_or_default();
            let address = listener["ip_address"].as_str().unwrap_or_default();
            let text = format!("{protocol} on {address} port {}", listener["port"]);
            cx.print_pairs(&[("listener", json!(text))])?;
        }
    }
    Ok(())
}
