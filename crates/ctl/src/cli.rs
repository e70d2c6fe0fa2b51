//! Command-line definition. The doc comments are the `--help` text.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};

/// Manages Leveret nodes and clusters.
#[derive(Debug, Parser)]
#[command(name = "leveretctl", version, rename_all = "snake_case")]
pub struct Arguments {
    /// Base URL of the node's HTTP API, including `management.path_prefix` if that is set.
    #[arg(long, global = true, env = "LEVERET_URL", default_value = "http://127.0.0.1:15672")]
    pub url: String,
    /// User to authenticate as.
    #[arg(long, global = true, env = "LEVERET_USER", default_value = "guest")]
    pub user: String,
    /// Password to authenticate with.
    #[arg(
        long,
        global = true,
        env = "LEVERET_PASSWORD",
        default_value = "guest",
        hide_env_values = true,
        hide_default_value = true
    )]
    pub password: String,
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
    /// Suppress informational messages and table headers.
    #[arg(long, short = 's', global = true)]
    pub silent: bool,
    /// Timeout in seconds.
    #[arg(long, short = 't', global = true, default_value_t = 30)]
    pub timeout: u64,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Formatter {
    /// Tab-separated columns.
    Table,
    /// An array of objects.
    Json,
    /// Comma-separated values.
    Csv,
}

