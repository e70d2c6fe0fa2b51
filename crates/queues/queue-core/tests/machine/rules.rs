//! One test per rule of queue behaviour.

use model::id::{ConsumerId, Seq};
use model::settings::Overflow;
use model::time::{Millis, Timestamp};
use queue_core::command::{Command, NewMessage, Outcome, Reply, Subscription};
use queue_core::effect::{DeadLetterReason, Effect};
use queue_core::queue::Queue;
use queue_core::settings::Settings;

use crate::fixture::{
    Fixture, classic, dead_lettered, deliver, meta_changed, quorum, redeliver, release,
    subscription, without_meta_changes,
};

// Ordering and round-robin dispatch

#[test]
fn messages_are_delivered_in_fifo_order() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_many(3);
    assert_eq!(fixture.consume(subscription(1)), [deliver(1, 1), deliver(1, 2), deliver(1, 3)]);
    assert_eq!(fixture.publish(), [deliver(1, 4)]);
    assert_eq!(fixture.counts(), (0, 4));
    assert_eq!(fixture.settle_range(1, 1, 3, Outcome::Accept), [release(1, 3)]);
    assert_eq!(fixture.counts(), (0, 1));
}

#[test]
fn classic_requeue_restores_position() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_many(4);
    fixture.consume_prefetch(1, 3);
    fixture.settle_command(Some(1), 3, 3, Outcome::Return, true);
    assert_eq!(fixture.settle(1, 1, Outcome::Return), [redeliver(1, 1, 0), redeliver(1, 3, 0)]);
    fixture.disconnect(1);
    assert_eq!(fixture.ready_order(), [1, 2, 3, 4]);
}

#[test]
fn quorum_redelivers_first_in_requeue_order() {
    let mut fixture = Fixture::new(quorum());
    fixture.publish_many(4);
    fixture.publish_priority(31);
    fixture.consume_prefetch(1, 4);
    assert_eq!(fixture.queue.oldest_ready(), Some(Seq(4)));
    fixture.cancel(1);
    for seq in [3, 1, 5, 2] {
        assert_eq!(fixture.settle(1, seq, Outcome::Return), []);
    }
    fixture.publish_priority(31);
    let received: Vec<Effect> = fixture.consume(subscription(2));
    let expected = [3, 1, 5, 2].map(|seq| redeliver(2, seq, 0));
    assert_eq!(received[..4], expected);
    assert_eq!(received[4..], [deliver(2, 6), deliver(2, 4)]);
}

#[test]
fn batched_requeues_are_redelivered_in_order() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_many(3);
    fixture.consume_prefetch(1, 3);
    fixture.consume(subscription(2));
    assert_eq!(fixture.settle_command(Some(1), 3, 3, Outcome::Return, true), []);
    assert_eq!(fixture.settle_command(Some(1), 1, 1, Outcome::Return, true), []);
    assert_eq!(fixture.counts(), (2, 1));
    let last = fixture.settle_command(Some(1), 2, 2, Outcome::Return, false);
    let seqs: Vec<u64> = last.iter().map(seq_of).collect();
    assert_eq!(seqs, [1, 2, 3]);
}

#[test]
fn next_command_runs_deferred_dispatch() {
    let mut fixture = Fixture::new(classic());
    fixture.publish();
    fixture.consume_prefetch(1, 1);
    fixture.settle_command(Some(1), 1, 1, Outcome::Return, true);
    assert_eq!(fixture.apply(Command::Touch), [redeliver(1, 1, 0)]);
}

#[test]
fn priorities_order_delivery_and_are_capped() {
    let mut fixture = Fixture::new(Settings { max_priority: Some(5), ..classic() });
    for priority in [0, 5, 3, 9, 5] {
        fixture.publish_priority(priority);
    }
    fixture.publish();
    assert_eq!(fixture.ready_order(), [2, 4, 5, 3, 1, 6]);
}

#[test]
fn priorities_are_ignored_without_max_priority() {
    let mut fixture = Fixture::new(classic());
    for priority in [0, 5, 3] {
        fixture.publish_priority(priority);
    }
    assert_eq!(fixture.ready_order(), [1, 2, 3]);
}

#[test]
fn quorum_queue_has_32_priorities_with_default_4() {
    let mut fixture = Fixture::new(quorum());
    for priority in [3, 200, 31, 5] {
        fixture.publish_priority(priority);
    }
    fixture.publish();
    let effects = fixture.consume(subscription(1));
    assert_eq!(effects.iter().map(seq_of).collect::<Vec<_>>(), [2, 3, 4, 5, 1]);
}

#[test]
fn equal_consumers_are_served_round_robin() {
    let mut fixture = Fixture::new(classic());
    for consumer in 1..=3 {
        fixture.consume(subscription(consumer));
    }
    for seq in 1..=9 {
        assert_eq!(fixture.publish(), [deliver((seq - 1) % 3 + 1, seq)]);
    }
}

#[test]
fn nonzero_prefetch_limits_unsettled_messages() {
    let mut fixture = Fixture::new(classic());
    fixture.consume_prefetch(1, 2);
    fixture.publish_many(3);
    assert_eq!(fixture.counts(), (1, 2));
    assert_eq!(fixture.settle(1, 2, Outcome::Accept), [release(2, 2), deliver(1, 3)]);
    fixture.publish_many(100);
    assert_eq!(fixture.counts(), (100, 2));
    fixture.consume_prefetch(2, 0);
    assert_eq!(fixture.counts(), (0, 102));
}

