//! Simulated backend for `ChangeExecutor`, which performs membership changes.

use super::*;

/// Access to the simulated world for the tasks of one boot of a node.
pub(super) struct SimBackend {
    pub(super) world: Weak<Mutex<World>>,
    pub(super) local_id: NodeId,
    pub(super) boot: u64,
}

impl SimBackend {
    /// Returns the world, or `None` once this boot has ended.
    pub(super) fn world(&self) -> Option<SharedWorld> {
        let world = self.world.upgrade()?;
        let is_current = world
            .lock()
            .nodes
            .get(&self.local_id)
            .is_some_and(|sim_node| sim_node.boot == self.boot);
        is_current.then_some(world)
    }

    /// Runs `operation` with random delays before and after. Never returns if the node crashes in
    /// the meantime.
    async fn with_latency<T: Send>(&self, operation: impl FnOnce(&mut World) -> T + Send) -> T {
        for after in [false, true] {
            let pause = match self.world() {
                Some(world) => world.lock().rng.below(if after { 40 } else { 120 }),
                None => return std::future::pending().await,
            };
            tokio::time::sleep(Duration::from_millis(pause)).await;
            if after {
                break;
            }
        }
        let Some(world) = self.world() else { return std::future::pending().await };
        let result = operation(&mut world.lock());
        // The node may crash after the operation takes effect but before it sees the result.
        let pause = world.lock().rng.below(60);
        drop(world);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        if self.world().is_none() {
            return std::future::pending().await;
        }
        result
    }
}

impl MembershipBackend for SimBackend {
    fn local_id(&self) -> NodeId {
        self.local_id
    }

    fn state(&self) -> Arc<State> {
        let world = self.world.upgrade().expect("simulation is running");
        let world = world.lock();
        Arc::new(
            world
                .nodes
                .get(&self.local_id)
                .map(|sim_node| sim_node.state.clone())
                .unwrap_or_default(),
        )
    }

    fn is_up(&self, node: NodeId) -> bool {
        let world = self.world.upgrade().expect("simulation is running");
        let world = world.lock();
        world.can_reach(self.local_id, node)
    }

    fn status(&self, queue: QueueId) -> Option<GroupStatus> {
        let world = self.world()?;
        let world = world.lock();
        let group = world.groups.get(&queue)?;
        let local_replica = group.replicas.get(&self.local_id)?;
        let (config, config_index) = local_replica.config();
        let matched = |node: NodeId| {
            let replica =
                group.replicas.get(&node).filter(|_| world.can_reach(self.local_id, node))?;
            let shared = local_replica.common_prefix_len(replica) as u64;
            local_replica.is_leader.then_some(shared)
        };
        let member = |node: NodeId| MemberStatus {
            node,
            is_voter: config.voters.contains(&node),
            matched: matched(node),
        };
        let mut members: Vec<MemberStatus> = config.members().map(member).collect();
        members.sort_unstable_by_key(|member| member.node);
        let end = Some(local_replica.log.len() as u64);
        let role = if local_replica.is_leader {
            Role::Leader { term: local_replica.term }
        } else {
            Role::Follower { term: local_replica.term, leader: None }
        };
        Some(GroupStatus {
            role,
            leader: local_replica.is_leader.then_some(self.local_id),
            term: local_replica.term,
            last: end,
            committed: Some(local_replica.committed as u64),
            applied: Some(local_replica.committed as u64),
            snapshot: None,
            purged: None,
            log_bytes: 0,
            catch_up_bytes: 0,
            members,
            is_changing: config_index > local_replica.committed,
            has_failed: false,
            is_hibernating: false,
        })
    }

    async fn wake(&self, _: QueueId) {}

    async fn confirm_leadership(&self, queue: QueueId) -> bool {
        let local_id = self.local_id;
        self.with_latency(move |world| {
            let Some(group) = world.groups.get(&queue) else { return false };
            let Some(local_replica) =
                group.replicas.get(&local_id).filter(|local_replica| local_replica.is_leader)
            else {
                return false;
            };
            let (config, _) = local_replica.config();
            let follows = |voter: &&NodeId| {
                let replica = group.replicas.get(voter);
                world.can_reach(local_id, **voter)
                    && replica.is_some_and(|replica| replica.term <= local_replica.term)
            };
            config.is_majority(config.voters.iter().filter(follows).count())
        })
        .await
    }

    async fn change_membership(
        &self,
        queue: QueueId,
        change: change::MembershipChange,
    ) -> Result<(), GroupError> {
        let local_id = self.local_id;
        let refused = |text: &str| Err(GroupError::Refused(text.to_owned()));
        if let Some(world) = self.world() {
            world.lock().pending_changes.insert(queue, (local_id, self.boot, change));
        }
        let proposed = self
            .with_latency(move |world| {
                world.pending_changes.remove(&queue);
                let group = world.groups.get(&queue).ok_or(())?;
                let local_replica = group
                    .replicas
                    .get(&local_id)
                    .filter(|local_replica| local_replica.is_leader)
                    .ok_or(())?;
                let (config, config_index) = local_replica.config();
                let committed_in_term = local_replica.log[..local_replica.committed]
                    .last()
                    .is_some_and(|last| last.0 == local_replica.term);
                if config_index > local_replica.committed || !committed_in_term {
                    return Err(());
                }
                let term = local_replica.term;
                let after = config.with_change(change);
                if after == config {
                    return Ok(None);
                }
                let config = after;
                world.count("changes");
                let end = world.append(queue, local_id, Entry::Members(config)).ok_or(())?;
                Ok(Some((term, end)))
            })
            .await;
        if let Some(world) = self.world() {
            world
                .lock()
                .log(|| format!("node {} changes {queue}: {change:?} {proposed:?}", local_id.0));
        }
        let Ok(proposed) = proposed else { return refused("not ready for a membership change") };
        let Some((term, end)) = proposed else { return Ok(()) };
        // Wait for a majority to commit the entry, which may never happen.
        loop {
            let committed = self
                .with_latency(move |world| {
                    let local_replica = world.groups.get(&queue)?.replicas.get(&local_id)?;
                    let is_same_entry =
                        local_replica.log.get(end - 1).is_some_and(|entry| entry.0 == term);
                    is_same_entry.then_some(local_replica.committed >= end)
                })
                .await;
            match committed {
                Some(true) => return Ok(()),
                Some(false) => {}
                None => return Err(GroupError::Interrupted),
            }
        }
    }

    async fn transfer_leadership(&self, queue: QueueId, to: NodeId) -> Result<(), GroupError> {
        let local_id = self.local_id;
        let transferred = self
            .with_latency(move |world| world.can_reach(local_id, to) && world.elect(queue, to))
            .await;
        if transferred {
            Ok(())
        } else {
            Err(GroupError::Refused("leadership transfer failed".into()))
        }
    }

    async fn submit(&self, command: Command) -> Result<Outcome, Refusal> {
        let local_id = self.local_id;
        self.with_latency(move |world| world.submit(local_id, command)).await
    }

    async fn is_replica_lost(&self, queue: QueueId, node: NodeId) -> bool {
        let local_id = self.local_id;
        if let Some(world) = self.world() {
            world.lock().probed_at.insert(queue, Instant::now());
        }
        self.with_latency(move |world| {
            world.can_reach(local_id, node)
                && world.nodes.get(&node).is_some_and(|sim_node| sim_node.lost.contains(&queue))
        })
        .await
    }

    async fn is_replica_unhealthy(&self, queue: QueueId, node: NodeId) -> bool {
        self.is_replica_lost(queue, node).await
    }
}
