//! The parameters of a run. Each seed enables a different subset of faults and workloads, which
//! reaches deeper states than enabling everything at once (swarm testing).

use config::{Config, sources};
use journal::sim::SimRng;
use rand::seq::IteratorRandom;

use crate::client::{AMQP_PORT, HTTP_PORT, METRICS_PORT, MQTT_PORT, STOMP_PORT};
use crate::entropy::{one_in, pick};
use crate::faults::Fault;
use crate::network::address;
use crate::{balance, world};

const PEER_PORT: u16 = 25672;

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "workloads are chosen independently")]
pub(crate) struct Plan {
    /// The initial number of nodes.
    pub(crate) nodes: usize,
    /// The only node that loses data, so that an intact copy always remains.
    pub(crate) victim: usize,
    /// The nodes of the journal pair, if there is one.
    pub(crate) pair: Option<[usize; 2]>,
    /// The first fault of the run. It is repeated if it has no effect.
    pub(crate) first_fault: Fault,
    pub(crate) faults: Vec<Fault>,
    pub(crate) group_size: usize,
    /// The copies of a durable classic queue without a policy.
    pub(crate) classic_copies: usize,
    /// Whether the members and the metadata vote of a node that is down are replaced.
    pub(crate) replaces_nodes: bool,
    /// Whether the run includes a queue with one fast consumer.
    pub(crate) has_sole_consumer: bool,
    /// Whether the run includes links of AMQP 1.0.
    pub(crate) has_links: bool,
    /// The seed of the delayed-message workload, if the run includes it.
    pub(crate) delayed_seed: Option<u64>,
    /// The seed of the shovel workload, if the run includes it.
    pub(crate) shovel_seed: Option<u64>,
    /// The seed of the deduplication workload, if the run includes it.
    pub(crate) deduplication_seed: Option<u64>,
    /// The seed of the stream workload, if the run includes it.
    pub(crate) stream_seed: Option<u64>,
    /// Whether the run includes the MQTT and STOMP listeners and workloads.
    pub(crate) has_mqtt_and_stomp: bool,
    pub(crate) has_work_queues: bool,
    /// Whether the run includes consumers with automatic acknowledgement.
    pub(crate) has_auto_ack: bool,
    /// Whether the run includes careless applications with default settings.
    pub(crate) has_defaults: bool,
    /// Whether the run consists of the balance workload alone.
    pub(crate) compares_balances: bool,
    pub(crate) segment_size: u64,
    /// The threshold of the disk alarm in bytes, or 0 if it is disabled.
    pub(crate) disk_free_limit: u64,
    settings: Vec<String>,
}

