//! Commands that stop a node, or wait for a node or the cluster to reach a state.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use admin_api::body::cluster::Node;
use serde_json::json;

use crate::client::{encode_segment, error_for_status};
use crate::diagnostics::check_running;
use crate::exit::{CommandError, Exit, Result};
use crate::run::CommandContext;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) fn wait(
    cx: &mut CommandContext<'_>,
    pid_file: Option<&Path>,
    pid: Option<u32>,
) -> Result<()> {
    cx.print_info("Waiting for the node to start ...")?;
    retry(cx.arguments.timeout_or(10), || match pid.or_else(|| pid_file.and_then(read_pid)) {
        Some(pid) if process_name(pid).is_none() => {
            Err(CommandError::data(format!("process {pid} is not running")))
        }
        _ => check_running(cx),
    })
}

/// Waits until a health check passes. A pre-stop hook must not wait for a node that is already
/// down, so that fails at once.
pub(crate) fn await_check(cx: &CommandContext<'_>, check: &str) -> Result<()> {
    let mut unreachable = None;
    retry(cx.arguments.timeout_or(120), || {
        match cx.client.get_response(&format!("health/checks/{check}")) {
            Ok(response) => return error_for_status(response).map(drop),
            Err(error) => unreachable = Some(error),
        }
        Ok(())
    })?;
    unreachable.map_or(Ok(()), Err)
}

/// Repeats `attempt` while it fails as `Unavailable`, which includes an unreachable node.
pub(crate) fn retry(timeout: Duration, mut attempt: impl FnMut() -> Result<()>) -> Result<()> {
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

pub(crate) fn check_running_nodes(cx: &CommandContext<'_>, count: usize) -> Result<()> {
    let nodes: Vec<Node> = cx.client.get("nodes")?;
    let running = nodes.iter().filter(|node| node.running).count();
    if running < count {
        return Err(CommandError::unavailable(format!("{running} of {count} nodes are running")));
    }
    Ok(())
}

pub(crate) fn shut_down(cx: &mut CommandContext<'_>, no_wait: bool) -> Result<()> {
    cx.client.allow_relay();
    let node = cx.client.target_node()?;
    let is_relayed = node != cx.node_name()?;
    cx.print_info(&format!("Shutting down node {node} ..."))?;
    let path = format!("nodes/{}", encode_segment(&node));
    let pid = cx.client.get::<Node>(&path)?.details.and_then(|node| node.os_pid.parse().ok());
    let is_local = cx.client.remote_host()?.is_none();
    cx.client.post(&format!("{path}/shutdown"), &json!({}))?;
    if no_wait {
        return Ok(());
    }
    retry(cx.arguments.timeout_or(120), || {
        let still_running = || CommandError::unavailable(format!("node {node} is still running"));
        if is_relayed {
            let is_running = cx.client.get::<Node>(&path)?.running;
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
