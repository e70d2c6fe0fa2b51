//! Keeps deliveries in order while bodies are read from the journal.

use std::collections::{BTreeSet, VecDeque};

use model::id::{ConnectionId, ConsumerId, Seq};
use model::message::Message;
use queue_shard::body_cache::BodyCache;
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response::Reply;

/// A consumer delivery or `basic.get` reply that has been assigned but not sent.
#[derive(Debug)]
pub(super) struct PendingDelivery {
    pub(super) seq: Seq,
    pub(super) redelivered: bool,
    pub(super) delivery_count: u32,
    pub(super) no_ack: bool,
    pub(super) recipient: Recipient,
}

/// The destination of a [`PendingDelivery`].
#[derive(Debug)]
pub(super) enum Recipient {
    Consumer(ConsumerId),
    Get { connection: ConnectionId, max_bytes: u64, remaining: u64, reply_to: ReplyTo },
}

impl PendingDelivery {
    pub(super) fn consumer(&self) -> Option<ConsumerId> {
        match self.recipient {
            Recipient::Consumer(consumer) => Some(consumer),
            Recipient::Get { .. } => None,
        }
    }

    /// Whether the message left the state machine with this delivery. That of a get stays until it
    /// is settled, even with `no_ack`. An earlier delivery of the same message can still be pending
    /// if its consumer has timed out.
    fn retains_message(&self) -> bool {
        self.no_ack && self.consumer().is_some()
    }

    /// Drops the delivery, and answers a get as if the queue were empty.
    pub(super) fn cancel(self) {
        if let Recipient::Get { reply_to, .. } = self.recipient {
            reply_to.send(Reply::Empty);
        }
    }
}

/// The result of [`DeliveryQueue::pop_ready`].
#[derive(Debug)]
pub(super) enum NextDelivery {
    /// The delivery can be sent. If `retained` is set, the caller must then release the message.
    Ready { pending: PendingDelivery, message: Message, retained: bool },
    /// The body of the first delivery must be read from the journal.
    MissingBody,
    /// No delivery is pending.
    Empty,
}

/// A FIFO queue of pending deliveries.
#[derive(Debug, Default)]
pub(super) struct DeliveryQueue {
    queue: VecDeque<PendingDelivery>,
    /// `no_ack` messages. The state machine has already removed them, but their bodies must not be
    /// released until they are sent.
    retained: BTreeSet<u64>,
}

impl DeliveryQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn push(&mut self, pending: PendingDelivery) {
        if pending.retains_message() {
            self.retained.insert(pending.seq.0);
        }
        self.queue.push_back(pending);
    }

    /// Pops the first delivery if its body is in memory.
    pub(super) fn pop_ready(&mut self, bodies: &BodyCache) -> NextDelivery {
        let Some(front) = self.queue.front() else { return NextDelivery::Empty };
        let Some(body) = bodies.get(front.seq) else { return NextDelivery::MissingBody };
        let message = body.message.clone();
        let retained = front.retains_message() && self.retained.remove(&front.seq.0);
        let pending = self.queue.pop_front().expect("the queue has a first delivery");
        NextDelivery::Ready { pending, message, retained }
    }

    /// Messages whose bodies are needed, most urgent first.
    pub(super) fn pending_seqs(&self) -> impl Iterator<Item = Seq> + '_ {
        self.queue.iter().map(|pending| pending.seq)
    }

    /// Removes the deliveries of the selected consumers, and returns `(seq, was retained)` for each.
    pub(super) fn remove_consumers(
        &mut self,
        is_selected: impl Fn(ConsumerId) -> bool,
    ) -> Vec<(Seq, bool)> {
        let Self { queue, retained } = self;
        let mut dropped = Vec::new();
        queue.retain(|pending| {
            let keep = !pending.consumer().is_some_and(&is_selected);
            if !keep {
                let was_retained = pending.retains_message() && retained.remove(&pending.seq.0);
                dropped.push((pending.seq, was_retained));
            }
            keep
        });
        dropped
    }

    /// The consumers with pending deliveries.
    pub(super) fn consumers(&self) -> BTreeSet<ConsumerId> {
        self.queue.iter().filter_map(PendingDelivery::consumer).collect()
    }

    /// The message and the connection of each pending get.
    pub(super) fn gets(&self) -> impl Iterator<Item = (Seq, ConnectionId)> + '_ {
        self.queue.iter().filter_map(|pending| match pending.recipient {
            Recipient::Get { connection, .. } => Some((pending.seq, connection)),
            Recipient::Consumer(_) => None,
        })
    }

    /// Removes and returns the deliveries of the given messages.
    pub(super) fn take(&mut self, seqs: &BTreeSet<Seq>) -> Vec<PendingDelivery> {
        let mut taken = Vec::new();
        for pending in std::mem::take(&mut self.queue) {
            if seqs.contains(&pending.seq) {
                self.retained.remove(&pending.seq.0);
                taken.push(pending);
            } else {
                self.queue.push_back(pending);
            }
        }
        taken
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = PendingDelivery> + '_ {
        self.retained.clear();
        self.queue.drain(..)
    }

    /// Whether the message's body must be kept for a pending `no_ack` delivery.
    pub(super) fn is_retained(&self, seq: Seq) -> bool {
        self.retained.contains(&seq.0)
    }

    pub(super) fn retained_in(&self, seqs: std::ops::Range<u64>) -> Vec<Seq> {
        self.retained.range(seqs).copied().map(Seq).collect()
    }

    pub(super) fn has_retained(&self) -> bool {
        !self.retained.is_empty()
    }

    /// Splits `first..=last` into ascending inclusive ranges that exclude retained messages.
    pub(super) fn releasable_ranges(&self, first: Seq, last: Seq) -> Vec<(Seq, Seq)> {
        let mut ranges = Vec::new();
        let mut from = first.0;
        for &retained in self.retained.range(first.0..=last.0) {
            if from < retained {
                ranges.push((Seq(from), Seq(retained - 1)));
            }
            from = retained + 1;
        }
        if from <= last.0 {
            ranges.push((Seq(from), last));
        }
        ranges
    }
}

