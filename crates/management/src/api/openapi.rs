//! `/openapi.json`: the description of the API.
//!
//! A handler's `#[utoipa::path]` states only what is specific to it. Path parameters, security,
//! error responses and the default status 200 are added here.

use std::sync::Arc;

use admin_api::AdminApi;
use axum::Extension;
use axum::http::StatusCode;
use serde_json::json;
use utoipa::PartialSchema as _;
use utoipa::openapi::path::{Operation, Parameter};
use utoipa::openapi::request_body::RequestBody;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{
    Components, Content, Info, Object, OpenApi, PathItem, Ref, RefOr, Required, Response,
    SecurityRequirement, Server,
};
use utoipa_axum::routes;

use super::access::Access;
use super::router::Route;
use crate::http::error::ApiError;
use crate::http::response::ApiResponse;
use crate::version;

const JSON: &str = "application/json";

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![Route::new(Access::Management, routes!(get))]
}

/// Returns this description of the API.
#[utoipa::path(get, path = "/openapi.json")]
async fn get(Extension(description): Extension<Description>) -> ApiResponse {
    ApiResponse::Json(serde_json::from_str(&description.0).expect("the description is valid JSON"))
}

/// The API description as JSON text. As an [`OpenApi`] value it would occupy several megabytes.
#[derive(Clone)]
pub(super) struct Description(Arc<str>);

impl Description {
    pub(super) fn serialize(description: &OpenApi) -> Self {
        Self(json!(description).to_string().into())
    }
}

/// Creates a description without paths.
pub(super) fn new_description(path_prefix: &str) -> OpenApi {
    let basic = SecurityScheme::Http(Http::new(HttpAuthScheme::Basic));
    let components = Components::builder().schema_from::<ApiError>();
    OpenApi::builder()
        .info(Info::new("Leveret HTTP API", version::PRODUCT_VERSION))
        .servers(Some([Server::new(format!("{path_prefix}/api"))]))
        .components(Some(components.security_scheme("basic", basic).build()))
        .build()
}

/// Completes the operations of a handler and adds them at `path`.
pub(super) fn add(
    description: &mut OpenApi,
    path: &str,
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
        operation.security = access.tag().map(|tag| vec![SecurityRequirement::new("basic", [tag])]);
        for name in path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}')) {
            let parameter = Parameter::builder().name(name).required(Required::True);
            let parameter = parameter.schema(Some(String::schema())).build();
            operation.parameters.get_or_insert_default().push(parameter.into());
        }
        if matches!(method, "put" | "post") {
            let body = RequestBody::builder().content(JSON, Content::new(Some(Object::new())));
            operation.request_body.get_or_insert(body.build().into());
        }
        complete_responses(operation, path);
    }
    description.paths.paths.entry(path.to_owned()).or_default().merge_operations(item);
}

fn complete_responses(operation: &mut Operation, path: &str) {
    let responses = &mut operation.responses.responses;
    let implied = [
        ("200", responses.is_empty()),
        ("400", operation.request_body.is_some()),
        ("401", operation.security.is_some()),
        ("404", path.contains('{')),
        ("default", true),
    ];
    for (status, _) in implied.into_iter().filter(|(_, applies)| *applies) {
        responses.insert(status.to_owned(), Response::default().into());
    }
    for (status, response) in responses {
        let RefOr::T(response) = response else { continue };
        let reason = status.parse().ok().and_then(|code: StatusCode| code.canonical_reason());
        reason.unwrap_or("Error").clone_into(&mut response.description);
        let content = match status.as_str() {
            "201" | "202" | "204" => continue,
            "200" | "503" => Content::default(),
            _ => Content::new(Some(Ref::from_schema_name("ApiError"))),
        };
        response.content.entry(JSON.to_owned()).or_insert(content.into());
    }
}
