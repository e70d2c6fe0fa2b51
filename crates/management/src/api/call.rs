//! One request on its way to its handler.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use budget::Reservation;
use metadata::access::LoginRefusal;
use metadata::objects::user::User;
use metadata::state::State;
use sockets::Permit;
use tokio::runtime::Handle;

use super::resource::Resource;
use crate::http::answer::Answer;
use crate::http::body::Body;
use crate::http::credentials::Credentials;
use crate::http::failure::{Failure, Outcome};
use crate::http::upload::{BODY_MAX, STRUCTURE_MAX, Upload, discard};
use crate::http::uri::{Query, Segment, segments};
use crate::node::Node;
use crate::sampler::{Board, Rates};

/// The largest request body other than definitions and published messages.
const OBJECT_MAX: usize = 1 << 20;
/// The largest body of a login, which anybody may send.
const LOGIN_MAX: usize = 16_384;

/// The API of one node.
#[derive(Debug)]
pub struct Api<N> {
    /// The node.
    pub node: Arc<N>,
    /// Its rates.
    pub rates: Arc<Board>,
    /// The runtime that serves AMQP clients.
    pub clients: Handle,
}

impl<N> Clone for Api<N> {
    fn clone(&self) -> Self {
        Self {
            node: Arc::clone(&self.node),
            rates: Arc::clone(&self.rates),
            clients: self.clients.clone(),
        }
    }
}

/// One authenticated request.
#[derive(Debug)]
pub struct Call<'a, N> {
    /// The node.
    pub node: &'a N,
    /// Its rates when the request came.
    pub rates: Arc<Rates>,
    /// The topology when the request came.
    pub state: Arc<State>,
    /// Who asks.
    pub user: Arc<User>,
    /// The query string.
    pub query: Query,
    /// The headers.
    pub headers: HeaderMap,
    /// The body; an empty object if there is none.
    pub body: Body,
}

impl<N> Call<'_, N> {
    /// The name of who asks.
    pub fn by(&self) -> &str {
        &self.user.name
    }
}

impl<N: Node> Call<'_, N> {
    /// Authorises the request, then reads and parses its body. Returns the memory reserved for it.
    async fn read_body(
        &mut self,
        resource: &Resource,
        method: &Method,
        body: axum::body::Body,
    ) -> Outcome<Option<Reservation>> {
        let allowed = self.may_upload(resource);
        // Tools send all kinds of bodies with a deletion; few of them mean anything.
        let is_required = matches!(*method, Method::PUT | Method::POST);
        if allowed.is_err() || method.is_safe() {
            discard(body).await;
            return if is_required { allowed.map(|()| None) } else { Ok(None) };
        }
        let pool = &self.node.memory().http;
        let (max, structure_max) = match resource {
            Resource::Definitions(_) => {
                (BODY_MAX, usize::try_from(pool.capacity()).unwrap_or(usize::MAX))
            }
            Resource::Publish(..) => (BODY_MAX, STRUCTURE_MAX),
            _ => (OBJECT_MAX, STRUCTURE_MAX),
        };
        let mut upload = Upload::read(body, max, Some(pool)).await?;
        if let Resource::Definitions(_) = resource {
            upload.bytes = super::definitions::body(&self.headers, upload.bytes)?;
        }
        let parsed = upload.parse(structure_max, pool).await;
        let (body, memory) = if is_required { parsed? } else { parsed.unwrap_or_default() };
        self.body = body;
        Ok(memory)
    }
}

impl<N: Node> Api<N> {
    /// Answers a request to a path below `/api`.
    pub async fn handle(self, request: Request) -> Response {
        let is_head = request.method() == Method::HEAD;
        let mut response = match self.answer(request).await {
            Ok(response) => response,
            Err(failure) => failure.into_response(),
        };
        let vary = HeaderValue::from_static("accept, accept-encoding, origin");
        response.headers_mut().insert(header::VARY, vary);
        if is_head {
            let (parts, _body) = response.into_parts();
            response = Response::from_parts(parts, axum::body::Body::empty());
        }
        response
    }

