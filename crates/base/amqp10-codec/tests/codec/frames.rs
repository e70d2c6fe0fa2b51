//! Each performative that is written by hand means the same to the library, and the other way round.

use amqp10_codec::frame::{ACCEPTED, Disposition, Flow, Performative, Transfer};
use fe2o3_amqp_types::definitions::{Handle, Role};
use fe2o3_amqp_types::messaging::{Accepted, DeliveryState};
use fe2o3_amqp_types::performatives as library;
use proptest::option;
use proptest::prelude::*;

/// Numbers of every encoded width.
fn number() -> impl Strategy<Value = u32> {
    prop_oneof![Just(0), 1..256_u32, any::<u32>()]
}

fn written(write: impl FnOnce(&mut Vec<u8>)) -> library::Performative {
    let mut out = Vec::new();
    write(&mut out);
    serde_amqp::from_slice(&out).unwrap()
}

/// Checks that `theirs` is read as `ours`, and leaves the payload.
fn assert_reads(theirs: &library::Performative, ours: Performative<'_>) {
    let bytes = [serde_amqp::to_vec(theirs).unwrap(), b"payload".to_vec()].concat();
    let mut rest = &bytes[..];
    assert_eq!((Performative::take(&mut rest), rest), (Ok(ours), &b"payload"[..]));
}

proptest! {
    #[test]
    fn flow(
        [incoming_window, next_outgoing_id, outgoing_window] in [number(), number(), number()],
        optional in proptest::array::uniform4(option::of(number())),
        [drain, echo] in any::<[bool; 2]>(),
        is_active in any::<Option<bool>>(),
    ) {
        let [next_incoming_id, handle, delivery_count, link_credit] = optional;
        let ours = Flow {
            next_incoming_id, incoming_window, next_outgoing_id, outgoing_window, handle,
            delivery_count, link_credit, drain, echo, is_active,
        };
        let theirs = library::Performative::Flow(library::Flow {
            next_incoming_id, incoming_window, next_outgoing_id, outgoing_window,
            handle: handle.map(Handle), delivery_count, link_credit, available: None, drain, echo,
            properties: is_active.map(|it| [("rabbitmq:active".into(), it.into())].into_iter().collect()),
        });
        assert_reads(&theirs, Performative::Flow(ours));
        prop_assert_eq!(written(|out| ours.write(out)), theirs);
    }

    #[test]
    fn transfer(
        [handle, format] in [number(), number()],
        delivery_id in option::of(number()),
        [settled, more, aborted, has_state] in any::<[bool; 4]>(),
    ) {
        let state = has_state.then_some(ACCEPTED);
        let ours = Transfer { handle, delivery_id, format, settled, more, state, aborted };
        let theirs = library::Performative::Transfer(library::Transfer {
            handle: Handle(handle), delivery_id,
            delivery_tag: delivery_id.map(|id| id.to_be_bytes().to_vec().into()),
            message_format: Some(format), settled: Some(settled), more, rcv_settle_mode: None,
            state: has_state.then_some(DeliveryState::Accepted(Accepted {})), resume: false, aborted,
            batchable: false,
        });
        assert_reads(&theirs, Performative::Transfer(ours));
        prop_assert_eq!(written(|out| ours.write(out)), theirs);
    }

    #[test]
    fn disposition(
        first in number(),
        last in option::of(number()),
        [is_receiver, settled, has_state] in any::<[bool; 3]>(),
    ) {
        let state = has_state.then_some(ACCEPTED);
        let ours = Disposition { is_receiver, first, last: last.unwrap_or(first), settled, state };
        let theirs = |last| library::Performative::Disposition(library::Disposition {
            role: Role::from(is_receiver), first, last, settled,
            state: has_state.then_some(DeliveryState::Accepted(Accepted {})), batchable: false,
        });
        assert_reads(&theirs(last), Performative::Disposition(ours));
        prop_assert_eq!(written(|out| ours.write(out)), theirs(Some(ours.last)));
    }
}
