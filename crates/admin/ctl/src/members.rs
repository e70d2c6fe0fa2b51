//! Quorum queue membership and maintenance commands.

use admin_api::body::members::{
    AddMemberRequest, ForceShrinkRequest, GrowRequest, MemberRequest, QueueResult, QueueSelection,
    QuorumMember, RebalanceResult, ShrinkRequest,
};
use admin_api::body::messages::FetchedMessage;
use admin_api::body::{NumberOrText, TargetNode};
use serde::Serialize;
use serde_json::{Value, json};
use ureq::http::Method;

use crate::cli::{Formatter, GrowOptions, QuorumCommand};
use crate::client::{decode, encode_segment};
use crate::exit::{CommandError, Result};
use crate::nodes::bulk_client;
use crate::output::Table;
use crate::run::CommandContext;

/// The columns that report a membership change of many queues.
pub(crate) const MEMBER_COLUMNS: &[&str] = &["vhost", "name", "size", "result"];

/// Fails if the request fails or the operation fails for any queue.
pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &QuorumCommand) -> Result<()> {
    match command {
        QuorumCommand::AddMember { queue, node, membership } => {
            cx.print_info(&format!("Adding a member for queue {queue} on node {node}..."))?;
            let body =
                AddMemberRequest { node: node.clone(), membership: Some(membership.clone()) };
            change_members(cx, Method::POST, queue, "add", &body)?;
        }
        QuorumCommand::DeleteMember { queue, node, force } => {
            cx.print_info(&format!("Removing a replica of queue {queue} on node {node}..."))?;
            let body = MemberRequest { node: node.clone(), force: *force };
            change_members(cx, Method::DELETE, queue, "delete", &body)?;
        }
        QuorumCommand::Grow { node, strategy, options } => {
            cx.print_info(&format!("Growing {strategy} quorum queues on {node}..."))?;
            let path = format!("queues/quorum/replicas/on/{}/grow", encode_segment(node));
            let body = grow_body(options, strategy, None);
            run_bulk(cx, Method::POST, &path, &body, options.errors_only, MEMBER_COLUMNS)?;
        }
        QuorumCommand::GrowToCount { count, strategy, options } => {
            cx.print_info(&format!("Growing {strategy} quorum queues to {count} members..."))?;
            let body = grow_body(options, strategy, Some(*count));
            let path = "queues/quorum/replicas/grow";
            run_bulk(cx, Method::POST, path, &body, options.errors_only, MEMBER_COLUMNS)?;
        }
        QuorumCommand::Shrink { node, errors_only, force } => {
            cx.print_info(&format!("Shrinking quorum queues on {node}..."))?;
            let path = format!("queues/quorum/replicas/on/{}/shrink", encode_segment(node));
            let body = ShrinkRequest { force: *force };
            run_bulk(cx, Method::DELETE, &path, &body, *errors_only, MEMBER_COLUMNS)?;
        }
        QuorumCommand::ForceShrink { queue, node, force } => {
            cx.print_info(&format!("Force-shrinking queue {queue} to its member on {node}..."))?;
            let body = MemberRequest { node: node.clone(), force: *force };
            change_members(cx, Method::POST, queue, "force-shrink", &body)?;
        }
        QuorumCommand::ForceShrinkAll {
            node,
            vhost_pattern,
            queue_pattern,
            errors_only,
            force,
        } => {
            cx.print_info(&format!("Force-shrinking quorum queues to their members on {node}..."))?;
            let path = format!("queues/quorum/replicas/on/{}/force-shrink", encode_segment(node));
            let body =
                ForceShrinkRequest { queues: select(vhost_pattern, queue_pattern), force: *force };
            run_bulk(cx, Method::POST, &path, &body, *errors_only, MEMBER_COLUMNS)?;
        }
        QuorumCommand::ForceCheckpoint { vhost_pattern, queue_pattern, errors_only } => {
            cx.print_info("Forcing checkpoint for all matching quorum queues...")?;
            let body = select(vhost_pattern, queue_pattern);
            let columns = ["vhost", "name", "result"];
            let path = "queues/quorum/replicas/checkpoint";
            run_bulk(cx, Method::POST, path, &body, *errors_only, &columns)?;
        }
        QuorumCommand::Peek { queue, position } => {
            cx.print_info(&format!("Peeking at quorum queue {queue} at position {position} ..."))?;
            peek(cx, queue, *position)?;
        }
        QuorumCommand::ReclaimQuorumMemory { queue } => {
            cx.print_info(&format!("Will reclaim memory of quorum queue {queue}..."))?;
            cx.client.post(&quorum_queue_path(cx, queue, "checkpoint"), &json!({}))?;
        }
        QuorumCommand::Rebalance { kind, vhost_pattern, queue_pattern } => {
            cx.print_info(&format!("Re-balancing leaders of {kind} queues..."))?;
            let body = select(vhost_pattern, queue_pattern);
            if kind != "classic" {
                rebalance(cx, &body)?;
            }
        }
        QuorumCommand::QuorumStatus { queue } => quorum_status(cx, queue)?,
        QuorumCommand::TransferLeadership { queue, node } => {
            cx.print_info(&format!("Transferring leadership of queue '{queue}' to {node} ..."))?;
            cx.client
                .put(&quorum_queue_path(cx, queue, "leader"), &TargetNode { node: node.clone() })?;
        }
    }
    Ok(())
}

