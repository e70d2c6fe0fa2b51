//! `leveret recover-metadata`: rebuilds a cluster from one node after the permanent loss of a
//! majority.
//!
//! ```text
//!  replay the whole local metadata log ─► plan ─► print ─► confirmed?
//!     1. identity file: set `recovering` and the new cluster ID
//!     2. journal: make this node the only member of each local Raft group; the metadata
//!        group comes last, followed by the plan's commands
//!     3. identity file: clear `recovering`
//! ```
//!
//! The new cluster ID keeps nodes of the old cluster from connecting (see
//! [`cluster::admission`]). If the command is interrupted, the node refuses to start until
//! it is run again, which repeats all steps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use cluster::identity::NodeIdentity;
use cluster::proposal::Proposal;
use cluster::transport::PeerTransport;
use cluster::{METADATA_GROUP, identity};
use config::Config;
use journal::handle::JournalHandle;
use metadata::command::{Command, MemberRef, PutNode};
use metadata::coordination::CoordinationCommand;
use metadata::objects::node::Node;
use metadata::objects::queue::{Location, Queue, QueueKind};
use metadata::state::State;
use metadata::store::MemoryStore;
use model::id::{KeyspaceId, NodeId, QueueId, Seq};
use raft::offline::{OfflineError, OfflineLog, ReplayItem};
use raft::recovered::RecoveredLog;

use crate::node::cluster_name;
use crate::start::{OpenedStorage, StartError, has_keyspace, local_metadata};

/// Maximum number of lost queues that the summary lists by name.
const MAX_LISTED_QUEUES: usize = 20;

/// The outcome of [`recover`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RecoverOutcome {
    /// The plan was not executed. Holds the cluster name that the operator must confirm.
    NotConfirmed(String),
    Recovered,
}

/// The metadata and storage of a stopped node.
pub(super) struct OfflineMetadata {
    pub(super) state: Arc<State>,
    /// The log of the metadata group.
    pub(super) offline_log: OfflineLog,
    pub(super) opened: OpenedStorage,
}

/// The changes that a recovery makes to the metadata.
#[derive(Debug, Default)]
struct RecoveryPlan {
    forgotten_nodes: Vec<Arc<Node>>,
    /// Quorum queues that continue with the local member as their only member.
    kept: Vec<Arc<Queue>>,
    /// Queues that lose their messages, each with the reason.
    lost: Vec<(Arc<Queue>, String)>,
}

/// Prints the recovery plan line by line through `print`, and executes it if `confirmed` is the
/// name of the cluster.
///
/// # Errors
/// Fails if the data directory is unusable. It is safe to retry after an error.
pub(crate) fn recover(
    config: Config,
    confirmed: Option<&str>,
    print: &mut dyn FnMut(&str),
) -> Result<RecoverOutcome, StartError> {
    match runtime::disk::preview::run(|| plan_and_execute(config.clone(), None, print))? {
        RecoverOutcome::NotConfirmed(cluster) if confirmed == Some(&cluster) => {
            plan_and_execute(config, confirmed, &mut |_| ())
        }
        outcome => Ok(outcome),
    }
}

