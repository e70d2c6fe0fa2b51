//! Builds the router and the API description from the routes that each module declares.
//!
//! As in RabbitMQ, an unknown path (404) or method (405) is reported before authentication (401).

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Method, Uri, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, any};
use axum::{Extension, Router};
use tower::ServiceExt as _;
use utoipa::openapi::{HttpMethod, OpenApi};
use utoipa_axum::PathItemExt as _;
use utoipa_axum::router::UtoipaMethodRouter;

use super::access::Access;
use super::context::{Api, guard};
use super::loss::{self, Removal};
use super::openapi;
use super::problems::AssessmentCache;
use crate::config::ManagementConfig;
use crate::http::error::{ApiError, ApiResult};
use crate::http::uri::{encode, split_path};

/// Creates the [`Handler`] of a function with `#[utoipa::path]`: `handler!(get)`, or
/// `handler!(get in module)`.
macro_rules! handler {
    ($name:ident $(in $module:ident)?) => {
        pastey::paste! {
            $crate::api::router::Handler {
                path: <$($module::)?[<__path_ $name>] as utoipa::Path>::path(),
                methods: <$($module::)?[<__path_ $name>] as utoipa::Path>::methods(),
                route: |methods| axum::routing::on(methods, $($module::)?$name),
                describe: || utoipa_axum::routes!($($module::)?$name),
            }
        }
    };
}
pub(super) use handler;

pub(super) struct Handler {
    pub(super) path: String,
    pub(super) methods: Vec<HttpMethod>,
    pub(super) route: fn(MethodFilter) -> MethodRouter<Api>,
    /// Called only for the API description, because building the schemas would delay every start.
    pub(super) describe: fn() -> UtoipaMethodRouter<Api>,
}

/// A handler with its paths, its description and the access that it requires.
pub(super) struct Route {
    handler: Handler,
    aliases: Vec<String>,
    options: RouteOptions,
    is_documented: bool,
}

/// The checks that [`guard`] applies to a route.
#[derive(Debug, Clone, Copy)]
pub(super) struct RouteOptions {
    pub(super) access: Access,
    pub(super) body: BodyKind,
    pub(super) is_probe: bool,
    pub(super) changes_policies: bool,
    pub(super) removal: Option<Removal>,
}

/// Selects the size limits and the accepted formats of a request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyKind {
    Object,
    Message,
    Definitions,
    /// Part of a backup, which the handler decodes.
    Backup,
}

impl Route {
    pub(super) fn new(access: Access, handler: Handler) -> Self {
        let options = RouteOptions {
            access,
            body: BodyKind::Object,
            is_probe: false,
            changes_policies: false,
            removal: None,
        };
        Self { handler, aliases: Vec::new(), options, is_documented: true }
    }

    /// Also serves the handler at `path`.
    pub(super) fn alias(mut self, path: &str) -> Self {
        self.aliases.push(path.to_owned());
        self
    }

    pub(super) fn body(self, body: BodyKind) -> Self {
        Self { options: RouteOptions { body, ..self.options }, ..self }
    }

    /// Fails with 503, before authentication, while the runtime that serves clients is stalled.
    pub(super) fn probe(self) -> Self {
        Self { options: RouteOptions { is_probe: true, ..self.options }, ..self }
    }

    /// Adds the header [`NODES_BEHIND`](admin_api::NODES_BEHIND) to a successful response.
    pub(super) fn changes_policies(self) -> Self {
        Self { options: RouteOptions { changes_policies: true, ..self.options }, ..self }
    }

    /// Serves a preview below [`loss::PREFIX`] for the paths so far, and checks `shown`.
    pub(super) fn removes(mut self, removal: Removal) -> Self {
        let paths = self.aliases.iter().chain([&self.handler.path]);
        let previews: Vec<_> = paths.map(|path| format!("{}{path}", loss::PREFIX)).collect();
        self.aliases.extend(previews);
        Self { options: RouteOptions { removal: Some(removal), ..self.options }, ..self }
    }

    /// Omits a route that always fails from the API description.
    pub(super) fn undocumented(self) -> Self {
        Self { is_documented: false, ..self }
    }
}

