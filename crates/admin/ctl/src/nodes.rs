//! Commands for nodes and cluster membership.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use admin_api::body::Named;
use admin_api::body::cluster::{
    DrainReport, ForgetRequest, ForgetResult, Node, ResetRequest, Retirement,
};
use admin_api::body::members::QueueSelection;
use journal::atomic_file;
use journal::data_dir::{check_version, select_identity_file};
use journal::disk::real::RealDisk;
use journal::error::OpenError;
use journal::inspect::inspect;
use model::address::Peer;
use serde_json::{Value, json};
use ureq::http::Method;

use crate::cli::NodeCommand;
use crate::client::{Client, decode, encode_segment, error_for_status};
use crate::diagnostics::{check_health, check_running};
use crate::exit::{CommandError, Exit, Result};
use crate::lifecycle::{self, retry};
use crate::members::{MEMBER_COLUMNS, rebalance};
use crate::run::CommandContext;

/// Default timeout of commands that affect all queues of a node.
const BULK_TIMEOUT_SECS: u32 = 3600;
const RETIRE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a retirement that has begun waits for a node to restart.
const RETIRE_OUTAGE_TIMEOUT: Duration = Duration::from_mins(1);

/// The default timeouts are those of RabbitMQ.
pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &NodeCommand) -> Result<()> {
    match command {
        NodeCommand::Drain { node } => {
            let node = resolve_node(cx, node.as_deref())?;
            cx.print_info(&format!("Will put node {node} into maintenance mode..."))?;
            drain(cx, &node)?;
        }
        NodeCommand::Revive { node } => {
            let node = resolve_node(cx, node.as_deref())?;
            cx.print_info(&format!("Will revive node {node} from maintenance..."))?;
            post_action(cx, &node, "revive")?;
        }
        NodeCommand::RetireNode { node } => retire(cx, node)?,
        NodeCommand::ForgetClusterNode { node, force, keep_members } => {
            cx.print_info(&format!("Removing node {node} from the cluster"))?;
            forget(cx, node, *force, *keep_members)?;
        }
        NodeCommand::SetClusterName { name } => {
            cx.print_info(&format!("Setting cluster name to {name} ..."))?;
            cx.client.put("cluster-name", &Named { name: name.clone() })?;
        }
        NodeCommand::Join { directory, peer } => join(cx, directory, peer)?,
        NodeCommand::Reset { directory: Some(directory), force } => reset(cx, directory, *force)?,
        NodeCommand::Reset { directory: None, force } => reset_running(cx, None, *force)?,
        NodeCommand::ForceReset => reset_running(cx, None, true)?,
        NodeCommand::JoinCluster { seed, .. } => join_cluster(cx, seed)?,
        NodeCommand::StopApp => drop(post_action(cx, &cx.node_name()?, "drain")?),
        NodeCommand::AwaitStartup => retry(cx.arguments.timeout_or(300), || check_running(cx))?,
        NodeCommand::StartApp => {
            // After a join, the credentials of this command may be unknown to the cluster.
            if check_health(cx, "is-in-service").is_err() {
                post_action(cx, &cx.node_name()?, "start")?;
            }
            retry(cx.arguments.timeout_or(60), || check_running(cx))?;
        }
        NodeCommand::Wait { pid_file, pid } => lifecycle::wait(cx, pid_file.as_deref(), *pid)?,
        NodeCommand::AwaitOnlineNodes { count } => {
            cx.print_info(&format!("Will wait for at least {count} nodes to be running ..."))?;
            retry(cx.arguments.timeout_or(300), || lifecycle::check_running_nodes(cx, *count))?;
        }
        NodeCommand::AwaitOnlineQuorumPlusOne => {
            cx.print_info(
                "Will wait for a quorum + 1 of nodes to be online for all quorum queues",
            )?;
            lifecycle::await_check(cx, "node-is-quorum-critical")?;
        }
        NodeCommand::AwaitOnlineSynchronizedMirror => {
            lifecycle::await_check(cx, "journals-are-in-sync")?;
            lifecycle::await_check(cx, "node-is-quorum-critical")?;
        }
        NodeCommand::PostUpgrade => rebalance(cx, &QueueSelection::default())?,
        NodeCommand::Shutdown { no_wait } => lifecycle::shut_down(cx, *no_wait)?,
    }
    Ok(())
}

