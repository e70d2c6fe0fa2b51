//! Command-line definition: definitions and backups.

use std::path::PathBuf;

use clap::{Args, Subcommand};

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
    ///
    /// An import may take any time while the node reports progress; --timeout limits the wait for
    /// each report. After an interruption, run the command again to continue.
    #[command(after_help = examples(&["import_definitions --dry-run definitions.json"]))]
    ImportDefinitions {
        /// Input file, or `-` for standard input.
        file: PathBuf,
        #[command(flatten)]
        loss: super::LossOptions,
        /// Skip and list malformed and refused objects instead of failing.
        #[arg(long = "skip-invalid")]
        skip_invalid: bool,
    },
    /// Writes the definitions and durable messages of a running node or cluster to a file.
    ///
    /// Fails if a queue stays unavailable for `--timeout` seconds.
    #[command(after_help = examples(&[
        "backup --skip-unavailable nightly.backup",
        "backup --skip \"queue 'logs' in vhost '/'\" nightly.backup",
    ]))]
    Backup(BackupOptions),
    /// Verifies a backup and restores it into an empty node or cluster.
    #[command(after_help = examples(&["restore --skip \"vhost 'test'\" nightly.backup"]))]
    Restore(RestoreOptions),
    /// Copies the definitions of a RabbitMQ cluster and moves its messages.
    ///
    /// Shovels drain the queues until RabbitMQ is empty and idle, and then the message counts are
    /// compared. After an interruption, run the same command again. Fails if messages are missing,
    /// unverified or left on RabbitMQ.
    #[command(after_help = examples(&[
        "migrate http://rabbit:15672 --source-user admin --dry-run",
        "migrate http://rabbit:15672 --source-user admin --rehearse",
        "migrate http://rabbit:15672 --source-user admin --only-vhost shop",
        "migrate --abort",
    ]))]
    Migrate(MigrateOptions),
}

/// The arguments of `backup`.
#[derive(Debug, Args)]
pub struct BackupOptions {
    /// File to create, or `-` for standard output. A file gets mode 0600, because a backup contains
    /// password hashes.
    pub path: PathBuf,
    /// Leave out the messages of "queue 'NAME' in vhost 'VHOST'" or "vhost 'NAME'". Can be repeated.
    #[arg(long, value_name = "OBJECT")]
    pub skip: Vec<String>,
    /// Leave out the messages that cannot be read, and exit with 3 if there are any.
    #[arg(long = "skip-unavailable")]
    pub skip_unavailable: bool,
}

/// The arguments of `restore`.
#[derive(Debug, Args)]
pub struct RestoreOptions {
    /// File written by `backup`, or `-` for standard input. A pipe is verified while it is restored.
    pub path: PathBuf,
    /// Only run the checks that need no node.
    #[arg(long = "verify-only")]
    pub verify_only: bool,
    /// After an interrupted restore, delete the backup's queues from the target and start again.
    #[arg(long, conflicts_with = "verify_only")]
    pub restart: bool,
    /// Succeed even if a length limit or `x-expires` removes messages of the backup.
    #[arg(long = "accept-message-loss")]
    pub accept_message_loss: bool,
    /// Leave out an object, written as errors name it, and all that depends on it. Can be repeated.
    #[arg(long, value_name = "OBJECT")]
    pub skip: Vec<String>,
}
