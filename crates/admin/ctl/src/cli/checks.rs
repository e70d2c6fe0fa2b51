//! Command-line definition: health checks.

use clap::Subcommand;

use super::help::examples;

/// Health checks.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum CheckCommand {
    /// Checks that the node responds.
    Ping,
    /// Fails if the node does not serve clients.
    #[command(aliases = ["is_running", "node_health_check"])]
    CheckRunning,
    /// Prints whether the node is still starting.
    IsBooting,
    /// Fails if a listener of the node does not accept a TCP connection.
    CheckPortConnectivity {
        /// Host to connect to, instead of the address of each listener.
        #[arg(long)]
        address: Option<String>,
    },
    /// Fails if a certificate of a listener expires soon.
    #[command(after_help = examples(&["check_certificate_expiration --within 2 --unit months"]))]
    CheckCertificateExpiration {
        /// Length of the period, in units of `--unit`.
        #[arg(long, default_value_t = 4)]
        within: u32,
        /// Unit of `--within`.
        #[arg(long, default_value = "weeks", value_parser = ["days", "weeks", "months", "years"])]
        unit: String,
    },
    /// Fails if any node has an active alarm.
    CheckAlarms,
    /// Fails if the target node has an active alarm.
    CheckLocalAlarms,
    /// Fails if a virtual host is down.
    CheckVirtualHosts,
    /// Fails if the node has no listener on the port.
    CheckPortListener {
        /// Port number.
        port: u16,
    },
    /// Fails if the node has no listener for the protocol.
    CheckProtocolListener {
        /// Protocol name, such as `amqp`, `mqtts` or `web-stomp`.
        protocol: String,
    },
    /// Fails if a quorum queue member on the node is still a learner.
    CheckIfNewQuorumQueueReplicasHaveFinishedInitialSync,
    /// Fails if a quorum queue has a member on a node that is no longer in the cluster.
    CheckForQuorumQueuesWithLostMembers,
    /// Fails if the loss of the node would leave a replicated queue without a majority.
    #[command(visible_alias = "check_if_node_is_mirror_sync_critical")]
    CheckIfNodeIsQuorumCritical,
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
}