#[test]
fn no_ack_consumer_ignores_prefetch_and_grants() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_many(2);
    let no_ack =
        Subscription { no_ack: true, prefetch: 1, requires_grants: true, ..subscription(1) };
    assert_eq!(fixture.consume(no_ack), [deliver(1, 1), deliver(1, 2), release(1, 2)]);
    assert_eq!(fixture.publish(), [deliver(1, 3), release(3, 3)]);
    assert_eq!(fixture.counts(), (0, 0));
}

#[test]
fn releases_are_merged_across_commands() {
    let mut fixture = Fixture::new(classic());
    fixture.consume(Subscription { no_ack: true, ..subscription(1) });
    let mut effects = Vec::new();
    for seq in 1..=3 {
        let incoming = NewMessage {
            seq: Seq(seq),
            bytes: 0,
            properties_bytes: 0,
            priority: None,
            ttl: None,
            group: None,
            restored: None,
        };
        fixture.queue.apply(Timestamp(1_000), Command::Enqueue(incoming), &mut effects);
    }
    assert_eq!(effects, [deliver(1, 1), deliver(1, 2), deliver(1, 3), release(1, 3)]);
}

#[test]
fn a_backlog_drops_only_expendable_messages() {
    for (settings, bytes, room) in [(classic(), 0, 100_000), (quorum(), 8 << 20, 2)] {
        let mut fixture = Fixture::new(settings);
        let new = |seq| NewMessage {
            seq: Seq(seq),
            bytes,
            properties_bytes: 0,
            priority: None,
            ttl: None,
            group: None,
            restored: None,
        };
        let mut effects = Vec::new();
        let expendable = (1..=room + 1).map(|seq| Command::EnqueueExpendable(new(seq)));
        for command in expendable.chain([Command::Enqueue(new(room + 2))]) {
            let reply = fixture.queue.apply(Timestamp(1_000), command, &mut effects);
            assert_eq!(reply, Reply::Enqueued);
        }
        assert_eq!(effects, [release(room + 1, room + 1)]);
        assert_eq!(fixture.queue.ready_count(), room + 1);
    }
}

// Flow control

#[test]
fn full_window_pauses_consumer_until_sent() {
    let mut fixture = Fixture::new(classic());
    let size = u64::from(10 + Subscription::DELIVERY_OVERHEAD);
    let window_bytes = u32::try_from(size * 2).unwrap();
    fixture.consume(Subscription { window_bytes, no_ack: true, ..subscription(1) });
    fixture.publish_many(4);
    assert_eq!(fixture.counts(), (2, 0));
    let sent = Command::Sent { consumer: ConsumerId(1), messages: 1, bytes: 10 };
    assert_eq!(fixture.apply(sent.clone()), [deliver(1, 3), release(3, 3)]);
    fixture.publish();
    assert_eq!(fixture.apply(sent), [deliver(1, 4), release(4, 4)]);
}

#[test]
fn empty_bodies_count_towards_window() {
    let mut fixture = Fixture::new(classic());
    fixture.consume(Subscription { window_bytes: 1_000, ..subscription(1) });
    for _ in 0..100 {
        fixture.publish_with(0, None, None);
    }
    assert_eq!(fixture.counts(), (84, 16));
}

#[test]
fn excess_sent_bytes_do_not_enlarge_window() {
    let mut fixture = Fixture::new(classic());
    fixture.consume(Subscription { window_bytes: 1, ..subscription(1) });
    let sent = Command::Sent { consumer: ConsumerId(1), messages: u32::MAX, bytes: u64::MAX };
    fixture.apply(sent);
    fixture.publish_many(2);
    assert_eq!(fixture.counts(), (1, 1));
}

#[test]
fn grants_limit_deliveries_and_rearm_demand() {
    let mut fixture = Fixture::new(classic());
    fixture.consume(Subscription { requires_grants: true, ..subscription(1) });
    let demand = Effect::Demand { consumer: ConsumerId(1) };
    assert_eq!(fixture.publish(), [demand]);
    assert_eq!(fixture.publish(), []);
    assert_eq!(fixture.publish(), []);
    assert_eq!(fixture.grant(1, 2), [deliver(1, 1), deliver(1, 2), demand]);
    let unused = Effect::GrantUnused { consumer: ConsumerId(1), count: 4 };
    assert_eq!(fixture.grant(1, 5), [deliver(1, 3), unused]);
    assert_eq!(fixture.publish(), [demand]);
    assert_eq!(fixture.counts(), (1, 3));
}

