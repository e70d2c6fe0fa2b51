//! `/exchanges/VHOST/NAME/route`: shows where a message would go, without publishing it.

use admin_api::body::messages::{
    RouteTestBinding, RouteTestKey, RouteTestRequest, RouteTestResult, RouteTestSelection,
    RouteTestStep,
};
use amq_protocol_types::FieldTable;
use amqp_codec::delay::DelayRequest;
use amqp_codec::properties::Properties;
use metadata::objects::binding::Binding;
use metadata::objects::exchange::ExchangeKind;
use metadata::routes::content::Content;
use metadata::routes::trace::{Step, matches_keys};
use serde_json::Map;

use super::access::Access;
use super::context::RequestContext;
use super::exchanges;
use super::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::name::validate_short_string;
use crate::http::response::ApiResponse;
use crate::http::table;

pub(super) fn routes() -> Vec<Route> {
    vec![Route::new(Access::VhostPermission, handler!(test_route))]
}

/// A request with its headers in the form that exchanges see.
struct TestMessage {
    request: RouteTestRequest,
    headers: FieldTable,
}

impl Content for TestMessage {
    fn is_delayed(&self) -> bool {
        DelayRequest::parse(&amqp_codec::table::encode(&self.headers)[size_of::<u32>()..]).is_some()
    }

    fn headers(&self) -> Option<&FieldTable> {
        Some(&self.headers)
    }

    fn message_id(&self) -> Option<&str> {
        self.request.message_id.as_deref()
    }

    fn correlation_id(&self) -> Option<&str> {
        self.request.correlation_id.as_deref()
    }

    fn timestamp(&self) -> Option<u64> {
        self.request.timestamp
    }

    fn random(&self) -> u64 {
        rand::random()
    }
}

/// Returns the queues that a message would be routed to, and the bindings that lead there.
///
/// Publishes nothing and changes no counter.
#[utoipa::path(post, path = "/exchanges/{vhost}/{exchange}/route", request_body = RouteTestRequest,
    responses((status = 200, body = RouteTestResult)))]
async fn test_route(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let exchange = exchanges::find(&cx, vhost, name)?;
    let request: RouteTestRequest = cx.decode()?;
    let headers = table::from_json(&request.headers)?;
    let message = TestMessage { request, headers };
    let routing_keys = collect_keys(&message)?;
    let keys: Vec<&str> = routing_keys.iter().map(|entry| entry.key.as_str()).collect();
    let trace = cx.state.trace_route(vhost, name, &keys, &message);
    let trace = trace.ok_or_else(ApiError::not_found)?;
    let steps: Vec<_> = trace.steps.iter().map(|step| describe_step(step, &keys)).collect();
    let refusal = if trace.result.is_too_expensive() {
        Some("routing takes too many steps; use fewer CC and BCC keys or fewer wildcard bindings")
    } else {
        exchange.internal.then_some("clients cannot publish to an internal exchange")
    };
    let result = RouteTestResult {
        queues: trace.queues.iter().map(|queue| queue.name.to_string()).collect(),
        routing_keys,
        random: steps.iter().any(|step| step.selection == RouteTestSelection::Random),
        steps,
        truncated: trace.is_truncated,
        refusal: refusal.map(str::to_owned),
    };
    // Waiting for memory could deadlock with the reservation for the request body.
    Ok(ApiResponse::json(&result))
}

/// Returns the routing keys in the order in which a publish uses them.
fn collect_keys(message: &TestMessage) -> ApiResult<Vec<RouteTestKey>> {
    let to_entry = |source: &str, key: String| -> ApiResult<RouteTestKey> {
        Ok(RouteTestKey { key: validate_short_string(source, key)?, source: source.to_owned() })
    };
    let mut keys = vec![to_entry("routing_key", message.request.routing_key.clone())?];
    let encoded = amqp_codec::table::encode(&message.headers);
    // `Properties` takes the entries without the length prefix.
    let headers = Some(&encoded[size_of::<u32>()..]);
    let properties = Properties { headers, ..Properties::default() };
    for header in ["CC", "BCC"] {
        let recipients = properties.recipients(header).map_err(|_| {
            ApiError::bad_request(format!("the {header} header must be an array of strings"))
        })?;
        for key in recipients {
            keys.push(to_entry(header, String::from_utf8_lossy(key).into_owned())?);
        }
    }
    Ok(keys)
}

fn describe_step(step: &Step, keys: &[&str]) -> RouteTestStep {
    let kind = step.exchange.routing_kind();
    let describe = |binding: &Binding, key: usize| RouteTestBinding {
        destination: binding.destination.name().to_string(),
        destination_type: binding.destination.type_name().to_owned(),
        routing_key: binding.routing_key.to_string(),
        arguments: table::to_json(&binding.arguments),
        properties_key: binding.properties_key(),
        matched_key: matches_keys(kind).then(|| keys[key].to_owned()),
    };
    RouteTestStep {
        exchange: step.exchange.name.to_string(),
        exchange_type: step.exchange.kind.as_str().to_owned(),
        selection: match kind {
            _ if step.delay_queue.is_some() => RouteTestSelection::Delay,
            ExchangeKind::Direct
            | ExchangeKind::Fanout
            | ExchangeKind::Topic
            | ExchangeKind::Delayed
            | ExchangeKind::FederationUpstream
            | ExchangeKind::Headers => RouteTestSelection::Match,
            ExchangeKind::ConsistentHash | ExchangeKind::ModulusHash => RouteTestSelection::Hash,
            ExchangeKind::Random | ExchangeKind::LocalRandom => RouteTestSelection::Random,
        },
        bindings: match &step.delay_queue {
            Some(queue) => vec![RouteTestBinding {
                destination: queue.name.to_string(),
                destination_type: "queue".to_owned(),
                routing_key: String::new(),
                arguments: Map::new(),
                properties_key: String::new(),
                matched_key: None,
            }],
            None => step.bindings.iter().map(|(binding, key)| describe(binding, *key)).collect(),
        },
        alternate_exchange: step.alternate.as_deref().map(str::to_owned),
    }
}