fn plan_and_execute(
    config: Config,
    confirmed: Option<&str>,
    print: &mut dyn FnMut(&str),
) -> Result<RecoverOutcome, StartError> {
    let directory = config.data_dir.clone();
    if identity::read(&directory)?.is_none() {
        return Err(StartError(format!("{} is not a Leveret data directory", directory.display())));
    }
    let offline = OfflineMetadata::read(open_and_repair(config, print)?)?;
    let OfflineMetadata { state, offline_log, opened } = offline;
    let local = opened.local;
    let local_record = state.node(local.node).map(Arc::clone).ok_or_else(|| {
        StartError(format!("node {} is not registered in its local metadata", local.node))
    })?;
    let cluster = cluster_name(&state, &opened.config);

    let OpenedStorage { journal, recovery, .. } = opened;
    let mut groups: BTreeMap<KeyspaceId, RecoveredLog> = BTreeMap::new();
    let members = state.all_queues().filter(|queue| queue.has_raft_group());
    let local_keyspaces: BTreeSet<KeyspaceId> =
        members.filter_map(|queue| queue.keyspace(local.node)).collect();
    for info in recovery.keyspaces().iter().filter(|info| local_keyspaces.contains(&info.keyspace))
    {
        groups.insert(info.keyspace, RecoveredLog::new(info.highest_seq));
    }
    let on_record = |keyspace, seq: Seq, meta: &[u8], bytes| {
        if let Some(group) = groups.get_mut(&keyspace) {
            group.add_record(seq, meta, bytes);
        }
    };
    recovery.for_each(on_record).map_err(|error| StartError(format!("journal: {error}")))?;
    let mut queue_logs: BTreeMap<QueueId, Result<OfflineLog, OfflineError>> = BTreeMap::new();
    for queue in state.all_queues() {
        if let Some(keyspace) =
            queue.keyspace(local.node).filter(|keyspace| local_keyspaces.contains(keyspace))
        {
            let recovered = groups.remove(&keyspace).unwrap_or_default();
            queue_logs.insert(queue.id, OfflineLog::new(keyspace, recovered));
        }
    }

    let plan = RecoveryPlan::new(&state, local.node, |queue| match queue_logs.get(&queue) {
        None => Err("no member on this node".into()),
        // A corrupt log is left as it is, so that its messages can be salvaged after the start.
        Some(Ok(_) | Err(OfflineError::Corrupt(_))) => Ok(()),
        Some(Err(reason)) => Err(format!("the member on this node is unusable: {reason}")),
    });
    plan.print_summary(&state, &local_record, &cluster, &offline_log, print);
    if opened.identity.needs_resync() {
        print(
            "This node's journal has lost data, so its metadata and queues may be incomplete. \
             If another node is intact, follow 'Recover from damaged nodes' in \
             docs/runbooks/damaged-nodes.md.",
        );
    }
    if confirmed != Some(cluster.as_str()) {
        return Ok(RecoverOutcome::NotConfirmed(cluster));
    }

    // The commands of the plan are numbered as those of a new boot.
    let NodeIdentity { local, boot_nonces, .. } = identity::begin_boot(&directory, |_| ())?;
    let cluster_id = loop {
        let candidate: u64 = rand::random();
        if candidate != 0 && candidate != state.cluster_id() {
            break candidate;
        }
    };
    let put = PutNode {
        id: local.node.0,
        name: Arc::clone(&local_record.name),
        address: local_record.address.clone(),
        role: local_record.role,
        boot: local.boot,
        boot_nonces,
        boot_ends: Vec::new(),
        zone: local_record.zone.clone(),
        max_version: Some(model::version::LATEST),
    };
    let commands = plan.commands(put, cluster_id);
    let mut after = State::clone(&state);
    for command in &commands {
        after.apply(command.clone()).map_err(|refusal| {
            StartError(format!("the recovery plan cannot be applied to the metadata: {refusal}"))
        })?;
    }
    let commands: Vec<Bytes> = commands.iter().map(Command::encode).collect();
    let proposal = Proposal { sender: local, first_seq: 1, commands }.encode();

    identity::update(&directory, |identity| {
        identity.registered_index = identity.boot_nonces.len().saturating_sub(1);
        (identity.superseded, identity.resync, identity.metadata_damaged) = (false, false, false);
        (identity.formed, identity.cluster_id, identity.recovering) = (true, cluster_id, true);
    })?;
    let mut ops = Vec::new();
    for queue in &plan.kept {
        if let Some(Ok(offline_log)) = queue_logs.get(&queue.id) {
            ops.extend(offline_log.force_shrink(local.node, None));
        }
    }
    ops.extend(offline_log.force_shrink(local.node, Some(proposal)));
    journal.submit(ops);
    close_journal(journal)?;
    identity::update(&directory, |identity| identity.recovering = false)?;
    Ok(RecoverOutcome::Recovered)
}

/// Opens the storage. If the node is waiting for a resync, first repairs its metadata log from the
/// store.
fn open_and_repair(
    config: Config,
    print: &mut dyn FnMut(&str),
) -> Result<OpenedStorage, StartError> {
    let mut opened = OpenedStorage::open_offline(config.clone())?;
    if opened.identity.sole_member || opened.cluster_id.is_none() {
        return Ok(opened);
    }
    let stored = local_metadata::read_offline_store(&opened);
    if let Ok(stored) = &stored {
        local_metadata::detect_rollback(&mut opened, stored)?;
    }
    if !opened.identity.needs_resync() {
        return Ok(opened);
    }
    let ops = stored.and_then(|stored| local_metadata::plan_offline_repair(&opened, &stored));
    let ops = ops.unwrap_or_else(|error| {
        print(&format!("The metadata log cannot be repaired from the metadata store: {error}."));
        Vec::new()
    });
    if ops.is_empty() {
        return Ok(opened);
    }
    let journal = Arc::clone(&opened.journal);
    drop(opened);
    journal.submit(ops);
    close_journal(journal)?;
    print("The metadata log is repaired from the metadata store.");
    OpenedStorage::open_offline(config)
}

