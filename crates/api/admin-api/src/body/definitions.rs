//! Users, virtual hosts, policies and parameters, and the import of definitions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use super::ErrorBody;

/// Prefixes of the policy keys that an import skips, each with the reason.
const UNSUPPORTED_POLICY_KEYS: &[(&str, &str)] = &[
    ("queue-master-locator", "use queue-leader-locator"),
    ("shards-per-node", "the sharding plugin is not supported"),
    ("routing-key", "the sharding plugin is not supported"),
];

/// Why an import skips this key of a policy; `None` if it does not.
pub fn skip_reason_of_policy_key(key: &str) -> Option<&'static str> {
    let found = UNSUPPORTED_POLICY_KEYS.iter().find(|(prefix, _)| key.starts_with(prefix));
    found.map(|(_, reason)| *reason)
}

/// An internal user.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct User {
    pub name: String,
    #[serde(flatten)]
    pub settings: UserSettings,
}

/// Give at most one of `password` and `password_hash`. Without either, the user has no password.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"password": "secret", "tags": ["management"]})))]
pub struct UserSettings {
    /// `management`, `policymaker`, `monitoring`, `administrator` or other tags.
    pub tags: Vec<String>,
    /// Never part of a response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// Base64 of the salt and the hash, or an Argon2id hash in the PHC string format. Empty if the
    /// user has no password.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password_hash: Option<String>,
    /// `rabbit_password_hashing_sha256`, which is the default, `rabbit_password_hashing_sha512`,
    /// `rabbit_password_hashing_md5` or `leveret_password_hashing_argon2id`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hashing_algorithm: Option<String>,
    /// `max-connections` and `max-channels`. A negative value is unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limits: Option<BTreeMap<String, i64>>,
}

/// The hash of a password.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct PasswordHash {
    /// A value for `password_hash`.
    pub ok: String,
}

/// Regular expressions for the names of queues and exchanges. An empty one allows nothing.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"configure": "^orders", "write": ".*", "read": ".*"})))]
pub struct PermissionSettings {
    pub configure: String,
    pub write: String,
    pub read: String,
}

/// Regular expressions for the routing keys of a topic exchange.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"exchange": "events", "write": "^created", "read": ".*"})))]
pub struct TopicPermissionSettings {
    pub exchange: String,
    pub write: String,
    pub read: String,
}

/// The settings of a virtual host. Omitted fields keep their values.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"description": "Order processing", "tags": ["production"]})))]
pub struct VhostSettings {
    pub description: Option<String>,
    pub tags: Option<Vec<String>>,
    /// `classic`, `quorum` or `stream`.
    pub default_queue_type: Option<String>,
    pub protected_from_deletion: Option<bool>,
    /// Whether messages are copied to `amq.rabbitmq.trace`.
    pub tracing: Option<bool>,
    /// Any of the other fields, where older RabbitMQ versions have them.
    pub metadata: Option<Map<String, Value>>,
}

/// The settings of a policy or operator policy.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"pattern": "^orders", "definition": {"max-length": 100_000}})))]
pub struct PolicySettings {
    /// A regular expression for the names of queues or exchanges.
    pub pattern: String,
    /// Settings such as `max-length`, `message-ttl` (milliseconds) or `dead-letter-exchange`.
    pub definition: Map<String, Value>,
    /// `all`, which is the default, `exchanges`, `queues`, `classic_queues`, `quorum_queues` or
    /// `streams`.
    #[serde(default, rename = "apply-to")]
    pub apply_to: String,
    /// Of the matching policies, the one with the highest priority applies.
    #[serde(default)]
    pub priority: i64,
    /// The policymaker who has set the dead letter keys, which then skip exclusive queues and MQTT
    /// sessions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// The value of a limit.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"value": 1000})))]
pub struct LimitValue {
    /// A negative value is unlimited.
    pub value: i64,
}

/// A parameter of a virtual host.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Parameter {
    /// `shovel`, `federation-upstream`, `federation-upstream-set`, `vhost-limits` or `operator_policy`. An
    /// import skips others.
    pub component: String,
    /// Absent in the definitions of a single virtual host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vhost: Option<String>,
    pub name: String,
    pub value: Value,
    /// The user who created a shovel or an upstream without being an administrator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<Value>,
}

/// The value of a parameter or global parameter.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(
    json!({"value": {"pattern": "^orders", "definition": {"max-length": 100_000}}}),
    json!({"value": {
        "src-uri": "amqp://", "src-queue": "orders", "dest-uri": "amqp://", "dest-queue": "archive",
    }}),
))]
pub struct ParameterValue {
    /// Any value except null. For `operator_policy` it is the body of a policy, for `vhost-limits`
    /// the limits by name, and for shovels and federation what the manual describes.
    pub value: Value,
}

/// The result of a partial import.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ImportResult {
    pub skipped: Vec<SkippedDefinition>,
}

/// One line of the response to an import with `progress=true`. The last has `skipped` or `error`.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ImportProgress {
    /// The objects that have been imported, skipped or found unchanged.
    pub done: usize,
    pub total: usize,
    /// Null until the import is complete.
    pub skipped: Option<Vec<SkippedDefinition>>,
    /// Why the import has stopped. Its earlier changes remain.
    pub error: Option<ErrorBody>,
    /// In the last line, the nodes that have not applied the changes.
    pub nodes_behind: Vec<String>,
}

/// An object that is not imported.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SkippedDefinition {
    /// The type and name, such as `queue 'orders'`.
    pub object: String,
    /// Empty for cluster-wide objects.
    pub vhost: String,
    pub reason: String,
}

/// The predicted result of a definitions import.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ImportDryRun {
    /// False if an object is `refused`. The import would then apply the objects before the first
    /// refused one, and fail with 400.
    pub would_succeed: bool,
    /// In the order of the import, after the objects that are unsupported or have reserved names.
    pub objects: Vec<ImportDryRunObject>,
}

/// The predicted result of importing one object.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ImportDryRunObject {
    /// The type and name, such as `queue 'orders'`.
    pub object: String,
    /// Null for cluster-wide objects.
    pub vhost: Option<String>,
    pub result: ImportDryRunResult,
    /// The names of the fields that would change. A `password` always changes `password_hash`,
    /// because it gets a new salt.
    pub changed_fields: Vec<String>,
    /// Why the object is `skipped` or `refused`.
    pub reason: Option<String>,
    /// For a queue that would exist, its policy merged with its operator policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effective_policy_definition: Option<Map<String, Value>>,
}

/// An import continues after a `skipped` object, and stops at a `refused` one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImportDryRunResult {
    Created,
    Changed,
    Unchanged,
    Skipped,
    Refused,
}
