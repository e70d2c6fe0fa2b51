//! `/connections/NAME/sessions`: the sessions and links of an AMQP 1.0 connection.

use admin_api::response;
use admin_api::view::connection::{ChannelInfo, LinkStatus};

use super::access::Access;
use super::connections;
use super::context::RequestContext;
use super::router::{Route, handler};
use crate::http::error::ApiResult;
use crate::http::response::ApiResponse;

pub(super) fn routes() -> Vec<Route> {
    vec![Route::new(Access::Management, handler!(list))]
}

response! {
    /// A session of AMQP 1.0.
    struct LinkSession<'a>(info: &'a ChannelInfo) {
        /// One less than the number of the channel as which it is also listed.
        channel_number: u16 = info.number - 1,
        outgoing_unsettled_deliveries: u64 = info.unacknowledged,
        /// The links on which the client sends.
        incoming_links: Vec<Link<'a>> = links(info, true),
        outgoing_links: Vec<Link<'a>> = links(info, false),
    }
}

response! {
    /// A link of AMQP 1.0.
    struct Link<'a>(link: &'a LinkStatus) {
        handle: u32 = link.handle,
        link_name: &'a str = &link.name,
        delivery_count: u32 = link.delivery_count,
        /// How many more messages it may carry.
        credit: u32 = link.credit,
    } optional {
        /// Absent if each message has its own address.
        target_address: &'a str = link.address.as_deref().filter(|_| link.is_sender),
        source_address: &'a str = link.address.as_deref().filter(|_| !link.is_sender),
    }
}

fn links(info: &ChannelInfo, is_sender: bool) -> Vec<Link<'_>> {
    info.links.iter().filter(|link| link.is_sender == is_sender).map(Link::new).collect()
}

/// Lists the sessions of a connection, which has none unless it speaks AMQP 1.0.
#[utoipa::path(get, path = "/connections/{name}/sessions",
    responses((status = 200, body = Vec<LinkSession<'_>>)))]
async fn list(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let (connection, mut channels) = connections::find(&cx, name).await?;
    channels.retain(|_| connection.protocol.ends_with("1-0"));
    Ok(ApiResponse::json(&channels.iter().map(LinkSession::new).collect::<Vec<_>>()))
}