#[test]
fn require_grants_affects_only_later_deliveries() {
    let mut fixture = Fixture::new(classic());
    fixture.consume(subscription(1));
    fixture.publish_many(2);
    let limit = |consumer| Command::RequireGrants { consumer: ConsumerId(consumer) };
    assert_eq!(fixture.apply(limit(1)), []);
    assert_eq!(fixture.counts(), (0, 2));
    let demand = Effect::Demand { consumer: ConsumerId(1) };
    assert_eq!(fixture.publish(), [demand]);
    assert_eq!(fixture.apply(limit(1)), [], "the command is idempotent");
    assert_eq!(fixture.settle(1, 1, Outcome::Accept), [release(1, 1)]);
    assert_eq!(fixture.grant(1, 1), [deliver(1, 3)]);
    // A consumer that is blocked by its prefetch signals demand immediately.
    fixture.cancel(1);
    fixture.publish_many(2);
    fixture.consume_prefetch(2, 1);
    assert_eq!(fixture.apply(limit(2)), [Effect::Demand { consumer: ConsumerId(2) }]);
    // No-op for cancelled, `no_ack` and unknown consumers.
    fixture.cancel(2);
    fixture.consume(Subscription { no_ack: true, ..subscription(3) });
    for consumer in [1, 2, 3, 9] {
        assert_eq!(fixture.apply(limit(consumer)), []);
    }
    assert_eq!(fixture.publish(), [deliver(3, 6), release(6, 6)]);
}

#[test]
fn grant_for_unknown_or_cancelled_consumer_is_returned() {
    let mut fixture = Fixture::new(classic());
    fixture.publish();
    let unused = |count| [Effect::GrantUnused { consumer: ConsumerId(1), count }];
    assert_eq!(fixture.grant(1, 3), unused(3));
    fixture.consume(Subscription { requires_grants: true, ..subscription(1) });
    fixture.grant(1, 1);
    fixture.cancel(1);
    fixture.publish();
    assert_eq!(fixture.grant(1, 2), unused(2));
}

#[test]
fn demand_is_signalled_to_each_consumer() {
    let mut fixture = Fixture::new(classic());
    fixture.consume(Subscription { requires_grants: true, ..subscription(1) });
    fixture.publish();
    let demand = |consumer| Effect::Demand { consumer: ConsumerId(consumer) };
    assert_eq!(
        fixture.consume(Subscription { requires_grants: true, ..subscription(2) }),
        [demand(2)]
    );
}

// Settlement

#[test]
fn redelivery_sets_flag_and_delivery_count() {
    let mut fixture = Fixture::new(Settings { delivery_limit: Some(20), ..classic() });
    fixture.publish();
    fixture.consume_prefetch(1, 1);
    assert_eq!(fixture.settle(1, 1, Outcome::Return), [redeliver(1, 1, 0)]);
    assert_eq!(fixture.settle(1, 1, Outcome::Retry), [meta_changed(1), redeliver(1, 1, 1)]);
    fixture.consume(subscription(2));
    assert_eq!(fixture.disconnect(1), [meta_changed(1), redeliver(2, 1, 2)]);
    let meta = fixture.queue.message_meta(Seq(1)).unwrap();
    assert!(meta.delivered && meta.delivery_count == 2);
}

#[test]
fn discarded_messages_are_released_or_dead_lettered() {
    for dead_letter in [false, true] {
        let mut fixture = Fixture::new(Settings { dead_letter, ..classic() });
        fixture.publish_many(2);
        fixture.consume(subscription(1));
        let expected = if dead_letter {
            vec![
                dead_lettered(1, DeadLetterReason::Rejected),
                dead_lettered(2, DeadLetterReason::Rejected),
            ]
        } else {
            vec![release(1, 2)]
        };
        assert_eq!(fixture.settle_range(1, 1, 2, Outcome::Discard), expected);
        assert_eq!(fixture.counts(), (0, 0));
    }
}

#[test]
fn only_holder_can_settle() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_many(2);
    fixture.consume_prefetch(1, 1);
    fixture.consume_prefetch(2, 1);
    assert_eq!(fixture.settle_range(1, 2, 2, Outcome::Accept), []);
    assert_eq!(fixture.settle_range(3, 1, 2, Outcome::Accept), []);
    assert_eq!(fixture.settle_command(None, 1, 2, Outcome::Accept, false), []);
    assert_eq!(fixture.counts(), (0, 2));
    assert_eq!(fixture.settle_range(1, 0, u64::MAX, Outcome::Accept), [release(1, 1)]);
    assert_eq!(fixture.settle(1, 1, Outcome::Return), [], "settling twice does nothing");
}

#[test]
fn exceeding_delivery_limit_dead_letters_message() {
    for (settings, outcome) in [(classic(), Outcome::Retry), (quorum(), Outcome::Lost)] {
        let limited = Settings { delivery_limit: Some(2), dead_letter: true, ..settings };
        let mut fixture = Fixture::new(limited);
        fixture.publish();
        fixture.consume_prefetch(1, 1);
        for _ in 0..5 {
            assert_eq!(fixture.settle(1, 1, Outcome::Return), [redeliver(1, 1, 0)]);
        }
        assert_eq!(without_meta_changes(fixture.settle(1, 1, outcome)), [redeliver(1, 1, 1)]);
        assert_eq!(without_meta_changes(fixture.settle(1, 1, outcome)), [redeliver(1, 1, 2)]);
        assert_eq!(
            fixture.settle(1, 1, outcome),
            [dead_lettered(1, DeadLetterReason::DeliveryLimit)]
        );
        assert_eq!(fixture.counts(), (0, 0));
    }
}

#[test]
fn delivery_count_is_not_persisted_without_limit() {
    let mut fixture = Fixture::new(classic());
    fixture.publish();
    fixture.consume(subscription(1));
    assert_eq!(fixture.settle(1, 1, Outcome::Retry), [redeliver(1, 1, 1)]);
}

