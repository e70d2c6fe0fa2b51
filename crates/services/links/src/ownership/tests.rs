//! Tests of shovel ownership against the metadata state machine.

use std::sync::Arc;

use admin_api::links::{
    ExchangeQueue, Position, SHOVEL, STATIC_SHOVEL, StoredShovel, StreamPosition, lock_id, lock_of,
};
use metadata::command::{Command, PutNode};
use metadata::objects::node::NodeRole;
use metadata::objects::parameter::{GlobalParameter, Parameter, RESTORE_PARAMETER};
use metadata::objects::vhost::Vhost;

use super::*;
use crate::checkpoint::Checkpoint;
use crate::job::{self, Definition, Duty};

struct TestNode {
    ownership: Ownership,
    /// The definition of each task, and whether it was asked to stop.
    tasks: BTreeMap<Name, (Job, bool)>,
    configured: Jobs,
    is_partitioned: bool,
    is_stopping: bool,
}

/// Nodes that share one state. Node `n` has the index and ID `n`.
struct TestCluster {
    state: State,
    now: Millis,
    nodes: Vec<TestNode>,
    commands: usize,
    starts: usize,
}

impl TestCluster {
    fn new(nodes: usize, shovels: usize) -> Self {
        let mut cluster =
            Self { state: State::new(), now: Millis(0), nodes: Vec::new(), commands: 0, starts: 0 };
        cluster.apply(Command::PutVhost(Vhost::named("/")));
        for _ in 0..nodes {
            cluster.add_node(NodeRole::Full);
        }
        for number in 0..shovels {
            cluster.define(&format!("s{number}"), 1);
        }
        cluster.settle();
        cluster
    }

    fn apply(&mut self, command: Command) {
        self.state.apply(command).unwrap();
    }

    fn add_node(&mut self, role: NodeRole) {
        let id = self.nodes.len() as u64;
        self.apply(Command::PutNode(PutNode {
            id,
            name: format!("n{id}").into(),
            address: String::new(),
            role,
            boot: 1,
            boot_nonces: Vec::new(),
            boot_ends: Vec::new(),
            zone: None,
            max_version: None,
        }));
        self.nodes.push(TestNode {
            ownership: Ownership::new(NodeBoot { node: NodeId(id), boot: 1 }),
            tasks: BTreeMap::new(),
            configured: Jobs::new(),
            is_partitioned: false,
            is_stopping: false,
        });
    }

    fn define(&mut self, name: &str, version: u64) {
        let (component, vhost) = (SHOVEL.into(), "/".into());
        let parameter = Parameter { component, vhost, name: name.into(), value: version.into() };
        self.apply(Command::PutParameter(parameter));
    }

    /// Plans once on a node. Returns whether anything changed.
    fn step(&mut self, index: usize) -> bool {
        let node = &mut self.nodes[index];
        let mut has_changed = false;
        let jobs = job::complete(node.configured.clone(), &self.state, None);
        for action in node.ownership.plan(&self.state, &jobs, self.now, node.is_stopping) {
            match action {
                Action::Submit(id, command) if node.is_partitioned => {
                    node.ownership.on_result(id, &command, self.now, None);
                    continue;
                }
                Action::Submit(id, command) => {
                    self.commands += 1;
                    let outcome = self.state.apply(Command::Coordinate(command.clone())).unwrap();
                    node.ownership.on_result(id, &command, self.now, outcome.coordination.as_ref());
                }
                Action::Start(id, job) => {
                    self.starts += 1;
                    assert!(node.tasks.insert(id, (job, false)).is_none());
                }
                Action::Stop(id) => {
                    node.tasks.get_mut(&id).unwrap().1 = true;
                    continue;
                }
                Action::Abort(id) => {
                    node.tasks.remove(&id).unwrap();
                    node.ownership.on_exit(&id, false);
                }
                Action::Delete(id, job) => {
                    let Parameter { component, vhost, name, .. } =
                        Parameter::clone(job.definition.shovel().unwrap());
                    self.state.apply(Command::DeleteParameter { component, vhost, name }).unwrap();
                    node.ownership.on_deletion(&id, true);
                }
            }
            has_changed = true;
        }
        let mut running = BTreeSet::new();
        for id in self.nodes.iter().flat_map(|node| node.tasks.keys()) {
            assert!(running.insert(id), "{id} runs on two nodes");
        }
        has_changed
    }

