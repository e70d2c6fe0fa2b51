//! Brings a node back into its cluster after its journal has lost data.
//!
//! Any Raft log on the node may lack votes and entries that it acknowledged, so none may be used.
//! The node keeps its identity, and with it its classic queues and its copies of named journals.
//!
//! 1. The other nodes remove it from the metadata group, without its vote.
//! 2. It discards its metadata log and joins again as a learner.
//! 3. It records its quorum queue members as lost, and their leaders replace them.
//!
//! If the journal is complete and only records of the metadata log are unreadable, the quorum queue
//! members have all their votes and entries, and step 3 is skipped.
//!
//! This happens before any queue starts. After a crash it is repeated from the first step.

use std::time::Duration;

use futures_util::future::try_join_all;
use journal::op::Op;
use metadata::command::{Command, MemberRef};
use metadata::objects::member::MemberStage;
use metadata::objects::queue::Queue;
use model::id::{NodeId, Seq};
use raft::change::MembershipChange;
use raft::recovered::RecoveredLog;

use crate::controller::RETRY_INTERVAL;
use crate::formation::FormationRequest;
use crate::metadata_store::MetadataStore;
use crate::{Cluster, METADATA_GROUP, MetadataGroup, identity};

/// Reported in the log and by the HTTP API during a resync.
pub const STATUS_MESSAGE: &str = "this node's journal has lost data; the node does not vote or \
    serve until it has resynchronised, which needs a majority of the cluster without this node";

