//! Background tasks of a simulated node: change recovery and the reconciler loop.

use super::*;

/// Starts a node and its background tasks.
pub(super) fn boot(world: &SharedWorld, node: NodeId) {
    let boot = {
        let mut world = world.lock();
        world.boots += 1;
        let boot = world.boots;
        let sim_node = world.nodes.get_mut(&node).expect("node exists");
        sim_node.boot = boot;
        world.log(|| format!("node {} starts", node.0));
        boot
    };
    let backend = |boot| SimBackend { world: Arc::downgrade(world), local_id: node, boot };
    let executor = Arc::new(ChangeExecutor::new(backend(boot)));
    tokio::spawn(register_boot(Arc::clone(&executor), boot));
    tokio::spawn(run_change_recovery(Arc::clone(&executor)));
    tokio::spawn(reconcile(executor));
}

pub(super) fn led_queues(backend: &SimBackend) -> Option<Vec<QueueId>> {
    let world = backend.world()?;
    let world = world.lock();
    let leads = |group: &Group| {
        group.replicas.get(&backend.local_id).is_some_and(|replica| replica.is_leader)
    };
    Some(world.groups.iter().filter(|(_, group)| leads(group)).map(|(id, _)| *id).collect())
}

pub(super) async fn run_change_recovery(executor: Arc<ChangeExecutor<SimBackend>>) {
    loop {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let Some(led) = led_queues(&executor.backend) else { return };
        for id in change_recovery::scan(&executor, &led, true).await {
            change_recovery::recover_queue(&executor, id).await;
        }
        // Stands in for the repair loop, in which a lost member asks its leader for a replacement.
        let state = executor.backend.state();
        for queue in led.iter().filter_map(|id| state.queue_by_id(*id)) {
            for member in &queue.members {
                let is_lost = executor.backend.world().is_some_and(|world| {
                    world
                        .lock()
                        .nodes
                        .get(&member.node)
                        .is_some_and(|node| node.lost.contains(&queue.id))
                });
                if is_lost {
                    drop(executor.execute(queue.id, member.node, MemberChange::Add).await);
                }
            }
        }
        let state = executor.backend.state();
        let is_drained = state.node(executor.backend.local_id).is_some_and(|node| node.maintenance);
        if !is_drained {
            continue;
        }
        // A drained node transfers any leadership it has acquired.
        for queue in led {
            let Ok(view) = executor.leader_view(queue) else { continue };
            drop(executor.transfer_leadership(&view).await);
        }
    }
}

