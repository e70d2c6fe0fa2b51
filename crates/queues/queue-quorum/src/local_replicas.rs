//! Starts and deletes the local replicas of quorum queues. Operations on the same queue run in
//! submission order.
//!
//! A replica that is recorded as started but whose data is missing or corrupt is *lost*. It is not
//! started, because it could vote twice in a term or lack entries that it acknowledged. It is
//! reported as lost until its member record is removed.
//!
//! The only member of a queue salvages its damaged log instead, as does the survivor of a forced
//! shrink.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use journal::handle::JournalHandle;
use journal::op::Op;
use metadata::objects::member::MemberStage;
use metadata::state::State;
use model::id::{KeyspaceId, NodeId, QueueId};
use parking_lot::Mutex;
use peer::responder::Responder;
use raft::api::StateMachine;
use raft::bootstrap::Bootstrap;
use raft::group::GroupId;
use raft::host::{FailureDetection, Host, StartError};
use raft::offline::LogEnd;
use raft::recovered::RecoveredLog;
use raft::salvage::StoredLog;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::conversion::ConvertedLog;
use crate::replica_host::ReplicaSpec;
use crate::restore::{RecordRequest, RestoreSources, encode_response};
use crate::salvage::salvage;

/// Durably records the description of a data loss for the operator. May block.
pub type RecordLoss = Arc<dyn Fn(&str) -> io::Result<()> + Send + Sync>;

/// A replica that has not been started, so that its records are unchanged.
struct StoredReplica {
    state_machine: Arc<dyn StateMachine>,
    log: StoredLog,
}

/// Shared handle to the quorum queue replicas on this node.
#[derive(Clone)]
pub struct LocalReplicas(Arc<Inner>);

struct Inner {
    host: Host,
    journal: Arc<dyn JournalHandle>,
    /// Raft state read from the journal for replicas that have not started yet.
    recovered: Mutex<BTreeMap<KeyspaceId, RecoveredLog>>,
    /// Keyspaces that belonged to no known queue at startup.
    orphaned: Mutex<Vec<KeyspaceId>>,
    tasks: Mutex<TaskChains>,
    /// Lost replicas, each with the reason why it cannot start.
    lost: Mutex<BTreeMap<QueueId, String>>,
    /// The lost replicas that still have records.
    salvageable: Mutex<BTreeMap<QueueId, StoredReplica>>,
    record_loss: RecordLoss,
}

/// The most recent task of each queue. Each task awaits its predecessor.
#[derive(Default)]
struct TaskChains {
    last: BTreeMap<QueueId, JoinHandle<()>>,
    /// Size of `last` above which finished tasks are removed.
    prune_threshold: usize,
}

impl fmt::Debug for LocalReplicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalReplicas")
            .field("lost", &self.0.lost.lock().len())
            .finish_non_exhaustive()
    }
}

impl LocalReplicas {
    pub fn new(host: Host, journal: Arc<dyn JournalHandle>, record_loss: RecordLoss) -> Self {
        let (recovered, orphaned, tasks, lost, salvageable) = Default::default();
        Self(Arc::new(Inner {
            host,
            journal,
            recovered,
            orphaned,
            tasks,
            lost,
            salvageable,
            record_loss,
        }))
    }

    /// Keeps Raft state read from the journal until the replicas start.
    pub fn add_recovered(&self, logs: impl IntoIterator<Item = (KeyspaceId, RecoveredLog)>) {
        self.0.recovered.lock().extend(logs);
    }

    /// Begins the log with which a converted queue will start in the unused `keyspace`.
    pub fn new_log(&self, keyspace: KeyspaceId) -> ConvertedLog {
        ConvertedLog(StoredLog::new(self.0.host.clone(), keyspace, RecoveredLog::default()))
    }

    /// Registers keyspaces that belong to no known queue. They are not deleted yet, because
    /// the local metadata may be stale.
    pub fn set_orphaned_keyspaces(&self, keyspaces: Vec<KeyspaceId>) {
        *self.0.orphaned.lock() = keyspaces;
    }

    /// Drops the keyspaces that belonged to no known queue at startup, unless a queue in `state`
    /// uses them. `state` must include all commands committed before this boot.
    pub fn drop_orphaned_keyspaces(&self, state: &State, local_id: NodeId) {
        let mut keyspaces = std::mem::take(&mut *self.0.orphaned.lock());
        if keyspaces.is_empty() {
            return;
        }
        let used: BTreeSet<KeyspaceId> =
            state.all_queues().filter_map(|queue| queue.keyspace(local_id)).collect();
        keyspaces.retain(|keyspace| !used.contains(keyspace));
        if !keyspaces.is_empty() {
            tracing::info!(
                keyspaces = keyspaces.len(),
                "dropping orphaned keyspaces of deleted queues"
            );
            let mut recovered = self.0.recovered.lock();
            for keyspace in &keyspaces {
                recovered.remove(keyspace);
            }
            drop(recovered);
            self.0
                .journal
                .submit(keyspaces.into_iter().map(|keyspace| Op::Drop { keyspace }).collect());
        }
    }

