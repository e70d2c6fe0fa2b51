//! A journal that is open on its active node, with its queues and their shard.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster::metadata_store::MetadataStore;
use cluster::resource_alarms::ResourceAlarms;
use journal::error::OpenError;
use journal::handle::JournalHandle as _;
use journal::journal::Journal;
use journal::op::Op;
use journal::recovery::Recovery;
use journal_activation::file::JournalUid;
use journal_activation::replication::sender::Limits;
use metadata::objects::Name;
use metadata::state::State;
use model::id::{KeyspaceId, QueueId, Seq};
use model::sequencing::NodeBoot;
use model::time::Millis;
use queue_classic::ClassicQueue;
use queue_classic::local_queues::ClassicQueues;
use queue_shard::Shard;
use queue_shard::body_cache::MemoryUsage;
use queue_shard::command::{Batch, Command};
use queue_shard::context::{ReaperRequest, ShardConfig, ShardContext};
use queue_shard::inbox::Inbox;
use queue_shard::router::Router;
use queue_shard::rpc::transport::QueueTransport;
use queue_shard::shards::Shards;
use queue_shard::spec::QueueSpec;
use queue_shard::totals::Totals;
use runtime::disk;
use runtime::{clock, critical_task, task};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use crate::cluster_handle::PairClusterHandle;
use crate::config::JournalConfig;
use crate::driver::Input;
use crate::io_progress::{IoProgress, MonitoredDisk};
use crate::lease_deadline::LeaseDeadline;
use crate::listener::JournalListener;
use crate::registry::PairRegistry;
use crate::replicated_journal::ReplicatedJournal;
use crate::replicated_journal::reader::Reader;
use crate::storage::{self, JournalDir, JournalStore, OpenFailure};
use crate::transport::{PairSession, PairTransport};

/// Each term has its own range of `2^TERM_BITS` sequence numbers. A message can be delivered before
/// it is stored and then be lost in a failover. If its sequence number were reused, a late
/// acknowledgement would settle another message.
pub(crate) const TERM_BITS: u32 = 40;

/// How often closing checks whether the other references to the journal have been dropped.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Node services and settings used by journal drivers and their shards.
#[derive(Debug, Clone)]
pub struct PairContext {
    pub local: NodeBoot,
    pub transport: Arc<dyn PairTransport>,
    pub cluster: Arc<dyn QueueTransport>,
    pub data_dir: PathBuf,
    pub metadata: Arc<MetadataStore>,
    pub router: Arc<Router>,
    pub shards: Arc<Shards>,
    pub pairs: Arc<PairRegistry>,
    pub totals: Arc<Totals>,
    pub reaper_requests: UnboundedSender<(QueueId, ReaperRequest)>,
    pub failed: watch::Sender<Option<String>>,
    pub alarms: Arc<ResourceAlarms>,
    pub body_budget: MemoryUsage,
    /// See [`ShardContext::resident_messages`].
    pub resident_messages: usize,
    pub consumer_window: u32,
    pub memory: runtime::memory::MemoryBudget,
    pub publish_timeout: Millis,
    pub settings: JournalConfig,
    /// Shared by all journals of the node.
    pub sync_tracker: journal::position::SyncTracker,
}

/// Opens the journal in directory `data`. Blocks.
pub(crate) fn open_journal(
    cx: &PairContext,
    name: &str,
    data: PathBuf,
    io_progress: &IoProgress,
) -> Result<(Journal, Recovery, Arc<JournalListener>), OpenFailure> {
    let listener = Arc::new(JournalListener::new(name, cx.failed.clone(), Arc::clone(&cx.alarms)));
    let position_file = crate::dir::position_file(&data);
    let mut options = cx.settings.options(data, position_file);
    options.sync_tracker = cx.sync_tracker.clone();
    let disk = Arc::new(MonitoredDisk { disk: disk::current(), io_progress: io_progress.clone() });
    let (journal, recovery) = Journal::open(options, disk, Arc::clone(&listener) as _)
        .map_err(|error| on_open_error(cx, name, &error))?;
    Ok((journal, recovery, listener))
}

