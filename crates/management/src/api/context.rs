//! Entry point of the API: authenticates a request and builds the context for its handler.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use admin_api::node::Node;
use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use memory_budget::Reservation;
use metadata::access::LoginRefusal;
use metadata::objects::user::User;
use metadata::state::State;
use sockets::Permit;
use tokio::runtime::Handle;

use super::resource::Resource;
use crate::http::body::JsonBody;
use crate::http::credentials::Credentials;
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;
use crate::http::upload::{MAX_BODY_BYTES, MAX_STRUCTURE_BYTES, Upload, discard};
use crate::http::uri::{Query, Segment, split_path};
use crate::sampler::{Rates, SharedRates};

/// Maximum size of a request body, except for definitions and published messages.
const MAX_OBJECT_BYTES: usize = 1 << 20;
/// Maximum size of a login body. Kept small because the request is unauthenticated.
const MAX_LOGIN_BYTES: usize = 16_384;

/// State shared by all API requests to a node.
#[derive(Debug)]
pub struct Api<N> {
    pub node: Arc<N>,
    pub rates: Arc<SharedRates>,
    /// The runtime that serves AMQP clients.
    pub client_runtime: Handle,
}

impl<N> Clone for Api<N> {
    fn clone(&self) -> Self {
        Self {
            node: Arc::clone(&self.node),
            rates: Arc::clone(&self.rates),
            client_runtime: self.client_runtime.clone(),
        }
    }
}

/// An authenticated request, as passed to handlers.
#[derive(Debug)]
pub struct RequestContext<'a, N> {
    pub node: &'a N,
    /// Snapshot of the rates when the request arrived.
    pub rates: Arc<Rates>,
    /// Snapshot of the metadata, refreshed after the body has been read.
    pub state: Arc<State>,
    /// The authenticated user.
    pub user: Arc<User>,
    pub query: Query,
    pub headers: HeaderMap,
    /// The body; an empty object if there is none.
    pub body: JsonBody,
}

impl<N> RequestContext<'_, N> {
    pub fn username(&self) -> &str {
        &self.user.name
    }
}

impl<N: Node> RequestContext<'_, N> {
    /// Authorises the request, then reads and parses its body. Returns the memory reserved for it.
    async fn read_body(
        &mut self,
        resource: &Resource,
        method: &Method,
        body: axum::body::Body,
    ) -> ApiResult<Option<Reservation>> {
        let allowed = self.authorize_upload(resource);
        // Tools send arbitrary bodies with `DELETE`, so an invalid body is ignored there.
        let is_required = matches!(*method, Method::PUT | Method::POST);
        if allowed.is_err() || method.is_safe() {
            discard(body).await;
            return if is_required { allowed.map(|()| None) } else { Ok(None) };
        }
        let pool = &self.node.memory().http;
        let (max, max_structure) = match resource {
            Resource::Definitions(_) => {
                (MAX_BODY_BYTES, usize::try_from(pool.capacity()).unwrap_or(usize::MAX))
            }
            Resource::Publish(..) => (MAX_BODY_BYTES, MAX_STRUCTURE_BYTES),
            _ => (MAX_OBJECT_BYTES, MAX_STRUCTURE_BYTES),
        };
        let mut upload = Upload::read(body, max, Some(pool)).await?;
        if let Resource::Definitions(_) = resource {
            upload.bytes = super::definitions::extract_json(&self.headers, upload.bytes)?;
        }
        let parsed = upload.parse(max_structure, pool).await;
        let (body, memory) = if is_required { parsed? } else { parsed.unwrap_or_default() };
        self.body = body;
        Ok(memory)
    }
}

impl<N: Node> Api<N> {
    /// Handles a request for a path under `/api`.
    pub async fn handle(self, request: Request) -> Response {
        let is_head = request.method() == Method::HEAD;
        let mut response = match self.try_handle(request).await {
            Ok(response) => response,
            Err(error) => error.into_response(),
        };
        let vary = HeaderValue::from_static("accept, accept-encoding, origin");
        response.headers_mut().insert(header::VARY, vary);
        if is_head {
            let (parts, _body) = response.into_parts();
            response = Response::from_parts(parts, axum::body::Body::empty());
        }
        response
    }

