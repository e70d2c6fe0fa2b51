//! The kinds of problems, with their severity and remedy.

use std::fmt;

use admin_api::body::health::{ProblemObjectType, ProblemSeverity};
use serde::Serialize;

/// The `kind` of a problem. Only a stop check returns those that begin with `stop_`.
// Problems of equal severity are listed in this order, so causes precede their effects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ProblemKind {
    PublishersBlocked,
    MemoryAlarm,
    DiskAlarm,
    StorageAlarm,
    QueueBlocked,
    QueueFillingNode,
    DiskStalled,
    FileDescriptorsExhausted,
    FileDescriptorsLow,
    CapacityLow,
    NodeWiped,
    NodeUnreachable,
    NodeUnresponsive,
    /// A wiped node that is not known to have cost the metadata its majority.
    #[serde(rename = "node_wiped")]
    NodeRejoining,
    LinkBroken,
    NodeDrained,
    ClockSkew,
    ClockChanged,
    MetadataNoMajority,
    MetadataOutdated,
    UpgradeNotFinalised,
    RestoreUnfinished,
    JournalDamaged,
    JournalNotServed,
    JournalCopyBlocked,
    JournalOutOfSync,
    QueueNoMajority,
    QueueNoLeader,
    QueueUnavailable,
    QueueMemberLost,
    QueueMemberDamaged,
    QueueMemberDown,
    QueueMemberLagging,
    QueueBelowTarget,
    QueueEmptied,
    QueueUnreplicated,
    SetAsideStoreFull,
    MessagesSetAside,
    DeliveryLimitDiscards,
    DeadLettersUndeliverable,
    MessagesUnroutable,
    QueuePaused,
    QueueWithoutConsumers,
    MessageRedeliveredInLoop,
    ConsumersTooSlow,
    ConsumerStuck,
    ArgumentIgnored,
    GroupPaused,
    GroupParked,
    GroupBlocked,
    GroupTableFull,
    GroupKeyMissing,
    DelayedMessagesOverdue,
    RetainedStoreFull,
    StreamMessagesMissed,
    ShovelsSuspended,
    ShovelStalled,
    ShovelSkippedMessages,
    FederationStalled,
    CertificateExpired,
    CertificateExpiring,
    StopNotAssessed,
    StopLosesMetadataMajority,
    StopLosesQueueMajority,
    StopEndsService,
    StopInterruptsJournal,
    StopEndsReplication,
    StopInterruptsQueue,
    StopClosesConnections,
}

impl fmt::Display for ProblemKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The properties that all problems of a kind share.
pub(super) struct KindDescription {
    pub(super) severity: ProblemSeverity,
    pub(super) object: ProblemObjectType,
    /// The start of the summary, which continues with the affected objects.
    pub(super) title: &'static str,
    pub(super) remedy: &'static str,
    /// Arguments of `leveretctl`, with `{vhost}` and `{name}` of an object; may be empty.
    pub(super) command: &'static str,
}

const QUORUM_STATUS: &str = "quorum_status --vhost={vhost} {name}";
const LIST_COPIES: &str = "list_queues --vhost={vhost} name messages members";
const RECONCILE_PLAN: &str = "reconcile plan --vhost={vhost} {name}";
const QUEUE_SIZES: &str = "list_queues --vhost={vhost} name consumers messages message_bytes";
const BLOCKED_GROUPS: &str = "list_groups --blocked --vhost={vhost} {name}";
const PARKED_GROUPS: &str = "list_groups --parked --vhost={vhost} {name}";
const BROWSE: &str = "browse_messages --vhost={vhost} {name}";
const ACTIVATION_LIST: &str = "activation list --journal={name}";

const FILLING_REMEDY: &str = "Start consumers, purge or delete the queue, or limit its length with a \
    policy. For a stream, lower its retention. For the queue of a delayed exchange, run \
    `leveretctl purge_delayed_messages`. Otherwise give the node more disk space or memory.";
const DESCRIPTORS_REMEDY: &str =
    "Close unused connections, or raise the hard limit on open files and restart the node.";
const CERTIFICATE_REMEDY: &str =
    "Replace the file with a renewed certificate, and check that this problem disappears.";
const STOP_MAJORITY_REMEDY: &str =
    "Start the other members and wait until they have caught up, or add members on further nodes.";

