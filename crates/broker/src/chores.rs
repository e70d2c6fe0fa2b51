//! What shards cannot do themselves: deleting queues that nobody needs any more.
//!
//! All of them are under way at once. One that has to wait, because nobody leads its queue at the
//! moment, delays no other; there are never more than there are queues.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use model::id::QueueId;
use tokio::sync::mpsc;

use crate::node::Node;
use crate::shard::command::{Command, Deleted, OnlyIf};
use crate::shard::desk::Chore;

/// What is asked for about a queue whose last chore is still under way.
type Again = Option<OnlyIf>;

impl Node {
    /// Performs chores until those who ask for them are gone, and those under way are done.
    pub(crate) async fn do_chores(self: Arc<Self>, chores: mpsc::UnboundedReceiver<Chore>) {
        perform(chores, |queue, only| {
            let node = Arc::clone(&self);
            async move { node.delete_unused(queue, only).await }
        })
        .await;
    }

    /// Deletes a queue, unless somebody uses it.
    pub(crate) async fn delete_unused(&self, queue: QueueId, only: OnlyIf) {
        let known = self.router.state().queue_by_id(queue).map(Arc::clone);
        let moves = known.as_ref().is_some_and(|known| known.journal.is_some());
        if let Some(known) = known {
            tracing::debug!(queue = %known.name, vhost = %known.vhost, ?only, "deletes a queue");
        }
        // Somebody may have used it since: then it stays.
        let delete = |answer| Command::Delete { queue, only, answer };
        match self.ask(queue, delete).await {
            Some(Deleted::InUse) => return,
            // Its journal has moved meanwhile: whoever serves it now decides anew.
            Some(Deleted::NoQueue) | None if moves => return,
            _ => {}
        }
        if let Err(refusal) = self.delete_by_id(queue).await {
            tracing::error!(%queue, %refusal, "cannot delete a queue");
        }
    }
}

/// Lets `act` perform every chore, those of one queue one after the other.
async fn perform<F: Future<Output = ()>>(
    mut chores: mpsc::UnboundedReceiver<Chore>,
    act: impl Fn(QueueId, OnlyIf) -> F,
) {
    let mut queues: BTreeMap<QueueId, Again> = BTreeMap::new();
    let mut under_way = FuturesUnordered::new();
    let begin = |queue, only| act(queue, only).map(move |()| queue);
    let mut open = true;
    while open || !under_way.is_empty() {
        tokio::select! {
            chore = chores.recv(), if open => match chore {
                None => open = false,
                Some(Chore::DeleteQueue { queue, only }) => {
                    if let Some(again) = queues.get_mut(&queue) {
                        // The one under way may have found the queue in use, which it is no more.
                        *again = Some(only);
                    } else {
                        queues.insert(queue, None);
                        under_way.push(begin(queue, only));
                    }
                }
            },
            Some(queue) = under_way.next() => {
                if let Some(only) = queues.remove(&queue).flatten() {
                    queues.insert(queue, None);
                    under_way.push(begin(queue, only));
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

    const FIRST: OnlyIf = OnlyIf::EXPIRED;
    const SECOND: OnlyIf = OnlyIf::UNUSED;

    fn delete(queue: u64, only: OnlyIf) -> Chore {
        Chore::DeleteQueue { queue: QueueId(queue), only }
    }

    #[tokio::test]
    async fn one_that_waits_delays_no_other_and_those_of_a_queue_follow_each_other() {
        let (chores, to_do) = mpsc::unbounded_channel();
        let (begun, done) = (RefCell::new(Vec::new()), RefCell::new(Vec::new()));
        let (leader, moved) = (Notify::new(), Notify::new());
        let work = perform(to_do, |queue, only| {
            begun.borrow_mut().push((queue.0, only));
            let (leader, done, moved) = (&leader, &done, &moved);
            async move {
                if queue.0 == 1 && only == FIRST {
                    leader.notified().await;
                }
                done.borrow_mut().push((queue.0, only));
                moved.notify_one();
            }
        });
        let story = async {
            for chore in [delete(1, FIRST), delete(2, FIRST), delete(1, SECOND)] {
                chores.send(chore).expect("somebody performs them");
            }
            chores.send(delete(3, FIRST)).expect("somebody performs them");
            while done.borrow().len() < 2 {
                moved.notified().await;
            }
            let mut others = done.borrow().clone();
            others.sort_unstable_by_key(|(queue, _)| *queue);
            assert_eq!(others, [(2, FIRST), (3, FIRST)], "the first waits for its leader");
            assert!(!begun.borrow().contains(&(1, SECOND)), "its queue has one at a time");
            drop(chores);
            leader.notify_one();
        };
        tokio::join!(work, story);
        assert_eq!(done.into_inner()[2..], [(1, FIRST), (1, SECOND)], "none is left out");
    }
}
