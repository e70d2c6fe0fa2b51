//! Delivery limits of a whole queue, and exponential back-off.

use model::id::Seq;
use model::scheduling::{Rate, Scheduling, WaitReason};
use model::settings::{DelayedRetry, Multiplier, RetryType};
use model::time::{Millis, Timestamp};
use queue_core::command::{Command, Outcome, Reply};
use queue_core::effect::DeadLetterReason;
use queue_core::meta::MessageMeta;
use queue_core::queue::Queue;
use queue_core::queue::select::MAX_DELAYED;
use queue_core::settings::Settings;

use crate::fixture::{
    Fixture, classic, dead_lettered, deliver, meta_changed, quorum, redeliver, release,
    subscription, without_meta_changes,
};

fn with_rate(base: Settings, rate: &str) -> Settings {
    Settings { scheduling: Scheduling { rate: Rate::parse(rate), ..base.scheduling }, ..base }
}

fn paused(base: Settings) -> Settings {
    Settings { scheduling: Scheduling { is_paused: true, ..base.scheduling }, ..base }
}

fn with_retry(base: Settings, multiplier: Option<u8>) -> Settings {
    let linear = DelayedRetry::linear(RetryType::Failed, Millis(100), Millis(250));
    let multiplier = multiplier.and_then(|it| Multiplier::new(it.into()));
    let retry = Some(DelayedRetry { multiplier, ..linear });
    Settings { scheduling: Scheduling { retry, ..base.scheduling }, ..base }
}

#[test]
fn a_rate_is_reached_with_few_and_late_ticks() {
    for per_second in [10, 5_000] {
        let mut fixture = Fixture::new(with_rate(quorum(), &format!("{per_second}/s")));
        fixture.publish_many(11 * per_second);
        fixture.consume(subscription(1));
        let (end, mut ticks) = (fixture.now + 10_000, 0);
        loop {
            fixture.now = fixture.queue.next_deadline().unwrap().0 + ticks * 5 % 9;
            if fixture.now > end {
                break;
            }
            fixture.tick();
            ticks += 1;
        }
        let (delivered, target) = (fixture.queue.unsettled_count(), 10 * per_second);
        assert!((target * 98 / 100..=target + 1 + per_second / 50).contains(&delivered));
        assert!(ticks <= 1_000, "{ticks} ticks");
    }
}

#[test]
fn a_rate_needs_ticks_only_while_a_message_and_a_consumer_wait() {
    let limited = with_rate(quorum(), "1/s");
    let mut fixture = Fixture::new(limited.clone());
    fixture.consume(subscription(1));
    fixture.publish();
    assert_eq!((fixture.queue.next_deadline(), fixture.queue.waiting_for()), (None, None));
    fixture.publish();
    assert_eq!(fixture.queue.next_deadline(), Some(Timestamp(1_980)));
    fixture.configure(paused(limited.clone()));
    assert_eq!(fixture.queue.next_deadline(), None);
    fixture.configure(limited);
    assert_eq!(fixture.queue.waiting_for(), Some(WaitReason::Rate));
    fixture.cancel(1);
    assert_eq!(fixture.queue.next_deadline(), None);
    assert_eq!(fixture.queue.waiting_for(), Some(WaitReason::Consumers));
}

#[test]
fn a_raised_rate_takes_effect_at_once() {
    let mut fixture = Fixture::new(with_rate(classic(), "1/h"));
    fixture.publish_many(3);
    assert_eq!(fixture.consume(subscription(1)), [deliver(1, 1)]);
    fixture.configure(with_rate(classic(), "10/s"));
    assert_eq!(fixture.advance(100), [deliver(1, 2)]);
    assert_eq!(fixture.configure(classic()), [deliver(1, 3)]);
}

