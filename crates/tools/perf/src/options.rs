//! Command-line options.

use std::path::PathBuf;
use std::time::Duration;

use amq_protocol::types::FieldTable;
use anyhow::{Result, bail, ensure};
use clap::{Args, Parser, Subcommand};

use crate::bench::CompareOptions;
use crate::repeat::Operation;

/// A load generator for any AMQP 0.9.1 broker, which can also send and receive over AMQP 1.0.
#[derive(Debug, Parser)]
#[command(name = "leveret-perf", version, args_conflicts_with_subcommands = true)]
pub struct CommandLine {
    /// A subcommand to execute instead of a single run.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// Options for a single run.
    #[command(flatten)]
    pub options: Options,
}

/// Subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the standard workloads against two brokers and save the results as JSON
    Compare(Box<CompareOptions>),
    /// Write benchmarks.md and its chart from the results of `compare`
    Render {
        /// The file written by `compare`
        results: PathBuf,
        /// Output directory
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
}

// The derived `Default` is all zeros and empty values, not the command-line defaults.
/// Workload and reporting options.
#[derive(Debug, Clone, Default, Args)]
#[expect(clippy::struct_excessive_bools, reason = "command-line flags")]
pub struct Options {
    /// AMQP URI of the broker
    #[arg(long, default_value = "amqp://guest:guest@127.0.0.1:5672/%2f")]
    pub uri: String,
    /// Declare and delete the queues through this node instead of --uri
    #[arg(long, value_name = "URI")]
    pub declare_uri: Option<String>,
    /// Publish and consume over AMQP 1.0, with the prefetch count as credit. The queues are still
    /// declared over AMQP 0.9.1
    #[arg(long, conflicts_with_all = ["all_queues", "churn", "repeat", "exclusive", "consumer_args",
                                      "mandatory", "heartbeat"])]
    pub amqp10: bool,
    /// Accept any server certificate. Required for amqps, because verification is not supported
    #[arg(long)]
    pub insecure: bool,
    /// Number of publishers, each with its own connection and thread
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(..=4096))]
    pub publishers: u16,
    /// Number of consumers, each with its own connection and thread
    #[arg(long, default_value_t = 1)]
    pub consumers: u16,
    /// Body size in bytes; verification needs at least 8, latency measurement 16
    #[arg(long, default_value_t = 16)]
    pub size: u32,
    /// Give each message two IDs, a content type, a timestamp and three headers
    #[arg(long)]
    pub properties: bool,
    /// Publish with delivery mode 2
    #[arg(long)]
    pub persistent: bool,
    /// Publisher confirms, with at most N unconfirmed messages per publisher
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub confirms: Option<u32>,
    /// Acknowledge every N messages at once; without it, consumers use automatic acknowledgement
    #[arg(long, value_name = "N", conflicts_with = "auto_ack",
          value_parser = clap::value_parser!(u32).range(1..))]
    pub ack_every: Option<u32>,
    /// Automatic acknowledgement: the default without --ack-every
    #[arg(long)]
    pub auto_ack: bool,
    /// Prefetch count per consumer; 0 is unlimited. Default: the larger of 1000 and twice
    /// --ack-every
    #[arg(long, value_name = "N")]
    pub prefetch: Option<u16>,
    /// Queue name, or the name prefix with --queues
    #[arg(long, value_name = "NAME", default_value = "leveret-perf")]
    pub queue: String,
    /// Use N queues, NAME-1 to NAME-N, assigned to publishers and consumers round-robin
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub queues: Option<u16>,
    /// Divide all queues among the publishers and among the consumers, instead of using one each
    #[arg(long, requires = "queues", conflicts_with_all = ["verify", "exclusive", "no_declare"])]
    pub all_queues: bool,
    /// Instead of receiving messages, each consumer repeatedly declares an exclusive queue, binds
    /// it, consumes, cancels and deletes it. A cycle is reported as one consumed message. Needs
    /// --publishers 0
    #[arg(long, conflicts_with_all = ["verify", "queues"])]
    pub churn: bool,
    /// Instead of receiving messages, each consumer repeats this operation, which is reported as one
    /// consumed message. Needs --publishers 0
    #[arg(long, value_name = "OPERATION",
          conflicts_with_all = ["churn", "verify", "queues", "exchange", "exclusive", "stream"])]
    pub repeat: Option<Operation>,
    /// Arguments of the queues, such as {"x-queue-type":"quorum"}
    #[arg(long, value_name = "JSON", value_parser = parse_table)]
    pub queue_args: Option<FieldTable>,
    /// Arguments of the consumers, such as {"x-stream-offset":"first"}
    #[arg(long, value_name = "JSON", conflicts_with = "churn", value_parser = parse_table)]
    pub consumer_args: Option<FieldTable>,
    /// The queues are streams: every consumer receives all messages of its stream, and --messages
    /// counts each message once. Consumers need --ack-every
    #[arg(long,
          conflicts_with_all = ["all_queues", "churn", "transient", "exclusive", "auto_delete"])]
    pub stream: bool,
    /// Declare the queues as not durable
    #[arg(long)]
    pub transient: bool,
    /// Declare each queue exclusively, on the connection of its only consumer
    #[arg(long, conflicts_with = "no_declare")]
    pub exclusive: bool,
    /// Declare the queues with auto-delete
    #[arg(long)]
    pub auto_delete: bool,
    /// Use existing queues and bindings instead of declaring and deleting them
    #[arg(long)]
    pub no_declare: bool,
    /// Do not delete the queues at the end
    #[arg(long)]
    pub keep: bool,
    /// Publish to this exchange instead of the default one; the queues are bound to it
    #[arg(long, value_name = "NAME", default_value = "")]
    pub exchange: String,
    /// Publish with this key instead of the queue's name
    #[arg(long, value_name = "KEY")]
    pub routing_key: Option<String>,
    /// Publish with the mandatory flag; returned messages are counted
    #[arg(long)]
    pub mandatory: bool,
    /// Messages per second per publisher. Latency is then measured from the intended send time
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub rate: Option<u64>,
    /// At most N messages per write to the socket: 1 is how most client libraries publish.
    /// Default: as many as fit 64 KiB
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub batch: Option<u64>,
    /// Publish for S seconds (default 10)
    #[arg(long, value_name = "S", conflicts_with = "messages", value_parser = parse_seconds)]
    pub duration: Option<Duration>,
    /// Publish N messages in total, or consume N messages if there are no publishers
    #[arg(long, value_name = "N")]
    pub messages: Option<u64>,
    /// Number each message and report lost, duplicated and reordered ones; implies --drain
    #[arg(long)]
    pub verify: bool,
    /// After --duration, wait until all messages are consumed
    #[arg(long)]
    pub drain: bool,
    /// Fail after S seconds without progress once publishing has ended. Does not apply while
    /// publishers are throttled
    #[arg(long, value_name = "S", default_value = "15", value_parser = parse_seconds)]
    pub stall: Duration,
    /// Fail if --size is too small to measure latency (latency is always reported when possible)
    #[arg(long)]
    pub latency: bool,
    /// Run ID (0 to 4095) embedded in messages so that another run can verify them. Default:
    /// derived from the clock
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(..4096))]
    pub run_id: Option<u16>,
    /// Broker process IDs, for reporting CPU and memory usage
    #[arg(long, value_name = "PID", value_delimiter = ',')]
    pub broker_pid: Vec<u32>,
    /// Heartbeat interval in seconds. Default: the broker's proposal
    #[arg(long, value_name = "S")]
    pub heartbeat: Option<u16>,
    /// Report as JSON
    #[arg(long)]
    pub json: bool,
    /// Suppress progress output
    #[arg(long)]
    pub quiet: bool,
}