    /// Removes and returns the recovered state of `keyspace`, or an empty state if there is none.
    fn take_recovered(&self, keyspace: KeyspaceId) -> RecoveredLog {
        self.0.recovered.lock().remove(&keyspace).unwrap_or_default().with_keyspace(keyspace)
    }

    /// Starts a replica. `bootstrap` provides the initial group state if the journal has none.
    pub fn start(
        &self,
        queue: QueueId,
        state_machine: Arc<dyn StateMachine>,
        spec: ReplicaSpec,
        bootstrap: Bootstrap,
    ) {
        let ReplicaSpec { keyspace, stage, .. } = spec;
        let this = self.clone();
        self.spawn_ordered(queue, async move {
            let recovered =
                this.take_recovered(keyspace).with_bootstrap(bootstrap).with_vote_restored();
            if matches!(stage, MemberStage::Started | MemberStage::SoleSurvivor)
                && recovered.is_empty()
            {
                let reason = if spec.is_only_member {
                    "replica data is missing and has no other copy; delete the queue and declare \
                     it again"
                } else {
                    "replica data is missing"
                };
                return this.mark_lost(queue, &spec, reason.into());
            }
            let has_records = !recovered.is_empty();
            let mut log = StoredLog::new(this.0.host.clone(), keyspace, recovered);
            let reason = if stage == MemberStage::Lost {
                "recorded as lost; the leader replaces it automatically".to_owned()
            } else if let Some(damage) = log.find_damage().await {
                // The local metadata may be stale, so the log must agree that no other copy exists.
                if spec.is_sole_survivor()
                    || (spec.is_only_member && log.proves_sole_membership().await.unwrap_or(false))
                {
                    return this.salvage(queue, &spec, StoredReplica { state_machine, log }).await;
                }
                format!("the Raft log is damaged: {damage}")
            } else {
                return this.start_group(queue, &spec, StoredReplica { state_machine, log }).await;
            };
            if has_records {
                this.0.salvageable.lock().insert(queue, StoredReplica { state_machine, log });
            }
            this.mark_lost(queue, &spec, reason);
        });
    }

    async fn start_group(&self, queue: QueueId, spec: &ReplicaSpec, replica: StoredReplica) {
        let StoredReplica { state_machine, log } = replica;
        let recovered = log.into_recovered().with_address(spec.group);
        let (host, group) = (&self.0.host, GroupId::from(queue));
        match host.start(group, FailureDetection::Supervised, state_machine, recovered).await {
            Ok(()) if spec.is_sole_survivor() => self.force_shrink(queue, spec).await,
            Ok(()) => {}
            Err(error @ StartError::ShuttingDown(_)) => tracing::debug!(%queue, %error),
            Err(error) => self.mark_lost(queue, spec, error.to_string()),
        }
    }

    /// Starts a damaged replica with its readable messages, as the only member.
    async fn salvage(&self, queue: QueueId, spec: &ReplicaSpec, mut replica: StoredReplica) {
        let loss = format!("the log of queue '{}' in vhost '{}' is damaged", spec.name, spec.vhost);
        let record_loss = Arc::clone(&self.0.record_loss);
        let result = match runtime::task::spawn_blocking(move || record_loss(&loss)).await {
            Ok(Ok(())) => Box::pin(salvage(&mut replica.log, &spec.settings)).await,
            Ok(Err(error)) => Err(error),
            Err(_) => return,
        };
        let messages = match result {
            Ok(messages) => messages,
            Err(error) => {
                let reason = format!("failed to salvage the log ({error}); a restart retries");
                return self.mark_lost(queue, spec, reason);
            }
        };
        tracing::error!(
            queue = %spec.name, vhost = %spec.vhost, messages,
            "salvaged a damaged quorum queue; the messages in damaged records are lost, and \
             settled messages may be delivered again"
        );
        self.0.lost.lock().remove(&queue);
        self.0.host.damaged_keyspaces().remove(spec.keyspace);
        Box::pin(self.start_group(queue, spec, replica)).await;
        // A forced shrink waits for a leader. If this fails, the supervisor holds the election.
        drop(self.0.host.campaign(GroupId::from(queue)).await);
    }

    /// Returns whether the local replica of `queue` is lost, but a forced shrink can salvage it.
    pub fn can_salvage(&self, queue: QueueId) -> bool {
        self.0.salvageable.lock().contains_key(&queue)
    }

    /// Returns the last log entry of a lost replica that has records.
    pub fn stored_end(&self, queue: QueueId) -> Option<LogEnd> {
        self.0.salvageable.lock().get(&queue)?.log.end()
    }