/// Creates a client whose default timeout is long enough for operations on all queues.
pub(crate) fn bulk_client(cx: &CommandContext<'_>) -> Client {
    cx.client.with_timeout(cx.arguments.timeout_or(BULK_TIMEOUT_SECS))
}

fn post_action(cx: &CommandContext<'_>, node: &str, action: &str) -> Result<Value> {
    let path = format!("nodes/{}/{action}", encode_segment(node));
    bulk_client(cx).post(&path, &json!({}))
}

fn join_cluster(cx: &mut CommandContext<'_>, seed: &str) -> Result<()> {
    cx.print_info(&format!("Joining the cluster of {seed} ..."))?;
    reset_running(cx, Some(seed.to_owned()), false)?;
    let has_joined = || check_health(cx, "reached-target-cluster-size");
    retry(cx.arguments.timeout_or(60), has_joined).map_err(|CommandError { exit, reason }| {
        let nodes: Vec<Node> = cx.client.get("nodes").unwrap_or_default();
        let cause = nodes.into_iter().find_map(|node| node.link_error).unwrap_or(reason);
        let advice = "The node keeps trying. Repeat join_cluster with another seed, or run reset \
                      and start_app to make it serve alone";
        CommandError::new(exit, format!("cannot join {seed}: {cause}\n{advice}"))
    })
}

fn reset_running(cx: &CommandContext<'_>, seed: Option<String>, force: bool) -> Result<()> {
    let path = format!("nodes/{}/reset", encode_segment(&cx.node_name()?));
    cx.client.post(&path, &ResetRequest { seed, force }).map(drop)
}

fn resolve_node(cx: &CommandContext<'_>, node: Option<&str>) -> Result<String> {
    match node {
        Some(node) => Ok(node.to_owned()),
        None => cx.node_name(),
    }
}

fn drain(cx: &mut CommandContext<'_>, node: &str) -> Result<()> {
    let report: DrainReport = decode(&post_action(cx, node, "drain")?)?;
    cx.print_pairs(&[
        ("connections closed", report.connections.into()),
        ("leaders moved", report.leaders_moved.into()),
        ("journals moved", report.journals_moved.into()),
    ])?;
    let leaders = &report.leaders_stayed;
    let journals = &report.journals_stayed;
    let mut problems = Vec::new();
    if !leaders.is_empty() {
        cx.print_columns(leaders, &["vhost", "name", "reason"])?;
        problems.push(format!("{} quorum queues are still led by the node", leaders.len()));
    }
    if !journals.is_empty() {
        cx.print_columns(journals, &["name", "reason"])?;
        problems.push(format!("{} journals are still served by the node", journals.len()));
    }
    if problems.is_empty() {
        return Ok(());
    }
    // RabbitMQ's drain succeeds even if leaders cannot move, as on a single node.
    if cx.arguments.is_rabbitmq_alias() {
        return cx.print_result(&format!("Warning: {}", problems.join("; ")));
    }
    Err(CommandError::incomplete(problems.join("; ")))
}

fn retire(cx: &mut CommandContext<'_>, node: &str) -> Result<()> {
    let deadline = Instant::now() + cx.arguments.timeout_or(BULK_TIMEOUT_SECS);
    let advice = "The retirement is unfinished or unconfirmed; repeat it against another node";
    let mut step: Retirement = decode(&post_action(cx, node, "retire")?)?;
    let mut printed = Vec::new();
    while step.is_member {
        for line in step.progress.iter().filter(|line| !printed.contains(*line)) {
            cx.print_info(line)?;
        }
        if Instant::now() >= deadline {
            return Err(CommandError::new(Exit::Timeout, advice));
        }
        printed = std::mem::take(&mut step.progress);
        std::thread::sleep(RETIRE_INTERVAL);
        retry(RETIRE_OUTAGE_TIMEOUT, || {
            step = decode(&post_action(cx, node, "retire")?)?;
            Ok(())
        })
        .map_err(|error| CommandError::new(error.exit, format!("{}\n{advice}", error.reason)))?;
    }
    cx.print_result(&step.progress.join("\n"))
}

