//! Fault injection and operator actions for the membership simulation.

use super::*;

/// Injects one random fault or performs one random operator action.
pub(super) fn inject_fault(shared: &SharedWorld) {
    let world = &mut *shared.lock();
    let nodes: Vec<NodeId> = world.nodes.keys().copied().collect();
    let Some(node) = world.rng.pick(&nodes) else { return };
    let queues: Vec<QueueId> = world.groups.keys().copied().collect();
    let Some(queue) = world.rng.pick(&queues) else { return };
    let up = world.is_up(node);
    let kind = world.rng.below(12);
    world.log(|| format!("injecting fault {kind} into node {} or queue {queue}", node.0));
    match kind {
        0..=2 if up => {
            world.count("crashes");
            world.nodes.get_mut(&node).expect("node exists").boot = 0;
            schedule(shared, world.rng.below(6000), move |shared| start_if_down(shared, node));
        }
        3 if up => {
            world.count("partitions");
            let partition = world.rng.below(2) + 1;
            world.nodes.get_mut(&node).expect("node exists").partition = partition;
            schedule(shared, world.rng.below(6000), move |shared| {
                if let Some(sim_node) = shared.lock().nodes.get_mut(&node) {
                    sim_node.partition = 0;
                }
            });
        }
        4 | 5 if world.can_lose(node, None) => wipe(shared, world, node),
        6 if world.can_lose(node, Some(queue)) => {
            // Destroy the data of one replica that is recorded as started.
            let sim_node = world.nodes.get_mut(&node).expect("node exists");
            let recorded =
                sim_node.state.queue_by_id(queue).and_then(|record| record.member(node)).copied();
            let group = world.groups.get_mut(&queue).expect("group exists");
            let current_stream = group.replicas.get(&node).map(|replica| replica.stream);
            let is_started = recorded.is_some_and(|member| member.stage == MemberStage::Started);
            if is_started && current_stream == recorded.map(|member| member.stream) {
                group.replicas.remove(&node);
                sim_node.lost.insert(queue);
                world.count("losses");
            }
        }
        7 if up => {
            let enabled = world.rng.one_in(2);
            let drain = Command::SetMaintenance { id: node.0, enabled };
            if world.submit(node, drain).is_ok() {
                world.count("drains");
            }
        }
        8 => {
            let size: u64 = [1, 3, 4, 5][world.rng.below(4) as usize];
            let policy = Policy {
                vhost: "/".into(),
                name: "p".into(),
                pattern: ".*".into(),
                apply_to: ApplyTo::QuorumQueues,
                definition: [("target-group-size".to_owned(), size.into())].into_iter().collect(),
                priority: 0,
            };
            let delete = Command::DeletePolicy { vhost: "/".into(), name: "p".into() };
            let set = world.rng.one_in(2);
            if world.submit(node, if set { Command::PutPolicy(policy) } else { delete }).is_ok() {
                world.count("policies");
            }
        }
        9 if up => {
            world.elect(queue, node);
        }
        10 if !up && world.nodes.len() > 4 && world.can_lose(node, None) => {
            // Forget the node without first removing its members, as for an unreachable node.
            let Some(proposer) =
                nodes.iter().copied().find(|proposer| world.has_metadata_quorum(*proposer))
            else {
                return;
            };
            let remaining = world.voters.len() - usize::from(world.voters.contains(&node));
            if remaining >= 3 && world.submit(proposer, Command::ForgetNode { id: node.0 }).is_ok()
            {
                world.count("forgets");
                world.voters.remove(&node);
                remove_node(world, node);
            }
        }
        11 if world.nodes.len() < 6 && world.rng.one_in(2) => join(shared, world),
        _ => {}
    }
}

