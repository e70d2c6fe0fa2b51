//! Targets with full message groups.

use amq_protocol_types::AMQPValue;

use super::*;

/// Simulates `batches` in which the target refuses the letters that `is_full`. Returns the others.
fn serve_groups(fixture: &mut Fixture, batches: u64, is_full: impl Fn(u64) -> bool) -> Vec<u64> {
    let mut accepted = Vec::new();
    for _ in 0..batches {
        fixture.run_batch(1);
        for mut receipt in fixture.pending_receipts.drain(..) {
            let seq = receipt.result.seq.0;
            receipt.result.accepted = Some(!is_full(seq));
            accepted.extend(Some(seq).filter(|seq| !is_full(*seq)));
        }
    }
    accepted
}

#[test]
fn full_groups_hold_up_no_other_key_and_keep_their_order() {
    const KEYS: u64 = 5;
    for full_keys in 1..KEYS {
        let mut fixture = Fixture::new(true);
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        arguments.insert("x-group-by".into(), AMQPValue::LongString("property:type".into()));
        arguments.insert("x-group-max-length".into(), AMQPValue::LongInt(1));
        fixture.declare_with("a", arguments, vec![NodeId(1)]);
        let expire = |fixture: &mut Fixture| {
            for _ in 0..200 {
                let key = (fixture.last_seq.next().0 % KEYS).to_string();
                let properties = Properties { kind: Some(key.as_bytes()), ..Properties::default() };
                fixture.expire_with(1, 1, &properties);
            }
        };
        let is_full = |seq| seq % KEYS < full_keys;

        expire(&mut fixture);
        let mut accepted = serve_groups(&mut fixture, 100, is_full);
        expire(&mut fixture);
        accepted.extend(serve_groups(&mut fixture, 100, is_full));
        assert_eq!(accepted.len() as u64, 400 / KEYS * (KEYS - full_keys));

        accepted.extend(serve_groups(&mut fixture, 10_000, |_| false));
        for key in 0..KEYS {
            let own = accepted.iter().copied().filter(|seq| seq % KEYS == key);
            assert!(own.eq((1..=400).filter(|seq| seq % KEYS == key)), "{key} of {full_keys}");
        }
        assert_eq!((fixture.queue.dead_letter_count(), fixture.forwarder.deadline()), (0, None));
    }
}
