//! `/bindings`, and the bindings of queues and exchanges.

use std::sync::Arc;

use admin_api::node::Node;
use admin_api::view::declaration::BindingRequest;
use metadata::objects::binding::{Binding, Destination};
use metadata::state::State;
use serde_json::{Value, json};

use super::context::RequestContext;
use super::resource::{BindingEnd, BindingEndpoints, PropertiesKey};
use crate::http::error::{ApiError, ApiResult};
use crate::http::name::validate_short_string;
use crate::http::response::ApiResponse;
use crate::http::{list, table, uri};

/// `GET /bindings`, `/bindings/VHOST`. Includes each queue's implicit binding to the default
/// exchange.
pub(super) fn list<N: Node>(
    cx: &RequestContext<'_, N>,
    vhost: Option<&str>,
) -> ApiResult<ApiResponse> {
    let mut items = Vec::new();
    for vhost in cx.visible_vhosts(vhost)? {
        let queues = cx.state.queues(&vhost.name);
        items.extend(queues.map(|queue| to_json(&State::default_binding(queue))));
        items.extend(cx.state.bindings(&vhost.name).map(|binding| to_json(binding)));
    }
    list::respond(items, &cx.query)
}

/// `GET /queues/VHOST/NAME/bindings`. Returns an empty list for an unknown queue.
pub(super) fn list_for_queue<N: Node>(
    cx: &RequestContext<'_, N>,
    vhost: &str,
    name: &str,
) -> ApiResult<ApiResponse> {
    cx.require_vhost_visible(vhost)?;
    let Some(queue) = cx.state.queue(vhost, name) else {
        return list::respond(Vec::<Value>::new(), &cx.query);
    };
    let destination = Destination::Queue(Arc::clone(&queue.name));
    let mut items = vec![to_json(&State::default_binding(queue))];
    items.extend(cx.state.bindings_to(vhost, &destination).map(|binding| to_json(binding)));
    list::respond(items, &cx.query)
}

/// `GET /exchanges/VHOST/NAME/bindings/source`, `.../destination`. Returns an empty list for an
/// unknown exchange.
pub(super) fn list_for_exchange<N: Node>(
    cx: &RequestContext<'_, N>,
    vhost: &str,
    name: &str,
    end: BindingEnd,
) -> ApiResult<ApiResponse> {
    cx.require_vhost_visible(vhost)?;
    let items: Vec<Value> = match end {
        BindingEnd::Source if name.is_empty() => {
            cx.state.queues(vhost).map(|queue| to_json(&State::default_binding(queue))).collect()
        }
        BindingEnd::Source => {
            cx.state.bindings_from(vhost, name).map(|binding| to_json(binding)).collect()
        }
        BindingEnd::Destination => {
            let destination = Destination::Exchange(name.into());
            cx.state.bindings_to(vhost, &destination).map(|binding| to_json(binding)).collect()
        }
    };
    list::respond(items, &cx.query)
}

/// `GET /bindings/VHOST/e/SOURCE/q/DESTINATION`.
pub(super) fn list_between<N: Node>(
    cx: &RequestContext<'_, N>,
    endpoints: &BindingEndpoints,
) -> ApiResult<ApiResponse> {
    let found = find_between(cx, endpoints)?;
    list::respond(found.iter().map(to_json), &cx.query)
}

/// `POST /bindings/VHOST/e/SOURCE/q/DESTINATION`. Returns 201 with a `Location` header, even if the
/// binding already exists.
pub(super) async fn post<N: Node>(
    cx: &RequestContext<'_, N>,
    endpoints: &BindingEndpoints,
) -> ApiResult<ApiResponse> {
    cx.require_vhost_access(&endpoints.vhost)?;
    let routing_key =
        validate_short_string("routing_key", cx.body.string_or("routing_key", Some(""))?)?;
    let arguments = table::from_json(&cx.body.object("arguments")?)?;
    let key = Binding {
        vhost: endpoints.vhost.as_str().into(),
        source: endpoints.source.as_str().into(),
        destination: destination(endpoints),
        routing_key: routing_key.as_str().into(),
        arguments: arguments.clone(),
    }
    .properties_key();
    cx.node.bind(build_request(cx, endpoints, routing_key, arguments)).await?;
    Ok(ApiResponse::CreatedAt(format!(
        "{}/{}",
        uri::encode(&endpoints.destination),
        uri::encode(&key)
    )))
}

