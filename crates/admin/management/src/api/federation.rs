//! `/federation-links`, and the validation of upstreams and their sets.

use std::collections::BTreeMap;

use admin_api::AdminApi;
use admin_api::body::federation::{FederationState, FederationStatus};
use admin_api::body::loss::QueueLoss;
use admin_api::links::federation::{self, FederationLink, Footprint, Upstream, UpstreamDefinition};
use admin_api::links::{LinkKind, LinkProgress, LinkState, LinkStatus, Owner};
use metadata::command::Command;
use metadata::federation::UPSTREAM;
use metadata::objects::parameter::Parameter;
use metadata::state::State;
use serde_json::{Value, json};

use super::access::Access;
use super::context::RequestContext;
use super::parameters::validation_error;
use super::router::{Route, handler};
use super::shovels;
use crate::clock::now_ms;
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::name::validate_name;
use crate::http::response::ApiResponse;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::MonitoringOrPolicymaker, handler!(list))
            .alias("/federation-links/{vhost}"),
        Route::new(Access::VhostPolicymaker, handler!(restart))
            .alias("/federation-links/vhost/{vhost}/{id}/{node}/restart"),
    ]
}

/// Lists the status of federation links. A link that no node reports is `starting`.
///
/// Needs the `monitoring` or `policymaker` tag, and covers the user's virtual hosts.
#[utoipa::path(get, path = "/federation-links", params(list::ListParams),
    responses((status = 200, body = Vec<FederationStatus>)))]
async fn list(cx: RequestContext) -> ApiResult {
    let vhosts = cx.visible_vhosts(cx.param("vhost"))?;
    let reports = shovels::collect(&*cx.node).await;
    let mut items = describe(&*cx.node, &cx.state, vhosts.iter().map(|it| &*it.name), &reports);
    if items.iter().any(|it| it.node.is_empty() && it.error.is_none()) {
        let suspension = shovels::describe_suspension(&cx).await;
        for item in items.iter_mut().filter(|it| it.node.is_empty() && it.error.is_none()) {
            item.error.clone_from(&suspension);
        }
    }
    list::respond(items, &cx.query)
}

/// Restarts a link, on whichever node it runs.
#[utoipa::path(delete, path = "/federation-links/vhost/{vhost}/{id}/restart", responses((status = 204)))]
async fn restart(cx: RequestContext) -> ApiResult {
    let [vhost, id] = ["vhost", "id"].map(|key| cx.param(key).unwrap_or_default());
    if !describe(&*cx.node, &cx.state, [vhost].into_iter(), &shovels::collect(&*cx.node).await)
        .iter()
        .any(|it| it.id == id)
    {
        return Err(ApiError::missing_in("Federation link", vhost, id));
    }
    shovels::restart_link(&cx, "federation link", vhost, id).await
}

/// The links of `vhosts`, and the removed ones that have more to do than to wait.
pub(crate) fn describe<'a>(
    node: &dyn AdminApi,
    state: &State,
    vhosts: impl Iterator<Item = &'a str>,
    reports: &[LinkStatus],
) -> Vec<FederationStatus> {
    let reports = reports.iter().filter(|it| matches!(it.kind, LinkKind::Federation { .. }));
    let mut reports: BTreeMap<&str, _> = reports.map(|it| (&*it.name, it)).collect();
    let footprints: Vec<_> = state.locks().filter_map(|lock| Footprint::from_lock(lock)).collect();
    let (cluster_name, mut items) = (node.stats().cluster_name, Vec::new());
    let mut add = |link: &FederationLink, report: LinkStatus, is_removed| {
        let timestamp = shovels::timestamp(report.since_ms);
        items.push(FederationStatus::new(link, report, timestamp, is_removed));
    };
    for vhost in vhosts {
        for (link, reason) in federation::assess(state, vhost, &cluster_name, node.link_limit()) {
            let state = if reason.is_some() { LinkState::Terminated } else { LinkState::Starting };
            let progress = LinkProgress { state, reason, ..LinkProgress::default() };
            let unreported =
                || LinkStatus { since_ms: now_ms(), progress, ..LinkStatus::default() };
            add(&link, reports.remove(&*link.id()).cloned().unwrap_or_else(unreported), false);
        }
        for old in footprints.iter().filter(|it| **it.link.vhost() == *vhost) {
            if let Some(report) =
                reports.get(&*old.link.id()).filter(|it| it.progress.state != LinkState::Starting)
            {
                // Messages wait for a link that was moved to another cluster, so its failure matters.
                let is_moved = |new: &Footprint| {
                    new.link.has_same_purpose(&old.link)
                        && new.upstream_cluster != old.upstream_cluster
                };
                add(&old.link, LinkStatus::clone(report), !footprints.iter().any(is_moved));
            }
        }
    }
    items
}

