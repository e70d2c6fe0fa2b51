//! Command-line definition, with one module per topic. The doc comments are the `--help` text.

mod backup;
mod checks;
mod config;
mod connections;
pub(crate) mod help;
mod journals;
mod migrate;
mod nodes;
mod policies;
mod queues;
mod quorum;
mod status;
mod users;
mod vhosts;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, Args, Parser, Subcommand, ValueEnum};

pub use self::backup::{BackupCommand, BackupOptions, RestoreOptions};
pub use self::checks::CheckCommand;
pub use self::config::ConfigCommand;
pub use self::connections::ConnectionCommand;
pub use self::journals::{ActivationCommand, Confirmation, JournalCommand};
pub use self::migrate::MigrateOptions;
pub use self::nodes::NodeCommand;
pub use self::policies::PolicyCommand;
pub use self::queues::{MessageSearch, MoveOptions, Paging, QueueCommand};
pub use self::quorum::{GrowOptions, QuorumCommand, ReconcileCommand};
pub use self::status::StatusCommand;
pub use self::users::UserCommand;
pub use self::vhosts::{VhostCommand, VhostMetadata};

const DEFAULT_TIMEOUT_SECS: u32 = 30;

/// Manages Leveret nodes and clusters.
#[derive(Debug, Parser)]
#[command(name = "leveretctl", version, rename_all = "snake_case")]
#[command(next_help_heading = "Global options")]
#[command(help_template = help::template(), after_help = help::examples(help::EXAMPLES))]
pub struct Arguments {
    #[command(flatten)]
    pub connection: ConnectionOptions,
    /// Virtual host to operate on.
    #[arg(long, short = 'p', global = true, default_value = "/")]
    pub vhost: String,
    /// Output format.
    #[arg(long, global = true, value_enum, default_value = "table")]
    pub formatter: Formatter,
    /// Omit table headers.
    #[arg(long = "no-table-headers", global = true)]
    pub no_table_headers: bool,
    /// Suppress informational messages.
    #[arg(long, short = 'q', global = true)]
    pub quiet: bool,
    /// Suppress informational messages, results of checks and table headers.
    #[arg(long, short = 's', global = true)]
    pub silent: bool,
    /// Timeout in seconds, or `infinity`. The default is 30 for most commands.
    #[arg(long, short = 't', global = true, value_parser = parse_timeout)]
    pub timeout: Option<u32>,
    /// The file name by which the program was started.
    #[arg(skip)]
    pub program: String,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

impl Arguments {
    /// The timeout of a command that has no default of its own.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.timeout_or(DEFAULT_TIMEOUT_SECS)
    }

    pub(crate) fn timeout_or(&self, default_secs: u32) -> Duration {
        Duration::from_secs(self.timeout.unwrap_or(default_secs).into())
    }

    /// Whether the program was started through a link such as `rabbitmq-diagnostics`.
    pub(crate) fn is_rabbitmq_alias(&self) -> bool {
        self.program.starts_with("rabbitmq")
    }
}

/// Selects a node and authenticates to it.
#[derive(Debug, Clone, Args)]
pub struct ConnectionOptions {
    /// Base URL of the node's HTTP API, including `management.path_prefix` if that is set.
    ///
    /// Without a URL and credentials, the control socket of a local node is used if there is one.
    /// Otherwise the default is port 15672 of the local host.
    #[arg(long, global = true, env = "LEVERET_URL", hide_env_values = true)]
    pub url: Option<String>,
    /// Control socket of a local node. Overrides the URL and the credentials.
    #[arg(long, global = true, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Node that the command is meant for, such as `rabbit@host`.
    ///
    /// The configuration commands and `shutdown` reach it through any node of the cluster. Other
    /// commands fail unless it is the node that answers.
    #[arg(long = "node", short = 'n', global = true, value_name = "NODE")]
    pub target_node: Option<String>,
    /// User to authenticate as. The default is `guest`.
    #[arg(long, global = true, env = "LEVERET_USER")]
    pub user: Option<String>,
    /// Password to authenticate with.
    #[arg(long, global = true, env = "LEVERET_PASSWORD", hide_env_values = true)]
    pub password: Option<String>,
    /// Prompt for the password to authenticate with, or read it from standard input.
    #[arg(long, global = true)]
    pub password_stdin: bool,
    /// PEM file of the CA certificates to trust for HTTPS, instead of the system's.
    #[arg(long, global = true, env = "LEVERET_CA_CERT", value_name = "FILE")]
    pub ca_cert: Option<PathBuf>,
    /// PEM file of the client certificate chain for HTTPS.
    #[arg(long, global = true, env = "LEVERET_CLIENT_CERT", value_name = "FILE")]
    pub client_cert: Option<PathBuf>,
    /// PEM file of the private key of the client certificate.
    #[arg(long, global = true, env = "LEVERET_CLIENT_KEY", value_name = "FILE")]
    pub client_key: Option<PathBuf>,
}

