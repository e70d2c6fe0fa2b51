//! `/dry-run/definitions`: applies an import to a copy of the metadata.
//!
//! This is a path and not a parameter of the import, because a node that does not know a parameter
//! would ignore it and import the definitions.

use admin_api::AdminApi;
use metadata::command::Command;
use metadata::object_name::ObjectName;
use metadata::state::State;
use serde::Serialize;
use serde_json::{Value, json};
use utoipa::ToSchema;
use utoipa_axum::routes;

use super::{ImportPlan, SkippedDefinition, plan_request, skipped_refusals};
use crate::api::access::Access;
use crate::api::context::RequestContext;
use crate::api::router::{BodyKind, Route};
use crate::http::error::ApiResult;
use crate::http::reserved;

pub(super) fn route<N: AdminApi>() -> Route<N> {
    Route::new(Access::Administrator, routes!(dry_run))
        .body(BodyKind::Definitions)
        .alias("/dry-run/definitions/{vhost}")
}

/// The predicted result of a definitions import.
#[derive(Debug, Serialize, ToSchema)]
struct ImportDryRun {
    /// False if an object is `refused`. The import would then apply the objects before the first
    /// refused one, and fail with 400.
    would_succeed: bool,
    /// In the order of the import, after the objects that are unsupported or have reserved names.
    objects: Vec<ImportDryRunObject>,
}

/// The predicted result of importing one object.
#[derive(Debug, Serialize, ToSchema)]
struct ImportDryRunObject {
    /// The type and name, such as `queue 'orders'`.
    object: String,
    /// Null for cluster-wide objects.
    vhost: Option<String>,
    result: ImportDryRunResult,
    /// The names of the fields that would change. A `password` always changes `password_hash`,
    /// because it gets a new salt.
    changed_fields: Vec<String>,
    /// Why the object is `skipped` or `refused`.
    reason: Option<String>,
}

/// An import continues after a `skipped` object, and stops at a `refused` one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ImportDryRunResult {
    Created,
    Changed,
    Unchanged,
    Skipped,
    Refused,
}

/// Reports what an import of these definitions would do, without changing anything.
///
/// Accepts the same bodies as the import, and fails like the import if they are malformed.
#[utoipa::path(post, path = "/dry-run/definitions", params(("skip_invalid" = Option<bool>, Query)),
    responses((status = 200, body = ImportDryRun)))]
async fn dry_run<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let ImportPlan { commands, skipped, reserved: reserved_names, skips_invalid, .. } =
        plan_request(&cx)?.hash_passwords(&*cx.node).await?;
    let mut objects = Vec::new();
    for SkippedDefinition { object, vhost, reason } in skipped.into_iter().chain(reserved_names) {
        objects.push(ImportDryRunObject {
            object,
            vhost: Some(vhost).filter(|vhost| !vhost.is_empty()),
            result: ImportDryRunResult::Skipped,
            changed_fields: Vec::new(),
            reason: Some(reason),
        });
    }
    let mut state = State::clone(&cx.state);
    for command in commands {
        objects.push(apply(&*cx.node, &mut state, &command, skips_invalid));
        // A large import must not block the other requests on this thread.
        tokio::task::coop::consume_budget().await;
    }
    let would_succeed = objects.iter().all(|entry| entry.result != ImportDryRunResult::Refused);
    // Waiting for memory could deadlock with the reservation for the request body.
    let memory = cx.node.memory().http.charge(0);
    Ok(reserved::json(&ImportDryRun { would_succeed, objects }, memory))
}

fn apply<N: AdminApi>(
    node: &N,
    state: &mut State,
    command: &Command,
    skips_invalid: bool,
) -> ImportDryRunObject {
    let old = stored_object(state, command);
    let (mut changed_fields, mut reason) = (Vec::new(), None);
    let result = match node.dry_run(state, command.clone()) {
        Ok(true) => ImportDryRunResult::Created,
        Ok(false) => {
            let new = stored_object(state, command);
            let fields = new.as_object().into_iter().flatten();
            let changed = fields.filter(|(name, value)| old.get(name.as_str()) != Some(*value));
            changed_fields.extend(changed.map(|(name, _)| name.clone()));
            if changed_fields.is_empty() {
                ImportDryRunResult::Unchanged
            } else {
                ImportDryRunResult::Changed
            }
        }
        Err(refusal) => {
            let is_skipped = skips_invalid || skipped_refusals(command).contains(&refusal.kind);
            reason = Some(refusal.text);
            if is_skipped { ImportDryRunResult::Skipped } else { ImportDryRunResult::Refused }
        }
    };
    let ObjectName { label, vhost } = command.object_name();
    let object = match command {
        Command::Bind(binding) => format!("{label} with key '{}'", binding.routing_key),
        _ => label,
    };
    let vhost = vhost.as_deref().map(str::to_owned);
    ImportDryRunObject { object, vhost, result, changed_fields, reason }
}

/// The fields of the object that `command` replaces. Null if it does not exist, and for queues,
/// exchanges and bindings, which an import never changes.
fn stored_object(state: &State, command: &Command) -> Value {
    match command {
        Command::PutUser(user) => json!(state.user(&user.name)),
        Command::PutUserLimit { user, .. } => {
            state.user_limits(user).map(|(limit, value)| (limit.as_str(), value)).collect()
        }
        Command::PutVhost(vhost) => json!(state.vhost(&vhost.name)),
        Command::PutVhostLimit { vhost, .. } => {
            state.vhost_limits(vhost).map(|(limit, value)| (limit.as_str(), value)).collect()
        }
        Command::PutPermission(put) => json!(state.permission(&put.vhost, &put.user)),
        Command::PutTopicPermission(put) => {
            let mut all = state.topic_permissions(&put.vhost);
            json!(all.find(|old| old.user == put.user && old.exchange == put.exchange))
        }
        Command::PutGlobalParameter(put) => json!(state.global_parameter(&put.name)),
        Command::PutParameter(put) => json!(state.parameter(&put.component, &put.vhost, &put.name)),
        Command::PutPolicy(put) => json!(state.policy(&put.vhost, &put.name)),
        Command::PutOperatorPolicy(put) => json!(state.operator_policy(&put.vhost, &put.name)),
        _ => Value::Null,
    }
}