impl Options {
    pub fn queue_names(&self) -> Vec<String> {
        match self.queues {
            None => vec![self.queue.clone()],
            Some(count) => (1..=count).map(|number| format!("{}-{number}", self.queue)).collect(),
        }
    }

    /// The operation that each consumer repeats instead of receiving messages.
    pub fn operation(&self) -> Option<Operation> {
        self.repeat.or(self.churn.then_some(Operation::Churn))
    }

    /// The number of consumer groups. Each group receives every message once. The consumers of a
    /// queue form one group; each consumer of a stream is in a different group.
    pub fn consumer_groups(&self) -> u16 {
        if self.stream { (self.consumers / self.queues.unwrap_or(1)).max(1) } else { 1 }
    }

    /// The effective prefetch count, or `None` with automatic acknowledgement.
    pub fn prefetch(&self) -> Option<u16> {
        let ack_every = self.ack_every?;
        let twice = u16::try_from(ack_every.saturating_mul(2)).unwrap_or(0);
        Some(self.prefetch.unwrap_or(if twice == 0 { 0 } else { twice.max(1000) }))
    }

    /// Whether the run ends only when everything has been consumed.
    pub fn should_drain(&self) -> bool {
        self.consumers > 0 && (self.messages.is_some() || self.verify || self.drain)
    }