#[cfg(test)]
mod tests {
    use queue_shard::body_cache::CachedBody;

    use super::*;
    use crate::tests::delivery;

    fn bodies(seqs: &[u64]) -> BodyCache {
        let mut bodies = BodyCache::default();
        for &seq in seqs {
            let message = Message::from_parts("", "q", &[0, 0], &[]);
            bodies.insert(Seq(seq), CachedBody { message, journalled: true });
        }
        bodies
    }

    #[test]
    fn missing_body_blocks_later_deliveries() {
        let mut outgoing = DeliveryQueue::default();
        outgoing.push(delivery(1, 5, true));
        outgoing.push(delivery(2, 6, false));
        assert!(matches!(outgoing.pop_ready(&bodies(&[6])), NextDelivery::MissingBody));
        assert_eq!(outgoing.pending_seqs().collect::<Vec<_>>(), [Seq(5), Seq(6)]);
        assert!(outgoing.is_retained(Seq(5)) && !outgoing.is_retained(Seq(6)));
        let bodies = bodies(&[5, 6]);
        for (expected, expected_retained) in [(5, true), (6, false)] {
            match outgoing.pop_ready(&bodies) {
                NextDelivery::Ready { pending, retained, .. } => {
                    assert_eq!((pending.seq, retained), (Seq(expected), expected_retained));
                }
                other => panic!("{other:?}"),
            }
        }
        assert!(matches!(outgoing.pop_ready(&bodies), NextDelivery::Empty));
        assert!(!outgoing.has_retained());
    }

    #[test]
    fn delivery_to_a_timed_out_consumer_does_not_release_the_redelivery() {
        let redelivered = || {
            let mut outgoing = DeliveryQueue::default();
            outgoing.push(delivery(1, 5, false));
            outgoing.push(delivery(2, 5, true));
            outgoing
        };
        let mut outgoing = redelivered();
        assert_eq!(outgoing.remove_consumers(|id| id.0 == 1), [(Seq(5), false)]);
        assert!(outgoing.is_retained(Seq(5)));

        let mut outgoing = redelivered();
        for expected in [false, true] {
            let next = outgoing.pop_ready(&bodies(&[5]));
            assert!(matches!(next, NextDelivery::Ready { retained, .. } if retained == expected));
        }
    }

    #[test]
    fn removed_deliveries_are_no_longer_retained() {
        let mut outgoing = DeliveryQueue::default();
        for (consumer, seq) in [(1, 1), (2, 2), (1, 3), (2, 4), (2, 5)] {
            outgoing.push(delivery(consumer, seq, consumer == 2));
        }
        assert_eq!(
            outgoing.releasable_ranges(Seq(3), Seq(9)),
            [(Seq(3), Seq(3)), (Seq(6), Seq(9))]
        );
        assert_eq!(outgoing.releasable_ranges(Seq(4), Seq(5)), []);
        assert_eq!(outgoing.remove_consumers(|id| id.0 == 1), [(Seq(1), false), (Seq(3), false)]);
        assert_eq!(outgoing.consumers(), [ConsumerId(2)].into());
        let taken = outgoing.take(&[Seq(4), Seq(1)].into());
        assert_eq!(taken.iter().map(|pending| pending.seq).collect::<Vec<_>>(), [Seq(4)]);
        assert_eq!(outgoing.releasable_ranges(Seq(2), Seq(5)), [(Seq(3), Seq(4))]);
        assert_eq!(outgoing.remove_consumers(|id| id.0 == 2), [(Seq(2), true), (Seq(5), true)]);
        assert!(outgoing.is_empty() && !outgoing.has_retained());
    }
}
