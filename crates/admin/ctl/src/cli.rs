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
mod tail;
mod users;
mod vhosts;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::error::ContextKind;
use clap::{Arg, Args, Parser, Subcommand, ValueEnum};

pub use self::backup::{BackupCommand, BackupOptions, RestoreOptions};
pub use self::checks::CheckCommand;
pub use self::config::ConfigCommand;
pub use self::connections::ConnectionCommand;
pub use self::journals::{ActivationCommand, Confirmation, JournalCommand};
pub use self::migrate::MigrateOptions;
pub use self::nodes::NodeCommand;
pub use self::policies::{PolicyCommand, PolicyDefinition};
pub use self::queues::{
    FindOptions, MessageSearch, MoveOptions, Paging, QueueCommand, SelectedMessages,
};
pub use self::quorum::{GrowOptions, QuorumCommand, ReconcileCommand};
pub use self::status::StatusCommand;
pub use self::tail::TailOptions;
pub use self::users::UserCommand;
pub use self::vhosts::{VhostCommand, VhostMetadata};

const DEFAULT_TIMEOUT_SECS: u32 = 30;
/// Begins the names of RabbitMQ's programs.
const RABBITMQ_PREFIX: &str = "rabbitmq";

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
    /// Ignored, for scripts that were written for RabbitMQ.
    #[arg(long = "erlang-cookie", global = true, hide = true)]
    pub erlang_cookie: Option<String>,
    /// The file name by which the program was started.
    #[arg(skip)]
    pub program: String,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands of RabbitMQ that cannot work, and what to do instead.
const PROCEDURES: &[(&[&str], &str)] = &[
    (&["suspend_listeners"], "run `drain` to stop serving clients"),
    (&["resume_listeners"], "run `revive`"),
    (&["update_cluster_nodes"], "list the nodes in cluster.peers"),
    (
        &["force_boot"],
        "start a majority of the nodes; if they are lost for good, run `leveret recover-metadata`",
    ),
    (
        &["change_cluster_node_type"],
        "all nodes store the metadata on disk; see node.role for witnesses",
    ),
    (&["rename_cluster_node"], "add a node with the new name, then run `forget_cluster_node`"),
    (&["rotate_logs"], "nodes log to standard error; rotate the logs where they are collected"),
    (&["eval", "eval_file"], "there is no Erlang runtime; use the other commands or the HTTP API"),
];

impl Arguments {
    /// Parses a command line that begins with the name of the program.
    pub fn from_words(mut words: Vec<OsString>) -> Result<Self, clap::Error> {
        let program = words.first().and_then(|path| Path::new(path).file_name());
        let program = program.unwrap_or_default().to_string_lossy().into_owned();
        // There, `--user` names the user whose limits are listed, and not the login.
        if program.starts_with(RABBITMQ_PREFIX)
            && let Some(index) = words.iter().position(|word| word == "list_user_limits")
        {
            let options = words.split_off(index).into_iter().filter(|word| word != "--user");
            let value = |word: &OsString| Some(word.to_str()?.strip_prefix("--user=")?.into());
            words.extend(options.map(|word| value(&word).unwrap_or(word)));
        }
        let explain = |error: clap::Error| {
            let name =
                error.get(ContextKind::InvalidSubcommand).map_or_default(ToString::to_string);
            match PROCEDURES.iter().find(|(names, _)| names.contains(&name.as_str())) {
                Some((_, procedure)) => clap::Error::raw(
                    error.kind(),
                    format!("{name} is not supported: {procedure}\n"),
                ),
                None => error,
            }
        };
        Ok(Self { program, ..Self::try_parse_from(words).map_err(explain)? })
    }

    /// The timeout of a command that has no default of its own.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.timeout_or(DEFAULT_TIMEOUT_SECS)
    }

    pub(crate) fn timeout_or(&self, default_secs: u32) -> Duration {
        Duration::from_secs(self.timeout.unwrap_or(default_secs).into())
    }

    /// Whether the program was started through a link such as `rabbitmq-diagnostics`.
    pub(crate) fn is_rabbitmq_alias(&self) -> bool {
        self.program.starts_with(RABBITMQ_PREFIX)
    }
}

/// Options of the commands that can remove messages.
#[derive(Debug, Args)]
pub struct LossOptions {
    /// Print what the command would do, and a token for `--shown`, without changing anything.
    #[arg(long = "dry-run")]
    pub dry_run: bool,
    /// Remove no other messages than those that `--dry-run` or a listing showed with this token.
    #[arg(long, value_name = "TOKEN")]
    pub shown: Option<String>,
}

/// Selects a node and authenticates to it.
#[derive(Debug, Clone, Default, Args)]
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
    fn command_lines_of_rabbitmq_are_understood() {
        let parse = |line: &str| Arguments::from_words(line.split(' ').map(Into::into).collect());
        for (line, login, listed) in [
            ("/bin/rabbitmqctl list_user_limits --user app", None, Some("app")),
            ("rabbitmqctl --user admin list_user_limits --user=app", Some("admin"), Some("app")),
            ("leveretctl list_user_limits --user admin", Some("admin"), None),
        ] {
            let Arguments { command, connection, .. } = parse(line).unwrap();
            let Command::User(UserCommand::ListUserLimits { username, .. }) = command else {
                panic!("{line}")
            };
            assert_eq!((connection.user.as_deref(), username.as_deref()), (login, listed));
        }
        let error = parse("rabbitmqctl -q suspend_listeners").unwrap_err().to_string();
        assert!(error.contains("suspend_listeners is not supported: run `drain`"), "{error}");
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
        let Command::Queue(QueueCommand::ListQueues { columns, .. }) = arguments.command else {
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
