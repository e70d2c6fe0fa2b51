//! Reports what a migration would do, and what needs attention.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use admin_api::body::definitions::skip_reason_of_policy_key;
use serde_json::Value;

use super::changes::Version;
use super::definitions::{queue_key, skipped_queues};
use super::queues::{self, DEFAULT_DELIVERY_LIMIT, Key, Queue, Queues};
use super::text;
use crate::client::elements;
use crate::output::format_cell;

/// RabbitMQ's definitions and listings. The listings cover only the selected virtual hosts.
#[derive(Default)]
pub(super) struct Inventory {
    pub(super) version: Version,
    pub(super) definitions: Value,
    pub(super) queues: Queues,
    pub(super) exchanges: Vec<Value>,
    pub(super) connections: Vec<Value>,
}

/// An `Error` prevents the migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Level {
    Info = 0,
    Warning = 1,
    Error = 2,
}

impl Level {
    pub(super) fn as_str(self) -> &'static str {
        self.into()
    }
}

#[derive(Debug)]
pub(super) struct Finding {
    pub(super) level: Level,
    /// Empty for cluster-wide objects.
    vhost: String,
    object: String,
    detail: String,
}

impl Finding {
    pub(super) const COLUMNS: [&'static str; 4] = ["level", "vhost", "object", "detail"];

    pub(super) fn new(level: Level, vhost: &str, object: &str, detail: &str) -> Self {
        Self { level, vhost: vhost.into(), object: object.into(), detail: detail.into() }
    }

    pub(super) fn about(level: Level, kind: &str, (vhost, name): &Key, detail: &str) -> Self {
        Self::new(level, vhost, &format!("{kind} '{name}'"), detail)
    }

    pub(super) fn to_row(&self) -> Vec<Value> {
        let cells: [&str; 4] = [self.level.as_str(), &self.vhost, &self.object, &self.detail];
        cells.map(Value::from).to_vec()
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { vhost, object, detail, .. } = self;
        let place = if vhost.is_empty() { String::new() } else { format!(" in vhost '{vhost}'") };
        f.write_str(&format_cell(&Value::from(format!("{object}{place}: {detail}"))))
    }
}

/// `objects` is the result of Leveret's import dry run.
pub(super) fn check(inventory: &Inventory, source_user: &str, objects: &[Value]) -> Vec<Finding> {
    let mut findings = check_import(objects);
    findings.extend(objects.iter().filter_map(|entry| check_policy(&inventory.queues, entry)));
    let skipped = skipped_queues(objects.iter().filter(|entry| entry["result"] == "skipped"));
    let mut drained = Vec::new();
    for (key, queue) in &inventory.queues {
        let mut warn = |detail: &str| {
            findings.push(Finding::about(Level::Warning, "queue", key, detail));
        };
        let skip_reason = queue.skip_reason();
        if let Some(reason) = skip_reason.or(skipped.contains(key).then_some("it is not imported"))
        {
            let count = queue.messages().map_or_else(|| "unknown".to_owned(), |n| n.to_string());
            warn(&format!("not drained: {reason} (messages: {count})"));
            continue;
        }
        for detail in queue_warnings(queue) {
            warn(detail);
        }
        drained.push((key.0.as_str(), queue.messages().unwrap_or(0)));
    }
    let messages: u64 = drained.iter().map(|(_, messages)| messages).sum();
    let detail = format!(
        "{} to drain, with about {messages} messages (counts lag by up to 10 s)",
        drained.len()
    );
    findings.push(Finding::new(Level::Info, "", "queues", &detail));
    let vhosts: BTreeSet<&str> = drained.iter().map(|(vhost, _)| *vhost).collect();
    let access = |vhost| check_access(&inventory.definitions, source_user, vhost);
    findings.extend(vhosts.into_iter().filter_map(access));
    findings.extend(delayed_messages(&inventory.exchanges));
    findings.extend(check_protocols(&inventory.connections));
    findings
}

fn check_import(objects: &[Value]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for entry in objects {
        let reason = text(entry, "reason");
        let (level, detail) = match text(entry, "result") {
            "refused" => (Level::Error, format!("the import would be refused: {reason}")),
            "skipped" => (Level::Warning, format!("not imported: {reason}")),
            "changed" => {
                let fields = format_cell(&entry["changed_fields"]);
                (Level::Warning, format!("exists on Leveret; the import changes {fields}"))
            }
            _ => continue,
        };
        findings.push(Finding::new(level, text(entry, "vhost"), text(entry, "object"), &detail));
    }
    let count = |result: &str| objects.iter().filter(|entry| entry["result"] == result).count();
    let [created, changed, unchanged] = ["created", "changed", "unchanged"].map(count);
    let detail = format!("{created} to create, {changed} to change, {unchanged} unchanged");
    findings.push(Finding::new(Level::Info, "", "definitions", &detail));
    findings
}

/// Reports a queue that would get other policy settings than it has. The keys that the import
/// skips are reported with their policy instead.
fn check_policy(queues: &Queues, entry: &Value) -> Option<Finding> {
    const FIELD: &str = "effective_policy_definition";
    let key = queue_key(entry)?;
    // Older versions of RabbitMQ list an empty definition as an array.
    let mut old = queues.get(&key)?.0.get(FIELD)?.as_object().cloned().unwrap_or_default();
    old.retain(|name, _| skip_reason_of_policy_key(name).is_none());
    let (old, new) = (Value::Object(old), entry.get(FIELD)?);
    (old != *new).then(|| {
        let detail = format!("its effective policy changes from {old} to {new}");
        Finding::about(Level::Warning, "queue", &key, &detail)
    })
}

fn queue_warnings(queue: &Queue) -> Vec<&'static str> {
    let flag = &queue.0["arguments"]["x-message-deduplication"];
    let deduplication = (flag == true || flag == "true").then_some(
        "Leveret drops its duplicates; RabbitMQ ignores x-message-deduplication without a plugin",
    );
    if queue.is_stream() {
        let mut warnings = vec![
            "streams are copied from their first message and stay on RabbitMQ; offsets change, and \
             the offsets of consumers are not migrated",
            "arrival times restart on Leveret, which affects max-age and consuming from a time",
        ];
        warnings.extend(queue.has_retention().then_some(
            "Leveret drops the oldest messages at its retention limits, which RabbitMQ exceeds by \
             up to a segment file; to keep all, raise the limits by policy on RabbitMQ first",
        ));
        warnings.extend(deduplication);
        return warnings;
    }
    let has_consumers = queue.consumers() > 0;
    let keeps_waiting = queue.has_sole_consumer() && has_consumers;
    let has_low_delivery_limit =
        queue.delivery_limit().is_some_and(|limit| limit < DEFAULT_DELIVERY_LIMIT);
    let warnings = [
        (
            has_low_delivery_limit,
            "has a low delivery limit, and each lost connection counts against it; RabbitMQ drops \
             a message that exceeds it, so the shovel stops early. Raise the limit by policy",
        ),
        (
            queue.expires().is_some(),
            "can expire on RabbitMQ, with its messages, before its shovel starts, and on Leveret \
             while this command is not running; keep it in use",
        ),
        (queue.messages().is_none(), "has no statistics; the migration waits for them"),
        (queue.has_delayed(), "has delayed retries; the migration waits until they are due"),
        (keeps_waiting, "the shovel waits until its exclusive or single active consumer stops"),
        (has_consumers && !keeps_waiting, "its consumers compete with the shovel"),
        (
            queue.setting("message-ttl").is_some(),
            "its messages can expire on RabbitMQ while they wait, and their TTL restarts on Leveret",
        ),
        (
            queue.has_length_limit(),
            "its length limit applies on Leveret too, and drops messages or blocks the shovel",
        ),
    ];
    let warnings = warnings.into_iter().filter_map(|(applies, detail)| applies.then_some(detail));
    warnings.chain(deduplication).collect()
}

