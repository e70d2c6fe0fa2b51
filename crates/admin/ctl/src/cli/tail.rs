//! Command-line definition: `tail`.

use clap::Args;

/// The source and the filters of `tail`.
#[derive(Debug, Args)]
pub struct TailOptions {
    /// Watch the messages that pass through this exchange, including unroutable ones.
    #[arg(long, required_unless_present = "queue", conflicts_with = "queue")]
    pub exchange: Option<String>,
    /// Watch the messages that are routed to this queue.
    #[arg(long)]
    pub queue: Option<String>,
    /// Pattern that the routing key must match, with `*` and `#` as in a topic binding.
    #[arg(long = "routing-key", value_name = "PATTERN")]
    pub routing_key: Option<String>,
    /// Only messages that have a header with this name.
    #[arg(long)]
    pub header: Option<String>,
    /// Text that the value of `--header` must contain.
    #[arg(long = "header-value", requires = "header")]
    pub header_value: Option<String>,
    /// Text that the first 64 KiB of the body must contain.
    #[arg(long)]
    pub body: Option<String>,
    /// Exit after this many messages, instead of running until interrupted.
    #[arg(long)]
    pub count: Option<usize>,
}
