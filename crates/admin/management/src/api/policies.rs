//! `/policies` and `/operator-policies`.

pub(super) mod dry_run;

use admin_api::body::definitions::PolicySettings;
use admin_api::{WARNING, response};
use axum::response::{IntoResponse as _, Response};
use metadata::command::Command;
use metadata::objects::policy::{ApplyTo, Policy};
use metadata::state::State;

use super::access::Access;
use super::context::RequestContext;
use super::loss::Removal;
use super::queues::settings::overruled_policy_keys;
use super::router::{Route, handler};
use crate::http::body::{JsonObject, decode};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

/// Keeps a header within the limits of proxies.
const MAX_NAMED: usize = 5;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Management, handler!(list_regular)).alias("/policies/{vhost}"),
        Route::new(Access::Management, handler!(get_regular)),
        Route::new(Access::VhostPolicymaker, handler!(put_regular))
            .changes_policies()
            .removes(Removal::SetPolicy),
        Route::new(Access::VhostPolicymaker, handler!(delete_regular))
            .changes_policies()
            .removes(Removal::DeletePolicy),
        Route::new(Access::Management, handler!(list_operator)).alias("/operator-policies/{vhost}"),
        Route::new(Access::Management, handler!(get_operator)),
        Route::new(Access::Administrator, handler!(put_operator))
            .changes_policies()
            .removes(Removal::SetOperatorPolicy),
        Route::new(Access::Administrator, handler!(delete_operator))
            .changes_policies()
            .removes(Removal::DeleteOperatorPolicy),
        Route::new(Access::VhostPolicymaker, handler!(regular in dry_run)),
        Route::new(Access::Administrator, handler!(operator in dry_run)),
    ]
}

response! {
    /// A policy or operator policy.
    #[schema(as = Policy)]
    struct PolicyBody<'a>(policy: &'a Policy) {
        vhost: &'a str = &policy.vhost,
        name: &'a str = &policy.name,
        #[serde(flatten)]
        settings: PolicySettings = settings(policy),
    }
}

