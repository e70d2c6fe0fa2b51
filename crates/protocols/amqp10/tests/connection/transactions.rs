//! Local transactions.

use amqp10_codec::frame::{Frame, Performative};
use amqp10_codec::value;
use serde_amqp::Value::{self, Null};

use crate::frames::{
    accepted, attach, binary, credit, data, describe, encode, list, settle, transfer,
};
use crate::harness::Harness;

fn control(id: u32, request: Value) -> Vec<u8> {
    transfer((2, id), [false; 2], Null, &encode(&describe(0x77, request)))
}

/// Returns a connection whose transaction has published `out` and accepted delivery 7, and its ID.
fn enlisted() -> (Harness, Value) {
    let mut it = Harness::linked();
    it.send(&attach(2, Null, list(0x30, []))).send(&credit(1, 0, 1, false)).deliver(7, "in");
    it.expect("grant 1", "attach, flow 2: 0+1000, #0 in");
    let output = it.send(&control(0, list(0x31, []))).output();
    let answer = Performative::take(&mut Frame::parse(&output).unwrap().body).unwrap();
    let Performative::Disposition(answer) = answer else { panic!("{answer:?}") };
    let [id] = value::Value::parse(answer.state.unwrap()).unwrap().described_fields();
    let id = binary(id.data());
    it.send(&transfer((0, 1), [false; 2], list(0x34, [id.clone()]), &data(b"out")));
    it.send(&settle(0, 0, list(0x34, [id.clone(), accepted()]))).expect("", "1-1 enlisted");
    (it, id)
}

fn discharge(id: &Value, fail: bool) -> Vec<u8> {
    control(3, list(0x32, [id.clone(), fail.into()]))
}

#[test]
fn a_commit_settles_only_after_its_publishes() {
    let (mut it, id) = enlisted();
    it.send(&discharge(&id, false)).expect("commit 1, Accept [7]", "3-3 accepted");
    it.send(&discharge(&id, false)).expect("", "3-3 rejected amqp:transaction:unknown-id");
}

#[test]
fn a_commit_that_must_wait_lets_receivers_continue() {
    let (mut it, id) = enlisted();
    it.is_short = true;
    it.publish(2, true, &data(b"earlier")).send(&discharge(&id, false)).expect("commit 1", "");
    it.send(&credit(1, 1, 1, false)).deliver(8, "next").expect("grant 1", "#1 next");
    it.is_short = false;
    it.session.unpark();
    it.send(&[]).expect("publish earlier, commit 1, Accept [7]", "3-3 accepted");
}

#[test]
fn every_other_end_returns_the_deliveries() {
    let rollback = "3-3 rejected amqp:transaction:rollback";
    let (mut it, id) = enlisted();
    it.send(&discharge(&id, true)).expect("Return [7]", "3-3 accepted");

    let (mut it, id) = enlisted();
    it.refusal = Some(("commit", 406));
    it.send(&discharge(&id, false)).expect("commit 1, Return [7]", rollback);

    let (mut it, id) = enlisted();
    it.send(&transfer((0, 2), [false; 2], list(0x34, [id.clone()]), b"not a message")).frames();
    it.send(&discharge(&id, false)).expect("Return [7]", rollback);

    for is_in_transaction in [true, false] {
        let (mut it, id) = enlisted();
        let state = |is_enlisted| if is_enlisted { list(0x34, [id.clone()]) } else { Null };
        it.send(&transfer((0, 2), [true, false], state(is_in_transaction), &data(&[0; 10_000])));
        it.send(&transfer((0, 2), [true, false], state(!is_in_transaction), &data(b"next")));
        it.expect("", "detach amqp:link:message-size-exceeded");
        it.send(&discharge(&id, false)).expect("Return [7]", rollback);
    }

    let (mut it, id) = enlisted();
    it.send(&transfer((0, 2), [false, true], list(0x34, [id.clone()]), b"part"));
    it.send(&discharge(&id, false)).expect("Return [7]", rollback);

    enlisted().0.detach(2).expect("Return [7]", "detach");

    let (mut it, _) = enlisted();
    it.session.on_disconnected();
    it.send(&[]).expect("closed [7]", "");
}