/// Replaces the global `-n, --node` in a command that has a `--node` option of its own. Clap does
/// not add a global option to a command that has one with the same ID.
fn short_node_option() -> Arg {
    Arg::new("target_node").short('n').value_name("NODE").help("Fail unless this node answers")
}

fn parse_timeout(text: &str) -> Result<u32, std::num::ParseIntError> {
    if text == "infinity" { Ok(u32::MAX) } else { text.parse() }
}

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Formatter {
    /// Aligned columns on a terminal, tab-separated columns otherwise.
    Table,
    /// Aligned columns.
    #[value(name = "pretty_table")]
    PrettyTable,
    /// An array of objects.
    Json,
    /// Comma-separated values.
    Csv,
}

impl Formatter {
    pub(crate) fn is_table(self) -> bool {
        matches!(self, Self::Table | Self::PrettyTable)
    }
}

/// The command to run.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum Command {
    #[command(flatten)]
    Status(StatusCommand),
    #[command(flatten)]
    Check(CheckCommand),
    #[command(flatten)]
    Node(NodeCommand),
    #[command(flatten)]
    Config(ConfigCommand),
    #[command(flatten)]
    User(UserCommand),
    #[command(flatten)]
    Vhost(VhostCommand),
    #[command(flatten)]
    Policy(PolicyCommand),
    #[command(flatten)]
    Queue(QueueCommand),
    #[command(flatten)]
    Connection(ConnectionCommand),
    #[command(flatten)]
    Quorum(QuorumCommand),
    /// Inspects and triggers quorum queue membership reconciliation.
    #[command(subcommand)]
    Reconcile(ReconcileCommand),
    /// Manages named journals, or inspects a journal directory offline.
    #[command(subcommand)]
    Journal(JournalCommand),
    /// Lists and sets the activation sequences of journal copies.
    #[command(subcommand)]
    Activation(ActivationCommand),
    #[command(flatten)]
    Backup(BackupCommand),
    /// Prints a completion script for a shell.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Writes the man page.
    #[command(hide = true)]
    Man {
        /// Directory for `leveretctl.1`.
        directory: PathBuf,
    },
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn policy_priority_may_be_negative() {
        for command in ["set_policy", "set_operator_policy"] {
            let words = ["leveretctl", command, "p", ".*", "{}", "--priority", "-1"];
            Arguments::try_parse_from(words).unwrap();
        }
    }

    #[test]
    fn clap_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn global_options_may_follow_the_command() {
        let arguments = Arguments::try_parse_from([
            "leveretctl",
            "list_queues",
            "name",
            "messages",
            "-p",
            "v",
            "--formatter",
            "json",
        ])
        .unwrap();
        assert_eq!(arguments.vhost, "v");
        assert_eq!(arguments.formatter, Formatter::Json);
        let Command::Queue(QueueCommand::ListQueues { columns }) = arguments.command else {
            panic!("expected list_queues")
        };
        assert_eq!(columns, ["name", "messages"]);
    }

    #[test]
    fn target_node_is_distinct_from_the_node_option_of_a_command() {
        let words = ["leveretctl", "journal", "create", "j", "--node", "b", "-n", "a"];
        let arguments = Arguments::try_parse_from(words).unwrap();
        assert_eq!(arguments.connection.target_node.as_deref(), Some("a"));
        let Command::Journal(JournalCommand::Create { node, .. }) = arguments.command else {
            panic!("expected journal create")
        };
        assert_eq!(node, "b");
    }
}
