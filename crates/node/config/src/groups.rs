//! The defaults of new virtual hosts, whose keys form groups with an ID of the operator's choice.

use metadata::objects::policy::ApplyTo;
use metadata::pattern::Matcher;
use metadata::vhost_defaults::VhostDefaults;

use super::keys::Key;
use super::range::{TEXT, millis};
use super::value::{Kind, Value};
use super::{EffectiveConfig, Reject};

const LIMIT: Kind = Kind::Count { min: 0, max: 1_000_000_000, unlimited: true };
const COUNT: Kind = Kind::Count { min: 1, max: 1_000_000_000_000, unlimited: false };
const BYTES: Kind = Kind::Size { min: 1, max: 1 << 50, percent: false };
/// Excludes 0, which is also the value of `"none"` and would discard every message.
const TTL: Kind = millis(1, 10 * 365 * 24 * 3_600_000).kind;
const APPLY_TO: Kind =
    Kind::OneOf(&["all", "queues", "classic_queues", "quorum_queues", "streams"]);

/// The third component of each name stands for the ID. These keys have no defaults.
pub(super) const KEYS: &[Key] = &[
    key("default_limits.vhosts.ID.pattern", TEXT.kind),
    key("default_limits.vhosts.ID.max_connections", LIMIT),
    key("default_limits.vhosts.ID.max_queues", LIMIT),
    key("default_limits.vhosts.ID.max_storage_bytes", BYTES),
    key("default_policies.operator.ID.vhost_pattern", TEXT.kind),
    key("default_policies.operator.ID.queue_pattern", TEXT.kind),
    key("default_policies.operator.ID.apply_to", APPLY_TO),
    key("default_policies.operator.ID.expires", TTL),
    key("default_policies.operator.ID.message_ttl", TTL),
    key("default_policies.operator.ID.max_length", COUNT),
    key("default_policies.operator.ID.max_length_bytes", BYTES),
    key("default_policies.operator.ID.max_in_memory_length", COUNT),
    key("default_policies.operator.ID.max_in_memory_bytes", BYTES),
    key("default_policies.operator.ID.delivery_limit", COUNT),
    key("default_policies.operator.ID.classic_queues.queue_version", COUNT),
];

const fn key(name: &'static str, kind: Kind) -> Key {
    Key { name, kind, default: "", description: &[], reloadable: false, secret: false }
}

/// Returns the key that `name` is an instance of, and the ID of its group.
pub(super) fn find(name: &str) -> Option<(&'static Key, &str)> {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
    let id = name.split('.').nth(2).filter(|id| (1..=255).contains(&id.len()))?;
    let key = KEYS.iter().find(|key| key.name.replace("ID", id) == name)?;
    id.chars().all(is_allowed).then_some((key, id))
}

impl EffectiveConfig {
    pub(super) fn vhost_defaults(&self, reject: Reject<'_>) -> VhostDefaults {
        let mut defaults = VhostDefaults::default();
        for (name, setting) in &self.settings {
            let Some((_, id)) = find(name) else { continue };
            let is_limit = name.starts_with("default_limits");
            let groups = if is_limit { &mut defaults.limits } else { &mut defaults.policies };
            let group = groups.entry(id.into()).or_default();
            let field = name.rsplit('.').next().unwrap_or_default();
            let number = match &setting.value {
                Value::Text(text) if field == "apply_to" => {
                    group.apply_to = ApplyTo::parse(text).unwrap_or_default();
                    continue;
                }
                Value::Text(text) => {
                    match Matcher::pattern(text) {
                        Err(error) => reject(name, &format!("invalid pattern: {error}")),
                        _ if field == "queue_pattern" => group.queue_pattern = Some(text.clone()),
                        _ => group.vhost_pattern.clone_from(text),
                    }
                    continue;
                }
                Value::Count(Some(number)) | Value::Size(number) => number.cast_signed(),
                Value::Duration(Some(time)) => i64::try_from(time.as_millis()).unwrap_or(i64::MAX),
                // "unlimited"
                _ => -1,
            };
            group.values.insert(field.replace('_', "-"), number.into());
        }
        for (id, _) in defaults.policies.iter().filter(|(_, group)| group.values.is_empty()) {
            let prefix = format!("default_policies.operator.{id}.");
            for name in self.settings.keys().filter(|name| name.starts_with(&prefix)).take(1) {
                reject(name, &format!("the policy is empty; add a key such as {prefix}max_length"));
            }
        }
        defaults
    }
}