#[test]
fn zero_delivery_limit_allows_one_delivery() {
    let mut fixture = Fixture::new(Settings { delivery_limit: Some(0), ..classic() });
    fixture.publish();
    fixture.consume(subscription(1));
    assert_eq!(fixture.settle(1, 1, Outcome::Retry), [release(1, 1)]);
}

#[test]
fn cancelled_consumer_can_still_settle() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_many(3);
    fixture.consume(subscription(1));
    fixture.cancel(1);
    assert_eq!(fixture.queue.consumer_count(), 0);
    assert_eq!(fixture.counts(), (0, 3));
    assert_eq!(fixture.publish(), []);
    assert_eq!(fixture.settle_range(1, 1, 2, Outcome::Accept), [release(1, 2)]);
    assert_eq!(fixture.settle(1, 3, Outcome::Return), []);
    assert_eq!(fixture.counts(), (2, 0));
    assert_eq!(fixture.queue.unsettled_count_for(ConsumerId(1)), 0);
}

#[test]
fn repeated_or_unknown_cancel_is_ignored() {
    let mut fixture = Fixture::new(Settings { auto_delete: true, ..classic() });
    fixture.publish();
    fixture.consume(subscription(1));
    assert_eq!(fixture.cancel(9), []);
    assert_eq!(fixture.cancel(1), [Effect::LastConsumerGone]);
    assert_eq!(fixture.cancel(1), []);
    assert_eq!(fixture.counts(), (0, 1));
    assert_eq!(fixture.disconnect(1), []);
    assert_eq!(fixture.counts(), (1, 0), "detach requeues after a cancel");
    assert_eq!(fixture.disconnect(1), []);
}

// `basic.get`

#[test]
fn get_returns_message_and_remaining_count() {
    let mut fixture = Fixture::new(classic());
    assert_eq!(fixture.get(), Reply::Empty);
    fixture.publish_many(2);
    let get_ok = |seq, redelivered, remaining| Reply::GetOk {
        seq: Seq(seq),
        redelivered,
        delivery_count: 0,
        remaining,
    };
    assert_eq!(fixture.get(), get_ok(1, false, 1));
    assert_eq!(fixture.counts(), (1, 1));
    fixture.settle_command(None, 1, 1, Outcome::Return, false);
    assert_eq!(fixture.get(), get_ok(1, true, 1));
    assert_eq!(fixture.settle_command(None, 1, 1, Outcome::Accept, false), [release(1, 1)]);
    assert_eq!(fixture.apply(Command::Get { no_ack: true }), [release(2, 2)]);
    assert_eq!(fixture.reply, get_ok(2, false, 0));
    assert_eq!(fixture.counts(), (0, 0));
}

#[test]
fn get_is_refused_with_a_single_active_consumer_of_a_quorum_queue() {
    let mut fixture = Fixture::new(Settings { single_active_consumer: true, ..quorum() });
    fixture.publish();
    assert_eq!(fixture.get(), Reply::SingleActiveConsumer);
    assert_eq!(fixture.counts(), (1, 0));
    let mut fixture = Fixture::new(Settings { single_active_consumer: true, ..classic() });
    fixture.publish();
    assert_eq!(
        fixture.get(),
        Reply::GetOk { seq: Seq(1), redelivered: false, delivery_count: 0, remaining: 0 }
    );
}

// Message TTL

#[test]
fn lower_of_queue_and_message_ttl_applies() {
    let ttl = |ms| Settings { message_ttl: Some(Millis(ms)), ..classic() };
    for (settings, message_ttl, at) in [
        (ttl(100), Some(50), 1_050),
        (ttl(100), Some(500), 1_100),
        (ttl(100), None, 1_100),
        (classic(), Some(70), 1_070),
    ] {
        let mut fixture = Fixture::new(settings);
        fixture.publish_with(10, None, message_ttl);
        assert_eq!(fixture.queue.next_deadline(), Some(Timestamp(at)));
        fixture.now = at - 1;
        assert_eq!(fixture.tick(), []);
        fixture.now = at;
        assert_eq!(fixture.tick(), [release(1, 1)]);
        assert_eq!(fixture.queue.next_deadline(), None);
    }
}

#[test]
fn expiry_dead_letters_in_order() {
    let mut fixture =
        Fixture::new(Settings { message_ttl: Some(Millis(5)), dead_letter: true, ..classic() });
    fixture.publish_many(3);
    assert_eq!(
        fixture.advance(5),
        [1, 2, 3].map(|seq| dead_lettered(seq, DeadLetterReason::Expired))
    );
}

#[test]
fn zero_ttl_delivers_immediately_or_expires() {
    let mut fixture = Fixture::new(Settings { dead_letter: true, ..classic() });
    assert_eq!(fixture.publish_ttl(0), [dead_lettered(1, DeadLetterReason::Expired)]);
    assert_eq!(fixture.reply, Reply::Enqueued);
    fixture.consume_prefetch(1, 1);
    assert_eq!(fixture.publish_ttl(0), [deliver(1, 2)]);
    assert_eq!(fixture.publish_ttl(0), [dead_lettered(3, DeadLetterReason::Expired)]);
}

