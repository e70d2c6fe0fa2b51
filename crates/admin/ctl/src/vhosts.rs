//! Commands for virtual hosts and their limits.

use std::collections::BTreeMap;

use admin_api::body::definitions::{LimitValue, VhostSettings};
use metadata::objects::limit::VhostLimit;
use serde_json::Value;

use crate::cli::{VhostCommand, VhostMetadata};
use crate::client::{Client, path};
use crate::columns;
use crate::exit::Result;
use crate::list::{self, print_limits, print_values};
use crate::output::parse_json;
use crate::run::CommandContext;

pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &VhostCommand) -> Result<()> {
    let vhost = &cx.arguments.vhost;
    match command {
        VhostCommand::ListVhosts { columns } => {
            list::run(cx, "vhosts", "vhosts", columns, &columns::VHOSTS)
        }
        VhostCommand::AddVhost { name, metadata } => {
            cx.print_info(&format!("Adding vhost \"{name}\" ..."))?;
            cx.client.put(path!("vhosts/{}", name), &vhost_body(metadata))
        }
        VhostCommand::UpdateVhostMetadata { name, metadata } => {
            cx.print_info(&format!("Updating metadata of vhost \"{name}\" ..."))?;
            update(&cx.client, name, &vhost_body(metadata))
        }
        VhostCommand::TraceOn | VhostCommand::TraceOff => {
            let tracing = matches!(command, VhostCommand::TraceOn);
            let action = if tracing { "Starting" } else { "Stopping" };
            cx.print_info(&format!("{action} tracing for vhost \"{vhost}\" ..."))?;
            update(
                &cx.client,
                vhost,
                &VhostSettings { tracing: Some(tracing), ..VhostSettings::default() },
            )
        }
        VhostCommand::DeleteVhost { name, loss } => {
            loss.delete(cx, &format!("Deleting vhost \"{name}\" ..."), path!("vhosts/{}", name))
        }
        VhostCommand::ListVhostLimits { global: false } => {
            cx.print_info(&format!("Listing limits for vhost \"{vhost}\" ..."))?;
            print_limits(cx, path!("vhost-limits/{}", vhost))
        }
        VhostCommand::ListVhostLimits { global: true } => {
            cx.print_info("Listing limits for all vhosts ...")?;
            print_values(cx, "vhost-limits", "vhost", "limits")
        }
        VhostCommand::SetVhostLimits { definition } => {
            parse_json::<BTreeMap<String, i64>>(definition)?.into_iter().try_for_each(
                |(name, value)| {
                    cx.client.put(path!("vhost-limits/{}/{}", vhost, name), &LimitValue { value })
                },
            )
        }
        VhostCommand::ClearVhostLimits => VhostLimit::ALL
            .map(VhostLimit::as_str)
            .iter()
            .try_for_each(|name| cx.client.delete(path!("vhost-limits/{}/{}", vhost, name))),
    }
}

fn vhost_body(metadata: &VhostMetadata) -> VhostSettings {
    VhostSettings {
        description: metadata.description.clone(),
        tags: metadata.tags.as_ref().map(|tags| tags.split(',').map(str::to_owned).collect()),
        default_queue_type: metadata.default_queue_type.clone(),
        ..VhostSettings::default()
    }
}

/// Changes an existing virtual host. A `PUT` alone would create a missing one.
fn update(client: &Client, name: &str, body: &VhostSettings) -> Result<()> {
    client.get::<Value>(path!("vhosts/{}", name))?;
    client.put(path!("vhosts/{}", name), body)
}