/// Classifies an open error, and stops the node on any I/O error other than resource exhaustion.
///
/// An I/O error may be transient, so it must not leave an intact copy waiting for an operator. The
/// node stops instead, as it does after a failed write.
pub fn on_open_error(cx: &PairContext, name: &str, error: &OpenError) -> OpenFailure {
    let reason = error.to_string();
    let OpenError::Io { source, .. } = error else { return OpenFailure::other(reason) };
    let failure = OpenFailure::io(source, reason);
    if !failure.disk_full {
        let reason = &failure.reason;
        tracing::error!(journal = name, %reason, "failed to open the journal; stopping the node");
        cx.failed.send_replace(Some(reason.clone()));
    }
    failure
}

/// A recovered journal on the node that serves it or is about to.
#[derive(Debug)]
pub(crate) struct ActiveJournal {
    uid: JournalUid,
    pub(crate) replicated: Arc<ReplicatedJournal>,
    inbox: Arc<Inbox>,
    /// The recovered queues, until they move into the shard.
    queues: Vec<ClassicQueue>,
    /// The recovered keyspaces that belong to none of the journal's queues.
    orphaned: BTreeSet<KeyspaceId>,
    task: Option<JoinHandle<()>>,
    listener: Arc<JournalListener>,
    repair_task: Option<JoinHandle<Option<()>>>,
}

impl ActiveJournal {
    /// Recovers the journal and restores its queues without serving them. Blocks.
    pub(crate) fn open(
        cx: &PairContext,
        uid: JournalUid,
        name: &Name,
        dir: &dyn JournalDir,
        io_progress: &IoProgress,
        deadline: Arc<LeaseDeadline>,
        driver: UnboundedSender<Input>,
    ) -> Result<Self, OpenFailure> {
        let (journal, recovery, listener) = dir.open(cx, name, io_progress)?;
        let inbox = Arc::<Inbox>::default();
        inbox.set_paused(true);
        // From here on, changes to the journal's queues are buffered in the inbox.
        let specs = cx.metadata.with_locked_state(|state| {
            cx.pairs.register_inbox(uid, Arc::clone(&inbox));
            let queues = state.queues_in_journal(name);
            let defaults = cx.metadata.local_node.queue_defaults;
            queues.map(|queue| QueueSpec::new(state, queue, defaults)).collect::<Vec<_>>()
        });
        let now = clock::now();
        let keyspaces = recovery.keyspaces();
        let highest: BTreeMap<KeyspaceId, Seq> =
            keyspaces.iter().map(|summary| (summary.keyspace, summary.highest_seq)).collect();
        let mut queues = BTreeMap::new();
        for spec in specs {
            let keyspace = KeyspaceId::from(spec.id);
            let next = highest.get(&keyspace).map_or(Seq(1), |highest| highest.next());
            queues.insert(keyspace, ClassicQueue::for_recovery(spec, next, None, now));
        }
        let stored = keyspaces.iter().filter(|summary| summary.records > 0);
        let orphaned = stored
            .map(|it| it.keyspace)
            .filter(|keyspace| !queues.contains_key(keyspace))
            .collect();
        let mut spilled = Vec::new();
        for queue in queues.values_mut() {
            queue.recover(&recovery, &mut spilled).map_err(OpenFailure::other)?;
        }
        drop(recovery);
        if !spilled.is_empty() {
            journal.submit(spilled);
        }
        let queues: Vec<ClassicQueue> = queues.into_values().collect();
        let messages: u64 = queues.iter().map(ClassicQueue::ready).sum();
        tracing::info!(journal = %name, queues = queues.len(), messages, "restored the journal's queues");
        let replicated = ReplicatedJournal::new(
            journal,
            listener.watch_durable(),
            deadline,
            Arc::clone(&inbox),
            Arc::clone(&cx.transport),
            driver,
        );
        let replicated = Arc::new(replicated);
        listener.attach(Arc::downgrade(&replicated));
        Ok(Self {
            uid,
            replicated,
            inbox,
            queues,
            orphaned,
            task: None,
            listener,
            repair_task: None,
        })
    }

