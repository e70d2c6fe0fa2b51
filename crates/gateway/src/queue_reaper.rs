//! The queue reaper: deletes expired and auto-delete queues on behalf of the shards, which cannot
//! wait for a metadata change.
//!
//! Deletions run concurrently, so a queue without a leader delays no other queue. At most one
//! deletion is in progress per queue.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use model::id::QueueId;
use queue_shard::command::DeleteConditions;
use queue_shard::context::DeleteRequest;
use queue_shard::rpc::command::QueueCommand;
use tokio::sync::mpsc;

use crate::context::GatewayContext;

const LEASE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The latest request received while a deletion of the same queue is in progress.
type QueuedRequest = Option<DeleteConditions>;

impl GatewayContext {
    /// Processes requests until all senders are dropped and the running deletions have finished.
    pub async fn run_queue_reaper(
        self: Arc<Self>,
        requests: mpsc::UnboundedReceiver<DeleteRequest>,
    ) {
        process_requests(requests, |queue, conditions| self.delete_unused(queue, conditions)).await;
    }

    /// Deletes a queue unless its shard reports that it is in use.
    pub(crate) async fn delete_unused(&self, queue: QueueId, conditions: DeleteConditions) {
        let state = self.router.state();
        if conditions.expired
            && state.queue_by_id(queue).is_some_and(|it| state.ends_with_session(it))
        {
            // It is only removed if it has already stopped.
            let reply_rx = self.shards.request(queue, QueueCommand::Count);
            return self.complete_deletion(queue, reply_rx).await;
        }
        let (vhost, name) = state.queue_label(queue);
        drop(state);
        tracing::debug!(queue = %name, %vhost, ?conditions, "deleting unused queue");
        // A node that is cut off may have missed the removal of an `expires` policy. Without a
        // majority, the queue would stop and keep its name.
        while conditions.expired
            && !(self.metadata_store.read_lease.is_valid()
                && self.metadata_store.wait_available().await)
            && !self.cluster.is_only_voter()
        {
            if self.stopping.load(Ordering::Acquire) {
                return;
            }
            tokio::time::sleep(LEASE_RETRY_INTERVAL).await;
        }
        // The shard checks the conditions again: a client may have used the queue since the
        // request.
        let reply_rx = self.shards.request(queue, QueueCommand::Delete(conditions));
        self.complete_deletion(queue, reply_rx).await;
    }
}

/// Runs `handler` for the requests, concurrently across queues and serially per queue.
async fn process_requests<F: Future<Output = ()>>(
    mut requests: mpsc::UnboundedReceiver<DeleteRequest>,
    handler: impl Fn(QueueId, DeleteConditions) -> F,
) {
    let mut queues: BTreeMap<QueueId, QueuedRequest> = BTreeMap::new();
    let mut in_progress = FuturesUnordered::new();
    let start = |queue, conditions| handler(queue, conditions).map(move |()| queue);
    let mut open = true;
    while open || !in_progress.is_empty() {
        tokio::select! {
            request = requests.recv(), if open => match request {
                None => open = false,
                Some(DeleteRequest::Queue { queue, conditions }) => {
                    if let Some(queued) = queues.get_mut(&queue) {
                        // The running deletion may have checked the queue while it was still in
                        // use.
                        *queued = Some(conditions);
                    } else {
                        queues.insert(queue, None);
                        in_progress.push(start(queue, conditions));
                    }
                }
            },
            Some(queue) = in_progress.next() => {
                if let Some(conditions) = queues.remove(&queue).flatten() {
                    queues.insert(queue, None);
                    in_progress.push(start(queue, conditions));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::sync::Notify;

    use super::*;

    const FIRST: DeleteConditions = DeleteConditions::EXPIRED;
    const SECOND: DeleteConditions = DeleteConditions::UNUSED;

    fn delete(queue: u64, conditions: DeleteConditions) -> DeleteRequest {
        DeleteRequest::Queue { queue: QueueId(queue), conditions }
    }

    #[tokio::test]
    async fn deletions_run_concurrently_across_queues_and_serially_per_queue() {
        let (requests, receiver) = mpsc::unbounded_channel();
        let (started, done) = (RefCell::new(Vec::new()), RefCell::new(Vec::new()));
        let (leader, progress) = (Notify::new(), Notify::new());
        let reaper = process_requests(receiver, |queue, conditions| {
            started.borrow_mut().push((queue.0, conditions));
            let (leader, done, progress) = (&leader, &done, &progress);
            async move {
                if queue.0 == 1 && conditions == FIRST {
                    leader.notified().await;
                }
                done.borrow_mut().push((queue.0, conditions));
                progress.notify_one();
            }
        });
        let scenario = async {
            for request in [delete(1, FIRST), delete(2, FIRST), delete(1, SECOND)] {
                requests.send(request).expect("the reaper is running");
            }
            requests.send(delete(3, FIRST)).expect("the reaper is running");
            while done.borrow().len() < 2 {
                progress.notified().await;
            }
            let mut others = done.borrow().clone();
            others.sort_unstable_by_key(|(queue, _)| *queue);
            assert_eq!(others, [(2, FIRST), (3, FIRST)], "queue 1 is waiting for a leader");
            assert!(
                !started.borrow().contains(&(1, SECOND)),
                "requests for one queue must not overlap"
            );
            drop(requests);
            leader.notify_one();
        };
        tokio::join!(reaper, scenario);
        assert_eq!(done.into_inner()[2..], [(1, FIRST), (1, SECOND)], "no request may be lost");
    }
}
