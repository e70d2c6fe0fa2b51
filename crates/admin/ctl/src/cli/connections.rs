//! Command-line definition: client connections.

use clap::Subcommand;

use super::help::examples;
use crate::columns;

/// Client connections.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum ConnectionCommand {
    /// Lists client connections.
    ListConnections {
        #[arg(help = columns::CONNECTIONS.help())]
        columns: Vec<String>,
    },
    /// Lists MQTT connections, including those over WebSocket.
    ListMqttConnections {
        #[arg(help = columns::MQTT_CONNECTIONS.help())]
        columns: Vec<String>,
    },
    /// Lists STOMP connections, including those over WebSocket.
    ListStompConnections {
        #[arg(help = columns::CONNECTIONS.help())]
        columns: Vec<String>,
    },
    /// Lists channels.
    ListChannels {
        #[arg(help = columns::CHANNELS.help())]
        columns: Vec<String>,
    },
    /// Lists consumers of a virtual host.
    ListConsumers {
        #[arg(help = columns::CONSUMERS.help())]
        columns: Vec<String>,
    },
    /// Closes a client connection.
    #[command(after_help = examples(&[r#"close_connection "$NAME" maintenance"#]))]
    CloseConnection {
        /// Connection name, as printed by `list_connections name`.
        name: String,
        /// Reason sent to the client.
        reason: String,
    },
    /// Closes all client connections of a virtual host.
    CloseAllConnections {
        /// Reason sent to the client.
        reason: String,
    },
    /// Closes all client connections of a user.
    CloseAllUserConnections {
        /// User name.
        username: String,
        /// Reason sent to the client.
        reason: String,
    },
}
