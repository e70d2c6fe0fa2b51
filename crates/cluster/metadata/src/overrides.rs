//! The settings that an operator has changed on one queue. From cluster version 2.
//!
//! An override replaces the argument and the policy key of its name. The operator policy still limits
//! it. The value [`NONE`] switches the setting off.

use serde_json::{Map, Value};

use crate::objects::queue::{Queue, QueueKind};
use crate::refusal::{Refusal, Result};
use crate::scheduling::{KEYS, Key};
use crate::{arguments, checks, spelling};

/// The value of an override that removes a limit.
pub const NONE: &str = "none";
/// Each paused key is part of the queue's metadata and settings.
pub const MAX_PAUSED_GROUPS: usize = 256;

/// RabbitMQ's settings that can be changed.
const OTHER_KEYS: [&str; 7] = [
    "delayed-retry-type",
    "delayed-retry-min",
    "delayed-retry-max",
    "delivery-limit",
    "consumer-timeout",
    "max-length",
    "max-length-bytes",
];

/// The settings that can be changed, by policy key.
pub fn keys() -> impl Iterator<Item = &'static str> {
    OTHER_KEYS.into_iter().chain(KEYS.iter().map(Key::name))
}

/// Validates an override, or with `null` its removal.
pub(crate) fn check(kind: QueueKind, key: &str, value: &Value) -> Result {
    if !keys().any(|known| known == key) {
        let all = || format!("expected one of {}", keys().collect::<Vec<_>>().join(", "));
        let advice =
            spelling::meant(key, keys()).map_or_else(all, |it| format!("did you mean {it}?"));
        return Err(Refusal::invalid(format!("cannot change the setting '{key}'; {advice}")));
    }
    if value.is_null() || value == NONE {
        return Ok(());
    }
    if Key::find(key).is_some_and(Key::is_for_groups) && !kind.capabilities().message_groups {
        return Err(Refusal::invalid(format!(
            "{key} needs a quorum queue, which has message groups"
        )));
    }
    let refuse = |problem| Refusal::invalid(format!("cannot change {key}: {problem}"));
    checks::policy::check_value(key, value, false).map(drop).map_err(refuse)
}

impl Queue {
    /// An integer argument, or the override that replaces it.
    pub(crate) fn own_integer(&self, argument: &str) -> Option<i64> {
        match self.override_of(argument) {
            Some(value) => value.as_i64(),
            None => arguments::integer(&self.arguments, argument),
        }
    }

    /// Whether the queue itself says anything about the setting of an integer argument.
    pub(crate) fn sets(&self, argument: &str) -> bool {
        self.override_of(argument).is_some() || self.own_integer(argument).is_some()
    }

    /// Whether the node's default applies if the queue has no consumer timeout.
    pub fn takes_default_timeout(&self) -> bool {
        self.override_of("x-consumer-timeout").is_none()
    }

    pub(crate) fn override_of(&self, argument: &str) -> Option<&Value> {
        self.overrides.get(argument.strip_prefix("x-")?)
    }

    /// Applies the overrides to `settings`, which are by policy key.
    pub(crate) fn apply_overrides(&self, settings: &mut Map<String, Value>) {
        settings.extend(self.overrides.clone());
        settings.retain(|_, value| value != NONE);
    }
}
