//! Commands that inspect messages and routing without changing anything.

use admin_api::body::messages::{RouteTestNearMatch, RouteTestResult};
use admin_api::body::with_fields;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::cli::{Formatter, MessageSearch, Paging};
use crate::client::{encode_segment, path};
use crate::exit::Result;
use crate::list::select_columns;
use crate::run::CommandContext;

const HOLDER_ALIASES: &[(&str, &str)] = &[
    ("holder", "holder.kind"),
    ("consumer_tag", "holder.consumer_tag"),
    ("channel", "holder.channel"),
    ("connection", "holder.connection_name"),
    ("user", "holder.user"),
    ("node", "holder.node"),
];

pub(crate) fn search_query(search: &MessageSearch) -> Vec<String> {
    encode_query(&[
        ("state", &search.state),
        ("message_id", &search.message_id),
        ("correlation_id", &search.correlation_id),
        ("header", &search.header),
        ("header_value", &search.header_value),
        ("routing_key", &search.routing_key),
        ("body", &search.body),
    ])
}

/// Formats the parameters that have a value as `NAME=VALUE`.
pub(crate) fn encode_query(parameters: &[(&str, &Option<String>)]) -> Vec<String> {
    parameters
        .iter()
        .filter_map(|&(name, value)| Some(format!("{name}={}", encode_segment(value.as_ref()?))))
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
    let (mut items, mut cursor, mut token) = (Vec::<Value>::new(), paging.cursor.clone(), None);
    while items.len() < paging.limit {
        let mut query = query.to_vec();
        query.push(format!("count={}", paging.limit - items.len()));
        query.extend(cursor.iter().map(|cursor| format!("cursor={}", encode_segment(cursor))));
        let page: Page = cx.client.get(&format!("{path}?{}", query.join("&")))?;
        items.extend(page.items);
        (cursor, token) = (page.next, token.or(page.token));
        if cursor.is_none() {
            break;
        }
    }
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(&Value::Array(items));
    }
    let columns = columns.split(' ').map(str::to_owned).collect();
    cx.print(&select_columns(&items, columns, HOLDER_ALIASES))?;
    // Scripts read the lines of a plain table as messages.
    if let Some(token) = token.filter(|_| cx.arguments.formatter == Formatter::PrettyTable) {
        cx.print_info(&format!("To delete or cancel by these IDs, add --shown {token}"))?;
    }
    match cursor {
        Some(cursor) => cx.print_info(&format!("More may follow; continue with --cursor {cursor}")),
        None => Ok(()),
    }
}

pub(crate) fn list_groups(
    cx: &mut CommandContext<'_>,
    queue: &str,
    blocked: bool,
    parked: bool,
    key: Option<&str>,
) -> Result<()> {
    let query = match key {
        Some(key) => format!("key={}", encode_segment(key)),
        None if parked => "parked=true".to_owned(),
        None => format!("blocked={blocked}"),
    };
    let url = format!("{}?{query}", path!("queues/{}/{}/groups", cx.arguments.vhost, queue));
    let groups: Vec<Value> = cx.client.get(&url)?;
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(&Value::Array(groups));
    }
    let columns = "key messages_ready messages_unacknowledged messages_delayed oldest_id \
                   oldest_age_ms consumer_tag connection due_at blocked_since parked_id paused";
    let columns = columns.split(' ').map(str::to_owned).collect();
    cx.print(&select_columns(&groups, columns, HOLDER_ALIASES))
}

/// The fields common to the pages of all kinds of messages.
#[derive(Deserialize)]
struct Page {
    items: Vec<Value>,
    next: Option<String>,
    token: Option<String>,
}

/// Prints one row per binding that the message follows, then the resulting queues and near matches.
pub(crate) fn print_route(cx: &mut CommandContext<'_>, route: RouteTestResult) -> Result<()> {
    let mut rows = Vec::new();
    for step in route.steps {
        let hop = json!({"exchange": step.exchange, "via": step.selection});
        rows.extend(step.bindings.iter().map(|binding| with_fields(binding, &hop)));
        if let Some(alternate) = step.alternate_exchange {
            rows.push(json!({
                "exchange": step.exchange, "via": "alternate",
                "destination_type": "exchange", "destination": alternate,
            }));
        } else if step.bindings.is_empty() && !route.truncated {
            let via = if step.has_bindings { "no match" } else { "no bindings" };
            rows.push(json!({"exchange": step.exchange, "via": via}));
        }
    }
    let columns = "exchange via destination_type destination routing_key arguments matched_key";
    cx.print_columns(&rows, &columns.split(' ').collect::<Vec<_>>())?;
    if cx.arguments.formatter == Formatter::Csv {
        return Ok(());
    }
    let mut summary = vec![("queues", route.queues.into())];
    if route.random {
        summary.push(("note", json!("an exchange chooses at random; the result can vary")));
    }
    if route.truncated {
        summary.push(("note", json!("some matching bindings are not listed")));
    }
    for RouteTestNearMatch { binding, reason, .. } in &route.near_matches {
        let (key, kind, name) =
            (&binding.routing_key, &binding.destination_type, &binding.destination);
        summary.push(("near_match", format!("'{key}' to {kind} '{name}': {reason}").into()));
    }
    if route.near_matches_truncated {
        summary.push(("note", json!("not all bindings were searched for near matches")));
    }
    let refusals = route.refusal.into_iter().chain(route.permission_refusal);
    summary.extend(refusals.map(|refusal| ("refused", refusal.into())));
    cx.print_pairs(&summary)
}
