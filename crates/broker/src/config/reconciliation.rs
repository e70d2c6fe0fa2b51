//! Parses the `quorum_queue.continuous_membership_reconciliation.*` settings.

use reconciler::config::ReconciliationConfig;

use crate::config::EffectiveConfig;
use crate::config::value::DisplayDuration;

const PREFIX: &str = "quorum_queue.continuous_membership_reconciliation";
const INTERVAL: &str = "quorum_queue.continuous_membership_reconciliation.interval";
const TRIGGER_INTERVAL: &str = "quorum_queue.continuous_membership_reconciliation.trigger_interval";

impl EffectiveConfig {
    pub(super) fn reconciliation(&self) -> ReconciliationConfig {
        let name = |key: &str| format!("{PREFIX}.{key}");
        let concurrency = self.count(&name("concurrency"));
        ReconciliationConfig {
            enabled: self.flag(&name("enabled")),
            auto_remove: self.flag(&name("auto_remove")),
            interval: self.duration(INTERVAL),
            trigger_interval: self.duration(TRIGGER_INTERVAL),
            target_group_size: self.count(&name("target_group_size")),
            initial_group_size: self.count("quorum_queue.initial_group_size"),
            max_lag: self.count(&name("max_lag")),
            max_log_size: self.size(&name("max_log_size")),
            concurrency: usize::try_from(concurrency).expect("bounded to 1024"),
        }
    }
}

/// Returns the offending key and an error message if the intervals are inconsistent.
pub(super) fn validation_error(config: &ReconciliationConfig) -> Option<(&'static str, String)> {
    (config.trigger_interval > config.interval).then(|| {
        let (value, limit) =
            (DisplayDuration(config.trigger_interval), DisplayDuration(config.interval));
        (TRIGGER_INTERVAL, format!("{TRIGGER_INTERVAL}: {value} exceeds {INTERVAL} ({limit})"))
    })
}
