//! Browsing, the routing tester and the dry run of an import.

use admin_api::body::messages::RouteTestResult;
use ctl::exit::Exit;
use serde_json::Value;

use crate::fixtures::ok;
use crate::run_ctl;

const HOSTILE_PAGE: &str = r#"{"next":null,"items":[{"id":"7","state":"ready","exchange":"",
    "routing_key":"\u001b[2J","payload":"a\nb\u009b","payload_bytes":5,"payload_encoding":"string",
    "properties":{"headers":{"h":"\u009b2J\u007f"}}}]}"#;

#[test]
fn browse_messages_follows_cursors() {
    let pages = [(200, r#"{"items":[],"next":"5-9"}"#), (200, HOSTILE_PAGE)];
    let args = ["browse_messages", "q", "--body", "a&b", "--limit", "3"];
    let (exit, _, _, requests) = run_ctl(&args, &pages);
    assert_eq!(exit, Exit::Success);
    let first = "GET /api/queues/%2F/q/messages?body=a%26b&truncate=256&count=3";
    assert_eq!(requests, [first.to_owned(), format!("{first}&cursor=5-9")]);
}

#[test]
fn browse_messages_escapes_control_characters() {
    for formatter in ["table", "csv", "json"] {
        let args = ["-s", "--formatter", formatter, "browse_messages", "q"];
        let (exit, out, ..) = run_ctl(&args, &[(200, HOSTILE_PAGE)]);
        assert_eq!((exit, out.lines().count()), (Exit::Success, 1), "{out}");
        assert!(!out.trim_end().contains(|c: char| c.is_control() && c != '\t'), "{out:?}");
        if formatter == "json" {
            assert_eq!(serde_json::from_str::<Value>(&out).unwrap()[0]["payload"], "a\nb\u{9b}");
        }
    }
}

#[test]
fn list_unacknowledged_stops_at_the_limit() {
    let page = r#"{"next":"8-9","items":[{"id":"7","age_ms":5,"redelivered":false,"holder":{
        "kind":"get","consumer_tag":null,"channel":null,"connection_name":"c","user":"u",
        "node":"n"}}]}"#;
    let args = ["--no-table-headers", "list_unacknowledged", "q", "--limit", "1"];
    let (_, out, ..) = run_ctl(&args, &[(200, page)]);
    assert_eq!(out, "7\t5\tfalse\tget\t\t\tc\tu\tn\nMore may follow; continue with --cursor 8-9\n");
}

#[test]
fn list_groups_encodes_the_key_and_shows_the_holder() {
    let groups = r#"[{"key":"a&b","messages_ready":3,"messages_unacknowledged":1,
        "messages_delayed":0,"oldest_id":"7","oldest_age_ms":5,"due_at":null,"blocked_since":9,
        "holder":{"consumer_tag":"t","connection_name":"c"}}]"#;
    let (_, out, _, requests) =
        run_ctl(&["-s", "list_groups", "q", "--key", "a&b"], &[(200, groups)]);
    assert_eq!(out, "a&b\t3\t1\t0\t7\t5\tt\tc\t\t9\t\t\n");
    assert_eq!(requests, ["GET /api/queues/%2F/q/groups?key=a%26b"]);
}