/// How often the log repeats why the node is waiting.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A failure that ends a resync. All other failures are retried.
#[derive(Debug, thiserror::Error)]
pub enum ResyncError {
    #[error(transparent)]
    Start(#[from] raft::host::StartError),
    #[error(transparent)]
    Identity(#[from] identity::IdentityError),
}

/// Whether another node may have the log of a quorum queue. If not, the local member is kept.
///
/// Unstarted members count, because a member receives the log before it is recorded as started.
fn has_other_copy(queue: &Queue, local_id: NodeId) -> bool {
    queue.members.iter().any(|member| member.node != local_id && member.stage != MemberStage::Lost)
}

impl Cluster {
    /// Runs the steps in the module docs, for as long as it takes. `highest` is the highest
    /// sequence number in the metadata group's keyspace, and `has_lost_data` is false if the
    /// journal is complete.
    pub async fn resync(&self, highest: Seq, has_lost_data: bool) -> Result<(), ResyncError> {
        let group = &self.metadata_group;
        let (metadata, keyspace) = (&*group.replica.metadata, METADATA_GROUP.keyspace());
        tracing::warn!("{STATUS_MESSAGE}");
        retry(|| self.send_to_leader(group, FormationRequest::Leave)).await;

        // Kept until now, because `recover-metadata` may need it if there is no majority.
        self.journal.submit(vec![Op::Release { keyspace, first: Seq(0), last: highest }]);
        self.start_metadata_group(RecoveredLog::new(highest)).await?;
        // The start of the log may name this node as the only voter.
        self.host.set_election_timer(METADATA_GROUP, false).await;
        retry(|| self.send_to_leader(group, FormationRequest::Join { name: self.name.clone() }))
            .await;
        self.host.set_election_timer(METADATA_GROUP, true).await;
        retry(|| catch_up(metadata)).await;
        if has_lost_data {
            retry(|| mark_members_lost(metadata)).await;
        }

        // The next boot must see those commands as committed before it starts any replica.
        let written = self.journal.submit(Vec::new());
        self.journal.request_sync();
        metadata.wait_durable(written).await;
        group
            .identity
            .update(|identity| {
                (identity.resync, identity.metadata_damaged) = (false, false);
            })
            .await?;
        tracing::info!(replacing_queue_members = has_lost_data, "resynchronised the metadata");
        Ok(())
    }

    pub(crate) async fn send_to_leader(
        &self,
        group: &MetadataGroup,
        request: FormationRequest,
    ) -> Result<(), String> {
        let peers = self.poll_peers(&group.configured_peers).await;
        let leader = peers.iter().find_map(|peer| peer.status.as_ref()?.leader);
        match leader.ok_or("the other nodes have no metadata leader")? {
            // The response to a join was lost, and this node has been elected since.
            leader if leader == self.local.node && self.is_metadata_leader() => Ok(()),
            leader => self.send_formation_request(leader, &request).await,
        }
    }

    /// On the leader: removes `node` from the metadata group, and returns once that is committed.
    pub(super) async fn remove_for_resync(&self, node: NodeId) -> Result<(), String> {
        // A deposed leader may have an outdated membership.
        self.host.read_index(METADATA_GROUP).await.map_err(|error| error.to_string())?;
        let status = self.host.status(METADATA_GROUP).ok_or("the metadata group has stopped")?;
        if status.members.iter().any(|member| member.node == node) {
            tracing::warn!(
                node = %self.peer_name(node),
                "a node has lost journal data; removing its metadata vote until it has \
                 resynchronised"
            );
            self.change_metadata_members(MembershipChange::Remove(node))
                .await
                .map_err(|error| error.to_string())
        } else if status.is_changing {
            Err("a membership change is in progress".into())
        } else {
            Ok(())
        }
    }
}

async fn catch_up(metadata: &MetadataStore) -> Result<(), String> {
    // Once this empty command is applied, the local state includes all earlier commands.
    let result = metadata.submit(Command::barrier()).await;
    result.map(drop).map_err(|refusal| refusal.text)
}

async fn mark_members_lost(metadata: &MetadataStore) -> Result<(), String> {
    let (state, local_id) = (metadata.state(), metadata.local_id());
    let mut pending = Vec::new();
    for queue in state.all_queues().filter(|queue| has_other_copy(queue, local_id)) {
        if let Some(member) =
            queue.member(local_id).filter(|member| member.stage != MemberStage::Lost)
        {
            pending.push(metadata.submit(Command::MemberLost(MemberRef::new(queue.id, member))));
        }
    }
    try_join_all(pending).await.map(drop).map_err(|refusal| refusal.text)
}

async fn retry<F: Future<Output = Result<(), String>>>(step: impl Fn() -> F) {
    let mut last_logged = tokio::time::Instant::now();
    while let Err(reason) = step().await {
        if last_logged.elapsed() >= LOG_INTERVAL {
            last_logged = tokio::time::Instant::now();
            tracing::warn!(
                %reason,
                "{STATUS_MESSAGE}; start the other nodes, or if the intact nodes are not a \
                 majority, use `leveret recover-metadata` as in 'Recover from damaged nodes' in \
                 docs/runbooks/damaged-nodes.md"
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use amq_protocol_types::FieldTable;
    use metadata::objects::member::Member;
    use metadata::objects::queue::QueueKind;
    use model::id::QueueId;

    use super::*;

    #[test]
    fn other_members_count_as_copies_unless_lost() {
        let member = |node, stage| Member { stage, ..Member::initial(QueueId(1), NodeId(node)) };
        for (stage, expected) in [
            (MemberStage::Initial, true),
            (MemberStage::Unstarted, true),
            (MemberStage::Started, true),
            (MemberStage::SoleSurvivor, true),
            (MemberStage::Lost, false),
        ] {
            let queue = Queue {
                id: QueueId(1),
                vhost: "/".into(),
                name: "q".into(),
                kind: QueueKind::Quorum,
                durable: true,
                auto_delete: false,
                exclusive_owner: None,
                arguments: FieldTable::default(),
                user_who_performed_action: "guest".into(),
                home: NodeId(0),
                journal: None,
                delayed_exchange: None,
                is_paused: false,
                paused_groups: <_>::default(),
                overrides: <_>::default(),
                conversion: None,
                members: vec![member(1, MemberStage::Started), member(2, stage)],
            };
            assert_eq!(has_other_copy(&queue, NodeId(1)), expected, "{stage:?}");
        }
    }
}