    async fn try_handle(&self, request: Request) -> ApiResult<Response> {
        let state = self.node.state();
        let segments = split_path(request.uri().path())?;
        let vhost = |segment: &Segment| resolve_vhost_name(&state, segment);
        let resource = Resource::parse(&segments[1..], &vhost).ok_or_else(ApiError::not_found)?;
        let methods = resource.allowed_methods();
        let method = request.method().clone();
        if method == Method::OPTIONS {
            return Ok(options_response(methods));
        }
        if !methods.contains(&method.as_str()) {
            let mut response = ApiError::method_not_allowed().into_response();
            set_allow_header(&mut response, methods);
            return Ok(response);
        }
        let peer = request.extensions().get::<ConnectInfo<SocketAddr>>().map(|info| info.0.ip());
        let (parts, body) = request.into_parts();
        let query = Query::parse(parts.uri.query().unwrap_or_default());
        if let Resource::Login = resource {
            let bytes = Upload::read(body, MAX_LOGIN_BYTES, None).await?.bytes;
            return Ok(self.login(&bytes, peer).await?.into_response());
        }
        if let Some(stalled) =
            super::health::check_runtime_stall(&self.client_runtime, &resource).await
        {
            return Ok(stalled.into_response());
        }
        if resource.is_public() {
            return Ok(super::health::handle_public(self.node.as_ref(), &resource)?.into_response());
        }
        let user = self.authenticate(&parts.headers, peer).await?;
        if let Some(permit) = parts.extensions.get::<Permit>() {
            permit.mark_authenticated();
        }
        let mut cx = RequestContext {
            node: self.node.as_ref(),
            // Probes do not use rates and must not keep the sampler running.
            rates: match resource {
                Resource::Health(_) => self.rates.read(),
                _ => self.rates.read_and_touch(),
            },
            state,
            user,
            query,
            headers: parts.headers,
            body: JsonBody::default(),
        };
        let _memory = cx.read_body(&resource, &method, body).await?;
        // The body can take minutes to arrive; the user may have lost rights meanwhile.
        cx.state = self.node.state();
        let user = cx.state.current_user(&cx.user).filter(|user| user.is_management()).cloned();
        cx.user = user.ok_or_else(|| ApiError::not_authenticated("Not_Authorized"))?;
        let response = super::dispatch::dispatch(&cx, &resource, &method).await?;
        Ok(response.into_response())
    }

    async fn authenticate(
        &self,
        headers: &HeaderMap,
        peer: Option<IpAddr>,
    ) -> ApiResult<Arc<User>> {
        let Some(credentials) = Credentials::from_headers(headers) else {
            return Err(ApiError::not_authenticated("Not_Authorized"));
        };
        self.check_credentials(&credentials, peer).await
    }

    /// Verifies the credentials and checks that the user has a management tag.
    async fn check_credentials(
        &self,
        credentials: &Credentials,
        peer: Option<IpAddr>,
    ) -> ApiResult<Arc<User>> {
        let user =
            self.node.authenticate(&credentials.user, &credentials.password, peer).await.map_err(
                |refusal| match refusal {
                    LoginRefusal::LoopbackOnly => {
                        ApiError::not_authorised("User can only log in via localhost")
                    }
                    LoginRefusal::UnknownUser | LoginRefusal::WrongPassword => {
                        ApiError::not_authenticated("Not_Authorized")
                    }
                },
            )?;
        if !user.is_management() {
            let peer = peer.map(tracing::field::display);
            tracing::warn!(peer, user = &*user.name, "HTTP access refused: no management tag");
            return Err(ApiError::not_authorised("Not management user"));
        }
        Ok(user)
    }

    /// `POST /login` with a URL-encoded form, for browsers.
    async fn login(&self, body: &[u8], peer: Option<IpAddr>) -> ApiResult<ApiResponse> {
        let form = Query::parse(&String::from_utf8_lossy(body));
        let (Some(user), Some(password)) = (form.get("username"), form.get("password")) else {
            return Err(ApiError::bad_request("username and password are required"));
        };
        let credentials =
            Credentials { user: user.to_owned(), password: password.as_bytes().to_vec() };
        self.check_credentials(&credentials, peer).await?;
        Ok(ApiResponse::Json(serde_json::Value::from("ok")))
    }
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

fn options_response(methods: &[&str]) -> Response {
    let mut response = StatusCode::OK.into_response();
    set_allow_header(&mut response, methods);
    response
}

fn set_allow_header(response: &mut Response, methods: &[&str]) {
    let allowed = format!("{}, OPTIONS", methods.join(", "));
    if let Ok(allowed) = HeaderValue::from_str(&allowed) {
        response.headers_mut().insert(header::ALLOW, allowed);
    }
}
