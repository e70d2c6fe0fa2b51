//! Metrics of quorum queue membership reconciliation.

use admin_api::view::reconciliation::ReconciliationReport;

use super::family::{MetricFamilies, to_f64};

pub fn write(families: &mut MetricFamilies, report: &ReconciliationReport) {
    let help = "Quorum queues reconciled by this node";
    families.gauge("leveret_reconciliation_queues", help, report.queues);
    let help = "Quorum queues with fewer voters than their target size";
    families.gauge("leveret_reconciliation_queues_below_target", help, report.below_target);
    let blocked = report.blocked.iter();
    families.gauges(
        "leveret_reconciliation_queues_blocked",
        "Quorum queues whose reconciliation is blocked, by reason",
        blocked.map(|(reason, count)| (vec![("reason", &**reason)], to_f64(*count))),
    );
    for (name, help, steps) in [
        ("leveret_reconciliation_steps_total", "Completed reconciliation steps", &report.done),
        ("leveret_reconciliation_failures_total", "Failed reconciliation steps", &report.failed),
    ] {
        let series = steps.iter();
        let series = series.map(|(kind, count)| (vec![("kind", &**kind)], *count));
        families.counters(name, help, series);
    }
    let help = "Reconciliation steps in progress";
    families.gauge("leveret_reconciliation_steps_running", help, report.running);
    let help = "Reconciliation passes over all queues";
    families.counter("leveret_reconciliation_passes_total", help, report.passes);
    if let (Some(ended_at_ms), Some(duration_ms)) = (report.last_pass, report.last_duration) {
        families.float_gauge(
            "leveret_reconciliation_last_pass_timestamp_seconds",
            "Unix time at which the last reconciliation pass ended",
            to_f64(ended_at_ms) / 1000.0,
        );
        families.float_gauge(
            "leveret_reconciliation_last_pass_seconds",
            "Duration of the last reconciliation pass",
            to_f64(duration_ms) / 1000.0,
        );
    }
}
