//! `/openapi.json`: the description of the API.
//!
//! A handler's `#[utoipa::path]` states only what is specific to it. Security is added here;
//! path parameters, error responses and the default status 200 are added in [`supplement`].

use admin_api::AdminApi;
use axum::extract::State;
use serde_json::json;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Components, Info, OpenApi, PathItem, SecurityRequirement, Server};
use utoipa_axum::routes;

use super::access::Access;
use super::context::Api;
use super::router::{self, Route};
use crate::http::error::ApiError;
use crate::http::response::ApiResponse;
use crate::version;

mod supplement;

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![Route::new(Access::Management, routes!(get))]
}

/// Returns this description of the API.
#[utoipa::path(get, path = "/openapi.json")]
async fn get<N: AdminApi>(State(api): State<Api<N>>) -> ApiResponse {
    // Built on demand, because it occupies several megabytes and few nodes are ever asked for it.
    let mut document = json!(router::describe::<N>(&api.config.path_prefix));
    supplement::complete(&mut document);
    ApiResponse::Json(document)
}

/// Creates a description without paths.
pub(super) fn new_description(path_prefix: &str) -> OpenApi {
    let basic = SecurityScheme::Http(Http::new(HttpAuthScheme::Basic));
    let bearer = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    let components =
        Components::builder().schema_from::<ApiError>().security_scheme("bearer", bearer);
    OpenApi::builder()
        .info(Info::new("Leveret HTTP API", version::PRODUCT_VERSION))
        .servers(Some([Server::new(format!("{path_prefix}/api"))]))
        .components(Some(components.security_scheme("basic", basic).build()))
        .build()
}

/// Completes the operations of a handler and adds them at `path`, which may be an alias of
/// `primary_path`.
pub(super) fn add(
    description: &mut OpenApi,
    path: &str,
    primary_path: &str,
    mut item: PathItem,
    tag: &str,
    access: Access,
) {
    let PathItem { get, put, post, delete, .. } = &mut item;
    for (method, operation) in [("get", get), ("put", put), ("post", post), ("delete", delete)] {
        let Some(operation) = operation else { continue };
        // Handler names are not unique.
        let id = path.replace(['/', '-', '.'], "_").replace('{', "by_").replace('}', "");
        operation.operation_id = Some(format!("{method}{id}"));
        operation.tags = Some(vec![tag.to_owned()]);
        operation.security = access.tag().map(|tag| {
            ["basic", "bearer"].map(|scheme| SecurityRequirement::new(scheme, [tag])).to_vec()
        });
        if path != primary_path {
            let extensions = operation.extensions.get_or_insert_default();
            extensions.insert(supplement::ALIAS_OF.to_owned(), json!(primary_path));
        }
    }
    description.paths.paths.entry(path.to_owned()).or_default().merge_operations(item);
}
