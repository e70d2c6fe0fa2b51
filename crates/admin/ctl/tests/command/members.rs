//! Quorum queue membership commands.

use clap::Parser as _;
use ctl::cli::Arguments;
use ctl::exit::Exit;

use crate::run_ctl;

const ADD_MEMBER_ARGS: &[&str] = &["add_member", "q", "leveret@b"];

#[test]
fn members_are_added_and_deleted() {
    let (exit, out, _, requests) = run_ctl(ADD_MEMBER_ARGS, &[(204, "")]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(out, "Adding a member for queue q on node leveret@b...\n");
    assert_eq!(
        requests,
        [
            r#"POST /api/queues/quorum/%2F/q/replicas/add {"membership":"promotable","node":"leveret@b"}"#
        ]
    );
    let args = ["delete_member", "q", "leveret@b", "--force", "--vhost", "v"];
    let (exit, out, _, requests) = run_ctl(&args, &[(202, "")]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(out, "Removing a replica of queue q on node leveret@b...\n");
    assert_eq!(
        requests,
        [r#"DELETE /api/queues/quorum/v/q/replicas/delete {"force":true,"node":"leveret@b"}"#]
    );
}

#[test]
fn detail_of_an_error_replaces_its_reason() {
    let refused = (503, r#"{"reason":"last_node","detail":"the last node cannot be removed"}"#);
    let (exit, _, err, _) = run_ctl(&["delete_member", "q", "leveret@b"], &[refused]);
    assert_eq!(
        (exit, err.as_str()),
        (Exit::Unavailable, "Error:\nthe last node cannot be removed\n")
    );
}

#[test]
fn bulk_commands_print_one_row_per_queue() {
    let rows = r#"[{"vhost":"/","name":"q1","size":3,"result":"ok"},
        {"vhost":"/","name":"q2","size":"?","result":"error: the operation timed out and may not have been completed"}]"#;
    let args = ["grow", "leveret@b", "even", "--queue-pattern", "^q"];
    let (exit, out, err, requests) = run_ctl(&args, &[(200, rows)]);
    assert_eq!(exit, Exit::Incomplete);
    assert_eq!(
        out,
        "Growing even quorum queues on leveret@b...\nvhost\tname\tsize\tresult\n/\tq1\t3\tok\n\
         /\tq2\t?\terror: the operation timed out and may not have been completed\n"
    );
    assert_eq!(err, "Error:\nthe operation failed for 1 of 2 queues\n");
    assert_eq!(
        requests,
        [
            r#"POST /api/queues/quorum/replicas/on/leveret%40b/grow {"membership":"promotable","queue_pattern":"^q","strategy":"even","vhost_pattern":".*"}"#
        ]
    );
    let args = ["shrink", "leveret@b", "--errors-only", "--formatter", "json"];
    let (_, out, _, requests) = run_ctl(&args, &[(202, rows)]);
    assert!(out.starts_with("[{") && out.contains("q2") && !out.contains("q1"), "{out}");
    assert_eq!(
        requests,
        [r#"DELETE /api/queues/quorum/replicas/on/leveret%40b/shrink {"force":false}"#]
    );
    let done = r#"[{"vhost":"/","name":"q1","size":5,"result":"ok"}]"#;
    let (exit, _, _, requests) = run_ctl(&["grow_to_count", "5", "all"], &[(200, done)]);
    assert_eq!(exit, Exit::Success);
    assert!(
        requests[0].starts_with("POST /api/queues/quorum/replicas/grow {\"count\":5,"),
        "{requests:?}"
    );
}

#[test]
fn force_checkpoint_and_reclaim_memory_request_snapshots() {
    let rows = r#"[{"vhost":"/","name":"q1","result":"ok"},{"vhost":"/","name":"q2","result":"error: on leveret@b: the disk is full"}]"#;
    let args = ["force_checkpoint", "--queue-pattern", "^q", "--errors-only"];
    let (exit, out, err, requests) = run_ctl(&args, &[(200, rows)]);
    assert_eq!(exit, Exit::Incomplete);
    let expected = "Forcing checkpoint for all matching quorum queues...\nvhost\tname\tresult\n/\tq2\terror: on leveret@b: the disk is full\n";
    assert_eq!(out, expected);
    assert_eq!(err, "Error:\nthe operation failed for 1 of 2 queues\n");
    assert_eq!(
        requests,
        [
            r#"POST /api/queues/quorum/replicas/checkpoint {"queue_pattern":"^q","vhost_pattern":".*"}"#
        ]
    );

    let (exit, out, _, requests) =
        run_ctl(&["reclaim_quorum_memory", "q", "--vhost", "v"], &[(204, "")]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(out, "Will reclaim memory of quorum queue q...\n");
    assert_eq!(requests, ["POST /api/queues/quorum/v/q/checkpoint {}"]);
    let full = (503, r#"{"reason":"on leveret@b: the disk is full"}"#);
    let (exit, _, err, _) = run_ctl(&["reclaim_quorum_memory", "q"], &[full]);
    let text = "Error:\non leveret@b: the disk is full\n";
    assert_eq!((exit, err.as_str()), (Exit::Unavailable, text));
}

#[test]
fn peek_prints_ready_message() {
    let message = r#"{"position":2,"payload_bytes":70,"redelivered":true,"exchange":"x","routing_key":"k",
        "properties":{"delivery_mode":2,"headers":{"x-delivery-count":1}},"payload":"hi",
        "payload_encoding":"string"}"#;
    let (exit, out, _, requests) = run_ctl(&["peek", "q", "2"], &[(200, message)]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(
        out,
        "Peeking at quorum queue q at position 2 ...\nkeys\tvalues\npayload (max 64 bytes)\thi\n\
         payload_encoding\tstring\nexchange\tx\nrouting_keys\t[k]\ndelivery_mode\t2\n\
         header.x-delivery-count\t1\n"
    );
    assert_eq!(requests, ["GET /api/queues/quorum/%2F/q/peek/2?truncate=64"]);
    let args = ["peek", "q", "2", "--formatter", "json", "-p", "v"];
    let (_, out, _, requests) = run_ctl(&args, &[(200, message)]);
    let printed: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!(printed["result"], "ok");
    assert_eq!(printed["message"]["header.x-delivery-count"], 1);
    assert_eq!(requests, ["GET /api/queues/quorum/v/q/peek/2?truncate=64"]);

    let refused = |status, reason: &'static str| run_ctl(&["peek", "q", "1"], &[(status, reason)]);
    let none = r#"{"reason":"Target queue does not have a message at that position"}"#;
    let (exit, _, err, _) = refused(400, none);
    assert_eq!(exit, Exit::Data);
    assert_eq!(err, "Error:\nTarget queue does not have a message at that position\n");
    let (exit, _, err, _) = refused(503, r#"{"reason":"the queue has no leader"}"#);
    assert_eq!((exit, err.as_str()), (Exit::Unavailable, "Error:\nthe queue has no leader\n"));
    for position in ["0", "-1", "first"] {
        let refused = Arguments::try_parse_from(["leveretctl", "peek", "q", position]);
        assert!(refused.is_err(), "{position}");
    }
}
