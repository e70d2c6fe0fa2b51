//! Commands that stop a node, or wait for a node or the cluster to reach a state.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::json;
use ureq::http::Method;

use crate::cli::{Command, NodeCommand};
use crate::client::{elements, encode_segment, error_for_status};
use crate::diagnostics::check_running;
use crate::exit::{CommandError, Exit, Result};
use crate::run::CommandContext;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Executes the command. Returns `false` if it belongs to another module.
///
/// The default timeouts are those of RabbitMQ.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    let arguments = cx.arguments;
    let Command::Node(command) = &arguments.command else { return Ok(false) };
    match command {
        NodeCommand::AwaitStartup => {
            retry(arguments.timeout_or(300), || check_running(cx))?;
        }
        NodeCommand::Wait { pid_file, pid } => {
            cx.print_info("Waiting for the node to start ...")?;
            retry(arguments.timeout_or(10), || {
                match pid.or_else(|| pid_file.as_deref().and_then(read_pid)) {
                    Some(pid) if process_name(pid).is_none() => {
                        Err(CommandError::data(format!("process {pid} is not running")))
                    }
                    _ => check_running(cx),
                }
            })?;
        }
        NodeCommand::AwaitOnlineNodes { count } => {
            cx.print_info(&format!("Will wait for at least {count} nodes to be running ..."))?;
            retry(arguments.timeout_or(300), || check_running_nodes(cx, *count))?;
        }
        NodeCommand::AwaitOnlineQuorumPlusOne => {
            cx.print_info(
                "Will wait for a quorum + 1 of nodes to be online for all quorum queues",
            )?;
            // A pre-stop hook must not wait for a node that is already down.
            let mut unreachable = None;
            retry(arguments.timeout_or(120), || {
                match cx.client.get_response("health/checks/node-is-quorum-critical") {
                    Ok(response) => return error_for_status(response).map(drop),
                    Err(error) => unreachable = Some(error),
                }
                Ok(())
            })?;
            unreachable.map_or(Ok(()), Err)?;
        }
        NodeCommand::Shutdown { no_wait } => shut_down(cx, *no_wait)?,
        _ => return Ok(false),
    }
    Ok(true)
}

/// Repeats `attempt` while it fails as `Unavailable`, which includes an unreachable node.
fn retry(timeout: Duration, mut attempt: impl FnMut() -> Result<()>) -> Result<()> {
    let started_at = Instant::now();
    loop {
        let reason = match attempt() {
            Err(CommandError { exit: Exit::Unavailable | Exit::Timeout, reason }) => reason,
            result => return result,
        };
        if started_at.elapsed() + POLL_INTERVAL > timeout {
            return Err(CommandError::new(Exit::Timeout, reason));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn check_running_nodes(cx: &CommandContext<'_>, count: usize) -> Result<()> {
    let nodes = cx.client.get("nodes")?;
    let running = elements(&nodes).iter().filter(|node| node["running"] == true).count();
    if running < count {
        return Err(CommandError::unavailable(format!("{running} of {count} nodes are running")));
    }
    Ok(())
}

fn shut_down(cx: &mut CommandContext<'_>, no_wait: bool) -> Result<()> {
    cx.client.allow_relay();
    let node = cx.client.target_node()?;
    let is_relayed = node != cx.node_name()?;
    cx.print_info(&format!("Shutting down node {node} ..."))?;
    let path = format!("nodes/{}", encode_segment(&node));
    let pid = cx.client.get(&path)?["os_pid"].as_str().and_then(|pid| pid.parse::<u32>().ok());
    let is_local = cx.client.remote_host()?.is_none();
    let response =
        cx.client.send(Method::POST, &format!("{path}/shutdown"), Some(&json!({})), &[])?;
    error_for_status(response)?;
    if no_wait {
        return Ok(());
    }
    retry(cx.arguments.timeout_or(120), || {
        let still_running = || CommandError::unavailable(format!("node {node} is still running"));
        if is_relayed {
            let is_running = cx.client.get(&path)?["running"] == true;
            return if is_running { Err(still_running()) } else { Ok(()) };
        }
        // The process holds the data directory after it has closed its listeners. The name guards
        // against an ID from another PID namespace.
        let has_process = is_local && pid.and_then(process_name).as_deref() == Some("leveret");
        match cx.client.get_response("version") {
            Err(error) if error.exit == Exit::Unavailable && !has_process => Ok(()),
            _ => Err(still_running()),
        }
    })
}

fn read_pid(file: &Path) -> Option<u32> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// The name of a process, or `None` if it has exited.
fn process_name(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
    let is_zombie = fields.starts_with('Z');
    (!is_zombie).then(|| name.to_owned())
}