/// `config` lists the settings of a Leveret node. RabbitMQ's API does not describe single messages,
/// so only the shovels can tell whether any is affected.
pub(super) fn message_limits(config: &Value) -> Finding {
    let size = config_value(config, "limits.message_size").unwrap_or_default();
    let detail = format!(
        "stay on RabbitMQ and fail the migration if their body exceeds limits.message_size \
         ({size}), their routing key is not UTF-8, or their headers are nested too deeply"
    );
    Finding::new(Level::Info, "", "messages", &detail)
}

/// The value of `key` in a listing of a node's settings.
pub(super) fn config_value<'a>(config: &'a Value, key: &str) -> Option<&'a str> {
    let setting = elements(config).iter().find(|entry| entry["key"] == key)?;
    Some(text(setting, "value"))
}

fn check_access(definitions: &Value, user: &str, vhost: &str) -> Option<Finding> {
    let is_internal = elements(&definitions["users"]).iter().any(|entry| entry["name"] == user);
    let mut permissions = elements(&definitions["permissions"]).iter();
    let own = permissions.find(|entry| entry["user"] == user && entry["vhost"] == vhost);
    let (level, detail) = match own.map(|entry| text(entry, "read")) {
        Some(".*" | "^.*" | "^.*$") => return None,
        None if !is_internal => (Level::Warning, "is external, so its permissions are not checked"),
        None | Some("" | "^$") => (Level::Error, "cannot read; grant it read permission"),
        Some(_) => (Level::Warning, "may read only some names; other queues block the migration"),
    };
    Some(Finding::new(level, vhost, &format!("RabbitMQ user '{user}'"), detail))
}

pub(super) fn delayed_messages(exchanges: &[Value]) -> Vec<Finding> {
    let finding = |exchange: &Value| {
        let count = exchange["messages_delayed"].as_u64().filter(|count| *count > 0)?;
        let detail = format!(
            "{count} delayed messages cannot be moved yet; run the command again when they are due"
        );
        Some(Finding::about(Level::Warning, "exchange", &queues::key(exchange), &detail))
    };
    exchanges.iter().filter_map(finding).collect()
}

fn check_protocols(connections: &[Value]) -> Vec<Finding> {
    let mut counts: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for connection in connections {
        let protocol = text(connection, "protocol");
        // The plugins of RabbitMQ connect with `Direct 0-9-1`.
        if !protocol.is_empty() && !protocol.ends_with("0-9-1") && protocol != "AMQP 1-0" {
            *counts.entry((text(connection, "vhost"), protocol)).or_default() += 1;
        }
    }
    let finding = |((vhost, protocol), count): ((&str, &str), u64)| {
        let (level, advice) = if protocol.contains("MQTT") {
            (Level::Warning, "needs a listener on Leveret; retained messages are not migrated")
        } else if protocol.contains("STOMP") || protocol.contains("AMQP") {
            (Level::Info, "needs a listener on Leveret")
        } else {
            (Level::Warning, "Leveret does not support")
        };
        let detail = format!("{count} use {protocol}, which {advice}");
        Finding::new(level, vhost, "connections", &detail)
    };
    counts.into_iter().map(finding).collect()
}
