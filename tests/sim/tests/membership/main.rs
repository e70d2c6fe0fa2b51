//! Deterministic simulation of quorum queue membership on five nodes.
//!
//! Nodes crash, are partitioned, wiped, added, drained and forgotten, policies change and replicas
//! lose their data, all while messages are published. Each node runs the production planner,
//! scheduler, change executor and change recovery against a [model](group) of Raft.
//!
//! ```text
//!  inject faults ─► heal ─► converge ─► no committed entry is lost, no member voted twice,
//!                                       every queue has a leader and is as large as allowed,
//!                                       member records and metadata voters match reality
//! ```
//!
//! A replica is destroyed only while a majority keeps its data, so a queue that is unavailable at
//! the end indicates a bug.

#![expect(clippy::cast_possible_truncation, reason = "the simulation uses small numbers")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cluster::controller::removable_incarnations;
use metadata::boot::{self, DefaultUser};
use metadata::command::{Command, DeclareQueue, PutNode};
use metadata::objects::member::MemberStage;
use metadata::objects::node::NodeRole;
use metadata::objects::policy::{ApplyTo, Policy};
use metadata::outcome::Outcome;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::id::{NodeId, QueueId};
use model::time::Timestamp;
use parking_lot::Mutex;
use raft::api::Role;
use raft::change;
use raft::host::GroupError;
use raft::status::{GroupStatus, MemberStatus};
use reconciler::change_executor::{ChangeExecutor, MemberChange};
use reconciler::config::ReconciliationConfig;
use reconciler::membership_backend::MembershipBackend;
use reconciler::observer::{ObserveContext, Observer};
use reconciler::{ReconcileInputs, change_recovery};
use reconciler_planner::plan::{Plan, plan};
use reconciler_planner::scheduler::{Event, Outcome as Ended, Scheduler, Task};
use reconciler_planner::skip_reason::SkipKind;
use reconciler_planner::step::{Action, Step};
use tokio::time::Instant;

mod backend;
mod faults;
mod group;
mod oracle;
mod tasks;

use self::backend::SimBackend;
use self::faults::{heal, inject_fault};
use self::group::{Config, EntryPayload as Entry, Group, Replica};
use self::oracle::{find_undersized_queue, find_violation};
use self::tasks::boot;

const NODES: u64 = 5;
/// Duration of fault injection. The recovery timeout starts afterwards.
const FAULT_PHASE_MS: u64 = 60_000;
const RECOVERY_TIMEOUT_MS: u64 = 400_000;
/// Upper bound on a *probe*, which asks a node for its lost replicas, plus the decision based on
/// its reply.
const PROBE_GRACE_PERIOD: Duration = Duration::from_millis(500);

struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }

    fn below(&mut self, end: u64) -> u64 {
        self.next() % end.max(1)
    }

    fn one_in(&mut self, cases: u64) -> bool {
        self.below(cases) == 0
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> Option<T> {
        (!items.is_empty()).then(|| items[self.below(items.len() as u64) as usize])
    }
}

/// State of a simulated node.
#[derive(Debug)]
struct SimNode {
    name: String,
    /// Boot number, or 0 while the node is down.
    boot: u64,
    /// Nodes can reach each other only within the same partition.
    partition: u64,
    /// Number of metadata commands applied.
    applied: usize,
    state: State,
    /// Queues whose local replica has lost its data.
    lost: BTreeSet<QueueId>,
}

struct World {
    rng: Rng,
    nodes: BTreeMap<NodeId, SimNode>,
    /// The metadata log.
    commands: Vec<Command>,
    /// Voters of the metadata group.
    voters: BTreeSet<NodeId>,
    groups: BTreeMap<QueueId, Group>,
    settings: ReconciliationConfig,
    boots: u64,
    messages: u64,
    confirmed: BTreeMap<QueueId, BTreeSet<u64>>,
    /// Changes about to be proposed, with the proposer's node ID and boot number.
    pending_changes: BTreeMap<QueueId, (NodeId, u64, change::MembershipChange)>,
    /// Time of each queue's most recent lost-replica probe.
    probed_at: BTreeMap<QueueId, Instant>,
    joined: u64,
    failure: Option<String>,
    counters: BTreeMap<&'static str, u64>,
    /// Origin of the log timestamps. `None` disables logging.
    trace_start: Option<Instant>,
}

