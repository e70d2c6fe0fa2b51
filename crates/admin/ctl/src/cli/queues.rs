//! Command-line definition: queues, exchanges and messages.

use std::num::NonZeroU64;

use clap::{Args, Subcommand};

use super::LossOptions;
use super::help::examples;
use crate::columns;

/// Queues, exchanges and messages.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum QueueCommand {
    /// Lists queues of a virtual host.
    #[command(after_help = examples(&["list_queues -p shop name type messages consumers"]))]
    ListQueues {
        #[arg(help = columns::QUEUES.help())]
        columns: Vec<String>,
        /// List the queues that are available.
        #[arg(long)]
        online: bool,
        /// List the queues that are down or have no majority.
        #[arg(long)]
        offline: bool,
        /// List the queues that the node hosts or leads.
        #[arg(long)]
        local: bool,
    },
    /// Lists the queues of a virtual host that are down or have no majority.
    ListUnresponsiveQueues {
        /// Columns to print, as for `list_queues` (default: name).
        columns: Vec<String>,
    },
    /// Lists exchanges of a virtual host.
    ListExchanges {
        #[arg(help = columns::EXCHANGES.help())]
        columns: Vec<String>,
    },
    /// Lists bindings of a virtual host.
    ListBindings {
        #[arg(help = columns::BINDINGS.help())]
        columns: Vec<String>,
    },
    /// Creates a durable queue, unless it exists with the same settings.
    #[command(after_help = examples(&["declare_queue orders --type quorum"]))]
    DeclareQueue {
        /// Queue name.
        name: String,
        /// `classic`, `quorum` or `stream`. The default is that of the virtual host.
        #[arg(long = "type", value_name = "TYPE")]
        queue_type: Option<String>,
        /// Queue arguments as JSON, such as `{"x-max-length": 1000}`.
        #[arg(long, default_value = "{}")]
        arguments: String,
    },
    /// Publishes a persistent message and waits for its confirm. Fails if it is unroutable.
    #[command(after_help = examples(&["publish orders 'order 1'"]))]
    Publish {
        /// Routing key. For the default exchange, this is the name of a queue.
        routing_key: String,
        /// Message body.
        payload: String,
        /// Exchange name.
        #[arg(long, default_value = "amq.default")]
        exchange: String,
        /// Message properties as JSON, such as `{"headers": {"region": "eu"}}`.
        #[arg(long, default_value = "{}")]
        properties: String,
    },
    /// Deletes a queue.
    DeleteQueue {
        /// Queue name.
        name: String,
        /// Delete the queue only if it is empty.
        #[arg(long = "if-empty", short = 'e')]
        if_empty: bool,
        /// Delete the queue only if it has no consumers.
        #[arg(long = "if-unused", short = 'u')]
        if_unused: bool,
        #[command(flatten)]
        loss: LossOptions,
    },
    /// Lists the rates, limits and back-off of a queue, and where each value comes from.
    ListQueueSettings {
        /// Queue name.
        queue: String,
    },
    /// Changes the rates, limits, back-off or groups of a queue while it runs.
    ///
    /// Each value replaces that of the argument and of the policy, and applications can go on declaring
    /// the queue as before.
    #[command(after_help = examples(&[
        "change_queue emails delivery-rate=100/s max-unacked=none",
        "change_queue emails delivery-rate=",
    ]))]
    ChangeQueue {
        /// Queue name.
        queue: String,
        /// Policy keys. The value `none` removes a limit, and an empty one undoes the change.
        #[arg(value_name = "KEY=VALUE", required = true)]
        settings: Vec<String>,
        #[command(flatten)]
        loss: LossOptions,
    },
    /// Stops the deliveries of a queue or message group until it is resumed. Publishing continues.
    PauseQueue {
        /// Queue name.
        name: String,
        /// Pause only the messages with this group key.
        #[arg(long, value_name = "KEY")]
        group: Option<String>,
    },
    /// Resumes the deliveries of a paused queue or message group.
    ResumeQueue {
        /// Queue name.
        name: String,
        /// The key of the paused group.
        #[arg(long, value_name = "KEY")]
        group: Option<String>,
    },
    /// Makes messages that wait for a retry ready at once.
    #[command(after_help = examples(&["retry_now webhooks --group ada"]))]
    RetryNow {
        /// Queue name.
        queue: String,
        /// Which messages to retry.
        #[command(flatten)]
        selection: SelectedMessages,
        /// Retry all waiting messages.
        #[arg(long, group = "selection")]
        all: bool,
    },
    /// Removes all messages except unacknowledged ones, or those of one message group.
    PurgeQueue {
        /// Queue name.
        name: String,
        /// Remove only the messages with this group key.
        #[arg(long, value_name = "KEY")]
        group: Option<String>,
        #[command(flatten)]
        loss: LossOptions,
    },
    /// Deletes single messages that are ready or wait for a retry.
    #[command(after_help = examples(&["delete_messages orders --ids 17,42"]))]
    DeleteMessages {
        /// Queue name.
        queue: String,
        /// Comma-separated IDs of the messages, as printed by `browse_messages`.
        #[arg(long, value_delimiter = ',', required = true)]
        ids: Vec<u64>,
        #[command(flatten)]
        loss: LossOptions,
    },
    /// Lists the 100 largest message groups of a queue.
    ///
    /// The columns `due_at` and `blocked_since` are in milliseconds since the Unix epoch.
    #[command(after_help = examples(&["list_groups orders --blocked"]))]
    ListGroups {
        /// Queue name.
        queue: String,
        /// List the groups that have been blocked for the longest time.
        #[arg(long, conflicts_with = "key")]
        blocked: bool,
        /// List the groups whose first message has failed for good.
        #[arg(long, conflicts_with_all = ["key", "blocked"])]
        parked: bool,
        /// List only the keys of the paused groups.
        #[arg(long, conflicts_with_all = ["key", "blocked", "parked"])]
        paused: bool,
        /// List only the group with this key.
        #[arg(long)]
        key: Option<String>,
    },
    /// Delivers the first message of parked groups again, with its full number of attempts.
    #[command(after_help = examples(&["retry_parked orders --all"]))]
    RetryParked {
        /// Queue name.
        queue: String,
        /// Which messages to retry.
        #[command(flatten)]
        selection: SelectedMessages,
        /// Retry all parked groups.
        #[arg(long, group = "selection")]
        all: bool,
    },
    /// Dead-letters or deletes the first message of parked groups, so that they continue with the next.
    #[command(after_help = examples(&["skip_parked orders --group ada"]))]
    SkipParked {
        /// Queue name.
        queue: String,
        /// Which messages to delete.
        #[command(flatten)]
        selection: SelectedMessages,
        #[command(flatten)]
        loss: LossOptions,
    },
    /// Lists or searches the messages of a queue without changing them.
    #[command(after_help = examples(&["browse_messages orders --body 4711 --limit 10"]))]
    BrowseMessages {
        /// Queue name.
        queue: String,
        /// Which messages to print.
        #[command(flatten)]
        paging: Paging,
        /// Filters, all of which a message must match.
        #[command(flatten)]
        search: MessageSearch,
        /// Maximum bytes of each payload, up to 65536.
        #[arg(long, default_value_t = 256)]
        truncate: usize,
    },
    /// Finds a message in the queues, histories and recent discards of a virtual host.
    ///
    /// Also prints what the search did not cover. Ctrl-C stops it and prints the results so far.
    /// If nothing is found, exits with 1 after a complete search, and otherwise with 3.
    #[command(after_help = examples(&[
        "find_message order-4711",
        "find_message 42 --header customer",
    ]))]
    FindMessage {
        #[command(flatten)]
        options: FindOptions,
    },
    /// Lists the unacknowledged messages of a queue and the clients that hold them.
    ListUnacknowledged {
        /// Queue name.
        queue: String,
        /// Which messages to print.
        #[command(flatten)]
        paging: Paging,
    },
    /// Lists the messages that the nodes have recently discarded, and why.
    ///
    /// The discards that are not listed individually share one row for each queue or exchange and
    /// reason, so the column `count` adds up to the exact number. Exits with 3 if a node did not
    /// respond.
    #[command(after_help = examples(&["list_discards --queue orders --reason expired"]))]
    ListDiscards {
        /// Only the discards of this queue.
        #[arg(long, conflicts_with = "exchange")]
        queue: Option<String>,
        /// Only the discards of this exchange, or of `amq.default`.
        #[arg(long)]
        exchange: Option<String>,
        /// Only this reason, such as `expired`, `delivery_limit` or `unroutable`.
        #[arg(long)]
        reason: Option<String>,
        /// Maximum number of messages to print for each queue or exchange and reason.
        #[arg(long, default_value_t = 10)]
        count: usize,
    },
    /// Lists the offsets that a stream tracks for its consumers, and their lag in messages.
    ListStreamOffsets {
        /// Stream name.
        stream: String,
    },
    /// Sets the offset at which a stream consumer resumes when it next subscribes.
    ///
    /// Stop the consumer first, because a running consumer moves the offset forwards again.
    #[command(after_help = examples(&["set_stream_offset events billing 0"]))]
    SetStreamOffset {
        /// Stream name.
        stream: String,
        /// Consumer tag.
        consumer: String,
        /// Offset of the first message to deliver.
        offset: u64,
    },
    /// Deletes the tracked offset of a stream consumer.
    DeleteStreamOffset {
        /// Stream name.
        stream: String,
        /// Consumer tag.
        consumer: String,
    },
    /// Lists the pending and overdue messages of a delayed exchange in order of their due time.
    ///
    /// The column `due` is in milliseconds since the Unix epoch.
    ListDelayedMessages {
        /// Exchange name.
        exchange: String,
        /// Maximum number of messages to print.
        #[arg(long, default_value_t = 100)]
        limit: usize,
        /// The cursor that an earlier run printed.
        #[arg(long)]
        cursor: Option<String>,
    },
    /// Routes pending messages of a delayed exchange at once.
    #[command(after_help = examples(&["deliver_delayed_messages reminders --all"]))]
    DeliverDelayedMessages {
        /// Exchange name.
        exchange: String,
        /// Comma-separated IDs of the messages, as printed by `list_delayed_messages`.
        #[arg(long, value_delimiter = ',', required_unless_present = "all")]
        ids: Option<Vec<String>>,
        /// Route all pending messages.
        #[arg(long, conflicts_with = "ids")]
        all: bool,
    },
    /// Removes a pending message from a delayed exchange.
    CancelDelayedMessage {
        /// Exchange name.
        exchange: String,
        /// ID of the message, as printed in the column `id` by `list_delayed_messages`.
        id: u64,
        /// Fail if the ID may have been reused since a listing printed this token.
        #[arg(long, value_name = "TOKEN")]
        shown: Option<String>,
    },
    /// Removes all pending and due messages from a delayed exchange.
    PurgeDelayedMessages {
        /// Exchange name.
        exchange: String,
        #[command(flatten)]
        loss: LossOptions,
    },
    /// Prints where a message would be routed, or why it would not be, without publishing it.
    #[command(after_help = examples(&["explain_route shop order.paid --header region=eu"]))]
    ExplainRoute {
        /// Exchange name, or `amq.default`.
        exchange: String,
        /// Routing key.
        #[arg(default_value = "")]
        routing_key: String,
        /// A header with a string value. Can be repeated.
        #[arg(long, value_name = "NAME=VALUE")]
        header: Vec<String>,
        /// Headers of any type as JSON, such as `{"pages": 2, "CC": ["audit"]}`.
        #[arg(long, default_value = "{}")]
        headers: String,
        /// The `message_id` property, for consistent-hash exchanges.
        #[arg(long = "message-id")]
        message_id: Option<String>,
        /// The `correlation_id` property, for consistent-hash exchanges.
        #[arg(long = "correlation-id")]
        correlation_id: Option<String>,
        /// The `timestamp` property in seconds, for consistent-hash exchanges.
        #[arg(long)]
        timestamp: Option<u64>,
    },
    /// Prints the messages of an exchange or a queue as they pass, without consuming them.
    ///
    /// Times are in UTC. With `--formatter json`, each line is one message with all its fields.
    #[command(after_help = examples(&[
        "tail --exchange events --routing-key 'order.#'",
        "tail --queue orders --body 4711 --count 1",
    ]))]
    Tail(super::TailOptions),
    /// Moves ready messages to another queue and prints the progress.
    #[command(after_help = examples(&["move_messages orders orders-retry --limit 100"]))]
    MoveMessages {
        /// Queue that the messages leave.
        source: String,
        /// Queue that the messages go to.
        destination: String,
        #[command(flatten)]
        options: MoveOptions,
    },
    /// Moves dead letters back to the queues that they came from and prints the progress.
    ReplayDeadLetters {
        /// Queue that holds the dead letters.
        source: String,
        #[command(flatten)]
        options: MoveOptions,
    },
    /// Lists running and recently finished moves and replays of a virtual host.
    ListMoves,
    /// Cancels a move or replay. Messages that were already moved stay in their targets.
    CancelMove {
        /// ID of the move, as printed by `list_moves`.
        id: String,
    },
}

