//! Endpoints on another broker, which are reached with the AMQP client lapin.
//!
//! ```text
//!  broker ◄─ TCP or TLS ─► relay ◄─ pipe ─► lapin ◄─ requests ─► source or destination
//!                            └──────── deliveries and returns ────────┘
//! ```
//!
//! The endpoint's future owns the socket. Dropping it closes the pipe, which ends lapin's thread.

mod connection;
mod destination;
mod reactor;
mod relay;
mod source;

use admin_api::shovels::{EndpointUri, RemoteUri, SourceSpec, Target};
use tokio::sync::watch;

use self::relay::Throttle;
use super::endpoint::{DeliveryBudget, DestinationChannels, EndpointResult, SourceChannels};

/// How a shovel connects, apart from its URI.
#[derive(Debug)]
pub(super) struct ClientOptions {
    /// Shown in the other broker's list of connections.
    pub(super) connection_name: String,
    /// A loopback connection can log in as `guest`, so only administrators may make one.
    pub(super) allows_loopback: bool,
}

/// Runs a source.
pub(super) async fn run_source(
    client: &ClientOptions,
    uri: &EndpointUri,
    remote: &RemoteUri,
    spec: &SourceSpec,
    budget: DeliveryBudget,
    channels: SourceChannels,
) -> EndpointResult {
    let (is_subscribed, receiver) = watch::channel(false);
    let throttle = Some(Throttle { budget, is_subscribed: receiver });
    let serve = move |session| source::serve(session, spec, is_subscribed, channels);
    Box::pin(connection::run(client, uri, remote, throttle, serve)).await
}

/// Runs a destination.
pub(super) async fn run_destination(
    client: &ClientOptions,
    uri: &EndpointUri,
    remote: &RemoteUri,
    target: &Target,
    channels: DestinationChannels,
) -> EndpointResult {
    let serve = move |session| destination::serve(session, target, channels);
    Box::pin(connection::run(client, uri, remote, None, serve)).await
}