/// The backlogs that are deleted if the metadata changes to `after`.
pub(super) async fn loss(cx: &RequestContext, after: &State) -> Vec<QueueLoss> {
    let footprints = cx.state.locks().filter_map(|lock| Footprint::from_lock(lock));
    let removed: Vec<FederationLink> = footprints
        .map(|it| it.link)
        .filter(|it| it.upstream.cleans_up && cx.can_view_vhost(it.vhost()))
        .filter(|it| it.has_both_ends(&cx.state) && !it.has_both_ends(after))
        .collect();
    let reports = if removed.is_empty() { Vec::new() } else { shovels::collect(&*cx.node).await };
    let describe = |link: FederationLink| {
        let id = link.id();
        let progress = reports.iter().find(|it| it.name == id).map(|it| &it.progress);
        let messages = progress.and_then(|it| Some(it.backlog? + it.pending));
        let (vhost, name) = (link.uri().vhost.clone(), link.source_queue());
        // The link counts its backlog only every few seconds.
        QueueLoss { vhost, name, messages: messages.unwrap_or(0), may_lose_more: true }
    };
    removed.into_iter().map(describe).collect()
}

/// Whether a link misses or holds up messages, and is meant to run.
pub(crate) fn has_problem(link: &FederationStatus) -> bool {
    link.error.is_some() && link.status != FederationState::Shutdown
}

/// Validates an upstream or a set, and returns its stored form. The error contains no credentials.
pub(super) fn parameter(
    [component, vhost, name]: [&str; 3],
    value: &Value,
    owner: Option<&Owner>,
) -> Result<Parameter, String> {
    validate_name(component, name.to_owned()).map_err(|error| error.reason)?;
    if component == UPSTREAM {
        parse_upstream(vhost, name, value, None)?;
    } else {
        federation::check_set(name, value)?;
    }
    let value = json!({"definition": value, "owner": owner});
    Ok(Parameter { component: component.into(), vhost: vhost.into(), name: name.into(), value })
}

fn parse_upstream(
    vhost: &str,
    name: &str,
    value: &Value,
    owner: Option<Owner>,
) -> Result<Upstream, String> {
    Upstream::try_from(UpstreamDefinition {
        vhost: vhost.into(),
        name: name.into(),
        value: value.clone(),
        owner,
    })
}

/// Changing the upstream or set of another user could delete the backlog of any exchange.
pub(super) fn require_owner(
    cx: &RequestContext,
    [component, vhost, name]: [&str; 3],
) -> ApiResult<()> {
    let is_own = |owner: Owner| owner.name() == &*cx.user.name;
    match cx.state.parameter(component, vhost, name) {
        Some(old) if !Owner::of(old).is_some_and(is_own) => cx.require_administrator(),
        _ => Ok(()),
    }
}

/// Creates or replaces an upstream or a set, which the user then owns. The caller checks access to the
/// virtual host.
pub(super) async fn put(cx: &RequestContext, path: [&str; 3], value: &Value) -> ApiResult {
    require_owner(cx, path)?;
    let owner = (!cx.user.is_administrator()).then(|| Owner::new(&cx.user));
    let parameter =
        parameter(path, value, owner.as_ref()).map_err(|reason| validation_error(&reason))?;
    if owner.is_some() {
        authorize(cx, path, value, owner).map_err(|reason| validation_error(&reason))?;
    }
    Ok(ApiResponse::for_put(cx.submit(Command::PutParameter(parameter)).await?))
}

/// Checks the definition of a user who is not an administrator.
fn authorize(
    cx: &RequestContext,
    [component, vhost, name]: [&str; 3],
    value: &Value,
    owner: Option<Owner>,
) -> Result<(), String> {
    if component == UPSTREAM {
        let upstream = parse_upstream(vhost, name, value, owner)?;
        upstream.uris.iter().try_for_each(|uri| shovels::authorize_uri(cx, uri))?;
        upstream.owner_refusal(&cx.state).map_or(Ok(()), Err)
    } else if federation::check_set(name, value)? {
        // Such a set could read any queue with the credentials of another user's upstream.
        Err("only administrators may override the keys of an upstream in a set".to_owned())
    } else {
        Ok(())
    }
}