type SharedWorld = Arc<Mutex<World>>;
impl World {
    fn fail(&mut self, error: String) {
        self.failure.get_or_insert(error);
    }

    fn count(&mut self, counter: &'static str) {
        *self.counters.entry(counter).or_default() += 1;
    }

    /// Prints a message if `SIM_TRACE` is set.
    fn log(&self, message: impl FnOnce() -> String) {
        if let Some(since) = self.trace_start {
            println!("{:>7} {}", since.elapsed().as_millis(), message());
        }
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|sim_node| sim_node.boot > 0)
    }

    fn can_reach(&self, from: NodeId, to: NodeId) -> bool {
        let partition = |node: NodeId| {
            self.nodes
                .get(&node)
                .filter(|sim_node| sim_node.boot > 0)
                .map(|sim_node| sim_node.partition)
        };
        partition(from).is_some() && partition(from) == partition(to)
    }

    /// Returns whether `node` can reach a majority of the metadata voters.
    fn has_metadata_quorum(&self, node: NodeId) -> bool {
        let reachable = self.voters.iter().filter(|voter| self.can_reach(node, **voter)).count();
        reachable * 2 > self.voters.len()
    }

    /// Applies the committed metadata commands on `node`, if it is a voter with a quorum.
    fn catch_up(&mut self, node: NodeId) {
        if !self.has_metadata_quorum(node) || !self.voters.contains(&node) {
            return;
        }
        let sim_node = self.nodes.get_mut(&node).expect("node exists");
        let from = sim_node.applied;
        for command in &self.commands[from..] {
            drop(sim_node.state.apply(command.clone()));
        }
        sim_node.applied = self.commands.len();
        if from < self.commands.len() {
            self.sync_replicas(node);
        }
    }

    /// Starts and stops the node's replicas to match its metadata, as the shards do.
    fn sync_replicas(&mut self, node: NodeId) {
        let sim_node = self.nodes.get_mut(&node).expect("node exists");
        let state = sim_node.state.clone();
        let mut missing = Vec::new();
        for (id, group) in &mut self.groups {
            let wanted = state.queue_by_id(*id).and_then(|queue| queue.member(node)).copied();
            let current_stream = group.replicas.get(&node).map(|replica| replica.stream);
            if wanted.map(|member| member.stream) == current_stream {
                if current_stream.is_none() {
                    sim_node.lost.remove(id);
                }
                continue;
            }
            group.replicas.remove(&node);
            sim_node.lost.remove(id);
            let Some(member) = wanted else { continue };
            match member.stage {
                MemberStage::Unstarted | MemberStage::Initial => {
                    group.replicas.insert(node, Replica::empty(member.stream));
                }
                MemberStage::Started | MemberStage::Lost | MemberStage::SoleSurvivor => {
                    missing.push(*id);
                    sim_node.lost.insert(*id);
                }
            }
        }
        for id in missing {
            self.log(|| format!("node {} has no data for queue {id}", node.0));
        }
    }

    fn submit(&mut self, node: NodeId, command: Command) -> Result<Outcome, Refusal> {
        if !self.has_metadata_quorum(node) {
            return Err(Refusal::unavailable("no majority"));
        }
        self.catch_up(node);
        let outcome = {
            let sim_node = self.nodes.get_mut(&node).expect("node exists");
            let outcome = sim_node.state.apply(command.clone());
            self.log(|| {
                let refusal = outcome.as_ref().err().map(|refusal| &refusal.text);
                format!("node {} submits {command:?} {refusal:?}", node.0)
            });
            outcome?
        };
        self.commands.push(command);
        self.nodes.get_mut(&node).expect("node exists").applied = self.commands.len();
        self.sync_replicas(node);
        Ok(outcome)
    }

    /// Returns whether every queue (or just `only`) keeps a majority with data after losing `node`,
    /// in every configuration that may still take effect.
    fn can_lose(&self, node: NodeId, only: Option<QueueId>) -> bool {
        let mut groups = self.groups.iter().filter(|(id, _)| only.is_none_or(|only| **id == only));
        groups.all(|(id, group)| {
            // A replica that has just reported itself intact must not lose its data immediately,
            // because a decision based on that reply cannot be undone.
            if self
                .probed_at
                .get(id)
                .is_some_and(|probed_at| probed_at.elapsed() < PROBE_GRACE_PERIOD)
            {
                return false;
            }
            let intended = self.pending_changes.get(id).filter(|(proposer, boot, _)| {
                self.nodes.get(proposer).is_some_and(|sim_node| sim_node.boot == *boot)
            });
            let intended = intended.and_then(|(proposer, _, change)| {
                Some(group.replicas.get(proposer)?.config().0.with_change(*change))
            });
            let configs = group.replicas.values().map(|replica| replica.config().0).chain(intended);
            configs.filter(|config| !config.voters.is_empty()).all(|config| {
                // A replica that lacks committed entries cannot lead, so it does not count.
                let is_complete = |voter: &&NodeId| {
                    let replica = group.replicas.get(*voter);
                    **voter != node
                        && replica
                            .is_some_and(|replica| replica.log.len() >= group.committed_log.len())
                };
                let remaining = config.voters.iter().filter(is_complete).count();
                !config.voters.contains(&node) || config.is_majority(remaining)
            })
        })
    }
}

