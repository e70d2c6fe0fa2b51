//! Names the object that a command of an import or restore changes.

use std::fmt;

use crate::command::{Command, JournalChange};
use crate::objects::Name;

/// An object as errors name it, such as `queue 'orders' in vhost '/'`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectName {
    /// The type and name, such as `queue 'orders'`.
    pub label: String,
    /// `None` for cluster-wide objects.
    pub vhost: Option<Name>,
}

impl ObjectName {
    pub fn new(kind: &str, name: &str, vhost: Option<&Name>) -> Self {
        Self { label: format!("{kind} '{name}'"), vhost: vhost.cloned() }
    }

    /// Names all bindings between two objects.
    pub fn binding(source: &str, destination: &str, vhost: Option<&Name>) -> Self {
        Self { label: format!("binding {source} -> {destination}"), vhost: vhost.cloned() }
    }
}

impl fmt::Display for ObjectName {
    /// Escapes control characters, so that the name can be printed and typed.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let vhost = self.vhost.as_ref().map(|vhost| format!(" in vhost '{vhost}'"));
        self.label.chars().chain(vhost.unwrap_or_default().chars()).try_for_each(|c| {
            if c.is_control() { write!(f, "{}", c.escape_default()) } else { write!(f, "{c}") }
        })
    }
}

impl Command {
    /// The object that the command changes. Commands that no import or restore submits are not
    /// told apart.
    pub fn object_name(&self) -> ObjectName {
        let named = ObjectName::new;
        match self {
            Self::PutVhost(put) => named("vhost", &put.name, None),
            Self::PutVhostLimit { vhost, limit, .. } => named("limit", limit.as_str(), Some(vhost)),
            Self::PutUser(put) => named("user", &put.name, None),
            Self::PutUserLimit { user, limit, .. } => {
                named(&format!("limit '{}' of user", limit.as_str()), user, None)
            }
            Self::PutPermission(put) => named("permission of", &put.user, Some(&put.vhost)),
            Self::DeletePermission { vhost, user } => named("permission of", user, Some(vhost)),
            Self::PutTopicPermission(put) => {
                named("topic permission of", &put.user, Some(&put.vhost))
            }
            Self::DeclareExchange(put) => named("exchange", &put.name, Some(&put.vhost)),
            Self::DeleteExchange { vhost, name, .. } => named("exchange", name, Some(vhost)),
            Self::DeclareQueue(put) => named("queue", &put.name, Some(&put.vhost)),
            Self::DeleteQueue { vhost, name, .. }
            | Self::SetQueuePaused { vhost, name, .. }
            | Self::SetGroupPaused { vhost, name, .. }
            | Self::ChangeQueue { vhost, name, .. } => named("queue", name, Some(vhost)),
            Self::Bind(put) => {
                ObjectName::binding(&put.source, put.destination.name(), Some(&put.vhost))
            }
            Self::PutPolicy(put) => named("policy", &put.name, Some(&put.vhost)),
            Self::DeletePolicy { vhost, name } => named("policy", name, Some(vhost)),
            Self::PutOperatorPolicy(put) => named("operator policy", &put.name, Some(&put.vhost)),
            Self::DeleteOperatorPolicy { vhost, name } => {
                named("operator policy", name, Some(vhost))
            }
            Self::PutParameter(put) => {
                named("parameter", &format!("{}/{}", put.component, put.name), Some(&put.vhost))
            }
            Self::PutGlobalParameter(put) => named("global parameter", &put.name, None),
            Self::ChangeJournal(JournalChange::Create { name, .. }) => named("journal", name, None),
            Self::Atomic(_) => {
                ObjectName { label: "the policies and declarations".to_owned(), vhost: None }
            }
            _ => ObjectName { label: "the metadata".to_owned(), vhost: None },
        }
    }
}