#[test]
fn gets_and_redeliveries_count_towards_a_rate_but_moves_and_expiry_do_not() {
    let mut fixture = Fixture::new(with_rate(quorum(), "1/s"));
    assert_eq!(fixture.publish_ttl(0), [release(1, 1)]);
    fixture.publish_many(2);
    fixture.apply(Command::Acquire { seq: Seq(2) });
    assert!(matches!(fixture.get(), Reply::GetOk { seq: Seq(3), .. }));
    fixture.settle_command(None, 3, 3, Outcome::Return, false);
    assert_eq!(fixture.get(), Reply::Empty);
    assert_eq!(fixture.consume(subscription(1)), []);
    assert_eq!(fixture.advance(1_000), [redeliver(1, 3, 0)]);
}

#[test]
fn a_ttl_of_zero_allows_an_immediate_delivery_within_the_limits() {
    for base in [classic(), quorum()] {
        let mut fixture = Fixture::new(with_rate(base, "1/s"));
        fixture.consume(subscription(1));
        assert_eq!(fixture.publish_ttl(0), [deliver(1, 1)]);
        assert_eq!(fixture.publish_ttl(0), [release(2, 2)]);
    }
}

#[test]
fn max_unacked_counts_all_consumers_but_no_move() {
    let scheduling = Scheduling { max_unacked: Some(2), ..Scheduling::default() };
    let mut fixture = Fixture::new(Settings { scheduling, ..classic() });
    fixture.publish_many(4);
    fixture.apply(Command::Acquire { seq: Seq(1) });
    assert_eq!(fixture.consume_prefetch(1, 1), [deliver(1, 2)]);
    assert_eq!(fixture.consume(subscription(2)), [deliver(2, 3)]);
    assert_eq!(fixture.queue.waiting_for(), Some(WaitReason::MaxUnacked));
    assert_eq!(fixture.settle(1, 2, Outcome::Accept), [release(2, 2), deliver(2, 4)]);
}

#[test]
fn a_paused_queue_does_everything_but_deliver() {
    let base = Settings { max_length: Some(1), ..quorum() };
    let mut fixture = Fixture::new(base.clone());
    fixture.consume(subscription(1));
    fixture.publish();
    fixture.configure(paused(base.clone()));
    assert_eq!(fixture.settle(1, 1, Outcome::Accept), [release(1, 1)]);
    assert_eq!(fixture.publish_ttl(50), []);
    assert_eq!(fixture.advance(50), [release(2, 2)]);
    assert_eq!([fixture.publish(), fixture.publish()], [vec![], vec![release(3, 3)]]);
    assert_eq!(fixture.get(), Reply::Empty);
    assert_eq!(fixture.configure(base), [deliver(1, 4)]);
}

#[test]
fn limited_time_counts_each_reason_while_messages_wait() {
    let mut fixture = Fixture::new(paused(quorum()));
    let totals = |it: &Fixture| it.queue.limited_time().totals(Timestamp(it.now)).map(|ms| ms.0);
    fixture.consume(subscription(1));
    fixture.advance(500);
    fixture.publish_many(2);
    fixture.advance(300);
    assert_eq!(totals(&fixture), [300, 0, 0, 0, 0]);
    fixture.configure(with_rate(quorum(), "1/s"));
    fixture.advance(5_000);
    assert_eq!(totals(&fixture), [300, 980, 0, 0, 0]);
}

#[test]
fn a_nack_is_a_failure_only_with_a_multiplier() {
    for base in [classic(), quorum()] {
        let base = Settings { delivery_limit: Some(3), dead_letter: true, ..base };
        let mut fixture = Fixture::new(with_retry(base.clone(), None));
        fixture.publish();
        fixture.consume(subscription(1));
        assert_eq!(fixture.settle(1, 1, Outcome::Nack), [redeliver(1, 1, 0)]);
        fixture.configure(with_retry(base, Some(2)));
        assert_eq!(fixture.settle(1, 1, Outcome::Return), [redeliver(1, 1, 0)]);
        for (count, delay) in [(1, 100), (2, 200), (3, 250)] {
            assert_eq!(without_meta_changes(fixture.settle(1, 1, Outcome::Nack)), []);
            assert_eq!(fixture.advance(delay - 1), []);
            assert_eq!(fixture.advance(1), [redeliver(1, 1, count)]);
        }
        let effects = fixture.settle(1, 1, Outcome::Nack);
        assert_eq!(effects, [dead_lettered(1, DeadLetterReason::DeliveryLimit)]);
    }
}