/// The command to run.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum Command {
    /// Checks that the node responds.
    Ping,
    /// Prints the version of the node.
    #[command(alias = "version")]
    ServerVersion,
    /// Prints the node's version, resource usage, totals and listeners.
    Status,
    /// Lists the cluster's nodes and whether they are running.
    ClusterStatus,
    /// Lists what needs attention, with cause and remedy. Fails if a problem is critical.
    Doctor,
    /// Lists active resource alarms.
    Alarms,
    /// Fails if any node has an active alarm.
    CheckAlarms,
    /// Fails if the target node has an active alarm.
    CheckLocalAlarms,
    /// Fails if the node does not serve clients.
    #[command(alias = "is_running")]
    CheckRunning,
    /// Waits up to `--timeout` seconds for the node to start serving clients.
    AwaitStartup,
    /// Fails if a virtual host is down.
    CheckVirtualHosts,
    /// Fails if the node has no listener on the port.
    CheckPortListener {
        /// Port number.
        port: u16,
    },
    /// Fails if the node has no listener for the protocol.
    CheckProtocolListener {
        /// Protocol name, such as `amqp`.
        protocol: String,
    },
    /// Lists open listeners.
    Listeners,
    /// Lists queues of a virtual host.
    ListQueues {
        /// Columns to print, such as `name messages consumers`.
        columns: Vec<String>,
    },
    /// Lists exchanges of a virtual host.
    ListExchanges {
        /// Columns to print, such as `name type`.
        columns: Vec<String>,
    },
    /// Lists bindings of a virtual host.
    ListBindings {
        /// Columns to print, such as `source_name destination_name routing_key`.
        columns: Vec<String>,
    },
    /// Lists client connections.
    ListConnections {
        /// Columns to print, such as `user peer_host peer_port state`.
        columns: Vec<String>,
    },
    /// Lists channels.
    ListChannels {
        /// Columns to print, such as `name user consumer_count messages_unacknowledged`.
        columns: Vec<String>,
    },
    /// Lists consumers of a virtual host.
    ListConsumers {
        /// Columns to print, such as `queue_name consumer_tag`.
        columns: Vec<String>,
    },
    /// Lists users.
    ListUsers,
    /// Lists virtual hosts.
    ListVhosts {
        /// Columns to print, such as `name description`.
        columns: Vec<String>,
    },
    /// Lists permissions in a virtual host.
    ListPermissions,
    /// Lists the permissions of a user.
    ListUserPermissions {
        /// User name.
        username: String,
    },
    /// Lists policies of a virtual host.
    ListPolicies,
    /// Lists operator policies of a virtual host.
    ListOperatorPolicies,
    /// Lists limits of a virtual host.
    ListVhostLimits {
        /// List the limits of all virtual hosts.
        #[arg(long)]
        global: bool,
    },
    /// Lists limits of users.
    ListUserLimits {
        /// User whose limits to list. Defaults to all users (`--user` only sets the credentials).
        username: Option<String>,
        /// List the limits of all users.
        #[arg(long, conflicts_with = "username")]
        global: bool,
    },
    /// Lists feature flags. All flags are always enabled.
    ListFeatureFlags {
        /// Columns to print, such as `name state stability`.
        columns: Vec<String>,
    },
    /// Lists runtime parameters of a virtual host.
    ListParameters,
    /// Lists runtime parameters of the cluster.
    ListGlobalParameters,
    /// Creates a user.
    AddUser {
        /// User name.
        username: String,
        /// The password.
        new_password: String,
    },
    /// Deletes a user.
    DeleteUser {
        /// User name.
        username: String,
    },
    /// Changes a user's password.
    ChangePassword {
        /// User name.
        username: String,
        /// New password.
        new_password: String,
    },
    /// Checks a user's credentials.
    AuthenticateUser {
        /// User name.
        username: String,
        /// Password to check.
        candidate: String,
    },
    /// Prints a salted password hash for use in a definitions file.
    HashPassword {
        /// Password to hash.
        cleartext: String,
    },
    /// Sets limits for a user.
    SetUserLimits {
        /// User name.
        username: String,
        /// Limits as JSON, such as `{"max-connections": 10, "max-channels": 100}`.
        definition: String,
    },
    /// Removes limits of a user.
    ClearUserLimits {
        /// User name.
        username: String,
        /// `max-connections`, `max-channels` or `all`.
        #[arg(value_parser = ["max-connections", "max-channels", "all"])]
        limit_type: String,
    },
    /// Replaces the tags of a user.
    SetUserTags {
        /// User name.
        username: String,
        /// Tags, such as `administrator`. Omit to remove all tags.
        tags: Vec<String>,
    },
    /// Sets a user's permissions in a virtual host.
    SetPermissions {
        /// User name.
        username: String,
        /// Regular expression matching the resources the user may configure.
        configure: String,
        /// Regular expression matching the resources the user may write to.
        write: String,
        /// Regular expression matching the resources the user may read from.
        read: String,
    },
    /// Revokes a user's permissions in a virtual host.
    ClearPermissions {
        /// User name.
        username: String,
    },
    /// Sets a user's topic permissions for an exchange.
    SetTopicPermissions {
        /// User name.
        username: String,
        /// Topic exchange name.
        exchange: String,
        /// Regular expression matching the routing keys the user may publish with.
        write: String,
        /// Regular expression matching the routing keys the user may bind with.
        read: String,
    },
    /// Clears a user's topic permissions.
    ClearTopicPermissions {
        /// User name.
        username: String,
    },
    /// Creates a virtual host, or updates the given fields if it exists.
    AddVhost {
        /// Virtual host name.
        name: String,
        /// Free-form description.
        #[arg(long)]
        description: Option<String>,
        /// Comma-separated tags.
        #[arg(long)]
        tags: Option<String>,
        /// Type of queues declared without `x-queue-type`.
        #[arg(long = "default-queue-type")]
        default_queue_type: Option<String>,
    },
    /// Deletes a virtual host with everything in it.
    DeleteVhost {
        /// Virtual host name.
        name: String,
    },
    /// Sets limits for a virtual host.
    SetVhostLimits {
        /// Limits as JSON, such as `{"max-queues": 10}`.
        definition: String,
    },
    /// Removes the limits of a virtual host.
    ClearVhostLimits,
    /// Sets a runtime parameter of a virtual host.
    SetParameter {
        /// Component name, such as `vhost-limits`.
        component: String,
        /// Parameter name.
        name: String,
        /// Parameter value as JSON.
        value: String,
    },
    /// Removes a runtime parameter of a virtual host.
    ClearParameter {
        /// Component name, such as `vhost-limits`.
        component: String,
        /// Parameter name.
        name: String,
    },
    /// Sets a runtime parameter of the cluster.
    SetGlobalParameter {
        /// Parameter name.
        name: String,
        /// Parameter value as JSON.
        value: String,
    },
    /// Removes a runtime parameter of the cluster.
    ClearGlobalParameter {
        /// Parameter name.
        name: String,
    },
    /// Creates or replaces a policy.
    SetPolicy {
        /// Policy name.
        name: String,
        /// Regular expression matching queue and exchange names.
        pattern: String,
        /// Policy definition as JSON, such as `{"max-length": 100}`.
        definition: String,
        /// The matching policy with the highest priority applies.
        #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
        priority: i64,
        /// `all`, `queues`, `exchanges`, `classic_queues` or `quorum_queues`.
        #[arg(long = "apply-to", default_value = "all")]
        apply_to: String,
    },
    /// Deletes a policy.
    ClearPolicy {
        /// Policy name.
        name: String,
    },
    /// Creates or replaces an operator policy.
    SetOperatorPolicy {
        /// Policy name.
        name: String,
        /// Regular expression matching queue names.
        pattern: String,
        /// Policy definition as JSON, such as `{"max-length": 100}`.
        definition: String,
        /// The matching policy with the highest priority applies.
        #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
        priority: i64,
        /// `queues`, `classic_queues` or `quorum_queues`.
        #[arg(long = "apply-to", default_value = "queues")]
        apply_to: String,
    },
    /// Deletes an operator policy.
    ClearOperatorPolicy {
        /// Policy name.
        name: String,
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
    },
    /// Removes all ready messages from a queue.
    PurgeQueue {
        /// Queue name.
        name: String,
    },
    /// Lists or searches the messages of a queue without changing them.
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
    /// Lists the unacknowledged messages of a queue and the clients that hold them.
    ListUnacknowledged {
        /// Queue name.
        queue: String,
        /// Which messages to print.
        #[command(flatten)]
        paging: Paging,
    },
    /// Prints the queues that a message would be routed to, without publishing it.
    TestRoute {
        /// Exchange name, or `amq.default`.
        exchange: String,
        /// Routing key.
        #[arg(default_value = "")]
        routing_key: String,
        /// Headers as JSON, such as `{"format": "pdf", "CC": ["audit"]}`.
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
    /// Moves ready messages to another queue and prints the progress.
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
    /// Prints the Raft status of each member of a quorum queue.
    QuorumStatus {
        /// Queue name.
        queue: String,
    },
    /// Transfers leadership of a quorum queue to a node.
    TransferLeadership {
        /// Queue name.
        queue: String,
        /// Node name, such as `leveret@n1`. It must host a member of the queue.
        node: String,
    },
    /// Prints a ready message of a quorum queue without consuming it.
    Peek {
        /// Queue name.
        queue: String,
        /// Position in delivery order, starting at 1.
        #[arg(value_parser = parse_position)]
        position: u64,
    },
    /// Adds a quorum queue member on a node.
    AddMember {
        /// Queue name.
        queue: String,
        /// Node name, such as `leveret@n1`.
        node: String,
        /// `promotable` or `voter`. Either way the member eventually becomes a voter.
        #[arg(long, default_value = "promotable")]
        membership: String,
    },
    /// Removes a quorum queue member from a node. The node may be down.
    DeleteMember {
        /// Queue name.
        queue: String,
        /// Node name, such as `leveret@n1`, or the ID of a forgotten node.
        node: String,
        /// Proceed even if the remaining running members do not form a majority.
        #[arg(long)]
        force: bool,
    },
    /// Adds a member on a node to all matching quorum queues.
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
        /// Proceed even if the remaining running members do not form a majority.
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
    /// Distributes quorum queue leaders evenly across nodes.
    Rebalance {
        /// Queue type. Only quorum queues are rebalanced; `classic` has no effect.
        #[arg(value_parser = ["all", "classic", "quorum"])]
        kind: String,
        /// Regular expression matching virtual host names.
        #[arg(long = "vhost-pattern", default_value = ".*")]
        vhost_pattern: String,
        /// Regular expression matching queue names.
        #[arg(long = "queue-pattern", default_value = ".*")]
        queue_pattern: String,
    },
    /// Puts a node into maintenance mode: closes client connections and moves queue leaders to
    /// other nodes.
    Drain {
        /// Node name, such as `leveret@n1`. Defaults to the target node (`--url`).
        node: Option<String>,
    },
    /// Takes a node out of maintenance mode.
    Revive {
        /// Node name, such as `leveret@n1`. Defaults to the target node (`--url`).
        node: Option<String>,
    },
    /// Removes a stopped or drained node and its quorum queue members from the cluster.
    ForgetClusterNode {
        /// Node name, such as `leveret@n1`.
        node: String,
        /// Proceed even if queues that exist only on that node are lost.
        #[arg(long)]
        force: bool,
        /// Leave the node's quorum queue members for membership reconciliation to remove.
        #[arg(long = "keep-members")]
        keep_members: bool,
    },
    /// Prepares a new node to join a cluster on its first start.
    ///
    /// The node's configuration needs the cluster's `cluster.secret` and `cluster.name`, and a
    /// `listeners.peer` address that other nodes can reach. No node needs a change to
    /// `cluster.peers`. Run this command as the OS user that runs the node.
    Join {
        /// The node's data directory.
        directory: PathBuf,
        /// Seed node and its peer listener as `NAME@ADDRESS:PORT`, the format of `cluster.peers`.
        peer: String,
    },
    /// Removes a stopped node from its cluster and deletes all its data. Point `--url` at another
    /// node of the cluster.
    Reset {
        /// The node's data directory.
        directory: PathBuf,
        /// Proceed even if the cluster is unreachable or does not know the node, or if queues that
        /// exist only on this node are lost.
        #[arg(long)]
        force: bool,
    },
    /// Fails if a quorum queue member on the node is still a learner.
    CheckIfNewQuorumQueueReplicasHaveFinishedInitialSync,
    /// Fails if a quorum queue has a member on a node that is no longer in the cluster.
    CheckForQuorumQueuesWithGhostMembers,
    /// Fails if the loss of the node would leave a quorum queue without a majority.
    CheckIfNodeIsQuorumCritical,
    /// Waits up to `--timeout` seconds until the node can stop without any quorum queue losing its
    /// majority.
    AwaitOnlineQuorumPlusOne,
    /// Fails if a named journal has no active node. Reports which node may activate and why the
    /// others are waiting.
    CheckIfJournalsAreServed,
    /// Fails if a named journal has no active node or its backup is not in sync.
    CheckIfJournalsAreInSync,
    /// Fails if a quorum queue of the virtual host has no leader.
    CheckForQuorumQueuesWithoutAnElectedLeader {
        /// Regular expression matching queue names.
        #[arg(default_value = ".*")]
        pattern: String,
        /// Check all virtual hosts.
        #[arg(long = "across-all-vhosts")]
        across_all_vhosts: bool,
    },
    /// Closes a client connection.
    CloseConnection {
        /// Connection name, as printed by `list_connections name`.
        name: String,
        /// Reason sent to the client.
        reason: String,
    },
    /// Closes all client connections of a virtual host.
    CloseAllConnections {
        /// Reason sent to the client.
        reason: String,
    },
    /// Closes all client connections of a user.
    CloseAllUserConnections {
        /// User name.
        username: String,
        /// Reason sent to the client.
        reason: String,
    },
    /// Exports definitions (users, virtual hosts, queues and so on) as JSON.
    ExportDefinitions {
        /// Output file, or `-` for standard output.
        file: PathBuf,
    },
    /// Imports definitions from JSON.
    ImportDefinitions {
        /// Input file, or `-` for standard input.
        file: PathBuf,
        /// Print what the import would do, without changing anything. Fails if the import would.
        #[arg(long = "dry-run", alias = "dry_run")]
        dry_run: bool,
    },
    /// Writes the definitions and durable messages of a running node or cluster to a file.
    ///
    /// Fails if a queue stays unavailable for `--timeout` seconds.
    Backup {
        /// File to create. It contains password hashes and gets mode 0600.
        path: PathBuf,
    },
    /// Verifies a backup and restores it into an empty node or cluster.
    Restore {
        /// File written by `backup`.
        path: PathBuf,
        /// Only verify the file, without contacting a node.
        #[arg(long = "verify-only")]
        verify_only: bool,
        /// Delete the queues that an interrupted restore of this backup created, and start again.
        #[arg(long, conflicts_with = "verify_only")]
        restart: bool,
        /// Succeed even if a length limit or `x-expires` removes messages of the backup.
        #[arg(long = "accept-message-loss", conflicts_with = "verify_only")]
        accept_message_loss: bool,
    },
    /// Inspects and triggers quorum queue membership reconciliation.
    #[command(subcommand)]
    Reconcile(ReconcileCommand),
    /// Manages named journals, or inspects a journal directory offline.
    #[command(subcommand)]
    Journal(JournalCommand),
    /// Lists and sets the activation sequences of journal copies.
    #[command(subcommand)]
    Activation(ActivationCommand),
}