impl World {
    /// Appends an entry on the leader. Returns the new log length, or `None` if `node` is no longer
    /// the leader.
    fn append(&mut self, queue: QueueId, node: NodeId, entry: Entry) -> Option<usize> {
        let leads =
            |group: &Group| group.replicas.get(&node).is_some_and(|replica| replica.is_leader);
        if !self.groups.get(&queue).is_some_and(leads) {
            return None;
        }
        let mut group = self.groups.remove(&queue)?;
        let end = group.replicas.get(&node).map(|replica| replica.log.len() + 1);
        let result = group.append(node, entry, |to| self.can_reach(node, to));
        self.groups.insert(queue, group);
        if let Err(error) = result {
            self.fail(format!("{queue}: {error}"));
        }
        end
    }

    fn elect(&mut self, queue: QueueId, node: NodeId) -> bool {
        let Some(mut group) = self.groups.remove(&queue) else { return false };
        let elected = group.elect(node, |to| self.can_reach(node, to));
        if elected == Ok(true) {
            let config = group.replicas.get(&node).map(|replica| replica.config().0);
            self.log(|| format!("node {} leads {queue}: {config:?}", node.0));
        }
        self.groups.insert(queue, group);
        elected.unwrap_or_else(|error| {
            self.fail(format!("{queue}: {error}"));
            false
        })
    }

    /// Runs one round of metadata catch-up, replication, elections and publishing.
    fn tick(&mut self) {
        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        for node in &nodes {
            if self.is_up(*node) && self.rng.one_in(3) {
                self.catch_up(*node);
            }
        }
        let queues: Vec<QueueId> = self.groups.keys().copied().collect();
        for queue in queues {
            let leaders: Vec<NodeId> = nodes
                .iter()
                .copied()
                .filter(|node| {
                    let replica =
                        self.groups.get(&queue).and_then(|group| group.replicas.get(node));
                    self.is_up(*node) && replica.is_some_and(|replica| replica.is_leader)
                })
                .collect();
            for leader in &leaders {
                let Some(mut group) = self.groups.remove(&queue) else { continue };
                let sent = group.replicate(*leader, |to| self.can_reach(*leader, to));
                self.groups.insert(queue, group);
                if let Err(error) = sent {
                    self.fail(format!("{queue}: {error}"));
                }
            }
            // A node that cannot reach a leader campaigns.
            let Some(node) = self.rng.pick(&nodes).filter(|node| self.is_up(*node)) else {
                continue;
            };
            if !leaders.iter().any(|leader| self.can_reach(node, *leader)) && self.rng.one_in(2) {
                self.elect(queue, node);
            }
            self.publish(queue);
        }
    }

