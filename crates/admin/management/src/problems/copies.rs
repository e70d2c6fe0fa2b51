//! The rules about durable queues that have, or had, only one copy.

use admin_api::view::queue::QueueStats;
use metadata::copies::MIN_GROUP_SIZE;
use metadata::objects::queue::Queue;
use metadata::state::State;
use model::version::V2;

use super::kind::ProblemKind;
use super::rules::Facts;
use super::{Findings, ProblemExample};

/// `target` is the number of copies that the queue should have.
pub(super) fn check(facts: &Facts, queue: &Queue, target: u64, findings: &mut Findings) {
    let mut reports = facts.stats.nodes.values().filter_map(|info| info.stats.as_ref());
    if reports.any(|stats| stats.emptied_queues.contains(&queue.id.0)) {
        let cause = "The only copy was on a node that has rejoined without its data.";
        findings.add(ProblemKind::QueueEmptied, cause, ProblemExample::queue(queue));
    }
    if let Some(cause) = explain_single_copy(&facts.state, queue, target) {
        findings.add(ProblemKind::QueueUnreplicated, cause, ProblemExample::queue(queue));
    }
}

/// Returns `None` unless the queue lacks copies that it should have. A single node has no remedy, and
/// a Raft group is reported as below its target.
fn explain_single_copy(state: &State, queue: &Queue, target: u64) -> Option<&'static str> {
    if queue.has_raft_group() || target < MIN_GROUP_SIZE || state.storing_nodes(queue).len() > 1 {
        return None;
    }
    match state.storing_node_count() {
        0 | 1 => None,
        2 => Some("Two nodes can store queues, and a replicated queue needs three."),
        _ if state.version() < V2 => Some("The upgrade has not been finalised."),
        _ if queue.conversion.is_some() => Some("The queue is being converted."),
        _ if !state.is_convertible(queue) => Some("The queue's journal has no backup."),
        _ => Some(
            "The queue waits for its conversion, which needs reconciliation to be enabled, and three \
             running nodes with disk space and memory for it.",
        ),
    }
}

/// The cause of an upgrade that is not finalised, with what its conversions will copy.
pub(super) fn explain_pending_upgrade(facts: &Facts) -> String {
    let cause = "Every node runs a newer release, whose features are not enabled yet.";
    let can_convert = facts.state.storing_node_count() >= MIN_GROUP_SIZE;
    let converted = facts.queues.iter().filter(|(queue, target)| {
        can_convert && *target >= MIN_GROUP_SIZE && facts.state.is_convertible(queue)
    });
    let (mut count, mut bytes) = (0_u64, 0);
    for (queue, target) in converted {
        let stats = facts.stats.queues.get(&queue.id).map(|info| &info.stats);
        count += 1;
        bytes += stats.map_or(0, QueueStats::message_bytes) * (target - 1);
    }
    if count == 0 {
        return cause.to_owned();
    }
    let (queues, mebibytes) =
        (if count == 1 { "queue" } else { "queues" }, bytes.div_ceil(1 << 20));
    format!(
        "{cause} Finalising will replicate {count} classic {queues}. The new copies need at least \
         {mebibytes} MiB of disk space, summed over the nodes."
    )
}
