//! The shovels that run on this node.

use admin_api::shovels::{ShovelState, ShovelStatus};

use super::family::{MetricFamilies, to_f64};

const STATES: [(&str, ShovelState); 3] = [
    ("starting", ShovelState::Starting),
    ("running", ShovelState::Running),
    ("terminated", ShovelState::Terminated),
];

/// Writes the number of shovels in each state, and the series of each shovel.
pub fn write(families: &mut MetricFamilies, shovels: &[ShovelStatus]) {
    let counts = STATES.map(|(label, state)| {
        let count = shovels.iter().filter(|shovel| shovel.progress.state == state).count();
        (vec![("status", label)], to_f64(count as u64))
    });
    families.gauges("rabbitmq_shovel_dynamic", "Dynamic shovels on this node, by state", counts);

    let series = shovels.iter().map(|shovel| (labels(shovel), shovel.progress.forwarded));
    let help = "Messages that the destination of a shovel has confirmed";
    families.counters("leveret_shovel_forwarded_total", help, series);

    let series = shovels.iter().map(|shovel| (labels(shovel), to_f64(shovel.progress.pending)));
    let help = "Messages that a shovel has received and that are not yet confirmed";
    families.gauges("leveret_shovel_pending_messages", help, series);

    let series = shovels.iter().map(|shovel| {
        let progress = &shovel.progress;
        let is_blocked = progress.state == ShovelState::Running && progress.reason.is_some();
        (labels(shovel), f64::from(u8::from(is_blocked)))
    });
    let help = "Whether a shovel is running but cannot forward messages";
    families.gauges("leveret_shovel_blocked", help, series);
}

fn labels(shovel: &ShovelStatus) -> Vec<(&str, &str)> {
    vec![("vhost", shovel.vhost.as_str()), ("name", shovel.name.as_str())]
}
