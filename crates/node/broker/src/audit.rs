//! The audit log: which user changed users, permissions, vhosts, policies, limits or parameters,
//! paused a queue, or reconfigured or stopped a node.
//!
//! Entries have the log target `audit` and are written by the node that received the request.

use admin_api::request::{AdminRequest, SetConfig};
use config::keys;
use metadata::command::Command;
use metadata::objects::limit::{UserLimit, VhostLimit};
use metadata::objects::policy::Policy;
use metadata::refusal::{Refusal, RefusalKind};
use metadata::state::State;

/// A change in progress. It is logged on drop, because the change still happens if the client
/// disconnects and its request is cancelled.
#[derive(Debug)]
pub(crate) struct Entry<'a> {
    changes: Vec<String>,
    by: &'a str,
    outcome: &'static str,
}

impl<'a> Entry<'a> {
    pub(crate) fn begin(state: &State, command: &Command, by: &'a str) -> Self {
        let parts = if let Command::Atomic(parts) = command {
            parts
        } else {
            std::slice::from_ref(command)
        };
        let changes = parts.iter().filter_map(|part| describe(state, part)).collect();
        Self { changes, by, outcome: "unknown" }
    }

    /// Also logs the request at once, for a change that may silence the log or end the process.
    pub(crate) fn announce(request: &AdminRequest, node: &str, by: &'a str) -> Self {
        let action = match request {
            AdminRequest::ReloadConfig(_) => "reload configuration of".to_owned(),
            AdminRequest::Reset(it) => format!("reset the node, to join {:?}", it.seed),
            AdminRequest::Shutdown(_) => "shut down".to_owned(),
            AdminRequest::SetConfig(SetConfig { key, value })
                if keys::find(key).is_some_and(|key| key.reloadable) =>
            {
                format!("set {key:?} to {value:?} on")
            }
            // Other keys are refused, and may hold secrets.
            AdminRequest::SetConfig(SetConfig { key, .. }) => format!("set {key:?} on"),
            other => format!("run {other:?} on"),
        };
        let change = format!("{action} node {node:?}");
        tracing::info!(target: "audit", by, outcome = "requested", "{change:.4096}");
        Self { changes: vec![change], by, outcome: "unknown" }
    }

    pub(crate) fn finish(mut self, refusal: Option<&Refusal>) {
        match refusal {
            None => self.outcome = "applied",
            // A proposal that timed out may still be committed.
            Some(refusal) if refusal.kind == RefusalKind::Unavailable => {}
            Some(_) => self.outcome = "refused",
        }
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        for change in &self.changes {
            tracing::info!(target: "audit", by = self.by, outcome = self.outcome, "{change:.4096}");
        }
    }
}

/// Describes an audited command. Leaves out password hashes and the values of parameters, which
/// may contain credentials.
fn describe(state: &State, command: &Command) -> Option<String> {
    Some(match command {
        Command::PutUser(user) => {
            let verb = match state.user(&user.name) {
                None => "create",
                Some(old) if old.password_hash == user.password_hash => "update",
                Some(_) => "set password of",
            };
            format!("{verb} user {:?} with tags {:?}", user.name, user.tags)
        }
        Command::DeleteUser { name } => format!("delete user {name:?}"),
        Command::PutVhost(vhost) => {
            let verb = if state.vhost(&vhost.name).is_some() { "update" } else { "create" };
            let (name, protected, tracing) = (&vhost.name, vhost.protected, vhost.tracing);
            format!("{verb} vhost {name:?}: protected {protected}, tracing {tracing}")
        }
        Command::DeleteVhost { name } => format!("delete vhost {name:?}"),
        Command::SetTracing { vhost, enabled } => {
            format!("update vhost {vhost:?}: tracing {enabled}")
        }
        Command::SetQueuePaused { vhost, name, paused } => {
            let verb = if *paused { "pause" } else { "resume" };
            format!("{verb} queue {name:?} in vhost {vhost:?}")
        }
        Command::SetGroupPaused { vhost, name, group, paused } => {
            let verb = if *paused { "pause" } else { "resume" };
            format!("{verb} group {group:?} of queue {name:?} in vhost {vhost:?}")
        }
        Command::ChangeQueue { vhost, name, changes } => {
            format!("change queue {name:?} in vhost {vhost:?}: {}", serde_json::json!(changes))
        }
        Command::PutPermission(new) => format!(
            "set permissions of user {:?} in vhost {:?}: configure {:?}, write {:?}, read {:?}",
            new.user, new.vhost, new.configure, new.write, new.read
        ),
        Command::DeletePermission { vhost, user } => {
            format!("clear permissions of user {user:?} in vhost {vhost:?}")
        }
        Command::PutTopicPermission(new) => format!(
            "set topic permissions of user {:?} in vhost {:?} on {:?}: write {:?}, read {:?}",
            new.user, new.vhost, new.exchange, new.write, new.read
        ),
        Command::DeleteTopicPermission { vhost, user, exchange } => {
            let on = exchange.as_ref().map_or("all exchanges".into(), |name| format!("{name:?}"));
            format!("clear topic permissions of user {user:?} in vhost {vhost:?} on {on}")
        }
        Command::PutPolicy(policy) => format!("set {}", describe_policy(policy)),
        Command::PutOperatorPolicy(policy) => format!("set operator {}", describe_policy(policy)),
        Command::DeletePolicy { vhost, name } => {
            format!("delete policy {name:?} in vhost {vhost:?}")
        }
        Command::DeleteOperatorPolicy { vhost, name } => {
            format!("delete operator policy {name:?} in vhost {vhost:?}")
        }
        Command::PutVhostLimit { vhost, limit, value } => {
            format!("set {} of vhost {vhost:?} to {value}", limit.as_str())
        }
        Command::DeleteVhostLimit { vhost, limit } => {
            format!("clear {} of vhost {vhost:?}", limit.map_or("all limits", VhostLimit::as_str))
        }
        Command::PutUserLimit { user, limit, value } => {
            format!("set {} of user {user:?} to {value}", limit.as_str())
        }
        Command::DeleteUserLimit { user, limit } => {
            format!("clear {} of user {user:?}", limit.map_or("all limits", UserLimit::as_str))
        }
        Command::PutParameter(new) => {
            format!("set parameter {:?} of {:?} in vhost {:?}", new.name, new.component, new.vhost)
        }
        Command::DeleteParameter { component, vhost, name } => {
            format!("delete parameter {name:?} of {component:?} in vhost {vhost:?}")
        }
        Command::PutGlobalParameter(new) => format!("set global parameter {:?}", new.name),
        Command::DeleteGlobalParameter { name } => format!("delete global parameter {name:?}"),
        Command::RaiseVersion(version) => format!("raise the cluster version to {version}"),
        _ => return None,
    })
}

fn describe_policy(policy: &Policy) -> String {
    let Policy { vhost, name, pattern, apply_to, definition, priority, .. } = policy;
    let keys: Vec<_> = definition.iter().map(|(key, value)| format!("{key:?}:{value}")).collect();
    format!(
        "policy {name:?} in vhost {vhost:?} for {} matching {pattern:?}, priority {priority}: {{{}}}",
        apply_to.as_str(),
        keys.join(",")
    )
}
