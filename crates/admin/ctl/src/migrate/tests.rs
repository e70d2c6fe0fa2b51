use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::thread;
use std::time::Duration;

use admin_api::links::Fingerprint;
use serde_json::{Value, json};

use super::check::{self, Finding, Inventory, Level};
use super::compare::{Outcome, Row, compare, totals, verdict};
use super::definitions::{self, Operator};
use super::plan::{self, Completion, Plan, Snapshot, Step};
use super::queues::{self, Key, Queue, Queues};
use super::source::{AmqpAddress, listener_uri};
use super::state::{Counter, Header, Phase, Record, State};
use super::streams::{self, Found};
use super::{changes, rehearsal};
use crate::exit::Exit;

fn key(name: &str) -> Key {
    ("/".to_owned(), name.to_owned())
}

fn listing(rows: &[(&str, Value)]) -> Queues {
    rows.iter().map(|(name, row)| (key(name), Queue(row.clone()))).collect()
}

fn depth(messages: u64) -> Value {
    json!({"messages": messages})
}

/// A queue on Leveret whose counters have the ID `id`.
fn balance(id: &str, present: u64, entered: u64, left: &Value) -> Value {
    json!({"counters_id": id, "messages": present,
           "message_balance": {"present": present, "entered": entered, "left": left}})
}

fn header(source_id: &str, phase: Phase) -> Header {
    Header {
        source_id: source_id.into(),
        source_url: "http://r".into(),
        source_user: "u".into(),
        vhosts: vec![],
        phase,
        started_at: 0,
    }
}

fn new_state() -> State {
    State::new(header("id", Phase::Draining))
}

/// Every source queue has an empty target.
fn snapshot(source: &[(&str, Value)], shovels: &[&str]) -> Snapshot {
    Snapshot {
        source: listing(source),
        target: source.iter().map(|(name, _)| (key(name), Queue(depth(0)))).collect(),
        shovels: shovels.iter().map(|name| (key(name), json!({"node": "a"}))).collect(),
        is_full: false,
        age: Duration::from_mins(1),
    }
}

fn first_plan(snapshot: &Snapshot, parallel: usize) -> Plan {
    let mut state = new_state();
    plan::observe(&mut state, snapshot);
    Plan::new(&state.records, snapshot, parallel)
}

