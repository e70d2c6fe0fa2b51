//! Health checks.

use admin_api::body::health::{AffectedJournal, ExpiringListener, HealthCheck};
use serde_json::{Value, json};

use crate::cli::{CheckCommand, Formatter};
use crate::client::{Response, decode, encode_segment, error_for_status};
use crate::connectivity;
use crate::exit::{CommandError, Result};
use crate::run::CommandContext;

/// The exit status is `Unavailable` if a check fails.
pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &CheckCommand) -> Result<()> {
    match command {
        CheckCommand::Ping => {
            cx.client.get::<Value>("version")?;
            cx.print_result("Ping succeeded")?;
        }
        CheckCommand::CheckAlarms => {
            run_health_check(cx, "alarms", "no alarms are in effect on the reachable nodes")?;
        }
        CheckCommand::CheckLocalAlarms => {
            run_health_check(cx, "local-alarms", "no alarms are in effect on the node")?;
        }
        CheckCommand::CheckRunning => {
            check_running(cx)?;
            cx.print_result("the node is running")?;
        }
        CheckCommand::CheckPortConnectivity { address } => {
            // A starting node has not opened all its listeners.
            check_running(cx)?;
            connectivity::check(cx, address.as_deref())?;
        }
        CheckCommand::CheckCertificateExpiration { within, unit } => {
            let success_message = format!("no certificate expires within {within} {unit}");
            let path = format!("certificate-expiration/{within}/{unit}");
            run_health_check(cx, &path, &success_message)?;
        }
        CheckCommand::CheckVirtualHosts => {
            run_health_check(cx, "virtual-hosts", "all virtual hosts are up")?;
        }
        CheckCommand::CheckPortListener { port } => {
            let success_message = format!("a listener is open on port {port}");
            run_health_check(cx, &format!("port-listener/{port}"), &success_message)?;
        }
        CheckCommand::CheckProtocolListener { protocol } => {
            let success_message = format!("a listener for {protocol} is open");
            let path = format!("protocol-listener/{}", encode_segment(protocol));
            run_health_check(cx, &path, &success_message)?;
        }
        CheckCommand::CheckIfNodeIsQuorumCritical => {
            let success_message = "no quorum queue would lose its majority if the node stopped";
            run_health_check(cx, "node-is-quorum-critical", success_message)?;
        }
        CheckCommand::CheckIfJournalsAreServed => {
            run_health_check(cx, "journals-are-served", "all journals are served")?;
        }
        CheckCommand::CheckIfJournalsAreInSync => {
            let success_message = "all journals are served, and their copies are in sync";
            run_health_check(cx, "journals-are-in-sync", success_message)?;
        }
        CheckCommand::CheckIfNewQuorumQueueReplicasHaveFinishedInitialSync => {
            let path = "new-quorum-queue-replicas-have-finished-initial-sync";
            run_health_check(cx, path, "all quorum queue members on the node are voters")?;
        }
        CheckCommand::CheckForQuorumQueuesWithLostMembers => {
            let success_message = "all members of quorum queues are on nodes of the cluster";
            run_health_check(cx, "quorum-queues-without-lost-members", success_message)?;
        }
        CheckCommand::CheckForQuorumQueuesWithoutAnElectedLeader { pattern, across_all_vhosts } => {
            let scope = if *across_all_vhosts {
                "all-vhosts".to_owned()
            } else {
                format!("vhost/{}", encode_segment(&cx.arguments.vhost))
            };
            let pattern = encode_segment(pattern);
            let path = format!("quorum-queues-without-elected-leaders/{scope}/pattern/{pattern}");
            run_health_check(cx, &path, "all quorum queues have a leader")?;
        }
        CheckCommand::IsBooting => {
            let response = cx.client.get_response("health/checks/ready-to-serve-clients")?;
            let is_booting = details(&response).booting == Some(true);
            if cx.arguments.formatter == Formatter::Json {
                cx.print_json(&json!({ "result": is_booting }))?;
            }
            cx.print_result(if is_booting {
                "the node is booting"
            } else {
                "the node is fully booted"
            })?;
        }
    }
    Ok(())
}

/// Fails unless the node has started.
pub(crate) fn check_running(cx: &CommandContext<'_>) -> Result<()> {
    if !cx.arguments.is_rabbitmq_alias() {
        return check_health(cx, "is-in-service");
    }
    // Health checks written for RabbitMQ expect an open client port. Liveness probes expect success
    // in maintenance mode, at the connection limit and during a partition.
    check_health(cx, "reached-target-cluster-size")?;
    let response = cx.client.get_response("health/checks/ready-to-serve-clients")?;
    if details(&response).running == Some(true) {
        Ok(())
    } else {
        error_for_status(response).map(drop)
    }
}

fn run_health_check(cx: &mut CommandContext<'_>, path: &str, success_message: &str) -> Result<()> {
    check_health(cx, path)?;
    cx.print_result(success_message)
}

/// Runs the check at `path` below `/api/health/checks/`.
pub(crate) fn check_health(cx: &CommandContext<'_>, path: &str) -> Result<()> {
    let response = cx.client.get_response(&format!("health/checks/{path}"))?;
    if response.status == 503 {
        let mut reason = response.reason();
        let HealthCheck { journals, expired, .. } = details(&response);
        reason.extend(journals.into_iter().flatten().map(describe_unhealthy_journal));
        reason.extend(expired.into_iter().flatten().map(describe_expiring_listener));
        return Err(CommandError::unavailable(reason));
    }
    error_for_status(response).map(drop)
}

/// The details of a health check. There are none if a proxy has answered in place of the node.
pub(crate) fn details(response: &Response) -> HealthCheck {
    decode(&response.body).unwrap_or_else(|error| HealthCheck::failed(&error.reason))
}

/// Formats one line for each file of a listener that holds an expiring certificate.
fn describe_expiring_listener(listener: ExpiringListener) -> String {
    let describe = |(path, dates): (Option<String>, Vec<String>)| {
        Some(format!("\n{}: {} expires on {}", listener.protocol, path?, dates.first()?))
    };
    let certificate = (listener.certfile, listener.certfile_expires_on);
    let authorities = (listener.cacertfile, listener.cacertfile_expires_on);
    [certificate, authorities].into_iter().filter_map(describe).collect()
}

/// Formats a summary line followed by one line per waiting node.
fn describe_unhealthy_journal(journal: AffectedJournal) -> String {
    let waiting =
        journal.waiting.into_iter().map(|copy| format!("\n  {}: {}", copy.node, copy.reason));
    [format!("\njournal '{}': {}", journal.name, journal.summary)]
        .into_iter()
        .chain(waiting)
        .collect()
}