    /// Starts replication to an accepted backup.
    pub(crate) fn attach(&self, cx: &PairContext, name: &Name, session: PairSession) {
        let backup_timeout = Millis::from(cx.settings.backup_timeout);
        let limits = Limits { backup_timeout, ..Limits::DEFAULT };
        // Every queue that can already submit operations is in this metadata state.
        self.replicated.attach(session, limits, &cx.memory.pair_backlogs, || {
            cx.metadata.with_locked_state(|state| {
                let queues = state.queues_in_journal(name);
                queues.map(|queue| KeyspaceId::from(queue.id)).collect::<Vec<_>>()
            })
        });
    }

    /// Starts repairing the records that the journal has reported as damaged. After damage of
    /// unknown extent, the journal identifies the affected records itself.
    pub(crate) fn repair_damage(&mut self) {
        if self.repair_task.as_ref().is_none_or(JoinHandle::is_finished)
            && let Some(records) = self.listener.take_damage()
        {
            self.repair_task = Some(task::spawn(Reader::new(&self.replicated).repair_all(records)));
        }
    }

    /// Starts the shard that serves the queues, in the term assigned by the metadata group.
    pub(crate) fn serve(&mut self, cx: &PairContext, deadline: &Arc<LeaseDeadline>, term: u64) {
        let state = cx.metadata.state();
        let journal = state.journal_by_uid(&self.uid.to_string());
        self.drop_orphaned_keyspaces(
            &state,
            journal.map_or(Some(u64::MAX), |journal| journal.last_adopted_queue),
        );
        let cluster = Arc::new(PairClusterHandle {
            inner: Arc::clone(&cx.cluster),
            shards: Arc::clone(&cx.shards),
            deadline: Arc::clone(deadline),
            term,
            held: parking_lot::Mutex::default(),
        });
        let mut shard_cx = ShardContext::new(ShardConfig {
            totals: Arc::clone(&cx.totals),
            budget: cx.body_budget,
            resident_messages: cx.resident_messages,
            consumer_window: cx.consumer_window,
            memory: cx.memory.clone(),
            journal: Arc::clone(&self.replicated) as _,
            inbox: Arc::clone(&self.inbox),
            shards: Arc::clone(&cx.shards),
            router: Arc::clone(&cx.router),
            cluster: Arc::clone(&cluster) as _,
            publish_timeout: cx.publish_timeout,
            ack_delay: Millis::from(cx.settings.sync_delay),
            reaper_requests: cx.reaper_requests.clone(),
        });
        let queues = std::mem::take(&mut self.queues);
        let queues = ClassicQueues::new(&mut shard_cx, Arc::clone(&cluster) as _, queues)
            .with_base_seq(Seq(term << TERM_BITS))
            .paired(&shard_cx);
        let shard = Shard::new(shard_cx, queues);
        let shard = cluster.run_under_lease(Arc::clone(&self.inbox), shard.run());
        self.task = Some(critical_task::spawn_critical("journal shard", &cx.failed, shard));
    }

    /// Drops the messages of queues that were deleted or converted while no node served the journal.
    /// `state` must
    /// include the command that started the term.
    fn drop_orphaned_keyspaces(&mut self, state: &State, last_adopted_queue: Option<u64>) {
        // An interrupted move leaves records of a queue that still exists in the node's journal.
        let (unknown, deleted): (Vec<_>, Vec<_>) = std::mem::take(&mut self.orphaned)
            .into_iter()
            .filter(|it| {
                state.queue_by_id(QueueId(it.0)).is_none_or(|queue| queue.has_raft_group())
            })
            .partition(|keyspace| Some(keyspace.0) <= last_adopted_queue);
        let uid = self.uid;
        if !unknown.is_empty() {
            tracing::warn!(
                %uid, keyspaces = unknown.len(),
                "journal contains messages of unknown queues; keeping them"
            );
        }
        if !deleted.is_empty() {
            let keyspaces = deleted.len();
            tracing::info!(%uid, keyspaces, "dropping the messages of deleted queues");
            self.replicated
                .submit(deleted.into_iter().map(|keyspace| Op::Drop { keyspace }).collect());
        }
    }

