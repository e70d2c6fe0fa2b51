//! Decides which shovels and upstreams may be stored, and which shovels may run: the rules for owners
//! and for the limit per virtual host.

use std::collections::BTreeMap;
use std::sync::Arc;

use auth::Principal;
use metadata::command::Command;
use metadata::objects::Name;
use metadata::objects::parameter::Parameter;
use metadata::objects::user::User;
use metadata::refusal::Refusal;
use metadata::state::State;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{EndpointUri, LinkSpec, SHOVEL};
use crate::browse::RESTORE_PARAMETER;

/// The user who created a shovel or an upstream without being an administrator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Owner {
    /// An internal user of this cluster. A later user of that name has another incarnation.
    Internal { name: String, incarnation: u64 },
    /// An internal user in an export or a restore, where incarnations mean nothing. [`check`]
    /// resolves the name.
    Named(String),
    /// A user of another backend, whose rights cannot be looked up without its credentials.
    External { name: String, backend: String },
    /// An internal user who had been deleted before an export or a restore.
    Deleted { deleted: String },
}

impl Owner {
    pub fn new(user: &Principal) -> Self {
        let name = user.name.to_string();
        if user.has_internal_permissions() {
            return Self::Internal { name, incarnation: user.incarnation };
        }
        Self::External { name, backend: user.user_backend().unwrap_or("internal").to_owned() }
    }

    /// Reads the owner from the parameter of a shovel or an upstream.
    pub fn of(shovel: &Parameter) -> Option<Self> {
        Self::deserialize(&shovel.value["owner"]).ok()
    }

    pub fn name(&self) -> &str {
        let (Self::Internal { name, .. }
        | Self::Named(name)
        | Self::External { name, .. }
        | Self::Deleted { deleted: name }) = self;
        name
    }

    /// The current record of an internal owner; `None` if it was deleted, and for other owners.
    pub fn user<'s>(&self, state: &'s State) -> Option<&'s Arc<User>> {
        let Self::Internal { name, incarnation } = self else { return None };
        state.user(name).filter(|user| user.incarnation == *incarnation)
    }

    /// Returns the form that is valid outside the cluster with this `state`.
    #[must_use]
    pub fn exported(self, state: &State) -> Self {
        let exists = match &self {
            Self::Internal { .. } => self.user(state).is_some(),
            // Older backups store only the name.
            Self::Named(name) => state.user(name).is_some(),
            Self::External { .. } | Self::Deleted { .. } => return self,
        };
        let name = self.name().to_owned();
        if exists { Self::Named(name) } else { Self::Deleted { deleted: name } }
    }

    /// Whether revoking access can stop a shovel of this owner. That of an external user can be
    /// stopped only through the credentials of an end in this cluster.
    pub fn is_revocable_for(&self, spec: &LinkSpec) -> bool {
        let logs_in = |uris: &[EndpointUri]| {
            uris.iter().all(|uri| uri.remote.is_none() && uri.credentials.is_some())
        };
        !matches!(self, Self::External { .. })
            || logs_in(&spec.source.uris)
            || logs_in(&spec.destination.uris)
    }

    /// Says why this user could no longer create a link in `vhost`.
    pub(super) fn problem(&self, state: &State, vhost: &str) -> Option<&'static str> {
        match self.user(state) {
            None => Some("is deleted"),
            Some(user) if user.is_administrator() => None,
            Some(user) if !user.is_policymaker() => Some("no longer has the policymaker tag"),
            Some(user) if state.permission(vhost, &user.name).is_none() => {
                Some("no longer has access to its vhost")
            }
            Some(_) => None,
        }
    }

    /// Returns why this user may no longer have `shovel`.
    fn refusal(&self, state: &State, shovel: &Parameter) -> Option<String> {
        let problem = if let Self::External { .. } = self {
            let spec = LinkSpec::of_shovel(&shovel.name, &shovel.value["definition"]).ok()?;
            (!self.is_revocable_for(&spec))
                .then_some("is not an internal user, and no end logs in to this cluster")?
        } else {
            self.problem(state, &shovel.vhost)?
        };
        Some(format!(
            "user '{}', who owns the shovel, {problem}; delete the shovel, or set it again as \
             another user",
            self.name()
        ))
    }
}

