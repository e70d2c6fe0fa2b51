//! `/warnings`.

use std::cmp::Reverse;

use admin_api::request::{NodesExt as _, RecentWarnings};
use admin_api::view::log::LogEvent;

use super::access::Access;
use super::context::RequestContext;
use super::router::{Route, handler};
use crate::http::error::ApiResult;
use crate::http::list;

pub(super) fn routes() -> Vec<Route> {
    vec![Route::new(Access::Administrator, handler!(list_warnings))]
}

/// Lists the recent warnings and errors of all running nodes, newest first.
///
/// A node remembers 500 since its start, and at most 20 of one kind.
#[utoipa::path(get, path = "/warnings", params(list::ListParams),
    responses((status = 200, body = Vec<LogEvent>)))]
async fn list_warnings(cx: RequestContext) -> ApiResult {
    let mut events = cx.node.collect(RecentWarnings).await.concat();
    events.sort_by_key(|event| Reverse(event.timestamp));
    list::respond(events, &cx.query)
}