    async fn answer(&self, request: Request) -> Outcome<Response> {
        let state = self.node.state();
        let segments = segments(request.uri().path())?;
        let vhost = |segment: &Segment| vhost_name(&state, segment);
        let resource = Resource::parse(&segments[1..], &vhost).ok_or_else(Failure::not_found)?;
        let methods = resource.methods();
        let method = request.method().clone();
        if method == Method::OPTIONS {
            return Ok(options(methods));
        }
        if !methods.contains(&method.as_str()) {
            let mut response = Failure::method_not_allowed().into_response();
            allow(&mut response, methods);
            return Ok(response);
        }
        let peer = request.extensions().get::<ConnectInfo<SocketAddr>>().map(|info| info.0.ip());
        let (parts, body) = request.into_parts();
        let query = Query::parse(parts.uri.query().unwrap_or_default());
        if let Resource::Login = resource {
            let bytes = Upload::read(body, LOGIN_MAX, None).await?.bytes;
            return Ok(self.login(&bytes, peer).await?.into_response());
        }
        if let Some(stalled) = super::health::stalled(&self.clients, &resource).await {
            return Ok(stalled.into_response());
        }
        if resource.is_open() {
            return Ok(super::health::open(self.node.as_ref(), &resource)?.into_response());
        }
        let user = self.authenticate(&parts.headers, peer).await?;
        if let Some(permit) = parts.extensions.get::<Permit>() {
            permit.authenticated();
        }
        let mut call = Call {
            node: self.node.as_ref(),
            // Probes do not look at rates.
            rates: match resource {
                Resource::Health(_) => self.rates.read(),
                _ => self.rates.look(),
            },
            state,
            user,
            query,
            headers: parts.headers,
            body: Body::default(),
        };
        let _memory = call.read_body(&resource, &method, body).await?;
        // The body can take minutes to arrive; the user may have lost rights meanwhile.
        call.state = self.node.state();
        let user = call.state.current_user(&call.user).filter(|user| user.is_management()).cloned();
        call.user = user.ok_or_else(|| Failure::not_authenticated("Not_Authorized"))?;
        let answer = super::dispatch::dispatch(&call, &resource, &method).await?;
        Ok(answer.into_response())
    }

    async fn authenticate(&self, headers: &HeaderMap, peer: Option<IpAddr>) -> Outcome<Arc<User>> {
        let Some(credentials) = Credentials::of(headers) else {
            return Err(Failure::not_authenticated("Not_Authorized"));
        };
        self.check(&credentials, peer).await
    }

    /// Who it is, if he may use the API at all.
    async fn check(&self, credentials: &Credentials, peer: Option<IpAddr>) -> Outcome<Arc<User>> {
        let user =
            self.node.authenticate(&credentials.user, &credentials.password, peer).await.map_err(
                |refusal| match refusal {
                    LoginRefusal::LoopbackOnly => {
                        Failure::not_authorised("User can only log in via localhost")
                    }
                    LoginRefusal::UnknownUser | LoginRefusal::WrongPassword => {
                        Failure::not_authenticated("Not_Authorized")
                    }
                },
            )?;
        if !user.is_management() {
            let peer = peer.map(tracing::field::display);
            tracing::warn!(peer, user = &*user.name, "HTTP access refused: no management tag");
            return Err(Failure::not_authorised("Not management user"));
        }
        Ok(user)
    }

    /// `POST /login` with a form, for pages.
    async fn login(&self, body: &[u8], peer: Option<IpAddr>) -> Outcome<Answer> {
        let form = Query::parse(&String::from_utf8_lossy(body));
        let (Some(user), Some(password)) = (form.get("username"), form.get("password")) else {
            return Err(Failure::bad_request("username and password are required"));
        };
        let credentials =
            Credentials { user: user.to_owned(), password: password.as_bytes().to_vec() };
        self.check(&credentials, peer).await?;
        Ok(Answer::Json(serde_json::Value::from("ok")))
    }
}

/// The virtual host that a segment means: some tools write spaces as plus signs, but a plus sign
/// may also be meant.
fn vhost_name(state: &State, segment: &Segment) -> String {
    if state.vhost(&segment.text).is_none() && segment.raw.contains('+') {
        let with_spaces = segment.text_with_spaces();
        if state.vhost(&with_spaces).is_some() {
            return with_spaces;
        }
    }
    segment.text.clone()
}

fn options(methods: &[&str]) -> Response {
    let mut response = StatusCode::OK.into_response();
    allow(&mut response, methods);
    response
}

fn allow(response: &mut Response, methods: &[&str]) {
    let allowed = format!("{}, OPTIONS", methods.join(", "));
    if let Ok(allowed) = HeaderValue::from_str(&allowed) {
        response.headers_mut().insert(header::ALLOW, allowed);
    }
}
