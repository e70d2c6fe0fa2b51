//! Arrival and delivery times of the oldest messages.

use model::id::Seq;
use model::time::{Millis, Timestamp};
use queue_core::command::Outcome;
use queue_core::queue::Queue;

use crate::fixture::{Fixture, classic, quorum};

#[test]
fn arrival_times_survive_requeueing_and_snapshots() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(settings);
        let start = Timestamp(fixture.now);
        fixture.publish();
        fixture.advance(5000);
        fixture.consume_prefetch(1, 1);
        fixture.advance(5000);
        fixture.publish();
        assert_eq!(fixture.queue.oldest(), Some(Seq(1)));
        assert_eq!(fixture.queue.unsettled_since(), Some(start + Millis(5000)));
        fixture.cancel(1);
        fixture.settle(1, 1, Outcome::Return);

        let mut snapshot = Vec::new();
        fixture.queue.encode(&mut snapshot);
        let queue = Queue::decode(&snapshot).unwrap();
        assert_eq!(queue.unsettled_since(), None);
        assert_eq!(queue.arrived_at(Seq(1)), Some(start));
        assert_eq!(queue.arrived_at(Seq(2)), Some(start + Millis(10_000)));
    }
}
