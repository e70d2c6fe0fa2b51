//! The messages that a queue keeps although it has no dead letter exchange, and their store.

use model::codec;
use model::id::Seq;
use model::scheduling::{GroupBy, GroupRules, Grouping};
use model::settings::{AtLimit, DeadLetterFallback, Downtime, Overflow, Safeguards};
use model::time::{Millis, Timestamp};
use queue_core::command::{Command, NewMessage, Outcome, Reply, RestoredState};
use queue_core::effect::{DeadLetterReason, Effect};
use queue_core::settings::{Semantics, Settings};

use crate::fixture::{Fixture, classic, dead_lettered, quorum, release};

const REPLY: Option<u8> = Some(0);
const NO_QUEUE: Option<u8> = Some(1);
const SESSION: Option<u8> = Some(2);

fn guarded(settings: Settings, safeguards: Safeguards) -> Settings {
    Settings { safeguards: Some(safeguards), ..settings }
}

fn message(seq: u64) -> NewMessage {
    let (priority, ttl, group, restored) = (None, None, None, None);
    NewMessage { seq: Seq(seq), bytes: 10, properties_bytes: 0, priority, ttl, group, restored }
}

fn store(max_length: u64) -> Fixture {
    let rules = GroupRules { max_length: Some(max_length / 4), ..GroupRules::UNLIMITED };
    let mut settings = Settings {
        max_length: Some(max_length),
        max_length_bytes: Some(max_length * 100),
        overflow: Overflow::RejectPublish,
        ..guarded(quorum(), Safeguards { is_store: true, ..Safeguards::default() })
    };
    settings.scheduling.groups = Some(Box::new(Grouping { by: GroupBy::RoutingKey, rules }));
    Fixture::new(settings)
}

#[test]
fn settings_without_safeguards_keep_the_encoding_of_version_1() {
    for (settings, semantics) in [(classic(), Semantics::Classic), (quorum(), Semantics::Quorum)] {
        let old = [&[0; 13][..], &codec::encode(&semantics)].concat();
        assert_eq!(codec::encode(&settings), old);
        assert_eq!(codec::decode(&old), Ok(settings.clone()));
        let new = guarded(settings, Safeguards { is_store: true, ..Safeguards::default() });
        assert_eq!(codec::decode(&codec::encode(&new)), Ok(new));
    }
}

#[test]
fn a_delivery_limit_that_nobody_set_keeps_the_message() {
    for (at_delivery_limit, effect) in [
        (AtLimit::SetAside, dead_lettered(1, DeadLetterReason::DeliveryLimit)),
        (AtLimit::Discard, release(1, 1)),
    ] {
        let settings = Settings { delivery_limit: Some(0), ..quorum() };
        let safeguards = Safeguards { at_delivery_limit, ..Safeguards::default() };
        let mut fixture = Fixture::new(guarded(settings, safeguards));
        fixture.consume_prefetch(1, 1);
        fixture.publish_many(1);
        assert_eq!(fixture.settle(1, 1, Outcome::Retry), [effect]);
        fixture.publish_many(1);
        assert_eq!(fixture.settle(1, 2, Outcome::Discard), [release(2, 2)], "a reject is chosen");
    }
}

#[test]
fn a_queue_that_its_dead_letter_policy_skips_keeps_every_dead_letter() {
    let dead_letters = DeadLetterFallback::PolicySkipped;
    let settings = Settings { max_length: Some(1), ..classic() };
    let mut fixture =
        Fixture::new(guarded(settings, Safeguards { dead_letters, ..Safeguards::default() }));
    fixture.publish();
    assert_eq!(fixture.publish_ttl(5), [dead_lettered(1, DeadLetterReason::MaxLen)]);
    assert_eq!(fixture.advance(5), [dead_lettered(2, DeadLetterReason::Expired)]);
}

#[test]
fn only_messages_whose_expiry_unverified_downtime_has_hastened_are_kept() {
    let settings = Settings { expires: Some(Millis(50_000)), ..quorum() };
    let mut fixture = Fixture::new(guarded(settings.clone(), Safeguards::default()));
    for ttl in [500, 5_000, 100_000, 300_000] {
        fixture.publish_ttl(ttl);
    }
    let unverified_downtime = Some(Downtime { from: Timestamp(2_000), to: Timestamp(100_000) });
    fixture.now = 100_000;
    let effects = fixture
        .configure(guarded(settings, Safeguards { unverified_downtime, ..Safeguards::default() }));
    assert_eq!(effects, [release(1, 1), dead_lettered(2, DeadLetterReason::Expired)]);
    fixture.apply(Command::AckDeadLetter { seq: Seq(2) });
    assert_eq!(fixture.tick(), [], "the downtime is no idle time");
    assert_eq!(fixture.advance(1_000), [dead_lettered(3, DeadLetterReason::Expired)]);
    fixture.publish_ttl(10);
    assert_eq!(fixture.advance(200_000), [release(4, 5)]);
}

