//! Command-line definition: status and monitoring.

use clap::Subcommand;

use crate::columns;

/// Status and monitoring.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum StatusCommand {
    /// Prints the node's version, resource usage, totals and listeners.
    Status,
    /// Lists the cluster's nodes with their versions, alarms and maintenance state.
    ClusterStatus,
    /// Lists what needs attention, with cause and remedy. Fails if a problem is critical.
    Doctor,
    /// Lists active resource alarms.
    Alarms,
    /// Lists the node's memory by category, in bytes.
    MemoryBreakdown,
    /// Lists open listeners.
    Listeners,
    /// Prints the status, configuration and objects of the cluster, for a support request.
    Report,
    /// Prints the version of this tool.
    Version,
    /// Prints the version of the node.
    ServerVersion,
    /// Lists feature flags. One that is not enabled stands for an upgrade that is not final.
    ListFeatureFlags {
        #[arg(help = columns::FEATURE_FLAGS.help())]
        columns: Vec<String>,
    },
    /// Enables a feature flag. `all` finalises an upgrade, which cannot be undone.
    EnableFeatureFlag {
        /// Name of the flag, or `all`.
        name: String,
    },
}