impl Plan {
    pub(crate) fn new(seed: u64) -> Self {
        let first_fault = Fault::first_for_seed(seed);
        let mut sizes = vec![1, 2, 3, 3, 3, 3, 3, 4, 5];
        sizes.retain(|nodes| first_fault.applies_to(*nodes));
        let nodes = pick(&sizes);
        let is_enabled = |fault: &Fault| {
            *fault == first_fault || (!first_fault.runs_alone() && !fault.runs_alone() && one_in(3))
        };
        let faults: Vec<_> = Fault::ALL.iter().copied().filter(is_enabled).collect();
        let has_disk_alarm = match first_fault {
            Fault::DiskAlarm | Fault::Shortage | Fault::LocalAlarm | Fault::SmallDisk => true,
            Fault::FullJournal => false,
            _ => one_in(2),
        };
        // Only the periodic pass replaces a member that the operator has removed.
        let removes_member =
            |fault: &Fault| matches!(fault, Fault::ReplicaOperation | Fault::InterruptedPromotion);
        let interval = if faults.iter().any(removes_member) { "5s" } else { "1h" };
        let demotes = first_fault == Fault::Demotion;
        let group_size = if demotes { 3 } else { pick(&[3, 3, 5]) };
        // Short enough that ordinary outages start relocations, and end in the middle of some.
        let replaces_nodes = nodes > group_size && (demotes || !one_in(4));
        let replace_after = if replaces_nodes { pick(&["1s", "1s", "3s"]) } else { "none" };
        let classic_copies = if first_fault == Fault::LocalAlarm { 1 } else { pick(&[1, 3, 3]) };
        let reconciliation = "quorum_queue.continuous_membership_reconciliation";
        let mut settings = independent_settings(first_fault);
        settings.extend([
            format!("classic_queue.group_size={classic_copies}"),
            format!("{reconciliation}.interval={interval}"),
            format!("{reconciliation}.replace_after={replace_after}"),
            format!("{reconciliation}.trigger_interval=500ms"),
            format!("{reconciliation}.target_group_size={group_size}"),
        ]);
        let pair = (0..nodes).sample(&mut rand::rng(), 2).try_into().ok();
        // Separate generators leave the runs without these workloads unaffected.
        let mut delayed_rng = SimRng(!seed);
        let mut shovel_rng = SimRng((!seed).rotate_left(32) ^ u64::from_be_bytes(*b"shovels!"));
        let mut key_rng = SimRng((!seed).rotate_left(16) ^ u64::from_be_bytes(*b"dedupkey"));
        let mut stream_rng = SimRng((!seed).rotate_left(48) ^ u64::from_be_bytes(*b"readers!"));
        let mut auto_ack_rng = SimRng((!seed).rotate_left(24) ^ u64::from_be_bytes(*b"auto-ack"));
        Self {
            nodes,
            victim: rand::random_range(0..nodes),
            pair: pair.filter(|_| {
                nodes >= 3
                    && (matches!(
                        first_fault,
                        Fault::SplitPair | Fault::HungDisk | Fault::SlowStart | Fault::FullJournal
                    ) || !one_in(3))
            }),
            first_fault,
            faults,
            group_size,
            classic_copies,
            replaces_nodes,
            has_sole_consumer: one_in(3),
            has_links: Self::includes_links(seed),
            delayed_seed: delayed_rng.one_in(3).then(|| delayed_rng.next_u64()),
            shovel_seed: shovel_rng.one_in(3).then(|| shovel_rng.next_u64()),
            deduplication_seed: key_rng.one_in(3).then(|| key_rng.next_u64()),
            stream_seed: stream_rng.one_in(3).then(|| stream_rng.next_u64()),
            has_mqtt_and_stomp: Self::includes_mqtt(seed)
                || matches!(first_fault, Fault::Shortage | Fault::LocalAlarm),
            has_work_queues: Self::includes_work_queues(seed),
            has_auto_ack: auto_ack_rng.one_in(4) || first_fault == Fault::Isolation,
            has_defaults: Self::includes_defaults(seed),
            compares_balances: false,
            // Below the configurable minimum, so that short runs reach compaction and snapshots.
            segment_size: if first_fault.runs_alone() || one_in(2) { 128 << 10 } else { 512 << 10 },
            disk_free_limit: if has_disk_alarm { 1536 << 10 } else { 0 },
            settings,
        }
    }

    /// Keeps the settings, but replaces the cluster, the workloads and the faults.
    pub(crate) fn for_balance(self) -> Self {
        Self {
            nodes: 3,
            victim: 0,
            // A failover resets the counts of a classic queue.
            pair: None,
            first_fault: balance::FAULTS[0],
            faults: balance::FAULTS.into(),
            compares_balances: true,
            ..self
        }
    }

    /// Whether `seed` includes the work-queue workload. A sweep asks this without making a plan.
    pub(crate) fn includes_work_queues(seed: u64) -> bool {
        SimRng((!seed).rotate_left(40) ^ u64::from_be_bytes(*b"workjobs")).one_in(4)
    }

    pub(crate) fn includes_links(seed: u64) -> bool {
        SimRng((!seed).rotate_left(56) ^ u64::from_be_bytes(*b"amqp-1.0")).one_in(2)
    }