/// Closes the journal, blocking until all submitted writes are durable.
pub(super) fn close_journal(journal: Arc<journal::journal::Journal>) -> Result<(), StartError> {
    let journal = Arc::into_inner(journal)
        .ok_or_else(|| StartError("the journal is still in use in this process".into()))?;
    journal.close().map_err(|error| StartError(format!("journal: {error}")))
}

impl OfflineMetadata {
    /// Rebuilds the metadata from the entire Raft log, including uncommitted
    /// entries.
    pub(super) fn read(opened: OpenedStorage) -> Result<Self, StartError> {
        let directory = opened.config.data_dir.display();
        if !has_keyspace(&opened.recovery, METADATA_GROUP.keyspace()) {
            return Err(StartError(format!("data_dir {directory} contains no cluster metadata")));
        }
        let load_error = |error: OfflineError| {
            StartError(format!("failed to load metadata from data_dir {directory}: {error}"))
        };
        let offline_log =
            OfflineLog::new(METADATA_GROUP.keyspace(), local_metadata::recover_log(&opened)?)
                .map_err(load_error)?;
        let (metadata_store, router) =
            opened.metadata_store(Arc::new(MemoryStore::new()), None, PeerTransport::default());
        let log: &dyn JournalHandle = &*opened.journal;
        offline_log
            .replay(log, |item| match item {
                ReplayItem::Snapshot(index, state) => {
                    metadata_store.install_snapshot(index, state).map(drop)
                }
                ReplayItem::Entries(entries) => metadata_store.apply_committed(&entries).map(drop),
            })
            .map_err(load_error)?;
        let state = router.state();
        Ok(Self { state, offline_log, opened })
    }
}

/// Returns whether this node has no copy of a classic queue.
fn is_remote(state: &State, queue: &Queue, local_id: NodeId) -> bool {
    match queue.journal.as_deref().and_then(|name| state.journal(name)) {
        Some(journal) => !journal.is_on(local_id),
        None => queue.home != local_id,
    }
}

impl RecoveryPlan {
    /// Plans a recovery. `usable` checks that the local member of a quorum queue can be kept.
    fn new(
        state: &State,
        local_id: NodeId,
        usable: impl Fn(QueueId) -> Result<(), String>,
    ) -> Self {
        let forgotten_nodes =
            state.nodes().filter(|node| node.id != local_id).map(Arc::clone).collect();
        let mut plan = Self { forgotten_nodes, ..Self::default() };
        for queue in state.all_queues() {
            match queue.location() {
                Location::RaftGroup => match usable(queue.id) {
                    Ok(()) => plan.kept.push(Arc::clone(queue)),
                    Err(reason) => plan.lost.push((Arc::clone(queue), reason)),
                },
                Location::Node(_) | Location::Pair(_) if is_remote(state, queue, local_id) => {
                    let home = state.node(queue.home);
                    let home =
                        home.map_or_else(|| queue.home.to_string(), |node| node.name.to_string());
                    plan.lost.push((Arc::clone(queue), format!("hosted on node '{home}'")));
                }
                Location::Node(_) | Location::Pair(_) => {}
            }
        }
        plan
    }

