//! `/bindings`, and the bindings of queues and exchanges.

use std::collections::BTreeSet;
use std::sync::Arc;

use admin_api::response;
use client_api::request::{self, Request};
use metadata::arguments::tables_equal;
use metadata::objects::binding::{Binding, Destination};
use metadata::objects::queue::Queue;
use metadata::state::State;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde_json::{Map, Value};
use utoipa::ToSchema;

use super::access::Access;
use super::context::RequestContext;
use super::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::name::validate_short_string;
use crate::http::response::ApiResponse;
use crate::http::{list, table, uri};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Management, handler!(list)).alias("/bindings/{vhost}"),
        Route::new(Access::Management, handler!(list_for_queue)),
        Route::new(Access::Management, handler!(list_from_exchange)),
        Route::new(Access::Management, handler!(list_to_exchange)),
        Route::new(Access::Management, handler!(list_between))
            .alias("/bindings/{vhost}/e/{source}/e/{exchange}"),
        Route::new(Access::VhostPermission, handler!(post))
            .alias("/bindings/{vhost}/e/{source}/e/{exchange}"),
        Route::new(Access::Management, handler!(get))
            .alias("/bindings/{vhost}/e/{source}/e/{exchange}/{key}"),
        Route::new(Access::VhostPermission, handler!(delete))
            .alias("/bindings/{vhost}/e/{source}/e/{exchange}/{key}"),
    ]
}

response! {
    #[schema(as = Binding)]
    struct BindingBody(binding: &Binding) {
        vhost: String = binding.vhost.to_string(),
        /// Empty for the default exchange.
        source: String = binding.source.to_string(),
        destination: String = binding.destination.name().to_string(),
        /// `queue` or `exchange`.
        destination_type: &'static str = binding.destination.type_name(),
        routing_key: String = binding.routing_key.to_string(),
        arguments: Map<String, Value> = table::to_json(&binding.arguments),
        /// Identifies the binding among those with the same source and destination.
        properties_key: String = binding.properties_key(),
    }
}

/// Describes stored bindings. Of those with the same endpoints and properties key, all but the first
/// get their unique key. Both indexes of the metadata have such bindings in the same order.
fn describe<'a>(
    bindings: impl IntoIterator<Item = &'a Arc<Binding>>,
) -> impl Iterator<Item = BindingBody> {
    let mut taken = BTreeSet::new();
    bindings.into_iter().map(move |binding| {
        let mut body = BindingBody::new(binding);
        if !body.arguments.is_empty()
            && !taken.insert((&binding.source, &binding.destination, body.properties_key.clone()))
        {
            body.properties_key = binding.unique_key();
        }
        body
    })
}

/// The key and arguments of a new binding.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default)]
#[schema(examples(json!({"routing_key": "created"})))]
struct BindingRequest {
    routing_key: String,
    arguments: Map<String, Value>,
}

/// Lists bindings, including each queue's implicit binding to the default exchange.
#[utoipa::path(get, path = "/bindings", params(list::ListParams),
    responses((status = 200, body = Vec<BindingBody>)))]
async fn list(cx: RequestContext) -> ApiResult {
    let items = cx.visible_vhosts(cx.param("vhost"))?.into_iter().flat_map(|vhost| {
        let implicit = cx.state.queues(&vhost.name).filter_map(default_binding);
        let stored = describe(cx.state.bindings(&vhost.name));
        implicit.map(|binding| BindingBody::new(&binding)).chain(stored)
    });
    list::respond(items, &cx.query)
}

/// Lists the bindings of a queue; empty for an unknown queue.
#[utoipa::path(get, path = "/queues/{vhost}/{name}/bindings", params(list::ListParams),
    responses((status = 200, body = Vec<BindingBody>)))]
async fn list_for_queue(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_visible(vhost)?;
    let Some(queue) = cx.state.queue(vhost, name) else {
        return list::respond(Vec::<Value>::new(), &cx.query);
    };
    let destination = Destination::Queue(Arc::clone(&queue.name));
    let mut items: Vec<_> = default_binding(queue).iter().map(BindingBody::new).collect();
    items.extend(describe(cx.state.bindings_to(vhost, &destination)));
    list::respond(items, &cx.query)
}

/// Lists the bindings whose source is an exchange; empty for an unknown exchange.
#[utoipa::path(get, path = "/exchanges/{vhost}/{exchange}/bindings/source",
    params(list::ListParams), responses((status = 200, body = Vec<BindingBody>)))]
async fn list_from_exchange(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_visible(vhost)?;
    if name.is_empty() {
        let bindings = cx.state.queues(vhost).filter_map(default_binding);
        return list::respond(bindings.map(|binding| BindingBody::new(&binding)), &cx.query);
    }
    list::respond(describe(cx.state.bindings_from(vhost, name)), &cx.query)
}

/// Lists the bindings whose destination is an exchange; empty for an unknown exchange.
#[utoipa::path(get, path = "/exchanges/{vhost}/{exchange}/bindings/destination",
    params(list::ListParams), responses((status = 200, body = Vec<BindingBody>)))]
async fn list_to_exchange(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_visible(vhost)?;
    let destination = Destination::Exchange(name.into());
    list::respond(describe(cx.state.bindings_to(vhost, &destination)), &cx.query)
}

/// Lists the bindings between a source and a destination.
#[utoipa::path(get, path = "/bindings/{vhost}/e/{source}/q/{queue}", params(list::ListParams),
    responses((status = 200, body = Vec<BindingBody>)))]
