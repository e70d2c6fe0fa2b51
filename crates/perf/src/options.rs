//! Command-line options.

use std::path::PathBuf;

use amq_protocol::types::{AMQPValue, FieldTable};
use clap::{Args, Parser, Subcommand};

use crate::bench::CompareOptions;

/// A load generator for any AMQP 0.9.1 broker.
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
    /// Write benchmarks.md and its plots from the results of `compare`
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
    /// Accept any server certificate. Required for amqps, because verification is not supported
    #[arg(long)]
    pub insecure: bool,
    /// Number of publishers, each with its own connection and thread
    #[arg(long, default_value_t = 1)]
    pub publishers: u16,
    /// Number of consumers, each with its own connection and thread
    #[arg(long, default_value_t = 1)]
    pub consumers: u16,
    /// Body size in bytes; verification needs at least 8, latency measurement 16
    #[arg(long, default_value_t = 16)]
    pub size: u32,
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
    /// Arguments of the queues, such as {"x-queue-type":"quorum"}
    #[arg(long, value_name = "JSON")]
    pub queue_args: Option<String>,
    /// Arguments of the consumers, such as {"x-stream-offset":"first"}
    #[arg(long, value_name = "JSON", conflicts_with = "churn")]
    pub consumer_args: Option<String>,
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
    #[arg(long, value_name = "S", conflicts_with = "messages")]
    pub duration: Option<f64>,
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
    #[arg(long, value_name = "S", default_value_t = 15.0)]
    pub stall: f64,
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

    /// The arguments of `queue.declare`.
    pub fn queue_arguments(&self) -> Result<FieldTable, String> {
        let mut table = parse_table("--queue-args", self.queue_args.as_deref().unwrap_or("{}"))?;
        if self.stream {
            table.insert("x-queue-type".into(), AMQPValue::LongString("stream".into()));
        }
        Ok(table)
    }

    /// The arguments of `basic.consume`.
    pub fn consumer_arguments(&self) -> Result<FieldTable, String> {
        parse_table("--consumer-args", self.consumer_args.as_deref().unwrap_or("{}"))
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
    pub fn validate(&self) -> Result<(), String> {
        if self.publishers == 0 && self.consumers == 0 {
            return Err("at least one publisher or consumer is required".to_owned());
        }
        if self.publishers > 4096 {
            return Err(format!("--publishers {} is more than 4096", self.publishers));
        }
        if self.churn && self.publishers > 0 {
            return Err("--churn needs --publishers 0".to_owned());
        }
        // A delivery from one queue would interrupt subscribing to the next.
        if self.all_queues && self.publishers == 0 {
            return Err("--all-queues needs a publisher, so that the queues are purged".to_owned());
        }
        if self.verify && self.size < 8 {
            return Err(format!("--verify needs --size 8 or more, not {}", self.size));
        }
        if self.latency && self.size < 16 {
            return Err(format!("--latency needs --size 16 or more, not {}", self.size));
        }
        if let (Some(ack_every), Some(prefetch)) = (self.ack_every, self.prefetch)
            && prefetch != 0
            && u32::from(prefetch) < ack_every
        {
            return Err(format!(
                "--prefetch {prefetch} is less than --ack-every {ack_every}: consumers would \
                 stall"
            ));
        }
        if self.exclusive && usize::from(self.consumers) != self.queue_names().len() {
            return Err("--exclusive needs exactly one consumer per queue".to_owned());
        }
        if self.stream && self.consumers > 0 && self.prefetch().unwrap_or(0) == 0 {
            return Err("--stream needs --ack-every and a prefetch count above 0".to_owned());
        }
        if self.stream && !self.consumers.is_multiple_of(self.queues.unwrap_or(1)) {
            return Err("--stream needs the same number of consumers for each stream".to_owned());
        }
        for (name, seconds) in [("duration", self.duration), ("stall", Some(self.stall))] {
            if seconds.is_some_and(|seconds| !(seconds > 0.0 && seconds < 1e9)) {
                return Err(format!("--{name} must be a positive number of seconds"));
            }
        }
        self.queue_arguments()?;
        self.consumer_arguments().map(drop)
    }
}

/// Converts the JSON object that is the value of `option`.
fn parse_table(option: &str, text: &str) -> Result<FieldTable, String> {
    let object = serde_json::from_str(text)
        .map_err(|_| format!("{option} must be a JSON object, not {text}"))?;
    admin_api::from_json::table(&object).map_err(|error| format!("{option}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(line: &str, expected: Result<(), &str>) {
        let line = CommandLine::try_parse_from(line.split(' ')).unwrap();
        assert_eq!(line.options.validate(), expected.map_err(str::to_owned));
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
        check("leveret-perf --stall 0", Err("--stall must be a positive number of seconds"));
        check(
            "leveret-perf --duration nan",
            Err("--duration must be a positive number of seconds"),
        );
        check("leveret-perf --queue-args 5", Err("--queue-args must be a JSON object, not 5"));
        check(
            "leveret-perf --consumer-args 5",
            Err("--consumer-args must be a JSON object, not 5"),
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