#[test]
fn requeue_preserves_expiry_time() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_ttl(100);
    fixture.consume(subscription(1));
    fixture.now += 60;
    fixture.cancel(1);
    fixture.settle(1, 1, Outcome::Return);
    assert_eq!(fixture.queue.next_deadline(), Some(Timestamp(1_100)));
    fixture.consume(subscription(2));
    fixture.now += 100;
    fixture.cancel(2);
    assert_eq!(fixture.settle(2, 1, Outcome::Return), [release(1, 1)], "held past its deadline");
}

#[test]
fn dispatch_skips_expired_message_without_tick() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_ttl(10);
    fixture.publish();
    fixture.now += 10;
    assert_eq!(fixture.consume(subscription(1)), [release(1, 1), deliver(1, 2)]);
}

#[test]
fn ttl_change_does_not_affect_existing_messages() {
    let mut fixture = Fixture::new(classic());
    fixture.publish();
    fixture.configure(Settings { message_ttl: Some(Millis(1)), ..classic() });
    assert_eq!(fixture.advance(1_000), []);
    fixture.configure(classic());
    fixture.publish();
    assert_eq!(fixture.advance(1_000), []);
    assert_eq!(fixture.counts(), (2, 0));
}

// Length limits

#[test]
fn drop_head_discards_oldest_message() {
    let limited = Settings { max_length: Some(2), dead_letter: true, ..classic() };
    let mut fixture = Fixture::new(limited);
    fixture.publish_many(2);
    assert_eq!(fixture.publish(), [dead_lettered(1, DeadLetterReason::MaxLen)]);
    assert_eq!(fixture.reply, Reply::Enqueued);
    assert_eq!(fixture.ready_order(), [2, 3]);
}

#[test]
fn drop_head_discards_lowest_priority_first() {
    let mut fixture =
        Fixture::new(Settings { max_length: Some(2), max_priority: Some(9), ..classic() });
    fixture.publish_priority(1);
    fixture.publish_priority(5);
    assert_eq!(fixture.publish_priority(5), [release(1, 1)]);
    assert_eq!(
        fixture.publish_priority(0),
        [release(4, 4)],
        "the new message has the lowest priority"
    );
    assert_eq!(fixture.publish_priority(7), [release(2, 2)]);
    assert_eq!(fixture.ready_order(), [5, 3]);
}

#[test]
fn max_length_bytes_counts_only_ready_bodies() {
    let mut fixture = Fixture::new(Settings { max_length_bytes: Some(25), ..classic() });
    fixture.publish_many(2);
    fixture.consume_prefetch(1, 2);
    fixture.publish_many(2);
    assert_eq!(fixture.counts(), (2, 2));
    assert_eq!((fixture.queue.ready_bytes(), fixture.queue.unsettled_bytes()), (20, 20));
    assert_eq!(fixture.publish(), [release(3, 3)]);
    assert_eq!(fixture.publish_with(26, None, None), [release(4, 6)], "larger than the limit");
}

#[test]
fn reject_publish_rejects_when_full() {
    let mut fixture = Fixture::new(Settings {
        max_length: Some(1),
        overflow: Overflow::RejectPublish,
        dead_letter: true,
        ..classic()
    });
    fixture.publish();
    assert_eq!(fixture.publish(), []);
    assert_eq!(fixture.reply, Reply::Rejected);
    assert_eq!(fixture.ready_order(), [1]);
    fixture.get();
    fixture.publish();
    assert_eq!(fixture.reply, Reply::Enqueued);
    fixture.settle_command(None, 1, 1, Outcome::Return, false);
    assert_eq!(fixture.counts(), (2, 0), "requeues are never rejected or dropped");
}

#[test]
fn reject_publish_dlx_dead_letters_message() {
    let mut fixture = Fixture::new(Settings {
        max_length_bytes: Some(10),
        overflow: Overflow::RejectPublishDlx,
        dead_letter: true,
        ..classic()
    });
    fixture.publish();
    assert_eq!(fixture.publish(), [dead_lettered(2, DeadLetterReason::MaxLen)]);
    assert_eq!(fixture.reply, Reply::Rejected);
    fixture.configure(Settings { dead_letter: false, ..fixture.queue.settings().clone() });
    assert_eq!(fixture.publish(), []);
    assert_eq!(fixture.reply, Reply::Rejected);
}

#[test]
fn quorum_queue_treats_reject_publish_dlx_as_drop_head() {
    let mut fixture = Fixture::new(Settings {
        max_length: Some(1),
        overflow: Overflow::RejectPublishDlx,
        dead_letter: true,
        ..quorum()
    });
    fixture.publish();
    assert_eq!(fixture.publish(), [dead_lettered(1, DeadLetterReason::MaxLen)]);
    assert_eq!(fixture.reply, Reply::Enqueued);
}

#[test]
fn immediate_delivery_bypasses_length_limit() {
    let mut fixture = Fixture::new(Settings { max_length: Some(0), ..classic() });
    assert_eq!(fixture.publish(), [release(1, 1)]);
    fixture.consume_prefetch(1, 1);
    assert_eq!(fixture.publish(), [deliver(1, 2)]);
    assert_eq!(fixture.publish(), [release(3, 3)]);
}

#[test]
fn lowered_length_limit_applies_immediately() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_many(5);
    assert_eq!(fixture.configure(Settings { max_length: Some(2), ..classic() }), [release(1, 3)]);
}