    /// Durably copies the records that the local replica cannot read from `sources`.
    pub async fn restore(&self, sources: RestoreSources) -> io::Result<()> {
        let (this, queue) = (self.clone(), sources.queue);
        let (sender, receiver) = oneshot::channel();
        self.spawn_ordered(queue, async move {
            let stored = this.0.salvageable.lock().remove(&queue);
            let result = if let Some(mut replica) = stored {
                let restored = Box::pin(sources.restore_stored(&mut replica.log)).await;
                let synced = replica.log.sync().await;
                this.0.salvageable.lock().insert(queue, replica);
                restored.and(synced)
            } else if let Some(keyspace) = this.0.host.keyspace(GroupId::from(queue)) {
                Box::pin(sources.restore_running(keyspace, |_| true, None)).await
            } else {
                Ok(())
            };
            drop(sender.send(result));
        });
        receiver.await.map_err(io::Error::other)?
    }

    /// Serves [`Self::restore`] on another node, whether or not the local replica runs.
    pub(crate) fn serve_record(
        &self,
        request: RecordRequest,
        (vhost, name): (Arc<str>, Arc<str>),
        responder: Responder,
    ) {
        let RecordRequest { queue, keyspace, record } = request;
        let this = self.clone();
        self.spawn_ordered(queue, async move {
            let (host, group) = (&this.0.host, GroupId::from(queue));
            let found = if host.keyspace(group) == Some(keyspace) {
                record.find_running(host, group)
            } else {
                let stored = this.0.salvageable.lock();
                let replica =
                    stored.get(&queue).filter(|replica| replica.log.keyspace() == keyspace);
                replica.and_then(|replica| record.find_stored(&replica.log))
            };
            let Some((header, position)) = found else { return responder.send(Bytes::new()) };
            match host.read_record(keyspace, position).await {
                Ok(Some(payload)) => responder.send(encode_response(header, &payload)),
                Ok(None) => responder.send(Bytes::new()),
                Err(error) => tracing::warn!(
                    %vhost, queue = %name, %error,
                    "failed to read a record for another member; check this node's disk"
                ),
            }
        });
    }

    /// Changes the group address of `queue`. The survivor of a forced shrink also becomes the only
    /// member.
    pub fn set_address(&self, queue: QueueId, spec: ReplicaSpec) {
        let this = self.clone();
        self.spawn_ordered(queue, async move {
            if spec.is_sole_survivor() {
                let stored = this.0.salvageable.lock().remove(&queue);
                match stored {
                    Some(replica) => this.salvage(queue, &spec, replica).await,
                    None => this.force_shrink(queue, &spec).await,
                }
            } else if let Err(error) = this.0.host.set_address(GroupId::from(queue), spec.group) {
                tracing::info!(queue = %spec.name, vhost = %spec.vhost, %error,
                    "failed to change the Raft group address");
            }
        });
    }

    async fn force_shrink(&self, queue: QueueId, spec: &ReplicaSpec) {
        match self.0.host.force_shrink(GroupId::from(queue), spec.group).await {
            Ok(()) => tracing::warn!(
                queue = %spec.name, vhost = %spec.vhost,
                "force-shrank quorum queue to the local member; messages stored only on other \
                 members are lost"
            ),
            Err(error) => {
                tracing::error!(queue = %spec.name, vhost = %spec.vhost, %error,
                    "failed to force-shrink quorum queue to the local member");
            }
        }
    }

    /// Stops a replica and drops its keyspace.
    pub fn delete(&self, queue: QueueId, keyspace: KeyspaceId) {
        let this = self.clone();
        self.spawn_ordered(queue, async move {
            let group = GroupId::from(queue);
            let Inner { host, journal, recovered, lost, .. } = &*this.0;
            lost.lock().remove(&queue);
            this.0.salvageable.lock().remove(&queue);
            if host.role(group).is_some() {
                host.delete(group).await;
            } else {
                recovered.lock().remove(&keyspace);
                journal.submit(vec![Op::Drop { keyspace }]);
            }
        });
    }

    /// Returns why the local replica of `queue` cannot start, or `None` if it is not lost.
    pub fn lost_reason(&self, queue: QueueId) -> Option<String> {
        self.0.lost.lock().get(&queue).cloned()
    }

    pub fn lost_queues(&self) -> Vec<QueueId> {
        self.0.lost.lock().keys().copied().collect()
    }

    fn mark_lost(&self, queue: QueueId, spec: &ReplicaSpec, reason: String) {
        tracing::error!(
            queue = %spec.name, vhost = %spec.vhost, reason,
            "local quorum queue member is lost; it neither votes nor serves until it is replaced"
        );
        self.0.lost.lock().insert(queue, reason);
        self.0.host.damaged_keyspaces().insert(spec.keyspace);
    }

    fn spawn_ordered(&self, queue: QueueId, work: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.0.tasks.lock();
        let previous = tasks.last.remove(&queue);
        let task = runtime::task::spawn(async move {
            if let Some(previous) = previous {
                // A join error means that the task was cancelled during shutdown.
                drop(previous.await);
            }
            work.await;
        });
        tasks.last.insert(queue, task);
        if tasks.last.len() > tasks.prune_threshold {
            tasks.last.retain(|_, task| !task.is_finished());
            tasks.prune_threshold = (tasks.last.len() * 2).max(1024);
        }
    }
}