/// Adds a new node to the cluster.
fn join(shared: &SharedWorld, world: &mut World) {
    let Some(proposer) =
        world.voters.iter().copied().find(|proposer| world.has_metadata_quorum(*proposer))
    else {
        return;
    };
    let id = NodeId(NODES + 1 + world.joined);
    let name = format!("n{}", id.0);
    if world.submit(proposer, put_node_command(id, &name, 1)).is_err() {
        return world.fail("new node failed to join".into());
    }
    world.count("joins");
    world.joined += 1;
    world.voters.insert(id);
    let state = world.nodes.get(&proposer).expect("proposer exists").state.clone();
    let applied = world.commands.len();
    let sim_node = SimNode { name, boot: 0, partition: 0, applied, state, lost: BTreeSet::new() };
    world.nodes.insert(id, sim_node);
    schedule(shared, world.rng.below(3000), move |shared| start_if_down(shared, id));
}

/// Removes a node and all of its replicas.
pub(super) fn remove_node(world: &mut World, node: NodeId) {
    world.nodes.remove(&node);
    for group in world.groups.values_mut() {
        group.replicas.remove(&node);
    }
}

/// Erases a node's data. The node rejoins under the same name with a new ID.
pub(super) fn wipe(shared: &SharedWorld, world: &mut World, node: NodeId) {
    let Some(sim_node) = world.nodes.get(&node) else { return };
    let (name, new_id) = (sim_node.name.clone(), NodeId(node.0 + 100));
    // Admitting the new incarnation needs a metadata quorum that excludes the wiped node.
    let candidate = world
        .nodes
        .keys()
        .copied()
        .find(|proposer| *proposer != node && world.has_metadata_quorum(*proposer));
    let Some(proposer) = candidate.filter(|proposer| world.voters.contains(proposer)) else {
        return;
    };
    let remaining =
        world.voters.iter().filter(|voter| **voter != node && world.can_reach(proposer, **voter));
    if remaining.count() * 2 <= world.voters.len() {
        return;
    }
    world.count("wipes");
    remove_node(world, node);
    if world.submit(proposer, put_node_command(new_id, &name, 1)).is_err() {
        return world.fail("wiped node failed to rejoin".into());
    }
    world.voters.insert(new_id);
    // The join usually removes the previous incarnation too. The other case models an interrupted
    // join.
    if !world.rng.one_in(3) {
        world.voters.remove(&node);
    }
    let state = world.nodes.get(&proposer).expect("proposer exists").state.clone();
    let applied = world.commands.len();
    let sim_node = SimNode { name, boot: 0, partition: 0, applied, state, lost: BTreeSet::new() };
    world.nodes.insert(new_id, sim_node);
    schedule(shared, world.rng.below(8000), move |shared| start_if_down(shared, new_id));
}

pub(super) fn start_if_down(shared: &SharedWorld, node: NodeId) {
    let is_down = shared.lock().nodes.get(&node).is_some_and(|sim_node| sim_node.boot == 0);
    if is_down {
        boot(shared, node);
    }
}

pub(super) fn schedule(
    shared: &SharedWorld,
    delay_ms: u64,
    action: impl FnOnce(&SharedWorld) + Send + 'static,
) {
    let world = Arc::downgrade(shared);
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        if let Some(world) = world.upgrade() {
            action(&world);
        }
    });
}

/// Ends all faults: removes partitions, starts every node and ends maintenance mode.
pub(super) fn heal(shared: &SharedWorld) {
    let nodes: Vec<NodeId> = shared.lock().nodes.keys().copied().collect();
    for sim_node in shared.lock().nodes.values_mut() {
        sim_node.partition = 0;
    }
    for node in &nodes {
        start_if_down(shared, *node);
    }
    for node in nodes {
        let revive = Command::SetMaintenance { id: node.0, enabled: false };
        let mut world = shared.lock();
        let proposer =
            world.voters.iter().copied().find(|proposer| world.has_metadata_quorum(*proposer));
        if let Some(proposer) = proposer {
            drop(world.submit(proposer, revive));
        }
        // Without `auto_remove`, members on forgotten nodes would wait for an operator.
        world.settings.auto_remove = true;
    }
}
