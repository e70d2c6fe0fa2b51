//! The shovels and federation links that run on this node.

use admin_api::links::federation::FederationKind;
use admin_api::links::{LinkKind, LinkState, LinkStatus};

use super::family::{MetricFamilies, to_f64};

/// Writes the number of links in each state, and the series of each link.
pub fn write(families: &mut MetricFamilies, all: &[LinkStatus]) {
    let (links, shovels): (Vec<_>, Vec<_>) =
        all.iter().partition(|it| matches!(it.kind, LinkKind::Federation { .. }));
    let (dynamic, fixed): (Vec<_>, Vec<_>) =
        shovels.iter().partition(|it| it.kind == LinkKind::Shovel);
    for (name, help, members, failed) in [
        (
            "rabbitmq_shovel_dynamic",
            "Dynamic shovels on this node, by state",
            &dynamic,
            "terminated",
        ),
        ("rabbitmq_shovel_static", "Static shovels on this node, by state", &fixed, "terminated"),
        ("rabbitmq_federation_links", "Federation links on this node, by state", &links, "error"),
    ] {
        let states = [
            ("starting", LinkState::Starting),
            ("running", LinkState::Running),
            (failed, LinkState::Terminated),
        ];
        let counts = states.map(|(label, state)| {
            let count = members.iter().filter(|link| link.progress.state == state).count();
            (vec![("status", label)], to_f64(count as u64))
        });
        families.gauges(name, help, counts);
    }
    for ([forwarded, pending, blocked], members) in [
        (
            [
                "leveret_shovel_forwarded_total",
                "leveret_shovel_pending_messages",
                "leveret_shovel_blocked",
            ],
            &shovels,
        ),
        (
            [
                "leveret_federation_forwarded_total",
                "leveret_federation_pending_messages",
                "leveret_federation_blocked",
            ],
            &links,
        ),
    ] {
        let series = members.iter().map(|link| (labels(link), link.progress.forwarded));
        families.counters(
            forwarded,
            "Messages that the destination of a link has confirmed",
            series,
        );

        let series = members.iter().map(|link| (labels(link), to_f64(link.progress.pending)));
        families.gauges(
            pending,
            "Messages that a link has received and that are not yet confirmed",
            series,
        );

        let series = members.iter().map(|link| {
            let is_blocked =
                link.progress.state == LinkState::Running && link.progress.reason.is_some();
            (labels(link), f64::from(u8::from(is_blocked)))
        });
        families.gauges(blocked, "Whether a link is running but cannot forward messages", series);
    }
    let series =
        links.iter().filter_map(|link| Some((labels(link), to_f64(link.progress.backlog?))));
    let help = "Ready messages in the upstream queue of a connected federation link";
    families.gauges("leveret_federation_backlog_messages", help, series);
}

fn labels(link: &LinkStatus) -> Vec<(&str, &str)> {
    let LinkKind::Federation { kind, object, upstream } = &link.kind else {
        return vec![("vhost", &link.vhost), ("name", &link.name)];
    };
    let kind = if *kind == FederationKind::Exchange { "exchange" } else { "queue" };
    vec![
        ("vhost", &link.vhost),
        ("type", kind),
        ("name", object),
        ("upstream", upstream),
        ("id", &link.name),
    ]
}
