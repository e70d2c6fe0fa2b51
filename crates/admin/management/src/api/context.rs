//! The middleware that enforces the access of a route and builds the context for its handler.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use admin_api::AdminApi;
use auth::Principal;
use axum::extract::{self, FromRequestParts, OriginalUri, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use metadata::command::Command;
use metadata::objects::Name;
use metadata::objects::limit::VhostLimit;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::address::{qualified_node_name, short_node_name};
use runtime::memory::Reservation;
use runtime::sockets::Permit;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;

use super::access::Access;
use super::router::{BodyKind, RouteOptions};
use super::user_scheduler::UserScheduler;
use super::{authentication, health, loss, readiness};
use crate::clock::now_ms;
use crate::config::ManagementConfig;
use crate::http::body::{JsonObject, decode};
use crate::http::client::ControlSocket;
use crate::http::error::{ApiError, ApiResult};
use crate::http::reserved::UserMemory;
use crate::http::response::ApiResponse;
use crate::http::upload::{BODY_COPIES, MAX_BODY_BYTES, MAX_STRUCTURE_BYTES, Upload, discard};
use crate::http::uri::{Query, Segment, split_path};
use crate::sampler::{Rates, SharedRates};
use crate::session::SessionKey;

/// Maximum size of a request body, except for definitions and published messages.
const MAX_OBJECT_BYTES: usize = 1 << 20;
/// Fits a page that ends with a message of the largest configurable size, 512 MiB.
const MAX_BACKUP_BYTES: usize = 640 << 20;

/// State shared by all API requests to a node.
#[derive(Clone)]
pub struct Api {
    pub node: Arc<dyn AdminApi>,
    pub config: Arc<ManagementConfig>,
    pub session_key: Arc<SessionKey>,
    pub rates: Arc<SharedRates>,
    /// The runtime that serves AMQP clients.
    pub client_runtime: Handle,
    pub scheduler: Arc<UserScheduler>,
}

/// An authenticated request, as extracted by handlers.
pub struct RequestContext {
    pub node: Arc<dyn AdminApi>,
    pub config: Arc<ManagementConfig>,
    /// Snapshot of the rates when the request arrived.
    pub rates: Arc<Rates>,
    /// Snapshot of the metadata, refreshed after the body has been read.
    pub state: Arc<State>,
    /// The authenticated user.
    pub user: Principal,
    /// The user as the audit log names it, with the backend of an external user.
    pub(super) actor: String,
    pub(super) memory: UserMemory,
    /// `None` for an administrator.
    pub(super) scheduler: Option<Arc<UserScheduler>>,
    /// The virtual hosts that admit an external user, among those that the request can concern.
    pub(super) external_vhosts: BTreeSet<Name>,
    pub query: Query,
    pub headers: HeaderMap,
    /// The body; an empty object if there is none.
    pub body: JsonObject,
    /// The body of a route that decodes it itself.
    pub(super) raw_body: bytes::Bytes,
    /// The memory for the body. A handler that works while it streams its response must keep it.
    pub(super) body_memory: Option<Reservation>,
    /// The nodes that may be running, but did not respond to a query for statistics.
    pub(super) missing_nodes: Arc<OnceLock<String>>,
    /// The path parameters by name, in path order.
    params: Vec<(String, Segment)>,
}

impl FromRequestParts<Api> for RequestContext {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &Api) -> ApiResult<Self> {
        let cx = parts.extensions.remove::<Arc<Self>>().and_then(Arc::into_inner);
        cx.ok_or_else(|| ApiError::not_authenticated("Not_Authorized"))
    }
}

impl RequestContext {
    pub fn username(&self) -> &str {
        &self.user.name
    }

    /// Converts the body to the type that the route declares. Fails with 400.
    pub(super) fn decode<T: DeserializeOwned>(&self) -> ApiResult<T> {
        decode(&self.body)
    }

    /// The first `COUNT` path parameters. Panics if the route declares fewer.
    pub(super) fn params<const COUNT: usize>(&self) -> [&str; COUNT] {
        std::array::from_fn(|index| self.params[index].1.decoded.as_str())
    }

    /// A path parameter that only some aliases of the route have.
    pub(super) fn param(&self, name: &str) -> Option<&str> {
        self.segment(name).map(|segment| segment.decoded.as_str())
    }

    pub(super) fn segment(&self, name: &str) -> Option<&Segment> {
        self.params.iter().find(|(key, _)| key == name).map(|(_, segment)| segment)
    }

    /// Replaces `state` with current metadata, for checks that must not miss a recent change.
    pub(super) async fn refresh_state(&mut self) -> ApiResult<()> {
        self.node.sync_metadata().await?;
        self.state = self.node.state();
        Ok(())
    }

