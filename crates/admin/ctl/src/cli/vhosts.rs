//! Command-line definition: virtual hosts.

use clap::{Args, Subcommand};

use super::LossOptions;
use super::help::examples;
use crate::columns;

/// Virtual hosts.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum VhostCommand {
    /// Lists virtual hosts.
    ListVhosts {
        #[arg(help = columns::VHOSTS.help())]
        columns: Vec<String>,
    },
    /// Creates a virtual host, or updates the given fields if it exists.
    #[command(after_help = examples(&["add_vhost shop --default-queue-type quorum"]))]
    AddVhost {
        /// Virtual host name.
        name: String,
        #[command(flatten)]
        metadata: VhostMetadata,
    },
    /// Changes the given fields of an existing virtual host.
    UpdateVhostMetadata {
        /// Virtual host name.
        name: String,
        #[command(flatten)]
        metadata: VhostMetadata,
    },
    /// Deletes a virtual host with everything in it.
    DeleteVhost {
        /// Virtual host name.
        name: String,
        #[command(flatten)]
        loss: LossOptions,
    },
    /// Lists limits of a virtual host.
    ListVhostLimits {
        /// List the limits of all virtual hosts.
        #[arg(long)]
        global: bool,
    },
    /// Sets limits for a virtual host.
    SetVhostLimits {
        /// Limits as JSON, such as `{"max-queues": 10}`.
        definition: String,
    },
    /// Removes the limits of a virtual host.
    ClearVhostLimits,
    /// Starts copying the messages of a virtual host to the exchange `amq.rabbitmq.trace`.
    TraceOn,
    /// Stops tracing the messages of a virtual host.
    TraceOff,
}

/// Optional fields of a virtual host.
#[derive(Debug, Args)]
pub struct VhostMetadata {
    /// Free-form description.
    #[arg(long)]
    pub description: Option<String>,
    /// Comma-separated tags.
    #[arg(long)]
    pub tags: Option<String>,
    /// Type of queues declared without `x-queue-type`.
    #[arg(long = "default-queue-type")]
    pub default_queue_type: Option<String>,
}
