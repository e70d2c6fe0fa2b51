//! Permanently removes a node from the cluster.
//!
//! The caller first has the metadata leader check the preconditions, then removes the node's quorum
//! queue members. After that the queues hosted only on that node, its metadata vote and its node
//! record are removed. An interrupted removal can be retried. Members that outlive their node
//! record are reported as dangling.

use metadata::command::Command;
use metadata::refusal::Refusal;
use model::id::NodeId;
use raft::change::MembershipChange;

use crate::cluster::proposer::no_majority;
use crate::reconciler::members::MembershipService;

impl MembershipService {
    /// Checks that `node` can be forgotten, without changing anything. Must run on the metadata
    /// leader.
    ///
    /// # Errors
    /// Fails if the node is running or unknown, or if no majority is reachable.
    pub(crate) async fn check_forget(&self, node: NodeId) -> Result<(), Refusal> {
        let state = self.metadata.state();
        let record = state.node(node);
        let Some(record) = record else {
            return Err(Refusal::not_found(format!("no node '{node}'")));
        };
        if self.is_up(node) {
            return Err(Refusal::precondition(format!(
                "node '{}' is running; it must be stopped before it can be forgotten",
                record.name
            )));
        }
        let Some(group) = &self.cluster.metadata_group else {
            return Err(Refusal::not_allowed("this node is not clustered"));
        };
        if group.proposer.leader() != Some(self.cluster.local.node) {
            return Err(no_majority());
        }
        // Commit a no-op to confirm that a majority is reachable.
        self.metadata.submit(Command::MembersStarted(Vec::new())).await.map(drop)
    }

    /// Removes `node` from the metadata group and deletes its record. Must run on the metadata
    /// leader, after the node's queue members have been removed.
    ///
    /// # Errors
    /// See [`check_forget`](Self::check_forget).
    pub(crate) async fn forget_node(&self, node: NodeId) -> Result<(), Refusal> {
        self.check_forget(node).await?;
        let Some(group) = &self.cluster.metadata_group else { return Err(no_majority()) };
        let (voters, learners) = group.proposer.members();
        if voters.contains(&node) || learners.contains(&node) {
            self.cluster
                .change_metadata_members(MembershipChange::Remove(node))
                .await
                .map_err(|error| Refusal::unavailable(error.to_string()))?;
        }
        let state = self.metadata.state();
        let name = state.node(node).map(|record| &*record.name).unwrap_or_default();
        tracing::warn!(node = name, id = %node, "forgetting node");
        self.metadata.submit(Command::ForgetNode { id: node.0 }).await.map(drop)
    }
}