/// `GET /bindings/VHOST/e/SOURCE/q/DESTINATION/KEY`.
pub(super) fn get<N: Node>(
    cx: &RequestContext<'_, N>,
    endpoints: &BindingEndpoints,
    key: &PropertiesKey,
) -> ApiResult<ApiResponse> {
    Ok(list::respond_one(to_json(&find(cx, endpoints, key)?), &cx.query))
}

/// `DELETE /bindings/VHOST/e/SOURCE/q/DESTINATION/KEY`.
pub(super) async fn delete<N: Node>(
    cx: &RequestContext<'_, N>,
    endpoints: &BindingEndpoints,
    key: &PropertiesKey,
) -> ApiResult<ApiResponse> {
    cx.require_vhost_access(&endpoints.vhost)?;
    let found = find(cx, endpoints, key)?;
    let request =
        build_request(cx, endpoints, found.routing_key.to_string(), found.arguments.clone());
    cx.node.unbind(request).await?;
    Ok(ApiResponse::NoContent)
}

fn build_request<N: Node>(
    cx: &RequestContext<'_, N>,
    endpoints: &BindingEndpoints,
    routing_key: String,
    arguments: amq_protocol_types::FieldTable,
) -> BindingRequest {
    BindingRequest {
        vhost: endpoints.vhost.clone(),
        source: endpoints.source.clone(),
        destination: endpoints.destination.clone(),
        to_queue: endpoints.to_queue,
        routing_key,
        arguments,
        user: cx.username().to_owned(),
    }
}

fn destination(endpoints: &BindingEndpoints) -> Destination {
    let name = endpoints.destination.as_str().into();
    if endpoints.to_queue { Destination::Queue(name) } else { Destination::Exchange(name) }
}

/// Returns the bindings between two endpoints; empty if either does not exist.
fn find_between<N: Node>(
    cx: &RequestContext<'_, N>,
    endpoints: &BindingEndpoints,
) -> ApiResult<Vec<Binding>> {
    cx.require_vhost_visible(&endpoints.vhost)?;
    let destination = destination(endpoints);
    let mut found = Vec::new();
    if endpoints.to_queue
        && endpoints.source.is_empty()
        && let Some(queue) = cx.state.queue(&endpoints.vhost, &endpoints.destination)
    {
        found.push(State::default_binding(queue));
    }
    let stored = cx.state.bindings_to(&endpoints.vhost, &destination);
    found.extend(
        stored.filter(|binding| *binding.source == *endpoints.source).map(|b| (**b).clone()),
    );
    Ok(found)
}

/// Looks up a binding by its properties key. The key should be percent-encoded a second time in the
/// path, but not all tools do that, so both forms are tried.
fn find<N: Node>(
    cx: &RequestContext<'_, N>,
    endpoints: &BindingEndpoints,
    key: &PropertiesKey,
) -> ApiResult<Binding> {
    let found = find_between(cx, endpoints)?;
    let find_by_key = |properties_key: &str| {
        found.iter().find(|binding| binding.properties_key() == properties_key)
    };
    find_by_key(&key.decoded)
        .or_else(|| find_by_key(&key.raw))
        .cloned()
        .ok_or_else(ApiError::not_found)
}

pub(super) fn to_json(binding: &Binding) -> Value {
    json!({
        "source": &*binding.source,
        "vhost": &*binding.vhost,
        "destination": &**binding.destination.name(),
        "destination_type": binding.destination.type_name(),
        "routing_key": &*binding.routing_key,
        "arguments": table::to_json(&binding.arguments),
        "properties_key": binding.properties_key(),
    })
}