/// Lists policies.
#[utoipa::path(get, path = "/policies", params(list::ListParams),
    responses((status = 200, body = Vec<PolicyBody<'_>>)))]
async fn list_regular(cx: RequestContext) -> ApiResult {
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let policies = vhosts.iter().flat_map(|vhost| cx.state.policies(&vhost.name));
    list::respond(policies.map(PolicyBody::new), &cx.query)
}

/// Returns a policy.
#[utoipa::path(get, path = "/policies/{vhost}/{name}", params(list::ItemParams),
    responses((status = 200, body = PolicyBody<'_>)))]
async fn get_regular(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_visible(vhost)?;
    let policy =
        cx.state.policy(vhost, name).ok_or_else(|| ApiError::missing_in("Policy", vhost, name))?;
    Ok(list::respond_one(PolicyBody::new(policy), &cx.query))
}

/// Sets a policy.
///
/// The header `x-leveret-warning` names the matching queues that it skips because of their type, or
/// on which it has no effect.
#[utoipa::path(put, path = "/policies/{vhost}/{name}", request_body = PolicySettings,
    responses((status = 201), (status = 204)))]
async fn put_regular(cx: RequestContext) -> ApiResult<Response> {
    let [vhost, name] = cx.params();
    let policy = requested(&cx, &cx.body)?;
    authorize(&cx, vhost, name, Some(&policy)).await?;
    let is_new = cx.submit(Command::PutPolicy(policy)).await?;
    let state = cx.node.state();
    let warning =
        describe_skipped(&state, vhost, name).or_else(|| describe_overruled(&state, vhost, name));
    let warning = warning.map(|text| [(WARNING, text)]);
    Ok((warning, ApiResponse::for_put(is_new)).into_response())
}

/// Checks that the user may replace the policy `name` with `new`, or delete it.
async fn authorize(
    cx: &RequestContext,
    vhost: &str,
    name: &str,
    new: Option<&Policy>,
) -> ApiResult<()> {
    if cx.user.is_administrator() {
        return Ok(());
    }
    let (state, access) = (&cx.state, cx.user.access(&cx.state, vhost).await?);
    let check = |access: &metadata::access::Access| {
        for policy in new.into_iter().chain(state.policy(vhost, name)) {
            access.check_policy_scope(state, policy)?;
        }
        new.map_or(Ok(()), |new| access.check_policy_targets(state, &new.definition))
    };
    Ok(cx.user.authorize(&access, check).await?)
}

/// Names the queues that a policy matches, but whose type does not support it. The text is ASCII.
fn describe_skipped(state: &State, vhost: &str, name: &str) -> Option<String> {
    let (policy, pattern) =
        state.policy(vhost, name).zip(state.policy_pattern(vhost, name, false))?;
    let mut skipped: Vec<_> = state.queues(vhost).filter(|it| !it.is_internal()).collect();
    skipped.retain(|it| {
        !state.supports_policy(policy, false, it.kind)
            && policy.covers_queue(it.kind, &it.name)
            && pattern.matches(&it.name)
    });
    let names = skipped.iter().map(|it| format!("'{}' ({})", it.name.escape_default(), it.kind));
    let names = names.take(MAX_NAMED).reduce(|names, next| names + ", " + &next)?;
    let sets_aside = skipped.iter().any(|it| dry_run::sets_aside(&state.effective_queue(it)));
    let outcome = if sets_aside { dry_run::SETS_ASIDE } else { "" };
    let text = format!(
        "the policy skips {} of the matching queues, whose type does not support all its keys, \
         such as {names}. {outcome}",
        skipped.len()
    );
    Some(text.trim_end().to_owned())
}

/// Names a queue in which the values of a policy do not apply, or says that it applies
/// nowhere. The text is ASCII.
fn describe_overruled(state: &State, vhost: &str, name: &str) -> Option<String> {
    let (policy, pattern) =
        state.policy(vhost, name).zip(state.policy_pattern(vhost, name, false))?;
    let (mut winner, mut applies, mut overruled) = (None, false, Vec::new());
    for queue in state.queues(vhost).filter(|it| {
        !it.is_internal() && policy.covers_queue(it.kind, &it.name) && pattern.matches(&it.name)
    }) {
        let settings = state.effective_queue(queue);
        if settings.policy.as_deref() == Some(name) {
            let keys = overruled_policy_keys(state, queue, &settings);
            overruled.extend(
                (!keys.is_empty()).then(|| format!("'{}': {}", queue.name, keys.join(", "))),
            );
            applies = true;
        } else {
            winner = settings.policy;
        }
    }
    let has_exchange = || {
        state
            .exchanges(vhost)
            .any(|it| state.exchange_policy(it).is_some_and(|it| *it.name == *name))
    };
    let text = match (overruled.first(), winner.filter(|_| !applies)) {
        (Some(example), _) => format!(
            "some keys have no effect on {} of the matching queues, such as {example}. A key can need \
             another, or yield to an argument, which `leveretctl change_queue` replaces",
            overruled.len()
        ),
        (None, Some(winner)) => {
            format!("the policy applies to no queue, because others such as '{winner}' precede it")
        }
        (None, None) if applies || has_exchange() => return None,
        (None, None) => "the policy applies to no existing queue or exchange".to_owned(),
    };
    let escape = |it: char| {
        if it == ' ' || it.is_ascii_graphic() { it.into() } else { it.escape_default().to_string() }
    };
    Some(text.chars().map(escape).collect())
}

/// Deletes a policy.
#[utoipa::path(delete, path = "/policies/{vhost}/{name}", responses((status = 204)))]
async fn delete_regular(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.state.policy(vhost, name).ok_or_else(|| ApiError::missing_in("Policy", vhost, name))?;
    authorize(&cx, vhost, name, None).await?;
    let command = Command::DeletePolicy { vhost: vhost.into(), name: name.into() };
    cx.submit(command).await?;
    Ok(ApiResponse::NoContent)
}

/// Lists operator policies.
#[utoipa::path(get, path = "/operator-policies", params(list::ListParams),
    responses((status = 200, body = Vec<PolicyBody<'_>>)))]
async fn list_operator(cx: RequestContext) -> ApiResult {
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let policies = vhosts.iter().flat_map(|vhost| cx.state.operator_policies(&vhost.name));
    list::respond(policies.map(PolicyBody::new), &cx.query)
}

/// Returns an operator policy.
#[utoipa::path(get, path = "/operator-policies/{vhost}/{name}", params(list::ItemParams),
    responses((status = 200, body = PolicyBody<'_>)))]
async fn get_operator(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_visible(vhost)?;
    let policy = cx
        .state
        .operator_policy(vhost, name)
        .ok_or_else(|| ApiError::missing_in("Policy", vhost, name))?;
    Ok(list::respond_one(PolicyBody::new(policy), &cx.query))
}

/// Sets an operator policy.
#[utoipa::path(put, path = "/operator-policies/{vhost}/{name}", request_body = PolicySettings,
    responses((status = 201), (status = 204)))]
async fn put_operator(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_exists(vhost)?;
    let command = Command::PutOperatorPolicy(parse(&cx.body, vhost, name)?);
    Ok(ApiResponse::for_put(cx.submit(command).await?))
}

/// Deletes an operator policy.
#[utoipa::path(delete, path = "/operator-policies/{vhost}/{name}", responses((status = 204)))]
async fn delete_operator(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_exists(vhost)?;
    remove_operator(&cx, vhost, name).await
}

pub(super) async fn remove_operator(cx: &RequestContext, vhost: &str, name: &str) -> ApiResult {
    cx.state
        .operator_policy(vhost, name)
        .ok_or_else(|| ApiError::missing_in("Policy", vhost, name))?;
    let command = Command::DeleteOperatorPolicy { vhost: vhost.into(), name: name.into() };
    cx.submit(command).await?;
    Ok(ApiResponse::NoContent)
}

/// The policy that a request would set.
pub(super) fn requested(cx: &RequestContext, body: &JsonObject) -> ApiResult<Policy> {
    let [vhost, name] = ["vhost", "name"].map(|key| cx.param(key).unwrap_or_default());
    let mut policy = parse(body, vhost, name)?;
    if !cx.user.is_administrator() {
        let redirects = policy.definition.contains_key("dead-letter-exchange")
            || metadata::federation::selection(&policy.definition).is_some();
        policy.owner = redirects.then(|| cx.actor.as_str().into());
        let upstreams = admin_api::links::federation::upstreams(&cx.state, &policy);
        if let Some(other) = upstreams.iter().find(|it| !it.belongs_to(&cx.actor)) {
            return Err(ApiError::bad_request(other.borrowing_refusal(&cx.actor)));
        }
    }
    Ok(policy)
}

/// Parses a policy from a request body or a definitions entry.
pub(super) fn parse(body: &JsonObject, vhost: &str, name: &str) -> ApiResult<Policy> {
    let PolicySettings { pattern, definition, apply_to, priority, owner } = decode(body)?;
    let apply_to = match apply_to.as_str() {
        "" => ApplyTo::All,
        value => ApplyTo::parse(value).ok_or_else(|| {
            ApiError::bad_request(format!(
                "Validation failed\n\n\
                 apply-to '{value}' unrecognised; should be one of: 'queues', 'classic_queues',  \
                 'quorum_queues', 'streams', 'exchanges', or 'all'\n"
            ))
        })?,
    };
    let (vhost, name, owner) = (vhost.into(), name.into(), owner.map(Into::into));
    Ok(Policy { vhost, name, pattern, apply_to, definition, priority, owner })
}

pub(super) fn settings(policy: &Policy) -> PolicySettings {
    let Policy { pattern, apply_to, definition, priority, owner, .. } = policy.clone();
    let (apply_to, owner) = (apply_to.as_str().to_owned(), owner.as_deref().map(Into::into));
    PolicySettings { pattern, definition, apply_to, priority, owner }
}