#[test]
fn requeue_when_full_drops_in_classic_and_redelivers_in_quorum() {
    let limited = |settings| Settings { max_length: Some(1), ..settings };
    let mut fixture = Fixture::new(limited(classic()));
    fixture.consume_prefetch(1, 1);
    fixture.publish_many(2);
    assert_eq!(fixture.settle(1, 1, Outcome::Return), [release(1, 1), deliver(1, 2)]);

    let mut fixture = Fixture::new(limited(quorum()));
    fixture.consume_prefetch(1, 1);
    fixture.publish_many(2);
    assert_eq!(fixture.settle(1, 1, Outcome::Return), [redeliver(1, 1, 0)], "delivered first");
    assert_eq!(fixture.counts(), (1, 1));
}

// Exclusive and single active consumers

#[test]
fn exclusive_consumer_excludes_others() {
    let exclusive = |consumer| Subscription { exclusive: true, ..subscription(consumer) };
    let mut fixture = Fixture::new(classic());
    fixture.consume(subscription(1));
    fixture.consume(exclusive(2));
    assert_eq!(fixture.reply, Reply::ExclusiveUse);
    fixture.cancel(1);
    fixture.consume(exclusive(2));
    assert_eq!(fixture.reply, Reply::Done);
    for refused in [subscription(3), exclusive(4)] {
        fixture.consume(refused);
        assert_eq!(fixture.reply, Reply::ExclusiveUse);
    }
    assert_eq!(fixture.publish(), [deliver(2, 1)]);
    fixture.cancel(2);
    fixture.consume(subscription(3));
    assert_eq!(fixture.reply, Reply::Done, "exclusive use ends on cancel");
}

#[test]
fn snapshot_preserves_exclusivity_despite_cancelled_exclusive_consumer() {
    let exclusive = |consumer| Subscription { exclusive: true, ..subscription(consumer) };
    for (cancelled, live) in [(1, 2), (2, 1)] {
        let mut fixture = Fixture::new(quorum());
        fixture.consume(exclusive(cancelled));
        // The unsettled message keeps the cancelled consumer in the snapshot.
        assert_eq!(fixture.publish(), [deliver(cancelled, 1)]);
        fixture.cancel(cancelled);
        fixture.consume(exclusive(live));
        assert_eq!(fixture.reply, Reply::Done);

        let mut snapshot = Vec::new();
        fixture.queue.encode(&mut snapshot);
        fixture.queue = Queue::decode(&snapshot).unwrap();

        fixture.consume(subscription(3));
        assert_eq!(fixture.reply, Reply::ExclusiveUse);
        fixture.cancel(live);
        fixture.consume(subscription(3));
        assert_eq!(fixture.reply, Reply::Done);
    }
}

#[test]
fn exclusive_and_single_active_exclude_each_other() {
    let mut fixture = Fixture::new(Settings { single_active_consumer: true, ..classic() });
    fixture.consume(Subscription { exclusive: true, ..subscription(1) });
    assert_eq!(fixture.reply, Reply::ExclusiveUse);
}

#[test]
fn classic_active_consumer_is_not_preempted() {
    let mut fixture = Fixture::new(Settings { single_active_consumer: true, ..classic() });
    assert_eq!(fixture.consume_prefetch(1, 1), []);
    assert_eq!(fixture.active(), Some(1));
    assert_eq!(fixture.consume(Subscription { priority: 9, ..subscription(2) }), []);
    assert_eq!(fixture.consume(subscription(3)), []);
    assert_eq!(fixture.publish(), [deliver(1, 1)]);
    assert_eq!(fixture.publish(), [], "inactive consumers receive nothing");
    assert_eq!(fixture.cancel(2), []);
    assert_eq!(fixture.active(), Some(1));
    assert_eq!(fixture.cancel(1), [deliver(3, 2)]);
    assert_eq!(fixture.active(), Some(3));
    assert_eq!(fixture.cancel(3), []);
    assert_eq!(fixture.queue.active_consumer(), None);
}

#[test]
fn quorum_active_consumer_is_preempted_after_draining() {
    let mut fixture = Fixture::new(Settings { single_active_consumer: true, ..quorum() });
    fixture.publish_many(2);
    assert_eq!(fixture.consume_prefetch(1, 1), [deliver(1, 1)]);
    assert_eq!(fixture.active(), Some(1));
    assert_eq!(fixture.consume(Subscription { priority: 1, ..subscription(2) }), []);
    assert_eq!(fixture.publish(), []);
    assert_eq!(fixture.active(), Some(1));
    let taken_over = [release(1, 1), deliver(2, 2), deliver(2, 3)];
    assert_eq!(fixture.settle(1, 1, Outcome::Accept), taken_over);
    assert_eq!(fixture.active(), Some(2));
    let idle = Subscription { priority: 2, ..subscription(3) };
    fixture.settle_range(2, 2, 3, Outcome::Accept);
    assert_eq!(fixture.consume(idle), []);
    assert_eq!(fixture.active(), Some(3));
}

#[test]
fn cancel_aborts_pending_preemption() {
    let mut fixture = Fixture::new(Settings { single_active_consumer: true, ..quorum() });
    fixture.publish_many(2);
    fixture.consume_prefetch(1, 1);
    fixture.consume(Subscription { priority: 1, ..subscription(2) });
    assert_eq!(fixture.cancel(2), []);
    assert_eq!(fixture.settle(1, 1, Outcome::Accept), [release(1, 1), deliver(1, 2)]);
}

