//! Commands for shovels, which `set_parameter shovel` creates.

use admin_api::body::messages::{Shovel, ShovelEndpoints};
use admin_api::body::with_fields;
use serde_json::json;

use crate::client::path;
use crate::exit::Result;
use crate::run::CommandContext;

const COLUMNS: [&str; 9] =
    ["name", "state", "node", "source", "destination", "pending", "forwarded", "skipped", "reason"];

pub(crate) fn print_status(cx: &mut CommandContext<'_>) -> Result<()> {
    cx.print_info(&format!("Listing shovels for vhost {} ...", cx.arguments.vhost))?;
    let shovels: Vec<Shovel> = cx.client.get(path!("shovels/{}", cx.arguments.vhost))?;
    let rows = shovels.into_iter().map(|mut shovel| {
        let endpoints = shovel.endpoints.take().map(|ends: ShovelEndpoints| {
            json!({
                "source": describe(ends.src_uri, ends.src_queue, ends.src_exchange),
                "destination": describe(ends.dest_uri, ends.dest_queue, ends.dest_exchange),
            })
        });
        with_fields(shovel, endpoints)
    });
    cx.print_columns(&rows.collect::<Vec<_>>(), &COLUMNS)
}

/// Describes an endpoint, such as `queue 'q' at amqp://mq`.
fn describe(uri: Option<String>, queue: Option<String>, exchange: Option<String>) -> String {
    let uri = uri.unwrap_or_default();
    match (queue, exchange) {
        (Some(queue), _) => format!("queue '{queue}' at {uri}"),
        (None, Some(exchange)) => format!("exchange '{exchange}' at {uri}"),
        (None, None) => uri,
    }
}
