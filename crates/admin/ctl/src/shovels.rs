//! The status of shovels and federation links, which `set_parameter` creates.

use admin_api::body::federation::{FederationState, FederationStatus};
use admin_api::body::messages::{Shovel, ShovelEndpoints};
use admin_api::body::with_fields;
use serde_json::json;

use crate::client::path;
use crate::exit::{CommandError, Result};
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

/// Covers all virtual hosts, as `rabbitmqctl` does.
pub(crate) fn print_federation_status(cx: &mut CommandContext<'_>, only_down: bool) -> Result<()> {
    cx.print_info("Listing federation links ...")?;
    let mut links: Vec<FederationStatus> = cx.client.get("federation-links")?;
    links.retain(|it| !only_down || it.status != FederationState::Running || it.error.is_some());
    let rows = links.into_iter().map(|link| {
        let name = json!({"name": link.exchange.as_ref().or(link.queue.as_ref())});
        with_fields(link, Some(name))
    });
    let columns = [
        "id",
        "vhost",
        "type",
        "name",
        "upstream",
        "status",
        "backlog",
        "pending",
        "forwarded",
        "error",
    ];
    cx.print_columns(&rows.collect::<Vec<_>>(), &columns)
}

pub(crate) fn restart_federation_link(cx: &mut CommandContext<'_>, id: &str) -> Result<()> {
    cx.print_info(&format!("Restarting federation link {id} ..."))?;
    let links: Vec<FederationStatus> = cx.client.get("federation-links")?;
    let missing = || {
        CommandError::data(format!("no link has the ID '{id}'; see `leveretctl federation_status`"))
    };
    let link = links.iter().find(|link| link.id == id).ok_or_else(missing)?;
    cx.client.delete(path!("federation-links/vhost/{}/{}/restart", link.vhost, id))
}
