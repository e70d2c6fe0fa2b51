//! `list_discards`.

use admin_api::body::discards::RecentDiscards;
use ctl::exit::Exit;
use serde_json::Value;

use crate::fixtures::ok;
use crate::run_ctl;

const DISCARDS: &str = r#"{"omitted":2,"series":[
    {"source_type":"exchange","source":"","reason":"unroutable","count":5,"messages":[
        {"time":1700000000000,"routing_key":"a\nb","message_id":"m","payload_bytes":3,"user":"u"}]},
    {"source_type":"queue","source":"q","reason":"purged","count":7,"last_at":1700000001000}]}"#;

#[test]
fn table_accounts_for_the_discards_that_it_does_not_list() {
    let (exit, out, ..) = run_ctl(&["-q", "list_discards"], &[ok::<RecentDiscards>(DISCARDS)]);
    assert_eq!(exit, Exit::Success);
    let lines: Vec<&str> = out.lines().map(str::trim_end).collect();
    assert!(lines[0].starts_with("time\tsource_type\tsource\treason\tcount\t"), "{out}");
    let expected = [
        "2023-11-14T22:13:20Z\texchange\tamq.default\tunroutable\t1\ta\\nb\tm\t\t3\tu",
        "\texchange\tamq.default\tunroutable\t4",
        "2023-11-14T22:13:21Z\tqueue\tq\tpurged\t7",
    ];
    assert_eq!(lines[1..4], expected);
    assert!(lines[4].contains("not listed: 11.") && lines[5].contains("omitted: 2."), "{out}");
}

#[test]
fn filters_are_encoded_and_json_is_the_response() {
    let args = ["--formatter=json", "list_discards", "--queue=a&b", "--reason=purged", "--count=3"];
    let (_, out, _, requests) = run_ctl(&args, &[ok::<RecentDiscards>(DISCARDS)]);
    assert_eq!(requests, ["GET /api/discards/%2F?count=3&queue=a%26b&reason=purged"]);
    assert_eq!(serde_json::from_str::<Value>(&out).unwrap()["series"][1]["count"], 7);
}

#[test]
fn unreachable_nodes_are_reported_in_every_format() {
    for formatter in ["table", "csv", "json"] {
        let response = ok::<RecentDiscards>(r#"{"unreachable_nodes":["leveret@b"]}"#);
        let (exit, _, err, _) = run_ctl(&["--formatter", formatter, "list_discards"], &[response]);
        assert_eq!(exit, Exit::Incomplete);
        assert!(err.contains("did not respond: leveret@b"), "{err}");
    }
}