#[test]
fn a_queue_that_expires_by_a_default_hands_over_its_messages_first() {
    for settings in [classic(), quorum()] {
        let settings = Settings { expires: Some(Millis(100)), ..settings };
        let safeguards = Safeguards { is_expiry_imposed: true, ..Safeguards::default() };
        let mut fixture = Fixture::new(guarded(settings, safeguards));
        fixture.publish();
        fixture.get();
        assert_eq!(fixture.advance(500), [], "the message may still come back");
        fixture.settle_command(None, 1, 1, Outcome::Return, false);
        assert_eq!(fixture.advance(2_000), [dead_lettered(1, DeadLetterReason::Expired)]);
        fixture.publish();
        fixture.apply(Command::AckDeadLetter { seq: Seq(1) });
        assert_eq!(fixture.advance(0), [Effect::Expired], "later messages do not keep it alive");
    }
}

#[test]
fn a_restored_dead_letter_is_kept_without_an_exchange() {
    let mut fixture = Fixture::new(guarded(quorum(), Safeguards::default()));
    let reason = DeadLetterReason::Expired;
    let restored = Some(RestoredState { dead_letter_reason: Some(reason), ..Default::default() });
    let effects = fixture.apply(Command::Enqueue(NewMessage { restored, ..message(1) }));
    assert_eq!(effects, [dead_lettered(1, reason)]);
}

#[test]
fn if_empty_refuses_while_a_message_is_unsettled() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(guarded(settings, Safeguards::default()));
        fixture.consume_prefetch(1, 1);
        fixture.publish();
        let delete = Command::Delete { if_unused: false, if_empty: Some(0) };
        fixture.apply(delete.clone());
        assert_eq!(fixture.reply, Reply::NotEmpty);
        fixture.settle(1, 1, Outcome::Accept);
        fixture.apply(delete);
        assert_eq!(fixture.reply, Reply::Count(0));
    }
}

#[test]
fn a_message_that_needs_room_is_refused_without_any_discard() {
    for overflow in [Overflow::DropHead, Overflow::RejectPublish, Overflow::RejectPublishDlx] {
        let settings = Settings { max_length: Some(1), overflow, dead_letter: true, ..classic() };
        let mut fixture = Fixture::new(settings);
        for (seq, reply) in [(1, Reply::Enqueued), (2, Reply::Rejected)] {
            assert_eq!(fixture.apply(Command::EnqueueIfRoom(message(seq))), []);
            assert_eq!(fixture.reply, reply);
        }
    }
}

#[test]
fn a_store_refuses_messages_that_can_wait_in_their_source() {
    let mut fixture = store(8);
    let mut accepts = |key| {
        assert_eq!(fixture.publish_keys(&[key]), []);
        fixture.reply == Reply::Enqueued
    };
    let accepted = [1, 1, 1, 2, 2, 3, 3, 4].map(&mut accepts);
    assert_eq!(accepted, [true, true, false, true, true, true, true, false]);
}

#[test]
fn a_full_store_evicts_only_messages_without_a_source() {
    let mut fixture = store(8);
    fixture.publish_keys(&[1, 1, 2, 2, 3, 3]);
    fixture.publish_priority(SESSION.unwrap());
    assert_eq!(fixture.enqueue(None, 10, NO_QUEUE, None), []);
    assert_eq!(fixture.enqueue(None, 10, NO_QUEUE, None), [release(8, 8)]);
    assert_eq!(fixture.enqueue(None, 10, SESSION, None), [release(9, 9)]);
    assert_eq!(fixture.enqueue(None, 10, NO_QUEUE, None), []);
    assert_eq!(fixture.reply, Reply::Rejected, "it may not evict a session's message");
    assert_eq!(fixture.enqueue(None, 801, SESSION, None), []);
    assert_eq!(fixture.reply, Reply::Rejected, "it can never fit");
    assert_eq!(fixture.enqueue(None, 10, SESSION, None), [release(7, 7)]);
    assert_eq!(fixture.enqueue(None, 10, REPLY, None), [release(14, 14)]);
    assert_eq!((fixture.reply, fixture.counts()), (Reply::Enqueued, (8, 0)));
}

#[test]
fn messages_without_a_source_never_take_the_room_of_the_others() {
    for priority in [REPLY, NO_QUEUE, SESSION] {
        let mut fixture = store(8);
        for _ in 0..20 {
            fixture.enqueue(None, 100, priority, None);
        }
        for (key, reply) in [1, 1, 2, 2, 3]
            .map(|key| (key, Reply::Enqueued))
            .into_iter()
            .chain([(3, Reply::Rejected)])
        {
            fixture.enqueue(Some(key), 120, None, None);
            assert_eq!(fixture.reply, reply);
        }
        assert_eq!(fixture.queue.ready_bytes(), 800);
    }
}

#[test]
fn if_empty_tolerates_only_the_messages_of_the_client_that_deletes() {
    for (own, reply) in [(1, Reply::NotEmpty), (2, Reply::Count(0))] {
        let mut fixture = Fixture::new(guarded(classic(), Safeguards::default()));
        fixture.publish_many(2);
        fixture.get();
        fixture.get();
        fixture.apply(Command::Delete { if_unused: false, if_empty: Some(own) });
        assert_eq!(fixture.reply, reply);
    }
}