    /// Stops the shard, waits for the remaining short-lived references to the journal, and closes
    /// it cleanly.
    pub(crate) async fn close(self, name: &str, pairs: &PairRegistry) {
        let Self { uid, replicated, inbox, task, .. } = self;
        pairs.unregister_inbox(uid);
        if let Some(task) = task {
            // A shard that has lost its lease ends without replying.
            let (reply_tx, _reply_rx) = oneshot::channel();
            inbox.post(Batch::single(Command::Stop { reply_tx }));
            drop(task.await);
        }
        inbox.close();
        close_journal(name, into_unique(replicated).await.into_journal()).await;
    }
}

/// Waits until the other references, which must be short-lived, have been dropped.
pub(crate) async fn into_unique<T>(mut shared: Arc<T>) -> T {
    loop {
        match Arc::try_unwrap(shared) {
            Ok(value) => return value,
            Err(still_used) => shared = still_used,
        }
        tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
    }
}

/// Closes a journal on a blocking thread.
pub(crate) async fn close_journal(name: &str, journal: Box<dyn JournalStore>) {
    match task::spawn_blocking(move || journal.close()).await {
        Ok(Ok(())) => {}
        // Records that were waiting for disk space were never confirmed.
        Ok(Err(error)) if storage::is_resource_exhausted(&error) => {
            tracing::warn!(
                journal = name, %error,
                "closed the journal without writing its unconfirmed records: the disk is full"
            );
        }
        Ok(Err(error)) => tracing::error!(
            journal = name, %error,
            "failed to close the journal cleanly"
        ),
        Err(error) => {
            tracing::error!(
                journal = name, %error,
                "task closing the journal panicked or was cancelled"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use journal::op::{Payload, PutClass, RecordMeta};
    use journal_activation::gate::ConfirmGate;
    use model::id::NodeId;

    use super::*;
    use crate::dir::FsJournalDir;
    use crate::fixture::{NullTransport, isolated_pair_context};

    #[tokio::test]
    async fn messages_of_a_deleted_queue_are_dropped_unless_it_predates_an_adoption() {
        let local = NodeBoot { node: NodeId(1), boot: 1 };
        let cx = isolated_pair_context(local, Arc::new(NullTransport));
        let (tmp, uid, name) = (tempfile::tempdir().unwrap(), JournalUid(7), Name::from("j"));
        let (dir, io) =
            (FsJournalDir::open(tmp.path(), &name, uid).unwrap(), IoProgress::default());
        let (journal, ..) = open_journal(&cx, &name, dir.data_path(), &io).unwrap();
        journal.submit(vec![Op::Put {
            keyspace: KeyspaceId(1500),
            seq: Seq(1),
            class: PutClass::Bulk,
            meta: RecordMeta::default(),
            payload: Payload::Bytes(Bytes::from_static(b"x")),
        }]);
        journal.close().unwrap();
        for (last_adopted_queue, is_dropped) in [(1500, false), (1499, true)] {
            let (deadline, driver) =
                (Arc::<LeaseDeadline>::default(), tokio::sync::mpsc::unbounded_channel().0);
            deadline.set_unlimited();
            let mut active =
                ActiveJournal::open(&cx, uid, &name, &dir, &io, Arc::clone(&deadline), driver)
                    .unwrap();
            active.replicated.set_gate(ConfirmGate::LocalOnly);
            active.drop_orphaned_keyspaces(&cx.metadata.state(), Some(last_adopted_queue));
            active.close(&name, &cx.pairs).await;
            assert_eq!(dir.inspect().unwrap().is_empty, is_dropped, "{last_adopted_queue}");
        }
    }
}
