//! Tests of retention, eviction and queries. Connections stand for all objects, because they need
//! no metadata.

use model::id::{ConnectionId, NodeId};

use super::readings::Source;
use super::*;

const COUNTER: Field = Field { index: 0, is_gauge: false };
const GAUGE: Field = Field { index: 1, is_gauge: true };

/// Builds readings from `(connection, value)`. The cluster has the sum of the values.
fn readings(values: impl IntoIterator<Item = (u64, u64)>) -> Readings {
    let mut readings = Readings::default();
    readings.add_source(Source::Node(NodeId(1)), NodeId(1));
    for (id, value) in values {
        let source = Source::Connection(ConnectionId(id));
        readings.add_source(source, NodeId(1));
        for object in [connection(id), Object::Cluster] {
            readings.set(object, source, [(COUNTER, value), (GAUGE, value)]);
        }
    }
    readings
}

fn connection(id: u64) -> Object {
    Object::Connection(ConnectionId(id))
}

/// Records `values` for connection 1, at intervals of `step_s` from time 0. `None` is a sample
/// without the connection.
fn history_of(step_s: u64, values: impl IntoIterator<Item = Option<u64>>) -> History {
    let mut history = History::default();
    for (index, value) in (0_u64..).zip(values) {
        history.record(index * step_s * 1000, readings(value.map(|value| (1, value))), usize::MAX);
    }
    history
}

/// The values in a range, oldest first.
fn query(history: &History, object: Object, field: Field, age_s: u64, step_s: u64) -> Vec<i64> {
    let range = Range { age_ms: age_s * 1000, step_ms: step_s * 1000, round_up: false };
    history.samples(&[object], field, range).iter().rev().map(|(_, value)| *value).collect()
}

#[test]
fn counters_are_interpolated_and_gauges_are_not() {
    let history = history_of(60, [10, 70, 70].map(Some));
    assert_eq!(query(&history, connection(1), COUNTER, 600, 20), [10, 30, 50, 70, 70, 70, 70]);
    assert_eq!(query(&history, connection(1), GAUGE, 600, 20), [10, 10, 10, 70, 70, 70, 70]);
}

#[test]
fn timestamps_are_multiples_of_the_step() {
    let history = history_of(7, [1, 2, 3, 4, 5].map(Some));
    let range = Range { age_ms: 10_000, step_ms: 10_000, round_up: false };
    assert_eq!(history.samples(&[connection(1)], GAUGE, range), [(20_000, 3), (10_000, 2)]);
    let range = Range { round_up: true, ..range };
    assert_eq!(history.samples(&[connection(1)], GAUGE, range), [(30_000, 5), (20_000, 3)]);
}

#[test]
fn counter_reset_causes_no_jump() {
    let history = history_of(5, [1000, 1010, 3, 13].map(Some));
    assert_eq!(query(&history, Object::Cluster, COUNTER, 60, 5), [0, 10, 10, 20]);
    assert_eq!(query(&history, Object::Cluster, GAUGE, 60, 5), [1000, 1010, 3, 13]);
}

#[test]
fn missing_report_causes_no_jump() {
    let history = history_of(5, [Some(100), Some(110), None, Some(900), Some(910)]);
    assert_eq!(query(&history, connection(1), COUNTER, 60, 5), [890, 900, 900, 900, 910]);
    assert_eq!(query(&history, connection(1), GAUGE, 60, 5), [100, 110, 110, 900, 910]);
}

#[test]
fn counters_from_different_nodes_are_not_compared() {
    let mut history = history_of(5, [Some(10)]);
    let mut moved = readings([(1, 5000)]);
    moved.add_source(Source::Connection(ConnectionId(1)), NodeId(2));
    history.record(5000, moved, usize::MAX);
    assert_eq!(query(&history, connection(1), COUNTER, 60, 5), [5000, 5000]);
}

#[test]
fn new_object_starts_at_zero_and_deleted_object_is_forgotten() {
    let history = history_of(5, [None, Some(7)]);
    assert_eq!(query(&history, connection(1), COUNTER, 60, 5), [0, 7]);
    let history = history_of(5, [None, Some(7), None, None, None]);
    assert!(!history.tracks.contains_key(&connection(1)));
    assert_eq!(query(&history, Object::Cluster, GAUGE, 60, 5), [0, 7, 7, 7, 0]);
}

#[test]
fn unchanged_objects_use_no_memory() {
    let mut history = History::default();
    for at_ms in [0, 5000, 60_000] {
        history.record(at_ms, readings((1..=1000).map(|id| (id, id))), usize::MAX);
    }
    assert!(history.tracks.is_empty());
    assert_eq!(query(&history, connection(9), GAUGE, 60, 30), [9, 9, 9]);
}

#[test]
fn a_day_is_retained_at_decreasing_resolution() {
    const END_S: u64 = 30 * 3600;
    // The value is the time in seconds.
    let history = history_of(20, (0..=END_S).step_by(20).map(Some));
    assert!(history.times.len() < 200, "{} samples", history.times.len());
    assert!(history.tracks[&connection(1)].changes.len() < 2 * history.times.len());
    for (age_s, step_s) in [(600_u64, 20_u64), (3600, 60), (28_800, 600), (86_400, 1800)] {
        let steps = (0..=age_s / step_s).map(|step| END_S - age_s + step * step_s);
        let expected: Vec<i64> = steps.map(u64::cast_signed).collect();
        assert_eq!(query(&history, connection(1), GAUGE, age_s, step_s), expected);
    }
    assert_eq!(query(&history, connection(1), GAUGE, END_S, 3600).len(), 26);
}

#[test]
fn eviction_shortens_the_longest_histories() {
    const BUDGET: usize = 16 << 10;
    let mut history = History::default();
    for index in 0..=100_u64 {
        let busy = (1..=20).map(|id| (id, index + 1));
        let changed_once = (21, 1 + index.min(1));
        history.record(index * 5000, readings(busy.chain([changed_once])), BUDGET);
        assert!(history.bytes_with_limit(usize::MAX) <= BUDGET);
    }
    let busy = query(&history, connection(1), GAUGE, 500, 5);
    assert!((10..20).contains(&busy.len()), "{busy:?}");
    assert!(busy.iter().rev().zip((0..=101).rev()).all(|(value, expected)| *value == expected));
    assert_eq!(query(&history, connection(21), GAUGE, 500, 500), [1, 2]);
    assert_eq!(query(&history, Object::Cluster, GAUGE, 500, 5).len(), 101);
}

#[test]
fn evicted_object_does_not_appear_unchanged() {
    let mut history = history_of(5, [1, 2].map(Some));
    history.record(10_000, readings([(1, 3)]), 0);
    history.record(15_000, readings([(1, 3)]), 0);
    assert_eq!(query(&history, connection(1), GAUGE, 60, 5), [3, 3]);
    assert_eq!(query(&history, Object::Cluster, GAUGE, 60, 5), [1, 2, 3, 3]);
}
