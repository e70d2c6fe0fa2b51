//! `/dry-run/definitions`: applies an import to a copy of the metadata.
//!
//! This is a path and not a parameter of the import, because a node that does not know a parameter
//! would ignore it and import the definitions.

use admin_api::AdminApi;
use admin_api::body::definitions::{
    ImportDryRun, ImportDryRunObject, ImportDryRunResult, SkippedDefinition,
};
use metadata::command::Command;
use metadata::limits::Limits;
use metadata::object_name::ObjectName;
use metadata::state::State;
use serde_json::{Value, json};

use super::file::{Definitions, DefinitionsForm};
use super::{ImportPlan, SkipRules, name_command, plan_request};
use crate::api::access::Access;
use crate::api::context::RequestContext;
use crate::api::router::{BodyKind, Route, handler};
use crate::http::error::ApiResult;
use crate::http::response::ApiResponse;

pub(super) fn route() -> Route {
    Route::new(Access::Administrator, handler!(dry_run))
        .body(BodyKind::Definitions)
        .alias("/dry-run/definitions/{vhost}")
}

/// Reports what an import of these definitions would do, without changing anything.
///
/// Accepts the same bodies as the import, and fails like the import if they are malformed.
#[utoipa::path(post, path = "/dry-run/definitions",
    params(
        ("skip_invalid" = Option<bool>, Query,
            description = "Skips and reports malformed and refused objects instead of failing."),
    ),
    request_body(
        content((Definitions<'_> = "application/json"), (DefinitionsForm = "multipart/form-data")),
    ),
    responses((status = 200, body = ImportDryRun), (status = 415)))]
async fn dry_run(cx: RequestContext) -> ApiResult {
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
            effective_policy_definition: None,
        });
    }
    let mut state = State::clone(&cx.state);
    let rules = SkipRules::new(&state, &commands, skips_invalid, true);
    for command in commands {
        objects.push(apply(&*cx.node, &mut state, &command, &rules));
        // A large import must not block the other requests on this thread.
        tokio::task::coop::consume_budget().await;
    }
    let would_succeed = objects.iter().all(|entry| entry.result != ImportDryRunResult::Refused);
    // Waiting for memory could deadlock with the reservation for the request body.
    Ok(ApiResponse::json(&ImportDryRun { would_succeed, objects }))
}

fn apply(
    node: &dyn AdminApi,
    state: &mut State,
    command: &Command,
    rules: &SkipRules,
) -> ImportDryRunObject {
    let old = stored_object(state, command).unwrap_or_default();
    let (mut changed_fields, mut reason) = (Vec::new(), None);
    let result = match node.dry_run(state, command.clone(), Limits::Import) {
        Ok(true) => ImportDryRunResult::Created,
        Ok(false) => {
            let new = stored_object(state, command).unwrap_or_default();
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
            let is_skipped = rules.allow(state, command, refusal.kind);
            reason = Some(refusal.text);
            if is_skipped { ImportDryRunResult::Skipped } else { ImportDryRunResult::Refused }
        }
    };
    let ObjectName { label: object, vhost } = name_command(command);
    let vhost = vhost.as_deref().map(str::to_owned);
    // A queue that precedes the policies is shown without them.
    let effective_policy_definition = match command {
        Command::DeclareQueue(declare) => state
            .queue(&declare.vhost, &declare.name)
            .map(|queue| state.effective_queue(queue).effective_policy_definition),
        _ => None,
    };
    ImportDryRunObject {
        object,
        vhost,
        result,
        changed_fields,
        reason,
        effective_policy_definition,
    }
}

/// The fields of the object that `command` replaces. Null if it does not exist, and for queues,
/// exchanges and bindings, which an import never changes. `None` for a command that only a restore
/// submits.
pub(super) fn stored_object(state: &State, command: &Command) -> Option<Value> {
    Some(match command {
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
        _ => return super::is_declaration(command).then_some(Value::Null),
    })
}