    /// Returns the metadata commands that execute the plan, in order. `put` registers this node.
    fn commands(&self, put: PutNode, cluster_id: u64) -> Vec<Command> {
        let local_id = put.id;
        let mut commands = vec![
            Command::PutNode(put),
            Command::Coordinate(CoordinationCommand::SetClusterId { cluster_id }),
        ];
        for queue in &self.kept {
            let members = queue.members.iter().map(|member| MemberRef::new(queue.id, member));
            let (local, others): (Vec<MemberRef>, Vec<MemberRef>) =
                members.partition(|member| member.node == local_id);
            // The other members may have had newer messages. A forced shrink makes a stream skip
            // their offsets.
            let must_skip_offsets = queue.kind == QueueKind::Stream && !others.is_empty();
            let survivor = local.first().copied().filter(|_| must_skip_offsets);
            commands.extend(others.into_iter().map(Command::RemoveMember));
            commands.push(Command::MembersStarted(local));
            commands.extend(survivor.map(Command::ForceShrink));
        }
        commands.extend(self.lost.iter().map(|(queue, _)| {
            // The delayed messages, dead letters and publishes that are still to come need a target.
            if queue.durable {
                return Command::RecreateQueue { queue: queue.id, node: local_id };
            }
            let (vhost, name) = (Arc::clone(&queue.vhost), Arc::clone(&queue.name));
            Command::DeleteQueue { vhost, name, id: Some(queue.id), term: None }
        }));
        commands
            .extend(self.forgotten_nodes.iter().map(|node| Command::ForgetNode { id: node.id.0 }));
        commands
    }

    /// Prints the consequences of the recovery for the operator.
    fn print_summary(
        &self,
        state: &State,
        local: &Node,
        cluster: &str,
        log: &OfflineLog,
        print: &mut dyn FnMut(&str),
    ) {
        let end = log.end();
        let (name, id) = (&local.name, local.id);
        print(&format!("Recovery plan for cluster {cluster}, from node {name} ({id})."));
        print(&format!(
            "The local metadata log ends at entry {} of term {}; later changes committed by \
             other nodes will be lost.",
            end.index, end.term
        ));
        let nodes = self.forgotten_nodes.iter().filter(|node| !node.lost);
        let nodes: Vec<String> = nodes.map(|node| format!("{} ({})", node.name, node.id)).collect();
        print(&format!(
            "Nodes to forget, which must never be restarted with their current data: {}.",
            if nodes.is_empty() { "none".to_owned() } else { nodes.join(", ") }
        ));
        let classic = state.all_queues().filter(|queue| queue.is_local_to(local.id));
        print(&format!("Classic queues on this node, kept unchanged: {}.", classic.count()));
        let streams = self.kept.iter().filter(|queue| queue.kind == QueueKind::Stream).count();
        print(&format!(
            "Quorum queues recovered from the local member: {}. Confirmed messages that were not \
             replicated to this node will be lost, and acknowledged messages may be redelivered.",
            self.kept.len() - streams
        ));
        if streams > 0 {
            print(&format!(
                "Streams recovered from the local member: {streams}. Confirmed messages that were \
                 not replicated to this node will be lost, and their offsets may be used again."
            ));
        }
        for journal in state.journals().filter(|journal| journal.is_on(local.id)) {
            let queues = state.queues_in_journal(&journal.name).count();
            let outcome = if journal.paired {
                "is blocked until an operator runs `leveretctl journal adopt`, which loses any data \
                 that only the other copy has: all messages, if this node was never synchronised"
            } else {
                "is kept unchanged"
            };
            print(&format!("Journal '{}' with {queues} queues {outcome}.", journal.name));
        }
        print(&format!("Queues that lose all their messages: {}.", self.lost.len()));
        for (queue, reason) in self.lost.iter().take(MAX_LISTED_QUEUES) {
            let fate = match (queue.durable, &queue.journal) {
                (true, None) => "it starts empty on this node",
                (true, Some(_)) => "it starts empty in this node's own journal, without a backup",
                (false, _) => "it is deleted",
            };
            print(&format!(
                "  queue '{}' in vhost '{}': {reason}; {fate}",
                queue.name, queue.vhost
            ));
        }
        if self.lost.len() > MAX_LISTED_QUEUES {
            print(&format!("  … and {} more", self.lost.len() - MAX_LISTED_QUEUES));
        }
    }
}

#[cfg(test)]
mod tests {
    use amq_protocol_types::{AMQPValue, FieldTable};
    use metadata::command::{DeclareQueue, JournalChange};
    use metadata::objects::node::NodeRole;
    use metadata::objects::vhost::Vhost;

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    fn put_node(id: NodeId, boot: u64, boot_nonces: &[u64]) -> PutNode {
        PutNode {
            id: id.0,
            name: format!("n{}", id.0).into(),
            address: String::new(),
            role: NodeRole::Full,
            boot,
            boot_nonces: boot_nonces.to_vec(),
            boot_ends: Vec::new(),
            zone: None,
            max_version: None,
        }
    }

