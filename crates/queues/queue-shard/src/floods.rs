//! Keeps a publisher without confirms from outrunning consumers that wait only for their sockets.
//!
//! Its window holds more small messages than that of a consumer, so a backlog would grow, spill to
//! disk and delay every delivery. Its batches therefore stay in its window until the queue has caught
//! up. The wait is short, so a queue with slow consumers still absorbs a window per [`MAX_HOLD`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use model::id::QueueId;
use model::time::{Millis, Timestamp};

use crate::command::{Batch, Command, ConfirmTarget, Content, Enqueue};
use crate::connection_handle::{ConnectionHandle, REDUCED_WINDOW};

/// Exceeds a reduced window, which would admit very little per [`MAX_HOLD`].
const MIN_BATCH_BYTES: usize = 2 * REDUCED_WINDOW;
const MAX_HOLD: Millis = Millis(50);

/// The batches that are held for each queue with the ends of their holds, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Floods(BTreeMap<QueueId, VecDeque<(Timestamp, Held)>>);

#[derive(Debug)]
struct Held(Arc<ConnectionHandle>, usize);

impl Drop for Held {
    fn drop(&mut self) {
        self.0.in_flight.unblock(self.1);
    }
}

/// The queue that `batch` floods. One subscriber must not slow down the others, so a fan-out is exempt.
fn flooded_queue(batch: &Batch) -> Option<QueueId> {
    let publisher = batch.connection.as_ref().filter(|_| batch.bytes >= MIN_BATCH_BYTES)?;
    let mut queues = batch.commands.iter().filter_map(|command| match command {
        Command::Publish(Enqueue {
            queue,
            content: Content::Owned(_),
            confirm_target: ConfirmTarget::None,
            ..
        }) => Some(Some(*queue)),
        Command::Publish(_) => Some(None),
        _ => None,
    });
    let first = queues.next().filter(|_| !publisher.policy().skips_subscribers)??;
    queues.all(|queue| queue == Some(first)).then_some(first)
}

impl Floods {
    /// Holds `batch` if it is a flood. The next [`Self::release`] asks whether its queue is outrun.
    pub(crate) fn on_batch(&mut self, now: Timestamp, batch: &Batch) {
        if let Some((queue, publisher)) = flooded_queue(batch).zip(batch.connection.clone()) {
            publisher.in_flight.block(batch.bytes);
            self.0
                .entry(queue)
                .or_default()
                .push_back((now + MAX_HOLD, Held(publisher, batch.bytes)));
        }
    }

    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        self.0.values().filter_map(|holds| Some(holds.front()?.0)).min()
    }

    pub(crate) fn release(&mut self, now: Timestamp, mut is_outrun: impl FnMut(QueueId) -> bool) {
        self.0.retain(|queue, holds| {
            while holds.pop_front_if(|(until, _)| *until <= now).is_some() {}
            !holds.is_empty() && is_outrun(*queue)
        });
    }
}

#[cfg(test)]
mod tests {
    use client_api::mailbox::Mailbox;
    use model::id::ConnectionId;
    use model::message::Message;

    use super::*;
    use crate::connection_handle::PublisherPolicy;
    use crate::event_sink::EventSink;
    use crate::rpc::command::Admission;

    fn publisher() -> Arc<ConnectionHandle> {
        let sink = EventSink::new(Mailbox::new());
        Arc::new(ConnectionHandle::new(ConnectionId(1), sink, Arc::default()))
    }

    fn publish(queue: u64, confirm_target: ConfirmTarget) -> Command {
        Command::Publish(Enqueue {
            queue: QueueId(queue),
            content: Content::Owned(Message::from_parts("", "q", &[0, 0], b"")),
            persistent: false,
            priority: None,
            ttl: None,
            restored: None,
            admission: Admission::Normal,
            confirm_target,
        })
    }

    fn batch(publisher: &Arc<ConnectionHandle>, queues: &[u64]) -> Batch {
        let commands = queues.iter().map(|queue| publish(*queue, ConfirmTarget::None)).collect();
        Batch { connection: Some(Arc::clone(publisher)), bytes: MIN_BATCH_BYTES, commands }
    }

    #[test]
    fn a_batch_is_held_until_its_own_queue_catches_up_or_time_or_the_shard_ends() {
        let (publisher, mut floods) = (publisher(), Floods::default());
        let held = || publisher.in_flight.bytes() / MIN_BATCH_BYTES;
        for (at, queue) in [(0, 1), (10, 1), (20, 2)] {
            floods.on_batch(Timestamp(at), &batch(&publisher, &[queue, queue]));
        }
        floods.release(Timestamp(49), |_| true);
        assert_eq!((held(), floods.deadline()), (3, Some(Timestamp(50))));
        floods.release(Timestamp(50), |_| true);
        assert_eq!((held(), floods.deadline()), (2, Some(Timestamp(60))));
        floods.release(Timestamp(50), |queue| queue == QueueId(1));
        assert_eq!(held(), 1);
        drop(floods);
        assert_eq!(held(), 0);
    }

    #[test]
    fn fan_outs_confirms_small_batches_and_mqtt_are_no_floods() {
        let publisher = publisher();
        assert_eq!(flooded_queue(&batch(&publisher, &[1, 1])), Some(QueueId(1)));
        assert_eq!(flooded_queue(&batch(&publisher, &[1, 2])), None);
        assert_eq!(flooded_queue(&Batch { bytes: 100, ..batch(&publisher, &[1]) }), None);
        // The other queues of this fan-out are on other shards.
        let mut fan_out = batch(&publisher, &[1]);
        let Command::Publish(copy) = &mut fan_out.commands[0] else { unreachable!() };
        copy.content = Content::for_targets(Message::from_parts("", "q", &[0, 0], b""), 2);
        assert_eq!(flooded_queue(&fan_out), None);
        let mut confirmed = batch(&publisher, &[1]);
        let confirm = ConfirmTarget::Confirm { channel: 1, number: 1, requires_queue: false };
        confirmed.commands.push(publish(1, confirm));
        assert_eq!(flooded_queue(&confirmed), None);
        publisher.set_policy(PublisherPolicy::MQTT);
        assert_eq!(flooded_queue(&batch(&publisher, &[1])), None);
    }
}