    /// Applies a metadata command on behalf of the user. Returns `true` if it created an object.
    pub(super) async fn submit(&self, command: Command) -> Result<bool, Refusal> {
        self.node.submit(command, &self.actor).await
    }

    /// Authorises the request, then reads and parses its body. Returns the memory reserved for it.
    async fn read_body(
        &mut self,
        options: RouteOptions,
        method: &Method,
        body: axum::body::Body,
    ) -> ApiResult<Option<Reservation>> {
        let allowed = self.authorize_upload(options.access);
        // Tools send arbitrary bodies with `DELETE`, so an invalid body is ignored there.
        let is_required = matches!(*method, Method::PUT | Method::POST);
        if allowed.is_err() || method.is_safe() {
            discard(body).await;
            return if is_required { allowed.map(|()| None) } else { Ok(None) };
        }
        let pool = &self.memory.pool;
        let (max, max_structure) = match options.body {
            BodyKind::Definitions => {
                // An import of a whole cluster may exceed the pool, as any single request may.
                let factor = if self.user.is_administrator() { 2 } else { 1 };
                (MAX_BODY_BYTES, usize::try_from(factor * pool.capacity()).unwrap_or(usize::MAX))
            }
            BodyKind::Backup => {
                let upload = Upload::read(body, MAX_BACKUP_BYTES, Some(pool)).await?;
                self.raw_body = upload.bytes.into();
                return Ok(upload.memory);
            }
            BodyKind::Message => (MAX_BODY_BYTES, MAX_STRUCTURE_BYTES),
            BodyKind::Object => (MAX_OBJECT_BYTES, MAX_STRUCTURE_BYTES),
        };
        let max = self.memory.max_body_bytes().map_or(max, |bytes| max.min(bytes / BODY_COPIES));
        let mut upload = Upload::read(body, max, Some(pool)).await?;
        if options.body == BodyKind::Definitions {
            upload.bytes = super::definitions::extract_json(&self.headers, upload.bytes)?;
        }
        let parsed = upload.parse(max_structure, pool).await;
        let (body, memory) = if is_required { parsed? } else { parsed.unwrap_or_default() };
        self.body = body;
        Ok(memory)
    }
}

/// Authenticates and authorises a request to the route `template`, and reads its body.
pub(super) async fn guard(
    extract::State((api, template, options)): extract::State<(Api, String, RouteOptions)>,
    OriginalUri(uri): OriginalUri,
    request: Request,
    next: Next,
) -> ApiResult<Response> {
    if options.is_probe
        && let Some(stalled) = health::check_runtime_stall(&api.client_runtime).await
    {
        return Ok(stalled.into_response());
    }
    if options.access == Access::Public {
        return Ok(next.run(request).await);
    }
    let (mut parts, body) = request.into_parts();
    readiness::wait_until_ready(&*api.node, &template, &parts).await?;
    let state = api.node.state();
    let user = authentication::authenticate(&api, &parts).await?;
    let scheduler = (!user.is_administrator()).then_some(api.scheduler);
    // A request that waits for the scheduler must not hold the socket of an evicted client.
    match parts.extensions.remove::<Permit>() {
        Some(permit) if scheduler.is_some() => permit.mark_authenticated_as(&user.name),
        Some(permit) => permit.mark_authenticated(),
        None => {}
    }
    let memory = UserMemory::new(api.node.memory(), &user);
    let mut query = Query::new(uri.clone());
    query.max_response_bytes = memory.max_body_bytes();
    let cx = RequestContext {
        node: api.node,
        config: Arc::clone(&api.config),
        rates: api.rates.read(),
        params: resolve_params(
            &state,
            &template,
            split_path(api.config.strip_path_prefix(uri.path()))?,
        ),
        state,
        actor: match user
            .user_backend()
            .filter(|_| parts.extensions.get::<ControlSocket>().is_none())
        {
            Some(backend) => format!("{} ({backend})", user.name),
            None => user.name.to_string(),
        },
        user,
        memory,
        scheduler: scheduler.clone(),
        external_vhosts: BTreeSet::new(),
        query,
        headers: parts.headers.clone(),
        body: JsonObject::new(),
        raw_body: bytes::Bytes::new(),
        body_memory: None,
        missing_nodes: Arc::default(),
    };
    let request = Request::from_parts(parts, body);
    let response = Box::pin(handle(cx, template, options, request, next));
    match scheduler {
        None => response.await,
        Some(scheduler) => scheduler.run(response).await.unwrap_or_else(|| {
            Err(ApiError::unavailable("the request was aborted; see the node's log"))
        }),
    }
}

