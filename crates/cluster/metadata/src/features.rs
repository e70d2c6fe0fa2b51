//! The commands that need a newer [cluster version](model::version).
//!
//! The node that proposes a command checks the version. That suffices, because it never decreases.

use crate::command::{Command, DeclareExchange};
use crate::objects::exchange::SCHEDULE_EXCHANGE;
use crate::refusal::{Refusal, Result};
use crate::state::State;
use crate::{copies, federation, scheduling};

/// A command, field or value that older releases do not know.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Feature {
    /// A plural noun for error messages.
    name: &'static str,
    /// The lowest cluster version that includes the feature.
    pub(crate) version: u8,
    is_used_by: fn(&Command) -> bool,
}

/// The features above the initial version, newest first.
const FEATURES: &[Feature] = &[
    Feature {
        name: "federation upstreams and policies",
        version: model::version::V2,
        is_used_by: |command| match command {
            Command::PutPolicy(it) => federation::selection(&it.definition).is_some(),
            Command::PutParameter(it) => it.component.starts_with(federation::UPSTREAM),
            _ => false,
        },
    },
    Feature {
        name: "scheduled messages",
        version: model::version::V2,
        is_used_by: |command| {
            matches!(command,
                Command::DeclareExchange(DeclareExchange { name, .. }) | Command::DeleteExchange { name, .. }
                if &**name == SCHEDULE_EXCHANGE)
        },
    },
    Feature {
        name: "changes of queue settings and pauses of groups",
        version: model::version::V2,
        is_used_by: |command| {
            matches!(command, Command::ChangeQueue { .. } | Command::SetGroupPaused { .. })
        },
    },
    Feature {
        name: scheduling::V2_SETTINGS,
        version: model::version::V2,
        is_used_by: |command| {
            matches!(command, Command::PutPolicy(it) | Command::PutOperatorPolicy(it)
                if scheduling::needs_version_2(&it.definition))
        },
    },
    Feature {
        name: "conversions of classic queues",
        version: model::version::V2,
        is_used_by: |command| matches!(command, Command::Convert(_)),
    },
    Feature {
        name: "ha-mode policies",
        version: model::version::V2,
        is_used_by: |command| {
            matches!(command, Command::PutPolicy(it) | Command::PutOperatorPolicy(it)
                if copies::has_mirroring_keys(&it.definition))
        },
    },
    Feature {
        name: "home nodes of replicated queues",
        version: model::version::V2,
        is_used_by: |command| matches!(command, Command::SetHomes(_)),
    },
    Feature {
        name: "dead letter policies of policymakers",
        version: model::version::V2,
        is_used_by: |command| matches!(command, Command::PutPolicy(it) | Command::PutOperatorPolicy(it) if it.owner.is_some()),
    },
    Feature {
        name: "messages that were set aside",
        version: model::version::V2,
        is_used_by: |command| matches!(command, Command::DeclareQueue(it) if &*it.name == model::set_aside::QUEUE),
    },
    Feature {
        name: "stored steps of MQTT QoS 2",
        version: model::version::V2,
        is_used_by: |command| matches!(command, Command::SaveSession { .. }),
    },
];

impl Command {
    /// The newest feature that the command uses, if any.
    pub(crate) fn required_feature(&self) -> Option<Feature> {
        match self {
            Self::Fenced { command, .. } => command.required_feature(),
            Self::Atomic(parts) => {
                parts.iter().filter_map(Self::required_feature).max_by_key(|it| it.version)
            }
            _ => FEATURES.iter().copied().find(|feature| (feature.is_used_by)(self)),
        }
    }
}

impl State {
    /// Checks that the cluster version includes everything that `command` uses.
    ///
    /// # Errors
    /// 406 (HTTP 400), naming the feature.
    pub fn check_features(&self, command: &Command) -> Result {
        command.required_feature().map_or(Ok(()), |it| self.require_version(it.version, it.name))
    }

    /// Checks that the cluster has reached the `version` that adds `features`, a plural noun.
    ///
    /// # Errors
    /// 406 (HTTP 400).
    pub fn require_version(&self, version: u8, features: &str) -> Result {
        if version <= self.version() {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "{features} are not available until the upgrade is finalised; upgrade all nodes, and \
             run `leveretctl enable_feature_flag all`"
        )))
    }
}
