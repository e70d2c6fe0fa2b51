//! Arrival and delivery times of the oldest messages.

use model::id::Seq;
use model::time::{Millis, Timestamp};
use queue::command::Outcome;
use queue::queue::Queue;

use crate::rig::{Rig, classic, quorum};

#[test]
fn arrival_times_survive_requeueing_and_snapshots() {
    for settings in [classic(), quorum()] {
        let mut rig = Rig::new(settings);
        let start = Timestamp(rig.now);
        rig.publish();
        rig.pass(5000);
        rig.consume_prefetch(1, 1);
        rig.pass(5000);
        rig.publish();
        assert_eq!(rig.queue.oldest(), Some(Seq(1)));
        assert_eq!(rig.queue.unsettled_since(), Some(start + Millis(5000)));
        rig.cancel(1);
        rig.settle(1, 1, Outcome::Return);

        let mut snapshot = Vec::new();
        rig.queue.encode(&mut snapshot);
        let queue = Queue::decode(&snapshot).unwrap();
        assert_eq!(queue.unsettled_since(), None);
        assert_eq!(queue.arrived_at(Seq(1)), Some(start));
        assert_eq!(queue.arrived_at(Seq(2)), Some(start + Millis(10_000)));
    }
}
