//! Commands that inspect messages and routing without changing anything.

use serde_json::{Value, json};
use ureq::http::Method;

use crate::cli::{Command, Formatter, MessageSearch, Paging, QueueCommand};
use crate::client::{Client, elements, encode_segment, error_for_status};
use crate::exit::{CommandError, Exit, Result};
use crate::list::select_columns;
use crate::manage::parse_object;
use crate::output::Table;
use crate::run::CommandContext;

const HOLDER_ALIASES: &[(&str, &str)] = &[
    ("holder", "holder.kind"),
    ("consumer_tag", "holder.consumer_tag"),
    ("channel", "holder.channel"),
    ("connection", "holder.connection_name"),
    ("user", "holder.user"),
    ("node", "holder.node"),
];

/// Executes the command. Returns `false` if it belongs to another module.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    let vhost = encode_segment(&cx.arguments.vhost);
    match &cx.arguments.command {
        Command::Queue(QueueCommand::BrowseMessages { queue, paging, search, truncate }) => {
            let path = format!("queues/{vhost}/{}/messages", encode_segment(queue));
            let mut query = search_query(search);
            query.push(format!("truncate={truncate}"));
            let columns = "id state exchange routing_key properties payload_bytes \
                           payload_encoding payload";
            list_pages(cx, &path, &query, paging, columns)?;
        }
        Command::Queue(QueueCommand::ListUnacknowledged { queue, paging }) => {
            let path = format!("queues/{vhost}/{}/unacknowledged", encode_segment(queue));
            let columns = "id age_ms redelivered holder consumer_tag channel connection user node";
            list_pages(cx, &path, &[], paging, columns)?;
        }
        Command::Queue(QueueCommand::TestRoute {
            exchange,
            routing_key,
            headers,
            message_id,
            correlation_id,
            timestamp,
        }) => {
            let path = format!("exchanges/{vhost}/{}/route", encode_segment(exchange));
            let request = json!({
                "routing_key": routing_key,
                "headers": parse_object(headers)?,
                "message_id": message_id,
                "correlation_id": correlation_id,
                "timestamp": timestamp,
            });
            let response = cx.client.send(Method::POST, &path, Some(&request), &[])?;
            print_route(cx, &error_for_status(response)?.body)?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn search_query(search: &MessageSearch) -> Vec<String> {
    let filters = [
        ("state", &search.state),
        ("header", &search.header),
        ("header_value", &search.header_value),
        ("routing_key", &search.routing_key),
        ("body", &search.body),
    ];
    filters
        .into_iter()
        .filter_map(|(name, value)| Some(format!("{name}={}", encode_segment(value.as_ref()?))))
        .collect()
}

/// Follows cursors up to the limit. Prints the space-separated `columns`, or all fields as JSON.
pub(crate) fn list_pages(
    cx: &mut CommandContext<'_>,
    path: &str,
    query: &[String],
    paging: &Paging,
    columns: &str,
) -> Result<()> {
    let (mut items, mut cursor) = (Vec::<Value>::new(), paging.cursor.clone());
    while items.len() < paging.limit {
        let mut query = query.to_vec();
        query.push(format!("count={}", paging.limit - items.len()));
        query.extend(cursor.iter().map(|cursor| format!("cursor={}", encode_segment(cursor))));
        let page = fetch_page(&cx.client, &format!("{path}?{}", query.join("&")))?;
        items.extend_from_slice(elements(&page["items"]));
        cursor = page["next"].as_str().map(str::to_owned);
        if cursor.is_none() {
            break;
        }
    }
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(&Value::Array(items));
    }
    let columns = columns.split(' ').map(str::to_owned).collect();
    cx.print(&select_columns(&items, columns, HOLDER_ALIASES))?;
    match cursor {
        Some(cursor) => cx.print_info(&format!("More may follow; continue with --cursor {cursor}")),
        None => Ok(()),
    }
}

fn fetch_page(client: &Client, path: &str) -> Result<Value> {
    let page = error_for_status(client.get_response(path)?)?.body;
    if !page["items"].is_array() {
        let reason = "unexpected response from the node: expected a page of messages";
        return Err(CommandError::new(Exit::Software, reason));
    }
    Ok(page)
}

/// Prints one row per binding that the message follows, then the resulting queues.
fn print_route(cx: &mut CommandContext<'_>, route: &Value) -> Result<()> {
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(route);
    }
    let fields = ["destination_type", "destination", "routing_key", "arguments", "matched_key"];
    let mut rows: Vec<Vec<Value>> = Vec::new();
    for step in elements(&route["steps"]) {
        let mut add_row = |via: Value, binding: &Value| {
            let mut row = vec![step["exchange"].clone(), via];
            row.extend(fields.iter().map(|field| binding[*field].clone()));
            rows.push(row);
        };
        let (bindings, alternate) = (elements(&step["bindings"]), &step["alternate_exchange"]);
        for binding in bindings {
            add_row(step["selection"].clone(), binding);
        }
        if !alternate.is_null() {
            let hop = json!({"destination_type": "exchange", "destination": alternate});
            add_row(json!("alternate"), &hop);
        } else if bindings.is_empty() && route["truncated"] != true {
            add_row(json!("no match"), &Value::Null);
        }
    }
    let columns = [&["exchange", "via"][..], &fields[..]].concat();
    cx.print(&Table::new(&columns, rows))?;
    if cx.arguments.formatter == Formatter::Csv {
        return Ok(());
    }
    let mut summary = vec![("queues", route["queues"].clone())];
    if route["random"] == true {
        summary.push(("note", json!("an exchange chooses at random; the result can vary")));
    }
    if route["truncated"] == true {
        summary.push(("note", json!("some matching bindings are not listed")));
    }
    if !route["refusal"].is_null() {
        summary.push(("refused", route["refusal"].clone()));
    }
    cx.print_pairs(&summary)
}
