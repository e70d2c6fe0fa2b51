//! The commands of `rabbitmqadmin` that entry scripts and test suites call in a container.
//!
//! Accepts the syntax of version 1 (`declare queue name=q`) and of version 2 (`queues declare --name
//! q`). Like them it logs in over HTTP, so the user who declares a virtual host gets access to it.

mod command_line;

use std::io::{self, Write};
use std::time::Duration;

use serde_json::{Value, json};
use ureq::http::Method;

use self::command_line::{CommandLine, usage};
use crate::client::{Client, encode_segment, path};
use crate::exit::{CommandError, Exit, Result};
use crate::output::{format_cell, parse_json};

const TIMEOUT: Duration = Duration::from_mins(2);

const USAGE: &str = "\
Usage: rabbitmqadmin [-H HOST] [-P PORT] [-u USER] [-p PASSWORD] [-V VHOST] [-f FORMAT] [-q] COMMAND

  declare|delete OBJECT KEY=VALUE...
  list OBJECTS [COLUMN...]
  show overview [COLUMN...]
  purge queue name=NAME
  publish [exchange=NAME] routing_key=KEY [payload=TEXT] [properties=JSON]
  get queue=NAME [count=N] [ackmode=MODE]
  import|export FILE

For other commands, use leveretctl, or run RabbitMQ's rabbitmqadmin against the HTTP API.";

/// A kind of object.
struct Object {
    name: &'static str,
    /// The path of the listing.
    collection: &'static str,
    /// The keys that follow `collection` in the path of one object.
    identity: &'static str,
    /// The other keys, each with `=` and its default if it has one.
    keys: &'static str,
    columns: &'static str,
}

const POLICY_KEYS: &str = "pattern definition priority=0 apply_to=all";
const POLICY_COLUMNS: &str = "vhost name apply-to definition pattern priority";

#[rustfmt::skip]
const OBJECTS: &[Object] = &[
    Object { name: "queue", collection: "queues", identity: "vhost name", keys: "durable=true auto_delete=false arguments={} node queue_type type", columns: "name messages" },
    Object { name: "exchange", collection: "exchanges", identity: "vhost name", keys: "type=direct durable=true auto_delete=false internal=false arguments={}", columns: "name type" },
    Object { name: "binding", collection: "bindings", identity: "vhost source destination", keys: "destination_type=queue routing_key= arguments={} properties_key", columns: "source destination routing_key" },
    Object { name: "vhost", collection: "vhosts", identity: "name", keys: "tracing description default_queue_type tags", columns: "name messages" },
    Object { name: "user", collection: "users", identity: "name", keys: "password password_hash hashing_algorithm tags=", columns: "name hashing_algorithm password_hash tags" },
    Object { name: "permission", collection: "permissions", identity: "vhost user", keys: "configure write read", columns: "user vhost configure write read" },
    Object { name: "policy", collection: "policies", identity: "vhost name", keys: POLICY_KEYS, columns: POLICY_COLUMNS },
    Object { name: "operator_policy", collection: "operator-policies", identity: "vhost name", keys: POLICY_KEYS, columns: POLICY_COLUMNS },
    Object { name: "parameter", collection: "parameters", identity: "component vhost name", keys: "value", columns: "vhost name component value" },
    Object { name: "vhost_limit", collection: "vhost-limits", identity: "vhost name", keys: "value", columns: "vhost value" },
    Object { name: "connection", collection: "connections", identity: "name", keys: "", columns: "name user channels" },
    Object { name: "channel", collection: "channels", identity: "name", keys: "", columns: "name user" },
    Object { name: "consumer", collection: "consumers", identity: "vhost", keys: "", columns: "consumer_tag queue.name" },
    Object { name: "node", collection: "nodes", identity: "name", keys: "", columns: "name type mem_used" },
];

/// Runs the command in `words`, which exclude the name of the program.
pub fn run(words: impl Iterator<Item = String>, out: &mut dyn Write, err: &mut dyn Write) -> Exit {
    let Err(error) = CommandLine::parse(words).and_then(|line| execute(&line, out)) else {
        return Exit::Success;
    };
    // A failure to print cannot be reported anywhere.
    let _ignored = writeln!(err, "*** {}", error.reason);
    error.exit
}

fn find_object(word: &str) -> Option<&'static Object> {
    OBJECTS.iter().find(|it| it.name == word || it.collection.replace('-', "_") == word)
}