/// A tag in the API description, and the function that returns the routes with that tag.
type Module = (&'static str, fn() -> Vec<Route>);

fn modules() -> Vec<Module> {
    vec![
        ("activation", super::activation::routes),
        ("authentication", super::authentication::routes),
        ("backup", super::backup::routes),
        ("bindings", super::bindings::routes),
        ("browse", super::browse::routes),
        ("cluster", super::cluster::routes),
        ("connections", super::connections::routes),
        ("definitions", super::definitions::routes),
        ("delayed", super::delayed::routes),
        ("deletion", super::deletion::routes),
        ("exchanges", super::exchanges::routes),
        ("features", super::features::routes),
        ("find", super::find::routes),
        ("groups", super::groups::routes),
        ("waiting", super::waiting::routes),
        ("health", super::health::routes),
        ("journals", super::journals::routes),
        ("limits", super::limits::routes),
        ("federation", super::federation::routes),
        ("links", super::links::routes),
        ("messages", super::messages::routes),
        ("moves", super::moves::routes),
        ("node_config", super::node_config::routes),
        ("nodes", super::nodes::routes),
        ("offsets", super::offsets::routes),
        ("openapi", openapi::routes),
        ("overview", super::overview::routes),
        ("parameters", super::parameters::routes),
        ("permissions", super::permissions::routes),
        ("policies", super::policies::routes),
        ("problems", super::problems::routes),
        ("discards", super::discards::routes),
        ("warnings", super::warnings::routes),
        ("queues", super::queues::routes),
        ("quorum", super::quorum::routes),
        ("reconciliation", super::reconciliation::routes),
        ("replicas", super::replicas::routes),
        ("retirement", super::retirement::routes),
        ("routing", super::routing::routes),
        ("shovels", super::shovels::routes),
        ("tail", super::tail::routes),
        ("unacknowledged", super::unacknowledged::routes),
        ("users", super::users::routes),
        ("vhosts", super::vhosts::routes),
    ]
}

/// Builds the API description.
pub(super) fn describe(path_prefix: &str) -> OpenApi {
    let mut description = openapi::new_description(path_prefix);
    for (tag, routes) in modules() {
        for Route { handler, aliases, options, is_documented } in routes() {
            let (schemas, mut paths, _) = (handler.describe)();
            let known = &mut description.components.get_or_insert_default().schemas;
            for (name, schema) in schemas {
                let is_unique = known.get(&name).is_none_or(|other| *other == schema);
                debug_assert!(is_unique, "two schemas are named {name}");
                known.insert(name, schema);
            }
            let (primary, item) = paths.paths.pop_first().expect("a handler has a path");
            for path in aliases.iter().chain([&primary]).filter(|_| is_documented) {
                openapi::add(&mut description, path, item.clone(), tag, options.access);
            }
        }
    }
    description
}

/// Builds the router for `/api` below the path prefix.
pub(crate) fn build(api: Api) -> Router {
    let config = Arc::clone(&api.config);
    let mut resources: BTreeMap<String, (MethodRouter<Api>, Vec<HttpMethod>)> = BTreeMap::new();
    for route in modules().into_iter().flat_map(|(_, routes)| routes()) {
        let Route { handler, aliases, options, .. } = route;
        let filters = handler.methods.iter().map(HttpMethod::to_method_filter);
        let filter = filters.reduce(MethodFilter::or).expect("a handler has a method");
        for path in aliases.into_iter().chain([handler.path]) {
            let guard = from_fn_with_state((api.clone(), path.clone(), options), guard);
            let (methods, allowed) = resources.entry(path).or_default();
            *methods = std::mem::take(methods).merge((handler.route)(filter).route_layer(guard));
            allowed.extend_from_slice(&handler.methods);
        }
    }
    let mut router = Router::new().fallback(async || ApiError::not_found());
    for (path, (methods, allowed)) in resources {
        let allow = [(header::ALLOW, allow_header(&allowed))];
        let other_method = move |method: Method| async move {
            let is_options = method == Method::OPTIONS;
            (allow, is_options.then_some(()).ok_or_else(ApiError::method_not_allowed))
        };
        // Normalized paths end with a slash, which a wildcard already covers.
        let path = if path.contains('*') { path } else { path + "/" };
        router = router.route(&path, methods.fallback(other_method));
    }
    let router: Router = router.layer(Extension(AssessmentCache::default())).with_state(api);
    let paths = ["/api", "/api/", "/api/{*path}"].map(|path| config.path_prefix.clone() + path);
    let outer = paths.iter().fold(Router::new(), |outer, path| outer.route(path, any(serve)));
    outer.with_state((router, config))
}

/// The `Allow` header in RabbitMQ's format.
fn allow_header(allowed: &[HttpMethod]) -> String {
    let methods = [HttpMethod::Get, HttpMethod::Put, HttpMethod::Post, HttpMethod::Delete];
    let names = ["HEAD, GET, ", "PUT, ", "POST, ", "DELETE, "].into_iter().zip(methods);
    let names = names.filter(|(_, method)| allowed.contains(method)).map(|(name, _)| name);
    names.chain(["OPTIONS"]).collect()
}

/// Passes a request to `router` with a normalized path. A layer would only run after routing.
async fn serve(
    State((router, config)): State<(Router, Arc<ManagementConfig>)>,
    mut request: Request,
) -> Response {
    let is_head = request.method() == Method::HEAD;
    let mut response = match normalize(config.strip_path_prefix(request.uri().path())) {
        Ok(uri) => {
            *request.uri_mut() = uri;
            router.oneshot(request).await.into_response()
        }
        Err(error) => error.into_response(),
    };
    if is_head {
        response.headers_mut().remove(header::CONTENT_LENGTH);
        *response.body_mut() = Body::empty();
    }
    ([(header::VARY, "accept, accept-encoding, origin")], response).into_response()
}

/// The path after `/api`, in canonical encoding and with a slash after every segment. This makes a
/// trailing slash optional and lets a parameter match an empty last segment (the default exchange).
fn normalize(path: &str) -> ApiResult<Uri> {
    let segments = split_path(path)?.into_iter().skip(1);
    let path: String = segments.map(|segment| encode(&segment.decoded) + "/").collect();
    format!("/{path}").parse().map_err(|_| ApiError::not_found())
}