/// Activation sequence commands. They work offline if given a data directory.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum ActivationCommand {
    /// Lists journal copies with their classification and the coordinated sequence (negative for a
    /// claim). Read-only.
    List {
        /// Data directory to read; the node may be running. Omit to query the cluster.
        directory: Option<PathBuf>,
        /// List only this journal.
        #[arg(long)]
        journal: Option<String>,
        /// Classify each copy against this coordinated sequence (negative for a claim).
        #[arg(long, allow_negative_numbers = true, requires = "directory")]
        coordinated: Option<i64>,
        /// Treat the node as the journals' primary, which may activate a journal that has
        /// never been active.
        #[arg(long, requires = "directory")]
        founder: bool,
    },
    /// Sets an activation sequence, offline or in the cluster. Changes that may lose data require
    /// `--force` and `--confirm`.
    Set {
        /// Data directory of a stopped node. Omit to apply the change through the cluster.
        directory: Option<PathBuf>,
        /// Journal name.
        #[arg(long)]
        journal: String,
        /// New activation sequence.
        #[arg(long)]
        to: u64,
        /// Set only the local sequence. The copy must not be in use.
        #[arg(long, conflicts_with_all = ["coordinated", "directory"])]
        local: bool,
        /// Set only the coordinated sequence.
        #[arg(long, conflicts_with = "directory")]
        coordinated: bool,
        /// Node whose copy to change or continue from. Defaults to the target node for the local
        /// sequence, and to any node with a matching copy for the coordinated sequence.
        #[arg(long, conflicts_with = "directory")]
        node: Option<String>,
        /// Accept that data stored only in other copies may be lost.
        #[arg(long)]
        force: bool,
        /// Repeat the journal name to confirm.
        #[arg(long)]
        confirm: Option<String>,
        /// Print the change without applying it.
        #[arg(long = "dry_run", alias = "dry-run")]
        dry_run: bool,
    },
}