fn forget(cx: &mut CommandContext<'_>, node: &str, force: bool, keep_members: bool) -> Result<()> {
    let path = format!("nodes/{}", encode_segment(node));
    let body = json!(ForgetRequest { force, keep_members });
    let response = bulk_client(cx).send(Method::DELETE, &path, Some(&body), &[])?;
    if let Ok(ForgetResult { queues }) = decode(&response.body) {
        cx.print_columns(&queues, MEMBER_COLUMNS)?;
    }
    error_for_status(response).map(drop)
}

/// Stores the seed address in the data directory. A node that already has data cannot join.
fn join(cx: &mut CommandContext<'_>, directory: &Path, peer: &str) -> Result<()> {
    let Some(Peer { name, .. }) = Peer::parse(peer) else {
        let reason = format!("{peer:?} is not \"NAME@ADDRESS:PORT\"");
        return Err(CommandError::new(Exit::Usage, reason));
    };
    if !can_join(directory)? {
        let reason = format!(
            "cannot join a cluster because {} already contains node data: run `leveretctl reset` \
             on it first",
            directory.display()
        );
        return Err(CommandError::data(reason));
    }
    fs::create_dir_all(directory)?;
    atomic_file::replace(&RealDisk, directory, "join", format!("{peer}\n").as_bytes())?;
    let directory = directory.display();
    cx.print_info(&format!("The node in {directory} joins the cluster of {name} when it starts"))
}

/// Whether the node has never started, or has tried to join but was not admitted. The second case
/// allows correcting a wrong seed address.
fn can_join(directory: &Path) -> Result<bool> {
    if !directory.join(select_identity_file(&RealDisk, directory)).exists() {
        return Ok(true);
    }
    match inspect(&RealDisk, &directory.join("journal"), false) {
        Ok(journal) => Ok(journal.keyspaces.is_empty() && directory.join("join").exists()),
        Err(error @ OpenError::Locked { .. }) => Err(CommandError::unavailable(error.to_string())),
        Err(_) => Ok(false),
    }
}

/// Forgets the node before deleting its data; otherwise the cluster would list it as down forever.
fn reset(cx: &mut CommandContext<'_>, directory: &Path, force: bool) -> Result<()> {
    let node = read_node_id(directory)?;
    if let Err(error @ OpenError::Locked { .. }) =
        inspect(&RealDisk, &directory.join("journal"), false)
    {
        return Err(CommandError::unavailable(error.to_string()));
    }
    cx.print_info(&format!("Resetting node {node} in {} ...", directory.display()))?;
    match forget(cx, &node, force, false) {
        Ok(()) => {}
        Err(CommandError { reason, .. }) if force => {
            cx.print_info(&format!("Failed to remove the node from the cluster: {reason}"))?;
        }
        Err(CommandError { exit, reason }) => {
            let reason = format!(
                "{reason}\nThe data directory is unchanged. Check that --url names another node of \
                 this node's cluster, or use --force to delete the data regardless"
            );
            return Err(CommandError::new(exit, reason));
        }
    }
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() { fs::remove_dir_all(&path)? } else { fs::remove_file(&path)? }
    }
    Ok(())
}

fn read_node_id(directory: &Path) -> Result<String> {
    let path = directory.join(select_identity_file(&RealDisk, directory));
    let text = fs::read_to_string(&path).map_err(|error| CommandError::io(&path, &error))?;
    check_version(directory, &text).map_err(|error| CommandError::data(error.to_string()))?;
    let node = text.lines().find_map(|line| line.strip_prefix("node "));
    let node = node.filter(|node| node.len() == 16);
    node.map(str::to_owned).ok_or_else(|| {
        CommandError::data(format!("{} is not a valid node identity file", path.display()))
    })
}