#[test]
fn deletions_name_the_messages_that_remain() {
    for (args, field) in [
        (["-q", "delete_messages", "q", "--ids", "17,42"], r#""ids":["17","42"]"#),
        (["-q", "purge_queue", "q", "--group", "a"], r#""group":"a""#),
    ] {
        let (exit, out, err, requests) =
            run_ctl(&args, &[(200, r#"{"deleted":1,"not_deleted":["42"]}"#)]);
        assert_eq!(exit, Exit::Incomplete);
        assert!(out.contains("deleted: 1\n") && err.ends_with("or gone: 42\n"), "{out}");
        assert!(requests[0].starts_with("POST /api/queues/%2F/q/messages/delete "), "{requests:?}");
        assert!(requests[0].contains(field), "{requests:?}");
    }
}

#[test]
fn test_route_prints_each_hop() {
    let route = r#"{"queues":["q"],"random":false,"truncated":false,"refusal":null,"steps":[
        {"exchange":"x","selection":"match","bindings":[],"alternate_exchange":"y"},
        {"exchange":"y","selection":"match","alternate_exchange":null,"bindings":[
            {"destination_type":"queue","destination":"q","routing_key":"*","arguments":{},
             "matched_key":"k"}]}]}"#;
    let (_, out, _, requests) =
        run_ctl(&["-s", "explain_route", "x", "k"], &[ok::<RouteTestResult>(route)]);
    let expected = "x\talternate\texchange\ty\t\t\t\ny\tmatch\tqueue\tq\t*\t{}\tk\nqueues\t[q]\n";
    assert_eq!(out, expected);
    assert!(requests[0].starts_with("POST /api/exchanges/%2F/x/route {"), "{requests:?}");
}

#[test]
fn explain_route_sends_headers_and_prints_near_matches() {
    let route = r#"{"permission_refusal":"no access",
        "steps":[{"exchange":"x","has_bindings":true}],
        "near_matches":[{"reason":"it differs",
            "binding":{"destination_type":"queue","destination":"q","routing_key":"a"}}]}"#;
    let args = ["-s", "explain_route", "x", "k", "--header", "a=b=c", "--headers", r#"{"n":1}"#];
    let (_, out, _, requests) = run_ctl(&args, &[ok::<RouteTestResult>(route)]);
    let end = "near_match\t'a' to queue 'q': it differs\nrefused\tno access\n";
    assert!(out.starts_with("x\tno match") && out.ends_with(end), "{out}");
    assert!(requests[0].contains(r#""a":"b=c""#) && requests[0].contains(r#""n":1"#));
    assert_eq!(run_ctl(&["explain_route", "x", "--header", "a"], &[]).0, Exit::Usage);
}

#[test]
fn import_prints_its_progress_and_says_if_it_is_incomplete() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "{}").unwrap();
    let args = ["import_definitions", file.path().to_str().unwrap()];
    let run_ctl = |args: &[&str], response: &[_]| run_ctl(args, &[&[(404, "")], response].concat());
    let complete = r#"{"done":1,"total":2}
        {"done":2,"total":2,"skipped":[],"nodes_behind":["leveret@b"]}"#;
    let (exit, out, err, requests) = run_ctl(&args, &[(202, complete)]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(out, "Processed 1 of 2 objects\nProcessed 2 of 2 objects\n");
    assert!(err.contains("not been applied on leveret@b"), "{err}");
    assert_eq!(requests[1], "POST /api/definitions?progress=true {}");

    for (body, expected) in [
        ("", Exit::Unavailable),
        (r#"{"done":1,"total":2}"#, Exit::Unavailable),
        (r#"{"error":{"error":"service_unavailable","reason":"why"}}"#, Exit::Unavailable),
        (r#"{"error":{"error":"bad_request","reason":"why"}}"#, Exit::Data),
    ] {
        let (exit, _, err, _) = run_ctl(&args, &[(202, body)]);
        assert_eq!(exit, expected, "{body}");
        assert!(err.contains("The import is incomplete"), "{err}");
    }
    assert_eq!(run_ctl(&args, &[(204, "")]).0, Exit::Success);
}

#[test]
fn import_dry_run_fails_if_the_import_would() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "{}").unwrap();
    let args = ["-s", "import_definitions", "--dry-run", file.path().to_str().unwrap()];
    let report = r#"{"would_succeed":false,"objects":[{"object":"policy 'p'","vhost":"/",
        "result":"refused","changed_fields":[],"reason":"bad"}]}"#;
    let (exit, out, _, requests) = run_ctl(&args, &[(200, report)]);
    assert_eq!((exit, out.as_str()), (Exit::Data, "refused\t/\tpolicy 'p'\t[]\tbad\n"));
    assert_eq!(requests, ["POST /api/dry-run/definitions {}"]);
}

#[test]
fn parked_messages_are_selected_in_exactly_one_way() {
    let (_, out, _, requests) =
        run_ctl(&["retry_parked", "q", "--all"], &[(200, r#"{"count":2}"#)]);
    assert_eq!(out, "Parked messages retried: 2\n");
    assert!(requests[0].starts_with("POST /api/queues/%2F/q/parked/retry "), "{requests:?}");
    assert!(requests[0].contains(r#""all":true"#), "{requests:?}");
    for args in [
        &["skip_parked", "q"][..],
        &["skip_parked", "q", "--all"],
        &["retry_parked", "q", "--all", "--group", "a"],
    ] {
        let line = ["leveretctl"].iter().chain(args);
        assert!(<crate::Arguments as clap::Parser>::try_parse_from(line).is_err(), "{args:?}");
    }
}
