//! `/exchanges/VHOST/NAME/route`: shows where a message would go, without publishing it.

use admin_api::body::messages::{
    RouteTestBinding, RouteTestKey, RouteTestNearMatch, RouteTestRequest, RouteTestResult,
    RouteTestSelection, RouteTestStep,
};
use amq_protocol_types::FieldTable;
use message::delay::DelayRequest;
use message::properties::Properties;
use metadata::access::{self, Right};
use metadata::objects::binding::Binding;
use metadata::objects::exchange::ExchangeKind;
use metadata::routes::content::Content;
use metadata::routes::near_match::NearMatch;
use metadata::routes::trace::{Step, matches_keys};
use metadata::state::State;
use serde_json::Map;

use super::access::Access;
use super::context::RequestContext;
use super::exchanges;
use super::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::name::validate_short_string;
use crate::http::response::ApiResponse;
use crate::http::table;

/// Enough to compare a key with about 50,000 bindings.
const MAX_NEAR_MATCH_STEPS: usize = 5_000_000;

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
        DelayRequest::parse(&message::table::encode(&self.headers)[size_of::<u32>()..]).is_some()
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
/// Where no binding matches, lists those that nearly do. Publishes nothing and changes no counter.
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
    let may_publish = |access: &access::Access| {
        access.check_exchange(Right::Write, name)?;
        if exchange.routing_kind() != ExchangeKind::Topic || !access.has_topic_permissions() {
            return Ok(());
        }
        keys.iter().try_for_each(|key| access.check_topic(Right::Write, name, key))
    };
    let access = cx.user.access(&cx.state, vhost).await?;
    let permission_refusal = cx.user.authorize(&access, may_publish).await.err().map(|it| it.text);
    let near = cx.state.near_matches(vhost, name, &keys, &message, MAX_NEAR_MATCH_STEPS);
    let trace = cx.state.trace_route(vhost, name, &keys, &message);
    let (trace, near) = trace.zip(near).ok_or_else(ApiError::not_found)?;
    let steps: Vec<_> =
        trace.steps.iter().map(|step| describe_step(&cx.state, step, &keys)).collect();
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
        permission_refusal,
        near_matches: near.matches.iter().map(describe_near_match).collect(),
        near_matches_truncated: near.is_truncated,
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
    let encoded = message::table::encode(&message.headers);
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

fn describe_binding(binding: &Binding, matched_key: Option<&str>) -> RouteTestBinding {
    RouteTestBinding {
        destination: binding.destination.name().to_string(),
        destination_type: binding.destination.type_name().to_owned(),
        routing_key: binding.routing_key.to_string(),
        arguments: table::to_json(&binding.arguments),
        properties_key: binding.properties_key(),
        matched_key: matched_key.map(str::to_owned),
    }
}

fn describe_near_match(near: &NearMatch) -> RouteTestNearMatch {
    RouteTestNearMatch {
        exchange: near.binding.source.to_string(),
        binding: describe_binding(&near.binding, None),
        reason: near.reasons.join("; "),
    }
}

fn describe_step(state: &State, step: &Step, keys: &[&str]) -> RouteTestStep {
    let kind = step.exchange.routing_kind();
    let describe = |binding: &Binding, key: usize| {
        describe_binding(binding, matches_keys(kind).then_some(keys[key]))
    };
    RouteTestStep {
        exchange: step.exchange.name.to_string(),
        exchange_type: step.exchange.kind.as_str().to_owned(),
        has_bindings: state.has_bindings(&step.exchange.vhost, &step.exchange.name),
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
