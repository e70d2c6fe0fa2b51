//! Features that every node must support before any node may use them.
//!
//! A release has a *feature level*, which equals its highest queue state machine version. Nodes
//! announce it when they connect. The node that proposes a command checks the levels; applying a
//! command never depends on them.

use crate::checks::arguments::requested_kind;
use crate::command::{Command, DeclareExchange, JournalChange};
use crate::objects::exchange::ExchangeKind;
use crate::objects::queue::QueueKind;
use crate::{deduplication, effective};

/// A feature that release 0.2.0 lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Feature {
    /// A plural noun for error messages.
    pub name: &'static str,
    /// The lowest feature level that includes the feature.
    pub level: u8,
    /// The version of the commands that use the feature.
    pub(crate) command_version: u8,
}

impl Feature {
    pub const DELAYED_EXCHANGES: Self =
        Self { name: "delayed exchanges", level: 3, command_version: 2 };
    pub const FEDERATION_UPSTREAMS: Self =
        Self { name: "federation upstream exchanges", level: 3, command_version: 2 };
    /// Release 0.2.0 would store the argument, but not deduplicate.
    pub const DEDUPLICATION: Self =
        Self { name: "deduplicating queues", level: 3, command_version: 1 };
    pub const DEDUPLICATION_POLICIES: Self =
        Self { name: "deduplication policies", level: 3, command_version: 2 };
    pub const STREAMS: Self = Self { name: "streams", level: 3, command_version: 2 };
    /// Release 0.2.0 would store the parameter, but neither run nor list the shovel.
    pub const SHOVELS: Self = Self { name: "shovels", level: 3, command_version: 1 };
}

impl Command {
    /// The newest feature that the command uses, if any.
    pub fn required_feature(&self) -> Option<Feature> {
        match self {
            Self::DeclareExchange(declare) => declare.required_feature(),
            Self::ChangeJournal(JournalChange::Adopt { exchanges, .. }) => {
                let features = exchanges.iter().filter_map(DeclareExchange::required_feature);
                features.max_by_key(|feature| feature.level)
            }
            Self::PutParameter(parameter) if &*parameter.component == "shovel" => {
                Some(Feature::SHOVELS)
            }
            Self::DeclareQueue(declare)
                if requested_kind(&declare.arguments) == QueueKind::Stream =>
            {
                Some(Feature::STREAMS)
            }
            Self::PutVhost(vhost)
                if vhost.default_queue_type.as_deref() == Some(QueueKind::Stream.as_str()) =>
            {
                Some(Feature::STREAMS)
            }
            // Release 0.2.0 accepts the key only in regular policies.
            Self::PutOperatorPolicy(policy)
                if policy.definition.contains_key(effective::MAX_AGE_KEY) =>
            {
                Some(Feature::STREAMS)
            }
            Self::DeclareQueue(declare) if deduplication::is_requested(&declare.arguments) => {
                Some(Feature::DEDUPLICATION)
            }
            Self::PutPolicy(policy) if deduplication::is_in_policy(&policy.definition) => {
                Some(Feature::DEDUPLICATION_POLICIES)
            }
            _ => None,
        }
    }
}

impl DeclareExchange {
    /// Whether this declares an `x-delayed-message` exchange.
    pub fn is_delayed(&self) -> bool {
        *self.kind == *ExchangeKind::Delayed.as_str()
    }

    fn required_feature(&self) -> Option<Feature> {
        match ExchangeKind::parse(&self.kind)? {
            ExchangeKind::Delayed => Some(Feature::DELAYED_EXCHANGES),
            ExchangeKind::FederationUpstream => Some(Feature::FEDERATION_UPSTREAMS),
            _ => None,
        }
    }
}
