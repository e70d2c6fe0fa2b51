//! Parameters of a journal pair simulation run.

use std::time::Duration;

use journal_pair::config::JournalConfig;

use super::crash_point::CrashPoint;
use super::disk::SyncLatency;
use super::net::NetConfig;
use crate::quorum_queue::rng::Rng;

/// Cluster layout, workload and fault settings, all derived from the seed.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are drawn independently")]
pub(super) struct Plan {
    pub(super) seed: u64,
    /// Runs the metadata group on three separate nodes instead of the pair and a witness, so that
    /// the pair can lose its links to the group while replication continues.
    pub(super) dedicated_metadata_nodes: bool,
    /// The journal has data before it is paired.
    pub(super) pair_later: bool,
    pub(super) queues: u64,
    pub(super) publishers: u64,
    pub(super) consumers: u64,
    pub(super) fault_phase_ms: u64,
    pub(super) max_fault_interval_ms: u64,
    /// All nodes may lose power at once.
    pub(super) blackouts: bool,
    /// Nodes of the pair may lose their disk and rejoin with a new ID.
    pub(super) wipes: bool,
    /// One node of the pair stays down for a while after the other faults have ended.
    pub(super) late_restart: bool,
    pub(super) sync_latency: SyncLatency,
    pub(super) net: NetConfig,
    /// Maximum simulated duration of a blocking operation.
    pub(super) max_blocking_ms: u64,
    pub(super) cache_bytes: u64,
    pub(super) consumer_window: u32,
    pub(super) settings: JournalConfig,
    /// The crash point to target. `None` picks points at random.
    pub(super) crash_point: Option<CrashPoint>,
}

impl Plan {
    /// Returns a plan with fixed latencies for scripted tests.
    pub(super) fn scripted() -> Self {
        Self {
            dedicated_metadata_nodes: false,
            pair_later: false,
            queues: 1,
            sync_latency: SyncLatency { min_ms: 1, max_ms: 1 },
            net: NetConfig { delayed_percent: 100, max_delay_ms: 1 },
            max_blocking_ms: 1,
            cache_bytes: 1 << 20,
            ..Self::new(0)
        }
    }

    pub(super) fn new(seed: u64) -> Self {
        let rng = &mut Rng::new(seed ^ 0x7a17);
        let mut pick = |choices: &[u64]| *rng.pick(choices).expect("list is not empty");
        let settings = JournalConfig {
            segment_size: 1 << 20,
            reserve_segments: 2,
            sync_delay: Duration::from_millis(20),
            write_delay: Duration::from_millis(2),
            scrub_rate: 0,
            scrub_interval: Duration::ZERO,
            lease: Duration::from_millis(pick(&[500, 1_000, 2_000])),
            replica_timeout: Duration::from_millis(pick(&[300, 1_000, 3_000])),
            allow_failback: pick(&[0, 1]) == 1,
            max_saved_copies: Some(2),
        };
        Self {
            seed,
            dedicated_metadata_nodes: pick(&[0, 1]) == 1,
            pair_later: pick(&[0, 0, 1]) == 1,
            queues: pick(&[1, 1, 2]),
            publishers: pick(&[1, 2, 2]),
            consumers: pick(&[0, 1, 1, 2]),
            fault_phase_ms: pick(&[6_000, 12_000, 20_000]),
            max_fault_interval_ms: pick(&[300, 1_000, 3_000]),
            blackouts: pick(&[0, 0, 1]) == 1,
            late_restart: pick(&[0, 0, 1]) == 1,
            wipes: pick(&[0, 1]) == 1,
            sync_latency: SyncLatency { min_ms: 0, max_ms: pick(&[0, 2, 2, 10]) },
            net: NetConfig { delayed_percent: pick(&[5, 30, 80]), max_delay_ms: pick(&[1, 4, 30]) },
            max_blocking_ms: pick(&[0, 2, 20]),
            cache_bytes: pick(&[0, 1_500, 1 << 20]),
            consumer_window: 1 << 20,
            settings,
            crash_point: None,
        }
    }
}