    /// Checks constraints that clap cannot express.
    pub fn validate(&self) -> Result<()> {
        let Self { publishers, consumers, size, .. } = *self;
        let (queues, prefetch) = (self.queues.unwrap_or(1), self.prefetch().unwrap_or(0));
        ensure!(publishers > 0 || consumers > 0, "at least one publisher or consumer is required");
        if self.operation().is_some() && publishers > 0 {
            bail!("--churn and --repeat need --publishers 0");
        }
        // Other consumers would take the messages that this one waits for.
        if matches!(self.repeat, Some(Operation::Rpc | Operation::Prefetch)) && consumers > 1 {
            bail!("--repeat rpc and --repeat prefetch need --consumers 1");
        }
        ensure!(!self.verify || size >= 8, "--verify needs --size 8 or more, not {size}");
        ensure!(!self.latency || size >= 16, "--latency needs --size 16 or more, not {size}");
        // A delivery from one queue would interrupt subscribing to the next.
        if self.all_queues && publishers == 0 {
            bail!("--all-queues needs a publisher, so that the queues are purged");
        }
        let ack_every = self.ack_every.unwrap_or(0);
        if prefetch != 0 && u32::from(prefetch) < ack_every {
            bail!(
                "--prefetch {prefetch} is less than --ack-every {ack_every}: consumers would stall"
            );
        }
        if self.exclusive && consumers != queues {
            bail!("--exclusive needs exactly one consumer per queue");
        }
        if self.stream && consumers > 0 && prefetch == 0 {
            bail!("--stream needs --ack-every and a prefetch count above 0");
        }
        if self.stream && !consumers.is_multiple_of(queues) {
            bail!("--stream needs the same number of consumers for each stream");
        }
        Ok(())
    }
}

fn parse_seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().filter(|seconds| *seconds > 0.0 && *seconds < 1e9);
    seconds.map(Duration::from_secs_f64).ok_or("must be a positive number of seconds")
}

fn parse_table(text: &str) -> Result<FieldTable, String> {
    let object = serde_json::from_str(text).map_err(|_| "must be a JSON object")?;
    admin_api::from_json::table(&object)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(line: &str, expected: Result<(), &str>) {
        let line = CommandLine::try_parse_from(line.split(' ')).unwrap();
        let actual = line.options.validate().map_err(|error| error.to_string());
        assert_eq!(actual, expected.map_err(str::to_owned));
    }

    #[test]
    fn invalid_values_are_usage_errors() {
        for (option, value, reason) in [
            ("--publishers", "4097", "4097 is not in 0..=4096"),
            ("--stall", "0", "must be a positive number of seconds"),
            ("--duration", "nan", "must be a positive number of seconds"),
            ("--queue-args", "5", "must be a JSON object"),
            ("--consumer-args", "5", "must be a JSON object"),
        ] {
            let error = CommandLine::try_parse_from(["leveret-perf", option, value]).unwrap_err();
            let text = error.to_string();
            assert!(text.contains(option) && text.contains(reason), "{text}");
            assert_eq!(error.exit_code(), 2);
        }
    }

    #[test]
    fn options_are_checked() {
        check("leveret-perf", Ok(()));
        check(
            "leveret-perf --uri amqp://a:b@h:1/v --publishers 4 --consumers 4 --size 1024 \
             --persistent --confirms 1000 --ack-every 10 --prefetch 100 --queues 4 --verify \
             --queue-args {} --rate 5 --messages 10 --broker-pid 1,2 --json",
            Ok(()),
        );
        check(
            "leveret-perf --publishers 0 --consumers 0",
            Err("at least one publisher or consumer is required"),
        );
        check("leveret-perf --verify --size 7", Err("--verify needs --size 8 or more, not 7"));
        check(
            "leveret-perf --ack-every 10 --prefetch 9",
            Err("--prefetch 9 is less than --ack-every 10: consumers would stall"),
        );
        check(
            "leveret-perf --exclusive --queues 2",
            Err("--exclusive needs exactly one consumer per queue"),
        );
        check("leveret-perf --churn --publishers 0 --consumers 4", Ok(()));
        check("leveret-perf --repeat get", Err("--churn and --repeat need --publishers 0"));
        check(
            "leveret-perf --repeat rpc --publishers 0 --consumers 2",
            Err("--repeat rpc and --repeat prefetch need --consumers 1"),
        );
        check("leveret-perf --stream --consumers 0", Ok(()));
        check(
            "leveret-perf --stream",
            Err("--stream needs --ack-every and a prefetch count above 0"),
        );
        check(
            "leveret-perf --stream --ack-every 10 --queues 2 --consumers 3",
            Err("--stream needs the same number of consumers for each stream"),
        );
    }

    #[test]
    fn prefetch_has_a_default() {
        let prefetch =
            |line: &str| CommandLine::try_parse_from(line.split(' ')).unwrap().options.prefetch();
        assert_eq!(prefetch("p"), None);
        assert_eq!(prefetch("p --ack-every 10"), Some(1000));
        assert_eq!(prefetch("p --ack-every 600"), Some(1200));
        assert_eq!(prefetch("p --ack-every 60000"), Some(0));
        assert_eq!(prefetch("p --ack-every 10 --prefetch 20"), Some(20));
    }
}
