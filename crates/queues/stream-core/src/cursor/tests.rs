use model::id::ConsumerId;

use super::*;
use crate::options::tests::{filter, message_with_value, text};

fn subscription(prefetch: u16) -> Subscription {
    Subscription { prefetch, ..Subscription::new(ConsumerId(1)) }
}

/// Offsets 0 to 9, with the filter value `even` or `odd`.
fn chunk() -> Chunk {
    let message = |offset| message_with_value(if offset % 2 == 0 { "even" } else { "odd" });
    let messages = (0..10).map(|offset| (offset, message(offset))).collect();
    Chunk { offset: 0, next: 10, end: 10, messages, deliveries: Vec::new() }
}

fn dispatch(cursor: &mut Cursor) -> String {
    let mut actions = Vec::new();
    cursor.dispatch(&chunk(), |action| {
        actions.push(match action {
            Action::Deliver { offset, .. } => offset.to_string(),
            Action::Demand => "demand".to_owned(),
            Action::RequestCredit { last, .. } => format!("credit:{last}"),
        });
    });
    assert!(cursor.position() == 10 || !cursor.is_ready());
    actions.join(" ")
}

#[test]
fn filtered_messages_take_no_prefetch_slot() {
    let mut cursor = Cursor::new(filter(text("even"), false), &subscription(2));
    cursor.seek(3);
    assert_eq!(dispatch(&mut cursor), "4 6");
    cursor.on_settled(6, false);
    assert_eq!(dispatch(&mut cursor), "8");
    assert_eq!(cursor.resume_offset(), 4);
    cursor.on_settled(4, false);
    cursor.on_settled(8, false);
    assert_eq!(cursor.resume_offset(), 10);
}

#[test]
fn requeued_message_is_not_redelivered_but_holds_the_resume_offset_until_a_later_one_is_finished() {
    let mut cursor = Cursor::new(None, &subscription(3));
    assert_eq!(dispatch(&mut cursor), "0 1 2");
    for (offset, is_requeued) in [(2, true), (1, true), (0, false)] {
        cursor.on_settled(offset, is_requeued);
    }
    assert_eq!(dispatch(&mut cursor), "3 4 5");
    assert_eq!(cursor.resume_offset(), 1);
    cursor.on_settled(4, true);
    cursor.on_settled(3, false);
    assert_eq!(cursor.resume_offset(), 4);
    cursor.on_settled(5, false);
    assert_eq!(cursor.resume_offset(), 6);
}

#[test]
fn window_pauses_deliveries_until_they_are_sent() {
    let mut cursor = Cursor::new(None, &Subscription { window_bytes: 150, ..subscription(9) });
    assert_eq!(dispatch(&mut cursor), "0 1");
    cursor.on_sent(1);
    assert_eq!(dispatch(&mut cursor), "2");
}

#[test]
fn messages_beyond_the_base_credit_wait_for_the_connection() {
    let limits = Subscription { window_bytes: 250, credit_bytes: 1, ..subscription(4) };
    let mut cursor = Cursor::new(None, &limits);
    assert_eq!(dispatch(&mut cursor), "credit:2");
    cursor.on_credit(1);
    assert_eq!(dispatch(&mut cursor), "");
    cursor.on_credit(2);
    assert_eq!(dispatch(&mut cursor), "0 1 2");
    cursor.on_sent(3);
    assert_eq!(dispatch(&mut cursor), "credit:3", "only one slot is free");
}

#[test]
fn grants_are_demanded_once_and_returned_at_the_end_of_the_stream() {
    let mut cursor = Cursor::new(None, &Subscription { requires_grants: true, ..subscription(0) });
    cursor.seek(7);
    assert_eq!(dispatch(&mut cursor), "demand");
    assert_eq!(dispatch(&mut cursor), "");
    cursor.on_grant(1);
    assert_eq!(dispatch(&mut cursor), "7 demand");
    cursor.on_grant(5);
    assert_eq!(dispatch(&mut cursor), "8 9");
    assert_eq!((cursor.take_unused_grant(11), cursor.take_unused_grant(10)), (0, 3));
}

#[test]
fn removed_messages_are_missed_but_skipped_offsets_are_not() {
    let mut cursor = Cursor::new(None, &subscription(9));
    cursor.seek(3);
    let missed = |first: u64, count: u64| {
        let messages = (first..first + count).map(|offset| (offset, message_with_value("a")));
        let next = first + count;
        cursor.missed_before(&Chunk {
            offset: 0,
            next,
            end: next,
            messages: messages.collect(),
            ..chunk()
        })
    };
    assert_eq!([missed(0, 9), missed(7, 2), missed(7, 0)], [0, 4, 4]);
    assert_eq!(missed(3 + crate::log::LOST_OFFSETS, 1), 0);
}
