//! Command-line definition: configuration of a running node.

use clap::Subcommand;

use super::help::examples;

/// Configuration of a running node.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum ConfigCommand {
    /// Prints the node's effective configuration. Secrets are hidden.
    Environment,
    /// Reloads the node's configuration. Prints the applied keys and those that need a restart.
    Reload,
    /// Sets a reloadable key until the next reload or restart.
    #[command(after_help = examples(&["set_config memory.limit 2GiB"]))]
    SetConfig {
        /// Key, as printed by `environment`.
        key: String,
        /// Value, in the syntax of `leveret --set`.
        value: String,
    },
    /// Sets the log level until the next reload or restart.
    SetLogLevel {
        /// `debug`, `info`, `warning`, `error`, `critical`, `none`, or a filter such as
        /// `info,journal=debug`.
        level: String,
    },
    /// Sets the memory limit until the next reload or restart.
    #[command(after_help = examples(&[
        "set_vm_memory_high_watermark 0.6",
        "set_vm_memory_high_watermark absolute 2GiB",
    ]))]
    SetVmMemoryHighWatermark {
        /// A fraction of the available memory from 0 to 1, or `absolute SIZE`.
        #[arg(required = true, num_args = 1..=2)]
        limit: Vec<String>,
    },
    /// Sets the free disk space limit until the next reload or restart.
    SetDiskFreeLimit {
        /// A size, such as `2GB`.
        #[arg(required = true, num_args = 1..=2)]
        limit: Vec<String>,
    },
}