fn parse_position(text: &str) -> Result<u64, String> {
    let position = text.parse().ok().filter(|position| *position > 0);
    position.ok_or_else(|| "position value must be a positive integer".to_owned())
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
    /// Only messages that have a header with this name.
    #[arg(long)]
    pub header: Option<String>,
    /// Text that the value of `--header` must contain.
    #[arg(long = "header-value", requires = "header")]
    pub header_value: Option<String>,
    /// Text that the routing key must contain.
    #[arg(long = "routing-key")]
    pub routing_key: Option<String>,
    /// Text that the first 1 MiB of the body must contain.
    #[arg(long)]
    pub body: Option<String>,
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

/// Options of a move or replay.
#[derive(Debug, Args)]
pub struct MoveOptions {
    /// Comma-separated IDs of the messages. Defaults to all ready messages.
    #[arg(long, value_delimiter = ',')]
    pub ids: Vec<u64>,
    /// Maximum number of messages to move, oldest first.
    #[arg(long)]
    pub limit: Option<u64>,
    /// Return once the move has started, instead of waiting for its end.
    #[arg(long = "no-wait")]
    pub no_wait: bool,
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

/// Named journal management and offline inspection.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum JournalCommand {
    /// Lists the cluster's named journals and their state on the target node.
    List,
    /// Creates a named journal.
    Create {
        /// Journal name.
        name: String,
        /// Primary node. Defaults to the target node (`--url`).
        #[arg(long, default_value = "")]
        node: String,
        /// Backup node. By default the journal has no backup.
        #[arg(long, default_value = "")]
        backup: String,
    },
    /// Adds a backup to an unreplicated journal while it stays active.
    SetBackup {
        /// Journal name.
        name: String,
        /// Backup node.
        node: String,
    },
    /// Removes the passive node from a journal pair.
    RemoveBackup {
        /// Journal name.
        name: String,
    },
    /// Deletes a journal that has no queues.
    Delete {
        /// Journal name.
        name: String,
    },
    /// Lists journals that exist on disk but not in the cluster metadata.
    ListAbandoned,
    /// Activates a node's copy regardless of its state file, or restores an abandoned journal with
    /// its queues. Changes that may lose data require `--force` and `--confirm`.
    Adopt {
        /// Journal name.
        name: String,
        /// Node with the copy. Defaults to the target node or, for an abandoned journal, the node
        /// with the newest copy.
        #[arg(long, default_value = "")]
        node: String,
        /// Journal UID, needed if several journals on disk have this name.
        #[arg(long, default_value = "")]
        uid: String,
        /// Data loss confirmation.
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Replaces a node's copy with a saved copy and activates it. All messages confirmed since it
    /// was saved are lost.
    #[command(alias = "restore-copy")]
    RestoreCopy {
        /// Journal name.
        name: String,
        /// Activation sequence of the saved copy. If several match, the most recently saved is
        /// used.
        sequence: u64,
        /// Node name, such as `leveret@n1`. Defaults to the target node (`--url`).
        #[arg(long, default_value = "")]
        node: String,
        /// Data loss confirmation.
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Moves a node's unused copy to the saved copies, forcing a new initial sync.
    #[command(alias = "discard-copy")]
    DiscardCopy {
        /// Journal name.
        name: String,
        /// Node name, such as `leveret@n1`. Defaults to the target node (`--url`).
        #[arg(long, default_value = "")]
        node: String,
        /// Data loss confirmation.
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Prints the segments and streams.
    Inspect {
        /// Journal directory, data directory or named journal directory. For a named journal, the
        /// activation sequence and saved copies are also printed.
        directory: PathBuf,
        /// Read the journal even if a node is using it. The result may be inconsistent.
        #[arg(long = "even-if-in-use")]
        even_if_in_use: bool,
    },
    /// Verifies every record and fails if any is corrupt.
    Verify {
        /// Journal directory, or the data directory that contains it.
        directory: PathBuf,
        /// Read the journal even if a node is using it. The result may be inconsistent.
        #[arg(long = "even-if-in-use")]
        even_if_in_use: bool,
    },
}

/// Confirmation flags for operations that may lose data.
#[derive(Debug, Args)]
pub struct Confirmation {
    /// Accept possible data loss.
    #[arg(long)]
    pub force: bool,
    /// Repeat the journal name to confirm.
    #[arg(long, default_value = "")]
    pub confirm: String,
    /// Print the change without applying it.
    #[arg(long = "dry_run", alias = "dry-run")]
    pub dry_run: bool,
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
        let Command::ListQueues { columns } = arguments.command else {
            panic!("expected list_queues")
        };
        assert_eq!(columns, ["name", "messages"]);
    }
}
