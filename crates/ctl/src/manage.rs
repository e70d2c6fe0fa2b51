//! Commands that manage users, virtual hosts, policies, queues, connections and definitions.

use std::io::Read as _;
use std::path::Path;

use serde_json::{Map, Value, json};
use ureq::http::Method;

use crate::cli::Command;
use crate::client::{Client, elements, encode_segment, error_for_status};
use crate::exit::{CommandError, Exit, Result};
use crate::members::queue_response_body;
use crate::run::CommandContext;

/// Executes the command. Returns `false` if it belongs to another module.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    let vhost = encode_segment(&cx.arguments.vhost);
    match &cx.arguments.command {
        Command::AddUser { username, new_password } => {
            cx.print_info(&format!("Adding user \"{username}\" ..."))?;
            let path = format!("users/{}", encode_segment(username));
            let existing = cx.client.get_response(&path)?;
            if existing.status == 200 {
                let reason = format!("user \"{username}\" already exists");
                return Err(CommandError::new(Exit::Software, reason));
            }
            let body = json!({"password": new_password, "tags": ""});
            cx.client.put(&path, &body)?;
        }
        Command::DeleteUser { username } => {
            cx.print_info(&format!("Deleting user \"{username}\" ..."))?;
            fetch_user(&cx.client, username)?;
            cx.client.delete(&format!("users/{}", encode_segment(username)))?;
        }
        Command::ChangePassword { username, new_password } => {
            cx.print_info(&format!("Changing password for user \"{username}\" ..."))?;
            let existing = fetch_user(&cx.client, username)?;
            let body = json!({"password": new_password, "tags": existing["tags"]});
            cx.client.put(&format!("users/{}", encode_segment(username)), &body)?;
        }
        Command::SetUserTags { username, tags } => {
            cx.print_info(&format!("Setting tags for user \"{username}\" to {tags:?} ..."))?;
            let existing = fetch_user(&cx.client, username)?;
            let body = json!({
                "password_hash": existing["password_hash"],
                "hashing_algorithm": existing["hashing_algorithm"],
                "tags": tags,
            });
            cx.client.put(&format!("users/{}", encode_segment(username)), &body)?;
        }
        Command::SetPermissions { username, configure, write, read } => {
            let vhost_name = cx.arguments.vhost.clone();
            cx.print_info(&format!(
                "Setting permissions for user \"{username}\" in vhost \"{vhost_name}\" ..."
            ))?;
            fetch_user(&cx.client, username)?;
            let body = json!({"configure": configure, "write": write, "read": read});
            let path = format!("permissions/{vhost}/{}", encode_segment(username));
            cx.client.put(&path, &body)?;
        }
        Command::ClearPermissions { username } => {
            cx.print_info(&format!("Clearing permissions for user \"{username}\" ..."))?;
            fetch_user(&cx.client, username)?;
            let path = format!("permissions/{vhost}/{}", encode_segment(username));
            delete_if_exists(&cx.client, &path)?;
        }
        Command::SetTopicPermissions { username, exchange, write, read } => {
            cx.print_info(&format!("Setting topic permissions for user \"{username}\" ..."))?;
            fetch_user(&cx.client, username)?;
            let body = json!({"exchange": exchange, "write": write, "read": read});
            let path = format!("topic-permissions/{vhost}/{}", encode_segment(username));
            cx.client.put(&path, &body)?;
        }
        Command::ClearTopicPermissions { username } => {
            cx.print_info(&format!("Clearing topic permissions for user \"{username}\" ..."))?;
            fetch_user(&cx.client, username)?;
            let path = format!("topic-permissions/{vhost}/{}", encode_segment(username));
            delete_if_exists(&cx.client, &path)?;
        }
        Command::AddVhost { name, description, tags, default_queue_type } => {
            cx.print_info(&format!("Adding vhost \"{name}\" ..."))?;
            let mut body = Map::new();
            let fields = [
                ("description", description),
                ("tags", tags),
                ("default_queue_type", default_queue_type),
            ];
            for (key, value) in fields {
                if let Some(value) = value {
                    body.insert(key.to_owned(), json!(value));
                }
            }
            cx.client.put(&format!("vhosts/{}", encode_segment(name)), &Value::Object(body))?;
        }
        Command::DeleteVhost { name } => {
            cx.print_info(&format!("Deleting vhost \"{name}\" ..."))?;
            cx.client.delete(&format!("vhosts/{}", encode_segment(name)))?;
        }
        Command::SetVhostLimits { definition } => {
            for (name, value) in parse_object(definition)? {
                let path = format!("vhost-limits/{vhost}/{}", encode_segment(&name));
                cx.client.put(&path, &json!({ "value": value }))?;
            }
        }
        Command::ClearVhostLimits => {
            for name in ["max-connections", "max-queues"] {
                cx.client.delete(&format!("vhost-limits/{vhost}/{name}"))?;
            }
        }
        Command::SetPolicy { name, pattern, definition, priority, apply_to }
        | Command::SetOperatorPolicy { name, pattern, definition, priority, apply_to } => {
            cx.print_info(&format!("Setting policy \"{name}\" for pattern \"{pattern}\" ..."))?;
            let body = json!({
                "pattern": pattern,
                "definition": parse_object(definition)?,
                "priority": priority,
                "apply-to": apply_to,
            });
            let endpoint = policy_endpoint(&cx.arguments.command);
            cx.client.put(&format!("{endpoint}/{vhost}/{}", encode_segment(name)), &body)?;
        }
        Command::ClearPolicy { name } | Command::ClearOperatorPolicy { name } => {
            cx.print_info(&format!("Clearing policy \"{name}\" ..."))?;
            let endpoint = policy_endpoint(&cx.arguments.command);
            cx.client.delete(&format!("{endpoint}/{vhost}/{}", encode_segment(name)))?;
        }
        Command::DeleteQueue { name, if_empty, if_unused } => {
            cx.print_info(&format!("Deleting queue '{name}' ..."))?;
            let query = format!("if-empty={if_empty}&if-unused={if_unused}");
            cx.client.delete(&format!("queues/{vhost}/{}?{query}", encode_segment(name)))?;
        }
        Command::PurgeQueue { name } => {
            cx.print_info(&format!("Purging queue '{name}' ..."))?;
            cx.client.delete(&format!("queues/{vhost}/{}/contents", encode_segment(name)))?;
        }
        Command::TransferLeadership { queue, node } => {
            cx.print_info(&format!("Transferring leadership of queue '{queue}' to {node} ..."))?;
            let path = format!("queues/quorum/{vhost}/{}/leader", encode_segment(queue));
            let body = json!({ "node": node });
            let response = cx.client.send(Method::PUT, &path, Some(&body), &[])?;
            queue_response_body(cx, queue, node, response)?;
        }
        Command::CloseConnection { name, reason } => {
            cx.print_info(&format!("Closing connection {name}, reason: {reason}..."))?;
            close_connections(&cx.client, &encode_segment(name), reason)?;
        }
        Command::CloseAllConnections { reason } => {
            cx.print_info(&format!("Closing connections, reason: {reason}..."))?;
            let connections = cx.client.get(&format!("vhosts/{vhost}/connections?columns=name"))?;
            for name in elements(&connections).iter().filter_map(|item| item["name"].as_str()) {
                close_connections(&cx.client, &encode_segment(name), reason)?;
            }
        }
        Command::CloseAllUserConnections { username, reason } => {
            cx.print_info(&format!("Closing connections of {username}, reason: {reason}..."))?;
            let path = format!("username/{}", encode_segment(username));
            close_connections(&cx.client, &path, reason)?;
        }
        Command::ExportDefinitions { file } => {
            let definitions = cx.client.get("definitions")?;
            if is_stdio(file) {
                writeln!(cx.out, "{definitions:#}")?;
            } else {
                std::fs::write(file, format!("{definitions:#}\n"))?;
            }
        }
        Command::ImportDefinitions { file, dry_run } => {
            let mut text = String::new();
            if is_stdio(file) {
                std::io::stdin().read_to_string(&mut text)?;
            } else {
                text = std::fs::read_to_string(file)?;
            }
            let body = Value::Object(parse_object(&text)?);
            if *dry_run {
                return print_import_dry_run(cx, &body).map(|()| true);
            }
            let response = cx.client.send(Method::POST, "definitions", Some(&body), &[])?;
            for skipped in elements(&error_for_status(response)?.body["skipped"]) {
                let text = |key: &str| skipped[key].as_str().unwrap_or_default();
                writeln!(cx.out, "skipped {}: {}", text("object"), text("reason"))?;
            }
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn print_import_dry_run(cx: &mut CommandContext<'_>, definitions: &Value) -> Result<()> {
    let response = cx.client.send(Method::POST, "dry-run/definitions", Some(definitions), &[])?;
    if response.status == 404 {
        return Err(CommandError::data("the node does not support --dry-run; upgrade it"));
    }
    let report = error_for_status(response)?.body;
    let columns = ["result", "vhost", "object", "changed_fields", "reason"];
    cx.print_columns(elements(&report["objects"]), &columns)?;
    if report["would_succeed"] == true {
        Ok(())
    } else {
        Err(CommandError::data("the import would stop at the first refused object"))
    }
}

/// Fetches a user, failing with [`Exit::NoUser`] if it does not exist.
pub(crate) fn fetch_user(client: &Client, name: &str) -> Result<Value> {
    let response = client.get_response(&format!("users/{}", encode_segment(name)))?;
    if response.status == 404 {
        return Err(CommandError::new(Exit::NoUser, format!("User \"{name}\" does not exist")));
    }
    Ok(error_for_status(response)?.body)
}

fn delete_if_exists(client: &Client, path: &str) -> Result<()> {
    let response = client.send(Method::DELETE, path, None, &[])?;
    if response.status == 404 { Ok(()) } else { error_for_status(response).map(drop) }
}

/// Closes the connections that match a name or `username/USER`, percent-encoded.
fn close_connections(client: &Client, selector: &str, reason: &str) -> Result<()> {
    let path = format!("connections/{selector}");
    let response = client.send(Method::DELETE, &path, None, &[("x-reason", reason)])?;
    error_for_status(response).map(drop)
}

fn policy_endpoint(command: &Command) -> &'static str {
    match command {
        Command::SetOperatorPolicy { .. } | Command::ClearOperatorPolicy { .. } => {
            "operator-policies"
        }
        _ => "policies",
    }
}

/// Parses a JSON object, ignoring a leading byte order mark.
pub(crate) fn parse_object(text: &str) -> Result<Map<String, Value>> {
    match serde_json::from_str(text.trim_start_matches('\u{feff}')) {
        Ok(Value::Object(object)) => Ok(object),
        Ok(_) => Err(CommandError::data("a JSON object is required")),
        Err(error) => Err(CommandError::data(format!("invalid JSON: {error}"))),
    }
}

fn is_stdio(file: &Path) -> bool {
    file == Path::new("-")
}