/// Records the new boot in the metadata, which also ends maintenance mode.
async fn register_boot(executor: Arc<ChangeExecutor<SimBackend>>, boot: u64) {
    loop {
        let Some(world) = executor.backend.world() else { return };
        let name = world
            .lock()
            .nodes
            .get(&executor.backend.local_id)
            .map(|sim_node| sim_node.name.clone());
        drop(world);
        let Some(name) = name else { return };
        if executor
            .backend
            .submit(put_node_command(executor.backend.local_id, &name, boot + 1))
            .await
            .is_ok()
        {
            return;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

pub(super) fn now(started_at: Instant) -> Timestamp {
    Timestamp(started_at.elapsed().as_millis() as u64)
}

/// Runs a reconciler loop with the production code that schedules passes and observes membership.
pub(super) async fn reconcile(executor: Arc<ChangeExecutor<SimBackend>>) {
    let started_at = Instant::now();
    let Some(world) = executor.backend.world() else { return };
    let mut settings = world.lock().settings;
    drop(world);
    let mut scheduler = Scheduler::new(Timestamp(0), settings.timing(), 0);
    let (mut observer, mut previously_led) = (Observer::default(), BTreeSet::new());
    let (mut last_state, mut up) = (ReconcileInputs::default(), BTreeSet::new());
    let mut steps: tokio::task::JoinSet<(QueueId, Step, bool)> = tokio::task::JoinSet::new();
    loop {
        let Some(led) = led_queues(&executor.backend) else { return };
        let led: BTreeSet<QueueId> = led.into_iter().collect();
        for queue in led.difference(&previously_led) {
            scheduler.on_event(now(started_at), Event::LeadershipGained(*queue), 0);
        }
        for queue in previously_led.difference(&led) {
            scheduler.on_event(now(started_at), Event::LeadershipLost(*queue), 0);
        }
        previously_led = led;
        let Some(world) = executor.backend.world() else { return };
        let new_settings = world.lock().settings;
        drop(world);
        if new_settings != settings {
            settings = new_settings;
            scheduler.on_event(now(started_at), Event::Reloaded(settings.timing()), 0);
        }
        // Trigger only on changes that are visible to this node.
        let state = ReconcileInputs::from_state(&executor.backend.state());
        if !state.same_metadata(&last_state) {
            last_state = state;
            scheduler.on_event(now(started_at), Event::Trigger, 0);
        }
        let Some(peers) = connected_peers(&executor) else { return };
        if peers != up {
            scheduler.on_event(now(started_at), Event::Trigger, 0);
            for peer in peers.difference(&up) {
                scheduler.on_event(now(started_at), Event::NodeUp(peer.0), 0);
            }
            up = peers;
        }
        while let Some(task) = scheduler.next_task(now(started_at)) {
            match task {
                Task::Examine(queue) => {
                    let avoided = scheduler.avoided(now(started_at), queue);
                    let is_busy = executor.is_busy(queue);
                    let inputs =
                        ObserveContext { now: now(started_at), settings, is_busy, avoided };
                    let event = match examine(&executor, &mut observer, queue, inputs) {
                        Some(plan) => Event::Examined(queue, Box::new(plan)),
                        None => Event::LeadershipLost(queue),
                    };
                    scheduler.on_event(now(started_at), event, 0);
                }
                Task::Perform(queue, step) => {
                    let executor = Arc::clone(&executor);
                    steps.spawn(async move {
                        let succeeded = perform(&executor, queue, &step.action).await;
                        (queue, step, succeeded)
                    });
                }
            }
        }
        tokio::select! {
            biased;
            () = tokio::time::sleep(Duration::from_millis(500)) => {}
            Some(result) = steps.join_next(), if !steps.is_empty() => {
                let Ok((queue, step, succeeded)) = result else { return };
                let outcome = if succeeded { Ended::Done } else { Ended::Failed };
                scheduler.on_event(now(started_at), Event::Finished { queue, step, outcome }, 0);
            }
        }
    }
}

/// Returns the node ID and boot number of each connected peer.
fn connected_peers(executor: &ChangeExecutor<SimBackend>) -> Option<BTreeSet<(NodeId, u64)>> {
    let (local, world) = (executor.backend.local_id(), executor.backend.world()?);
    let world = world.lock();
    let others = world.nodes.iter().filter(|(node, _)| world.can_reach(local, **node));
    Some(
        others
            .map(|(node, sim_node)| (*node, sim_node.boot))
            .filter(|peer| peer.0 != local)
            .collect(),
    )
}

pub(super) fn examine(
    executor: &ChangeExecutor<SimBackend>,
    observer: &mut Observer,
    queue: QueueId,
    inputs: ObserveContext,
) -> Option<Plan> {
    let (desired, observed) = observer.observe(&executor.backend, queue, inputs)?;
    Some(plan(&desired, &observed))
}

pub(super) async fn perform(
    executor: &ChangeExecutor<SimBackend>,
    queue: QueueId,
    action: &Action,
) -> bool {
    let result = match action {
        Action::Add { node } | Action::Promote { node } => {
            executor.execute(queue, node.id, MemberChange::Add).await
        }
        Action::Replace { replacement, .. } => {
            executor.execute(queue, replacement.id, MemberChange::Add).await
        }
        Action::Remove { node } => {
            executor.execute(queue, node.id, MemberChange::Delete { force: false }).await
        }
    };
    if let Some(world) = executor.backend.world() {
        world
            .lock()
            .log(|| format!("node {} {queue}: {action} {result:?}", executor.backend.local_id.0));
    }
    result.is_ok()
}
