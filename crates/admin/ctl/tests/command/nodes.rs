//! Cluster node commands.

use std::fs;

use admin_api::body::cluster::DrainReport;
use ctl::exit::Exit;

use crate::fixtures::{journal_with_records, ok};
use crate::{overview, run_ctl};

#[test]
fn a_node_is_drained_and_revived() {
    let done = r#"{"connections":2,"leaders_moved":5,"leaders_stayed":[],
        "journals_moved":1,"journals_stayed":[]}"#;
    let (exit, out, _, requests) = run_ctl(&["drain", "leveret@b"], &[(200, done)]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(
        out,
        "Will put node leveret@b into maintenance mode...\nconnections closed\t2\n\
         leaders moved\t5\njournals moved\t1\n"
    );
    assert_eq!(requests, ["POST /api/nodes/leveret%40b/drain {}"]);
    let stayed = r#"{"connections":0,"leaders_moved":0,
        "leaders_stayed":[{"vhost":"/","name":"q","reason":"non_stable_members"}],
        "journals_stayed":[{"name":"orders","reason":"its backup is not in sync"}]}"#;
    let (exit, out, err, _) = run_ctl(&["-s", "drain"], &[overview(), ok::<DrainReport>(stayed)]);
    assert_eq!(exit, Exit::Incomplete);
    assert!(
        out.ends_with("/\tq\tnon_stable_members\norders\tits backup is not in sync\n"),
        "{out}"
    );
    assert_eq!(
        err,
        "Error:\n1 quorum queues are still led by the node; 1 journals are still served by the node\n"
    );
    let (exit, _, _, requests) = run_ctl(&["revive", "leveret@b"], &[(204, "")]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(requests, ["POST /api/nodes/leveret%40b/revive {}"]);
}

