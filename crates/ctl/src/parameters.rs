//! Runtime parameter and limit commands.
//!
//! As in `rabbitmqctl`, values are printed as JSON text in every output format.

use serde_json::{Value, json};
use ureq::http::Method;

use crate::cli::{Command, PolicyCommand, UserCommand, VhostCommand};
use crate::client::{elements, encode_segment, error_for_status};
use crate::exit::{CommandError, Result};
use crate::manage::{fetch_user, parse_object};
use crate::output::Table;
use crate::run::CommandContext;

const ALL_LIMITS: &str = "all";

const USER_LIMITS: [&str; 2] = ["max-channels", "max-connections"];

/// Executes the command. Returns `false` if it belongs to another module.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    let vhost_name = &cx.arguments.vhost;
    let vhost = encode_segment(vhost_name);
    let parameter_path = |component: &str, name: &str| {
        format!("parameters/{}/{vhost}/{}", encode_segment(component), encode_segment(name))
    };
    match &cx.arguments.command {
        Command::Policy(PolicyCommand::SetParameter { component, name, value }) => {
            // Unlike `rabbitmqctl`, omit the value: the URIs of a shovel can contain passwords.
            cx.print_info(&format!(
                "Setting runtime parameter \"{name}\" for component \"{component}\" in vhost \
                 \"{vhost_name}\" ..."
            ))?;
            let path = parameter_path(component, name);
            cx.client.put(&path, &json!({ "value": parse_json(value)? }))?;
        }
        Command::Policy(PolicyCommand::ClearParameter { component, name }) => {
            cx.print_info(&format!(
                "Clearing runtime parameter \"{name}\" for component \"{component}\" on vhost \
                 \"{vhost_name}\" ..."
            ))?;
            clear_parameter(cx, &parameter_path(component, name))?;
        }
        Command::Policy(PolicyCommand::ListParameters) => {
            cx.print_info(&format!("Listing runtime parameters for vhost \"{vhost_name}\" ..."))?;
            // The API can only filter by virtual host within one component, so filter here.
            let parameters = cx.client.get("parameters")?;
            let in_vhost = |item: &&Value| item["vhost"] == vhost_name.as_str();
            let items = elements(&parameters).iter().filter(in_vhost);
            let row = |item: &Value| {
                let value = to_json_string(&item["value"]);
                vec![item["component"].clone(), item["name"].clone(), value]
            };
            let rows = items.map(row).collect();
            cx.print(&Table::new(&["component", "name", "value"], rows))?;
        }
        Command::Policy(PolicyCommand::SetGlobalParameter { name, value }) => {
            cx.print_info(&format!(
                "Setting global runtime parameter \"{name}\" to \"{value}\" ..."
            ))?;
            let path = format!("global-parameters/{}", encode_segment(name));
            cx.client.put(&path, &json!({ "value": parse_json(value)? }))?;
        }
        Command::Policy(PolicyCommand::ClearGlobalParameter { name }) => {
            cx.print_info(&format!("Clearing global runtime parameter \"{name}\" ..."))?;
            clear_parameter(cx, &format!("global-parameters/{}", encode_segment(name)))?;
        }
        Command::Policy(PolicyCommand::ListGlobalParameters) => {
            cx.print_info("Listing global runtime parameters ...")?;
            print_values(cx, "global-parameters", "name", "value")?;
        }
        Command::User(UserCommand::SetUserLimits { username, definition }) => {
            cx.print_info(&format!(
                "Setting user limits to \"{definition}\" for user \"{username}\" ..."
            ))?;
            fetch_user(&cx.client, username)?;
            for (name, value) in parse_object(definition)? {
                let path =
                    format!("user-limits/{}/{}", encode_segment(username), encode_segment(&name));
                cx.client.put(&path, &json!({ "value": value }))?;
            }
        }
        Command::User(UserCommand::ClearUserLimits { username, limit_type }) => {
            let label = if limit_type == ALL_LIMITS { "all limits" } else { limit_type };
            cx.print_info(&format!("Clearing {label} for user \"{username}\" ..."))?;
            fetch_user(&cx.client, username)?;
            let is_selected = |name: &&str| limit_type == ALL_LIMITS || limit_type == name;
            for name in USER_LIMITS.into_iter().filter(is_selected) {
                cx.client.delete(&format!("user-limits/{}/{name}", encode_segment(username)))?;
            }
        }
        Command::User(UserCommand::ListUserLimits { username: Some(username), .. }) => {
            cx.print_info(&format!("Listing limits for user \"{username}\" ..."))?;
            print_limits(cx, &format!("user-limits/{}", encode_segment(username)))?;
        }
        Command::User(UserCommand::ListUserLimits { username: None, .. }) => {
            cx.print_info("Listing limits for all users ...")?;
            print_values(cx, "user-limits", "user", "limits")?;
        }
        Command::Vhost(VhostCommand::ListVhostLimits { global: false }) => {
            cx.print_info(&format!("Listing limits for vhost \"{vhost_name}\" ..."))?;
            print_limits(cx, &format!("vhost-limits/{vhost}"))?;
        }
        Command::Vhost(VhostCommand::ListVhostLimits { global: true }) => {
            cx.print_info("Listing limits for all vhosts ...")?;
            print_values(cx, "vhost-limits", "vhost", "limits")?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn parse_json(text: &str) -> Result<Value> {
    serde_json::from_str(text).map_err(|error| CommandError::data(format!("invalid JSON: {error}")))
}

fn to_json_string(value: &Value) -> Value {
    Value::String(value.to_string())
}

fn clear_parameter(cx: &CommandContext<'_>, path: &str) -> Result<()> {
    let response = cx.client.send(Method::DELETE, path, None, &[])?;
    if response.status == 404 {
        return Err(CommandError::data("Parameter does not exist"));
    }
    error_for_status(response).map(drop)
}

/// Prints the `key_column` field and the value of each item at `path`.
fn print_values(
    cx: &mut CommandContext<'_>,
    path: &str,
    key_column: &str,
    value_column: &str,
) -> Result<()> {
    let items = cx.client.get(path)?;
    let row = |item: &Value| vec![item[key_column].clone(), to_json_string(&item["value"])];
    let rows = elements(&items).iter().map(row).collect();
    cx.print(&Table::new(&[key_column, value_column], rows))
}

/// Prints the limits of a single user or virtual host as a JSON object.
fn print_limits(cx: &mut CommandContext<'_>, path: &str) -> Result<()> {
    let items = cx.client.get(path)?;
    cx.print_json(items.get(0).map_or(&json!({}), |item| &item["value"]))
}
