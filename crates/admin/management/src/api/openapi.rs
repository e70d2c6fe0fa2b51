//! `/openapi.json`: the description of the API.
//!
//! A handler's `#[utoipa::path]` states only what is specific to it. Security is added here;
//! path parameters and error responses are added in [`complete`].

use admin_api::body::ErrorBody;
use admin_api::body::loss::{Loss, QueueLoss};
use admin_api::version;
use axum::extract::State;
use serde_json::json;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Components, Info, OpenApi, PathItem, SecurityRequirement, Server};

use super::access::Access;
use super::context::Api;
use super::router::{self, Route, handler};
use crate::http::list::PageCounts;
use crate::http::response::ApiResponse;

mod complete;

const INTRODUCTION: &str = "\
The management API of Leveret. Paths, fields and statuses follow RabbitMQ 4.3.

Percent-encode names in paths: the default virtual host `/` is `%2F`. Request bodies may give numbers \
and booleans as strings and lists as comma-separated strings; null counts as absent, and unknown \
fields are ignored. Responses may contain more fields than are described here, and `columns` can \
remove any field. Any node answers for the whole cluster, without the statistics of nodes that do \
not respond.

An oversized path or header is refused with 414 or 431 and no body.";

pub(super) fn routes() -> Vec<Route> {
    vec![Route::new(Access::Management, handler!(get))]
}

/// Returns this description of the API.
#[utoipa::path(get, path = "/openapi.json", responses((status = 200, body = Object)))]
async fn get(State(api): State<Api>) -> ApiResponse {
    // Built on demand, because it occupies several megabytes and few nodes are ever asked for it.
    let mut document = json!(router::describe(&api.config.path_prefix));
    complete::complete(&mut document);
    ApiResponse::json(&document)
}

/// Creates a description without paths.
pub(super) fn new_description(path_prefix: &str) -> OpenApi {
    let basic = SecurityScheme::Http(Http::new(HttpAuthScheme::Basic));
    let bearer = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    let components = Components::builder().schema_from::<ErrorBody>().schema_from::<PageCounts>();
    let components = components.schema_from::<Loss>().schema_from::<QueueLoss>();
    let components = components.security_scheme("bearer", bearer);
    let mut info = Info::new("Leveret HTTP API", version::PRODUCT_VERSION);
    info.description = Some(INTRODUCTION.to_owned());
    OpenApi::builder()
        .info(info)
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
        operation.security = access.tag().map(|tag| {
            ["basic", "bearer"].map(|scheme| SecurityRequirement::new(scheme, [tag])).to_vec()
        });
    }
    description.paths.paths.entry(path.to_owned()).or_default().merge_operations(item);
}