// Consumer timeouts

#[test]
fn timeout_requeues_messages_and_blocks_consumer() {
    for (settings, count) in [(classic(), 1), (quorum(), 0)] {
        let limit = Settings { consumer_timeout: Some(Millis(100)), ..settings };
        let mut fixture = Fixture::new(limit);
        fixture.consume(subscription(1));
        fixture.publish_many(2);
        let timed_out = Effect::TimedOut { consumer: ConsumerId(1), returned: 2 };
        let effects = fixture.advance(100);
        assert_eq!(effects[0], timed_out);
        assert_eq!(fixture.counts(), (2, 0));
        assert_eq!(fixture.publish(), []);
        assert_eq!(fixture.settle(1, 1, Outcome::Accept), [], "the message was already requeued");
        let effects = fixture.settle(1, 2, Outcome::Accept);
        assert_eq!(effects, [redeliver(1, 1, count), redeliver(1, 2, count), deliver(1, 3)]);
    }
}

#[test]
fn subscription_timeout_overrides_queue_timeout() {
    let mut fixture = Fixture::new(Settings { consumer_timeout: Some(Millis(100)), ..classic() });
    fixture.consume(Subscription { timeout: Some(Millis(500)), ..subscription(1) });
    fixture.publish();
    assert_eq!(fixture.advance(499), []);
    assert!(matches!(fixture.advance(1)[..], [Effect::TimedOut { returned: 1, .. }, ..]));
}

#[test]
fn timely_settlement_prevents_timeout() {
    let mut fixture = Fixture::new(Settings { consumer_timeout: Some(Millis(100)), ..classic() });
    fixture.consume(subscription(1));
    fixture.publish();
    for seq in 2..20 {
        assert_eq!(fixture.advance(60), []);
        fixture.publish();
        fixture.settle(1, seq - 1, Outcome::Accept);
    }
}

#[test]
fn messages_of_a_cancelled_consumer_time_out_too() {
    let mut fixture = Fixture::new(Settings { consumer_timeout: Some(Millis(100)), ..classic() });
    fixture.consume(subscription(1));
    fixture.publish();
    fixture.cancel(1);
    assert!(matches!(fixture.advance(100)[..], [Effect::TimedOut { returned: 1, .. }, ..]));
    assert_eq!(fixture.counts(), (1, 0));
    assert_eq!(fixture.queue.unsettled_count_for(ConsumerId(1)), 0);
}

#[test]
fn new_timeout_counts_from_delivery() {
    let mut fixture = Fixture::new(classic());
    fixture.consume(subscription(1));
    fixture.publish();
    fixture.now += 90;
    fixture.configure(Settings { consumer_timeout: Some(Millis(100)), ..classic() });
    assert_eq!(fixture.queue.next_deadline(), Some(Timestamp(1_100)));
}

// Queue life cycle

#[test]
fn idle_queue_expires() {
    let mut fixture = Fixture::new(Settings { expires: Some(Millis(100)), ..classic() });
    fixture.publish();
    fixture.now += 50;
    fixture.get();
    fixture.now += 50;
    fixture.apply(Command::Touch);
    assert_eq!(fixture.queue.next_deadline(), Some(Timestamp(1_200)));
    fixture.consume(subscription(1));
    assert_eq!(fixture.queue.next_deadline(), None);
    fixture.now += 500;
    fixture.cancel(1);
    assert_eq!(fixture.advance(99), []);
    assert_eq!(fixture.advance(1), [Effect::Expired]);
    assert_eq!(fixture.advance(10_000), [], "Expired is emitted once");
}

#[test]
fn last_cancel_triggers_auto_delete() {
    let mut fixture = Fixture::new(Settings { auto_delete: true, ..classic() });
    fixture.publish();
    fixture.get();
    assert_eq!(fixture.tick(), [], "the queue has not had a consumer yet");
    fixture.consume(subscription(1));
    fixture.consume(subscription(2));
    assert_eq!(fixture.cancel(1), []);
    assert_eq!(fixture.cancel(2), [Effect::LastConsumerGone]);
}

#[test]
fn purge_keeps_unsettled_messages() {
    let mut fixture = Fixture::new(Settings { dead_letter: true, ..classic() });
    fixture.publish_many(5);
    fixture.consume_prefetch(1, 2);
    fixture.cancel(1);
    fixture.settle(1, 1, Outcome::Return);
    assert_eq!(fixture.apply(Command::Purge), [release(1, 1), release(3, 5)]);
    assert_eq!(fixture.reply, Reply::Count(4));
    assert_eq!(fixture.counts(), (0, 1));
    assert_eq!(fixture.apply(Command::Purge), []);
    assert_eq!(fixture.reply, Reply::Count(0));
}

