//! The `doctor` command.

use admin_api::body::health::ProblemList;
use ctl::exit::Exit;
use serde_json::Value;

use crate::fixtures::ok;
use crate::run_ctl;

const CRITICAL: &str = r#"{"omitted":2,"problems":[
    {"kind":"memory_alarm","severity":"critical","count":1,"summary":"Alarm","cause":"Low.",
     "manual":"docs/a.html","consequences":[{"summary":"Blocked"}],
     "remedy":"Purge.","command":null,"examples":[{"vhost":null,"name":"a","detail":null}]},
    {"kind":"consumer_stuck","severity":"warning","count":2,"summary":"Stuck","cause":"Held.",
     "manual":"docs/b.html","remedy":"Close.","command":"leveretctl list_consumers",
     "examples":[{"vhost":"/","name":"q\u001b[2J\n","detail":"3 unacknowledged",
      "routing_keys":[{"routing_key":"k\n","near_match":"'k'"}]}]}]}"#;

#[test]
fn critical_problem_fails_and_names_are_escaped() {
    let (exit, out, err, requests) = run_ctl(&["doctor"], &[ok::<ProblemList>(CRITICAL)]);
    assert_eq!(requests, ["GET /api/problems?fresh=true"]);
    assert_eq!((exit, err.as_str()), (Exit::Unavailable, "Error:\ncritical problems found: 1\n"));
    let expected = [
        "CRITICAL: Alarm",
        "  Cause:  Low.",
        "  Remedy: Purge.",
        "  Manual: docs/a.html",
        "  Effect: Blocked",
        "",
        "WARNING: Stuck",
        "  Cause:  Held.",
        "  Remedy: Close.",
        "  Run:    leveretctl list_consumers",
        "  Manual: docs/b.html",
        r"  - q\u{1b}[2J\n in vhost /: 3 unacknowledged",
        r"    Key 'k\n' nearly matches 'k'",
        "",
        "2 more problems are not shown",
    ];
    assert_eq!(out.lines().collect::<Vec<_>>(), expected);
}

#[test]
fn json_output_is_the_response() {
    let (exit, out, ..) =
        run_ctl(&["doctor", "--formatter", "json"], &[ok::<ProblemList>(CRITICAL)]);
    let parse = |text: &str| serde_json::from_str::<Value>(text).expect("valid JSON");
    assert_eq!((exit, parse(&out)), (Exit::Unavailable, parse(ok::<ProblemList>(CRITICAL).1)));
}

#[test]
fn only_a_list_without_critical_problems_succeeds() {
    for (response, expected) in [
        (ok::<ProblemList>(r#"{"problems":[]}"#), Exit::Success),
        (ok::<ProblemList>(r#"{"problems":[{"severity":"warning"}]}"#), Exit::Success),
        ((200, "<html>"), Exit::Data),
    ] {
        assert_eq!(run_ctl(&["doctor"], &[response]).0, expected, "{response:?}");
    }
}