/// Selects a part of a queue.
#[derive(Debug, Args)]
pub struct Paging {
    /// Maximum number of messages to print.
    #[arg(long, default_value_t = 100)]
    pub limit: usize,
    /// ID of the first message, or the cursor that an earlier run printed.
    #[arg(long)]
    pub cursor: Option<String>,
}

/// The filters of `browse_messages`.
#[derive(Debug, Args)]
pub struct MessageSearch {
    /// Only messages in this state.
    #[arg(long, value_parser = ["ready", "unacknowledged", "delayed", "dead_letter"])]
    pub state: Option<String>,
    /// Only messages with exactly this `message_id` property.
    #[arg(long = "message-id")]
    pub message_id: Option<String>,
    /// Only messages with exactly this `correlation_id` property.
    #[arg(long = "correlation-id")]
    pub correlation_id: Option<String>,
    /// Only messages that have a header with this name.
    #[arg(long)]
    pub header: Option<String>,
    /// Text that the value of `--header` must contain.
    #[arg(long = "header-value", requires = "header")]
    pub header_value: Option<String>,
    /// Pattern that the routing key must match, with `*` and `#` as in a topic binding.
    #[arg(long = "routing-key")]
    pub routing_key: Option<String>,
    /// Text that the first 1 MiB of the body must contain.
    #[arg(long)]
    pub body: Option<String>,
}

