//! Golden tests of delayed retries, delivery limits and message groups.

use model::id::ConnectionId;
use model::scheduling::{GroupBy, GroupMode, GroupRules, Grouping, Rate, RatePeriod, Scheduling};
use model::settings::{DelayedRetry, Multiplier, RetryType};

use super::*;

/// The numbers differ from each other, so that reordered fields change the encoding.
fn settings(by: GroupBy, mode: GroupMode, period: RatePeriod, is_paused: bool) -> TypeSettings {
    let retry = DelayedRetry {
        retry_type: RetryType::All,
        min: Millis(1000),
        max: Millis(60_000),
        multiplier: Multiplier::new(2.0),
        jitter_percent: 20,
    };
    let rules = GroupRules {
        mode,
        concurrency: Some(3),
        rate: Some(Rate { count: 10, period, burst: 4 }),
        max_length: Some(50),
        max_groups: 500,
    };
    let scheduling = Scheduling {
        retry: Some(retry),
        is_paused,
        rate: Some(Rate { count: 100, period, burst: 5 }),
        max_unacked: Some(30),
        groups: Some(Box::new(Grouping { by, rules })),
    };
    Settings { scheduling, ..Settings::new(Semantics::Quorum) }.into()
}

#[test]
fn settings_match_golden() {
    let samples = [
        settings(GroupBy::Header("tenant".to_owned()), GroupMode::Fair, RatePeriod::Second, true),
        settings(GroupBy::RoutingKey, GroupMode::Ordered, RatePeriod::Minute, false),
        settings(GroupBy::CorrelationId, GroupMode::Ordered, RatePeriod::Hour, false),
        settings(GroupBy::Type, GroupMode::Ordered, RatePeriod::Second, false),
        settings(GroupBy::AppId, GroupMode::Ordered, RatePeriod::Second, false),
        settings(GroupBy::UserId, GroupMode::Ordered, RatePeriod::Second, false),
    ];
    golden::assert_values("queue-settings", &samples, model::codec::encode, |bytes| {
        model::codec::decode(&bytes).unwrap()
    });
}

#[test]
fn snapshot_matches_golden() {
    let by = GroupBy::Header("tenant".to_owned());
    let mut fixture =
        Fixture::at_version(INITIAL, &settings(by, GroupMode::Fair, RatePeriod::Second, false));
    let publish_for = |tenant: &str| publish_with_headers(&[("tenant", tenant)]);
    let get = || QueueCommand::get(ConnectionId(9), AckMode::Client, u64::MAX);
    fixture.apply_next(A, &[publish_for("a"), get(), settle(None, 1, Outcome::Retry)]);
    fixture.apply_next(A, &[publish_for("b"), get(), publish_for("a"), publish()]);
    fixture.reload();
    let queue = fixture.machine.queue().unwrap();
    assert_eq!((queue.delayed_count(), queue.unsettled_count(), queue.ready_count()), (1, 1, 2));
    assert_eq!(queue.group_totals().unwrap().groups, 2);
    let state = fixture.machine.encode().freeze();
    golden::assert_bytes("queue-scheduling-snapshots", &[("Quorum", state)]);
}