    fn publish(&mut self, queue: QueueId) {
        let Some(leader) =
            self.groups.get(&queue).and_then(|group| group.leader(|node| self.is_up(node)))
        else {
            return;
        };
        self.messages += 1;
        let message = self.messages;
        let end = self.append(queue, leader, Entry::Message(message));
        let replica = self.groups.get(&queue).and_then(|group| group.replicas.get(&leader));
        if end.is_some_and(|end| replica.is_some_and(|replica| replica.committed >= end)) {
            self.confirmed.entry(queue).or_default().insert(message);
        }
    }

    /// Models the cluster controller: removes a wiped node's previous incarnation from the metadata
    /// group once the new incarnation is a voter.
    fn remove_previous_incarnation(&mut self) {
        let Some(leader) = self.voters.iter().copied().find(|node| self.has_metadata_quorum(*node))
        else {
            return;
        };
        self.catch_up(leader);
        let Some(sim_node) = self.nodes.get(&leader) else { return };
        let state = sim_node.state.clone();
        let voters: Vec<NodeId> = self.voters.iter().copied().collect();
        if let Some(previous) = removable_incarnations(&state, &voters, &[]).first() {
            self.voters.remove(previous);
        }
    }
}

fn put_node_command(id: NodeId, name: &str, boot: u64) -> Command {
    let (name, address) = (name.into(), String::new());
    let (role, boot_nonces) = (NodeRole::Full, Vec::new());
    Command::PutNode(PutNode { id: id.0, name, address, role, boot, zone: None, boot_nonces })
}

/// Bootstraps a cluster with three quorum queues.
fn new_world(seed: u64) -> World {
    let mut rng = Rng(seed);
    let mut commands = boot::commands(
        "/",
        DefaultUser { name: "guest".into(), password_hash: String::new(), tags: Vec::new() },
    );
    commands.extend((1..=NODES).map(|id| put_node_command(NodeId(id), &format!("n{id}"), 1)));
    let mut state = State::new();
    for command in &commands {
        state.apply(command.clone()).expect("bootstrap command applies");
    }
    let mut groups = BTreeMap::new();
    for number in 0..3 {
        let size = [1, 3, 3, 5][rng.below(4) as usize];
        let members: Vec<NodeId> =
            (0..size).map(|offset| NodeId((number * 2 + offset) % NODES + 1)).collect();
        let mut arguments = amq_protocol_types::FieldTable::default();
        let kind = amq_protocol_types::AMQPValue::LongString("quorum".into());
        arguments.insert("x-queue-type".into(), kind);
        let declare = Command::DeclareQueue(DeclareQueue {
            vhost: "/".into(),
            name: format!("q{number}").into(),
            generated: false,
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments,
            user: "guest".into(),
            home: members[0],
            members: members.clone(),
            offline_members: Vec::new(),
        });
        let queue = state
            .apply(declare.clone())
            .expect("declaration succeeds")
            .queue
            .expect("outcome contains the queue");
        commands.push(declare);
        let voters: BTreeSet<NodeId> = members.iter().copied().collect();
        let first = (0, Entry::Members(Config { voters, ..Config::default() }));
        let bootstrap_replica = |node: &NodeId| {
            let mut replica = Replica::empty(queue.id.into());
            replica.log.push(first.clone());
            (*node, replica)
        };
        let replicas = members.iter().map(bootstrap_replica).collect();
        groups.insert(queue.id, Group::new(replicas));
    }
    let sim_node = |id: u64| SimNode {
        name: format!("n{id}"),
        boot: 0,
        partition: 0,
        applied: commands.len(),
        state: state.clone(),
        lost: BTreeSet::new(),
    };
    let settings = ReconciliationConfig {
        enabled: true,
        auto_remove: rng.one_in(2),
        interval: Duration::from_hours(1),
        trigger_interval: Duration::from_millis(700),
        target_group_size: [0, 3, 5][rng.below(3) as usize],
        initial_group_size: 3,
        max_lag: 1000,
        max_log_size: 0,
        concurrency: 2,
    };
    World {
        rng,
        nodes: (1..=NODES).map(|id| (NodeId(id), sim_node(id))).collect(),
        voters: (1..=NODES).map(NodeId).collect(),
        commands,
        groups,
        settings,
        boots: 0,
        messages: 0,
        confirmed: BTreeMap::new(),
        pending_changes: BTreeMap::new(),
        probed_at: BTreeMap::new(),
        joined: 0,
        failure: None,
        counters: BTreeMap::new(),
        trace_start: std::env::var_os("SIM_TRACE").map(|_| Instant::now()),
    }
}