#[test]
fn delete_reports_failed_condition() {
    let mut fixture = Fixture::new(classic());
    let delete =
        |if_unused, if_empty: bool| Command::Delete { if_unused, if_empty: if_empty.then_some(0) };
    fixture.consume_prefetch(1, 1);
    fixture.publish_many(3);
    assert_eq!(fixture.apply(delete(true, false)), []);
    assert_eq!(fixture.reply, Reply::InUse);
    fixture.apply(delete(false, true));
    assert_eq!(fixture.reply, Reply::NotEmpty);
    fixture.apply(delete(true, true));
    assert_eq!(fixture.reply, Reply::NotEmpty);
    let cancelled = Effect::ConsumerCancelled { consumer: ConsumerId(1) };
    assert_eq!(fixture.apply(delete(false, false)), [cancelled]);
    assert_eq!(fixture.reply, Reply::Count(2));
    assert_eq!(fixture.counts(), (0, 0));
    assert_eq!(fixture.queue.consumer_count(), 0);
}

#[test]
fn unsettled_messages_and_cancelled_consumers_do_not_prevent_deletion() {
    let mut fixture = Fixture::new(classic());
    fixture.publish();
    fixture.consume(subscription(1));
    fixture.cancel(1);
    assert_eq!(fixture.apply(Command::Delete { if_unused: true, if_empty: Some(0) }), []);
    assert_eq!(fixture.reply, Reply::Count(0));
    assert_eq!(fixture.settle(1, 1, Outcome::Return), [], "late settlements are ignored");
    assert_eq!(fixture.counts(), (0, 0));
}

#[test]
fn restart_restores_messages_from_metadata() {
    let mut fixture = Fixture::new(Settings { max_priority: Some(9), ..classic() });
    fixture.publish_priority(3);
    fixture.publish_priority(9);
    fixture.publish_ttl(50);
    fixture.publish_priority(3);
    fixture.get();
    fixture.settle_command(None, 2, 2, Outcome::Retry, false);
    fixture.get();
    fixture.restart();
    assert_eq!(fixture.counts(), (4, 0));
    assert_eq!(fixture.queue.ready_bytes(), 40);
    assert_eq!(fixture.queue.next_deadline(), Some(Timestamp(1_050)));
    let expected = [redeliver(1, 2, 1), deliver(1, 1), deliver(1, 4), deliver(1, 3)];
    assert_eq!(fixture.consume(subscription(1)), expected);
}

#[test]
fn restore_can_force_redelivered_flag() {
    let mut queue = Queue::new(classic(), Timestamp(0));
    let incoming = NewMessage {
        seq: Seq(7),
        bytes: 1,
        properties_bytes: 0,
        priority: None,
        ttl: None,
        group: None,
        restored: None,
    };
    let meta = queue.initial_meta(Timestamp(0), &incoming);
    queue.restore_message(Seq(7), &meta, None, true).unwrap();
    let mut effects = Vec::new();
    queue.apply(Timestamp(0), Command::Consume(subscription(1)), &mut effects);
    assert_eq!(effects, [redeliver(1, 7, 0)]);
    assert_eq!(queue.highest_delivered(), Some(Seq(7)));
}

#[test]
fn duplicate_seq_is_ignored() {
    let mut fixture = Fixture::new(classic());
    fixture.publish_many(2);
    let duplicate = NewMessage {
        seq: Seq(1),
        bytes: 0,
        properties_bytes: 0,
        priority: None,
        ttl: None,
        group: None,
        restored: None,
    };
    assert_eq!(fixture.apply(Command::Enqueue(duplicate)), []);
    assert_eq!((fixture.reply, fixture.counts()), (Reply::Duplicate, (2, 0)));
    let meta = fixture.queue.initial_meta(Timestamp(0), &duplicate);
    assert!(fixture.queue.restore_message(Seq(2), &meta, None, false).is_err());
}

#[test]
fn unsettled_deliveries_are_in_delivery_order() {
    let mut fixture = Fixture::new(Settings { delivery_limit: Some(9), ..quorum() });
    fixture.publish_many(4);
    fixture.consume_prefetch(1, 3);
    fixture.settle(1, 2, Outcome::Lost);
    let unsettled = |fixture: &Fixture, consumer| {
        let deliveries = fixture.queue.unsettled_deliveries(ConsumerId(consumer));
        deliveries
            .map(|delivery| (delivery.seq.0, delivery.redelivered, delivery.delivery_count))
            .collect::<Vec<_>>()
    };
    let expected = [(1, false, 0), (3, false, 0), (2, true, 1)];
    assert_eq!(unsettled(&fixture, 1), expected);
    fixture.cancel(1);
    assert_eq!(unsettled(&fixture, 1), expected);
    assert_eq!(unsettled(&fixture, 2), []);
}

#[test]
fn settings_can_turn_single_active_on_and_off() {
    let mut fixture = Fixture::new(classic());
    fixture.consume(subscription(1));
    fixture.consume(subscription(2));
    let single = Settings { single_active_consumer: true, ..classic() };
    assert_eq!(fixture.configure(single), []);
    assert_eq!(fixture.active(), Some(1));
    fixture.publish_many(3);
    assert_eq!(fixture.queue.unsettled_count_for(ConsumerId(1)), 3);
    assert_eq!(fixture.configure(classic()), []);
    fixture.publish_many(2);
    assert_eq!(fixture.queue.unsettled_count_for(ConsumerId(2)), 1);
}

fn seq_of(effect: &Effect) -> u64 {
    match effect {
        Effect::Deliver { seq, .. } => seq.0,
        other => panic!("not a delivery: {other:?}"),
    }
}
