//! Parameters of a quorum queue simulation run.

use model::id::NodeId;

use super::disk::SyncLatency;
use super::net::NetConfig;
use super::rng::Rng;

/// Cluster layout, workload and fault settings, all derived from the seed.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are drawn independently")]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) nodes: u64,
    pub(super) queues: u64,
    /// Replicas per queue.
    pub(super) members: u64,
    pub(super) publishers: u64,
    pub(super) consumers: u64,
    pub(super) getters: u64,
    pub(super) no_ack_consumers: u64,
    pub(super) purges: bool,
    pub(super) fault_phase_ms: u64,
    /// 0 disables fault injection.
    pub(super) max_fault_interval_ms: u64,
    /// All nodes may be down at once.
    pub(super) blackouts: bool,
    pub(super) sync_latency: SyncLatency,
    /// ID of the node whose disk is always slow, or 0 for none.
    pub(super) slow_disk_node: u64,
    pub(super) net: NetConfig,
    pub(super) max_clock_skew_ms: u64,
    pub(super) entry_cache_bytes: usize,
    pub(super) snapshot_entries: u64,
    pub(super) keep_entries: u64,
    pub(super) cache_bytes: u64,
    pub(super) consumer_window: u32,
    pub(super) publish_timeout: u64,
    /// A minority of the nodes stays down after the fault phase.
    pub(super) minority_stays_down: bool,
    /// 0 means unlimited.
    pub(super) delivery_limit: u32,
    /// Minimum delay before a requeued message is redelivered. 0 disables the delay.
    pub(super) retry_delay_ms: u64,
    /// Each queue retains dead letters until the next queue has stored them.
    pub(super) at_least_once: bool,
    /// Number of task polls in a thousand that stall.
    pub(super) stalls_per_mille: u32,
    /// Idle time after which a group hibernates. 0 disables hibernation.
    pub(super) hibernate_after_ms: u64,
    /// Groups hibernate sooner while more than this many are not hibernating.
    pub(super) max_awake: usize,
    /// When the queues are declared, which is either before or after the nodes connect.
    pub(super) declare_at_ms: u64,
    pub(super) bootstrap_with_leader: bool,
}

impl Plan {
    pub(super) fn new(seed: u64) -> Self {
        let rng = &mut Rng::new(seed);
        let nodes = if rng.chance(25) { 5 } else { 3 };
        let members = if nodes == 5 && rng.chance(40) { 3 } else { nodes };
        let mut pick = |choices: &[u64]| *rng.pick(choices).expect("list is not empty");
        let mut plan = Self {
            seed,
            nodes,
            members,
            queues: pick(&[1, 1, 2, 3]),
            publishers: pick(&[1, 2, 3, 4]),
            consumers: pick(&[1, 2, 3, 5]),
            getters: pick(&[0, 0, 1]),
            purges: pick(&[0, 0, 0, 1]) == 1,
            fault_phase_ms: pick(&[4_000, 8_000, 12_000]),
            max_fault_interval_ms: pick(&[300, 1_000, 3_000]),
            blackouts: pick(&[0, 0, 1]) == 1,
            sync_latency: SyncLatency { min_ms: 0, max_ms: pick(&[0, 2, 2, 10]) },
            slow_disk_node: 0,
            net: NetConfig {
                delayed_percent: pick(&[5, 30, 80]),
                max_delay_ms: pick(&[1, 4, 30]),
                inline_delivery: false,
                link_capacity: usize::MAX,
            },
            max_clock_skew_ms: pick(&[0, 0, 50, 5_000]),
            entry_cache_bytes: pick(&[0, 2_000, 1 << 20]) as usize,
            snapshot_entries: pick(&[7, 40, 200, 16_384]),
            keep_entries: pick(&[1, 10, 100]),
            cache_bytes: pick(&[0, 1_500, 1 << 20]),
            consumer_window: pick(&[300, 4_000, 1 << 20]) as u32,
            publish_timeout: pick(&[1_500, 5_000, 10_000]),
            minority_stays_down: pick(&[0, 0, 0, 1]) == 1,
            no_ack_consumers: pick(&[0, 0, 0, 1]),
            delivery_limit: pick(&[0, 0, 0, 2]) as u32,
            retry_delay_ms: pick(&[0, 0, 0, 60]),
            at_least_once: pick(&[0, 1]) == 1,
            stalls_per_mille: 0,
            hibernate_after_ms: 0,
            max_awake: 0,
            declare_at_ms: 0,
            bootstrap_with_leader: true,
        };
        // A separate generator keeps the other parameters of a seed independent of the hibernation
        // settings.
        let rng = &mut Rng::new(seed ^ 0x51ee_9000);
        plan.hibernate_after_ms =
            *rng.pick(&[0, 0, 20, 20, 60, 200, 1_000, 10_000]).expect("list is not empty");
        plan.max_awake = *rng.pick(&[0, 1, 100]).expect("list is not empty");
        plan.bootstrap_with_leader = Rng::new(seed ^ 0xb691_5000).chance(75);
        // Likewise for the parameters that model differences in hardware and configuration.
        let rng = &mut Rng::new(seed ^ 0x3ac4_1e00);
        let mut pick = |choices: &[u64]| *rng.pick(choices).expect("list is not empty");
        plan.stalls_per_mille = pick(&[0, 0, 3, 30]) as u32;
        plan.net.inline_delivery = pick(&[0, 1]) == 1;
        plan.net.delayed_percent = pick(&[0, plan.net.delayed_percent, plan.net.delayed_percent]);
        plan.net.link_capacity = pick(&[1, 8, 1_000, 1_000]) as usize;
        plan.slow_disk_node = pick(&[0, 0, 0, 1, 2, 3]);
        if pick(&[0, 0, 0, 0, 1]) == 1 {
            (plan.snapshot_entries, plan.keep_entries) = (1, pick(&[0, 1, 10]));
        }
        plan.declare_at_ms = pick(&[0, 400]);
        plan.at_least_once &= plan.queues > 1;
        plan.purges &= !plan.at_least_once;
        plan
    }

    /// Returns the node's sync latency in the absence of faults.
    pub(super) fn sync_latency_for(&self, node: NodeId) -> SyncLatency {
        if node.0 == self.slow_disk_node {
            SyncLatency { min_ms: 20, max_ms: 150 }
        } else {
            self.sync_latency
        }
    }
}
