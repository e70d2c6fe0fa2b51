//! Quorum queue membership and maintenance commands.

use serde_json::{Value, json};
use ureq::http::Method;

use crate::cli::{Command, Formatter, GrowOptions, QuorumCommand};
use crate::client::{Response, encode_segment, error_for_status};
use crate::exit::{CommandError, Result};
use crate::nodes::bulk_client;
use crate::output::Table;
use crate::run::CommandContext;

/// The columns that report a membership change of many queues.
pub(crate) const MEMBER_COLUMNS: &[&str] = &["vhost", "name", "size", "result"];

/// Executes the command. Returns `false` if it belongs to another module.
///
/// # Errors
/// Returns an error if the request fails or the operation fails for any queue.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    match &cx.arguments.command {
        Command::Quorum(QuorumCommand::AddMember { queue, node, membership }) => {
            cx.print_info(&format!("Adding a member for queue {queue} on node {node}..."))?;
            let body = json!({"node": node, "membership": membership});
            change_members(cx, Method::POST, queue, "add", &body)?;
        }
        Command::Quorum(QuorumCommand::DeleteMember { queue, node, force }) => {
            cx.print_info(&format!("Removing a replica of queue {queue} on node {node}..."))?;
            let body = json!({"node": node, "force": force});
            change_members(cx, Method::DELETE, queue, "delete", &body)?;
        }
        Command::Quorum(QuorumCommand::Grow { node, strategy, options }) => {
            cx.print_info(&format!("Growing {strategy} quorum queues on {node}..."))?;
            let path = format!("queues/quorum/replicas/on/{}/grow", encode_segment(node));
            let body = grow_body(options, strategy);
            run_bulk(cx, Method::POST, &path, &body, options.errors_only, MEMBER_COLUMNS)?;
        }
        Command::Quorum(QuorumCommand::GrowToCount { count, strategy, options }) => {
            cx.print_info(&format!("Growing {strategy} quorum queues to {count} members..."))?;
            let mut body = grow_body(options, strategy);
            body["count"] = json!(count);
            let path = "queues/quorum/replicas/grow";
            run_bulk(cx, Method::POST, path, &body, options.errors_only, MEMBER_COLUMNS)?;
        }
        Command::Quorum(QuorumCommand::Shrink { node, errors_only, force }) => {
            cx.print_info(&format!("Shrinking quorum queues on {node}..."))?;
            let path = format!("queues/quorum/replicas/on/{}/shrink", encode_segment(node));
            let body = json!({ "force": force });
            run_bulk(cx, Method::DELETE, &path, &body, *errors_only, MEMBER_COLUMNS)?;
        }
        Command::Quorum(QuorumCommand::ForceShrink { queue, node, force }) => {
            cx.print_info(&format!("Force-shrinking queue {queue} to its member on {node}..."))?;
            let body = json!({"node": node, "force": force});
            change_members(cx, Method::POST, queue, "force-shrink", &body)?;
        }
        Command::Quorum(QuorumCommand::ForceShrinkAll {
            node,
            vhost_pattern,
            queue_pattern,
            errors_only,
            force,
        }) => {
            cx.print_info(&format!("Force-shrinking quorum queues to their members on {node}..."))?;
            let path = format!("queues/quorum/replicas/on/{}/force-shrink", encode_segment(node));
            let body = json!({
                "vhost_pattern": vhost_pattern,
                "queue_pattern": queue_pattern,
                "force": force,
            });
            run_bulk(cx, Method::POST, &path, &body, *errors_only, MEMBER_COLUMNS)?;
        }
        Command::Quorum(QuorumCommand::ForceCheckpoint {
            vhost_pattern,
            queue_pattern,
            errors_only,
        }) => {
            cx.print_info("Forcing checkpoint for all matching quorum queues...")?;
            let body = json!({"vhost_pattern": vhost_pattern, "queue_pattern": queue_pattern});
            let columns = ["vhost", "name", "result"];
            let path = "queues/quorum/replicas/checkpoint";
            run_bulk(cx, Method::POST, path, &body, *errors_only, &columns)?;
        }
        Command::Quorum(QuorumCommand::Peek { queue, position }) => {
            cx.print_info(&format!("Peeking at quorum queue {queue} at position {position} ..."))?;
            peek(cx, queue, *position)?;
        }
        Command::Quorum(QuorumCommand::ReclaimQuorumMemory { queue }) => {
            cx.print_info(&format!("Will reclaim memory of quorum queue {queue}..."))?;
            reclaim_memory(cx, queue)?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

pub(crate) fn quorum_queue_path(cx: &CommandContext<'_>, queue: &str, suffix: &str) -> String {
    let vhost = encode_segment(&cx.arguments.vhost);
    format!("queues/quorum/{vhost}/{}/{suffix}", encode_segment(queue))
}

fn reclaim_memory(cx: &CommandContext<'_>, queue: &str) -> Result<()> {
    let path = quorum_queue_path(cx, queue, "checkpoint");
    let response = cx.client.send(Method::POST, &path, Some(&json!({})), &[])?;
    if response.status == 400 && response.reason() == "not a quorum queue" {
        return Err(CommandError::data("Cannot reclaim memory of a classic queue"));
    }
    queue_response_body(cx, queue, "", response).map(drop)
}

const MAX_PEEK_BYTES: usize = 64;

fn peek(cx: &mut CommandContext<'_>, queue: &str, position: u64) -> Result<()> {
    let path = quorum_queue_path(cx, queue, &format!("peek/{position}?truncate={MAX_PEEK_BYTES}"));
    let response = cx.client.get_response(&path)?;
    let peeked = queue_response_body(cx, queue, "", response)?;
    let mut message = vec![
        (format!("payload (max {MAX_PEEK_BYTES} bytes)"), peeked["payload"].clone()),
        ("payload_encoding".to_owned(), peeked["payload_encoding"].clone()),
        ("exchange".to_owned(), peeked["exchange"].clone()),
        ("routing_keys".to_owned(), json!([peeked["routing_key"]])),
    ];
    for (name, value) in peeked["properties"].as_object().into_iter().flatten() {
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

fn grow_body(options: &GrowOptions, strategy: &str) -> Value {
    json!({
        "strategy": strategy,
        "vhost_pattern": options.vhost_pattern,
        "queue_pattern": options.queue_pattern,
        "membership": options.membership,
    })
}

fn change_members(
    cx: &CommandContext<'_>,
    method: Method,
    queue: &str,
    action: &str,
    body: &Value,
) -> Result<()> {
    let path = quorum_queue_path(cx, queue, &format!("replicas/{action}"));
    let response = cx.client.send(method, &path, Some(body), &[])?;
    if response.status == 404 {
        return Err(not_found_error(cx, queue, body["node"].as_str().unwrap_or_default()));
    }
    if response.status == 400 && response.reason() == "not a quorum queue" {
        let text = match action {
            "force-shrink" => "Cannot shrink a classic queue",
            "add" => "Cannot add members to a classic queue",
            _ => "Cannot delete members from a classic queue",
        };
        return Err(CommandError::data(text));
    }
    error_for_status(expand_reason(response)).map(drop)
}

/// Returns the body of a response to a queue request, turning a 404 into a specific error.
pub(crate) fn queue_response_body(
    cx: &CommandContext<'_>,
    queue: &str,
    node: &str,
    response: Response,
) -> Result<Value> {
    if response.status == 404 {
        return Err(not_found_error(cx, queue, node));
    }
    Ok(error_for_status(response)?.body)
}

/// Determines with a second request whether a 404 referred to the queue or the node.
fn not_found_error(cx: &CommandContext<'_>, queue: &str, node: &str) -> CommandError {
    let vhost = &cx.arguments.vhost;
    let path = format!("queues/{}/{}?columns=name", encode_segment(vhost), encode_segment(queue));
    match cx.client.get_response(&path) {
        Ok(response) if response.status == 404 => {
            let text = format!("Queue '{queue}' in virtual host '{vhost}' does not exist");
            CommandError::data(text)
        }
        Ok(_) => CommandError::unknown_node(node),
        Err(error) => error,
    }
}

/// Replaces a machine-readable `reason` code with a sentence.
fn expand_reason(mut response: Response) -> Response {
    let text = match response.reason().as_str() {
        "last_node" => "the last node cannot be removed",
        "timeout" => "the operation timed out and may not have been completed",
        "node_not_running" => "the node is not running",
        "no_local_member" => {
            "the node has no usable member of the queue; choose a node from `leveretctl \
             quorum_status`, or if the nodes of all members were wiped, run `leveretctl \
             delete_queue` and declare the queue again"
        }
        "cluster_change_not_permitted" => {
            "another membership change is in progress (cluster_change_not_permitted)"
        }
        _ => return response,
    };
    response.body["reason"] = json!(text);
    response
}

/// Runs an operation on many queues and prints one result row per queue.
fn run_bulk(
    cx: &mut CommandContext<'_>,
    method: Method,
    path: &str,
    body: &Value,
    errors_only: bool,
    columns: &[&str],
) -> Result<()> {
    let client = bulk_client(cx);
    let response = client.send(method, path, Some(body), &[])?;
    if response.status == 404 {
        return Err(CommandError::data("the node is not a member of the cluster"));
    }
    let results = error_for_status(response)?.body;
    let mut items = results.as_array().cloned().unwrap_or_default();
    let is_error = |item: &Value| item["result"] != "ok";
    let failed = items.iter().filter(|item| is_error(item)).count();
    let count = items.len();
    if errors_only {
        items.retain(is_error);
    }
    cx.print_columns(&items, columns)?;
    match failed {
        0 => Ok(()),
        failed => Err(CommandError::unavailable(format!(
            "the operation failed for {failed} of {count} queues"
        ))),
    }
}