fn execute(line: &CommandLine, out: &mut dyn Write) -> Result<()> {
    let client = Client::new(line.connection(), TIMEOUT);
    let mut words: Vec<&str> = line.words.iter().map(String::as_str).collect();
    match words[..] {
        ["definitions", _, ..] => drop(words.remove(0)),
        [first, _, ..] if find_object(first).is_some() => words.swap(0, 1),
        _ => {}
    }
    let in_vhost = |collection: &str| match line.option("vhost") {
        Some(vhost) => format!("{collection}/{}", encode_segment(vhost)),
        None => collection.to_owned(),
    };
    let done = match (&words[..], words.get(1).and_then(|word| find_object(word))) {
        ([] | ["help", ..], _) => USAGE.to_owned(),
        (["declare", _], Some(object)) => declare(&client, line, object)?,
        (["delete" | "close", _], Some(object)) => delete(&client, line, object)?,
        (["purge", "queue" | "queues"], _) => {
            line.body("name", "")?;
            client.delete(path!("queues/{}/{}/contents", line.vhost(), line.require("name")?))?;
            "queue purged".to_owned()
        }
        (["list", _, columns @ ..], Some(object)) => {
            line.body("", "")?;
            let is_scoped = object.identity.starts_with("vhost") && object.name != "permission";
            let path =
                if is_scoped { in_vhost(object.collection) } else { object.collection.into() };
            return print(line, &client.get::<Vec<Value>>(&path)?, columns, object.columns, out);
        }
        (["show", "overview", columns @ ..], _) => {
            let default =
                "rabbitmq_version cluster_name queue_totals.messages object_totals.queues";
            return print(line, &[client.get("overview")?], columns, default, out);
        }
        (["publish"] | ["publish", "message"], _) => publish(&client, line)?,
        (["get"] | ["get", "messages"], _) => {
            let mut body =
                line.body("queue", "count=1 ackmode=ack_requeue_true ack_mode encoding=auto")?;
            if let Some(mode) = body.remove("ack_mode") {
                body.insert("ackmode".to_owned(), mode);
            }
            let path = path!("queues/{}/{}/get", line.vhost(), line.require("queue")?);
            let messages = client.post(path, &body)?;
            let default = "routing_key exchange message_count payload payload_bytes redelivered";
            return print(line, messages.as_array().map_or(&[], Vec::as_slice), &[], default, out);
        }
        ([action @ ("import" | "export"), rest @ ..], _) if rest.len() < 2 => {
            line.body("file", "")?;
            let file = rest.first().copied().map_or_else(|| line.require("file"), Ok)?;
            let failed = |error| CommandError::io(file.as_ref(), &error);
            if *action == "import" {
                let body: Value = parse_json(&crate::definitions::read(file.as_ref())?)?;
                let skipped = &client.post(&in_vhost("definitions"), &body)?["skipped"];
                if !skipped.is_null() {
                    return Err(CommandError::incomplete(format!("not imported: {skipped:#}")));
                }
                format!("Uploaded definitions from \"{file}\"")
            } else {
                let body: Value = client.get(&in_vhost("definitions"))?;
                std::fs::write(file, body.to_string()).map_err(failed)?;
                format!("Exported definitions to \"{file}\"")
            }
        }
        _ => return Err(usage(format!("`{}` is not supported\n\n{USAGE}", line.words.join(" ")))),
    };
    if line.option("quiet").is_none() {
        writeln!(out, "{done}")?;
    }
    Ok(())
}

fn object_path(line: &CommandLine, object: &Object) -> Result<String> {
    let mut path = object.collection.to_owned();
    for key in object.identity.split(' ') {
        let separator = match key {
            "source" => "/e/",
            "destination" if line.field("destination_type") == Some("exchange") => "/e/",
            "destination" => "/q/",
            _ => "/",
        };
        let value = if key == "vhost" { line.vhost() } else { line.require(key)? };
        path.extend([separator, &encode_segment(value)]);
    }
    Ok(path)
}

fn declare(client: &Client, line: &CommandLine, object: &Object) -> Result<String> {
    let mut body = line.body(object.identity, object.keys)?;
    if let Some(target) = body.remove("apply_to") {
        body.insert("apply-to".to_owned(), target);
    }
    if object.name == "queue"
        && let Some(kind) = body.remove("queue_type").or_else(|| body.remove("type"))
        && let Some(Value::Object(arguments)) = body.get_mut("arguments")
    {
        arguments.insert("x-queue-type".to_owned(), kind);
    }
    let method = if object.name == "binding" { Method::POST } else { Method::PUT };
    client.request(method, &object_path(line, object)?, &body)?;
    Ok(format!("{} declared", object.name))
}