/// The values that `find_message` looks for, all of which a message must have.
#[derive(Debug, Args)]
pub struct FindOptions {
    /// A message ID, a correlation ID or the value of a header.
    #[arg(required_unless_present_any = ["message_id", "correlation_id"])]
    pub term: Option<String>,
    /// Compare the term only with the header of this name.
    #[arg(long, requires = "term")]
    pub header: Option<String>,
    /// The `message_id` property.
    #[arg(long = "message-id")]
    pub message_id: Option<String>,
    /// The `correlation_id` property.
    #[arg(long = "correlation-id")]
    pub correlation_id: Option<String>,
    /// Stop once at least this many stored messages have been found.
    #[arg(long, default_value_t = 100)]
    pub limit: usize,
}

/// Options of a move or replay.
#[derive(Debug, Args)]
pub struct MoveOptions {
    /// Comma-separated IDs of the messages. Defaults to all ready messages.
    #[arg(long, value_delimiter = ',')]
    pub ids: Vec<u64>,
    /// Only the messages with this group key. For dead letters, it is the key in their own queue.
    #[arg(long, value_name = "KEY")]
    pub group: Option<String>,
    /// Only the messages that were dead-lettered or set aside for this reason, such as `rejected`.
    #[arg(long)]
    pub reason: Option<String>,
    /// Maximum number of messages to move, oldest first.
    #[arg(long)]
    pub limit: Option<NonZeroU64>,
    /// Return once the move has started, instead of waiting for its end.
    #[arg(long = "no-wait")]
    pub no_wait: bool,
}

/// Selects parked or waiting messages.
#[derive(Debug, Args)]
#[group(id = "selection", required = true, multiple = false)]
pub struct SelectedMessages {
    /// The key of one group.
    #[arg(long, value_name = "KEY")]
    pub group: Option<String>,
    /// Comma-separated IDs of the messages, as printed by `list_groups` or `browse_messages`.
    #[arg(long, value_delimiter = ',')]
    pub ids: Option<Vec<String>>,
}
