//! `/policies` and `/operator-policies`.

use admin_api::node::Node;
use metadata::command::Command;
use metadata::objects::policy::{ApplyTo, Policy};
use serde_json::{Value, json};

use super::context::RequestContext;
use super::resource::PolicyKind;
use crate::http::body::{JsonBody, missing_field};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

/// `GET /policies`, `/policies/VHOST`.
pub(super) fn list<N: Node>(
    cx: &RequestContext<'_, N>,
    kind: PolicyKind,
    vhost: Option<&str>,
) -> ApiResult<ApiResponse> {
    let vhosts = cx.visible_vhosts(vhost)?;
    let items = vhosts.iter().flat_map(|vhost| match kind {
        PolicyKind::Regular => cx.state.policies(&vhost.name).map(to_json).collect::<Vec<_>>(),
        PolicyKind::Operator => cx.state.operator_policies(&vhost.name).map(to_json).collect(),
    });
    list::respond(items, &cx.query)
}

/// `GET /policies/VHOST/NAME`.
pub(super) fn get<N: Node>(
    cx: &RequestContext<'_, N>,
    kind: PolicyKind,
    vhost: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_vhost_visible(vhost)?;
    Ok(list::respond_one(to_json(find(cx, kind, vhost, name)?), &cx.query))
}

/// `PUT /policies/VHOST/NAME`.
pub(super) async fn put<N: Node>(
    cx: &RequestContext<'_, N>,
    kind: PolicyKind,
    vhost: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    authorize_change(cx, kind, vhost)?;
    let policy = parse(&cx.body, vhost, name)?;
    let command = match kind {
        PolicyKind::Regular => Command::PutPolicy(policy),
        PolicyKind::Operator => Command::PutOperatorPolicy(policy),
    };
    Ok(ApiResponse::for_put(cx.node.submit(command, cx.username()).await?))
}

/// `DELETE /policies/VHOST/NAME`.
pub(super) async fn delete<N: Node>(
    cx: &RequestContext<'_, N>,
    kind: PolicyKind,
    vhost: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    authorize_change(cx, kind, vhost)?;
    find(cx, kind, vhost, name)?;
    let (vhost, name) = (vhost.into(), name.into());
    let command = match kind {
        PolicyKind::Regular => Command::DeletePolicy { vhost, name },
        PolicyKind::Operator => Command::DeleteOperatorPolicy { vhost, name },
    };
    cx.node.submit(command, cx.username()).await?;
    Ok(ApiResponse::NoContent)
}

fn authorize_change<N: Node>(
    cx: &RequestContext<'_, N>,
    kind: PolicyKind,
    vhost: &str,
) -> ApiResult<()> {
    match kind {
        PolicyKind::Regular => cx.require_policymaker_in(vhost),
        PolicyKind::Operator => {
            cx.require_administrator()?;
            cx.require_vhost_exists(vhost)
        }
    }
}

fn find<'a, N: Node>(
    cx: &'a RequestContext<'_, N>,
    kind: PolicyKind,
    vhost: &str,
    name: &str,
) -> ApiResult<&'a Policy> {
    let found = match kind {
        PolicyKind::Regular => cx.state.policy(vhost, name),
        PolicyKind::Operator => cx.state.operator_policy(vhost, name),
    };
    found.ok_or_else(ApiError::not_found)
}

/// Parses a policy from a request body or a definitions entry.
pub(super) fn parse(body: &JsonBody, vhost: &str, name: &str) -> ApiResult<Policy> {
    if body.get("definition").is_none() {
        return Err(missing_field("definition"));
    }
    let apply_to = match body.string_or("apply-to", Some(""))?.as_str() {
        "" => ApplyTo::All,
        value => ApplyTo::parse(value).ok_or_else(|| {
            ApiError::bad_request(format!(
                "Validation failed\n\napply-to '{value}' unrecognised; should be one of: 'queues', \
                 'classic_queues',  'quorum_queues', 'streams', 'exchanges', or 'all'\n"
            ))
        })?,
    };
    Ok(Policy {
        vhost: vhost.into(),
        name: name.into(),
        pattern: body.string("pattern")?,
        apply_to,
        definition: body.object("definition")?,
        priority: body.integer("priority")?.unwrap_or(0),
    })
}

pub(super) fn to_json(policy: &Policy) -> Value {
    json!({
        "vhost": &*policy.vhost,
        "name": &*policy.name,
        "pattern": policy.pattern,
        "apply-to": policy.apply_to.as_str(),
        "definition": policy.definition,
        "priority": policy.priority,
    })
}
