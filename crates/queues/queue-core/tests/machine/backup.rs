//! Browsing, and enqueuing messages from a backup.

use model::id::{ConsumerId, Seq};
use model::settings::Overflow;
use model::time::{Millis, Timestamp};
use queue_core::command::{Command, NewMessage, Reply, RestoredState};
use queue_core::effect::DeadLetterReason;
use queue_core::queue::browse::HolderId;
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
fn unsettled_messages_are_listed_with_holder_and_delivery_time() {
    let mut fixture = Fixture::new(quorum());
    fixture.publish_many(5);
    fixture.consume_prefetch(1, 2);
    fixture.advance(10);
    fixture.get();
    fixture.consume_prefetch(2, 1);
    fixture.cancel(1);
    let queue = &fixture.queue;
    let listed: Vec<_> = queue
        .browse_unsettled(Seq(2))
        .map(|(seq, meta, holder)| (seq.0, meta.delivered, holder, queue.delivered_at(holder, seq)))
        .collect();
    let expected = [
        (2, false, HolderId::Consumer(ConsumerId(1)), Some(Timestamp(1_000))),
        (3, false, HolderId::Get, Some(Timestamp(1_010))),
        (4, false, HolderId::Consumer(ConsumerId(2)), Some(Timestamp(1_010))),
    ];
    assert_eq!(listed, expected);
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
            group: None,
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
