//! Health checks, password checks and the status of a quorum queue.

use serde_json::Value;

use crate::cli::{CheckCommand, Command, QuorumCommand, UserCommand};
use crate::client::{elements, encode_segment, error_for_status};
use crate::exit::{CommandError, Result};
use crate::members::{queue_response_body, quorum_queue_path};
use crate::output::to_text;
use crate::run::CommandContext;
use crate::{connectivity, password};

/// Executes the command. Returns `false` if it belongs to another module.
///
/// # Errors
/// The exit status is `Unavailable` if a check fails.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    match &cx.arguments.command {
        Command::Check(CheckCommand::Ping) => {
            cx.client.get("version")?;
            cx.print_result("Ping succeeded")?;
        }
        Command::Check(CheckCommand::CheckAlarms) => {
            run_health_check(cx, "alarms", "no alarms are in effect in the cluster")?;
        }
        Command::Check(CheckCommand::CheckLocalAlarms) => {
            run_health_check(cx, "local-alarms", "no alarms are in effect on the node")?;
        }
        Command::Check(CheckCommand::CheckRunning) => {
            check_running(cx)?;
            cx.print_result("the node is running")?;
        }
        Command::Check(CheckCommand::CheckPortConnectivity { address }) => {
            // A starting node has not opened all its listeners.
            check_running(cx)?;
            connectivity::check(cx, address.as_deref())?;
        }
        Command::Check(CheckCommand::CheckCertificateExpiration { within, unit }) => {
            let success_message = format!("no certificate expires within {within} {unit}");
            let path = format!("certificate-expiration/{within}/{unit}");
            run_health_check(cx, &path, &success_message)?;
        }
        Command::User(UserCommand::HashPassword { cleartext }) => {
            cx.print_info("Will hash the password")?;
            let cleartext = password::argument_or_read(cleartext.as_deref())?;
            let hash =
                cx.client.get(&format!("auth/hash_password/{}", encode_segment(&cleartext)))?;
            writeln!(cx.out, "{}", hash["ok"].as_str().unwrap_or_default())?;
        }
        Command::Check(CheckCommand::CheckVirtualHosts) => {
            run_health_check(cx, "virtual-hosts", "all virtual hosts are up")?;
        }
        Command::Check(CheckCommand::CheckPortListener { port }) => {
            let success_message = format!("a listener is open on port {port}");
            run_health_check(cx, &format!("port-listener/{port}"), &success_message)?;
        }
        Command::Check(CheckCommand::CheckProtocolListener { protocol }) => {
            let success_message = format!("a listener for {protocol} is open");
            let path = format!("protocol-listener/{}", encode_segment(protocol));
            run_health_check(cx, &path, &success_message)?;
        }
        Command::Quorum(QuorumCommand::QuorumStatus { queue }) => quorum_status(cx, queue)?,
        Command::Check(CheckCommand::CheckIfNodeIsQuorumCritical) => {
            let success_message = "no quorum queue would lose its majority if the node stopped";
            run_health_check(cx, "node-is-quorum-critical", success_message)?;
        }
        Command::Check(CheckCommand::CheckIfJournalsAreServed) => {
            run_health_check(cx, "journals-are-served", "all journals are served")?;
        }
        Command::Check(CheckCommand::CheckIfJournalsAreInSync) => {
            let success_message = "all journals are served, and their copies are in sync";
            run_health_check(cx, "journals-are-in-sync", success_message)?;
        }
        Command::Check(CheckCommand::CheckIfNewQuorumQueueReplicasHaveFinishedInitialSync) => {
            let path = "new-quorum-queue-replicas-have-finished-initial-sync";
            run_health_check(cx, path, "all quorum queue members on the node are voters")?;
        }
        Command::Check(CheckCommand::CheckForQuorumQueuesWithLostMembers) => {
            let success_message = "all members of quorum queues are on nodes of the cluster";
            run_health_check(cx, "quorum-queues-without-lost-members", success_message)?;
        }
        Command::Check(CheckCommand::CheckForQuorumQueuesWithoutAnElectedLeader {
            pattern,
            across_all_vhosts,
        }) => {
            let scope = if *across_all_vhosts {
                "all-vhosts".to_owned()
            } else {
                format!("vhost/{}", encode_segment(&cx.arguments.vhost))
            };
            let pattern = encode_segment(pattern);
            let path = format!("quorum-queues-without-elected-leaders/{scope}/pattern/{pattern}");
            run_health_check(cx, &path, "all quorum queues have a leader")?;
        }
        Command::User(UserCommand::AuthenticateUser { username, candidate }) => {
            authenticate(cx, username, &password::argument_or_read(candidate.as_deref())?)?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

/// Fails unless the node has started.
pub(crate) fn check_running(cx: &CommandContext<'_>) -> Result<()> {
    if !cx.arguments.is_rabbitmq_alias() {
        return check_health(cx, "is-in-service");
    }
    // Health checks written for RabbitMQ expect an open AMQP port. Liveness probes expect success
    // in maintenance mode, at the connection limit and during a partition.
    let is_running = |reason: &str| {
        let ends = [
            "in maintenance mode",
            "connection limit is reached",
            "metadata is current",
            "that are running",
        ];
        ends.iter().any(|end| reason.ends_with(end))
    };
    check_health(cx, "reached-target-cluster-size")?;
    match check_health(cx, "ready-to-serve-clients") {
        Err(error) if is_running(&error.reason) => Ok(()),
        result => result,
    }
}

fn run_health_check(cx: &mut CommandContext<'_>, path: &str, success_message: &str) -> Result<()> {
    check_health(cx, path)?;
    cx.print_result(success_message)
}

/// Runs the check at `path` below `/api/health/checks/`.
fn check_health(cx: &CommandContext<'_>, path: &str) -> Result<()> {
    let response = cx.client.get_response(&format!("health/checks/{path}"))?;
    if response.status == 503 {
        let mut reason = response.reason();
        reason.extend(elements(&response.body["journals"]).iter().map(describe_unhealthy_journal));
        reason.extend(elements(&response.body["expired"]).iter().map(describe_expiring_listener));
        return Err(CommandError::unavailable(reason));
    }
    error_for_status(response).map(drop)
}

/// Formats one line for each file of a listener that holds an expiring certificate.
fn describe_expiring_listener(listener: &Value) -> String {
    let describe = |file: &str| {
        let date = listener[format!("{file}_expires_on")][0].as_str()?;
        let (protocol, path) = (to_text(&listener["protocol"]), to_text(&listener[file]));
        Some(format!("\n{protocol}: {path} expires on {date}"))
    };
    ["certfile", "cacertfile"].into_iter().filter_map(describe).collect()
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
    let response = cx.client.try_login(user, password)?;
    if response.status == 401 && response.body["error"] == "not_authorized" {
        return Err(CommandError::data(format!("failed to authenticate user \"{user}\"")));
    }
    // The node checks the size of the session cookie only after it has accepted the password.
    if response.status != 401 && response.body["error"] != "cookie_too_large" {
        error_for_status(response)?;
    }
    cx.print_info("Success")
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
    // The indexes alone do not say which log is the most recent if the terms differ.
    let mut terms = elements(&members).iter().filter_map(|member| member["Last Log Term"].as_u64());
    if terms.next().is_some_and(|first| terms.any(|term| term != first)) {
        columns.push("Last Log Term");
    }
    if elements(&members).iter().any(|member| member["Warning"].is_string()) {
        columns.push("Warning");
    }
    cx.print_columns(elements(&members), &columns)
}
