use std::collections::VecDeque;

use proptest::prelude::*;

use super::*;

const UNLIMITED: Retention =
    Retention { max_bytes: None, max_age: None, exemption: Exemption::Nothing };

/// A log with one message of 100 bytes at each of the times, in milliseconds.
fn log_with(times: &[u64]) -> StreamLog {
    let mut log = StreamLog::default();
    for (seq, time) in (1..).zip(times) {
        log.append(Timestamp(*time), Seq(seq), 100, UNLIMITED);
    }
    log
}

#[test]
fn start_positions_are_resolved_at_subscription() {
    let log = log_with(&[1000, 1999, 2000, 5500]);
    let resolve = |start| log.resolve(Timestamp(6000), start);
    assert_eq!([Start::First, Start::Last, Start::Next].map(resolve), [0, 3, 4]);
    let times = [0, 2000, 3000, 9000].map(|time| resolve(Start::Time(Timestamp(time))));
    assert_eq!(times, [0, 2, 3, 4]);
    assert_eq!([1000, 4000, u64::MAX].map(|age| resolve(Start::Ago(Millis(age)))), [3, 2, 0]);
    assert_eq!(StreamLog::default().resolve(Timestamp(0), Start::Last), 0);
}

#[test]
fn age_limit_empties_an_idle_stream_but_never_early() {
    let mut log = log_with(&[1999]);
    let retention = Retention { max_age: Some(Millis(2000)), ..UNLIMITED };
    assert_eq!(log.pop_excess(Timestamp(3999), retention), None);
    let deadline = log.next_deadline(retention).unwrap();
    assert_eq!(log.pop_excess(deadline, retention), Some(Seq(1)..=Seq(1)));
    assert_eq!((log.first_offset(), log.bytes(), log.next_deadline(retention)), (1, 0, None));
}

#[test]
fn unverified_downtime_does_not_age_messages() {
    let mut log = log_with(&[999]);
    let downtime = model::settings::Downtime { from: Timestamp(2000), to: Timestamp(50_000) };
    let exemption = Exemption::Downtime(downtime);
    let retention = Retention { max_age: Some(Millis(5000)), exemption, ..UNLIMITED };
    assert_eq!(log.pop_excess(Timestamp(53_999), retention), None);
    assert_eq!(log.pop_excess(Timestamp(54_000), retention), Some(Seq(1)..=Seq(1)));
}

#[test]
fn messages_that_fit_the_limit_survive_the_end_of_a_suspension() {
    let retention = Retention { max_bytes: Some(800), max_age: Some(Millis(1)), ..UNLIMITED };
    let suspended = Retention { exemption: Exemption::Everything, ..retention };
    let mut log = StreamLog::default();
    for (seq, time, bytes) in [(1, 0, 2000), (2, 0, 10), (3, 1000, 10)] {
        log.append(Timestamp(time), Seq(seq), bytes, suspended);
    }
    assert_eq!(log.pop_excess(Timestamp(9000), suspended), None);
    assert_eq!(log.next_deadline(suspended), None);
    assert_eq!(log.pop_excess(Timestamp(1000), retention), Some(Seq(1)..=Seq(1)));
    assert_eq!(log.pop_excess(Timestamp(1000), retention), None);
}

#[test]
fn large_message_does_not_distort_size_estimates() {
    let mut log = StreamLog::default();
    for (seq, bytes) in (1..).zip([10, 10, 100 << 20, 10]) {
        log.append(Timestamp(0), Seq(seq), bytes, UNLIMITED);
    }
    let estimates: Vec<u64> = log.messages_from(0).map(|message| message.estimated_bytes).collect();
    assert_eq!(estimates, [10, 10, 100 << 20, 10]);
}

