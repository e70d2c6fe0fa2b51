//! Command-line definition: definitions and backups.

use std::path::PathBuf;

use clap::Subcommand;

use super::MigrateOptions;
use super::help::examples;

/// Definitions and backups.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum BackupCommand {
    /// Exports definitions (users, virtual hosts, queues and so on) as JSON.
    ExportDefinitions {
        /// Output file, or `-` for standard output.
        file: PathBuf,
    },
    /// Imports definitions from JSON.
    #[command(after_help = examples(&["import_definitions --dry-run definitions.json"]))]
    ImportDefinitions {
        /// Input file, or `-` for standard input.
        file: PathBuf,
        /// Print what the import would do, without changing anything. Fails if the import would.
        #[arg(long = "dry-run", alias = "dry_run")]
        dry_run: bool,
    },
    /// Writes the definitions and durable messages of a running node or cluster to a file.
    ///
    /// Fails if a queue stays unavailable for `--timeout` seconds.
    Backup {
        /// File to create. It contains password hashes and gets mode 0600.
        path: PathBuf,
    },
    /// Verifies a backup and restores it into an empty node or cluster.
    Restore {
        /// File written by `backup`.
        path: PathBuf,
        /// Only verify the file, without contacting a node.
        #[arg(long = "verify-only")]
        verify_only: bool,
        /// Delete the queues that an interrupted restore of this backup created, and start again.
        #[arg(long, conflicts_with = "verify_only")]
        restart: bool,
        /// Succeed even if a length limit or `x-expires` removes messages of the backup.
        #[arg(long = "accept-message-loss", conflicts_with = "verify_only")]
        accept_message_loss: bool,
    },
    /// Copies the definitions of a RabbitMQ cluster and moves its messages.
    ///
    /// Shovels drain the queues until RabbitMQ is empty and idle, and then the message counts are
    /// compared. After an interruption, run the same command again. Fails if messages are missing
    /// or are left on RabbitMQ.
    #[command(after_help = examples(&[
        "migrate http://rabbit:15672 --source-user admin --dry-run",
        "migrate http://rabbit:15672 --source-user admin --only-vhost shop",
        "migrate --abort",
    ]))]
    Migrate(MigrateOptions),
}
