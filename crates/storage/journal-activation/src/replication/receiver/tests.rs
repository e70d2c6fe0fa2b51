//! Tests of the receiver in isolation. `sender::tests` covers both sides together.

use bytes::Bytes;

use super::*;

const JOURNAL: JournalUid = JournalUid(7);

fn chunk(offset: u64) -> Request {
    Request::Chunk { keyspace: 1, offset, bytes: Bytes::from_static(b"piece") }
}

fn batch(position: u64) -> Request {
    Request::Batch { position, bytes: Bytes::from_static(b"batch") }
}

fn sync_done() -> Request {
    Request::SyncDone { sequence: ActivationSequence::new(3).unwrap() }
}

fn receive(receiver: &mut Receiver, number: u64, request: Request) -> Vec<Effect> {
    let mut out = Vec::new();
    receiver.on_message(ActiveMessage::Request(RequestNumber(number), request), &mut out);
    out
}

/// A receiver that may overwrite its copy.
fn syncing_receiver() -> Receiver {
    let mut out = Vec::new();
    let mut receiver = Receiver::new(JOURNAL, &mut out);
    receiver.on_message(ActiveMessage::Accepted, &mut out);
    receiver.start_sync(&mut out);
    assert_eq!(out, [Effect::Send(BackupMessage::Register { journal: JOURNAL }), Effect::Accepted]);
    receiver
}

fn mark_durable(receiver: &mut Receiver, number: u64) -> Vec<Effect> {
    let mut out = Vec::new();
    receiver.on_durable(RequestNumber(number), &mut out);
    out
}

fn ack(number: u64) -> Effect {
    Effect::Send(BackupMessage::Durable(RequestNumber(number)))
}

/// A partly overwritten copy must not keep its activation sequence.
#[test]
fn nothing_is_stored_before_the_copy_is_marked() {
    let mut out = Vec::new();
    let mut receiver = Receiver::new(JOURNAL, &mut out);
    receiver.on_message(ActiveMessage::Accepted, &mut out);
    assert_eq!(receive(&mut receiver, 1, chunk(0)), []);
    assert_eq!(receive(&mut receiver, 2, batch(9)), []);
    let mut out = Vec::new();
    receiver.start_sync(&mut out);
    let stored =
        [Effect::Store(RequestNumber(1), chunk(0)), Effect::Store(RequestNumber(2), batch(9))];
    assert_eq!(out, stored);
}

/// Requests are acknowledged only after a sync, and cumulatively.
#[test]
fn acks_follow_durability() {
    let mut receiver = syncing_receiver();
    for number in 1..=3 {
        assert_eq!(
            receive(&mut receiver, number, chunk(number)),
            [Effect::Store(RequestNumber(number), chunk(number))]
        );
    }
    assert_eq!(mark_durable(&mut receiver, 2), [ack(2)]);
    assert_eq!(mark_durable(&mut receiver, 2), []);
    // The sync completes only when all chunks are durable.
    assert_eq!(receive(&mut receiver, 4, sync_done()), []);
    assert_eq!(
        mark_durable(&mut receiver, 3),
        [ack(4), Effect::SyncDone(ActivationSequence::new(3).unwrap())]
    );
    let mut out = Vec::new();
    receiver.send_in_sync(&mut out);
    assert_eq!(out, [Effect::Send(BackupMessage::InSync)]);
}

/// A reconnect must not hide the loss of requests.
#[test]
fn out_of_order_requests_end_the_connection() {
    let ended = [Effect::Ended(EndReason::ProtocolViolation)];
    assert_eq!(receive(&mut syncing_receiver(), 2, chunk(0)), ended, "a number is missing");
    let mut receiver = syncing_receiver();
    receive(&mut receiver, 1, batch(5));
    assert_eq!(receive(&mut receiver, 1, batch(6)), ended, "duplicate request number");
    let mut receiver = syncing_receiver();
    receive(&mut receiver, 1, batch(5));
    assert_eq!(receive(&mut receiver, 2, batch(7)), ended, "a batch is missing");
    assert_eq!(receive(&mut receiver, 3, batch(8)), [], "the end is reported once");
    let mut receiver = syncing_receiver();
    receive(&mut receiver, 1, sync_done());
    assert_eq!(receive(&mut receiver, 2, chunk(0)), ended, "chunk after SyncDone");
    let mut receiver = syncing_receiver();
    receive(&mut receiver, 1, sync_done());
    assert_eq!(receive(&mut receiver, 2, sync_done()), ended, "duplicate SyncDone");
}

#[test]
fn refusal_is_reported() {
    let mut out = Vec::new();
    let mut receiver = Receiver::new(JOURNAL, &mut out);
    out.clear();
    receiver.on_message(ActiveMessage::Refused, &mut out);
    receiver.on_closed(&mut out);
    assert_eq!(out, [Effect::NotAccepted]);
}

#[test]
fn end_is_reported_once() {
    let mut receiver = syncing_receiver();
    let mut out = Vec::new();
    receiver.on_message(ActiveMessage::Stopping, &mut out);
    receiver.on_message(ActiveMessage::SwitchedOver, &mut out);
    receiver.on_closed(&mut out);
    receiver.on_message(ActiveMessage::Accepted, &mut out);
    assert_eq!(out, [Effect::Stopping, Effect::SwitchedOver]);
}
