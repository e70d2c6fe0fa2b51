use message::set_aside::Label;
use model::settings::DeadLetterFallback;
use model::version::V2;

use super::*;
use crate::context::ReaperRequest;
use crate::dead_letter::replay;

impl Fixture {
    fn guarded(safeguards: Safeguards) -> Self {
        let mut fixture = Self::new(false);
        fixture.apply(MetadataCommand::RaiseVersion(V2));
        let settings = fixture.queue.settings().clone();
        fixture.spec.settings = Settings { safeguards: Some(safeguards), ..settings }.into();
        fixture
    }

    fn declare_store(&self) -> QueueId {
        self.apply(MetadataCommand::DeclareQueue(DeclareQueue::set_aside_store("/".into())));
        self.cx.router.state().set_aside_store("/").unwrap().id
    }

    fn last_reason(&self) -> Reason {
        Label::read(self.last_published.as_ref().unwrap()).unwrap().reason
    }
}

#[test]
fn unroutable_dead_letters_wait_for_the_store_and_reach_it_in_order() {
    let mut fixture = Fixture::guarded(Safeguards::default());
    let (sender, mut requests) = tokio::sync::mpsc::unbounded_channel();
    fixture.cx.reaper_requests = sender;
    fixture.expire(600, 1);
    assert!(fixture.serve(QueueId(0), Some(true)).is_empty());
    assert!(matches!(requests.try_recv(), Ok((_, ReaperRequest::NeedsStore))));
    assert!(requests.len() < 3, "{} further requests", requests.len());

    let store = fixture.declare_store();
    assert!(fixture.serve(store, Some(true)).into_iter().eq(1..=600));
    assert_eq!(fixture.queue.dead_letter_count(), 0);
    assert_eq!(fixture.discarded(DiscardReason::DeadLetterUnroutable), 0);
    let message = fixture.last_published.as_ref().unwrap();
    let label = Label { reason: Reason::DeadLetterUnroutable, source: "q", owner: None };
    assert_eq!(Label::read(message), Some(label));
    assert_eq!(replay::origin(message).unwrap().queue, "q");
}

#[test]
fn a_letter_stays_in_its_source_while_the_store_is_full_or_unavailable() {
    let mut fixture = Fixture::guarded(Safeguards::default());
    let store = fixture.declare_store();
    fixture.expire(3, 1);
    for answer in [Some(false), None] {
        assert!(!fixture.serve(store, answer).is_empty());
        assert_eq!(fixture.queue.dead_letter_count(), 3);
    }
    assert_eq!(fixture.serve(store, Some(true)), [1, 2, 3]);
    assert_eq!(fixture.queue.dead_letter_count(), 0);
}

#[test]
fn a_letter_that_any_target_refuses_is_set_aside_once() {
    for answers in [[false, false], [false, true], [true, false]] {
        let mut fixture = Fixture::guarded(Safeguards::default());
        let (store, targets) = (fixture.declare_store(), ["a", "b"].map(|it| fixture.declare(it)));
        fixture.expire(3, 1);
        for (target, answer) in targets.into_iter().zip(answers) {
            assert_eq!(fixture.serve(target, Some(answer)), [1, 2, 3]);
        }
        assert_eq!(fixture.serve(store, Some(true)), [1, 2, 3]);
        assert_eq!(fixture.last_reason(), Reason::DeadLetterRefused);
        assert!(fixture.pending_receipts.is_empty() && fixture.forwarder.is_idle());
        assert_eq!(fixture.discarded(DiscardReason::DeadLetterRefused), 0);
    }
}

#[test]
fn only_the_targets_that_have_accepted_a_letter_count_as_confirmed() {
    for answers in [[Some(true), None], [Some(true), Some(false)], [Some(false), None]] {
        let mut fixture = Fixture::guarded(Safeguards::default());
        let (store, [a, b]) = (fixture.declare_store(), ["a", "b"].map(|it| fixture.declare(it)));
        fixture.expire(1, 1);
        fixture.serve(a, answers[0]);
        fixture.serve(b, answers[1]);
        let expected = (answers[0] == Some(true)).then(|| (Seq(1), vec![a]));
        assert_eq!(fixture.forwarder.confirmed_targets(), expected.into_iter().collect());
        fixture.serve(b, Some(true));
        fixture.serve(store, Some(true));
        assert!(fixture.forwarder.confirmed_targets().is_empty());
    }
}

#[test]
fn a_new_leader_does_not_take_a_refusal_for_a_delivery() {
    let mut fixture = Fixture::guarded(Safeguards::default());
    let (store, [a, b]) = (fixture.declare_store(), ["a", "b"].map(|it| fixture.declare(it)));
    fixture.expire(1, 1);
    fixture.serve(a, Some(false));
    fixture.serve(b, None);
    fixture.change_leader();
    fixture.serve(b, Some(true));
    assert_eq!(fixture.serve(a, Some(false)), [1]);
    assert_eq!(fixture.serve(store, Some(true)), [1]);
}

#[test]
fn a_queue_without_an_exchange_says_why_it_has_kept_a_letter() {
    let default = Safeguards::default();
    let downtime = model::settings::Downtime { from: Timestamp(0), to: Timestamp(1) };
    for (safeguards, reason) in [
        (
            Safeguards { dead_letters: DeadLetterFallback::PolicySkipped, ..default },
            Reason::PolicySkipped,
        ),
        (Safeguards { is_expiry_imposed: true, ..default }, Reason::SessionExpired),
        (Safeguards { unverified_downtime: Some(downtime), ..default }, Reason::UnverifiedExpiry),
    ] {
        let mut fixture = Fixture::guarded(safeguards);
        fixture.spec.dead_letter = None;
        let store = fixture.declare_store();
        fixture.expire(1, 1);
        assert_eq!(fixture.serve(store, Some(true)), [1]);
        assert_eq!(fixture.last_reason(), reason);
    }
}

#[test]
fn an_explicit_at_most_once_strategy_still_drops() {
    let dead_letters = DeadLetterFallback::Discard;
    let mut fixture = Fixture::guarded(Safeguards { dead_letters, ..Safeguards::default() });
    let store = fixture.declare_store();
    fixture.expire(1, 1);
    assert!(fixture.serve(store, Some(true)).is_empty());
    assert_eq!(fixture.discarded(DiscardReason::DeadLetterUnroutable), 1);
}

#[test]
fn a_transient_message_that_has_expired_is_not_set_aside() {
    let mut fixture = Fixture::guarded(Safeguards::default());
    let store = fixture.declare_store();
    for delivery_mode in [Some(1), Some(2), None] {
        fixture.expire_with(1, 1, &Properties { delivery_mode, ..Properties::default() });
    }
    assert_eq!(fixture.serve(store, Some(true)), [2, 3]);
    assert_eq!(fixture.discarded(DiscardReason::DeadLetterUnroutable), 1);
    assert_eq!(fixture.queue.dead_letter_count(), 0);
}