    fn settle(&mut self) {
        while (0..self.nodes.len()).filter(|index| self.step(*index)).count() > 0 {}
    }

    fn advance(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now.0 += 1000;
            self.settle();
        }
    }

    /// Ends the tasks that were asked to stop.
    fn end_stopping_tasks(&mut self) {
        for node in &mut self.nodes {
            for (id, _) in node.tasks.extract_if(.., |_, task| task.1) {
                node.ownership.on_exit(&id, false);
            }
        }
        self.settle();
    }

    fn finish(&mut self, name: &str) {
        let id = lock_id("/", name);
        self.nodes[0].tasks.remove(&id).unwrap();
        self.nodes[0].ownership.on_exit(&id, true);
    }

    fn expire_lease(&mut self, node: u64) {
        let id = Name::from(lease_id(node));
        let (token, held) = holder(&self.state, &id).unwrap();
        let renewals = held.renewals;
        self.apply(Command::Coordinate(CoordinationCommand::Expire { id, token, renewals }));
        self.settle();
    }

    fn task_counts(&self) -> Vec<usize> {
        self.nodes.iter().map(|node| node.tasks.len()).collect()
    }

    fn running_version(&self, name: &str) -> Option<u64> {
        self.nodes[0].tasks.get(&lock_id("/", name))?.0.definition.shovel()?.value.as_u64()
    }
}

#[test]
fn nothing_is_written_or_scheduled_without_shovels() {
    let mut cluster = TestCluster::new(3, 0);
    cluster.advance(10);
    assert_eq!(cluster.commands, 0);
    assert_eq!(cluster.nodes[0].ownership.deadline(cluster.now), None);
}

#[test]
fn shovels_are_spread_and_stay_when_a_node_joins() {
    let mut cluster = TestCluster::new(2, 30);
    assert!(cluster.task_counts().iter().all(|count| *count > 0));
    cluster.add_node(NodeRole::Full);
    cluster.advance(10);
    assert_eq!((cluster.starts, cluster.task_counts()[2]), (30, 0));
}

#[test]
fn witness_takes_no_lease() {
    let mut cluster = TestCluster::new(1, 0);
    cluster.add_node(NodeRole::Witness);
    cluster.define("s", 1);
    cluster.settle();
    assert_eq!(cluster.task_counts(), [1, 0]);
    assert!(cluster.state.lock(&lease_id(1)).is_none());
}

#[test]
fn partitioned_node_stops_before_its_lease_expires_and_another_takes_over() {
    let mut cluster = TestCluster::new(2, 20);
    cluster.nodes[0].is_partitioned = true;
    cluster.advance(8);
    assert_ne!(cluster.task_counts()[0], 0);
    assert_eq!(cluster.nodes[0].ownership.deadline(cluster.now), Some(Millis(9000)));
    cluster.advance(1);
    assert_eq!(cluster.task_counts()[0], 0);
    assert_eq!(cluster.starts, 20);
    cluster.expire_lease(0);
    cluster.nodes[0].is_partitioned = false;
    cluster.advance(5);
    assert_eq!(cluster.task_counts(), [0, 20]);
}

#[test]
fn shovels_resume_if_the_lease_outlasts_an_outage() {
    let mut cluster = TestCluster::new(1, 1);
    cluster.nodes[0].is_partitioned = true;
    cluster.advance(20);
    assert_eq!(cluster.task_counts(), [0]);
    cluster.nodes[0].is_partitioned = false;
    cluster.settle();
    assert_eq!(cluster.task_counts(), [1]);
}

