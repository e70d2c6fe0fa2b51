//! Commands that manage users, virtual hosts, policies, queues, connections and definitions.

use std::io::Read as _;
use std::path::Path;

use serde_json::{Map, Value, json};
use ureq::http::Method;

use crate::cli::{
    BackupCommand, Command, ConnectionCommand, PolicyCommand, QueueCommand, QuorumCommand,
    UserCommand, VhostCommand, VhostMetadata,
};
use crate::client::{Client, elements, encode_segment, error_for_status};
use crate::exit::{CommandError, Exit, Result};
use crate::members::queue_response_body;
use crate::output::format_cell;
use crate::password;
use crate::run::CommandContext;

/// Executes the command. Returns `false` if it belongs to another module.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    let vhost = encode_segment(&cx.arguments.vhost);
    match &cx.arguments.command {
        Command::User(UserCommand::AddUser { username, new_password }) => {
            cx.print_info(&format!("Adding user \"{username}\" ..."))?;
            let path = format!("users/{}", encode_segment(username));
            let existing = cx.client.get_response(&path)?;
            if existing.status == 200 {
                let reason = format!("user \"{username}\" already exists");
                return Err(CommandError::new(Exit::Software, reason));
            }
            let password = password::argument_or_read(new_password.as_deref())?;
            let body = json!({"password": password, "tags": ""});
            cx.client.put(&path, &body)?;
        }
        Command::User(UserCommand::DeleteUser { username }) => {
            cx.print_info(&format!("Deleting user \"{username}\" ..."))?;
            fetch_user(&cx.client, username)?;
            cx.client.delete(&format!("users/{}", encode_segment(username)))?;
        }
        Command::User(UserCommand::ChangePassword { username, new_password }) => {
            cx.print_info(&format!("Changing password for user \"{username}\" ..."))?;
            let existing = fetch_user(&cx.client, username)?;
            let password = password::argument_or_read(new_password.as_deref())?;
            let body = json!({"password": password, "tags": existing["tags"]});
            cx.client.put(&format!("users/{}", encode_segment(username)), &body)?;
        }
        Command::User(UserCommand::ClearPassword { username }) => {
            cx.print_info(&format!("Clearing password for user \"{username}\" ..."))?;
            let existing = fetch_user(&cx.client, username)?;
            let body = json!({"password_hash": "", "tags": existing["tags"]});
            cx.client.put(&format!("users/{}", encode_segment(username)), &body)?;
        }
        Command::User(UserCommand::SetUserTags { username, tags }) => {
            cx.print_info(&format!("Setting tags for user \"{username}\" to {tags:?} ..."))?;
            let existing = fetch_user(&cx.client, username)?;
            let body = json!({
                "password_hash": existing["password_hash"],
                "hashing_algorithm": existing["hashing_algorithm"],
                "tags": tags,
            });
            cx.client.put(&format!("users/{}", encode_segment(username)), &body)?;
        }
        Command::User(UserCommand::SetPermissions { username, configure, write, read }) => {
            let vhost_name = cx.arguments.vhost.clone();
            cx.print_info(&format!(
                "Setting permissions for user \"{username}\" in vhost \"{vhost_name}\" ..."
            ))?;
            fetch_user(&cx.client, username)?;
            let body = json!({"configure": configure, "write": write, "read": read});
            let path = format!("permissions/{vhost}/{}", encode_segment(username));
            cx.client.put(&path, &body)?;
        }
        Command::User(UserCommand::SetPermissionsGlobally { username, configure, write, read }) => {
            cx.print_info(&format!(
                "Setting permissions for user \"{username}\" in all vhosts ..."
            ))?;
            fetch_user(&cx.client, username)?;
            let body = json!({"configure": configure, "write": write, "read": read});
            let vhosts = cx.client.get("vhosts?columns=name")?;
            for name in elements(&vhosts).iter().filter_map(|item| item["name"].as_str()) {
                let path =
                    format!("permissions/{}/{}", encode_segment(name), encode_segment(username));
                cx.client.put(&path, &body)?;
            }
        }
        Command::User(UserCommand::ClearPermissions { username }) => {
            cx.print_info(&format!("Clearing permissions for user \"{username}\" ..."))?;
            fetch_user(&cx.client, username)?;
            let path = format!("permissions/{vhost}/{}", encode_segment(username));
            delete_if_exists(&cx.client, &path)?;
        }
        Command::User(UserCommand::SetTopicPermissions { username, exchange, write, read }) => {
            cx.print_info(&format!("Setting topic permissions for user \"{username}\" ..."))?;
            fetch_user(&cx.client, username)?;
            let body = json!({"exchange": exchange, "write": write, "read": read});
            let path = format!("topic-permissions/{vhost}/{}", encode_segment(username));
            cx.client.put(&path, &body)?;
        }
        Command::User(UserCommand::ClearTopicPermissions { username }) => {
            cx.print_info(&format!("Clearing topic permissions for user \"{username}\" ..."))?;
            fetch_user(&cx.client, username)?;
            let path = format!("topic-permissions/{vhost}/{}", encode_segment(username));
            delete_if_exists(&cx.client, &path)?;
        }
        Command::Vhost(VhostCommand::AddVhost { name, metadata }) => {
            cx.print_info(&format!("Adding vhost \"{name}\" ..."))?;
            cx.client.put(&format!("vhosts/{}", encode_segment(name)), &vhost_body(metadata))?;
        }
        Command::Vhost(VhostCommand::UpdateVhostMetadata { name, metadata }) => {
            cx.print_info(&format!("Updating metadata of vhost \"{name}\" ..."))?;
            update_vhost(&cx.client, name, &vhost_body(metadata))?;
        }
        Command::Vhost(command @ (VhostCommand::TraceOn | VhostCommand::TraceOff)) => {
            let tracing = matches!(command, VhostCommand::TraceOn);
            let action = if tracing { "Starting" } else { "Stopping" };
            let name = &cx.arguments.vhost;
            cx.print_info(&format!("{action} tracing for vhost \"{name}\" ..."))?;
            update_vhost(&cx.client, name, &json!({ "tracing": tracing }))?;
        }
        Command::Vhost(VhostCommand::DeleteVhost { name }) => {
            cx.print_info(&format!("Deleting vhost \"{name}\" ..."))?;
            cx.client.delete(&format!("vhosts/{}", encode_segment(name)))?;
        }
        Command::Vhost(VhostCommand::SetVhostLimits { definition }) => {
            for (name, value) in parse_object(definition)? {
                let path = format!("vhost-limits/{vhost}/{}", encode_segment(&name));
                cx.client.put(&path, &json!({ "value": value }))?;
            }
        }
        Command::Vhost(VhostCommand::ClearVhostLimits) => {
            for name in ["max-connections", "max-queues"] {
                cx.client.delete(&format!("vhost-limits/{vhost}/{name}"))?;
            }
        }
        Command::Policy(
            PolicyCommand::SetPolicy { name, pattern, definition, priority, apply_to }
            | PolicyCommand::SetOperatorPolicy { name, pattern, definition, priority, apply_to },
        ) => {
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
        Command::Policy(
            PolicyCommand::ClearPolicy { name } | PolicyCommand::ClearOperatorPolicy { name },
        ) => {
            cx.print_info(&format!("Clearing policy \"{name}\" ..."))?;
            let endpoint = policy_endpoint(&cx.arguments.command);
            cx.client.delete(&format!("{endpoint}/{vhost}/{}", encode_segment(name)))?;
        }
        Command::Queue(QueueCommand::DeleteQueue { name, if_empty, if_unused }) => {
            cx.print_info(&format!("Deleting queue '{name}' ..."))?;
            let query = format!("if-empty={if_empty}&if-unused={if_unused}");
            cx.client.delete(&format!("queues/{vhost}/{}?{query}", encode_segment(name)))?;
        }
        Command::Queue(QueueCommand::PurgeQueue { name }) => {
            cx.print_info(&format!("Purging queue '{name}' ..."))?;
            cx.client.delete(&format!("queues/{vhost}/{}/contents", encode_segment(name)))?;
        }
        Command::Quorum(QuorumCommand::TransferLeadership { queue, node }) => {
            cx.print_info(&format!("Transferring leadership of queue '{queue}' to {node} ..."))?;
            let path = format!("queues/quorum/{vhost}/{}/leader", encode_segment(queue));
            let body = json!({ "node": node });
            let response = cx.client.send(Method::PUT, &path, Some(&body), &[])?;
            queue_response_body(cx, queue, node, response)?;
        }
        Command::Connection(ConnectionCommand::CloseConnection { name, reason }) => {
            cx.print_info(&format!("Closing connection {name}, reason: {reason}..."))?;
            close_connections(&cx.client, &encode_segment(name), reason)?;
        }
        Command::Connection(ConnectionCommand::CloseAllConnections { reason }) => {
            cx.print_info(&format!("Closing connections, reason: {reason}..."))?;
            let connections = cx.client.get(&format!("vhosts/{vhost}/connections?columns=name"))?;
            for name in elements(&connections).iter().filter_map(|item| item["name"].as_str()) {
                close_connections(&cx.client, &encode_segment(name), reason)?;
            }
        }
        Command::Connection(ConnectionCommand::CloseAllUserConnections { username, reason }) => {
            cx.print_info(&format!("Closing connections of {username}, reason: {reason}..."))?;
            let path = format!("username/{}", encode_segment(username));
            close_connections(&cx.client, &path, reason)?;
        }
        Command::Backup(BackupCommand::ExportDefinitions { file }) => {
            let definitions = cx.client.get("definitions")?;
            if is_stdio(file) {
                writeln!(cx.out, "{definitions:#}")?;
            } else {
                std::fs::write(file, format!("{definitions:#}\n"))?;
            }
        }
        Command::Backup(BackupCommand::ImportDefinitions { file, dry_run, skip_invalid }) => {
            let mut text = String::new();
            if is_stdio(file) {
                std::io::stdin().read_to_string(&mut text)?;
            } else {
                text = std::fs::read_to_string(file)?;
            }
            let body = Value::Object(parse_object(&text)?);
            let path = if *skip_invalid { "definitions?skip_invalid=true" } else { "definitions" };
            if *dry_run {
                return print_import_dry_run(cx, path, &body).map(|()| true);
            }
            let response = cx.client.send(Method::POST, path, Some(&body), &[])?;
            for skipped in elements(&error_for_status(response)?.body["skipped"]) {
                let text = |key: &str| format_cell(&skipped[key]);
                let (object, vhost, reason) = (text("object"), text("vhost"), text("reason"));
                let place = if vhost.is_empty() { vhost } else { format!(" in vhost '{vhost}'") };
                writeln!(cx.out, "skipped {object}{place}: {reason}")?;
            }
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn vhost_body(metadata: &VhostMetadata) -> Value {
    let fields = [
        ("description", &metadata.description),
        ("tags", &metadata.tags),
        ("default_queue_type", &metadata.default_queue_type),
    ];
    fields.into_iter().filter_map(|(key, value)| Some((key, value.as_deref()?))).collect()
}

/// Changes an existing virtual host. A `PUT` alone would create a missing one.
fn update_vhost(client: &Client, name: &str, body: &Value) -> Result<()> {
    let path = format!("vhosts/{}", encode_segment(name));
    let response = client.get_response(&path)?;
    if response.status == 404 {
        return Err(CommandError::data(format!("Virtual host '{name}' does not exist")));
    }
    error_for_status(response)?;
    client.put(&path, body)
}

fn print_import_dry_run(
    cx: &mut CommandContext<'_>,
    path: &str,
    definitions: &Value,
) -> Result<()> {
    let response =
        cx.client.send(Method::POST, &format!("dry-run/{path}"), Some(definitions), &[])?;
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
        Command::Policy(
            PolicyCommand::SetOperatorPolicy { .. } | PolicyCommand::ClearOperatorPolicy { .. },
        ) => "operator-policies",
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