#[test]
fn tracked_offset_overrides_the_start_and_only_advances() {
    let mut log = log_with(&[0, 0, 0]);
    let options = |is_tracked| ConsumerOptions { start: Start::First, filter: None, is_tracked };
    let subscribe = |log: &mut StreamLog, tag: &str, is_tracked| {
        log.subscribe(Timestamp(0), ConsumerId(1), tag, &options(is_tracked))
    };
    assert_eq!(subscribe(&mut log, "a", true), Some(0));
    log.advance_tracked("a", 2);
    log.advance_tracked("a", 1);
    log.advance_tracked("unknown", 1);
    assert_eq!(
        (subscribe(&mut log, "a", true), subscribe(&mut log, "a", false)),
        (Some(2), Some(0))
    );
    for name in 1..MAX_TRACKED_OFFSETS {
        assert!(log.set_tracked(&name.to_string(), 0));
    }
    assert_eq!((subscribe(&mut log, "b", true), subscribe(&mut log, "a", true)), (None, Some(2)));
}

#[test]
fn offset_beyond_the_end_is_not_tracked() {
    let mut log = log_with(&[0, 0, 0]);
    let options = ConsumerOptions { start: Start::Offset(900), filter: None, is_tracked: true };
    assert_eq!(log.subscribe(Timestamp(0), ConsumerId(1), "a", &options), Some(900));
    log.advance_tracked("a", 900);
    assert_eq!(log.tracked()["a"], 3);
}

proptest! {
    /// Each step skips offsets, skips sequence numbers, lets time pass and appends a message.
    #[test]
    fn log_matches_a_list_of_messages(
        steps in prop::collection::vec((0..20_u64, 0..5_u64, 0..400_u64, 0..300_u64), 0..120),
        max_bytes in prop::option::of(0..5000_u64),
        max_age in prop::option::of(1..9000_u64),
    ) {
        let retention = Retention { max_bytes, max_age: max_age.map(Millis), ..UNLIMITED };
        let (mut log, mut list) = (StreamLog::default(), VecDeque::new());
        let (mut seq, mut now) = (0, 0);
        for (skip, dropped, elapsed, bytes) in steps {
            (seq, now) = (seq + 1 + u64::from(dropped == 0), now + elapsed);
            log.skip_to(log.next_offset() + u64::from(skip == 0) * 3);
            list.push_back((log.next_offset(), Seq(seq), bytes, now));
            log.append(Timestamp(now), Seq(seq), bytes, retention);
            loop {
                let is_too_large = max_bytes.is_some_and(|limit| log.bytes() > limit);
                let Some(removed) = log.pop_excess(Timestamp(now), retention) else { break };
                for expected in removed.start().0..=removed.end().0 {
                    let (_, seq, _, arrival) = list.pop_front().unwrap();
                    prop_assert_eq!(seq.0, expected);
                    prop_assert!(is_too_large || max_age.is_some_and(|age| arrival + age < now));
                }
            }
            prop_assert!(max_bytes.is_none_or(|limit| log.bytes() <= limit) || log.segment_count() == 1);
        }
        let log = StreamLog::decode(&log.encode()).unwrap();
        prop_assert_eq!(log.bytes(), list.iter().map(|message| message.2).sum::<u64>());
        for from in 0..log.next_offset() + 2 {
            let expected: Vec<_> = list.iter().filter(|m| m.0 >= from).map(|m| (m.0, m.1)).collect();
            prop_assert_eq!(log.count_from(from), expected.len() as u64);
            prop_assert_eq!(log.messages_from(from).map(|m| (m.offset, m.seq)).collect::<Vec<_>>(), expected);
        }
        for seq in (0..seq + 2).map(Seq) {
            prop_assert_eq!(log.estimated_bytes(seq).is_some(), list.iter().any(|m| m.1 == seq));
        }
    }
}

#[test]
fn snapshot_encoding_is_stable_and_truncation_is_detected() {
    let mut log = log_with(&[1000, 1000, 7000]);
    let options = ConsumerOptions { is_tracked: true, ..ConsumerOptions::default() };
    log.subscribe(Timestamp(0), ConsumerId(5), "b", &options);
    let bytes = log.encode();
    assert_eq!(StreamLog::decode(&bytes).unwrap().encode(), bytes);
    assert!((0..bytes.len()).all(|len| StreamLog::decode(&bytes[..len]).is_err()));
    assert_eq!(bytes[..], [2, 0, 1, 1, 2, 200, 1, 0, 0, 6, 1, 100, 0, 1, 1, b'b', 3, 1, 5, 3]);
}