    fn declare(state: &mut State, name: &str, home: NodeId, members: &[NodeId]) {
        let mut arguments = FieldTable::default();
        if !members.is_empty() {
            arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        }
        let declare = DeclareQueue {
            vhost: "/".into(),
            name: name.into(),
            generated: false,
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments,
            user: "guest".into(),
            home,
            members: members.to_vec(),
            offline_members: Vec::new(),
        };
        state.apply(Command::DeclareQueue(declare)).expect("declare queue");
    }

    fn declare_in_journal(state: &mut State, journal: &str, name: &str) {
        let mut arguments = FieldTable::default();
        arguments.insert("x-journal".into(), AMQPValue::LongString(journal.into()));
        let declare = DeclareQueue {
            vhost: "/".into(),
            name: name.into(),
            generated: false,
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments,
            user: "guest".into(),
            home: B,
            members: Vec::new(),
            offline_members: Vec::new(),
        };
        state.apply(Command::DeclareQueue(declare)).expect("declare queue");
    }

    #[test]
    fn recovery_keeps_local_queues_and_replaces_the_rest() {
        let mut state = State::new();
        state.apply(Command::PutVhost(Vhost::named("/"))).expect("create vhost");
        for node in [A, B, C] {
            state.apply(Command::PutNode(put_node(node, 4, &[node.0]))).expect("register node");
        }
        declare(&mut state, "mine", A, &[]);
        declare(&mut state, "theirs", B, &[]);
        declare(&mut state, "shared", B, &[A, B, C]);
        declare(&mut state, "damaged", B, &[A, B, C]);
        declare(&mut state, "elsewhere", B, &[B, C]);
        // Node A has a copy of journal "pair", but not of journal "far".
        for (name, uid, node, backup) in [("pair", "1", B, A), ("far", "2", B, C)] {
            let create = JournalChange::Create {
                name: name.into(),
                uid: uid.repeat(32).into(),
                node: node.0,
                backup: backup.0,
                incarnation: 5,
            };
            state.apply(Command::ChangeJournal(create)).expect("create journal");
            declare_in_journal(&mut state, name, &format!("in-{name}"));
        }
        let id = |state: &State, name: &str| state.queue("/", name).map(|queue| queue.id);
        let shared = id(&state, "shared");
        let plan = RecoveryPlan::new(&state, A, |queue| {
            if Some(queue) == shared { Ok(()) } else { Err("unusable".into()) }
        });
        let lost: Vec<&str> = plan.lost.iter().map(|(queue, _)| &*queue.name).collect();
        assert_eq!(lost.len(), 4, "{lost:?}");
        let before = state.clone();
        for command in plan.commands(put_node(A, 5, &[1, 7]), 99) {
            state.apply(command).expect("apply recovery command");
        }
        assert_eq!(state.cluster_id(), 99);
        let nodes: Vec<(NodeId, u64)> = state.nodes().map(|node| (node.id, node.boot)).collect();
        assert_eq!(nodes, [(A, 5)]);
        for (name, is_kept) in [
            ("mine", true),
            ("shared", true),
            ("theirs", false),
            ("damaged", false),
            ("elsewhere", false),
            ("in-pair", true),
            ("in-far", false),
        ] {
            let queue = state.queue("/", name).expect("the queue exists");
            assert_eq!(Some(queue.id) == id(&before, name), is_kept, "{name}");
            assert!(is_kept || queue.is_local_to(A) || queue.nodes().eq([A]), "{name}");
        }
        assert!(state.queue("/", "in-far").unwrap().arguments.inner().get("x-journal").is_none());
        let journal = state.journal("pair").expect("this node has a copy");
        assert_eq!((journal.node, journal.backup, journal.paired), (A, NodeId(0), true));
        // The register belonged to the previous cluster ID, so the copy is blocked.
        assert!(state.coordination_view(&journal.uid).register.is_none());
        assert!(state.journal("far").is_none());
        let queue = state.queue("/", "shared").expect("the queue is kept");
        assert_eq!(queue.nodes().collect::<Vec<_>>(), [A]);
        assert_eq!(queue.members[0].stage, metadata::objects::member::MemberStage::Started);
    }
}