    /// Whether a seed has the MQTT and STOMP workloads whatever its faults.
    pub(crate) fn includes_mqtt(seed: u64) -> bool {
        SimRng((!seed).rotate_left(8) ^ u64::from_be_bytes(*b"mqtt+stp")).one_in(5)
    }

    /// Like [`Self::includes_work_queues`], for the workload with default settings.
    pub(crate) fn includes_defaults(seed: u64) -> bool {
        SimRng((!seed).rotate_left(56) ^ u64::from_be_bytes(*b"defaults")).one_in(3)
    }

    /// Returns the time after which a quorum queue nacks a publish, in milliseconds.
    pub(crate) fn publish_timeout_ms(&self) -> u64 {
        self.seconds("quorum_queue.publish_timeout=") * 1000
    }

    /// How long an absent node keeps its consumers and temporary queues.
    pub(crate) fn grace_period_ms(&self) -> u64 {
        self.seconds("quorum_queue.consumer_disconnected_timeout=") * 1000
    }

    fn seconds(&self, prefix: &str) -> u64 {
        let mut values = self.settings.iter().filter_map(|setting| setting.strip_prefix(prefix));
        values.find_map(|it| it.strip_suffix('s')?.parse().ok()).expect("the plan sets this key")
    }

    /// Returns the configuration of `node` in a cluster of `members`.
    pub(crate) fn config(&self, node: usize, members: &[usize]) -> Config {
        let mut settings = self.settings.clone();
        settings.extend([
            format!("node.name={}", world::host(node).name),
            format!("listeners.amqp={}", address(node, AMQP_PORT)),
            format!("listeners.http={}", address(node, HTTP_PORT)),
            format!("listeners.metrics={}", address(node, METRICS_PORT)),
            format!("disk.free_limit={}", self.disk_free_limit),
            "data_dir=/data".into(),
            "loopback_users=[]".into(),
            "default_pass=guest".into(),
        ]);
        if self.has_mqtt_and_stomp {
            // The workload expects its sessions to outlive any node.
            let has_copies = self.classic_copies > 1 && self.nodes >= 3;
            let session_type = if has_copies { "classic" } else { "quorum" };
            settings.extend([
                format!("listeners.mqtt={}", address(node, MQTT_PORT)),
                format!("listeners.stomp={}", address(node, STOMP_PORT)),
                format!("mqtt.durable_queue_type={session_type}"),
            ]);
        }
        if members.len() > 1 {
            let peer = |&node| format!("{}@{}", world::host(node).name, address(node, PEER_PORT));
            settings.extend([
                format!("listeners.peer={}", address(node, PEER_PORT)),
                format!("cluster.peers={}", members.iter().map(peer).collect::<Vec<_>>().join(",")),
                "cluster.secret=secret-of-the-simulation".into(),
            ]);
        }
        let (entries, errors) = sources::parse_command_line(&settings);
        let (mut config, _) = Config::from_entries(entries, errors).expect("a valid configuration");
        config.journal.segment_size = self.segment_size;
        config.memory.message_cache = pick(&[16 << 10, 32 << 20]);
        config.memory.resident_messages = pick(&[1, 8, 1024]);
        config
    }
}

fn independent_settings(first_fault: Fault) -> Vec<String> {
    let forbids_nacks =
        matches!(first_fault, Fault::ShortOutage | Fault::Shortage | Fault::LocalAlarm);
    let publish_timeouts: &[u64] = if forbids_nacks { &[30] } else { &[3, 30] };
    vec![
        format!("node.shards={}", pick(&[1, 2])),
        format!("quorum_queue.hibernate_after={}", pick(&["none", "1s", "10s"])),
        format!("quorum_queue.consumer_disconnected_timeout={}s", pick(&[2, 10])),
        format!("quorum_queue.publish_timeout={}s", pick(publish_timeouts)),
        // The small window paces the fan-out of the larger messages.
        format!("limits.publish_window={}", pick(&["64KiB", "4MiB"])),
        format!("journal.allow_failback={}", one_in(3)),
        format!("journal.scrub_interval={}", pick(&["3s", "24h"])),
    ]
}