/// Reads the body of an authenticated request, authorises it and runs its handler.
async fn handle(
    mut cx: RequestContext,
    template: String,
    options: RouteOptions,
    request: Request,
    next: Next,
) -> ApiResult<Response> {
    let (mut parts, body) = request.into_parts();
    cx.external_vhosts = cx.find_external_vhosts().await?;
    cx.body_memory = cx.read_body(options, &parts.method, body).await?;
    let (name, scheduler) = (Arc::clone(&cx.user.name), cx.scheduler.clone());
    // A publish mostly waits for its confirm, and its body is counted already. However, each one that
    // is in progress can exceed a storage limit.
    let storage_limit = |vhost| cx.state.vhost_limit(vhost, VhostLimit::MaxStorageBytes);
    let takes_turn =
        options.body != BodyKind::Message || cx.param("vhost").and_then(storage_limit).is_some();
    let handler = async move {
        // The body can take minutes to arrive; the user may have lost rights meanwhile, and the node
        // its lease.
        readiness::wait_until_ready(&*cx.node, &template, &parts).await?;
        cx.state = cx.node.state();
        let user = cx.user.refreshed(&cx.state).filter(|user| {
            user.is_management() && user.expires_at_ms().is_none_or(|at_ms| now_ms() < at_ms)
        });
        cx.user = user.ok_or_else(|| ApiError::not_authenticated("Not_Authorized"))?;
        cx.authorize(options.access)?;
        match options.removal {
            Some(removal) if template.starts_with(loss::PREFIX) => {
                return Ok(ApiResponse::json(&loss::check(&cx, removal).await?).into_response());
            }
            Some(removal) if cx.query.get("shown").is_some() => {
                loss::check(&cx, removal).await?;
            }
            _ => {}
        }
        let (node, memory) = (Arc::clone(&cx.node), cx.memory.clone());
        let missing_nodes = Arc::clone(&cx.missing_nodes);
        parts.extensions.insert(Arc::new(cx));
        let mut response = next.run(Request::from_parts(parts, axum::body::Body::empty())).await;
        // The queues of a missing node are listed, as unavailable.
        if ["connections", "channels", "consumers"].iter().any(|kind| template.contains(kind))
            && let Some(Ok(nodes)) = missing_nodes.get().map(|nodes| nodes.parse())
        {
            response.headers_mut().insert(admin_api::NODES_MISSING, nodes);
        }
        // After 202, the change is still in progress.
        if options.changes_policies && matches!(response.status().as_u16(), 200 | 201 | 204) {
            report_nodes_behind(&*node, &mut response).await;
        }
        memory.account_for(response).await
    };
    match scheduler.filter(|_| takes_turn) {
        Some(scheduler) => scheduler.take_turn(&name, handler).await,
        None => handler.await,
    }
}

async fn report_nodes_behind(node: &dyn AdminApi, response: &mut Response) {
    let nodes = node.nodes_behind().await.join(", ");
    if !nodes.is_empty()
        && let Ok(value) = nodes.parse()
    {
        tracing::warn!(
            nodes,
            "these nodes have not applied a change of definitions; until they reach a majority, \
             their queues can discard messages under the earlier policies"
        );
        response.headers_mut().insert(admin_api::NODES_BEHIND, value);
    }
}

/// Resolves the path parameters once, so that the access check and the handler see the same names.
/// The `Path` extractor would not do, because it cannot tell `+` from `%2B`.
fn resolve_params(state: &State, template: &str, segments: Vec<Segment>) -> Vec<(String, Segment)> {
    // The empty string before the template's first slash pairs with `api`.
    let params = template.split('/').zip(segments).filter_map(|(pattern, mut segment)| {
        let name = pattern.strip_prefix('{')?.strip_suffix('}')?;
        match name {
            "vhost" => segment.decoded = resolve_vhost_name(state, &segment),
            "node" => segment.decoded = qualified_node_name(short_node_name(&segment.decoded)),
            "exchange" | "source" if segment.decoded == "amq.default" => segment.decoded.clear(),
            _ => {}
        }
        Some((name.to_owned(), segment))
    });
    params.collect()
}

/// Resolves a path segment to a virtual host name. Some tools encode spaces as `+`, so that reading
/// is tried if the literal name does not exist.
fn resolve_vhost_name(state: &State, segment: &Segment) -> String {
    if state.vhost(&segment.decoded).is_none() && segment.raw.contains('+') {
        let with_spaces = segment.decoded_with_spaces();
        if state.vhost(&with_spaces).is_some() {
            return with_spaces;
        }
    }
    segment.decoded.clone()
}