#[test]
fn drain_and_shutdown_hand_over_once_the_tasks_have_ended() {
    let mut cluster = TestCluster::new(2, 20);
    cluster.apply(Command::SetMaintenance { id: 0, enabled: true });
    cluster.advance(12);
    assert_eq!(cluster.starts, 20);
    cluster.end_stopping_tasks();
    assert_eq!(cluster.task_counts(), [0, 20]);
    assert!(!cluster.nodes[0].ownership.is_active());

    cluster.apply(Command::SetMaintenance { id: 0, enabled: false });
    cluster.nodes[1].is_stopping = true;
    cluster.settle();
    cluster.end_stopping_tasks();
    assert_eq!(cluster.task_counts(), [20, 0]);
}

#[test]
fn changed_definition_starts_after_the_old_task_has_ended() {
    let mut cluster = TestCluster::new(1, 1);
    for (version, starts) in [(1, 1), (2, 2)] {
        cluster.define("s0", version);
        cluster.settle();
        assert_eq!(cluster.running_version("s0"), Some(1));
        cluster.end_stopping_tasks();
        assert_eq!((cluster.running_version("s0"), cluster.starts), (Some(version), starts));
    }
}

#[test]
fn finished_shovel_deletes_its_parameter_but_not_a_newer_definition() {
    let mut cluster = TestCluster::new(1, 1);
    cluster.finish("s0");
    cluster.define("s0", 2);
    cluster.settle();
    assert_eq!(cluster.running_version("s0"), Some(2));
    cluster.finish("s0");
    cluster.settle();
    assert!(cluster.state.parameter(SHOVEL, "/", "s0").is_none());
    assert_eq!((cluster.starts, cluster.state.locks().count()), (2, 0));
}

#[test]
fn locks_of_deleted_shovels_are_removed_even_if_their_holder_is_down() {
    let mut cluster = TestCluster::new(2, 20);
    cluster.nodes[0].is_partitioned = true;
    cluster.apply(Command::DeleteVhost { name: "/".into() });
    cluster.settle();
    cluster.end_stopping_tasks();
    cluster.expire_lease(0);
    assert!(cluster.state.locks().all(|lock| *lock.id == *lease_id(0)));
    cluster.nodes[0].is_partitioned = false;
    cluster.settle();
    assert_eq!(cluster.state.locks().count(), 0);
}

#[test]
fn locks_are_acquired_concurrently_and_do_not_delay_the_lease() {
    let mut cluster = TestCluster::new(1, 1);
    for number in 0..2 * MAX_IN_FLIGHT {
        cluster.define(&format!("new{number}"), 1);
    }
    let jobs = job::complete(cluster.nodes[0].configured.clone(), &cluster.state, None);
    let ownership = &mut cluster.nodes[0].ownership;
    assert_eq!(ownership.plan(&cluster.state, &jobs, Millis(0), false).len(), MAX_IN_FLIGHT);
    let actions = ownership.plan(&cluster.state, &jobs, Millis(LEASE_RENEWAL_MS), false);
    assert!(matches!(actions[..], [Action::Submit(_, CoordinationCommand::Renew { .. })]));
}

#[test]
fn shovel_lock_is_renewed_once_within_its_lease() {
    let mut cluster = TestCluster::new(1, 1);
    cluster.advance(State::MAX_LEASE_MS / 1000 - 1);
    let (_, held) = holder(&cluster.state, &lock_id("/", "s0")).unwrap();
    assert_eq!((held.renewals, cluster.starts), (1, 1));
}

/// Defines the stream shovel `s`, and returns its checkpoint once it runs.
fn define_stream_shovel(cluster: &mut TestCluster, revision: u64) -> Checkpoint {
    let stored = StoredShovel::new(serde_json::Value::Null, None, None, revision);
    let parameter = Arc::new(stored.into_parameter("/", "s"));
    cluster.apply(Command::PutParameter(Parameter::clone(&parameter)));
    cluster.settle();
    cluster.end_stopping_tasks();
    assert_eq!(cluster.task_counts().iter().sum::<usize>(), 1);
    Checkpoint::new(&cluster.state, lock_of(&parameter))
}

fn stream_shovel(cluster: &TestCluster) -> Arc<Parameter> {
    Arc::clone(cluster.state.parameter(SHOVEL, "/", "s").unwrap())
}