#[test]
fn a_restart_of_a_classic_queue_keeps_the_failures_but_not_the_delay() {
    let mut fixture = Fixture::new(with_retry(classic(), Some(2)));
    fixture.publish();
    fixture.consume(subscription(1));
    assert_eq!(fixture.settle(1, 1, Outcome::Nack), [meta_changed(1)]);
    fixture.restart();
    assert_eq!(fixture.consume(subscription(2)), [redeliver(2, 1, 1)]);
}

#[test]
fn only_retries_are_delivered_while_too_many_wait() {
    let next = MAX_DELAYED + 2;
    for (base, multiplier, is_limited) in
        [(classic(), Some(2), true), (quorum(), Some(2), true), (quorum(), None, false)]
    {
        let mut fixture = Fixture::new(with_retry(base, multiplier));
        fixture.consume(subscription(1));
        fixture.publish_many(MAX_DELAYED + 1);
        fixture.settle_range(1, 1, MAX_DELAYED, Outcome::Retry);
        if !is_limited {
            assert_eq!(fixture.publish(), [deliver(1, next)]);
            continue;
        }
        // After a crash, messages that no consumer has seen are flagged as redelivered too.
        let meta = fixture.queue.message_meta(Seq(MAX_DELAYED + 1)).unwrap();
        let meta = MessageMeta { delivered: false, ..meta };
        fixture.queue.restore_message(Seq(next), &meta, None, true).unwrap();
        assert_eq!(fixture.tick(), []);
        assert_eq!(fixture.queue.waiting_for(), Some(WaitReason::Retries));
        assert_eq!(fixture.settle(1, next - 1, Outcome::Return), [redeliver(1, next - 1, 0)]);
        let effects = fixture.apply(Command::DeleteMessage { seq: Seq(7) });
        assert_eq!(effects, [release(7, 7), redeliver(1, next, 0)]);
    }
}

#[test]
fn a_purge_of_a_paged_queue_releases_its_delayed_messages() {
    let mut fixture = Fixture::new(with_retry(classic(), Some(2)));
    fixture.queue.set_resident_messages(4);
    fixture.publish_many(2_000);
    fixture.queue.page_out(Seq(2_000), |_| true);
    assert!(fixture.queue.loaded_until(Seq(0)).is_some());
    fixture.consume_prefetch(1, 2);
    fixture.settle(1, 1, Outcome::Retry);
    assert_eq!(fixture.apply(Command::Purge), [release(1, 1), release(4, 2_000)]);
    assert_eq!((fixture.reply, fixture.queue.delayed_count()), (Reply::Count(1_998), 0));
    assert_eq!(fixture.advance(1_000), []);
}

#[test]
fn a_snapshot_without_the_new_settings_only_adds_a_balance_to_that_of_version_0_3_0() {
    let plain = "220000000000000000000000000001010401020000e807ffffffffffffffffff0102000101e80702\
        00010400024302040a01000101100102000000000000000000000000e8070262020a04d00f96030a\
        0101010000000000000000";
    let linear = "260000000000000000010064fa010000000001010401030000e807ffffffffffffffffff01020001\
        01e80701000104000142060a0101f40a01010498110101100102000000000000000000000000e807\
        026302020a04d00f010000000000000000";
    for (settings, expected) in [(quorum(), plain), (with_retry(quorum(), None), linear)] {
        let mut fixture = Fixture::new(settings);
        fixture.publish_many(4);
        fixture.consume_prefetch(1, 2);
        fixture.settle(1, 1, Outcome::Retry);
        let mut bytes = Vec::new();
        fixture.queue.encode(&mut bytes);
        let old = &bytes[..expected.len() / 2];
        assert_eq!(
            old.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat(),
            expected
        );
        let decoded = Queue::decode(old).unwrap();
        assert_eq!(decoded.settings(), fixture.queue.settings());
        assert_eq!(decoded.balance(), model::balance::Balance::starting_with(4));
        assert_eq!(Queue::decode(&bytes).unwrap().balance(), fixture.queue.balance());
    }
}
