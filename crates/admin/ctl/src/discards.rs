//! The `list_discards` command.

use admin_api::body::discards::RecentDiscards;
use admin_api::body::with_fields;
use chrono::{DateTime, SecondsFormat};
use serde_json::{Value, json};

use crate::client::{decode, encode_segment, path};
use crate::exit::{CommandError, Result};
use crate::run::CommandContext;

const COLUMNS: &str = "time source_type source reason count routing_key message_id \
                       correlation_id payload_bytes user";

/// Prints up to `count` messages of each series that the query parameters in `filters` select.
pub(crate) fn list(
    cx: &mut CommandContext<'_>,
    filters: &[(&str, Option<&str>)],
    count: usize,
) -> Result<()> {
    let mut query = vec![format!("count={count}")];
    for (name, value) in filters {
        query.extend(value.map(|value| format!("{name}={}", encode_segment(value))));
    }
    let url = format!("{}?{}", path!("discards/{}", cx.arguments.vhost), query.join("&"));
    cx.print_info(&format!("Listing recent discards for vhost {} ...", cx.arguments.vhost))?;
    let body: Value = cx.client.get(&url)?;
    cx.print_body(&body, print_table)?;
    let nodes = decode::<RecentDiscards>(&body)?.unreachable_nodes.join(", ");
    if nodes.is_empty() {
        return Ok(());
    }
    let reason = format!("the list lacks the discards of nodes that did not respond: {nodes}");
    Err(CommandError::incomplete(reason))
}

fn print_table(cx: &mut CommandContext<'_>, discards: RecentDiscards) -> Result<()> {
    let (mut rows, mut unlisted) = (Vec::new(), 0);
    for series in discards.series {
        let source = if series.source.is_empty() { "amq.default" } else { series.source.as_str() };
        let row = |time: Option<u64>, count: u64| {
            json!({
                "time": time.and_then(format_time), "source_type": series.source_type,
                "source": source, "reason": series.reason, "count": count,
            })
        };
        rows.extend(series.messages.iter().map(|it| with_fields(it, row(Some(it.time), 1))));
        let rest = series.count.saturating_sub(series.messages.len() as u64);
        if rest > 0 {
            rows.push(row(series.messages.is_empty().then_some(series.last_at), rest));
            unlisted += rest;
        }
    }
    cx.print_columns(&rows, &COLUMNS.split(' ').collect::<Vec<_>>())?;
    if unlisted > 0 {
        cx.print_result(&format!(
            "Discards that are counted but not listed: {unlisted}. They exceed --count, were not \
             kept, or need read permission."
        ))?;
    }
    match discards.omitted {
        0 => Ok(()),
        omitted => cx.print_result(&format!(
            "Older series that are omitted: {omitted}. Use --queue, --exchange or --reason."
        )),
    }
}

pub(crate) fn format_time(at_ms: u64) -> Option<String> {
    let time = DateTime::from_timestamp_millis(i64::try_from(at_ms).ok()?)?;
    Some(time.to_rfc3339_opts(SecondsFormat::Secs, true))
}
