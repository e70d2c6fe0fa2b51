//! Adapts RabbitMQ's exported definitions for the import.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::check::{Finding, Inventory, Level};
use super::queues::{self, Key};
use super::state::is_state_parameter;
use super::{is_selected, text};
use crate::client::elements;

/// The policy that spreads classic queues over the nodes. It exists only during the import.
pub(super) const PLACEMENT_POLICY: &str = "leveret_migration";

const VHOST_SECTIONS: [&str; 7] = [
    "permissions",
    "topic_permissions",
    "parameters",
    "policies",
    "queues",
    "exchanges",
    "bindings",
];

/// The Leveret user who runs the command.
pub(super) struct Operator {
    pub(super) name: String,
    /// The virtual hosts in which the user has permissions.
    pub(super) vhosts: BTreeSet<String>,
}

/// Returns the definitions to import, and findings about what was changed or left out.
pub(super) fn prepare(
    inventory: &Inventory,
    only_vhosts: &[String],
    operator: Option<&Operator>,
) -> (Value, Vec<Finding>) {
    let mut definitions = inventory.definitions.clone();
    let mut findings = select_vhosts(&mut definitions, only_vhosts);
    section(&mut definitions, "global_parameters").retain(|entry| {
        let name = text(entry, "name");
        !matches!(name, "cluster_name" | "internal_cluster_id") && !is_state_parameter(name)
    });
    section(&mut definitions, "parameters").retain(|entry| {
        let component = text(entry, "component");
        let is_link = ["shovel", "federation-upstream"].contains(&component);
        if is_link {
            let detail = "not imported, because it would compete with the one on RabbitMQ; \
                          delete it there, then create it on Leveret";
            findings.push(Finding::about(Level::Warning, component, &queues::key(entry), detail));
        }
        !is_link
    });
    // Without a type, a queue would get the default type of its virtual host.
    for entry in section(&mut definitions, "queues") {
        if let Some(queue) = inventory.queues.get(&queues::key(entry))
            && queue.0["type"].is_string()
        {
            entry["type"] = queue.0["type"].clone();
        }
    }
    if let Some(operator) = operator {
        findings.extend(protect_operator(&mut definitions, inventory, operator));
    }
    (definitions, findings)
}

fn select_vhosts(definitions: &mut Value, only_vhosts: &[String]) -> Vec<Finding> {
    if only_vhosts.is_empty() {
        return Vec::new();
    }
    section(definitions, "vhosts").retain(|entry| is_selected(only_vhosts, text(entry, "name")));
    for name in VHOST_SECTIONS {
        section(definitions, name).retain(|entry| is_selected(only_vhosts, text(entry, "vhost")));
    }
    let mut users = values(definitions, "permissions", "user");
    users.extend(values(definitions, "topic_permissions", "user"));
    section(definitions, "users").retain(|entry| users.contains(text(entry, "name")));
    let found = values(definitions, "vhosts", "name");
    let unknown = only_vhosts.iter().filter(|vhost| !found.contains(*vhost));
    let detail = "no such virtual host on RabbitMQ";
    unknown.map(|vhost| Finding::new(Level::Error, "", &format!("'{vhost}'"), detail)).collect()
}

fn protect_operator(
    definitions: &mut Value,
    inventory: &Inventory,
    Operator { name, vhosts }: &Operator,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    let object = format!("user '{name}'");
    if values(definitions, "users", "name").contains(name) {
        let detail = "runs this command, so it keeps its Leveret password, tags and permissions";
        findings.push(Finding::new(Level::Warning, "", &object, detail));
    }
    section(definitions, "users").retain(|entry| text(entry, "name") != name);
    for kind in ["permissions", "topic_permissions"] {
        section(definitions, kind)
            .retain(|entry| text(entry, "user") != name || !vhosts.contains(text(entry, "vhost")));
    }
    // Even an administrator needs permissions to redeclare a queue.
    let expiring = inventory.queues.iter().filter(|(_, queue)| queue.skip_reason().is_none());
    let expiring = expiring.filter(|(_, queue)| queue.expires().is_some());
    let permissions = section(definitions, "permissions");
    for vhost in expiring.map(|((vhost, _), _)| vhost).collect::<BTreeSet<_>>() {
        let is_own = |entry: &Value| text(entry, "user") == name && text(entry, "vhost") == vhost;
        if !vhosts.contains(vhost) && !permissions.iter().any(is_own) {
            permissions.push(json!({
                "user": name, "vhost": vhost, "configure": ".*", "write": ".*", "read": ".*",
            }));
            let detail = "gets full permissions, to keep queues from expiring during the migration";
            findings.push(Finding::new(Level::Warning, vhost, &object, detail));
        }
    }
    findings
}

/// Adds [`PLACEMENT_POLICY`], except to the virtual hosts `in_use`, where it would displace the
/// policies of existing queues. An argument instead would make the clients' declarations fail.
pub(super) fn add_placement_policies(definitions: &mut Value, in_use: &BTreeSet<&str>) {
    for vhost in values(definitions, "queues", "vhost") {
        if !in_use.contains(vhost.as_str()) {
            section(definitions, "policies").push(json!({
                "vhost": vhost,
                "name": PLACEMENT_POLICY,
                "pattern": ".*",
                "apply-to": "classic_queues",
                "priority": i32::MAX,
                "definition": {"queue-leader-locator": "balanced"},
            }));
        }
    }
}

/// The queues among the objects that an import has skipped.
pub(super) fn skipped_queues<'a>(skipped: impl IntoIterator<Item = &'a Value>) -> BTreeSet<Key> {
    skipped.into_iter().filter_map(queue_key).collect()
}

/// The queue that an entry in the result of an import describes; `None` for other objects.
pub(super) fn queue_key(entry: &Value) -> Option<Key> {
    let name = text(entry, "object").strip_prefix("queue '")?.strip_suffix('\'')?;
    Some((text(entry, "vhost").to_owned(), name.to_owned()))
}

/// The array `name` of the definitions, which is created if it is missing.
fn section<'a>(definitions: &'a mut Value, name: &str) -> &'a mut Vec<Value> {
    if !definitions.is_object() {
        *definitions = json!({});
    }
    let value = &mut definitions[name];
    if !value.is_array() {
        *value = json!([]);
    }
    value.as_array_mut().expect("the value is an array")
}

fn values(definitions: &Value, section: &str, field: &str) -> BTreeSet<String> {
    elements(&definitions[section]).iter().map(|entry| text(entry, field).to_owned()).collect()
}
