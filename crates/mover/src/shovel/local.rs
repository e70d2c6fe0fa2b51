//! Endpoints in this cluster. Each is a connection of the node, like that of any client.

mod destination;
mod source;

use std::sync::Arc;

use admin_api::shovels::{EndpointUri, Owner, QueueTarget};
use amq_protocol_types::FieldTable;
use auth::Principal;
use client_api::error::{self, code};
use client_api::request::{Error, QueueDeclare};
use gateway::context::GatewayContext;
use gateway::in_process::{CHANNEL, LocalConnection as Connection, LocalLogin};

pub(super) use self::destination::run_destination;
pub(super) use self::source::run_source;

/// The name of the user of an unrestricted shovel.
const UNRESTRICTED_USER: &str = "shovel";

/// The context shared by the local endpoints of one shovel.
#[derive(Debug, Clone)]
pub(super) struct LocalContext {
    pub(super) gateway: Arc<GatewayContext>,
    /// Identifies the shovel in the names of its connections.
    pub(super) name: String,
    /// The user for URIs without credentials. `None` if an administrator created the shovel.
    pub(super) owner: Option<Owner>,
    /// Whether messages come from this cluster, which has checked their `user_id`. If set, the
    /// destination accepts any `user_id`.
    pub(super) trusts_user_id: bool,
}

impl LocalContext {
    /// Opens the connection of one `end`. Credentials are checked again each time.
    async fn connect(&self, end: &str, uri: &EndpointUri) -> Result<Connection, String> {
        let login = match (&uri.credentials, &self.owner) {
            (Some(credentials), owner) => LocalLogin::Password {
                user: &credentials.user,
                password: &credentials.password,
                // Only administrators may use the accounts that are restricted to loopback.
                is_loopback: owner.is_none(),
            },
            (None, None) => LocalLogin::Trusted(Principal::unrestricted(UNRESTRICTED_USER)),
            (None, Some(owner)) => {
                let user = owner.user(&self.gateway.router.state()).map(Principal::internal);
                LocalLogin::Trusted(user.ok_or("the owner is not a current internal user")?)
            }
        };
        let name = format!("{end} of {}", self.name);
        let open = Connection::open(Arc::clone(&self.gateway), name, login, &uri.vhost);
        Box::pin(open).await.map_err(|error| failure("connect to vhost", &uri.vhost, &error))
    }
}

/// Declares a queue if it is missing and not predeclared. Returns its number of ready messages.
async fn ensure_queue(connection: &mut Connection, queue: &QueueTarget) -> Result<u64, String> {
    let name = &queue.name;
    let found = connection.declare(QueueDeclare { passive: true, ..durable_queue(name) }).await;
    let result = match (found, &queue.arguments) {
        (Err(error), Some(arguments)) if error.code == code::NOT_FOUND => {
            let arguments = arguments.clone();
            connection.declare(QueueDeclare { arguments, ..durable_queue(name) }).await
        }
        (found, _) => found,
    };
    let (_, ready) = result.map_err(|error| failure("open queue", name, &error))?;
    Ok(ready)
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
