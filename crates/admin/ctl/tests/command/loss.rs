//! The count that precedes a removal of messages, `--dry-run` and `--shown`.

use ctl::exit::Exit;

use crate::mock_node::CannedResponse;
use crate::run_ctl;

const LOSS: CannedResponse = (
    200,
    r#"{"messages":40,"queue_count":2,"token":"7-0-9-40","queues":[
        {"vhost":"/","name":"down","messages":0,"may_lose_more":true},
        {"vhost":"/","name":"q","messages":40,"may_lose_more":false}]}"#,
);
const COUNT: &str = "Messages to remove: 40 or more. Queues affected: 2.\n  \
    an unknown number from 'down' in vhost '/'\n  40 from 'q' in vhost '/'\n";
const DONE: CannedResponse = (200, r#"{"deleted":40}"#);
/// The response of a version without previews.
const UNKNOWN: CannedResponse = (404, r#"{"reason":"Not Found"}"#);

const COMMANDS: &[&[&str]] = &[
    &["purge_queue", "q"],
    &["purge_queue", "q", "--group", "a"],
    &["delete_messages", "q", "--ids", "1"],
    &["delete_queue", "q"],
    &["purge_delayed_messages", "later"],
    &["delete_vhost", "v"],
    &["set_policy", "p", ".*", "{}"],
    &["set_operator_policy", "p", ".*", "{}"],
    &["clear_policy", "p"],
    &["clear_operator_policy", "p"],
    &["set_parameter", "operator_policy", "p", "{}"],
    &["clear_parameter", "operator_policy", "p"],
];

#[test]
fn the_count_is_printed_first_and_a_busy_queue_fails_no_script() {
    for command in COMMANDS {
        let (exit, out, _, requests) = run_ctl(command, &[LOSS, DONE]);
        assert!(exit == Exit::Success && out.starts_with(COUNT), "{command:?}: {out}");
        let guard = "shown=7-0-9-40&allow-more=true";
        let unguarded =
            requests[1].replace(&format!("?{guard}"), "").replace(&format!("&{guard}"), "");
        assert_ne!(unguarded, requests[1]);
        assert_eq!(requests[0], unguarded.replace("/api/", "/api/loss/"));
    }
}

#[test]
fn a_dry_run_sends_only_the_preview() {
    for command in COMMANDS {
        let has_effects = matches!(command[0], "set_policy" | "set_operator_policy");
        let responses = [(200, r#"{"applies":1,"count":2}"#), LOSS, DONE];
        let (exit, out, _, mut requests) = run_ctl(
            &[command, &["--dry-run"][..]].concat(),
            &responses[usize::from(!has_effects)..],
        );
        assert!(exit == Exit::Success && out.contains(COUNT), "{command:?}: {out}");
        if has_effects {
            assert!(out.starts_with("The policy would apply to 1 of 2 matching objects."), "{out}");
            assert!(requests.remove(0).starts_with("POST /api/dry-run/"));
        }
        assert!(out.ends_with("--shown 7-0-9-40\n"), "{out}");
        assert!(requests.len() == 1 && requests[0].contains(" /api/loss/"), "{requests:?}");
    }
}

#[test]
fn shown_tolerates_no_other_messages() {
    let args = ["purge_queue", "q", "--shown", "7-0-9-41"];
    let (exit, _, err, requests) = run_ctl(&args, &[LOSS, (412, r#"{"reason":"changed"}"#)]);
    assert_eq!((exit, err.as_str()), (Exit::Data, "Error:\nchanged\n"));
    assert_eq!(requests[1], "DELETE /api/queues/%2F/q/contents?shown=7-0-9-41");
}

#[test]
fn a_node_without_previews_gets_only_unconditional_requests() {
    let (exit, out, _, requests) = run_ctl(&["purge_queue", "q"], &[UNKNOWN, DONE]);
    assert_eq!((exit, out.as_str()), (Exit::Success, "Purging queue 'q' ...\n"));
    assert_eq!(requests[1], "DELETE /api/queues/%2F/q/contents");
    for option in ["--dry-run", "--shown=7-0"] {
        let (exit, _, _, requests) = run_ctl(&["purge_queue", "q", option], &[UNKNOWN, DONE]);
        assert_eq!((exit, requests.len()), (Exit::Data, 1), "{option}");
    }
}

#[test]
fn a_listing_prints_its_token_only_for_people() {
    let page = [(200, r#"{"items":[],"next":null,"token":"7-0"}"#)];
    let (_, out, ..) = run_ctl(&["browse_messages", "q", "--formatter", "pretty_table"], &page);
    assert!(out.ends_with("--shown 7-0\n"), "{out}");
    assert!(!run_ctl(&["browse_messages", "q"], &page).1.contains("7-0"));
}

#[test]
fn an_import_is_counted_and_guarded() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "{}").unwrap();
    let import = |options: &[&str], responses: &[CannedResponse]| {
        let command = ["import_definitions", "--skip-invalid", file.path().to_str().unwrap()];
        let (exit, out, _, requests) = run_ctl(&[&command, options].concat(), responses);
        assert_eq!(exit, Exit::Success);
        (out, requests)
    };
    assert_eq!(import(&[], &[LOSS, (204, "")]).0.get(..COUNT.len()), Some(COUNT));
    let (_, requests) = import(&["--shown", "0-0-9-40"], &[LOSS, (204, "")]);
    assert_eq!(
        requests[1],
        "POST /api/definitions?skip_invalid=true&shown=0-0-9-40&progress=true {}"
    );

    let report = (200, r#"{"would_succeed":true,"objects":[]}"#);
    let (out, _) = import(&["--dry-run", "--formatter", "pretty_table"], &[report, LOSS]);
    assert!(out.contains(COUNT), "{out}");
    import(&["--dry-run"], &[report, UNKNOWN]);
}
