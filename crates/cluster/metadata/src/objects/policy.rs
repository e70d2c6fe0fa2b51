//! Policies: settings for all queues and exchanges whose name matches a pattern.

use serde::{Deserialize, Serialize};

use crate::objects::Name;
use crate::objects::queue::QueueKind;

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
    pub definition: serde_json::Map<String, serde_json::Value>,
    /// Only the matching policy with the highest priority applies.
    pub priority: i64,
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
}

/// The object types that a policy applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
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
    pub const ALL: [Self; 6] = [
        Self::All,
        Self::Exchanges,
        Self::Queues,
        Self::ClassicQueues,
        Self::QuorumQueues,
        Self::Streams,
    ];

    /// Returns the name used in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Exchanges => "exchanges",
            Self::Queues => "queues",
            Self::ClassicQueues => "classic_queues",
            Self::QuorumQueues => "quorum_queues",
            Self::Streams => "streams",
        }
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
