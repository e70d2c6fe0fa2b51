//! Policies: settings for all queues and exchanges whose name matches a pattern.

use model::mqtt::is_subscription_queue;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use strum::VariantArray;

use crate::arguments;
use crate::objects::Name;
use crate::objects::queue::{Queue, QueueKind};

/// A policy or operator policy. The two kinds have separate namespaces.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Policy {
    pub vhost: Name,
    pub name: Name,
    /// A regular expression over names.
    pub pattern: String,
    #[serde(rename = "apply-to")]
    pub apply_to: ApplyTo,
    /// The settings, for example `{"max-length": 10}`.
    pub definition: Map<String, Value>,
    /// Only the matching policy with the highest priority applies.
    pub priority: i64,
    /// The policymaker who has set the dead letter or federation keys, which are then confined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Name>,
}

impl Policy {
    /// Whether the policy is meant for this queue, if its pattern matches.
    ///
    /// RabbitMQ has no internal queues, so a pattern such as `.*` is not meant for them. It must
    /// spell out the start of their name.
    pub fn covers_queue(&self, kind: QueueKind, name: &str) -> bool {
        let mut prefixes =
            ["amq.delayed", model::mqtt::RETAINED_QUEUE, model::set_aside::QUEUE].into_iter();
        let internal = prefixes.find(|prefix| name.starts_with(prefix));
        self.apply_to.covers_queue(kind)
            && internal.is_none_or(|prefix| self.pattern.replace('\\', "").contains(prefix))
    }

    /// The definition, without the keys by which its owner would take the messages of `queue`.
    pub(crate) fn definition_for(&self, queue: &Queue) -> Map<String, Value> {
        let mut definition = self.definition.clone();
        if self.owner.is_none() {
            return definition;
        }
        // No permission lets a user read another's exclusive queue or MQTT session. A queue records
        // only the name of its user, who may belong to another backend than the policy's owner.
        if queue.exclusive_owner.is_some() || is_subscription_queue(&queue.name) {
            definition.retain(|key, _| !key.starts_with("dead-letter-"));
        }
        // The owner's permission was checked only for the exchange that the policy names.
        let named = definition.get("dead-letter-exchange").and_then(Value::as_str);
        let argument = arguments::string(&queue.arguments, "x-dead-letter-exchange");
        if argument.is_some_and(|argument| named != Some(&argument)) {
            definition.remove("dead-letter-routing-key");
        }
        definition
    }
}

/// The object types that a policy applies to.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Default,
    Serialize,
    Deserialize,
    strum::IntoStaticStr,
    VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum ApplyTo {
    /// Exchanges and queues.
    #[default]
    All,
    Exchanges,
    /// Queues of every type.
    Queues,
    ClassicQueues,
    QuorumQueues,
    Streams,
}

impl ApplyTo {
    /// Every value, in the order in which RabbitMQ lists them.
    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.first_chunk().unwrap();

    /// Returns the name used in the HTTP API.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|value| value.as_str() == name)
    }

    pub fn covers_queue(self, kind: QueueKind) -> bool {
        let specific = match kind {
            QueueKind::Classic => Self::ClassicQueues,
            QueueKind::Quorum => Self::QuorumQueues,
            QueueKind::Stream => Self::Streams,
        };
        [Self::All, Self::Queues, specific].contains(&self)
    }

    pub fn covers_exchanges(self) -> bool {
        matches!(self, Self::All | Self::Exchanges)
    }
}
