//! Default objects, created at first boot and with each new vhost.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::command::Command;
use crate::objects::Name;
use crate::objects::exchange::{Exchange, ExchangeKind};
use crate::objects::user::HashingAlgorithm;
use crate::objects::vhost::Vhost;

/// The user name recorded for actions that the broker performs itself.
pub const INTERNAL_USER: &str = "rmq-internal";

/// The global parameter that monitoring tools use to identify a cluster.
pub const INTERNAL_CLUSTER_ID: &str = "internal_cluster_id";

/// The objects created at first boot; see [`Command::Bootstrap`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bootstrap {
    /// The default vhost.
    pub vhost: Name,
    /// A user with all permissions in that vhost, if one is configured.
    pub user: Option<DefaultUser>,
    /// The value of the global parameter [`INTERNAL_CLUSTER_ID`]; `None` leaves it unset.
    pub internal_cluster_id: Option<String>,
}

/// The user created at first boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultUser {
    pub name: Name,
    /// See [`crate::access::password::hash`].
    pub password_hash: String,
    pub hashing_algorithm: HashingAlgorithm,
    /// Usually `administrator`.
    pub tags: Vec<String>,
}

/// Returns first-boot commands for tests and simulations. They create a vhost and a user with all
/// permissions in it.
pub fn commands(vhost: &str, user: DefaultUser) -> Vec<Command> {
    vec![Command::Bootstrap(Bootstrap {
        vhost: vhost.into(),
        user: Some(user),
        internal_cluster_id: None,
    })]
}

/// Returns the vhost that is created at first boot.
pub fn default_vhost(name: Name) -> Vhost {
    Vhost { description: "Default virtual host".into(), ..Vhost::named(name) }
}

/// Returns the exchanges created with every vhost, including the default exchange.
pub fn predeclared_exchanges(vhost: &Name) -> Vec<Exchange> {
    let exchange = |name: &str, kind, internal| Exchange {
        vhost: Arc::clone(vhost),
        name: name.into(),
        kind,
        durable: true,
        auto_delete: false,
        internal,
        arguments: amq_protocol_types::FieldTable::default(),
        user_who_performed_action: INTERNAL_USER.into(),
    };
    vec![
        exchange("", ExchangeKind::Direct, false),
        exchange("amq.direct", ExchangeKind::Direct, false),
        exchange("amq.fanout", ExchangeKind::Fanout, false),
        exchange("amq.headers", ExchangeKind::Headers, false),
        exchange("amq.match", ExchangeKind::Headers, false),
        exchange("amq.rabbitmq.trace", ExchangeKind::Topic, true),
        exchange("amq.topic", ExchangeKind::Topic, false),
    ]
}