fn delete(client: &Client, line: &CommandLine, object: &Object) -> Result<String> {
    let keys =
        if object.name == "binding" { "destination_type routing_key properties_key" } else { "" };
    line.body(object.identity, keys)?;
    let mut path = object_path(line, object)?;
    if object.name == "binding" {
        let by_key = line.field("routing_key").filter(|key| !key.is_empty()).map(encode_segment);
        let key = line.field("properties_key").or(by_key.as_deref()).unwrap_or("~");
        path.extend(["/", &encode_segment(key)]);
    }
    if line.option("idempotently").is_some() {
        client.delete_if_exists(&path)
    } else {
        client.delete(&path)
    }?;
    Ok(format!("{} deleted", object.name))
}

fn publish(client: &Client, line: &CommandLine) -> Result<String> {
    let mut body =
        line.body("exchange", "routing_key= payload payload_encoding=string properties={}")?;
    if !body.contains_key("payload") {
        body.insert("payload".to_owned(), io::read_to_string(io::stdin())?.into());
    }
    let exchange = line.field("exchange").filter(|name| !name.is_empty()).unwrap_or("amq.default");
    let result = client.post(path!("exchanges/{}/{}/publish", line.vhost(), exchange), &body)?;
    Ok(if result["routed"] == true {
        "Message published"
    } else {
        "Message published but NOT routed"
    }
    .to_owned())
}

/// Prints `columns` of `items`, or the space-separated `default` ones if there are none.
fn print(
    line: &CommandLine,
    items: &[Value],
    columns: &[&str],
    default: &str,
    out: &mut dyn Write,
) -> Result<()> {
    let is_selected = !columns.is_empty();
    let columns = if is_selected { columns.to_vec() } else { default.split(' ').collect() };
    let value =
        |item: &Value, column: &str| column.split('.').fold(item, |item, key| &item[key]).clone();
    let cell = |item, column| match value(item, column) {
        Value::Bool(flag) => if flag { "True" } else { "False" }.to_owned(),
        Value::Array(items) => items.iter().map(format_cell).collect::<Vec<_>>().join(","),
        other => format_cell(&other),
    };
    let header: Vec<String> = columns.iter().map(ToString::to_string).collect();
    let rows: Vec<Vec<String>> = items
        .iter()
        .map(|item| columns.iter().map(|column| cell(item, column)).collect())
        .collect();
    match line.option("format").unwrap_or("table") {
        format @ ("raw_json" | "pretty_json") => {
            let select = |item| {
                columns.iter().map(|column| (*column, value(item, column))).collect::<Value>()
            };
            let json = if is_selected { items.iter().map(select).collect() } else { json!(items) };
            if format == "raw_json" { writeln!(out, "{json}") } else { writeln!(out, "{json:#}") }?;
        }
        "bash" => writeln!(
            out,
            "{}",
            items.iter().map(|item| cell(item, "name")).collect::<Vec<_>>().join(" ")
        )?,
        "tsv" => {
            for row in line.option("quiet").is_none().then_some(&header).into_iter().chain(&rows) {
                writeln!(out, "{}", row.join("\t"))?;
            }
        }
        "table" if rows.is_empty() => writeln!(out, "No items")?,
        "table" => print_table(&header, &rows, out)?,
        other => {
            return Err(usage(format!(
                "format {other} is not supported; use table, tsv, bash or raw_json"
            )));
        }
    }
    Ok(())
}

/// Draws the borders of version 1, on which scripts split lines.
fn print_table(header: &Vec<String>, rows: &[Vec<String>], out: &mut dyn Write) -> io::Result<()> {
    let width =
        |column: usize| rows.iter().chain([header]).map(|row| row[column].chars().count()).max();
    let widths: Vec<usize> = (0..header.len()).filter_map(width).collect();
    let rule: Vec<String> = widths.iter().map(|width| "-".repeat(width + 2)).collect();
    let rule = format!("+{}+", rule.join("+"));
    let line = |row: &Vec<String>| {
        let cells: Vec<_> =
            row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        format!("| {} |", cells.join(" | "))
    };
    let body: Vec<String> = rows.iter().map(line).collect();
    writeln!(out, "{rule}\n{}\n{rule}\n{}\n{rule}", line(header), body.join("\n"))
}