impl ProblemKind {
    /// The page below `docs/` that explains what to do.
    pub(super) fn manual_page(self) -> &'static str {
        match self {
            Self::PublishersBlocked | Self::MemoryAlarm | Self::DiskAlarm => {
                "troubleshooting.html#unblock-publishers"
            }
            Self::QueueBlocked | Self::QueueFillingNode => "limits.html#when-a-queue-fills-a-node",
            Self::StorageAlarm => "limits.html#limit-a-virtual-host",
            Self::FileDescriptorsExhausted | Self::FileDescriptorsLow => {
                "input-limits.html#sockets-and-file-descriptors"
            }
            Self::CapacityLow => "problems.html#find-a-leak",
            Self::NodeWiped => "runbooks/lost-majority.html#recover-the-cluster",
            Self::NodeRejoining => "clustering.html#add-a-node",
            Self::NodeUnreachable => "monitoring.html#node-down",
            Self::NodeUnresponsive
            | Self::LinkBroken
            | Self::MetadataOutdated
            | Self::QueueNoLeader
            | Self::QueueUnavailable
            | Self::QueueMemberDown
            | Self::QueueMemberLagging => "clustering.html",
            Self::ClockSkew | Self::ClockChanged => "clocks.html",
            Self::MetadataNoMajority => "runbooks/lost-majority.html",
            Self::QueueNoMajority => "runbooks/lost-queue.html",
            Self::DiskStalled | Self::JournalDamaged | Self::QueueMemberDamaged => {
                "runbooks/damaged-disk.html"
            }
            Self::JournalNotServed | Self::JournalOutOfSync => "journal-pairs.html",
            Self::JournalCopyBlocked => "journal-pairs.html#recover-manually",
            Self::QueueMemberLost | Self::QueueBelowTarget => "reconciliation.html",
            Self::QueueEmptied | Self::QueueUnreplicated => "queue-types.html",
            Self::QueueWithoutConsumers | Self::ConsumersTooSlow | Self::ConsumerStuck => {
                "problems.html#clear-a-backlog"
            }
            Self::QueuePaused
            | Self::GroupBlocked
            | Self::GroupTableFull
            | Self::GroupKeyMissing => "problems.html#find-out-why-messages-wait",
            Self::ArgumentIgnored => "work-queues.html#change-a-running-queue",
            Self::GroupPaused => "work-queues.html#pause-a-queue-or-a-group",
            Self::GroupParked => "work-queues.html#release-a-parked-group",
            Self::MessageRedeliveredInLoop => "problems.html#stop-a-redelivery-loop",
            Self::DeliveryLimitDiscards
            | Self::DeadLettersUndeliverable
            | Self::MessagesUnroutable => "problems.html#stop-unintended-discards",
            Self::DelayedMessagesOverdue => "delayed-messages.html",
            Self::MessagesSetAside => "set-aside.html",
            Self::SetAsideStoreFull => "set-aside.html#limits",
            Self::RetainedStoreFull => "problems.html#make-room-for-retained-messages",
            Self::StreamMessagesMissed => "streams.html#limit-its-size-and-age",
            Self::FederationStalled => "federation.html#check-a-link",
            Self::ShovelsSuspended | Self::ShovelStalled | Self::ShovelSkippedMessages => {
                "shovels.html#check-restart-or-delete-a-shovel"
            }
            Self::CertificateExpired | Self::CertificateExpiring => "tls.html#renew-a-certificate",
            Self::UpgradeNotFinalised => "runbooks/upgrade.html#rolling-upgrade",
            Self::RestoreUnfinished => {
                "runbooks/backup-and-restore.html#repeat-an-interrupted-restore"
            }
            Self::NodeDrained
            | Self::StopNotAssessed
            | Self::StopLosesMetadataMajority
            | Self::StopLosesQueueMajority
            | Self::StopEndsService
            | Self::StopInterruptsJournal
            | Self::StopEndsReplication
            | Self::StopInterruptsQueue
            | Self::StopClosesConnections => "problems.html#check-before-stopping-a-node",
        }
    }

    #[expect(clippy::too_many_lines, reason = "an arm for each problem")]
    pub(super) fn description(self) -> KindDescription {
        use ProblemObjectType::{
            Cluster, Connection, Exchange, Federation, Journal, Node, Queue, Shovel, Vhost,
        };
        use ProblemSeverity::{Critical, Warning};
        let (severity, object, title, remedy, command) = match self {
            Self::PublishersBlocked => (
                Critical,
                Cluster,
                "Some publishers are blocked in",
                "Consume or purge messages, or contact an administrator.",
                "",
            ),
            Self::MemoryAlarm => (
                Critical,
                Node,
                "Memory alarm on",
                "Consume or purge messages, close connections, or raise memory.limit and reload \
                 the configuration.",
                "",
            ),
            Self::DiskAlarm => (
                Critical,
                Node,
                "Disk alarm on",
                "Free space on the file system of the data directory, consume or purge queues, \
                 or lower the retention of streams. If dead letters or delayed messages wait for \
                 several targets, consume from all of those, or purge the source. A queue without a \
                 majority can be neither consumed nor purged: start its missing nodes, or delete it. \
                 If a purge times out although all nodes run, free other space or delete the queue.",
                "",
            ),
            Self::StorageAlarm => (
                Critical,
                Vhost,
                "Publishers are blocked in",
                "Consume or purge messages, lower the retention of streams, or raise the limit.",
                "list_queues --vhost={name} name messages message_bytes",
            ),
            Self::QueueBlocked => {
                (Critical, Queue, "Publishers are blocked for", FILLING_REMEDY, QUEUE_SIZES)
            }
            Self::QueueFillingNode => {
                (Warning, Queue, "A node is being filled by", FILLING_REMEDY, QUEUE_SIZES)
            }
            Self::DiskStalled => (
                Critical,
                Node,
                "Stalled disk on",
                "Check the node's storage and its kernel log.",
                "",
            ),
            Self::FileDescriptorsExhausted => (
                Critical,
                Node,
                "File descriptors are exhausted on",
                DESCRIPTORS_REMEDY,
                "list_connections node peer_host user",
            ),
            Self::FileDescriptorsLow => (
                Warning,
                Node,
                "File descriptors are running out on",
                DESCRIPTORS_REMEDY,
                "list_connections node peer_host user",
            ),
            Self::CapacityLow => (
                Warning,
                Node,
                "A capacity is running out on",
                "If the holder has a leak, fix it, and run `leveretctl close_all_user_connections` \
                 or delete its unused queues and bindings. Otherwise raise memory.limit, or the \
                 open file limit if descriptors are running out too.",
                "",
            ),
            Self::NodeWiped => (
                Critical,
                Node,
                "Empty data directory on",
                "A restart does not help. If the data directories still exist, start the nodes with \
                 them. Otherwise follow 'Recover the cluster' in the runbook for a lost majority, \
                 on a node that has kept its data.",
                "",
            ),
            Self::NodeRejoining => (
                Warning,
                Node,
                "Empty data directory on",
                "Wait: the node joins by itself while a majority of the nodes runs with its data.",
                "",
            ),
            Self::NodeUnreachable => (
                Critical,
                Node,
                "No connection to",
                "Start the node or repair the network. If it is permanently lost, replace it, or \
                 recover the cluster if no majority is left.",
                "cluster_status",
            ),
            Self::NodeUnresponsive => (
                Critical,
                Node,
                "No response from",
                "Check the node's log, CPU load and disk. Restart it if it stays unresponsive.",
                "",
            ),
            Self::NodeDrained => (
                Warning,
                Node,
                "Maintenance mode on",
                "Revive or restart the node when the maintenance is complete.",
                "revive {name}",
            ),
            Self::MetadataNoMajority => (
                Critical,
                Cluster,
                "No metadata majority in",
                "Start the missing nodes or repair the network. If they are permanently lost, \
                 recover the metadata from a remaining node.",
                "cluster_status",
            ),
            Self::UpgradeNotFinalised => (
                Warning,
                Cluster,
                "An upgrade is not finalised in",
                "Finalise it once you no longer need to undo it.",
                "enable_feature_flag all",
            ),
            Self::RestoreUnfinished => (
                Warning,
                Cluster,
                "A restore is unfinished in",
                "Wait if it is still running. Otherwise repeat `leveretctl restore` with \
                 `--restart`. Keep clients away until it has finished.",
                "",
            ),
            Self::ClockSkew => (
                Warning,
                Node,
                "Clock skew on",
                "Compare the system clocks of all nodes with a reliable source, and synchronise \
                 them. No restart is needed.",
                "",
            ),
            Self::ClockChanged => (
                Warning,
                Node,
                "A changed system clock on",
                "Correct the system clock if it is wrong, before stopping the node. Otherwise \
                 nothing is needed: TTLs and delays run 1% faster or slower until the difference \
                 is gone.",
                "",
            ),
            Self::LinkBroken => (
                Critical,
                Node,
                "A broken link to another node on",
                "Repair the network between the two nodes, or stop one of them. Meanwhile, use the \
                 nodes that are ready.",
                "cluster_status",
            ),
            Self::MetadataOutdated => (
                Critical,
                Node,
                "Outdated metadata on",
                "Use other nodes. Check this node's links to the metadata leader, its disk and its \
                 CPU load.",
                "cluster_status",
            ),
            Self::JournalDamaged => (
                Critical,
                Node,
                "Damaged journal on",
                "Check the disk and the node's unreplicated queues, then acknowledge the loss.",
                "",
            ),
            Self::JournalNotServed => (
                Critical,
                Journal,
                "No node serves",
                "Start the nodes that are down. If no copy may activate although all are reachable, \
                 choose the copy to keep.",
                "check_if_journals_are_served",
            ),
            Self::JournalCopyBlocked => (
                Warning,
                Journal,
                "A blocked copy prevents the replication of",
                "Discard that copy with `leveretctl journal discard_copy`, or continue from it with \
                 `leveretctl journal adopt`. Either can lose messages; preview it with `--dry-run`.",
                ACTIVATION_LIST,
            ),
            Self::JournalOutOfSync => (
                Warning,
                Journal,
                "The backup is not in sync for",
                "Start the backup's node, or wait for its initial sync. Keep the active node \
                 running until then.",
                ACTIVATION_LIST,
            ),
            Self::QueueNoMajority => (
                Critical,
                Queue,
                "No majority for",
                "Start the missing nodes, or repair their network or disks. If their members are \
                 permanently lost, use `leveretctl force_shrink`.",
                QUORUM_STATUS,
            ),
            Self::QueueNoLeader => (
                Critical,
                Queue,
                "No leader for",
                "Wait for the election. If it does not finish, check the network between the \
                 members and their logs.",
                QUORUM_STATUS,
            ),
            Self::QueueUnavailable => (
                Critical,
                Queue,
                "No node serves",
                "Start the node that stores the messages, or repair the network.",
                "",
            ),
            Self::QueueMemberLost => (
                Warning,
                Queue,
                "A member is lost in",
                "Reconciliation replaces the member. If its plan does not, use add_member or \
                 delete_member.",
                RECONCILE_PLAN,
            ),
            Self::QueueMemberDamaged => (
                Warning,
                Queue,
                "A member is damaged in",
                "The leader replaces the member automatically. If it does not, see the node's log.",
                QUORUM_STATUS,
            ),
            Self::QueueMemberDown => (
                Warning,
                Queue,
                "A member is down in",
                "Start the member's node or check its log. Keep the other members running until \
                 then.",
                QUORUM_STATUS,
            ),
            Self::QueueMemberLagging => (
                Warning,
                Queue,
                "A member is lagging in",
                "Wait for the member to catch up. If it does not, check the disk and the network \
                 of its node.",
                QUORUM_STATUS,
            ),
            Self::QueueBelowTarget => (
                Warning,
                Queue,
                "Too few members in",
                "Check the plan. Start or add nodes if there are too few, and use grow_to_count if \
                 reconciliation is disabled. To accept the size, lower the target.",
                RECONCILE_PLAN,
            ),
            Self::QueueEmptied => (
                Warning,
                Queue,
                "All messages were lost in",
                "Publish the messages again, or restore a backup. Give the queue copies, so that it \
                 survives the next loss. This problem is reported for a day.",
                LIST_COPIES,
            ),
            Self::QueueUnreplicated => (
                Warning,
                Queue,
                "Only one copy of",
                "Queues get their copies by themselves once three nodes store queues and any upgrade is \
                 finalised. Two nodes and a witness can use a journal pair. To accept one copy, set \
                 classic_queue.group_size to 1.",
                LIST_COPIES,
            ),
            Self::QueueWithoutConsumers => (
                Warning,
                Queue,
                "Growing backlog without consumers in",
                "Start the consumers, or replay the messages if they are dead letters. If they are \
                 not needed, purge the queue or limit it with a max-length or message-ttl policy.",
                "list_queues --vhost={vhost} name messages consumers",
            ),
            Self::MessageRedeliveredInLoop => (
                Warning,
                Queue,
                "A message is redelivered in a loop in",
                "Inspect the message, and make the consumer reject it without requeueing, into a \
                 dead letter exchange. To remove it now, stop the consumer and move the message.",
                "list_consumers --vhost={vhost}",
            ),
            Self::ConsumersTooSlow => (
                Warning,
                Queue,
                "Consumers are too slow for",
                "Add consumers or speed them up. If they are idle while they hold their whole \
                 prefetch count, raise it.",
                "list_consumers --vhost={vhost}",
            ),
            Self::ConsumerStuck => (
                Warning,
                Queue,
                "Stuck consumer on",
                "Fix the consumer, or close its connection to requeue the messages. If it needs \
                 this long, set a longer consumer-timeout in a policy.",
                "list_consumers --vhost={vhost}",
            ),
            Self::SetAsideStoreFull => (
                Warning,
                Queue,
                "Little or no room to set messages aside in",
                "Replay or purge its messages, or raise max-length or max-length-bytes with an \
                 operator policy.",
                BROWSE,
            ),
            Self::MessagesSetAside => (
                Warning,
                Queue,
                "Messages were set aside in",
                "Remove the cause, then return them with `leveretctl replay_dead_letters \
                 amq.set-aside`, or discard them with `leveretctl purge_queue amq.set-aside`. Add \
                 the --vhost.",
                BROWSE,
            ),
            Self::DeliveryLimitDiscards => (
                Warning,
                Queue,
                "Messages are dropped at the delivery limit of",
                "Give the queue a dead-letter-exchange with a policy, so that failed messages are \
                 kept. Then find out why the consumer rejects them or disconnects.",
                "list_queues --vhost={vhost} name policy arguments",
            ),
            Self::DeadLettersUndeliverable => (
                Warning,
                Queue,
                "Dead letters cannot be delivered from",
                "Declare the dead letter exchange and bind another queue that has room, or correct \
                 dead-letter-exchange and dead-letter-routing-key.",
                "list_bindings --vhost={vhost}",
            ),
            Self::MessagesUnroutable => (
                Warning,
                Exchange,
                "Unroutable messages are dropped by",
                "Correct the publisher's routing key or headers, or add the missing binding or \
                 queue. To keep such messages, set an alternate exchange.",
                // The command has a routing key, so it depends on the user.
                "",
            ),
            Self::QueuePaused => (
                Warning,
                Queue,
                "Deliveries are paused in",
                "Resume the queue when its consumers may continue.",
                "resume_queue --vhost={vhost} {name}",
            ),
            Self::ArgumentIgnored => (
                Warning,
                Queue,
                "An argument has no effect in",
                "Correct the application. Until the queue is declared again, set the value with \
                 `leveretctl change_queue` or a policy.",
                "list_queue_settings --vhost={vhost} {name}",
            ),
            Self::GroupPaused => (
                Warning,
                Queue,
                "A message group is paused in",
                "Run `leveretctl resume_queue --group` when its consumers may continue.",
                "list_groups --vhost={vhost} --paused {name}",
            ),
            Self::GroupParked => (
                Warning,
                Queue,
                "A message group is parked in",
                "Fix what makes the message fail, and run `leveretctl retry_parked`. To delete the \
                 message and continue with the next, run `leveretctl skip_parked`.",
                PARKED_GROUPS,
            ),
            Self::GroupBlocked => (
                Warning,
                Queue,
                "A message group is blocked in",
                "Fix the consumer that holds the group's message, or close its connection. If the \
                 message keeps failing, remove it with `leveretctl delete_messages`.",
                BLOCKED_GROUPS,
            ),
            Self::GroupTableFull => (
                Warning,
                Queue,
                "The group table is full in",
                "Add consumers if groups are eligible. Otherwise release the blocked groups, or \
                 raise group-rate. If nearly every message has its own key, choose a coarser one.",
                BLOCKED_GROUPS,
            ),
            Self::GroupKeyMissing => (
                Warning,
                Queue,
                "Messages lack their group key in",
                "Make the publishers set the key, or correct group-by. Header names are \
                 case-sensitive.",
                "list_queues --vhost={vhost} name message_groups",
            ),
            Self::DelayedMessagesOverdue => (
                Warning,
                Queue,
                "Overdue delayed messages in",
                "Check the queues that the exchange routes to. Make room in those that are full, \
                 and start the nodes of those that are unavailable.",
                "list_queues --vhost={vhost} name state messages",
            ),
            Self::RetainedStoreFull => (
                Warning,
                Queue,
                "Little or no room for retained MQTT messages in",
                "Clear the retained messages that are not needed, purge the queue, or raise \
                 max-length or max-length-bytes with an operator policy.",
                "list_queues --vhost={vhost} name messages message_bytes operator_policy",
            ),
            Self::StreamMessagesMissed => (
                Warning,
                Queue,
                "A consumer has missed messages in",
                "Raise the retention limits of the stream, or start or speed up the consumer. \
                 Delete the tracked offsets of retired consumers.",
                "list_stream_offsets --vhost={vhost} {name}",
            ),
            Self::ShovelsSuspended => (
                Warning,
                Node,
                "Shovels are suspended on",
                "Restart the node without shovels.suspended when it should run shovels again.",
                "",
            ),
            Self::ShovelStalled => (
                Warning,
                Shovel,
                "Messages are not forwarded by",
                "Fix the reported reason. The shovel then resumes by itself, unless the reason \
                 asks for a restart or its reconnect-delay is 0.",
                "shovel_status --vhost={vhost}",
            ),
            Self::ShovelSkippedMessages => (
                Warning,
                Shovel,
                "Stream messages were missed by",
                "Raise the retention limits of the source stream, or speed up the destination. \
                 Restart the shovel to reset the count.",
                "shovel_status --vhost={vhost}",
            ),
            Self::FederationStalled => (
                Warning,
                Federation,
                "Messages do not arrive through",
                "Fix the reported reason. The link then resumes by itself, unless the reason asks \
                 for a restart.",
                "federation_status --only-down",
            ),
            Self::CertificateExpired => {
                (Critical, Node, "Expired certificate on", CERTIFICATE_REMEDY, "")
            }
            Self::CertificateExpiring => {
                (Warning, Node, "Expiring certificate on", CERTIFICATE_REMEDY, "")
            }
            Self::StopNotAssessed => (
                Critical,
                Node,
                "Cannot assess the effect of stopping",
                "Check whether the node is running, and repeat the check through that node if it \
                 is.",
                "cluster_status",
            ),
            Self::StopLosesMetadataMajority => (
                Critical,
                Cluster,
                "The metadata would have no majority in",
                STOP_MAJORITY_REMEDY,
                "cluster_status",
            ),
            Self::StopLosesQueueMajority => (
                Critical,
                Queue,
                "The majority would be lost for",
                STOP_MAJORITY_REMEDY,
                QUORUM_STATUS,
            ),
            Self::StopEndsService => (
                Critical,
                Cluster,
                "No node would accept clients in",
                "Revive or start another node first.",
                "",
            ),
            Self::StopInterruptsJournal => (
                Critical,
                Journal,
                "No node could serve",
                "Start the other node of the pair, and wait until its copy is in sync.",
                ACTIVATION_LIST,
            ),
            Self::StopEndsReplication => (
                Warning,
                Journal,
                "Replication would pause for",
                "Keep the other node of the pair running until both copies are in sync again.",
                "",
            ),
            Self::StopInterruptsQueue => (
                Warning,
                Queue,
                "No node would serve",
                "Expect an outage until the node returns, or use quorum queues or a journal pair.",
                "",
            ),
            Self::StopClosesConnections => (
                Warning,
                Connection,
                "Stopping would close",
                "Make sure that the clients reconnect to another node. Draining closes the \
                 connections and moves the leaders beforehand.",
                "",
            ),
        };
        KindDescription { severity, object, title, remedy, command }
    }
}
