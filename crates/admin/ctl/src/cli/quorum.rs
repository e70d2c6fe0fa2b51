//! Command-line definition: quorum queues.

use clap::{Args, Subcommand};

use super::help::examples;

/// Quorum queues.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum QuorumCommand {
    /// Prints the Raft status of each member of a quorum queue or stream.
    #[command(visible_alias = "stream_status")]
    QuorumStatus {
        /// Queue name.
        queue: String,
    },
    /// Transfers leadership of a quorum queue or stream to a node.
    TransferLeadership {
        /// Queue name.
        queue: String,
        /// Node name, such as `leveret@n1`. It must host a member of the queue.
        node: String,
    },
    /// Distributes the leaders of quorum queues and streams evenly across nodes.
    Rebalance {
        /// Queue type. Quorum queues and streams are always rebalanced together; `classic` has no effect.
        #[arg(value_parser = ["all", "classic", "quorum", "stream"])]
        kind: String,
        /// Regular expression matching virtual host names.
        #[arg(long = "vhost-pattern", default_value = ".*")]
        vhost_pattern: String,
        /// Regular expression matching queue names.
        #[arg(long = "queue-pattern", default_value = ".*")]
        queue_pattern: String,
    },
    /// Prints a ready message of a quorum queue or stream without consuming it.
    Peek {
        /// Queue name.
        queue: String,
        /// Position in delivery order, starting at 1.
        #[arg(value_parser = parse_position)]
        position: u64,
    },
    /// Adds a member of a quorum queue or stream on a node.
    #[command(visible_alias = "add_replica")]
    AddMember {
        /// Queue name.
        queue: String,
        /// Node name, such as `leveret@n1`.
        node: String,
        /// `promotable` or `voter`. Either way the member eventually becomes a voter.
        #[arg(long, default_value = "promotable")]
        membership: String,
    },
    /// Removes a member of a quorum queue or stream from a node. The node may be down.
    #[command(visible_alias = "delete_replica")]
    DeleteMember {
        /// Queue name.
        queue: String,
        /// Node name, such as `leveret@n1`, or the ID of a forgotten node.
        node: String,
        /// Proceed even if no running majority or no intact copy remains. This can lose confirmed
        /// messages.
        #[arg(long)]
        force: bool,
    },
    /// Adds a member on a node to all matching quorum queues.
    #[command(after_help = examples(&["grow leveret@n4 all --queue-pattern '^orders'"]))]
    Grow {
        /// Node name, such as `leveret@n1`.
        node: String,
        /// `all` queues that match, or those with an `even` number of members.
        #[arg(value_parser = ["all", "even"])]
        strategy: String,
        /// Queue selection and output options.
        #[command(flatten)]
        options: GrowOptions,
    },
    /// Adds members to all matching quorum queues until they reach a target count.
    GrowToCount {
        /// Target number of members.
        count: u32,
        /// `all` queues that match, or those with an `even` number of members.
        #[arg(value_parser = ["all", "even"])]
        strategy: String,
        /// Queue selection and output options.
        #[command(flatten)]
        options: GrowOptions,
    },
    /// Removes all quorum queue members from a node. The node may be down.
    Shrink {
        /// Node name, such as `leveret@n1`, or the ID of a forgotten node.
        node: String,
        /// Print only queues for which the operation failed.
        #[arg(long = "errors-only")]
        errors_only: bool,
        /// Proceed even if no running majority or no intact copy remains. This can lose confirmed
        /// messages.
        #[arg(long)]
        force: bool,
    },
    /// Shrinks a quorum queue that has permanently lost its majority to a single member. Messages
    /// stored only on other members are lost.
    ForceShrink {
        /// Queue name.
        queue: String,
        /// Node of the member to keep, such as `leveret@n1`.
        node: String,
        /// Accept that messages may be lost.
        #[arg(long)]
        force: bool,
    },
    /// Runs `force_shrink` on all quorum queues that have a member on a node and have lost their
    /// majority.
    ForceShrinkAll {
        /// Node of the members to keep, such as `leveret@n1`.
        node: String,
        /// Regular expression matching virtual host names.
        #[arg(long = "vhost-pattern", default_value = ".*")]
        vhost_pattern: String,
        /// Regular expression matching queue names.
        #[arg(long = "queue-pattern", default_value = ".*")]
        queue_pattern: String,
        /// Print only queues for which the operation failed.
        #[arg(long = "errors-only")]
        errors_only: bool,
        /// Accept that messages may be lost.
        #[arg(long)]
        force: bool,
    },
    /// Takes a snapshot on all members of matching quorum queues so that their logs can be
    /// truncated.
    ForceCheckpoint {
        /// Regular expression matching virtual host names.
        #[arg(long = "vhost-pattern", default_value = ".*")]
        vhost_pattern: String,
        /// Regular expression matching queue names.
        #[arg(long = "queue-pattern", default_value = ".*")]
        queue_pattern: String,
        /// Print only queues for which the operation failed.
        #[arg(long = "errors-only")]
        errors_only: bool,
    },
    /// Frees the memory and disk space of log entries that a quorum queue no longer needs.
    ReclaimQuorumMemory {
        /// Queue name.
        queue: String,
    },
}

/// Options shared by `grow` and `grow_to_count`.
#[derive(Debug, Args)]
pub struct GrowOptions {
    /// Regular expression matching virtual host names.
    #[arg(long = "vhost-pattern", default_value = ".*")]
    pub vhost_pattern: String,
    /// Regular expression matching queue names.
    #[arg(long = "queue-pattern", default_value = ".*")]
    pub queue_pattern: String,
    /// `promotable` or `voter`. Either way the member eventually becomes a voter.
    #[arg(long, default_value = "promotable")]
    pub membership: String,
    /// Print only queues for which the operation failed.
    #[arg(long = "errors-only")]
    pub errors_only: bool,
}

/// Continuous membership reconciliation.
#[derive(Debug, Subcommand)]
pub enum ReconcileCommand {
    /// Prints the reconciler status of each node.
    Status,
    /// Triggers an immediate reconciliation pass on all nodes.
    Now,
    /// Prints the planned membership changes for a quorum queue and anything that blocks them.
    Plan {
        /// Queue name.
        queue: String,
    },
}

fn parse_position(text: &str) -> Result<u64, String> {
    let position = text.parse().ok().filter(|position| *position > 0);
    position.ok_or_else(|| "position value must be a positive integer".to_owned())
}
