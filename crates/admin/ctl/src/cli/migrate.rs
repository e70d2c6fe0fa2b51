//! Command-line definition: migration from RabbitMQ.

use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::Args;

/// The options of `migrate`.
#[derive(Debug, Args)]
pub struct MigrateOptions {
    /// RabbitMQ's management URL, such as `http://rabbit:15672`.
    #[arg(required_unless_present = "abort")]
    pub source_url: Option<String>,
    /// RabbitMQ user. It needs the `administrator` tag and read permission on the queues.
    #[arg(long, value_name = "USER", default_value = "guest")]
    pub source_user: String,
    /// Password of the RabbitMQ user. The default is `guest`.
    #[arg(long, value_name = "PASSWORD", env = "LEVERET_SOURCE_PASSWORD", hide_env_values = true)]
    pub source_password: Option<String>,
    /// Where the nodes reach RabbitMQ, as `amqp[s]://HOST:PORT[?OPTIONS]`.
    ///
    /// The default is the host of the management URL and the port of RabbitMQ's AMQP listener.
    #[arg(long, value_name = "URI")]
    pub source_amqp_uri: Option<String>,
    /// PEM file of the CA certificates to trust for the management URL, instead of the system's.
    #[arg(long, value_name = "FILE")]
    pub source_cacert: Option<PathBuf>,
    /// Migrate only this virtual host and its users. May be repeated.
    #[arg(long = "only-vhost", value_name = "VHOST")]
    pub only_vhosts: Vec<String>,
    /// Report what would be migrated and what needs attention, without changing anything.
    #[arg(long)]
    pub dry_run: bool,
    /// Copy the definitions and a sample of each queue, and leave all messages on RabbitMQ.
    ///
    /// Sampled messages become redelivered there. Queues that could lose one, such as those with a
    /// delivery limit, are skipped. Add --dry-run to see the effects first.
    #[arg(long)]
    pub rehearse: bool,
    /// Maximum number of messages that a rehearsal copies from each queue.
    #[arg(long, value_name = "N", default_value = "100", requires = "rehearse")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub sample: u16,
    /// Maximum number of queues to drain at once.
    #[arg(long, value_name = "N", default_value = "100")]
    pub parallel: NonZeroUsize,
    /// How long RabbitMQ must be empty and idle. Must exceed the lag of its statistics.
    #[arg(long, value_name = "SECONDS", default_value = "15")]
    pub quiet_period: u32,
    /// Delete the shovels and the saved state. Imported definitions and moved messages stay.
    #[arg(long, conflicts_with_all = ["dry_run", "rehearse"])]
    pub abort: bool,
}
