//! Raft metrics of quorum queues and streams, named as in RabbitMQ 4.3.

use admin_api::view::raft::{RaftMember, RaftRole};
use metadata::state::State;

use super::detailed::Selection;
use super::family::{MetricFamilies, to_f64};

/// A metric's name suffix, help text and accessor.
type MemberGauge = (&'static str, &'static str, fn(&RaftMember) -> u64);

const MEMBER_GAUGES: [MemberGauge; 5] = [
    ("term", "Current Raft term number", |member| member.term),
    ("commit_index", "The current commit index", |member| member.commit_index),
    ("last_written_index", "The index of the last entry appended to the log", |member| {
        member.last_index
    }),
    ("last_applied", "The last applied index", |member| member.applied_index),
    ("snapshot_index", "The current snapshot index", |member| member.snapshot_index),
];

/// Writes node-wide counts of leaders, members, hibernating and leaderless members, and log bytes.
pub fn write_node(families: &mut MetricFamilies, members: &[RaftMember], hibernations: u64) {
    let leaders = members.iter().filter(|member| member.role == RaftRole::Leader).count();
    let hibernated = members.iter().filter(|member| member.hibernated).count();
    let log_bytes = members.iter().map(|member| member.log_bytes).sum();
    let leaderless = members.iter().filter(|member| !member.has_leader).count();
    families.gauge("leveret_raft_leaders", "Quorum queues led by this node", leaders as u64);
    let help = "Quorum queue members on this node";
    families.gauge("leveret_raft_members", help, members.len() as u64);
    let help = "Hibernating quorum queue members on this node";
    families.gauge("leveret_raft_members_hibernated", help, hibernated as u64);
    let help = "Total number of times a quorum queue member on this node entered hibernation";
    families.counter("leveret_raft_hibernations_total", help, hibernations);
    let help = "Quorum queue members on this node with no known leader";
    families.gauge("leveret_quorum_queues_without_leader", help, leaderless as u64);
    let help = "Size in bytes of the quorum queue logs on this node";
    families.gauge("leveret_raft_log_bytes", help, log_bytes);
}

/// Writes sums over all local members.
pub fn write_sums(families: &mut MetricFamilies, members: &[RaftMember]) {
    for (name, help, value) in MEMBER_GAUGES {
        let sum = members.iter().map(value).sum();
        families.gauge(&format!("rabbitmq_raft_{name}"), help, sum);
    }
}

/// The commit latency of queues that this node leads, in seconds.
pub fn write_commit_latency<'a>(
    families: &mut MetricFamilies,
    series: impl IntoIterator<Item = (Vec<(&'a str, &'a str)>, f64)>,
) {
    let help = "Time from proposal to commit of the last log entry";
    families.gauges("rabbitmq_raft_commit_latency_seconds", help, series);
}

/// Writes one series per selected local member.
pub fn write_members(
    families: &mut MetricFamilies,
    state: &State,
    members: &[RaftMember],
    selection: &Selection,
) {
    let selected =
        members.iter().filter_map(|member| Some((member, state.queue_by_id(member.queue)?)));
    let selected: Vec<_> =
        selected.filter(|(_, queue)| selection.includes_queue(&queue.vhost, &queue.name)).collect();
    for (name, help, value) in MEMBER_GAUGES {
        let series = selected.iter().map(|(member, queue)| {
            (vec![("vhost", &*queue.vhost), ("queue", &*queue.name)], to_f64(value(member)))
        });
        families.gauges(&format!("rabbitmq_raft_{name}"), help, series);
    }
}