async fn list_between(cx: RequestContext) -> ApiResult {
    let endpoints = &BindingEndpoints::from_path(&cx);
    cx.require_vhost_visible(&endpoints.vhost)?;
    let found = find_between(&cx.state, endpoints);
    list::respond(describe(&found), &cx.query)
}

/// Creates a binding.
///
/// Returns 201 with a `Location` header, even if the binding already exists.
#[utoipa::path(post, path = "/bindings/{vhost}/e/{source}/q/{queue}",
    request_body = BindingRequest, responses((status = 201)))]
async fn post(cx: RequestContext) -> ApiResult {
    let endpoints = &BindingEndpoints::from_path(&cx);
    let request: BindingRequest = cx.decode()?;
    let routing_key = validate_short_string("routing_key", request.routing_key)?;
    let arguments = table::from_json(&request.arguments)?;
    let binding = Binding {
        vhost: endpoints.vhost.as_str().into(),
        source: endpoints.source.as_str().into(),
        destination: destination(endpoints),
        routing_key: routing_key.as_str().into(),
        arguments,
    };
    cx.node.perform(&cx.user, &binding.vhost, Request::Bind(to_request(&binding))).await?;
    // The key can differ from that of the request: after a collision, or if the binding existed with
    // numbers of another width.
    let mut similar = find_between(&cx.node.state(), endpoints);
    similar.retain(|it| it.routing_key == binding.routing_key);
    let index = similar.iter().position(|it| tables_equal(&it.arguments, &binding.arguments));
    let stored = index.and_then(|index| describe(&similar).nth(index));
    let key = uri::encode(&stored.map_or_else(|| binding.properties_key(), |it| it.properties_key));
    Ok(ApiResponse::CreatedAt(format!("{}/{key}", uri::encode(&endpoints.destination))))
}

/// Returns the binding with a properties key.
#[utoipa::path(get, path = "/bindings/{vhost}/e/{source}/q/{queue}/{key}",
    params(list::ItemParams), responses((status = 200, body = BindingBody)))]
async fn get(cx: RequestContext) -> ApiResult {
    let endpoints = &BindingEndpoints::from_path(&cx);
    Ok(list::respond_one(find(&cx, endpoints)?.1, &cx.query))
}

/// Deletes the binding with a properties key.
#[utoipa::path(delete, path = "/bindings/{vhost}/e/{source}/q/{queue}/{key}",
    responses((status = 204)))]
async fn delete(cx: RequestContext) -> ApiResult {
    let endpoints = &BindingEndpoints::from_path(&cx);
    let (found, _) = find(&cx, endpoints)?;
    cx.node.perform(&cx.user, &found.vhost, Request::Unbind(to_request(&found))).await?;
    Ok(ApiResponse::NoContent)
}

/// The source and destination of a binding. The default exchange has an empty name.
struct BindingEndpoints {
    vhost: String,
    source: String,
    destination: String,
    to_queue: bool,
}

impl BindingEndpoints {
    fn from_path(cx: &RequestContext) -> Self {
        let [vhost, source, destination] = cx.params().map(str::to_owned);
        Self { vhost, source, destination, to_queue: cx.param("queue").is_some() }
    }
}

/// The implicit binding of a queue. The default exchange does not route to internal queues.
fn default_binding(queue: &Arc<Queue>) -> Option<Binding> {
    (!queue.is_internal()).then(|| State::default_binding(queue))
}

fn to_request(binding: &Binding) -> request::Binding {
    request::Binding {
        channel: 0,
        source: binding.source.to_string(),
        destination: binding.destination.name().to_string(),
        to_queue: matches!(binding.destination, Destination::Queue(_)),
        routing_key: binding.routing_key.to_string(),
        arguments: binding.arguments.clone(),
    }
}

fn destination(endpoints: &BindingEndpoints) -> Destination {
    let name = endpoints.destination.as_str().into();
    if endpoints.to_queue { Destination::Queue(name) } else { Destination::Exchange(name) }
}

/// Returns the bindings between two endpoints; empty if either does not exist.
fn find_between(state: &State, endpoints: &BindingEndpoints) -> Vec<Arc<Binding>> {
    let destination = destination(endpoints);
    let mut found = Vec::new();
    if endpoints.to_queue
        && endpoints.source.is_empty()
        && let Some(queue) = state.queue(&endpoints.vhost, &endpoints.destination)
    {
        found.extend(default_binding(queue).map(Arc::new));
    }
    let stored = state.bindings_to(&endpoints.vhost, &destination);
    found.extend(stored.filter(|binding| *binding.source == *endpoints.source).cloned());
    found
}

/// Looks up a binding by its properties key or its unique key. The key should be percent-encoded a
/// second time in the path, but not all tools do that, so both forms are tried.
fn find(cx: &RequestContext, path: &BindingEndpoints) -> ApiResult<(Arc<Binding>, BindingBody)> {
    cx.require_vhost_visible(&path.vhost)?;
    let found = find_between(&cx.state, path);
    let key = cx.segment("key").ok_or_else(ApiError::not_found)?;
    let find_by_key = |key: &str| {
        // Tools escape different characters, so the routing keys are compared after decoding.
        let decode = |key: &str| {
            let (routing_key, hash) = key.split_once('~').unwrap_or((key, ""));
            (
                percent_decode_str(&routing_key.replace('+', " ")).collect::<Vec<_>>(),
                hash.to_owned(),
            )
        };
        let wanted = decode(key);
        found.iter().cloned().zip(describe(&found)).find(|(binding, body)| {
            decode(&body.properties_key) == wanted || decode(&binding.unique_key()) == wanted
        })
    };
    find_by_key(&key.decoded).or_else(|| find_by_key(&key.raw)).ok_or_else(ApiError::not_found)
}
