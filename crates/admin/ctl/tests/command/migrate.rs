//! Migration from RabbitMQ, with a second mock node as the source.

use ctl::exit::Exit;

use crate::mock_node::{CannedResponse, MockNode};
use crate::{overview, run_ctl};

const OVERVIEW: CannedResponse = (200, r#"{"listeners":[{"protocol":"amqp","port":1}]}"#);
const IDENTITY: CannedResponse = (200, r#"[{"name":"internal_cluster_id","value":"id"}]"#);
const DEFINITIONS: CannedResponse =
    (200, r#"{"permissions":[{"user":"guest","vhost":"/","read":".*"}]}"#);
const FULL: CannedResponse = (200, r#"[{"vhost":"/","name":"q","messages":3}]"#);
const EMPTY: CannedResponse = (200, r#"[{"vhost":"/","name":"q","messages":0}]"#);
const SHOVEL: CannedResponse = (
    200,
    r#"[{"vhost":"/","name":"migrate.q","src_queue":"q","dest_queue":"q","node":"a","forwarded":3},
        {"vhost":"/","name":"migrate.other","src_queue":"a","dest_queue":"b"}]"#,
);
const SAVED: CannedResponse = (
    200,
    r#"[{"name":"leveret_migration",
         "value":{"source_id":"id","source_url":"http://r","source_user":"guest",
                  "vhosts":[],"phase":"draining","started_at":0}},
        {"name":"leveret_migration.0","value":[[["/","q"],
            {"initial":5,"consumed":{"last":3,"total":3,"has_restarted":false}}]]}]"#,
);
const EXTERNAL_USER: CannedResponse = (200, r#"{"is_internal_user":false}"#);
/// The response to the check for an abort that precedes each save.
const FOUND: CannedResponse = (200, "{}");
const CONFIG: CannedResponse = (200, r#"[{"key":"limits.message_size","value":"1MiB"}]"#);
const NONE: CannedResponse = (200, "[]");
const DONE: CannedResponse = (204, "");

/// Returns the exit status, the output and the requests to Leveret other than `GET`.
fn migrate(
    args: &[&str],
    source: &[CannedResponse],
    target: &[CannedResponse],
) -> (Exit, String, Vec<String>) {
    let rabbitmq = MockNode::start(source.to_vec());
    let url = rabbitmq.url();
    let common = ["migrate", url.as_str(), "--source-password", "secret", "--quiet-period", "0"];
    let (exit, out, err, mut requests) = run_ctl(&[common.as_slice(), args].concat(), target);
    assert!(rabbitmq.into_requests().iter().all(|request| request.starts_with("GET ")));
    let output = format!("{out}{err}");
    assert!(!output.contains("secret"), "{output}");
    requests.retain(|request| !request.starts_with("GET "));
    (exit, output, requests)
}

#[test]
fn dry_run_changes_nothing_and_fails_if_the_import_would() {
    let source = [OVERVIEW, IDENTITY, FULL, DEFINITIONS, NONE, NONE];
    let refused = r#"{"objects":[{"result":"refused","object":"policy 'p'","reason":"bad"}]}"#;
    for (report, expected) in [("{}", Exit::Success), (refused, Exit::Data)] {
        let (exit, output, changes) = migrate(
            &["--dry-run"],
            &source,
            &[NONE, EXTERNAL_USER, (200, report), overview(), CONFIG],
        );
        assert_eq!(exit, expected, "{output}");
        assert!(output.contains("1 to drain, with about 3 messages"), "{output}");
        assert!(output.contains("limits.message_size (1MiB)"), "{output}");
        assert!(changes.len() == 1 && changes[0].starts_with("POST /api/dry-run/"), "{changes:?}");
    }
}

#[test]
fn migration_imports_drains_and_compares() {
    let source =
        [OVERVIEW, IDENTITY, FULL, DEFINITIONS, NONE, NONE, FULL, NONE, EMPTY, EMPTY, NONE];
    let check = [NONE, EXTERNAL_USER, (200, "{}"), overview(), CONFIG];
    let import = [NONE, DONE, NONE, DONE, NONE, FOUND, DONE];
    let start = [EMPTY, NONE, FOUND, DONE, DONE];
    let delete = [FULL, SHOVEL, FOUND, DONE, DONE];
    let finish = [FULL, NONE, FOUND, DONE, DONE];
    let target = [check.as_slice(), &import, &start, &delete, &finish].concat();
    let (exit, output, changes) = migrate(&[], &source, &target);
    assert_eq!(exit, Exit::Success, "{output}");
    assert!(output.contains("3 forwarded, 3 arrived"), "{output}");
    assert!(changes[2].starts_with("POST /api/definitions "), "{changes:?}");
    assert!(changes[5].starts_with("PUT /api/parameters/shovel/%2F/migrate.q "), "{changes:?}");
    assert!(changes[5].contains("amqp://guest:secret@127.0.0.1:1/%2F"), "{changes:?}");
    assert_eq!(changes[7], "DELETE /api/parameters/shovel/%2F/migrate.q");
    assert!(changes[9].contains("finished"), "{changes:?}");
}

#[test]
fn resumed_migration_keeps_its_baselines_and_reports_what_is_unverified() {
    let source = [OVERVIEW, IDENTITY, EMPTY, EMPTY, NONE, NONE];
    let (exit, output, changes) =
        migrate(&[], &source, &[SAVED, FOUND, DONE, FULL, NONE, FOUND, DONE, DONE]);
    assert_eq!(exit, Exit::Incomplete, "{output}");
    assert!(output.contains("0 unaccounted for") && output.contains("2 unverified"), "{output}");
    assert!(changes.iter().all(|change| change.contains("/global-parameters/")), "{changes:?}");
}

#[test]
fn rehearsal_announces_its_effects_and_marks_the_target_before_it_copies() {
    let source = [OVERVIEW, IDENTITY, FULL, DEFINITIONS, NONE, NONE, FULL, FULL];
    let check = [NONE, EXTERNAL_USER, (200, "{}"), overview(), CONFIG];
    let target =
        [check.as_slice(), &[NONE, DONE, NONE], &[EMPTY, DONE, DONE, SHOVEL, DONE]].concat();
    let (exit, output, changes) = migrate(&["--rehearse"], &source, &target);
    assert_eq!(exit, Exit::Success, "{output}");
    assert!(output.find("become redelivered").unwrap() < output.find("Importing").unwrap());
    assert!(
        changes[2].starts_with("PUT /api/global-parameters/leveret_rehearsal.%2F "),
        "{changes:?}"
    );
    assert!(changes[3].contains(r#""src-keep-messages":true"#), "{changes:?}");
    assert_eq!(changes[4..], ["DELETE /api/parameters/shovel/%2F/migrate.q"]);
}

#[test]
fn rehearsal_waits_for_statistics_and_counts_the_empty_queues() {
    let source = [OVERVIEW, IDENTITY, EMPTY, DEFINITIONS, NONE, NONE, EMPTY];
    let target = [NONE, EXTERNAL_USER, (200, "{}"), overview(), CONFIG, NONE, DONE, NONE];
    let (exit, output, _) = migrate(&["--rehearse"], &source, &target);
    assert_eq!(exit, Exit::Success, "{output}");
    assert!(output.find("Waiting for current").unwrap() < output.find("to drain").unwrap());
    assert!(output.contains("Another 1 queues have no ready messages"), "{output}");
}

#[test]
fn copies_of_a_rehearsal_need_an_abort_only_while_their_shovel_exists() {
    let source = [OVERVIEW, IDENTITY, FULL, DEFINITIONS, NONE, NONE];
    let marked = (200, r#"[{"name":"leveret_rehearsal./","value":true}]"#);
    for (shovels, needs_abort) in [(NONE, false), (SHOVEL, true)] {
        let target = [marked, shovels, FULL, EXTERNAL_USER, (200, "{}"), overview(), CONFIG];
        let (exit, output, _) = migrate(&[], &source, &target);
        assert_eq!(exit, Exit::Data, "{output}");
        assert!(output.contains("needs permissions in the virtual host"), "{output}");
        assert_eq!(output.contains("--abort"), needs_abort, "{output}");
    }
}

#[test]
fn migration_that_has_begun_is_not_rehearsed() {
    let (exit, output, changes) = migrate(&["--rehearse"], &[OVERVIEW, IDENTITY], &[SAVED]);
    assert_eq!((exit, changes.len()), (Exit::Data, 0), "{output}");
}

#[test]
fn abort_deletes_only_its_own_shovels_and_the_state() {
    let responses = [NONE, SAVED, DONE, DONE, SHOVEL, DONE, NONE];
    let (exit, _, _, mut requests) = run_ctl(&["migrate", "--abort"], &responses);
    assert_eq!(exit, Exit::Success);
    requests.retain(|request| !request.starts_with("GET "));
    let expected = [
        "DELETE /api/global-parameters/leveret_migration",
        "DELETE /api/global-parameters/leveret_migration.0",
        "DELETE /api/parameters/shovel/%2F/migrate.q",
    ];
    assert_eq!(requests, expected);
}

#[test]
fn running_migration_stops_after_an_abort() {
    let source = [OVERVIEW, IDENTITY, FULL, FULL, NONE];
    let target = [SAVED, FOUND, DONE, EMPTY, NONE, (404, "{}")];
    let (exit, output, changes) = migrate(&[], &source, &target);
    assert_eq!(exit, Exit::Data, "{output}");
    assert!(output.contains("was aborted"), "{output}");
    assert_eq!(changes.len(), 1, "{changes:?}");
}

#[test]
fn pending_delayed_messages_fail_the_migration() {
    let delayed = (200, r#"[{"vhost":"/","name":"x","messages_delayed":4}]"#);
    let acked = (200, r#"[{"vhost":"/","name":"q","messages":0,"message_stats":{"ack":5}}]"#);
    let source = [OVERVIEW, IDENTITY, acked, acked, delayed, delayed];
    let arrived = (200, r#"[{"vhost":"/","name":"q","messages":5}]"#);
    let target = [SAVED, FOUND, DONE, arrived, NONE, FOUND, DONE, DONE];
    let (exit, output, _) = migrate(&[], &source, &target);
    assert_eq!(exit, Exit::Data, "{output}");
    assert!(output.contains("delayed messages are pending"), "{output}");
    assert!(!output.contains("has finished"), "{output}");
}
