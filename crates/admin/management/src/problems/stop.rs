//! The consequences of stopping a node.

use std::sync::Arc;

use admin_api::body::journals::JournalHealth;
use admin_api::cluster_stats::NodeNames;
use admin_api::member_health::{ClusterHealth, MemberHealth};
use admin_api::view::connection::ConnectionInfo;
use journal_activation::status::NodeCopies;
use metadata::objects::node::{Node, NodeRole};
use metadata::objects::queue::Queue;
use metadata::state::State;
use model::id::{NodeId, QueueId};

use super::kind::ProblemKind;
use super::{Findings, ProblemExample};
use crate::journals::JournalInfo;

/// Finds what would fail or lose redundancy if `node` stopped.
pub(crate) fn evaluate(
    node: NodeId,
    state: &State,
    names: &NodeNames,
    health: &ClusterHealth,
    copies: &[NodeCopies],
    connections: &[ConnectionInfo],
) -> Findings {
    let name = names.name_of(node);
    let mut findings = Findings::default();
    if health.node(node) == MemberHealth::Down {
        let cause = format!("{name} did not respond. It is stopped, or only cut off from here.");
        findings.add(ProblemKind::StopNotAssessed, cause, ProblemExample::named(name));
        return findings;
    }
    if health.is_critical(None, node) {
        let cause = explain_majority(None, node, names, health);
        findings.add(ProblemKind::StopLosesMetadataMajority, cause, ProblemExample::default());
    }
    let mut others = state.nodes().filter(|it| it.id != node && !it.lost).peekable();
    let accepts_clients = |it: &Arc<Node>| {
        !it.maintenance && it.role != NodeRole::Witness && health.node(it.id) != MemberHealth::Down
    };
    let is_drained = state.node(node).is_some_and(|it| it.maintenance);
    if !is_drained && others.peek().is_some() && !others.any(accepts_clients) {
        let cause = "All other nodes are drained, down or witnesses.".to_owned();
        findings.add(ProblemKind::StopEndsService, cause, ProblemExample::default());
    }
    for queue in state.all_queues() {
        if health.is_critical(Some(queue.id), node) {
            let cause = explain_majority(Some(queue.id), node, names, health);
            findings.add(ProblemKind::StopLosesQueueMajority, cause, ProblemExample::queue(queue));
        } else if is_unreplicated_on(state, queue, node) {
            let cause = format!(
                "Only {name} stores the messages. Transient messages and non-durable queues would \
                 be lost."
            );
            findings.add(ProblemKind::StopInterruptsQueue, cause, ProblemExample::queue(queue));
        }
    }
    for journal in state.journals().filter(|journal| journal.is_on(node)) {
        let Some(peer) = journal.peer_of(node).map(|peer| names.name_of(peer)) else { continue };
        let info = JournalInfo::new(state, names, copies, journal);
        let object = ProblemExample::named(&journal.name).with_detail(info.summary());
        // The node may be serving even if its report is missing or disagrees with the local
        // metadata, which can be out of date.
        let may_activate = info.members.iter().any(|member| {
            member.node == node
                && (member.copy.is_none() || member.is_serving() || info.may_activate(member))
        });
        if may_activate && !info.can_serve_without(node, health) {
            let cause =
                format!("{peer} is down, has no copy in sync, or cannot write to its disk.");
            findings.add(ProblemKind::StopInterruptsJournal, cause, object);
        } else if info.health() == JournalHealth::Healthy {
            let cause = format!("{peer} would continue with the only copy that is in sync.");
            findings.add(ProblemKind::StopEndsReplication, cause, object);
        }
    }
    for connection in connections.iter().filter(|connection| connection.node == name) {
        let cause = format!("Clients are connected to {name}.");
        let object = ProblemExample::named(&connection.name)
            .with_detail(format!("user '{}'", connection.user));
        findings.add(ProblemKind::StopClosesConnections, cause, object);
    }
    findings
}

/// Explains why the voters of `group` other than `node` are not a majority.
fn explain_majority(
    group: Option<QueueId>,
    node: NodeId,
    names: &NodeNames,
    health: &ClusterHealth,
) -> String {
    let voters = health.voters(group).count();
    let mut ready = 0;
    let mut others = Vec::new();
    for (id, voter) in health.voters(group).filter(|(id, _)| *id != node) {
        if voter.health == MemberHealth::Ready {
            ready += 1;
        } else {
            let reason = voter.health.warning().unwrap_or("down");
            others.push(format!(" {} is not counted ({reason}).", names.name_of(id)));
        }
    }
    for (a, b) in health.broken_links() {
        others.push(format!(" But {} cannot reach {}.", names.name_of(a), names.name_of(b)));
    }
    format!("{ready} of {voters} voters could still acknowledge writes.{}", others.concat())
}

fn is_unreplicated_on(state: &State, queue: &Queue, node: NodeId) -> bool {
    match &queue.journal {
        Some(name) => state.journal(name).is_some_and(|journal| journal.nodes().eq([node])),
        None => queue.is_local_to(node),
    }
}
