//! Commands for policies, runtime parameters, shovels and federation.

use admin_api::body::definitions::{Parameter, ParameterValue, PolicySettings};
use serde_json::{Value, json};
use ureq::http::Method;

use crate::cli::{Formatter, LossOptions, PolicyCommand, PolicyDefinition};
use crate::client::path;
use crate::exit::Result;
use crate::list::{self, print_values};
use crate::output::{Table, parse_json};
use crate::run::CommandContext;
use crate::{queue_settings, shovels};

const REGULAR: &str = "policies";
const OPERATOR: &str = "operator-policies";

pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &PolicyCommand) -> Result<()> {
    let vhost = &cx.arguments.vhost;
    match command {
        PolicyCommand::ListPolicies => list_policies(cx, REGULAR),
        PolicyCommand::ListOperatorPolicies => list_policies(cx, OPERATOR),
        PolicyCommand::SetPolicy { policy, apply_to } => set_policy(cx, REGULAR, policy, apply_to),
        PolicyCommand::SetOperatorPolicy { policy, apply_to } => {
            set_policy(cx, OPERATOR, policy, apply_to)
        }
        PolicyCommand::ClearPolicy { name, loss } => clear_policy(cx, REGULAR, name, loss),
        PolicyCommand::ClearOperatorPolicy { name, loss } => clear_policy(cx, OPERATOR, name, loss),
        PolicyCommand::ListParameters => {
            cx.print_info(&format!("Listing runtime parameters for vhost \"{vhost}\" ..."))?;
            // The API can only filter by virtual host within one component, so filter here.
            let parameters: Vec<Parameter> = cx.client.get("parameters")?;
            let items = parameters.into_iter().filter(|item| item.vhost.as_ref() == Some(vhost));
            let row = |item: Parameter| {
                [item.component, item.name, item.value.to_string()].map(Value::from).to_vec()
            };
            cx.print(&Table::new(&["component", "name", "value"], items.map(row).collect()))
        }
        PolicyCommand::SetParameter { component, name, value, loss } => {
            // Unlike `rabbitmqctl`, omit the value: URIs can contain passwords.
            let info = format!(
                "Setting runtime parameter \"{name}\" for component \"{component}\" in vhost \
                 \"{vhost}\" ..."
            );
            let body = json!(ParameterValue { value: parse_json(value)? });
            let path = path!("parameters/{}/{}/{}", component, vhost, name);
            loss.send(cx, &info, (Method::PUT, path, Some(&body))).map(drop)
        }
        PolicyCommand::ClearParameter { component, name, loss } => {
            let info = format!(
                "Clearing runtime parameter \"{name}\" for component \"{component}\" on vhost \
                 \"{vhost}\" ..."
            );
            loss.delete(cx, &info, path!("parameters/{}/{}/{}", component, vhost, name))
        }
        PolicyCommand::ShovelStatus => shovels::print_status(cx),
        PolicyCommand::RestartShovel { name } => {
            cx.print_info(&format!("Restarting shovel '{name}' in vhost '{vhost}' ..."))?;
            cx.client.delete(path!("shovels/vhost/{}/{}/restart", vhost, name))
        }
        PolicyCommand::DeleteShovel { name, loss } => {
            let info = format!("Deleting shovel '{name}' in vhost '{vhost}' ...");
            loss.delete(cx, &info, path!("shovels/vhost/{}/{}", vhost, name))
        }
        PolicyCommand::FederationStatus { only_down } => {
            shovels::print_federation_status(cx, *only_down)
        }
        PolicyCommand::RestartFederationLink { id } => shovels::restart_federation_link(cx, id),
        PolicyCommand::ListGlobalParameters => {
            cx.print_info("Listing global runtime parameters ...")?;
            print_values(cx, "global-parameters", "name", "value")
        }
        PolicyCommand::SetGlobalParameter { name, value } => {
            cx.print_info(&format!(
                "Setting global runtime parameter \"{name}\" to \"{value}\" ..."
            ))?;
            cx.client.put(
                path!("global-parameters/{}", name),
                &ParameterValue { value: parse_json(value)? },
            )
        }
        PolicyCommand::ClearGlobalParameter { name } => {
            cx.print_info(&format!("Clearing global runtime parameter \"{name}\" ..."))?;
            cx.client.delete(path!("global-parameters/{}", name))
        }
    }
}

fn list_policies(cx: &mut CommandContext<'_>, endpoint: &str) -> Result<()> {
    let items = list::fetch_in_vhost(cx, "policies", path!("{}/{}", endpoint, cx.arguments.vhost))?;
    cx.print_columns(&items, &["vhost", "name", "pattern", "apply-to", "definition", "priority"])
}

fn set_policy(
    cx: &mut CommandContext<'_>,
    endpoint: &str,
    PolicyDefinition { name, pattern, definition, priority, loss }: &PolicyDefinition,
    apply_to: &str,
) -> Result<()> {
    let info = format!("Setting policy \"{name}\" for pattern \"{pattern}\" ...");
    let (pattern, apply_to) = (pattern.clone(), apply_to.to_owned());
    let body = PolicySettings {
        pattern,
        definition: parse_json(definition)?,
        apply_to,
        priority: *priority,
        owner: None,
    };
    let path = path!("{}/{}/{}", endpoint, cx.arguments.vhost, name);
    if loss.dry_run && cx.arguments.formatter != Formatter::Json {
        let effects = cx.client.post(&format!("dry-run/{path}"), &body)?;
        queue_settings::print_effects(cx, &effects)?;
    }
    loss.send(cx, &info, (Method::PUT, path, Some(&json!(body)))).map(drop)
}

fn clear_policy(
    cx: &mut CommandContext<'_>,
    kind: &str,
    name: &str,
    loss: &LossOptions,
) -> Result<()> {
    let path = path!("{}/{}/{}", kind, cx.arguments.vhost, name);
    loss.delete(cx, &format!("Clearing policy \"{name}\" ..."), path)
}
