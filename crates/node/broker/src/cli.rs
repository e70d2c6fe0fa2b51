//! Command-line interface of `leveret` and configuration loading.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use config::error::ConfigError;
use config::rabbitmq::{self, Host, Outcome, Translation};
use config::{Config, EffectiveConfig, convert, files, sources};

use crate::definitions::DefinitionFiles;
use crate::platform::current_host;
use crate::start::recover::{self, RecoverOutcome};
use crate::start::reincarnate::{self, ReincarnateOutcome};

/// Exit status for an invalid configuration (`EX_CONFIG` in sysexits.h).
pub const EXIT_CONFIG: u8 = 78;
/// Exit status for a command that lacks a required confirmation (`EX_USAGE`).
pub const EXIT_USAGE: u8 = 64;
/// Exit status for a command that cannot run on the given data directory (`EX_DATAERR`).
pub const EXIT_DATA: u8 = 65;

const AFTER_HELP: &str = "\
Every key can be set in the configuration file, in an environment variable or with --set, in
increasing order of precedence. A key's variable is LEVERET_ followed by the key in upper case, with
two underscores for each dot: data_dir is LEVERET_DATA_DIR, listeners.amqp is
LEVERET_LISTENERS__AMQP. `leveret config check` prints the effective configuration.";

/// Leveret, a RabbitMQ-compatible AMQP message broker.
///
/// Runs a node unless a command is given. No configuration is required: by default the node serves
/// AMQP on port 5672, the HTTP API on 15672 and metrics on 15692, stores its data in ./data, and
/// accepts the user guest (password guest) from localhost.
#[derive(Debug, Parser)]
#[command(name = "leveret", version, args_conflicts_with_subcommands = true, after_help = AFTER_HELP)]
pub struct Cli {
    /// The command to run.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// Node configuration, used when no command is given.
    #[command(flatten)]
    pub sources: ConfigSources,
}

/// Commands of `leveret`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a node (the default).
    Run(ConfigSources),
    /// Inspect the configuration without running a node.
    Config {
        /// The configuration command to run.
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Rebuild a cluster from this node after the permanent loss of a majority. Stop all nodes
    /// first.
    ///
    /// Without --confirm, only reports what would be lost.
    RecoverMetadata(RecoverMetadataArgs),
    /// Give a copied or restored data directory a new node identity.
    ///
    /// With its old identity the node could vote twice in the same Raft term. This command deletes
    /// the node's messages and metadata; the node then rejoins the running cluster under its old
    /// name. Do not use it after restoring all nodes from one backup: that would empty the cluster.
    Reincarnate {
        /// The data directory, which must not be in use.
        directory: PathBuf,
        /// Proceed even if the directory holds messages or quorum queue members, or cannot be read.
        #[arg(long)]
        force: bool,
    },
    /// Print a completion script for a shell.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the man pages.
    #[command(hide = true)]
    Man {
        /// The directory for the pages.
        directory: PathBuf,
    },
}

/// Arguments of `recover-metadata`.
#[derive(Debug, Args)]
pub struct RecoverMetadataArgs {
    /// Treat this node's copy of the metadata and queues as authoritative.
    #[arg(long, required = true)]
    pub from_this_node: bool,
    /// Confirm the recovery by giving the name of the cluster.
    #[arg(long, value_name = "CLUSTER")]
    pub confirm: Option<String>,
    /// The configuration of this node.
    #[command(flatten)]
    pub sources: ConfigSources,
}

/// Subcommands of `leveret config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Print the effective value and origin of every key; exit with 78 if the configuration or a
    /// file that it names is invalid.
    Check(ConfigSources),
    /// Print a rabbitmq.conf and its conf.d as TOML; exit with 78 if a key cannot be converted.
    Convert {
        /// The rabbitmq.conf file, or its directory.
        path: PathBuf,
    },
}

/// Configuration sources. Environment variables override the file, and `--set` overrides both.
#[derive(Debug, Clone, Default, Args)]
pub struct ConfigSources {
    /// A TOML file, a rabbitmq.conf, or a directory with leveret.toml or RabbitMQ's files.
    #[arg(long, value_name = "PATH", env = "LEVERET_CONFIG")]
    pub config: Option<PathBuf>,
    /// Set one key; may be repeated. Lists are separated by commas.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub set: Vec<String>,
}

impl ConfigSources {
    /// Loads the configuration from the file, the environment and the command line.
    ///
    /// # Errors
    /// Returns all errors found, including a failure to read the file.
    pub fn load(&self) -> Result<(Config, EffectiveConfig), Vec<ConfigError>> {
        let (config, effective, errors) = self.inspect();
        if errors.is_empty() { Ok((config, effective)) } else { Err(errors) }
    }

    /// Like [`Self::load`], but on failure prints every obstacle, including the warnings and the
    /// problems of the files that the configuration names, and returns the exit status.
    pub fn load_or_report(&self) -> Result<(Config, EffectiveConfig), ExitCode> {
        let (config, effective, errors) = self.inspect();
        if errors.is_empty() {
            return Ok((config, effective));
        }
        for notice in &effective.notices {
            if matches!(notice.outcome, Outcome::Unsupported(_) | Outcome::Warning(_)) {
                print_error(format!("warning: {notice}"));
            }
        }
        let status = report_config_errors(&errors);
        check_files(&config).iter().for_each(print_error);
        Err(status)
    }

