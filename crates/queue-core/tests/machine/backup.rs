//! Browsing, and enqueuing messages from a backup.

use model::id::Seq;
use model::settings::Overflow;
use model::time::{Millis, Timestamp};
use queue_core::command::{Command, NewMessage, Reply, RestoredState};
use queue_core::effect::DeadLetterReason;
use queue_core::settings::Settings;

use crate::fixture::{Fixture, dead_lettered, quorum, redeliver, subscription};

#[test]
fn browse_starts_anywhere_in_a_long_backlog() {
    let mut fixture = Fixture::new(quorum());
    for priority in [1, 2].into_iter().cycle().take(1500) {
        fixture.publish_priority(priority);
    }
    for first in 1..=1501 {
        let seqs = fixture.queue.browse(Seq(first)).map(|(seq, ..)| seq.0);
        assert!(seqs.take(3).eq((first..=1500).take(3)), "from {first}");
    }
}

#[test]
fn restored_messages_keep_their_state_and_are_not_refused() {
    let mut fixture = Fixture::new(Settings {
        max_length: Some(0),
        overflow: Overflow::RejectPublish,
        message_ttl: Some(Millis(5)),
        dead_letter: true,
        ..quorum()
    });
    let restore = |seq, dead_letter_reason| {
        Command::Enqueue(NewMessage {
            seq: Seq(seq),
            bytes: 1,
            properties_bytes: 0,
            priority: None,
            ttl: Some(Millis(70)),
            restored: Some(RestoredState {
                delivered: true,
                delivery_count: 3,
                dead_letter_reason,
            }),
        })
    };
    fixture.apply(restore(1, None));
    assert_eq!(fixture.reply, Reply::Enqueued);
    let reason = DeadLetterReason::DeliveryLimit;
    assert_eq!(fixture.apply(restore(2, Some(reason))), [dead_lettered(2, reason)]);
    assert_eq!(fixture.queue.next_deadline(), Some(Timestamp(1_070)));
    assert_eq!(fixture.consume(subscription(1)), [redeliver(1, 1, 3)]);
}
