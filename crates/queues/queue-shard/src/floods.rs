//! Keeps a publisher without confirms from outrunning consumers that wait only for their sockets.
//!
//! Its window holds more small messages than that of a consumer, so a backlog would grow, spill to
//! disk and delay every delivery. Its batches therefore stay in its window until the queue has caught
//! up. The wait is short, so a queue with slow consumers still absorbs a window per [`MAX_HOLD`].

use std::collections::VecDeque;
use std::sync::Arc;

use model::id::QueueId;
use model::time::{Millis, Timestamp};

use crate::connection_handle::{ConnectionHandle, REDUCED_WINDOW};

/// A smaller batch is no flood, or has a window that is too small to wait.
pub(crate) const MIN_BATCH_BYTES: usize = 2 * REDUCED_WINDOW;
const MAX_HOLD: Millis = Millis(50);

/// The batches that are held, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Floods(VecDeque<(Timestamp, QueueId, Held)>);

#[derive(Debug)]
struct Held(Arc<ConnectionHandle>, usize);

impl Drop for Held {
    fn drop(&mut self) {
        self.0.in_flight.unblock(self.1);
    }
}

impl Floods {
    pub(crate) fn hold(
        &mut self,
        now: Timestamp,
        queue: QueueId,
        publisher: &Arc<ConnectionHandle>,
        bytes: usize,
    ) {
        publisher.in_flight.block(bytes);
        self.0.push_back((now + MAX_HOLD, queue, Held(Arc::clone(publisher), bytes)));
    }

    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        self.0.front().map(|(until, ..)| *until)
    }

    pub(crate) fn release(&mut self, now: Timestamp, mut is_outrun: impl FnMut(QueueId) -> bool) {
        while self.0.pop_front_if(|(until, id, _)| *until <= now || !is_outrun(*id)).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use client_api::mailbox::Mailbox;
    use model::id::ConnectionId;

    use super::*;
    use crate::event_sink::EventSink;

    #[test]
    fn a_batch_is_held_until_its_queue_catches_up_or_time_or_the_shard_ends() {
        let sink = EventSink::new(Mailbox::new());
        let publisher = Arc::new(ConnectionHandle::new(ConnectionId(1), sink, Arc::default()));
        let mut floods = Floods::default();
        for (at, bytes) in [(0, 100), (10, 20), (20, 3)] {
            floods.hold(Timestamp(at), QueueId(at), &publisher, bytes);
        }
        floods.release(Timestamp(49), |_| true);
        assert_eq!((publisher.in_flight.bytes(), floods.deadline()), (123, Some(Timestamp(50))));
        floods.release(Timestamp(50), |_| true);
        assert_eq!(publisher.in_flight.bytes(), 23);
        floods.release(Timestamp(50), |queue| queue != QueueId(10));
        assert_eq!(publisher.in_flight.bytes(), 3);
        drop(floods);
        assert_eq!(publisher.in_flight.bytes(), 0);
    }
}