    fn inspect(&self) -> (Config, EffectiveConfig, Vec<ConfigError>) {
        let (host, mut translation) = read_files(self.config.as_deref());
        translation.append(rabbitmq::translate_environment(&host));
        let Translation { mut entries, notices, mut errors } = translation;
        entries.splice(..0, rabbitmq::default_data_dir(&host));
        entries.extend(sources::parse_environment(host.variables.clone().into_iter()));
        let (parsed, parse_errors) = sources::parse_command_line(&self.set);
        entries.extend(parsed);
        errors.extend(parse_errors);
        entries.extend(rabbitmq::joinable_node(&host, &entries));
        files::read_values(&mut entries, &mut errors);
        let (config, mut effective) = Config::from_valid_entries(entries, &mut errors);
        effective.notices.extend(notices);
        (config, effective, errors)
    }
}

/// Returns the host, with the variables of `rabbitmq-env.conf`, and the settings of all files.
fn read_files(config: Option<&Path>) -> (Host, Translation) {
    let mut host = current_host();
    let mut translation = files::read_environment(config, &mut host);
    translation.append(files::read(config, &host));
    (host, translation)
}

/// Runs `leveret config check`: prints the effective values, unless one is invalid, and all errors.
pub fn check_config(sources: &ConfigSources) -> ExitCode {
    let (config, effective) = match sources.load_or_report() {
        Ok(loaded) => loaded,
        Err(status) => return status,
    };
    for notice in &effective.notices {
        print_error(notice);
    }
    for step in effective.upgrade_steps(&config) {
        print_error(format!("if you upgrade from 0.4.0: {step}"));
    }
    // Even if a file is invalid: a node starts without an unused one, and the image's entry point
    // must then still learn `data_dir`.
    print_line(effective.to_string().trim_end());
    let problems = check_files(&config);
    problems.iter().for_each(print_error);
    if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_CONFIG) }
}

/// Loads the files that the configuration names, even unused ones. Returns the errors.
fn check_files(config: &Config) -> Vec<String> {
    let mut problems = crate::listeners::check_tls_files(config);
    problems.extend(DefinitionFiles::read(config).err());
    // The HTTP clients of the backends need a runtime, although they connect only when used.
    match tokio::runtime::Builder::new_current_thread().build() {
        Ok(runtime) => {
            let _context = runtime.enter();
            problems.extend(auth::Authenticator::new(config.auth.backends.clone()).err());
        }
        Err(error) => problems.push(format!("failed to start the async runtime: {error}")),
    }
    problems
}

/// Runs `leveret config convert`: prints the settings of `path` as TOML, and any errors.
pub fn convert_config(path: &Path) -> ExitCode {
    let (toml, errors) = convert::to_toml(read_files(Some(path)).1);
    print_line(toml.trim_end());
    if errors.is_empty() { ExitCode::SUCCESS } else { report_config_errors(&errors) }
}

/// Runs `leveret recover-metadata`.
pub fn recover_metadata(arguments: &RecoverMetadataArgs) -> ExitCode {
    let config = match arguments.sources.load() {
        Ok((config, _)) => config,
        Err(errors) => return report_config_errors(&errors),
    };
    match recover::recover(config, arguments.confirm.as_deref(), &mut print_line) {
        Ok(RecoverOutcome::Recovered) => {
            print_line(
                "Metadata recovered. This node is now a cluster of one, which other nodes can join \
                 only with empty data directories. Continue with the next step of the runbook.",
            );
            ExitCode::SUCCESS
        }
        Ok(RecoverOutcome::NotConfirmed(cluster)) => {
            let error = match &arguments.confirm {
                Some(other) => format!("the cluster name is not {other}"),
                None => "confirmation is required".to_owned(),
            };
            let hint = format!("To proceed, pass --confirm {cluster}");
            fail(EXIT_USAGE, &format!("{error}; the plan was not executed. {hint}"))
        }
        Err(error) => fail(EXIT_DATA, &error.to_string()),
    }
}

/// Runs `leveret reincarnate`.
pub fn reincarnate(directory: &Path, force: bool) -> ExitCode {
    match reincarnate::reincarnate(directory, force, &mut print_line) {
        Ok(ReincarnateOutcome::Reincarnated | ReincarnateOutcome::SingleNode) => ExitCode::SUCCESS,
        Ok(ReincarnateOutcome::ForceRequired) => ExitCode::from(EXIT_USAGE),
        Err(error) => fail(EXIT_DATA, &error.to_string()),
    }
}

fn print_line(line: &str) {
    // A closed pipe (`| head`) is not an error.
    let _closed = writeln!(std::io::stdout().lock(), "{line}");
}

fn print_error(message: impl std::fmt::Display) {
    let _closed = writeln!(std::io::stderr().lock(), "leveret: {message}");
}

fn fail(status: u8, message: &str) -> ExitCode {
    print_error(message);
    ExitCode::from(status)
}

/// Prints `errors` to standard error and returns [`EXIT_CONFIG`].
fn report_config_errors(errors: &[ConfigError]) -> ExitCode {
    errors.iter().for_each(print_error);
    ExitCode::from(EXIT_CONFIG)
}