#[test]
fn forget_cluster_node_reports_result_or_reason() {
    let rows = r#"{"queues":[{"vhost":"/","name":"q","size":2,"result":"ok"}]}"#;
    let (exit, out, _, requests) = run_ctl(&["forget_cluster_node", "leveret@b"], &[(200, rows)]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(
        out,
        "Removing node leveret@b from the cluster\nvhost\tname\tsize\tresult\n/\tq\t2\tok\n"
    );
    assert_eq!(requests, [r#"DELETE /api/nodes/leveret%40b {"force":false,"keep_members":false}"#]);
    for (status, reason, exit) in [
        (400, "node leveret@b is running; it must be stopped", Exit::Data),
        (412, "2 queues are only on leveret@b and would be lost", Exit::Data),
        (503, "metadata: no majority of the cluster is reachable", Exit::Unavailable),
    ] {
        let body = format!(r#"{{"reason":"{reason}"}}"#).leak();
        let (actual_exit, _, err, _) =
            run_ctl(&["forget_cluster_node", "leveret@b"], &[(status, body)]);
        assert_eq!((actual_exit, err.as_str()), (exit, &*format!("Error:\n{reason}\n")));
    }
}

#[test]
fn leaders_are_counted_after_a_rebalance() {
    let report = r#"{"nodes":[{"Node name":"leveret@a","Number of quorum queues":3}],"failed":0}"#;
    let (exit, out, _, requests) = run_ctl(&["rebalance", "quorum"], &[(200, report)]);
    assert_eq!(exit, Exit::Success);
    assert!(out.ends_with("Node name\tNumber of quorum queues\nleveret@a\t3\n"), "{out}");
    assert!(requests[0].starts_with("POST /api/rebalance/queues?report=true {"), "{requests:?}");
    let (exit, _, _, requests) = run_ctl(&["rebalance", "classic"], &[]);
    assert_eq!((exit, requests.len()), (Exit::Success, 0));
}

#[test]
fn join_stores_seed_only_for_node_without_data() {
    let scratch = tempfile::tempdir().expect("create temp directory");
    let directory = scratch.path().join("data");
    let join = |peer: &str| run_ctl(&["join", directory.to_str().expect("UTF-8 path"), peer], &[]);
    for peer in ["a", "a@10.0.0.1", "@10.0.0.1:1", "a@:1", "10.0.0.1:25672"] {
        let (exit, _, err, _) = join(peer);
        assert_eq!(exit, Exit::Usage);
        assert!(err.contains("is not \"NAME@ADDRESS:PORT\""), "{err}");
    }
    for peer in ["a@10.0.0.1:25672", "b@[::1]:25672"] {
        let (exit, out, _, requests) = join(peer);
        assert_eq!((exit, requests.len()), (Exit::Success, 0), "join must not send requests");
        assert!(out.ends_with("joins the cluster of a when it starts\n") || peer.starts_with('b'));
        assert_eq!(fs::read_to_string(directory.join("join")).unwrap(), format!("{peer}\n"));
    }
    fs::write(directory.join("identity"), "it has run").unwrap();
    let journal = directory.join("journal");
    journal_with_records(&journal, 0);
    let (exit, ..) = join("a@10.0.0.2:25672");
    assert_eq!(exit, Exit::Success, "the seed can be corrected until the node is admitted");
    // A non-empty journal means that the node was admitted.
    journal_with_records(&journal, 1);
    let (exit, _, err, _) = join("a@10.0.0.1:25672");
    assert_eq!(exit, Exit::Data);
    assert!(err.contains("run `leveretctl reset` on it first"), "{err}");
}

#[test]
fn reset_forgets_node_before_deleting_data() {
    let directory = tempfile::tempdir().expect("create temp directory");
    let identity = directory.path().join("identity");
    let args = |force: bool| {
        let mut args = vec!["reset", directory.path().to_str().expect("UTF-8 path")];
        args.extend(force.then_some("--force"));
        args
    };
    let (exit, _, err, requests) = run_ctl(&args(false), &[]);
    assert_eq!((exit, requests.len()), (Exit::Data, 0), "{err}");
    fs::write(&identity, "leveret identity 1\nnode 00000000000000aa\nboot 3\nchecksum 1\n")
        .unwrap();
    fs::create_dir(directory.path().join("metadata")).unwrap();
    let refused = (503, r#"{"reason":"metadata: no majority of the cluster is reachable"}"#);
    let (exit, ..) = run_ctl(&args(false), &[refused]);
    assert_eq!(exit, Exit::Unavailable);
    let (exit, _, err, _) = run_ctl(&args(false), &[(404, "")]);
    assert!(exit == Exit::Data && err.contains("--url"), "{err}");
    assert!(identity.exists(), "nothing is deleted");
    let (exit, _, _, requests) = run_ctl(&args(false), &[(200, r#"{"queues":[]}"#)]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(
        requests,
        [r#"DELETE /api/nodes/00000000000000aa {"force":false,"keep_members":false}"#]
    );
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    fs::write(&identity, "leveret identity 1\nnode 00000000000000aa\nboot 3\nchecksum 1\n")
        .unwrap();
    let (exit, ..) = run_ctl(&args(true), &[refused]);
    assert_eq!(exit, Exit::Success);
    assert!(!identity.exists());
}

#[test]
fn await_online_quorum_plus_one_polls_until_not_critical() {
    let critical = (503, r#"{"status":"failed","reason":"q would have no majority"}"#);
    let (exit, out, _, requests) =
        run_ctl(&["await_online_quorum_plus_one"], &[critical, critical, (200, "{}")]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(out, "Will wait for a quorum + 1 of nodes to be online for all quorum queues\n");
    assert_eq!(requests, ["GET /api/health/checks/node-is-quorum-critical"; 3]);
    // One second allows two polls.
    let args = ["await_online_quorum_plus_one", "--timeout", "1"];
    let (exit, _, err, requests) = run_ctl(&args, &[critical, critical, critical]);
    assert_eq!((exit, err.as_str()), (Exit::Timeout, "Error:\nq would have no majority\n"));
    assert_eq!(requests.len(), 2);
}

#[test]
fn retirement_outlasts_an_outage_but_does_not_begin_during_one() {
    let moving = (200, r#"{"is_member":true,"progress":["moving"]}"#);
    let down = (503, r#"{"error":"unavailable","reason":"leveret@b is not running"}"#);
    let left = (200, r#"{"is_member":false,"progress":["left"]}"#);
    let (exit, out, _, requests) = run_ctl(&["retire_node", "leveret@b"], &[moving, down, left]);
    assert_eq!((exit, out.as_str()), (Exit::Success, "moving\nleft\n"));
    assert_eq!(requests, ["POST /api/nodes/leveret%40b/retire {}"; 3]);
    assert_eq!(run_ctl(&["retire_node", "leveret@b"], &[down]).0, Exit::Unavailable);
}
