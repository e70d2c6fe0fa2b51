//! The queue reaper: acts for the shards, which cannot wait for a metadata change. It asks unused
//! queues to delete themselves, removes those that have done so from the metadata, and declares the
//! stores for messages that are set aside.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use metadata::objects::Name;
use metadata::state::State;
use model::id::QueueId;
use queue_shard::command::DeleteConditions;
use queue_shard::context::ReaperRequest;
use queue_shard::rpc::command::QueueCommand;
use tokio::sync::mpsc;

use crate::context::GatewayContext;
use crate::deletion::delete_command;

/// How often expired queues check for a majority.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl GatewayContext {
    /// Processes requests until all senders are dropped and the running deletions have finished.
    pub async fn run_queue_reaper(
        self: Arc<Self>,
        mut requests: mpsc::UnboundedReceiver<(QueueId, ReaperRequest)>,
    ) {
        let (mut in_progress, mut expired) = (FuturesUnordered::new(), BTreeSet::new());
        let (mut declaring, mut needs_store) = (FuturesUnordered::new(), BTreeSet::new());
        // The queue checks the conditions again, because a client may have used it since.
        let delete = |id, conditions| {
            self.shards.request(id, QueueCommand::Delete(conditions)).map(drop).boxed()
        };
        loop {
            tokio::select! {
                request = requests.recv() => match request {
                    Some((id, ReaperRequest::Unused)) => {
                        in_progress.push(delete(id, DeleteConditions::UNUSED));
                    }
                    Some((id, ReaperRequest::Expired)) => _ = expired.insert(id),
                    Some((id, ReaperRequest::Stopped { term })) => {
                        in_progress.push(self.remove(id, term).boxed());
                    }
                    Some((id, ReaperRequest::NeedsStore)) => {
                        let vhost = |state: &State| Some(Arc::clone(&state.queue_by_id(id)?.vhost));
                        let vhost = self.metadata_store.with_locked_state(vhost);
                        let new = vhost.filter(|vhost| needs_store.insert(Arc::clone(vhost)));
                        declaring.extend(new.map(|vhost| self.insist_on_store(vhost)));
                    }
                    None => return in_progress.collect().await,
                },
                Some(()) = in_progress.next() => {}
                Some(vhost) = declaring.next() => drop(needs_store.take(&vhost)),
                () = tokio::time::sleep(RETRY_INTERVAL), if !expired.is_empty() => {}
            }
            // A node that is cut off may have missed the removal of an `expires` policy. Without a
            // majority, the queue would stop and keep its name.
            if self.cluster.has_current_metadata() && self.cluster.metadata_leader().is_some() {
                let state = self.router.state();
                let mut due = std::mem::take(&mut expired);
                due.retain(|id| {
                    state.queue_by_id(*id).is_some_and(|it| !state.ends_with_session(it))
                });
                in_progress.extend(due.into_iter().map(|id| delete(id, DeleteConditions::EXPIRED)));
            }
        }
    }

    /// Returns `vhost` once it has a store, or no longer exists.
    async fn insist_on_store(&self, vhost: Name) -> Name {
        let mut has_warned = false;
        while let Err(refusal) = self.declare_store(&vhost).await
            && self.router.state().vhost(&vhost).is_some()
        {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(%vhost, %refusal,
                    "cannot set messages aside; they wait in their queues until this is resolved");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        vhost
    }

    /// Removes a queue that has stopped in `term`. Without a majority, the command stays queued until
    /// there is one. It is refused if the queue has started again meanwhile.
    async fn remove(&self, id: QueueId, term: u64) {
        // The published state may not have a queue that has just been opened.
        let queue = self.metadata_store.with_locked_state(|state| state.queue_by_id(id).cloned());
        let Some(queue) = queue else { return };
        if let Err(refusal) = self.metadata_store.submit(delete_command(&queue, Some(term))).await {
            tracing::warn!(
                vhost = %queue.vhost, queue = %queue.name, %refusal,
                "a deleted queue is still in the metadata; delete it again if it is still listed \
                 when a majority is reachable"
            );
        }
    }
}
