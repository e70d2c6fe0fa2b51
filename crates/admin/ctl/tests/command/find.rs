//! Finding a message.

use ctl::exit::Exit;
use serde_json::Value;

use crate::run_ctl;

const FIRST: &str = r#"{"items":[],"next":"9-5","not_covered":["first\u001b"],
    "discards":[{"source_type":"queue","source":"a","reason":"expired",
        "messages":[{"routing_key":"k","message_id":"m"}]}],
    "progress":{"queues":2,"queues_done":1,"messages":9,"messages_searched":5}}"#;
const LAST: &str = r#"{"next":null,"not_covered":["last"],"discards":[],
    "items":[{"source_type":"queue","source":"b","id":"7","state":"unacknowledged",
        "routing_key":"k","message_id":"m","holder":{"connection_name":"c"}}],
    "progress":{"queues":2,"queues_done":2,"messages":9,"messages_searched":9}}"#;

#[test]
fn follows_the_cursor_and_prints_all_steps() {
    let args = ["--no-table-headers", "find_message", "a&b", "--header", "h"];
    let (exit, out, _, requests) = run_ctl(&args, &[(200, FIRST), (200, LAST)]);
    assert_eq!(exit, Exit::Success);
    let expected = "queue\tb\tunacknowledged\t\t7\tk\tm\t\t\tc\t\t\t\t\n\
                    queue\ta\tdiscarded\texpired\t\tk\tm\t\t\t\t\t\t\t\n\
                    Searched 2 of 2 queues and 9 of 9 messages. Not covered:\n\
                    - first\\u{1b}\n- last\n";
    assert_eq!(out, expected);
    let first = "GET /api/find/%2F?term=a%26b&header=h";
    assert_eq!(requests, [first.to_owned(), format!("{first}&cursor=9-5")]);
}

#[test]
fn fails_if_nothing_is_found() {
    let step = r#"{"items":[],"discards":[],"not_covered":["x"],"progress":{},"next":null}"#;
    let args = ["--formatter", "json", "find_message", "--message-id", "m"];
    let (exit, out, ..) = run_ctl(&args, &[(200, step)]);
    assert_eq!(exit, Exit::NotFound);
    assert_eq!(serde_json::from_str::<Value>(&out).unwrap()["not_covered"][0], "x");
}

#[test]
fn skipped_queues_are_summed_and_make_the_search_incomplete() {
    let step = |next: &str, queue: &str| {
        format!(
            r#"{{"items":[],"discards":[],"not_covered":[],"skipped_queues":{{"down":["{queue}"]}},
                "progress":{{"queues":3,"queues_done":3}},"next":{next}}}"#
        )
        .leak()
    };
    let (first, last) = (step(r#""9-5""#, "a"), step("null", "b"));
    let (exit, out, ..) = run_ctl(&["find_message", "m"], &[(200, first), (200, last)]);
    assert_eq!(exit, Exit::Incomplete);
    assert!(out.contains("Searched 1 of 3 queues"), "{out}");
    assert!(out.ends_with("- 2 of the queues (a, b): down\n"), "{out}");
}

#[test]
fn unreachable_node_makes_the_search_incomplete() {
    let step = r#"{"items":[],"discards":[],"not_covered":[],"unreachable_nodes":["leveret@a"],
        "progress":{},"next":null}"#;
    assert_eq!(run_ctl(&["find_message", "m"], &[(200, step)]).0, Exit::Incomplete);
}

#[test]
fn failed_step_keeps_the_earlier_results() {
    let responses = [(200, FIRST), (503, r#"{"reason":"no majority"}"#)];
    let (exit, out, ..) = run_ctl(&["find_message", "m"], &responses);
    assert_eq!(exit, Exit::Unavailable);
    assert!(out.contains("discarded") && out.ends_with("the search was stopped\n"), "{out}");
}
