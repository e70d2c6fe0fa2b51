//! Command-line definition: nodes and cluster membership.

use std::path::PathBuf;

use clap::Subcommand;

/// Nodes and cluster membership.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum NodeCommand {
    /// Waits up to `--timeout` seconds (default 300) for the node to start serving clients.
    AwaitStartup,
    /// Waits for the node to start serving clients, and fails early if its process exits.
    ///
    /// Gives up after `--timeout` seconds (default 10).
    Wait {
        /// File that holds the process ID. Leveret does not write one; a missing file is ignored.
        pid_file: Option<PathBuf>,
        /// Process ID of the node.
        #[arg(long, short = 'P', conflicts_with = "pid_file")]
        pid: Option<u32>,
    },
    /// Waits up to `--timeout` seconds (default 300) until a number of nodes are running.
    AwaitOnlineNodes {
        /// Minimum number of running nodes.
        count: usize,
    },
    /// Waits until the node can stop without any quorum queue losing its majority.
    ///
    /// Gives up after `--timeout` seconds (default 120).
    AwaitOnlineQuorumPlusOne,
    /// Waits until all journal pairs are in sync, and then as `await_online_quorum_plus_one` does.
    ///
    /// Gives up on each after `--timeout` seconds (default 120).
    AwaitOnlineSynchronizedMirror,
    /// Rebalances the queue leaders, as is usual after an upgrade.
    PostUpgrade,
    /// Drains the node, as the first step of `stop_app`, `reset`, `join_cluster` and `start_app`.
    StopApp,
    /// Revives the node, and waits until it serves clients. Fails after a refused `join_cluster`.
    StartApp,
    /// Makes a node without messages or peers delete its definitions and join a cluster.
    ///
    /// The node needs the cluster's secret. It keeps trying after `--timeout` seconds (default 60).
    JoinCluster {
        /// A member, as `rabbit@HOST` if it is named after its host, or as `NAME@ADDRESS:PORT`.
        seed: String,
        /// Has no effect: every node stores the metadata on disk.
        #[arg(long, aliases = ["disk", "ram"])]
        disc: bool,
    },
    /// Like `reset --force` for a running node.
    ForceReset,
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
    /// Stops the node and waits until it has stopped.
    ///
    /// Gives up waiting after `--timeout` seconds (default 120).
    #[command(alias = "stop")]
    Shutdown {
        /// Return once the node has accepted the request.
        #[arg(long = "no-wait")]
        no_wait: bool,
    },
    /// Sets the cluster name that clients and the console show.
    SetClusterName {
        /// New name.
        name: String,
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
    /// Moves a running node's queues to the other nodes, and removes it from the cluster.
    ///
    /// Gives up after `--timeout` seconds (default 3600); run it again to continue.
    RetireNode {
        /// Node name, such as `leveret@n1`.
        node: String,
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
    /// Deletes all data of a node.
    ///
    /// With a directory, removes that stopped node from its cluster first; point `--url` at another
    /// node. Without one, a running node that has no peers starts empty at `start_app`.
    Reset {
        /// The data directory of a stopped node.
        directory: Option<PathBuf>,
        /// Proceed even if the cluster is unreachable or does not know the node, or if queues that
        /// exist only on this node are lost.
        #[arg(long)]
        force: bool,
    },
}