pub(super) fn shovels<'s>(
    state: &'s State,
    vhost: &str,
) -> impl Iterator<Item = &'s Arc<Parameter>> {
    state.parameters(vhost).filter(|parameter| &*parameter.component == SHOVEL)
}

/// Returns a shovel of `state` with an [exported](Owner::exported) owner.
pub fn with_exported_owner(state: &State, shovel: &Parameter) -> Parameter {
    let mut shovel = shovel.clone();
    if let Some(owner) = Owner::of(&shovel) {
        shovel.value["owner"] = json!(owner.exported(state));
    }
    shovel
}

/// Checks a command that stores a shovel or an upstream, and resolves an [`Owner::Named`]. Other commands are
/// returned unchanged. `limit` is per virtual host.
///
/// A restore may exceed the limit, and so may concurrent commands. [`refusals`] keeps the excess
/// from running.
///
/// # Errors
/// `Precondition` if the limit is reached, and `NotFound` if the owner does not exist.
pub fn check(state: &State, mut command: Command, limit: Option<u64>) -> Result<Command, Refusal> {
    let Command::PutParameter(shovel) = &mut command else { return Ok(command) };
    let (vhost, name) = (&shovel.vhost, &shovel.name);
    if let Some(limit) = limit.filter(|_| &*shovel.component == SHOVEL)
        && state.parameter(SHOVEL, vhost, name).is_none()
        && state.global_parameter(RESTORE_PARAMETER).is_none()
        && shovels(state, vhost).count() as u64 >= limit
    {
        return Err(Refusal::limit_reached(format!(
            "cannot create shovel '{name}': vhost '{vhost}' has reached its limit of {limit} \
             shovels; delete one, or raise limits.shovels_per_vhost"
        )));
    }
    if let Some(Owner::Named(owner)) = Owner::of(shovel) {
        let Some(user) = state.user(&owner) else {
            return Err(Refusal::not_found(format!(
                "user '{owner}', who owns {} '{name}', does not exist; create the user first",
                shovel.component
            )));
        };
        shovel.value["owner"] = json!(Owner::new(&Principal::internal(user)));
    }
    Ok(command)
}

/// Returns the shovels that must not run, by virtual host and name, each with the reason. Of the
/// shovels of a virtual host, only the first `limit` by name may run.
pub fn refusals(state: &State, limit: Option<u64>) -> BTreeMap<(Name, Name), String> {
    let all = state.vhosts().flat_map(|vhost| shovels(state, &vhost.name).zip(0..));
    let refused = all.filter_map(|(shovel, index)| {
        let reason = match limit {
            Some(limit) if index >= limit => format!(
                "the vhost has more than {limit} shovels; delete some, or raise \
                 limits.shovels_per_vhost"
            ),
            _ => Owner::of(shovel)?.refusal(state, shovel)?,
        };
        Some(((Name::clone(&shovel.vhost), Name::clone(&shovel.name)), reason))
    });
    refused.collect()
}

#[cfg(test)]
mod tests {
    use metadata::objects::parameter::GlobalParameter;
    use metadata::objects::permission::Permission;
    use metadata::objects::user::HashingAlgorithm;
    use metadata::objects::vhost::Vhost;

    use super::*;
    use crate::links::StoredShovel;

    fn empty_state() -> State {
        let mut state = State::new();
        state.apply(Command::PutVhost(Vhost::named("/"))).unwrap();
        state
    }

    /// Creates or changes the user `u`, with access to the virtual host.
    fn put_user(state: &mut State, tag: &str) {
        let user = User {
            name: "u".into(),
            password_hash: String::new(),
            hashing_algorithm: HashingAlgorithm::default(),
            tags: vec![tag.to_owned()],
            incarnation: 0,
            password_changes: 0,
        };
        let (configure, write, read) = (".*".into(), ".*".into(), ".*".into());
        let permission = Permission { vhost: "/".into(), user: "u".into(), configure, write, read };
        state.apply(Command::PutUser(user)).unwrap();
        state.apply(Command::PutPermission(permission)).unwrap();
    }

    fn shovel(name: &str, owner: Option<Owner>) -> Parameter {
        let mut shovel = StoredShovel::new(json!({}), None, None, 0).into_parameter("/", name);
        shovel.value["owner"] = owner.map_or_else(|| json!(null), |owner| json!(owner));
        shovel
    }

