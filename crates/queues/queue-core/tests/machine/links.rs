//! Consumers with link credit.

use model::id::ConsumerId;
use queue_core::command::{Command, Outcome, Subscription};
use queue_core::effect::Effect;
use queue_core::queue::Queue;
use queue_core::settings::Settings;

use crate::fixture::{Fixture, classic, deliver, quorum, subscription, without_meta_changes};

fn link(consumer: u64) -> Subscription {
    Subscription { has_link_credit: true, ..subscription(consumer) }
}

fn unused(consumer: u64, count: u32) -> Effect {
    Effect::GrantUnused { consumer: ConsumerId(consumer), count }
}

fn reclaim(fixture: &mut Fixture, consumer: u64, drain: bool) -> Vec<Effect> {
    fixture.apply(Command::Reclaim { consumer: ConsumerId(consumer), drain })
}

fn reload(fixture: &mut Fixture) {
    let mut bytes = Vec::new();
    fixture.queue.encode(&mut bytes);
    fixture.queue = Queue::decode(&bytes).unwrap();
}

#[test]
fn credit_is_kept_until_it_is_used_or_reclaimed() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(settings);
        fixture.consume(link(1));
        assert_eq!(fixture.publish(), []);
        assert_eq!(without_meta_changes(fixture.grant(1, 4)), [deliver(1, 1)]);
        fixture.settle(1, 1, Outcome::Accept);
        reload(&mut fixture);
        assert_eq!(without_meta_changes(fixture.publish()), [deliver(1, 2)]);
        assert_eq!(reclaim(&mut fixture, 1, false), [unused(1, 2)]);
        reload(&mut fixture);
        assert_eq!(fixture.publish(), []);
    }
}

#[test]
fn a_drain_waits_only_for_messages_that_are_on_their_way() {
    let mut fixture = Fixture::new(quorum());
    fixture.consume(Subscription { window_bytes: 1, ..link(1) });
    fixture.publish_many(2);
    assert_eq!(fixture.grant(1, 5), [deliver(1, 1)]);
    assert_eq!(reclaim(&mut fixture, 1, true), []);
    reload(&mut fixture);
    let sent = Command::Sent { consumer: ConsumerId(1), bytes: 10, messages: 1 };
    assert_eq!(fixture.apply(sent), [deliver(1, 2), unused(1, 3)]);
}

#[test]
fn a_standby_consumer_is_told_so_and_its_drain_ends_at_once() {
    let activity = |id, is_active| Effect::Activity { consumer: ConsumerId(id), is_active };
    let mut fixture = Fixture::new(Settings { single_active_consumer: true, ..quorum() });
    fixture.consume(link(1));
    fixture.consume(link(2));
    fixture.publish();
    assert_eq!(fixture.grant(2, 5), [activity(2, false)]);
    assert_eq!(reclaim(&mut fixture, 2, true), [unused(2, 5)]);
    assert_eq!(fixture.cancel(1), [activity(2, true)]);
}

#[test]
fn a_queue_wants_messages_while_it_is_empty_and_an_ordinary_consumer_has_room() {
    for settings in [classic(), quorum()] {
        let mut fixture = Fixture::new(settings.clone());
        fixture.consume(Subscription { priority: -1, ..subscription(1) });
        assert!(!fixture.queue.wants_messages());
        fixture.cancel(1);
        fixture.consume_prefetch(2, 1);
        assert!(fixture.queue.wants_messages());
        fixture.publish();
        assert!(!fixture.queue.wants_messages(), "the prefetch is used");
        fixture.settle(2, 1, Outcome::Accept);
        assert!(fixture.queue.wants_messages());
        fixture.cancel(2);
        fixture.consume(Subscription { requires_grants: true, ..subscription(3) });
        assert!(fixture.queue.wants_messages(), "a shared prefetch is known only on request");
        let mut paused = settings.clone();
        paused.scheduling.is_paused = true;
        fixture.configure(paused);
        assert!(!fixture.queue.wants_messages());
        fixture.configure(settings);
        fixture.publish();
        assert!(!fixture.queue.wants_messages());
    }
}
