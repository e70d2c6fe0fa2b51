//! Endpoints in this cluster, and the connection of the node that every endpoint has.

mod destination;
mod source;

use std::sync::Arc;

use admin_api::links::{EndpointUri, Owner, QueueTarget};
use auth::Principal;
use client_api::request::{Error, QueueDeclare, Request};
use gateway::in_process::{CHANNEL, LocalConnection as Connection, LocalLogin};
use metadata::command::Command;
use metadata::objects::binding::{Binding, Destination};
use model::refusal::code;

pub(crate) use self::destination::run_destination;
pub(crate) use self::source::run_source;
use crate::context::LinkContext;
use crate::endpoint::EndpointResult;
use crate::exchange_queue::Disposal;

/// Opens the connection of one `end`. Credentials are checked again each time.
///
/// An end on another broker belongs to the link's virtual host and owner. It makes no requests
/// through this connection, which exists to be listed, counted and closed.
pub(crate) async fn connect(
    cx: &LinkContext,
    end: &str,
    uri: &EndpointUri,
) -> Result<Connection, String> {
    let is_local = uri.remote.is_none();
    let unrestricted = || LocalLogin::Trusted(Principal::unrestricted(cx.definition.feature()));
    let login = match (&uri.credentials, &cx.owner) {
        (Some(credentials), owner) if is_local => LocalLogin::Password {
            user: &credentials.user,
            password: &credentials.password,
            // Only administrators may use the accounts that are restricted to loopback.
            is_loopback: owner.is_none(),
        },
        (_, None) => unrestricted(),
        (_, Some(Owner::External { .. })) if !is_local => unrestricted(),
        (_, Some(owner)) => {
            let user = owner.user(&cx.gateway.router.state()).map(Principal::internal);
            LocalLogin::Trusted(user.ok_or("the owner is not a current internal user")?)
        }
    };
    let name = format!("{end} of {} in vhost '{}'", cx.definition, cx.definition.vhost());
    let vhost = if is_local { uri.vhost.as_str() } else { &**cx.definition.vhost() };
    let open = Connection::open(Arc::clone(&cx.gateway), name, login, vhost);
    Box::pin(open).await.map_err(|error| failure("connect to vhost", vhost, &error))
}

/// Declares a queue if it is missing and not predeclared. Returns its number of ready messages.
async fn ensure_queue(connection: &mut Connection, queue: &QueueTarget) -> Result<u64, Error> {
    let name = &queue.name;
    let found = connection.declare(QueueDeclare { passive: true, ..durable_queue(name) }).await;
    let result = match (found, &queue.arguments) {
        (Err(error), Some(arguments)) if error.code == code::NOT_FOUND => {
            let arguments = arguments.clone();
            connection.declare(QueueDeclare { arguments, ..durable_queue(name) }).await
        }
        (found, _) => found,
    };
    result.map(|(_, ready)| ready)
}

/// Unbinds the queue of an exchange source. That needs no permission: the queue is the shovel's own,
/// and must go even if its user has gone first.
pub(crate) async fn unbind(
    cx: &LinkContext,
    uri: &EndpointUri,
    (exchange, key): (&str, &str),
    queue: &str,
    disposal: Disposal,
) -> EndpointResult {
    let vhost = uri.vhost.as_str().into();
    let command = if disposal == Disposal::Delete {
        Command::DeleteQueue { vhost, name: queue.into(), id: None, term: None }
    } else {
        let (source, routing_key) = (exchange.into(), key.into());
        let (destination, arguments) = (Destination::Queue(queue.into()), <_>::default());
        Command::Unbind(Binding { vhost, source, destination, routing_key, arguments })
    };
    let mut result = cx.gateway.metadata_store.submit(command).await.map(drop);
    if result.is_ok() && disposal == Disposal::DeleteIfEmpty {
        let (channel, queue) = (CHANNEL, queue.to_owned());
        let delete = Request::QueueDelete { channel, queue, if_unused: false, if_empty: true };
        result = connect(cx, "source", uri).await?.call(delete).await.map(drop);
    }
    result.map_err(|error| failure("release queue", queue, &error))
}

fn durable_queue(name: &str) -> QueueDeclare {
    QueueDeclare { channel: CHANNEL, queue: name.to_owned(), durable: true, ..Default::default() }
}

/// Formats `failed to ACTION 'NAME': CODE - text`.
pub(crate) fn failure(action: &str, name: &str, cause: &Error) -> String {
    format!("failed to {action} '{name}': {cause}")
}