    fn put(state: &mut State, shovel: Parameter, limit: Option<u64>) -> Result<(), Refusal> {
        state.apply(check(state, Command::PutParameter(shovel), limit)?).map(drop)
    }

    fn state_with_owned_shovel() -> State {
        let mut state = empty_state();
        put_user(&mut state, "policymaker");
        put(&mut state, shovel("s", Some(Owner::Named("u".into()))), None).unwrap();
        state
    }

    fn reason(state: &State) -> String {
        refusals(state, None).into_values().collect()
    }

    #[test]
    fn shovel_runs_only_while_its_owner_could_create_it() {
        let mut state = state_with_owned_shovel();
        assert_eq!(reason(&state), "");
        put_user(&mut state, "management");
        assert!(reason(&state).contains("policymaker tag"));
        put_user(&mut state, "policymaker");
        assert_eq!(reason(&state), "");
        state.apply(Command::DeletePermission { vhost: "/".into(), user: "u".into() }).unwrap();
        assert!(reason(&state).contains("no longer has access"));
        state.apply(Command::DeleteUser { name: "u".into() }).unwrap();
        put_user(&mut state, "administrator");
        assert!(reason(&state).contains("user 'u', who owns the shovel, is deleted"));
    }

    #[test]
    fn owner_is_carried_to_another_cluster_unless_it_was_deleted() {
        let mut source = state_with_owned_shovel();
        let copy = |source: &State, mut target: State| {
            let shovel = with_exported_owner(source, source.parameter(SHOVEL, "/", "s").unwrap());
            put(&mut target, shovel, None).map(|()| reason(&target))
        };
        // The user has another incarnation here.
        let mut target = empty_state();
        target.apply(Command::PutVhost(Vhost::named("other"))).unwrap();
        assert!(copy(&source, target.clone()).unwrap_err().text.contains("does not exist"));
        put_user(&mut target, "policymaker");
        assert_eq!(copy(&source, target).unwrap(), "");

        source.apply(Command::DeleteUser { name: "u".into() }).unwrap();
        put_user(&mut source, "policymaker");
        // Here the user has the incarnation that the deleted owner had.
        assert!(copy(&source, state_with_owned_shovel()).unwrap().contains("is deleted"));
    }

    #[test]
    fn external_owner_is_never_an_internal_user() {
        let mut state = state_with_owned_shovel();
        let owner = Owner::External { name: "u".into(), backend: "http".into() };
        assert!(owner.user(&state).is_none());
        put(&mut state, shovel("s", Some(owner.clone().exported(&empty_state()))), None).unwrap();
        assert_eq!(Owner::of(state.parameter(SHOVEL, "/", "s").unwrap()), Some(owner));
        assert_eq!(reason(&state), "");
    }

    #[test]
    fn shovel_of_an_external_owner_must_log_in() {
        let owner = Owner::External { name: "u".into(), backend: "http".into() };
        for (source, is_refused) in [
            (json!("amqp://u:p@"), false),
            (json!("amqp://u:p@host"), true),
            (json!(["amqp://u:p@", "amqp://host"]), true),
        ] {
            let definition = json!({"src-uri": source, "src-queue": "q", "dest-uri": "amqp://b"});
            let shovel = StoredShovel::new(definition, Some(owner.clone()), None, 0);
            let mut state = empty_state();
            put(&mut state, shovel.into_parameter("/", "s"), None).unwrap();
            assert_eq!(reason(&state).contains("no end logs in"), is_refused, "{source}");
        }
    }

    #[test]
    fn only_a_restore_exceeds_the_limit_and_the_excess_does_not_run() {
        let mut state = empty_state();
        for name in ["a", "b", "a"] {
            put(&mut state, shovel(name, None), Some(2)).unwrap();
        }
        let refusal = put(&mut state, shovel("c", None), Some(2)).unwrap_err();
        assert!(refusal.text.contains("limit of 2 shovels"), "{refusal}");

        let marker = GlobalParameter { name: RESTORE_PARAMETER.into(), value: json!("run") };
        state.apply(Command::PutGlobalParameter(marker)).unwrap();
        put(&mut state, shovel("c", None), Some(2)).unwrap();
        let refused: Vec<_> = refusals(&state, Some(2)).into_keys().collect();
        assert_eq!(refused, [("/".into(), "c".into())]);
        assert!(refusals(&state, Some(3)).is_empty());
    }
}