pub(crate) fn quorum_queue_path(cx: &CommandContext<'_>, queue: &str, suffix: &str) -> String {
    let vhost = encode_segment(&cx.arguments.vhost);
    format!("queues/quorum/{vhost}/{}/{suffix}", encode_segment(queue))
}

const MAX_PEEK_BYTES: usize = 64;

fn peek(cx: &mut CommandContext<'_>, queue: &str, position: u64) -> Result<()> {
    let path = quorum_queue_path(cx, queue, &format!("peek/{position}?truncate={MAX_PEEK_BYTES}"));
    let peeked: FetchedMessage = cx.client.get(&path)?;
    let mut message = vec![
        (format!("payload (max {MAX_PEEK_BYTES} bytes)"), peeked.payload.into()),
        ("payload_encoding".to_owned(), json!(peeked.payload_encoding)),
        ("exchange".to_owned(), peeked.exchange.into()),
        ("routing_keys".to_owned(), json!([peeked.routing_key])),
    ];
    for (name, value) in json!(peeked.properties).as_object().into_iter().flatten() {
        match value.as_object().filter(|_| name == "headers") {
            Some(headers) => message.extend(
                headers.iter().map(|(name, value)| (format!("header.{name}"), value.clone())),
            ),
            None => message.push((name.clone(), value.clone())),
        }
    }
    if cx.arguments.formatter == Formatter::Json {
        let message: serde_json::Map<String, Value> = message.into_iter().collect();
        return cx.print_json(&json!({"result": "ok", "message": message}));
    }
    let rows = message.into_iter().map(|(key, value)| vec![json!(key), value]).collect();
    cx.print(&Table::new(&["keys", "values"], rows))
}

fn select(vhost_pattern: &str, queue_pattern: &str) -> QueueSelection {
    let [vhost_pattern, queue_pattern] =
        [vhost_pattern, queue_pattern].map(|it| Some(it.to_owned()));
    QueueSelection { vhost_pattern, queue_pattern }
}

fn grow_body(options: &GrowOptions, strategy: &str, count: Option<u32>) -> GrowRequest {
    GrowRequest {
        queues: select(&options.vhost_pattern, &options.queue_pattern),
        strategy: Some(strategy.to_owned()),
        membership: Some(options.membership.clone()),
        count,
    }
}

fn change_members(
    cx: &CommandContext<'_>,
    method: Method,
    queue: &str,
    action: &str,
    body: &impl Serialize,
) -> Result<()> {
    let path = quorum_queue_path(cx, queue, &format!("replicas/{action}"));
    cx.client.request(method, &path, body).map(drop)
}

/// Runs an operation on many queues and prints one result row per queue.
fn run_bulk(
    cx: &mut CommandContext<'_>,
    method: Method,
    path: &str,
    body: &impl Serialize,
    errors_only: bool,
    columns: &[&str],
) -> Result<()> {
    let mut items: Vec<QueueResult> = decode(&bulk_client(cx).request(method, path, body)?)?;
    let failed = items.iter().filter(|item| !item.is_ok()).count();
    let count = items.len();
    if errors_only {
        items.retain(|item| !item.is_ok());
    }
    cx.print_columns(&items, columns)?;
    match failed {
        0 => Ok(()),
        failed => Err(CommandError::incomplete(format!(
            "the operation failed for {failed} of {count} queues"
        ))),
    }
}

fn quorum_status(cx: &mut CommandContext<'_>, queue: &str) -> Result<()> {
    let members: Vec<QuorumMember> = cx.client.get(&quorum_queue_path(cx, queue, "status"))?;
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
    let mut terms = members
        .iter()
        .map(|member| &member.last_term)
        .filter(|term| matches!(term, NumberOrText::Number(_)));
    if terms.next().is_some_and(|first| terms.any(|term| term != first)) {
        columns.push("Last Log Term");
    }
    if members.iter().any(|member| member.warning.is_some()) {
        columns.push("Warning");
    }
    cx.print_columns(&members, &columns)
}

pub(crate) fn rebalance(cx: &mut CommandContext<'_>, body: &QueueSelection) -> Result<()> {
    let report: RebalanceResult =
        decode(&bulk_client(cx).post("rebalance/queues?report=true", body)?)?;
    cx.print_columns(&report.nodes, &["Node name", "Number of quorum queues"])?;
    match report.failed {
        0 => Ok(()),
        failed => Err(CommandError::incomplete(format!(
            "failed to transfer leadership of {failed} queues"
        ))),
    }
}
