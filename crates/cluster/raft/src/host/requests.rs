//! Answers the requests of other hosts. A new request may be sent only once the cluster version
//! includes it; [`crate::rpc`] lists the steps.
//!
//! Each request runs in its own task, so requests are not ordered among themselves or with messages.
//! A handler returns `None` to reject the request. Members start a group at different times, so
//! requests that need openraft wait for the start and wake the group. The others do not wait.

use std::sync::Arc;

use bytes::Bytes;
use model::codec;
use model::id::NodeId;

use super::{FailureDetection, HostShared};
use crate::group::Group;
use crate::rpc::Request;
use crate::types::{AppendRequest, VoteRequest, VoteResponse, vote};
use crate::vote_guard::VoteGuard;

impl HostShared {
    pub(super) async fn handle_request(&self, from: NodeId, request: Request) -> Option<Bytes> {
        match request {
            Request::Vote { group, request } => {
                let group = self.wait_for_group(group).await?;
                let response = self.handle_vote(&group, from, request).await?;
                Some(codec::encode(&response))
            }
            Request::PreVote { group, request } => {
                let group = self.wait_for_group(group).await?;
                let response = group.wake().await.ok()?.raft.pre_vote(request).await.ok()?;
                Some(codec::encode(&response))
            }
            Request::Transfer { group, request } => {
                let group = self.wait_for_group(group).await?;
                // Only the leader itself may request a transfer.
                if request.from_leader().leader_id.voted_for != from.0 {
                    return None;
                }
                let instance = group.wake().await.ok()?;
                let last = request.last_log_id().copied();
                if *request.to_node_id() == self.options.local_id.0 && last == group.log.last() {
                    // A new openraft instance reports its log as flushed only after an append, and
                    // an idle leader sends none. The request implies this heartbeat.
                    let heartbeat = AppendRequest {
                        vote: *request.from_leader(),
                        prev_log_id: last,
                        entries: Vec::new(),
                        leader_commit: None,
                    };
                    drop(instance.raft.append_entries(heartbeat).await.ok()?);
                }
                instance.raft.handle_transfer_leader(request).await.ok()?.ok()?;
                Some(Bytes::new())
            }
            Request::LeaderProbe { groups } => {
                Some(codec::encode(&self.handle_probe(from, &groups)))
            }
            Request::LeadersWanted { groups } => {
                self.add_wanted(groups);
                Some(Bytes::new())
            }
            Request::SnapshotChunk { group, session, seq, chunk } => {
                let group = self.wait_for_group(group).await?;
                group.on_snapshot_chunk(from, session, seq, chunk).await
            }
            Request::Term { group } => {
                Some(codec::encode(&self.group_by_address(group)?.log.term()))
            }
        }
    }

    async fn handle_vote(
        &self,
        group: &Arc<Group>,
        from: NodeId,
        mut request: VoteRequest,
    ) -> Option<VoteResponse> {
        let voters = group.voters();
        let guard = self.vote_guard(group, &voters);
        match guard.check_request(from, &request, |node| self.links.generation(node)) {
            Ok(()) => {
                // The supervisor must follow up in case the candidate loses.
                self.wakeup.check_group(group.id);
                // Bypass openraft's lease; the vote guard replaces it.
                request.leadership_transfer_from = guard.vote;
            }
            // A connected leader may have stopped sending heartbeats, so openraft's lease decides.
            Err(_) if group.detection == FailureDetection::Heartbeats => {}
            Err(rejection) => {
                tracing::info!(
                    group = group.state_machine.display_name.as_str(),
                    from = %self.transport.node_name(from), reason = ?rejection,
                    "rejected vote request"
                );
                let local_vote =
                    group.log.vote().unwrap_or_else(|| vote(0, self.options.local_id.0, false));
                return Some(VoteResponse::new(local_vote, group.log.last(), false));
            }
        }
        group.wake().await.ok()?.raft.vote(request).await.ok()
    }

    /// Captures the state needed to check a vote request.
    pub(crate) fn vote_guard<'a>(&self, group: &Group, voters: &'a [NodeId]) -> VoteGuard<'a> {
        VoteGuard {
            local_id: self.options.local_id,
            vote: group.log.vote(),
            is_leader: self.is_leader(group),
            voters,
            last: group.log.last(),
            contact: *group.contact.lock(),
        }
    }
}
