//! Metrics for this node's copies of named journals.

use journal_activation::register::Register;
use journal_activation::status::{CopyCounters, JournalCopy, JournalState, StateFileStatus};
use metadata::state::State;

use super::family::{MetricFamilies, to_f64};

/// A journal's name and its local copy.
type NamedCopy<'a> = (&'a str, &'a JournalCopy);

type CounterAccessor = fn(&CopyCounters) -> u64;

/// Writes one series per local copy.
pub fn write(families: &mut MetricFamilies, state: &State, copies: &[JournalCopy]) {
    let series: Vec<NamedCopy<'_>> = copies
        .iter()
        .filter_map(|copy| Some((&*state.journal_by_uid(&copy.uid)?.name, copy)))
        .collect();
    let mut gauges = |name: &str, help: &str, value: &dyn Fn(&JournalCopy) -> Option<f64>| {
        let series = series
            .iter()
            .filter_map(|(journal, copy)| Some((vec![("journal", *journal)], value(copy)?)));
        families.gauges(&format!("leveret_journal_{name}"), help, series);
    };
    let register = |copy: &JournalCopy| state.register_view(&copy.uid).register;
    let flag = |flag: bool| Some(if flag { 1.0 } else { 0.0 });
    gauges(
        "local_sequence",
        "Activation sequence of this node's copy; -1 if the copy is not valid",
        &|copy| {
            let sequence = copy.sequence.filter(|_| copy.state_file == StateFileStatus::Valid);
            Some(sequence.map_or(-1.0, to_f64))
        },
    );
    gauges("coordinated_sequence", "Coordinated activation sequence (absolute value)", &|copy| {
        Some(to_f64(register(copy)?.sequence().get()))
    });
    gauges("claim_open", "Whether the next sequence is claimed and not committed", &|copy| {
        flag(matches!(register(copy)?, Register::Claimed(_)))
    });
    gauges("active", "Whether this node serves the journal", &|copy| flag(copy.is_serving()));
    gauges("in_sync", "Whether the two copies of the journal are in sync", &|copy| {
        flag(matches!(copy.state, JournalState::ActiveReplicated | JournalState::InSync))
    });
    gauges("blocked", "Whether this node's copy waits for an operator", &|copy| {
        flag(copy.state == JournalState::Blocked)
    });
    gauges("unconfirmed_operations", "Operations waiting to be confirmed", &|copy| {
        Some(to_f64(copy.unconfirmed_operations))
    });
    gauges("backup_lag_bytes", "Bytes not yet acknowledged by the backup", &|copy| {
        Some(to_f64(copy.backup_lag_bytes as u64))
    });
    gauges(
        "backup_lag_seconds",
        "Age of the oldest request not yet acknowledged by the backup",
        &|copy| Some(to_f64(copy.backup_lag_ms) / 1000.0),
    );
    gauges("lease_seconds", "Lease time of the journal lock held by this node", &|copy| {
        Some(to_f64(copy.lease_ms?) / 1000.0)
    });
    let states: Vec<_> =
        series.iter().map(|(journal, copy)| (*journal, copy.state.to_string())).collect();
    families.gauges(
        "leveret_journal_state",
        "State of the journal on this node",
        states
            .iter()
            .map(|(journal, state)| (vec![("journal", *journal), ("state", state.as_str())], 1.0)),
    );
    let counters: [(&str, &str, CounterAccessor); 9] = [
        ("activations", "Activations of the journal on this node", |counts| counts.activations),
        (
            "backups_lost",
            "Activation sequence increments caused by the loss of the backup",
            |counts| counts.backups_lost,
        ),
        ("takeovers", "Attempts to take over from the active node", |counts| counts.takeovers),
        ("switchovers", "Switchovers from this node to its backup", |counts| counts.switchovers),
        ("failbacks", "Automatic switchovers to the primary", |counts| counts.failbacks),
        ("leases_lost", "Deactivations caused by lease expiry", |counts| counts.leases_lost),
        ("initial_syncs", "Completed initial syncs from the active node", |counts| {
            counts.initial_syncs
        }),
        ("own_claim_repairs", "Repairs of this node's own uncommitted claims", |counts| {
            counts.own_claim_repairs
        }),
        ("peer_claim_repairs", "Repairs of the other node's uncommitted claims", |counts| {
            counts.peer_claim_repairs
        }),
    ];
    for (name, help, value) in counters {
        let series =
            series.iter().map(|(journal, copy)| (vec![("journal", *journal)], value(&copy.counts)));
        families.counters(&format!("leveret_journal_{name}_total"), help, series);
    }
}
