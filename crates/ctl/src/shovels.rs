//! Commands for shovels, which `set_parameter shovel` creates.

use serde_json::Value;
use ureq::http::Method;

use crate::cli::{Command, PolicyCommand};
use crate::client::{encode_segment, error_for_status};
use crate::exit::{CommandError, Result};
use crate::list::fetch_in_vhost;
use crate::output::Table;
use crate::run::CommandContext;

const COLUMNS: [&str; 9] =
    ["name", "state", "node", "source", "destination", "pending", "forwarded", "skipped", "reason"];

/// Executes the command. Returns `false` if it belongs to another module.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    let vhost = &cx.arguments.vhost;
    match &cx.arguments.command {
        Command::Policy(PolicyCommand::ShovelStatus) => {
            let items =
                fetch_in_vhost(cx, "shovels", &format!("shovels/{}", encode_segment(vhost)))?;
            cx.print(&Table::new(&COLUMNS, items.iter().map(to_row).collect()))?;
        }
        Command::Policy(PolicyCommand::RestartShovel { name }) => {
            cx.print_info(&format!("Restarting shovel '{name}' in vhost '{vhost}' ..."))?;
            send_delete(cx, name, "/restart")?;
        }
        Command::Policy(PolicyCommand::DeleteShovel { name }) => {
            cx.print_info(&format!("Deleting shovel '{name}' in vhost '{vhost}' ..."))?;
            send_delete(cx, name, "")?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn to_row(shovel: &Value) -> Vec<Value> {
    let cell = |column: &str| match column {
        "source" => Value::from(describe_endpoint(shovel, "src")),
        "destination" => Value::from(describe_endpoint(shovel, "dest")),
        _ => shovel[column].clone(),
    };
    COLUMNS.into_iter().map(cell).collect()
}

/// Describes the endpoint whose fields begin with `prefix`, such as `queue 'q' at amqp://mq`.
fn describe_endpoint(shovel: &Value, prefix: &str) -> String {
    let field = |name: &str| shovel[format!("{prefix}_{name}")].as_str();
    let uri = field("uri").unwrap_or_default();
    match (field("queue"), field("exchange")) {
        (Some(queue), _) => format!("queue '{queue}' at {uri}"),
        (None, Some(exchange)) => format!("exchange '{exchange}' at {uri}"),
        (None, None) => uri.to_owned(),
    }
}

fn send_delete(cx: &CommandContext<'_>, name: &str, suffix: &str) -> Result<()> {
    let vhost = &cx.arguments.vhost;
    let path = format!("shovels/vhost/{}/{}{suffix}", encode_segment(vhost), encode_segment(name));
    let response = cx.client.send(Method::DELETE, &path, None, &[])?;
    if response.status == 404 {
        return Err(CommandError::data(format!(
            "Shovel '{name}' was not found in vhost '{vhost}'"
        )));
    }
    error_for_status(response).map(drop)
}
