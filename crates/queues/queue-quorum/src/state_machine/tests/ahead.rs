//! Requests that meet a consumer whose node holds messages beyond its prefetch.

use super::*;

const CONSUMER: ConsumerId = ConsumerId(1);

/// Of six messages, node A has received four for a consumer with a prefetch of 1.
pub(super) fn running_ahead() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.apply_next(A, &vec![publish(); 6]);
    let run_ahead = QueueCommand::RunAhead { consumer: CONSUMER, count: 3 };
    fixture.apply_next(A, &[consume(A, 1, 1), run_ahead]);
    fixture
}

#[test]
fn a_purge_or_deletion_counts_no_message_that_the_consumer_has_received() {
    let delete = QueueCommand::Delete(DeleteConditions::default());
    for (request, expected) in [(QueueCommand::Purge, "Purged(3)"), (delete, "Deleted(Deleted(3))")]
    {
        let (mut fixture, request) = (running_ahead(), [request]);
        assert_eq!(replies(&fixture.apply_next(B, &request)), ["Recalling"]);
        let [first, second] = [1, 2].map(|seq| settle(Some(1), seq, Outcome::Accept));
        let take_back = QueueCommand::TakeBack { consumer: CONSUMER, seen: vec![(Seq(3), Seq(3))] };
        fixture.apply_next(A, &[first, second, take_back]);
        assert_eq!(replies(&fixture.apply_next(B, &request)), [expected]);
    }
}

#[test]
fn a_resent_purge_that_has_not_run_does_not_report_success() {
    let mut fixture = running_ahead();
    fixture.apply_next(B, &[QueueCommand::Purge]);
    fixture.reload();
    assert_eq!(replies(&fixture.apply(B, 1, &[QueueCommand::Purge])), ["Recalling"]);
}
