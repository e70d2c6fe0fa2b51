//! Endpoints in this cluster. Each drives a [`Gateway`], as the connection of a client does.

mod destination;
mod source;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use admin_api::shovels::{EndpointUri, QueueTarget};
use amq_protocol_types::FieldTable;
use auth::{Principal, Secret};
use client_api::error::{self, code};
use client_api::mailbox::Mailbox;
use client_api::request::{ChannelId, Error, Event, QueueDeclare, Reply, Request};
use client_api::session::ClientSession;
use gateway::Gateway;
use gateway::context::GatewayContext;
use gateway::login::{self, Attempt, Protocol};
use model::address::ClientAddress;

pub(super) use self::destination::run_destination;
pub(super) use self::source::run_source;

const CHANNEL: ChannelId = 1;
/// The name of the connection, and of the user of an unrestricted shovel.
const CLIENT_NAME: &str = "shovel";
/// How often an idle endpoint checks its permissions. A busy one does so for each batch.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The context shared by the local endpoints of one shovel.
#[derive(Debug, Clone)]
pub(super) struct LocalContext {
    pub(super) gateway: Arc<GatewayContext>,
    /// The user for URIs without credentials. `None` if an administrator created the shovel.
    pub(super) owner: Option<String>,
    /// Whether messages come from this cluster, which has checked their `user_id`. If set, the
    /// destination accepts any `user_id`.
    pub(super) trusts_user_id: bool,
}

impl LocalContext {
    /// Returns the user as whom the endpoint at `uri` acts.
    async fn log_in(&self, uri: &EndpointUri) -> Result<Principal, String> {
        self.gateway.cluster.admit_client().await.map_err(|refusal| refusal.text)?;
        let Some(credentials) = &uri.credentials else {
            let Some(owner) = &self.owner else { return Ok(Principal::unrestricted(CLIENT_NAME)) };
            return self.gateway.router.state().user(owner).map(Principal::internal).ok_or_else(
                || format!("user '{owner}', who created the shovel, is deleted; create it again"),
            );
        };
        // Only administrators may use the accounts that are restricted to loopback addresses.
        let ip = if self.owner.is_none() { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED };
        let attempt = Attempt {
            protocol: Protocol::Amqp { mechanism: "PLAIN" },
            source: ClientAddress::direct(ip.into()),
            user: &credentials.user,
            secret: Secret::Password(credentials.password.as_bytes()),
        };
        Box::pin(login::authenticate(&self.gateway, attempt)).await.map_err(|_| {
            format!("login to vhost '{}' was refused; check the credentials in the URI", uri.vhost)
        })
    }
}

/// A gateway with its mailbox.
#[derive(Debug)]
struct Connection {
    gateway: Box<Gateway>,
    mailbox: Mailbox,
}

impl Connection {
    async fn open(cx: &LocalContext, uri: &EndpointUri) -> Result<Self, String> {
        let user = cx.log_in(uri).await?;
        let open = Gateway::in_process(Arc::clone(&cx.gateway), CLIENT_NAME, &user, &uri.vhost);
        let (gateway, mailbox) = Box::pin(open)
            .await
            .map_err(|refusal| format!("failed to open vhost '{}': {refusal}", uri.vhost))?;
        Ok(Self { gateway: Box::new(gateway), mailbox })
    }

    /// Performs a request and waits until its changes are durable.
    async fn call(&mut self, request: Request) -> Result<Reply, Error> {
        let reply = self.gateway.call(request).await;
        self.gateway.wait_until_durable().await;
        match reply {
            Reply::Refused(error) => Err(error),
            reply => Ok(reply),
        }
    }

    /// Returns the name of the queue and its number of ready messages.
    async fn declare(&mut self, declare: QueueDeclare) -> Result<(String, u64), Error> {
        match self.call(Request::QueueDeclare(declare)).await? {
            Reply::QueueDeclared { queue, messages, .. } => Ok((queue, messages.into())),
            _ => Err(Error::new(code::INTERNAL_ERROR, "unexpected reply to queue.declare")),
        }
    }

    /// Declares a queue if it is missing and not predeclared. Returns its number of ready messages.
    async fn ensure_queue(&mut self, queue: &QueueTarget) -> Result<u64, String> {
        let name = &queue.name;
        let found = self.declare(QueueDeclare { passive: true, ..durable_queue(name) }).await;
        let result = match (found, &queue.arguments) {
            (Err(error), Some(arguments)) if error.code == code::NOT_FOUND => {
                let arguments = arguments.clone();
                self.declare(QueueDeclare { arguments, ..durable_queue(name) }).await
            }
            (found, _) => found,
        };
        let (_, ready) = result.map_err(|error| failure("open queue", name, &error))?;
        Ok(ready)
    }

    /// Waits for events, for the next access check, or for room in the publish window if that is
    /// full or the caller `has_publishes`. Cancel safe.
    async fn wait(&mut self, has_publishes: bool) -> Vec<Event> {
        let wants_capacity = has_publishes || !self.gateway.has_capacity();
        tokio::select! {
            biased;
            events = self.mailbox.recv() => return events,
            // This is ready at once if the batch ended only to let other tasks run.
            () = self.gateway.wait_for_capacity(), if wants_capacity => {
                tokio::task::yield_now().await;
            }
            () = tokio::time::sleep(ACCESS_CHECK_INTERVAL) => {}
        }
        Vec::new()
    }

    /// Flushes the buffered requests and deletes the exclusive queues.
    async fn close(&mut self) {
        self.mailbox.close();
        self.gateway.on_disconnected().await;
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // Queues may keep the mailbox for a while, which must not keep deliveries in memory.
        self.mailbox.close();
    }
}

fn durable_queue(name: &str) -> QueueDeclare {
    QueueDeclare {
        channel: CHANNEL,
        queue: name.to_owned(),
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        arguments: FieldTable::default(),
    }
}

/// Formats `failed to ACTION 'NAME': CODE - text`.
fn failure(action: &str, name: &str, cause: &Error) -> String {
    format!("failed to {action} '{name}': {} - {}", error::name(cause.code), cause.text)
}
