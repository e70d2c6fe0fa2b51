//! Reports what will behave differently on Leveret although its definition stays the same.

use std::collections::BTreeSet;

use admin_api::body::definitions::skip_reason_of_policy_key;
use serde_json::{Map, Value};

use super::check::{Finding, Inventory, Level, config_value};
use super::queues::Queue;
use super::text;
use crate::client::elements;

/// RabbitMQ's major and minor version.
pub(super) type Version = (u32, u32);

/// RabbitMQ's default. Its HTTP API does not report the configured value.
const DEFAULT_CONSUMER_TIMEOUT: &str = "30m";
/// Prefixes of the settings that only RabbitMQ applies, besides those that an import skips.
const IGNORED: &str = "consumer-disconnected-timeout stream-";
/// Prefixes of the settings that only Leveret applies.
const ADDED: &str =
    "group- delivery-rate delivery-burst max-unacked delayed-retry-multiplier delayed-retry-jitter";

/// `definitions` are those to import, and `config` lists the settings of a Leveret node.
pub(super) fn check(inventory: &Inventory, definitions: &Value, config: &Value) -> Vec<Finding> {
    let (queues, version) = (&inventory.queues, inventory.version);
    let mut findings = Vec::new();
    let mut restricted = BTreeSet::new();
    for entry in elements(&definitions["topic_permissions"]) {
        let [vhost, exchange, user] = ["vhost", "exchange", "user"].map(|name| text(entry, name));
        if entry["write"] != ".*" {
            restricted.insert((vhost, exchange));
            let detail = format!(
                "its topic permission for '{exchange}' also applies when it declares a dead letter \
                 route, an alternate exchange or an exchange binding that leads there"
            );
            findings.push(Finding::new(Level::Warning, vhost, &format!("user '{user}'"), &detail));
        }
    }
    let timeout = config_value(config, "consumer_timeout").unwrap_or("none");
    for (key, queue) in queues.iter().filter(|(_, queue)| queue.0["exclusive"] != true) {
        let mut changes = behaviours(queue, version);
        changes.extend(settings(queue, version).chain(consumer_timeout(queue, version, timeout)));
        let exchange = queue.value("dead-letter-exchange").and_then(Value::as_str);
        if exchange.is_some_and(|name| restricted.contains(&(key.0.as_str(), name))) {
            changes.push("topic permissions limit who may declare its dead letter route".into());
        }
        if !changes.is_empty() {
            findings.push(Finding::about(Level::Warning, "queue", key, &changes.join("; ")));
        }
    }
    findings
}

/// `configured` is Leveret's `consumer_timeout`.
fn consumer_timeout(queue: &Queue, version: Version, configured: &str) -> Option<String> {
    let own = queue.setting("consumer-timeout").map(|millis| format!("{millis}ms"));
    let applied = queue.is_quorum() || version < (4, 3);
    let old = if applied { own.as_deref().unwrap_or(DEFAULT_CONSUMER_TIMEOUT) } else { "none" };
    let new = if queue.is_stream() { "none" } else { own.as_deref().unwrap_or(configured) };
    let origin = if old == DEFAULT_CONSUMER_TIMEOUT { " (RabbitMQ's default)" } else { "" };
    (old != new).then(|| format!("its consumer timeout changes from {old}{origin} to {new}"))
}

/// The arguments and policy keys that only one of the brokers applies.
fn settings(queue: &Queue, version: Version) -> impl Iterator<Item = String> {
    let keys = |field: &str| queue.0[field].as_object().into_iter().flat_map(Map::keys);
    let arguments = keys("arguments").filter_map(|key| Some((key, key.strip_prefix("x-")?)));
    let policy = keys("effective_policy_definition").map(|key| (key, key.as_str()));
    arguments.chain(policy).filter_map(move |(key, name)| {
        let is_in = |prefixes: &str| prefixes.split(' ').any(|prefix| name.starts_with(prefix));
        if is_in(ADDED) || (version < (4, 3) && name.starts_with("delayed-retry-")) {
            Some(format!("{key} takes effect, which RabbitMQ ignores"))
        } else {
            let is_ignored = is_in(IGNORED) || skip_reason_of_policy_key(key).is_some();
            is_ignored.then(|| format!("{key} has no effect"))
        }
    })
}

fn behaviours(queue: &Queue, version: Version) -> Vec<String> {
    let has = |name: &str| queue.value(name).is_some();
    let (is_quorum, has_limit) = (queue.is_quorum(), queue.delivery_limit().is_some());
    let is_old_quorum = is_quorum && version < (4, 3);
    let drops_by_priority = queue.drops_head() && (is_quorum || has("max-priority"));
    let changes = [
        (is_quorum && !has_limit && !has("delivery-limit"), "it gets a delivery limit of 20"),
        (is_old_quorum && has_limit, "basic.nack no longer counts against its delivery limit"),
        (is_old_quorum, "it delivers strictly by priority, from 31 to 0"),
        (drops_by_priority, "its length limit drops messages of the lowest priority first"),
        (is_quorum && has("max-length-bytes"), "only bodies count towards max-length-bytes"),
        (has("dead-letter-exchange"), "its dead letters wait for a confirm, and can arrive twice"),
    ];
    changes.into_iter().filter(|(applies, _)| *applies).map(|(_, change)| change.into()).collect()
}
