//! Checks on the final state of the membership simulation.

use super::*;

/// Describes the first violated convergence or durability condition, if any.
pub(super) fn find_violation(world: &mut World) -> Option<String> {
    let nodes: Vec<NodeId> = world.nodes.keys().copied().collect();
    for node in &nodes {
        world.catch_up(*node);
    }
    let voters: BTreeSet<NodeId> = nodes.iter().copied().collect();
    if world.voters != voters {
        return Some(format!(
            "metadata voters {:?} differ from the cluster nodes {voters:?}",
            world.voters
        ));
    }
    let queues: Vec<QueueId> = world.groups.keys().copied().collect();
    for queue in queues {
        let group = world.groups.get(&queue)?;
        let leader = group.leader(|node| world.is_up(node));
        let Some(leader) = leader else { return Some(format!("{queue} has no leader")) };
        let (config, config_index) = group.replicas.get(&leader)?.config();
        if config_index > group.replicas.get(&leader)?.committed || !config.learners.is_empty() {
            return Some(format!("{queue} has an unfinished membership change: {config:?}"));
        }
        let state = world.nodes.get(&leader)?.state.clone();
        let record = state.queue_by_id(queue)?;
        let recorded: BTreeSet<NodeId> = record.nodes().collect();
        if recorded != config.voters {
            return Some(format!("{queue}: recorded members {recorded:?} differ from {config:?}"));
        }
        if record.members.iter().any(|member| member.stage != MemberStage::Started) {
            return Some(format!("{queue}: not all members have started: {:?}", record.members));
        }
        let messages = group.committed_log.iter().filter_map(|(_, entry)| match entry {
            Entry::Message(message) => Some(*message),
            Entry::Blank | Entry::Members(_) => None,
        });
        let committed: BTreeSet<u64> = messages.collect();
        let confirmed = world.confirmed.get(&queue).cloned().unwrap_or_default();
        if let Some(lost) = confirmed.difference(&committed).next() {
            return Some(format!("{queue}: confirmed message {lost} was lost"));
        }
        let lagging = config.voters.iter().find(|voter| {
            group
                .replicas
                .get(voter)
                .is_none_or(|replica| replica.log.len() < group.committed_log.len())
        });
        if let Some(lagging) = lagging {
            return Some(format!("{queue}: replica on {lagging} lacks committed entries"));
        }
    }
    None
}

/// Describes a queue that is below its target size without a valid skip reason, if any.
pub(super) fn find_undersized_queue(shared: &SharedWorld) -> Option<String> {
    let (leaders, settings) = {
        let world = shared.lock();
        let leader =
            |(id, group): (&QueueId, &Group)| Some((*id, group.leader(|node| world.is_up(node))?));
        (world.groups.iter().filter_map(leader).collect::<Vec<_>>(), world.settings)
    };
    for (queue, leader) in leaders {
        let boot = shared.lock().nodes.get(&leader)?.boot;
        let backend = SimBackend { world: Arc::downgrade(shared), local_id: leader, boot };
        let inputs =
            ObserveContext { now: Timestamp(0), settings, is_busy: false, avoided: Vec::new() };
        let (desired, observed) = Observer::default().observe(&backend, queue, inputs)?;
        let plan = plan(&desired, &observed);
        let allowed = [SkipKind::EvenSize, SkipKind::NoCandidate];
        let is_explained = plan.skip_reasons.iter().all(|reason| allowed.contains(&reason.kind()));
        if plan.step.is_some() || !is_explained {
            return Some(format!("{queue} is not fully reconciled: {plan:?}"));
        }
        let up = observed.nodes.iter().filter(|node| node.is_up && !node.is_drained).count() as u64;
        let target = desired.target.effective();
        let free = up.saturating_sub(observed.size());
        if observed.size() < target && free > 1 {
            return Some(format!(
                "{queue} has {} of {target} members with {up} nodes up",
                observed.size()
            ));
        }
    }
    None
}

/// Formats the state of all nodes and groups for the trace.
pub(super) fn dump_state(world: &World) -> String {
    let mut lines = vec![format!("metadata voters: {:?}", world.voters)];
    for (node, sim_node) in &world.nodes {
        let SimNode { name, boot, partition, applied, lost, .. } = sim_node;
        let drained = sim_node.state.node(*node).is_some_and(|record| record.maintenance);
        lines.push(format!(
            "node {} {name}: boot {boot}, partition {partition}, applied {applied}, drained \
             {drained}, lost {lost:?}",
            node.0
        ));
    }
    for (queue, group) in &world.groups {
        lines.push(format!("{queue}: {} committed", group.committed_log.len()));
        for (node, replica) in &group.replicas {
            let (config, config_index) = replica.config();
            lines.push(format!(
                "  on {}: term {}, leads {}, log {}, committed {}, {config:?} at {config_index}",
                node.0,
                replica.term,
                replica.is_leader,
                replica.log.len(),
                replica.committed,
            ));
        }
        let states = world.nodes.values().map(|sim_node| &sim_node.state);
        let newest =
            states.max_by_key(|state| state.queue_by_id(*queue).map(|record| record.members.len()));
        let record = newest.and_then(|state| state.queue_by_id(*queue));
        lines.push(format!("  recorded: {:?}", record.map(|record| &record.members)));
    }
    lines.join("\n")
}