/// Result of one simulation run.
#[derive(Debug, PartialEq, Eq)]
struct RunResult {
    failure: Option<String>,
    counters: BTreeMap<&'static str, u64>,
    /// Final generator state, compared to check determinism.
    rng_state: u64,
}

/// Runs one seed.
fn run(seed: u64) -> RunResult {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("failed to build the runtime");
    runtime.block_on(async move {
        let shared: SharedWorld = Arc::new(Mutex::new(new_world(seed)));
        for node in 1..=NODES {
            boot(&shared, NodeId(node));
        }
        let started_at = Instant::now();
        let elapsed = || started_at.elapsed().as_millis() as u64;
        let mut violation = Some("the final state was never checked".to_owned());
        let mut healed = false;
        while elapsed() < FAULT_PHASE_MS + RECOVERY_TIMEOUT_MS {
            tokio::time::sleep(Duration::from_millis(50)).await;
            shared.lock().tick();
            if elapsed() < FAULT_PHASE_MS {
                let due = shared.lock().rng.one_in(8);
                if due {
                    inject_fault(&shared);
                }
            } else if !healed {
                healed = true;
                heal(&shared);
            }
            if shared.lock().rng.one_in(40) {
                shared.lock().remove_previous_incarnation();
            }
            if shared.lock().failure.is_some() {
                break;
            }
            // By now all delayed node starts have happened.
            if elapsed() > FAULT_PHASE_MS + 12_000 && (elapsed() / 50).is_multiple_of(20) {
                violation = find_violation(&mut shared.lock());
                if violation.is_none() {
                    violation = find_undersized_queue(&shared);
                }
                if violation.is_none() {
                    break;
                }
            }
        }
        let world = shared.lock();
        let failure = world.failure.clone().or(violation);
        if failure.is_some() {
            world.log(|| oracle::dump_state(&world));
        }
        RunResult { failure, counters: world.counters.clone(), rng_state: world.rng.0 }
    })
}

fn env_u64(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Runs the seed in `SIM_SEED`, or `SIM_SEEDS` seeds (default 8). See `cargo test -p sim --test membership`.
#[test]
fn membership_converges_after_random_faults() {
    let seeds = match (env_u64("SIM_SEED"), env_u64("SIM_SEEDS")) {
        (Some(seed), _) => seed..seed + 1,
        (None, count) => 0..count.unwrap_or(8),
    };
    let (mut counters, mut failed) = (BTreeMap::new(), Vec::new());
    for seed in seeds.clone() {
        let run = run(seed);
        for (counter, count) in run.counters {
            *counters.entry(counter).or_insert(0) += count;
        }
        if let Some(failure) = run.failure {
            println!(
                "seed {seed}: {failure}; reproduce with: SIM_SEED={seed} make sim ONLY=membership"
            );
            failed.push(seed);
            if std::env::var_os("SIM_FAIL_FAST").is_some() {
                break;
            }
        }
    }
    println!("seeds {seeds:?}: {} failed; {counters:?}", failed.len());
    assert!(failed.is_empty(), "{failed:?}");
}

#[test]
fn same_seed_is_deterministic() {
    for seed in 0..2 {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
}
