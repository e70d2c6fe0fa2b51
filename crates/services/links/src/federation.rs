//! The parts of a link that are particular to federation.
//!
//! ```text
//!  upstream:  exchange ═ a binding for each local one ═► "federation: … A" or "… B" ─► "federation: …"
//!                                                                                        │
//!  here:      exchange ◄──────────────────────── link ◄──────────────────────────────────┘
//! ```
//!
//! An exchange link keeps that arrangement through a second connection, so that a slow or refused binding
//! does not hold up messages. A queue link consumes the upstream's queue directly, on demand.

mod bindings;
mod exchange;
mod retire;
pub(crate) mod stamp;

use std::sync::Arc;
use std::time::Duration;

use admin_api::links::EndpointUri;
use admin_api::links::federation::{FederationKind, FederationLink};
use futures_util::future::OptionFuture;
use futures_util::{Stream, stream};
use tokio::time::sleep;

pub(crate) use self::retire::retire;
use crate::context::LinkContext;
use crate::endpoint::{EndpointResult, SourceChannels, SourceEvent, Upstream};

/// The pause after no node has answered for the local queue.
const DEMAND_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Runs a source; see [`crate::endpoint`].
pub(crate) async fn run_source(
    cx: &LinkContext,
    link: &FederationLink,
    uri: &EndpointUri,
    channels: SourceChannels,
) -> EndpointResult {
    if link.kind == FederationKind::Exchange {
        return exchange::run_source(cx, link, uri, channels).await;
    }
    channels.emit(SourceEvent::Upstream(Upstream { uri: uri.to_string(), ..Upstream::default() }));
    cx.consume(uri, None, channels).await
}

/// Reports whether the local queue of `link` wants messages, at least whenever that changes.
pub(crate) fn demand(
    cx: &Arc<LinkContext>,
    link: &Arc<FederationLink>,
) -> impl Stream<Item = bool> + use<> {
    let start = (Arc::clone(cx), Arc::clone(link), None, Duration::ZERO);
    stream::unfold(start, async |(cx, link, known, delay)| {
        if !delay.is_zero() {
            sleep(delay).await;
        }
        let queue =
            cx.gateway.metadata_store.state().queue(link.vhost(), &link.name).map(|it| it.id);
        let demand = OptionFuture::from(queue.map(|id| cx.host.demand(id, known))).await.flatten();
        let delay = if demand.is_some() { Duration::ZERO } else { DEMAND_RETRY_DELAY };
        Some((demand == Some(true), (cx, link, demand, delay)))
    })
}