fn lines(findings: &[Finding], level: Level) -> String {
    let selected = findings.iter().filter(|finding| finding.level == level);
    selected.map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

#[test]
fn import_keeps_the_operator_and_the_cluster_identity() {
    let inventory = Inventory {
        definitions: json!({
            "vhosts": [{"name": "/"}, {"name": "v"}, {"name": "other"}],
            "users": [{"name": "me"}, {"name": "app"}, {"name": "stranger"}],
            "permissions": [{"user": "me", "vhost": "/"}, {"user": "app", "vhost": "v"},
                            {"user": "stranger", "vhost": "other"}],
            "global_parameters": [{"name": "cluster_name"}, {"name": "internal_cluster_id"}],
            "parameters": [{"component": "shovel", "vhost": "v", "name": "s"}],
            "queues": [{"vhost": "v", "name": "q"}, {"vhost": "other", "name": "q"}],
        }),
        queues: queues::parse(
            &json!([{"vhost": "v", "name": "q", "type": "classic", "arguments": {"x-expires": 9}}]),
            &[],
        ),
        ..Inventory::default()
    };
    let operator = Operator { name: "me".into(), vhosts: BTreeSet::from(["/".to_owned()]) };
    let only = ["/", "v", "typo"].map(String::from);
    let (mut result, findings) = definitions::prepare(&inventory, &only, Some(&operator));
    assert_eq!(result["users"], json!([{"name": "app"}]));
    let granted =
        json!({"user": "me", "vhost": "v", "configure": ".*", "write": ".*", "read": ".*"});
    assert_eq!(result["permissions"], json!([{"user": "app", "vhost": "v"}, granted]));
    assert_eq!(result["global_parameters"], json!([]));
    assert_eq!(result["parameters"], json!([]));
    assert_eq!(result["queues"], json!([{"vhost": "v", "name": "q", "type": "classic"}]));
    assert_eq!(lines(&findings, Level::Error), "'typo': no such virtual host on RabbitMQ");
    assert_eq!(lines(&findings, Level::Warning).lines().count(), 3);

    definitions::add_placement_policies(&mut result, &BTreeSet::from(["v"]));
    assert_eq!(result["policies"], json!([]));
    definitions::add_placement_policies(&mut result, &BTreeSet::new());
    assert_eq!(result["policies"][0]["vhost"], "v");
}

#[test]
fn check_reports_what_needs_attention() {
    let busy = json!({"messages": 2, "consumers": 1, "type": "quorum",
                      "effective_policy_definition": {"message-ttl": 1, "delivery-limit": 3,
                                                      "expires": 9},
                      "arguments": {"x-single-active-consumer": true, "x-max-length": 5}});
    let stream = json!({"type": "stream", "effective_policy_definition": {"max-age": "1D"}});
    let inventory = Inventory {
        version: (4, 3),
        definitions: json!({"users": [{"name": "u"}]}),
        queues: listing(&[("busy", busy), ("s", stream), ("old", depth(7))]),
        exchanges: vec![json!({"vhost": "/", "name": "x", "messages_delayed": 4})],
        connections: Vec::from(
            ["MQTT 5-0", "Web STOMP 1.2", "AMQP 1-0", "AMQP 0-9-1", "stream"]
                .map(|name| json!({"protocol": name})),
        ),
    };
    let objects = [json!({"result": "skipped", "vhost": "/", "object": "queue 'old'"})];
    let findings = check::check(&inventory, "u", &objects);
    let warnings = lines(&findings, Level::Warning);
    let expected = [
        "single active",
        "TTL",
        "length limit",
        "offsets change",
        "retention limits",
        "(messages: 7)",
        "4 delayed",
        "MQTT 5-0, which needs a listener on Leveret; retained messages are not migrated",
        "stream, which Leveret does not support",
        "delivery limit",
        "expire on RabbitMQ",
    ];
    for text in expected {
        assert!(warnings.contains(text), "{text} is missing in {warnings}");
    }
    assert!(!warnings.contains("0-9-1"));
    assert!(lines(&findings, Level::Info).contains("Web STOMP 1.2, which needs a listener"));
    assert!(lines(&findings, Level::Info).contains("2 to drain, with about 2 messages"));
    assert!(lines(&findings, Level::Error).contains("cannot read"));
}

#[test]
fn check_reports_queues_whose_settings_change() {
    let policy = |definition| json!({"messages": 0, "effective_policy_definition": definition});
    let unique = json!({"messages": 0, "arguments": {"x-message-deduplication": true}});
    let queues = listing(&[
        ("gains", policy(json!([]))),
        ("same", policy(json!({"queue-master-locator": "random", "queue-version": 2}))),
        ("unique", unique),
    ]);
    let objects = ["gains", "same", "unique"].map(|name| {
        json!({"result": "created", "vhost": "/", "object": format!("queue '{name}'"),
               "effective_policy_definition": {"queue-version": 2}})
    });
    let findings = check::check(&Inventory { queues, ..Inventory::default() }, "u", &objects);
    let warnings = lines(&findings, Level::Warning);
    let warnings: Vec<&str> = warnings.lines().filter(|line| line.starts_with("queue")).collect();
    let [gains, unique] = warnings[..] else { panic!("{warnings:#?}") };
    assert!(gains.contains("'gains'") && gains.contains("policy changes from {} to"), "{gains}");
    assert!(unique.contains("duplicates"), "{warnings:#?}");
}

/// The warnings about one queue, on a node whose `consumer_timeout` is `timeout`.
fn changes_of(row: &Value, version: changes::Version, timeout: &str) -> String {
    let config = json!([{"key": "consumer_timeout", "value": timeout}]);
    let queues = listing(&[("q", row.clone())]);
    let inventory = Inventory { version, queues, ..Inventory::default() };
    let findings = changes::check(&inventory, &Value::Null, &config);
    lines(&findings, Level::Warning)
}

#[test]
fn check_reports_changes_of_behaviour() {
    let (classic, quorum) = (json!({"type": "classic"}), json!({"type": "quorum"}));
    let with = |arguments: Value| json!({"type": "classic", "arguments": arguments});
    let timeout = with(json!({"x-consumer-timeout": 5}));
    for (row, version, configured) in
        [(&classic, (4, 3), "none"), (&quorum, (4, 3), "30m"), (&timeout, (4, 2), "none")]
    {
        assert_eq!(changes_of(row, version, configured), "");
    }
    let unlimited = json!({"type": "quorum", "delivery_limit": "unlimited"});
    let located = json!({"effective_policy_definition": {"queue-master-locator": "random"}});
    for (row, version, expected) in [
        (&classic, (4, 2), "timeout changes from 30m (RabbitMQ's default) to none"),
        (&quorum, (4, 3), "timeout changes from 30m (RabbitMQ's default) to none"),
        (&timeout, (4, 3), "timeout changes from none to 5ms"),
        (&quorum, (4, 2), "basic.nack no longer counts"),
        (&unlimited, (3, 13), "gets a delivery limit of 20"),
        (&located, (3, 13), "queue-master-locator has no effect"),
        (&with(json!({"x-max-unacked": 1})), (4, 3), "x-max-unacked takes effect"),
        (&with(json!({"x-max-length": 1, "x-max-priority": 2})), (4, 3), "lowest priority"),
    ] {
        let warnings = changes_of(row, version, "none");
        assert!(warnings.contains(expected), "{expected} is missing in {warnings}");
    }
}

#[test]
fn check_reports_topic_permissions_that_cover_more() {
    let definitions = json!({"topic_permissions": [
        {"user": "some", "vhost": "/", "exchange": "t", "write": "^a"},
        {"user": "all", "vhost": "/", "exchange": "t", "write": ".*"},
    ]});
    let queues = listing(&[("q", json!({"arguments": {"x-dead-letter-exchange": "t"}}))]);
    let inventory = Inventory { queues, ..Inventory::default() };
    let findings = changes::check(&inventory, &definitions, &Value::Null);
    let warnings = lines(&findings, Level::Warning);
    assert!(warnings.contains("user 'some'") && !warnings.contains("user 'all'"), "{warnings}");
    assert!(warnings.contains("who may declare its dead letter route"), "{warnings}");
}

#[test]
fn rehearsal_reads_only_queues_that_cannot_lose_a_returned_message() {
    let with = |arguments: Value| json!({"messages": 9, "arguments": arguments});
    let unlimited = json!({"messages": 9, "type": "quorum", "delivery_limit": "unlimited"});
    let mut outdated = unlimited.clone();
    outdated["effective_policy_definition"] = json!({"delivery-limit": 50});
    let queues = listing(&[
        ("classic", depth(3)),
        ("empty", depth(0)),
        ("rejects", with(json!({"x-max-length": 9, "x-overflow": "reject-publish"}))),
        (
            "stream",
            json!({"messages": 9, "type": "stream", "arguments": {"x-max-length-bytes": 9}}),
        ),
        ("unlimited", unlimited),
        ("dead letters", with(json!({"x-dead-letter-exchange": ""}))),
        ("default limit", json!({"messages": 9, "type": "quorum"})),
        ("down", json!({})),
        ("drops", with(json!({"x-max-length": 9}))),
        ("outdated", outdated),
        ("single", with(json!({"x-single-active-consumer": true}))),
        ("temporary", json!({"messages": 9, "auto_delete": true})),
    ]);
    let samples = rehearsal::select(&queues, 5);
    let read: Vec<(&str, u64)> =
        samples.iter().filter_map(|(key, size)| Some((key.1.as_str(), size.ok()?))).collect();
    assert_eq!(read, [("classic", 3), ("rejects", 5), ("stream", 5), ("unlimited", 5)]);
    let findings = rehearsal::announce(&queues, 5);
    assert!(lines(&findings, Level::Info).contains("1 queues have no ready messages"));
    let warnings = lines(&findings, Level::Warning);
    assert_eq!(warnings.matches("not sampled").count(), 7, "{warnings}");
    assert!(warnings.contains("become redelivered"), "{warnings}");
    let parameter = rehearsal::shovel_parameter(&key("q"), &Queue(depth(3)), "amqp://r", 3);
    let spec = admin_api::links::LinkSpec::of_shovel("s", &parameter["value"]).unwrap();
    assert!(spec.source.keeps_messages && spec.source.prefetch == 3);
}

#[test]
fn amqp_uri_gets_encoded_credentials_and_vhost() {
    let address = AmqpAddress::new("amqps://mq:5671/?verify=verify_none", "u", "p@/").ok().unwrap();
    assert_eq!(address.uri("/"), "amqps://u:p%40%2F@mq:5671/%2F?verify=verify_none");
    for uri in ["amqp://u:secret@mq", "amqp://mq/v", "amqp://", "http://mq"] {
        assert!(!AmqpAddress::new(uri, "u", "p").err().unwrap().reason.contains("secret"));
    }
}

#[test]
fn long_shovel_names_are_shortened_and_distinct() {
    let [a, b] = ["a", "b"].map(|end| plan::shovel_name(&format!("x{}{end}", "é".repeat(126))));
    assert!(a != b && a.len() <= 255);
}

#[test]
fn idle_shovels_make_room_for_waiting_queues() {
    let queues = [("a", depth(0)), ("b", depth(1)), ("c", depth(1)), ("d", depth(1))];
    let mut snapshot = snapshot(&queues, &["a", "b"]);
    let plan = first_plan(&snapshot, 2);
    assert_eq!((plan.delete, plan.start), (vec![key("a")], vec![key("c")]));
    let plan = first_plan(&snapshot, 4);
    assert_eq!((plan.delete, plan.start), (vec![], vec![key("c"), key("d")]));

    snapshot.is_full = true;
    assert_eq!(first_plan(&snapshot, 4).delete, [key("a")], "at the limit of shovels");
    snapshot.is_full = false;
    snapshot.shovels.insert(key("b"), json!({"state": "terminated"}));
    assert_eq!(first_plan(&snapshot, 4).delete, [key("a")], "at a limit of connections");
}

#[test]
fn queues_without_a_safe_target_are_left_behind() {
    let auto_delete = json!({"messages": 1, "auto_delete": true});
    let queues = [("auto", auto_delete), ("missing", depth(1)), ("skipped", depth(1))];
    let mut snapshot = snapshot(&queues, &["missing"]);
    snapshot.target.remove(&key("missing"));
    let mut state = new_state();
    state.insert(key("skipped"), Record { is_skipped: true, ..Record::default() });
    plan::observe(&mut state, &snapshot);
    let plan = Plan::new(&state.records, &snapshot, 9);
    assert!(plan.is_drained() && plan.start.is_empty());
    assert_eq!(plan.delete, [key("missing")]);
    let progress = plan.progress(&state.records, &snapshot.shovels, &[]).concat();
    assert!(progress.contains("on Leveret: queue 'missing'"), "{progress}");
    let rows = compare(&state.records, &snapshot);
    assert_eq!(rows.iter().map(|row| row.outcome).collect::<Vec<_>>(), [Outcome::LeftBehind; 3]);
}

#[test]
fn missing_statistics_are_not_zero() {
    for row in [json!({}), json!({"messages": 0, "state": "down"})] {
        let snapshot = snapshot(&[("q", row)], &[]);
        let mut state = new_state();
        plan::observe(&mut state, &snapshot);
        assert!(state.records.is_empty());
        assert!(!Plan::new(&state.records, &snapshot, 1).is_drained());
    }
}

#[test]
fn publishes_are_noticed_in_an_empty_queue() {
    let mut state = new_state();
    let mut observe = |count: u64| {
        let row = json!({"messages": 0, "message_stats": {"publish": count}});
        plan::observe(&mut state, &snapshot(&[("q", row)], &[])).len()
    };
    assert_eq!([observe(5), observe(6), observe(6)], [0, 1, 0]);
}

#[test]
fn completion_needs_a_quiet_period_and_a_verification() {
    let mut completion = Completion::default();
    let steps = [
        (0, true, true, Step::Continue),
        (14, false, true, Step::Continue),
        (15, true, true, Step::Continue),
        (30, true, true, Step::DeleteShovels),
        (31, true, false, Step::Continue),
        (40, true, false, Step::Continue),
        (41, true, false, Step::Finish),
    ];
    for (secs, is_quiet, has_shovels, step) in steps {
        let (now, period) = (Duration::from_secs(secs), Duration::from_secs(15));
        assert_eq!(completion.advance(now, period, is_quiet, has_shovels), step, "at {secs}");
    }
}

#[test]
fn stale_count_of_zero_does_not_finish_a_migration() {
    let (mut state, mut completion) = (new_state(), Completion::default());
    for (secs, count) in [(0, 0), (10, 0), (15, 3)] {
        let snapshot = snapshot(&[("q", depth(count))], &[]);
        plan::observe(&mut state, &snapshot);
        let plan = Plan::new(&state.records, &snapshot, 1);
        let (now, period) = (Duration::from_secs(secs), Duration::from_secs(15));
        assert_eq!(completion.advance(now, period, plan.is_drained(), false), Step::Continue);
        assert_eq!(plan.start.is_empty(), count == 0);
    }
}

#[test]
fn counter_accumulates_across_restarts() {
    let mut counter = Counter { last: 10, ..Counter::default() };
    for value in [Some(15), None, Some(2), Some(3)] {
        counter.observe(value);
    }
    assert_eq!(counter.total, 8);
}

/// Compares a queue that had 10 messages, given the final rows of both brokers.
fn compare_final(source: Value, target: Option<Value>) -> Row {
    let mut state = new_state();
    let mut snapshot = snapshot(&[("q", depth(10))], &[]);
    plan::observe(&mut state, &snapshot);
    snapshot.source.insert(key("q"), Queue(source));
    snapshot.target = target.map(|row| (key("q"), Queue(row))).into_iter().collect();
    plan::observe(&mut state, &snapshot);
    compare(&state.records, &snapshot).remove(0)
}

#[test]
fn comparison_separates_losses_from_other_differences() {
    let acked = |count: u64| json!({"messages": 0, "message_stats": {"ack": count}});
    let consumed = balance("a", 4, 10, &json!({"acknowledged": 6}));
    let row = compare_final(acked(10), Some(consumed));
    assert_eq!((row.outcome, row.arrived), (Outcome::Equal, 10));
    let row = compare_final(acked(10), Some(depth(12)));
    assert_eq!((row.outcome, row.surplus), (Outcome::Differs, 2));
    let row = compare_final(acked(10), Some(depth(7)));
    assert_eq!((row.outcome, row.taken_by_others), (Outcome::Differs, 3));
    let row = compare_final(acked(7), Some(depth(7)));
    assert_eq!((row.outcome, row.unaccounted), (Outcome::Missing, 3));
    let purged = balance("a", 0, 10, &json!({"purged": 10}));
    assert_eq!(compare_final(acked(10), Some(purged)).outcome, Outcome::Missing);
    let expiring = json!({"messages": 0, "arguments": {"x-message-ttl": 1}});
    assert_eq!(compare_final(expiring, Some(depth(7))).outcome, Outcome::Missing);
    assert_eq!(compare_final(acked(10), None).outcome, Outcome::Missing);
    let row = compare_final(acked(9), Some(depth(12)));
    assert_eq!((row.outcome, row.unaccounted), (Outcome::Missing, 1), "duplicates hide no loss");
    let redelivered = json!({"messages": 0, "message_stats": {"ack": 10, "deliver_get": 13}});
    let row = compare_final(redelivered, Some(depth(10)));
    assert_eq!((row.outcome, row.possible_duplicates), (Outcome::Differs, 3));
}

#[test]
fn state_is_split_into_parameters_within_the_size_limit() {
    let mut state = new_state();
    let escaped = "\u{1}".repeat(252);
    for initial in 0..130 {
        let key = (escaped.clone(), format!("{escaped}{initial}"));
        state.insert(key, Record { initial, ..Record::default() });
    }
    let parameters = state.to_parameters();
    for (name, value) in parameters.clone() {
        let parameter = metadata::objects::parameter::GlobalParameter { name: name.into(), value };
        metadata::command::Command::PutGlobalParameter(parameter).encode_checked().unwrap();
    }
    let listing: Value =
        parameters.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
    assert_eq!(State::parse(&listing).unwrap().unwrap().to_parameters(), parameters);
}

#[test]
fn another_source_is_refused_until_the_migration_has_finished() {
    let new = header("a", Phase::Importing);
    assert_eq!(new.resumes(None), Ok(false));
    assert_eq!(new.resumes(Some(&header("a", Phase::Draining))), Ok(true));
    assert_eq!(new.resumes(Some(&header("b", Phase::Finished))), Ok(false));
    let error = new.resumes(Some(&header("b", Phase::Draining))).unwrap_err();
    assert!(error.reason.contains("`migrate http://r --source-user u`"), "{error:?}");
}

#[test]
fn only_consumers_explain_removals_on_leveret() {
    let source = json!({"messages": 0, "message_stats": {"ack": 10}});
    for (reason, dropped) in [
        ("acknowledged", 0),
        ("dead_lettered_rejected", 0),
        ("expired", 6),
        ("dead_lettered_maxlen", 6),
    ] {
        let target = balance("a", 4, 10, &json!({reason: 6}));
        let row = compare_final(source.clone(), Some(target));
        assert_eq!((row.dropped, row.outcome == Outcome::Missing), (dropped, dropped > 0));
    }
}

#[test]
fn shortfall_with_publishers_is_missing_unless_the_totals_balance() {
    let outcome = |acks: u64| {
        // The count already includes 20 publishes that the counter does not show yet.
        let first = json!({"messages": 120, "message_stats": {"publish": 100}});
        let last = json!({"messages": 0, "message_stats": {"publish": 150, "ack": acks}});
        drain(&first, &[(last, status(1, acks), depth(acks))]).1.outcome
    };
    assert_eq!([outcome(150), outcome(149)], [Outcome::Equal, Outcome::Missing]);
}

fn status(started_at: u64, forwarded: u64) -> Value {
    json!({"node": "a", "started_at": started_at, "forwarded": forwarded})
}

/// Follows one queue through readings of its source, its shovel and its target, and a last reading
/// without the shovel. A stream ends at offset 100.
fn drain(first: &Value, readings: &[(Value, Value, Value)]) -> (Plan, Row) {
    let mut state = new_state();
    let mut snapshot = snapshot(&[("q", first.clone())], &[]);
    plan::observe(&mut state, &snapshot);
    for (source, shovel, target) in readings {
        snapshot.source.insert(key("q"), Queue(source.clone()));
        snapshot.shovels.insert(key("q"), shovel.clone());
        snapshot.target.insert(key("q"), Queue(target.clone()));
        plan::observe(&mut state, &snapshot);
        let record = state.records.get_mut(&key("q")).unwrap();
        if snapshot.source[&key("q")].is_stream() && record.copy.begin_search(record.offset) {
            let last = Some(Fingerprint { offset: 99, checksum: 0 });
            streams::finish_search(record, Ok(Found { last, known: last }));
        }
    }
    snapshot.shovels.clear();
    plan::observe(&mut state, &snapshot);
    (Plan::new(&state.records, &snapshot, 1), compare(&state.records, &snapshot).remove(0))
}

#[test]
fn restart_between_two_readings_reports_possible_duplicates() {
    let acked = json!({"messages": 0, "message_stats": {"ack": 10}});
    let restarted = |source: &Value| {
        let before = (depth(10), status(1, 0), depth(0));
        drain(&depth(10), &[before, (source.clone(), status(2, 10), depth(10))]).1
    };
    let row = restarted(&acked);
    assert_eq!(row.outcome, Outcome::Differs);
    assert!(row.note.contains("possible duplicates"), "{row:?}");
    assert_eq!(restarted(&depth(0)).outcome, Outcome::Unverified, "no counter is complete");
}

#[test]
fn resumed_migration_is_equal_if_the_shovel_has_counted_every_arrival() {
    for (forwarded, outcome) in [(10, Outcome::Equal), (7, Outcome::Differs)] {
        let mut state = new_state();
        plan::observe(&mut state, &snapshot(&[("q", depth(10))], &[]));
        state.records.get_mut(&key("q")).unwrap().was_resumed = true;
        let mut last =
            snapshot(&[("q", json!({"messages": 0, "message_stats": {"ack": 10}}))], &[]);
        last.shovels.insert(key("q"), status(1, forwarded));
        last.target.insert(key("q"), Queue(balance("a", 10, 10, &json!({}))));
        plan::observe(&mut state, &last);
        let row = compare(&state.records, &last).remove(0);
        assert_eq!(row.outcome, outcome, "{row:?}");
    }
}

#[test]
fn totals_are_lower_bounds_after_a_restart() {
    let acked = json!({"messages": 0, "message_stats": {"ack": 10}});
    for (forwarded, id, expected) in [
        (10, "a", "Leveret: 10 forwarded, 10 arrived"),
        (10, "b", "at least 10 forwarded, at least 20 arrived"),
        // The shovel has restarted before its first reading.
        (7, "a", "at least 7 forwarded, at least 10 arrived"),
    ] {
        let polls = ["a", id]
            .map(|id| (acked.clone(), status(1, forwarded), balance(id, 10, 10, &json!({}))));
        let text = totals(&[drain(&depth(10), &polls).1]);
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn shovel_proves_the_result_without_the_counters_of_rabbitmq() {
    let outcome = |forwarded: u64, again: u64| {
        let mut shovel = status(1, forwarded);
        (shovel["forwarded_again"], shovel["possible_duplicates"]) =
            (json!(again), json!(2 * again));
        drain(&depth(10), &[(depth(0), shovel, depth(forwarded))]).1.outcome
    };
    let outcomes = [outcome(10, 0), outcome(12, 2), outcome(11, 2)];
    assert_eq!(outcomes, [Outcome::Equal, Outcome::Differs, Outcome::Unverified]);
}

#[test]
fn messages_that_a_shovel_cannot_forward_are_left_behind_without_waiting() {
    for (field, value, is_drained) in [
        ("unforwardable_count", json!(2), true),
        ("unforwardable_count", json!(1), false),
        ("is_halted", json!(true), true),
    ] {
        let mut shovel = status(1, 8);
        shovel[field] = value;
        let (plan, row) = drain(&depth(10), &[(depth(2), shovel, depth(8))]);
        assert_eq!((plan.is_drained(), plan.start.is_empty()), (is_drained, is_drained));
        assert_eq!((row.outcome, row.left), (Outcome::LeftBehind, Some(2)));
    }
}

#[test]
fn shovel_gets_the_effective_delivery_limit() {
    for (row, limit) in [
        (json!({"type": "quorum", "delivery_limit": 7, "arguments": {"x-delivery-limit": 9}}), 7),
        (json!({"type": "quorum", "delivery_limit": "unlimited"}), i32::MAX),
        (json!({"type": "quorum", "effective_policy_definition": {"delivery-limit": 3}}), 3),
        (json!({"type": "quorum"}), 20),
        (json!({"type": "classic"}), -1),
    ] {
        let parameter = plan::shovel_parameter(&key("q"), &Queue(row), "amqp://r", None);
        assert_eq!(parameter["value"]["src-delivery-limit"], limit);
        assert_eq!(parameter["value"]["src-prefetch-count"] == 1, limit == 3);
    }
}

#[test]
fn expiring_queues_start_first_regardless_of_the_limit() {
    let expiring = json!({"messages": 1, "arguments": {"x-expires": 9}});
    let snapshot = snapshot(&[("a", depth(1)), ("b", expiring.clone()), ("c", expiring)], &[]);
    assert_eq!(first_plan(&snapshot, 1).start, [key("b"), key("c")]);
}

#[test]
fn queue_deleted_before_its_baseline_is_missing() {
    let first = listing(&[("empty", depth(0)), ("full", depth(3))]);
    let (mut state, snapshot) = (new_state(), Snapshot::default());
    plan::record_deleted(&mut state, &first, &snapshot);
    let rows = compare(&state.records, &snapshot);
    assert_eq!((rows.len(), rows[0].outcome, rows[0].unaccounted), (1, Outcome::Missing, 3));
}

#[test]
fn https_source_prefers_the_tls_listener() {
    let overview = json!({"listeners": [{"protocol": "amqp", "port": 1},
                                        {"protocol": "amqp/ssl", "port": 2}]});
    assert_eq!(listener_uri(&overview, "mq", false).unwrap(), "amqp://mq:1");
    assert_eq!(listener_uri(&overview, "mq", true).unwrap(), "amqps://mq:2");
}

#[test]
fn probe_refuses_leveret_and_warns_about_other_problems() {
    let probe = |response: &'static [u8], is_https: bool, has_streams: bool| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let uri = format!("amqp://{}", listener.local_addr().unwrap());
        let server = thread::spawn(move || {
            let mut stream = listener.accept().unwrap().0;
            stream.read_exact(&mut [0; 8]).unwrap();
            stream.write_all(response).unwrap();
        });
        let result =
            AmqpAddress::new(&uri, "u", "p").ok().unwrap().probe(false, is_https, has_streams);
        server.join().unwrap();
        let level = if has_streams { Level::Error } else { Level::Warning };
        result.map(|findings| lines(&findings, level))
    };
    assert!(probe(b"\x01\0\0\0\0\0\x0fleveret_version", false, false).is_err());
    assert_eq!(probe(b"\x01\0\0\0\0\0\x06Erlang", false, true).unwrap(), "");
    assert!(probe(b"\x01\0\0\0\0\0\x06Erlang", true, false).unwrap().contains("unencrypted"));
    assert!(probe(b"", false, false).unwrap().contains("failed to connect"));
    assert!(probe(b"", false, true).unwrap().contains("last messages of streams"));
}

#[test]
fn stream_is_accounted_for_at_its_end_unless_retention_interferes() {
    // The count of 11 includes an entry that is not a message.
    let stream = |first_timestamp: u64| {
        json!({"type": "stream", "messages": 11, "first_timestamp": first_timestamp,
               "arguments": {"x-max-length-bytes": 9}})
    };
    for (first_timestamp, offset, unforwardable, retained, outcome) in [
        (1, 100, 0, 10, Outcome::Equal),
        (1, 99, 0, 10, Outcome::LeftBehind),
        (1, 100, 1, 10, Outcome::LeftBehind),
        (1, 100, 0, 9, Outcome::Missing),
        (2, 100, 0, 10, Outcome::Unverified),
    ] {
        let shovel =
            json!({"node": "a", "src_offset": offset, "unforwardable_count": unforwardable});
        let target = json!({"type": "stream", "messages": retained, "next_offset": 10});
        let (plan, row) = drain(&stream(1), &[(stream(first_timestamp), shovel, target)]);
        assert_eq!((plan.is_drained(), row.outcome), (offset == 100, outcome), "{row:?}");
    }
    let parameter = plan::shovel_parameter(&key("s"), &Queue(stream(1)), "amqp://r", Some(7));
    assert_eq!(parameter["value"]["src-consumer-args"], json!({"x-stream-offset": 7}));
}

#[test]
fn restart_on_leveret_is_never_equal_and_misses_only_counted_drops() {
    let source = json!({"messages": 0, "message_stats": {"ack": 10}});
    for (consumers, present, entered, left, outcome) in [
        (0, 10, 0, json!({}), Outcome::Differs),
        // Consumers may have taken duplicates just before the restart.
        (1, 10, 0, json!({}), Outcome::Unverified),
        (0, 7, 0, json!({}), Outcome::Unverified),
        (0, 12, 12, json!({}), Outcome::Unverified),
        (0, 0, 0, json!({"acknowledged": 10}), Outcome::Unverified),
        (0, 7, 0, json!({"expired": 3}), Outcome::Missing),
    ] {
        for seen in [0, 10] {
            let mut before = balance("a", seen, seen, &json!({}));
            before["consumers"] = json!(consumers);
            let polls = [before, balance("b", present, entered, &left)];
            let polls = polls.map(|target| (source.clone(), status(1, 10), target));
            let row = drain(&depth(10), &polls).1;
            assert_eq!(row.outcome, outcome, "{row:?} after {seen}");
        }
    }
}

#[test]
fn replicated_balance_shows_consumed_duplicates() {
    let source = json!({"messages": 0, "message_stats": {"ack": 10}});
    let polls = [14, 9, 14].map(|count| {
        (source.clone(), status(1, 10), balance("a", 0, count, &json!({"acknowledged": count})))
    });
    let row = drain(&depth(10), &polls).1;
    assert_eq!((row.outcome, row.surplus), (Outcome::Differs, 4), "{row:?}");
}

#[test]
fn partial_restart_of_rabbitmq_invents_no_publishes() {
    let source = |messages: u64, published: u64| json!({"messages": messages, "message_stats": {"publish": published}});
    let row = drain(&source(10, 10), &[(source(0, 4), status(1, 10), depth(10))]).1;
    // The remaining four may be new, and may have taken the place of lost messages.
    assert_eq!((row.outcome, row.unaccounted, row.unverified), (Outcome::Unverified, 0, 10));
}

#[test]
fn verdict_agrees_with_the_totals() {
    let restarted = |arrived: u64| {
        let polls = [(depth(10), status(1, 0), depth(0)), (depth(0), status(2, 0), depth(arrived))];
        [drain(&depth(10), &polls).1]
    };
    for (arrived, exit, total, reason) in [
        (
            10,
            Exit::Incomplete,
            "0 dropped on Leveret, 10 unverified",
            "10 messages are unverified.",
        ),
        (7, Exit::Data, "3 unaccounted for", "3 messages are missing; 7 messages are unverified."),
    ] {
        let rows = restarted(arrived);
        let error = verdict(&rows, false).unwrap_err();
        assert!(error.exit == exit && error.reason.starts_with(reason), "{error:?}");
        assert!(totals(&rows).contains(total), "{}", totals(&rows));
    }
    assert_eq!(verdict(&[], false), Ok(()));
}

#[test]
fn duplicates_hide_no_drops_at_a_restart_on_leveret() {
    for (limit, delivered, ready, outcome) in [
        (json!({"x-max-length": 10}), 10, 10, Outcome::Differs),
        (json!({"x-max-length": 10}), 14, 10, Outcome::Unverified),
        (json!({"x-message-ttl": 1000}), 14, 10, Outcome::Unverified),
        (json!({"x-message-ttl": 86_400_000}), 14, 10, Outcome::Differs),
        (json!({"x-max-length": 20}), 14, 14, Outcome::Differs),
        (json!({}), 14, 10, Outcome::Differs),
    ] {
        let source = json!({"messages": 0, "message_stats": {"ack": 10, "deliver_get": delivered}});
        // The limit has been removed by the last reading.
        let polls = [
            json!({"counters_id": "a", "messages": 0, "arguments": limit}),
            json!({"counters_id": "b", "messages": ready}),
        ];
        let row = drain(&depth(10), &polls.map(|it| (source.clone(), status(1, 0), it))).1;
        assert_eq!(row.outcome, outcome, "{row:?}");
    }
}

#[test]
fn unforwardable_messages_are_remembered_while_the_shovel_reconnects() {
    let reading =
        |count: u64| (depth(2), json!({"node": "a", "unforwardable_count": count}), depth(8));
    assert!(drain(&depth(10), &[reading(2), reading(0)]).0.is_drained());
}

#[test]
fn offsets_that_a_shovel_has_skipped_are_missing() {
    let stream = json!({"type": "stream", "messages": 10});
    let shovel = json!({"node": "a", "src_offset": 100, "skipped": 3});
    let target = json!({"type": "stream", "messages": 10, "next_offset": 10});
    let row = drain(&stream, &[(stream.clone(), shovel, target)]).1;
    assert_eq!((row.outcome, row.unaccounted), (Outcome::Missing, 3));
}
