//! Shares an overloaded shard between virtual hosts.
//!
//! Each sender limits only itself, so many senders can queue seconds of work. The virtual hosts then
//! take turns. The commands for one queue always keep their order.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use metadata::objects::Name;
use model::id::QueueId;

use crate::command::{Batch, Command};

#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    /// New batches, in the order of their arrival.
    pub(crate) input: VecDeque<Batch>,
    /// The batches that wait for the turn of their virtual host.
    waiting: BTreeMap<Name, VecDeque<Batch>>,
    /// The virtual host of each queue in `waiting`, which the metadata forgets at a deletion, and how
    /// often [`queues`] yields it.
    queues: HashMap<QueueId, (Name, usize)>,
}

impl Scheduler {
    pub(crate) fn is_empty(&self) -> bool {
        self.input.is_empty() && self.waiting.is_empty()
    }

    /// Moves whole batches with about `limit` commands to `ready`, which must be empty.
    pub(crate) fn schedule(
        &mut self,
        limit: usize,
        vhost_of: impl Fn(QueueId) -> Option<Name>,
        ready: &mut VecDeque<Batch>,
    ) {
        let commands = self.input.iter().map(|batch| batch.commands.len());
        if self.waiting.is_empty() && commands.sum::<usize>() <= limit {
            return std::mem::swap(&mut self.input, ready);
        }
        while let Some(batch) =
            self.input.pop_front_if(|batch| self.waiting.is_empty() || !affects_all(batch))
        {
            let Some(vhost) = self.vhost_of_batch(&batch, &vhost_of) else {
                ready.push_back(batch);
                continue;
            };
            for queue in queues(&batch) {
                self.queues.entry(queue).or_insert_with(|| (Arc::clone(&vhost), 0)).1 += 1;
            }
            self.waiting.entry(vhost).or_default().push_back(batch);
        }
        let share = limit.div_ceil(self.waiting.len().max(1));
        self.waiting.retain(|_, batches| {
            let mut taken = 0;
            while taken < share
                && let Some(batch) = batches.pop_front()
            {
                taken += batch.commands.len();
                for queue in queues(&batch) {
                    let (_, count) = self.queues.get_mut(&queue).expect("the queue was counted");
                    *count -= 1;
                    if *count == 0 {
                        self.queues.remove(&queue);
                    }
                }
                ready.push_back(batch);
            }
            !batches.is_empty()
        });
    }

    /// No sender mixes the queues of several virtual hosts in one batch.
    fn vhost_of_batch(
        &self,
        batch: &Batch,
        vhost_of: impl Fn(QueueId) -> Option<Name>,
    ) -> Option<Name> {
        if let [Command::Open(spec), ..] = &batch.commands[..] {
            return Some(Arc::clone(&spec.vhost));
        }
        let known = |queue| self.queues.get(&queue).map(|(vhost, _)| Arc::clone(vhost));
        queues(batch).find_map(|queue| known(queue).or_else(|| vhost_of(queue)))
    }
}

/// Whether the batch must follow everything that has arrived before it.
fn affects_all(batch: &Batch) -> bool {
    batch.commands.iter().any(|it| matches!(it, Command::Event(_) | Command::Stop { .. }))
}

/// The queues of a batch, without consecutive repetitions.
fn queues(batch: &Batch) -> impl Iterator<Item = QueueId> {
    let mut previous = None;
    let all = batch.commands.iter().filter_map(|command| match command {
        Command::Publish(enqueue) => Some(enqueue.queue),
        Command::Queue(queue, _) => Some(*queue),
        Command::Open(spec) => Some(spec.id),
        Command::Event(_) | Command::ViewAll { .. } | Command::Stop { .. } => None,
    });
    all.filter(move |queue| previous.replace(*queue) != Some(*queue))
}

#[cfg(test)]
mod tests {
    use model::id::NodeId;

    use super::*;
    use crate::command::{QueueOp, ShardEvent};

    /// Posts one batch for each character: a digit is a queue, and `E` an event.
    fn post(scheduler: &mut Scheduler, batches: &str) {
        let command = |name: char| match name.to_digit(10) {
            Some(id) => Command::Queue(QueueId(id.into()), QueueOp::Tick),
            None => Command::Event(ShardEvent::NodeTimedOut(NodeId(1))),
        };
        scheduler.input.extend(batches.chars().map(command).map(Batch::single));
    }

    /// Schedules four commands. Odd and even queues are in different virtual hosts.
    fn next(scheduler: &mut Scheduler, deleted: u64) -> String {
        let mut ready = VecDeque::new();
        let vhost_of = |QueueId(id)| (id != deleted).then(|| (id % 2).to_string().into());
        scheduler.schedule(4, vhost_of, &mut ready);
        let name = |batch| queues(batch).next().map_or("E".to_owned(), |id| id.0.to_string());
        ready.iter().map(name).collect()
    }

    #[test]
    fn virtual_hosts_take_turns_only_while_the_shard_is_overloaded() {
        let mut scheduler = Scheduler::default();
        post(&mut scheduler, "1132");
        assert_eq!(next(&mut scheduler, 0), "1132");
        post(&mut scheduler, "1357135242");
        assert_eq!([(); 3].map(|()| next(&mut scheduler, 0)), ["2413", "257", "135"]);
        assert!(scheduler.is_empty() && scheduler.queues.is_empty());
    }

    #[test]
    fn a_deleted_queue_keeps_the_order_of_its_commands() {
        let mut scheduler = Scheduler::default();
        post(&mut scheduler, "111131");
        assert_eq!(next(&mut scheduler, 0), "1111");
        post(&mut scheduler, "3");
        assert_eq!(next(&mut scheduler, 3), "313");
    }

    #[test]
    fn nothing_passes_an_event_in_either_direction() {
        let mut scheduler = Scheduler::default();
        post(&mut scheduler, "11111E2");
        assert_eq!([(); 3].map(|()| next(&mut scheduler, 0)), ["1111", "1", "E2"]);
    }
}
