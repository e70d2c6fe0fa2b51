//! Converts tables of the configuration to the settings of subsystems, at startup and on reload.
//!
//! The `config` crate leaves this to the broker, so that it compiles before the queue types.

use config::Config;
use gateway::context::NodeLimits;
use journal_pair::config::JournalConfig;
use reconciler::config::ReconciliationConfig;

pub(crate) fn node_limits(config: &Config) -> NodeLimits {
    let config::Limits { connections, channels, queues, shovels_per_vhost, .. } = config.limits;
    NodeLimits { connections, channels, queues, shovels_per_vhost }
}

pub(crate) fn journal(config: &Config) -> JournalConfig {
    let keys = &config.journal;
    JournalConfig {
        segment_size: keys.segment_size,
        reserve_segments: keys.reserve_segments,
        log_reserve_segments: keys.log_reserve_segments,
        sync_delay: keys.sync_delay,
        write_delay: keys.write_delay,
        scrub_rate: keys.scrub_rate,
        scrub_interval: keys.scrub_interval,
        lease: keys.lease,
        backup_timeout: keys.backup_timeout,
        allow_failback: keys.allow_failback,
        max_saved_copies: keys.max_saved_copies,
    }
}

pub(crate) fn reconciliation(config: &Config) -> ReconciliationConfig {
    let keys = &config.reconciliation;
    ReconciliationConfig {
        enabled: keys.enabled,
        auto_remove: keys.auto_remove,
        replace_after: keys.replace_after,
        interval: keys.interval,
        trigger_interval: keys.trigger_interval,
        target_group_size: keys.target_group_size,
        initial_group_size: config.quorum_queues.initial_group_size,
        classic_group_size: config.classic_queues.group_size,
        max_lag: keys.max_lag,
        max_log_size: keys.max_log_size,
        concurrency: keys.concurrency,
    }
}
