//! openraft configuration.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use crate::host::FailureDetection;

/// openraft rejects proposals once this time has passed since the last quorum acknowledgement.
/// Without heartbeats the lease must outlast any idle period, hence a century.
const LEADER_LEASE: Duration = Duration::from_hours(100 * 365 * 24);
/// Timeout for vote and leadership transfer requests.
const VOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of entries per append request and per log write.
const MAX_BATCH_ENTRIES: u64 = 4096;

static SUPERVISED: LazyLock<Arc<Config>> = LazyLock::new(|| {
    build(Config {
        enable_tick: false,
        enable_heartbeat: false,
        enable_elect: false,
        election_timeout_min: millis(VOTE_TIMEOUT),
        election_timeout_max: millis(LEADER_LEASE),
        heartbeat_interval: 1000,
        ..base_config()
    })
});

static HEARTBEATS: LazyLock<Arc<Config>> = LazyLock::new(|| {
    build(Config {
        election_timeout_min: 1500,
        election_timeout_max: 3000,
        heartbeat_interval: 300,
        enable_pre_vote: Some(true),
        ..base_config()
    })
});

fn base_config() -> Config {
    Config {
        cluster_name: "leveret".into(),
        max_payload_entries: MAX_BATCH_ENTRIES,
        max_append_entries: Some(MAX_BATCH_ENTRIES),
        // A former leader would campaign whenever its instance starts, and disturb its successor.
        enable_leader_restore: Some(false),
        // A node that knows of a loss does not start its replicas. If a loss went unnoticed, send
        // the entries again instead of counting the follower as up to date forever.
        allow_log_reversion: Some(true),
        snapshot_policy: SnapshotPolicy::Never,
        // The host triggers purges itself so that it can limit the log by size.
        max_in_snapshot_log_to_keep: u64::MAX,
        install_snapshot_timeout: 600_000,
        ..Config::default()
    }
}

fn build(config: Config) -> Arc<Config> {
    Arc::new(config.validate().expect("the openraft configuration is valid"))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).expect("the duration fits in u64 milliseconds")
}

pub(crate) fn for_detection(detection: FailureDetection) -> Arc<Config> {
    Arc::clone(match detection {
        FailureDetection::Supervised => &SUPERVISED,
        FailureDetection::Heartbeats => &HEARTBEATS,
    })
}