/// Tries to save `offset`, and returns the saved one.
fn save(cluster: &mut TestCluster, checkpoint: &Checkpoint, offset: u64) -> Option<u64> {
    let position = StreamPosition { start: Position::Offset(offset), ..StreamPosition::default() };
    let shovel = stream_shovel(cluster);
    cluster
        .apply(Command::Coordinate(checkpoint.command(&cluster.state, &shovel, position).unwrap()));
    StreamPosition::load(&cluster.state, &shovel).start.offset()
}

#[test]
fn checkpoint_survives_a_takeover_and_fences_the_former_owner() {
    let mut cluster = TestCluster::new(1, 0);
    let former = define_stream_shovel(&mut cluster, 1);
    assert_eq!(save(&mut cluster, &former, 5), Some(5));
    cluster.add_node(NodeRole::Full);
    cluster.nodes[0].is_stopping = true;
    let current = define_stream_shovel(&mut cluster, 1);
    assert_eq!(cluster.task_counts(), [0, 1]);
    assert_eq!(save(&mut cluster, &former, 6), Some(5));
    assert_eq!(save(&mut cluster, &current, 7), Some(7));
}

#[test]
fn checkpoint_belongs_to_one_revision_and_is_deleted_with_the_shovel() {
    let mut cluster = TestCluster::new(1, 0);
    for revision in [1, 2] {
        let checkpoint = define_stream_shovel(&mut cluster, revision);
        assert_eq!(
            checkpoint.command(&cluster.state, &stream_shovel(&cluster), StreamPosition::default()),
            None
        );
        assert_eq!(save(&mut cluster, &checkpoint, 5), Some(5));
    }
    cluster.apply(Command::DeleteVhost { name: "/".into() });
    cluster.settle();
    cluster.end_stopping_tasks();
    assert!(cluster.state.lock(&lock_id("/", "s")).is_none());
}

#[test]
fn lock_of_a_deleted_shovel_remains_until_a_task_has_deleted_its_queue() {
    for is_restoring in [false, true] {
        let (mut cluster, id) = (TestCluster::new(1, 0), lock_id("/", "s"));
        define_stream_shovel(&mut cluster, 1);
        let store = |cluster: &mut TestCluster, value| {
            let (id, token) = (id.clone(), cluster.state.lock(&id).unwrap().token);
            cluster.apply(Command::Coordinate(CoordinationCommand::Store { id, token, value }));
        };
        let queue = ExchangeQueue::new(&stream_shovel(&cluster), None);
        store(&mut cluster, queue.to_lock_value());
        if is_restoring {
            let marker = GlobalParameter { name: RESTORE_PARAMETER.into(), value: "run".into() };
            cluster.apply(Command::PutGlobalParameter(marker));
        }
        cluster.apply(Command::DeleteVhost { name: "/".into() });
        cluster.settle();
        cluster.end_stopping_tasks();
        if !is_restoring {
            assert_eq!(cluster.nodes[0].tasks[&id].0.duty, Duty::CleanUp);
            store(&mut cluster, String::new());
            cluster.settle();
            cluster.end_stopping_tasks();
        }
        assert!(cluster.task_counts() == [0] && cluster.state.lock(&id).is_none());
    }
}

#[test]
fn static_shovel_runs_once_on_a_node_that_has_it() {
    let mut cluster = TestCluster::new(3, 0);
    let (component, value) = (STATIC_SHOVEL.into(), 1.into());
    let shovel = Arc::new(Parameter { component, vhost: "/".into(), name: "s".into(), value });
    for node in &mut cluster.nodes[1..] {
        let job = Job { definition: Definition::Shovel(Arc::clone(&shovel)), duty: Duty::Run };
        node.configured.insert(lock_of(&shovel), job);
    }
    cluster.settle();
    assert_eq!(cluster.task_counts(), [0, 1, 0]);
    cluster.nodes[1].is_stopping = true;
    cluster.settle();
    cluster.end_stopping_tasks();
    assert_eq!(cluster.task_counts(), [0, 0, 1]);
}
