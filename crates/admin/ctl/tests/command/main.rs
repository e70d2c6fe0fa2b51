//! Runs commands against a mock node and checks their requests, output and exit status.

mod activation;
mod browse;
mod config;
mod connection;
mod delayed;
mod discards;
mod doctor;
mod find;
mod fixtures;
mod help;
mod lifecycle;
mod loss;
mod members;
mod migrate;
mod mock_node;
mod moves;
mod nodes;
mod publish;
mod shovels;
mod streams;
mod tail;
mod users;

use std::io::{Seek as _, Write as _};
use std::process::Command;

use admin_api::body::cluster::{Node, Overview};
use admin_api::body::definitions::User;
use admin_api::body::health::HealthCheck;
use admin_api::body::journals::Activation;
use admin_api::body::members::QuorumMember;
use admin_api::view::reconciliation::ReconciliationReport;
use clap::Parser as _;
use ctl::cli::Arguments;
use ctl::exit::Exit;

use crate::fixtures::ok;
use crate::mock_node::{CannedResponse, MockNode};

/// Runs a command against canned responses. Returns the exit status, stdout, stderr and the
/// requests sent.
fn run_ctl(args: &[&str], responses: &[CannedResponse]) -> (Exit, String, String, Vec<String>) {
    let node = MockNode::start(responses.to_vec());
    let url = node.url();
    let args = ["leveretctl", "--url", &url].into_iter().chain(args.iter().copied());
    let arguments = Arguments::try_parse_from(args).expect("a valid command line");
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let exit = ctl::run::run(&arguments, &mut out, &mut err);
    let text = |bytes| String::from_utf8(bytes).expect("UTF-8 output");
    (exit, text(out), text(err), node.into_requests())
}

/// The response that tells a command the name of the node.
fn overview() -> CannedResponse {
    ok::<Overview>(r#"{"node":"leveret@a"}"#)
}

/// The binary, for tests of standard input, the environment and the program name.
fn binary() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_leveretctl"));
    command.env_clear();
    command
}

/// Runs a process with `input` on standard input. Returns the exit code, stdout and stderr.
fn run_process(command: &mut Command, input: &str) -> (i32, String, String) {
    let mut stdin = tempfile::tempfile().expect("a file");
    stdin.write_all(input.as_bytes()).and_then(|()| stdin.rewind()).expect("a writable file");
    let output = command.stdin(stdin).output().expect("a process");
    let text = |bytes| String::from_utf8(bytes).expect("UTF-8 output");
    (output.status.code().expect("an exit code"), text(output.stdout), text(output.stderr))
}

#[test]
fn url_may_have_a_path_prefix() {
    let node = MockNode::start(vec![(200, "[]")]);
    let url = format!("{}/mq/", node.url());
    let arguments = Arguments::parse_from(["leveretctl", "--url", url.as_str(), "list_queues"]);
    assert_eq!(ctl::run::run(&arguments, &mut Vec::new(), &mut Vec::new()), Exit::Success);
    assert_eq!(node.into_requests(), ["GET /mq/api/queues/%2F?columns=state,node,name%2Cmessages"]);
}

#[test]
fn cluster_status_lists_nodes() {
    let nodes = r#"[{"name":"leveret@a","running":true,"product_version":"1.0","mem_alarm":true,
                     "being_drained":false},
                    {"name":"leveret@b","running":false,"link_error":"refused"}]"#;
    let (exit, out, _, requests) = run_ctl(&["cluster_status"], &[ok::<Node>(nodes)]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(
        out,
        "name\trunning\tversion\talarms\tmaintenance\terror\n\
         leveret@a\ttrue\t1.0\tmemory\tfalse\t\n\
         leveret@b\tfalse\t\t\t\trefused\n"
    );
    assert_eq!(requests.len(), 1);
}

#[test]
fn quorum_status_and_leadership_commands() {
    let members = r#"[{"Node Name":"leveret@a","Raft State":"leader","Membership":"voter",
        "Last Log Index":4,"Last Written":4,"Last Applied":3,"Commit Index":3,"Snapshot Index":0,
        "Term":2,"Machine Version":1}]"#;
    let (exit, out, _, requests) =
        run_ctl(&["-s", "quorum_status", "q/1"], &[ok::<QuorumMember>(members)]);
    assert_eq!(
        (exit, out.as_str()),
        (Exit::Success, "leveret@a\tleader\tvoter\t4\t4\t3\t3\t0\t2\t1\n")
    );
    assert_eq!(requests, ["GET /api/queues/quorum/%2F/q%2F1/status"]);
    let args = ["transfer_leadership", "q", "leveret@b", "--vhost", "v"];
    let (exit, _, _, requests) = run_ctl(&args, &[(204, "")]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(requests, ["PUT /api/queues/quorum/v/q/leader {\"node\":\"leveret@b\"}"]);
    let failed = [(503, r#"{"status":"failed","reason":"no leader","queues":[]}"#)];
    let args = ["check_for_quorum_queues_without_an_elected_leader", "^a", "-p", "v"];
    let (exit, _, err, requests) = run_ctl(&args, &failed);
    assert_eq!(exit, Exit::Unavailable);
    assert!(err.contains("no leader"), "{err}");
    let path = "health/checks/quorum-queues-without-elected-leaders/vhost/v/pattern/%5Ea";
    assert_eq!(requests, [format!("GET /api/{path}")]);
}

#[test]
fn reconcile_commands_print_status_plan_and_trigger_results() {
    let reports = r#"[{"node":"leveret@a","now":100000,"enabled":true,"auto_remove":false,
        "queues":7,"below_target":2,"remaining":5,"blocked":{"member_down":2},"running":1,
        "done":{"add":3},
        "failed":{},"last_pass":70000,"last_duration":250,"next_pass":160000}]"#;
    let (exit, out, _, requests) =
        run_ctl(&["-s", "reconcile", "status"], &[ok::<ReconciliationReport>(reports)]);
    let line = "leveret@a\ttrue\tfalse\t7\t2\t5\tmember_down 2\t1\tadd 3\tnone\t\
                30 s ago, took 250 ms\tin 60 s\n";
    assert_eq!((exit, out.as_str()), (Exit::Success, line));
    assert_eq!(requests, ["GET /api/reconciliation"]);
    let plan = r#"{"leader":"leveret@a","target":3,"size_afterwards":3,"members":[
        {"node":"leveret@a","state":"voter","running":true,"behind":0},
        {"node":"leveret@b","state":"voter","running":true,"behind":2}],
        "steps":[{"kind":"add","step":"add a member on c","reason":"the queue has 2 of 3 members"}],
        "blockers":[],"afterwards":[]}"#;
    let (exit, out, _, requests) = run_ctl(&["reconcile", "plan", "q/1"], &[(200, plan)]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(
        out,
        "Queue 'q/1' in vhost '/': led by leveret@a, target 3\n\
         node\tstate\trunning\tbehind\n\
         leveret@a\tvoter\ttrue\t0\n\
         leveret@b\tvoter\ttrue\t2\n\
         when\twhat\twhy\n\
         next\tadd a member on c\tthe queue has 2 of 3 members\n\
         afterwards\t3 members\t\n"
    );
    assert_eq!(requests, ["GET /api/queues/quorum/%2F/q%2F1/plan"]);
    let results = r#"[{"node":"leveret@a","result":"ok"},
                   {"node":"leveret@b","result":"error","reason":"it does not answer"}]"#;
    let (exit, out, err, requests) = run_ctl(&["-s", "reconcile", "now"], &[(200, results)]);
    assert_eq!(
        (exit, out.as_str()),
        (Exit::Incomplete, "leveret@a\tok\t\nleveret@b\terror\tit does not answer\n")
    );
    assert!(err.contains("failed to trigger reconciliation on leveret@b"), "{err}");
    assert_eq!(requests, ["POST /api/reconciliation/now {}"]);
}

#[test]
fn queues_are_listed() {
    let responses = [(200, r#"[{"name":"q","messages":3,"consumers":1}]"#)];
    let (exit, out, _, requests) = run_ctl(&["list_queues"], &responses);
    assert_eq!(
        (exit, out.as_str()),
        (Exit::Success, "Listing queues for vhost / ...\nname\tmessages\nq\t3\n")
    );
    assert_eq!(requests, ["GET /api/queues/%2F?columns=state,node,name%2Cmessages"]);
    let args = ["list_queues", "name", "consumers", "--formatter", "json", "-p", "a b"];
    let (_, out, _, requests) = run_ctl(&args, &responses);
    assert_eq!(out, "[{\"consumers\":1,\"name\":\"q\"}]\n");
    assert_eq!(requests, ["GET /api/queues/a%20b?columns=state,node,name%2Cconsumers"]);
    let (_, out, _, _) = run_ctl(&["-s", "list_queues"], &responses);
    assert_eq!(out, "q\t3\n");
    let (_, out, ..) = run_ctl(&["-q", "list_queues", "--formatter", "pretty_table"], &responses);
    assert_eq!(out, "name  messages\nq     3\n");
}

#[test]
fn failures_have_exit_codes_and_reasons() {
    let refused = [(401, r#"{"error":"not_authorized","reason":"Not_Authorized"}"#)];
    let (exit, _, err, _) = run_ctl(&["list_queues"], &refused);
    assert_eq!(exit, Exit::NoUser);
    assert!(err.contains("as 'guest': unknown user or wrong password\nTo log in"), "{err}");
    let not_found = [(404, r#"{"error":"Object Not Found","reason":"Not Found"}"#)];
    let (exit, _, err, requests) = run_ctl(&["change_password", "u", "pw"], &not_found);
    assert_eq!(exit, Exit::NoUser);
    assert!(err.contains("User \"u\" does not exist"));
    assert_eq!(requests, ["GET /api/users/u"]);
    let (exit, ..) = run_ctl(&["delete_queue", "q"], &[not_found[0]; 2]);
    assert_eq!(exit, Exit::Data);
    let alarm = [(503, r#"{"status":"failed","reason":"There are alarms"}"#)];
    let (exit, _, err, _) = run_ctl(&["check_alarms"], &alarm);
    assert_eq!((exit, err.as_str()), (Exit::Unavailable, "Error:\nThere are alarms\n"));
    let (exit, ..) = run_ctl(&["set_policy", "p", ".*", "nonsense"], &[]);
    assert_eq!(exit, Exit::Data);
}

#[test]
fn unreachable_node_exits_unavailable() {
    let arguments =
        Arguments::try_parse_from(["leveretctl", "--url", "http://127.0.0.1:1", "ping"])
            .expect("a valid command line");
    let mut err = Vec::new();
    let exit = ctl::run::run(&arguments, &mut std::io::sink(), &mut err);
    assert_eq!(exit, Exit::Unavailable);
    let err = String::from_utf8(err).expect("text");
    assert!(err.contains("unable to reach the node at http://127.0.0.1:1"), "{err}");
}

#[test]
fn mutating_commands_send_expected_requests() {
    let (exit, _, _, requests) = run_ctl(
        &["set_permissions", "u", ".*", "", "^r", "-p", "v"],
        &[ok::<User>("{}"), (201, "")],
    );
    assert_eq!(exit, Exit::Success);
    assert_eq!(
        requests,
        [
            "GET /api/users/u",
            "PUT /api/permissions/v/u {\"configure\":\".*\",\"read\":\"^r\",\"write\":\"\"}",
        ]
    );
    let (_, _, _, requests) = run_ctl(
        &[
            "-q",
            "set_policy",
            "p",
            "^q",
            "{\"max-length\":5}",
            "--priority",
            "2",
            "--apply-to",
            "queues",
        ],
        &[(201, "")],
    );
    assert_eq!(
        requests,
        ["PUT /api/policies/%2F/p {\"apply-to\":\"queues\",\"definition\":{\"max-length\":5},\
           \"pattern\":\"^q\",\"priority\":2}"]
    );
    let (_, _, _, requests) = run_ctl(&["-q", "delete_queue", "a/b", "--if-empty"], &[(204, "")]);
    assert_eq!(requests, ["DELETE /api/queues/%2F/a%2Fb?if-empty=true&if-unused=false"]);
    let (_, _, _, requests) = run_ctl(
        &["set_user_tags", "u", "administrator"],
        &[ok::<User>(r#"{"password_hash":"h","hashing_algorithm":"a"}"#), (204, "")],
    );
    assert_eq!(
        requests[1],
        "PUT /api/users/u {\"hashing_algorithm\":\"a\",\"password_hash\":\"h\",\
         \"tags\":[\"administrator\"]}"
    );
}

#[test]
fn parameters_are_set_cleared_and_listed_as_json() {
    let args = ["-q", "set_parameter", "vhost-limits", "limits", "{\"max-queues\": 5}", "-p", "v"];
    let (exit, _, _, requests) = run_ctl(&args, &[(204, "")]);
    assert_eq!(exit, Exit::Success);
    let expected = "PUT /api/parameters/vhost-limits/v/limits {\"value\":{\"max-queues\":5}}";
    assert_eq!(requests, [expected]);
    let (exit, ..) = run_ctl(&["set_global_parameter", "p", "nonsense"], &[]);
    assert_eq!(exit, Exit::Data);
    let (_, _, _, requests) = run_ctl(&["set_global_parameter", "p", "\"text\""], &[(201, "")]);
    assert_eq!(requests, ["PUT /api/global-parameters/p {\"value\":\"text\"}"]);

    let parameters = r#"[{"component":"c","vhost":"/","name":"p","value":{"a":[1,"b"]}},
                         {"component":"c","vhost":"other","name":"q","value":1}]"#;
    let (_, out, _, requests) = run_ctl(&["-q", "list_parameters"], &[(200, parameters)]);
    assert_eq!(out, "component\tname\tvalue\nc\tp\t{\"a\":[1,\"b\"]}\n");
    assert_eq!(requests, ["GET /api/parameters"]);
    let global = [(200, r#"[{"name":"p","value":"text"}]"#)];
    let (_, out, ..) = run_ctl(&["-q", "list_global_parameters"], &global);
    assert_eq!(out, "name\tvalue\np\t\"text\"\n");
    let (_, out, ..) = run_ctl(&["list_global_parameters", "--formatter", "json"], &global);
    assert_eq!(out, "[{\"name\":\"p\",\"value\":\"\\\"text\\\"\"}]\n");
}

#[test]
fn limits_are_set_cleared_and_listed() {
    let (user, done) = (ok::<User>("{}"), (204, ""));
    let args = ["set_user_limits", "u", "{\"max-channels\": 7, \"max-connections\": 5}"];
    let (exit, _, _, requests) = run_ctl(&args, &[user, done, done]);
    assert_eq!(exit, Exit::Success);
    let expected = ["max-channels {\"value\":7}", "max-connections {\"value\":5}"]
        .map(|limit| format!("PUT /api/user-limits/u/{limit}"));
    assert_eq!(requests[1..], expected);
    let (_, _, _, requests) = run_ctl(&["clear_user_limits", "u", "max-channels"], &[user, done]);
    assert_eq!(requests[1..], ["DELETE /api/user-limits/u/max-channels"]);
    let (_, _, _, requests) = run_ctl(&["clear_user_limits", "u", "all"], &[user, done, done]);
    assert_eq!(requests.len(), 3);

    let users = [(200, r#"[{"user":"u","value":{"max-channels":7}}]"#)];
    let (_, out, _, requests) = run_ctl(&["-q", "list_user_limits"], &users);
    assert_eq!(out, "user\tlimits\nu\t{\"max-channels\":7}\n");
    assert_eq!(requests, ["GET /api/user-limits"]);
    let (_, out, _, requests) = run_ctl(&["-q", "list_user_limits", "u"], &users);
    assert_eq!(
        (out.as_str(), requests[0].as_str()),
        ("{\"max-channels\":7}\n", "GET /api/user-limits/u")
    );
    let (_, out, ..) = run_ctl(&["-q", "list_vhost_limits"], &[(200, "[]")]);
    assert_eq!(out, "{}\n");
    let vhosts = [(200, r#"[{"vhost":"/","value":{"max-queues":5}}]"#)];
    let (_, out, ..) = run_ctl(&["-q", "list_vhost_limits", "--global"], &vhosts);
    assert_eq!(out, "vhost\tlimits\n/\t{\"max-queues\":5}\n");
}

#[test]
fn await_startup_polls_until_in_service() {
    let starting = (503, r#"{"status":"failed","reason":"not in service"}"#);
    let (exit, out, _, requests) = run_ctl(&["await_startup"], &[starting, (200, "{}")]);
    assert_eq!((exit, out.as_str(), requests.len()), (Exit::Success, "", 2));
    let (exit, ..) = run_ctl(&["await_startup", "-t", "0"], &[starting]);
    assert_eq!(exit, Exit::Timeout);
}

#[test]
fn feature_flags_and_hashes_of_passwords_are_printed() {
    let flags = [(200, r#"[{"name":"f","state":"enabled","stability":"stable"}]"#)];
    let (_, out, ..) = run_ctl(&["-q", "list_feature_flags"], &flags);
    assert_eq!(out, "name\tstate\nf\tenabled\n");
    let (_, out, ..) = run_ctl(&["-s", "list_feature_flags", "stability", "name"], &flags);
    assert_eq!(out, "stable\tf\n");
    let (_, out, _, requests) =
        run_ctl(&["-q", "hash_password", "a/b"], &[(200, r#"{"ok":"salted"}"#)]);
    assert_eq!(out, "salted\n");
    assert_eq!(requests, ["GET /api/auth/hash_password/a%2Fb"]);
}

#[test]
fn status_prints_one_field_per_line() {
    let overview = r#"{"node":"n","cluster_name":"c","product_version":"1","rabbitmq_version":"4",
        "object_totals":{"queues":2},"queue_totals":{},
        "listeners":[{"protocol":"amqp","ip_address":"::","port":5672}]}"#;
    let node = r#"{"name":"n","running":true,"mem_alarm":true,"uptime":5000,"mem_used":7}"#;
    let (exit, out, _, _) = run_ctl(&["status"], &[ok::<Overview>(overview), ok::<Node>(node)]);
    assert_eq!(exit, Exit::Success);
    for line in ["node\tn", "alarms\tmemory", "uptime (seconds)\t5", "queues\t2"] {
        assert!(out.lines().any(|actual| actual == line), "{line} is missing in {out}");
    }
    assert!(out.contains("listener\tamqp on :: port 5672"));
}

#[test]
fn inspect_and_verify_reject_empty_directory() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().to_str().expect("a UTF-8 path");
    for command in ["inspect", "verify"] {
        let (exit, out, err, _) = run_ctl(&["journal", command, path], &[]);
        assert_eq!((exit, out.as_str()), (Exit::Data, ""));
        assert!(err.contains("as a journal: it is empty"), "{err}");
    }
}

#[test]
fn inspect_and_verify_report_records() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().to_str().expect("a UTF-8 path");
    fixtures::journal_with_records(directory.path(), 3);
    let (exit, out, ..) = run_ctl(&["journal", "verify", path], &[]);
    assert_eq!(exit, Exit::Success, "{out}");
    assert!(out.contains("live records\t3\n"), "{out}");
    let (exit, out, ..) = run_ctl(&["journal", "inspect", path, "--formatter", "json"], &[]);
    assert_eq!(exit, Exit::Success);
    let report: serde_json::Value = serde_json::from_str(&out).expect("JSON");
    assert_eq!(report["keyspaces"][0]["records"], 3);
    let (_, out, ..) = run_ctl(&["journal", "inspect", path], &[]);
    assert!(out.contains("closed properly\tyes\n"), "{out}");
}

#[test]
fn activation_sequences_of_the_cluster_are_listed_and_set() {
    let listing = r#"[{"journal":"orders","coordinated_sequence":-6,"lock":{"node":"leveret@a"},
        "copies":[{"node":"leveret@a","local_sequence":6,"class":"in_sync","may_activate":true,
        "state":"incrementing","wait_reason":"incrementing"},{"node":"leveret@b","local_sequence":null,
        "class":null,"may_activate":false,"state":null,"wait_reason":"the node does not answer"}]}]"#;
    let (exit, out, _, requests) =
        run_ctl(&["-s", "activation", "list"], &[ok::<Activation>(listing)]);
    assert_eq!(
        (exit, out.as_str()),
        (
            Exit::Success,
            "orders\t-6\tleveret@a\tleveret@a\t6\tin_sync\ttrue\tincrementing\tincrementing\n\
             orders\t-6\tleveret@a\tleveret@b\t\t\tfalse\t\tthe node does not answer\n"
        )
    );
    assert_eq!(requests, ["GET /api/activation"]);
    let args = ["activation", "list", "--journal", "a/b", "--formatter", "json"];
    let (_, out, _, requests) = run_ctl(&args, &[(200, r#"{"journal":"a/b"}"#)]);
    assert_eq!(
        (out.as_str(), requests[0].as_str()),
        ("{\"journal\":\"a/b\"}\n", "GET /api/activation/a%2Fb")
    );

    let body = r#"{"confirm":"","dry_run":false,"force":false,"node":"","to":5}"#;
    let local = r#"{"node":"leveret@a","from":"6","to":5,"risks":[],"done":true}"#;
    let coordinated = r#"{"from":-7,"to":5,"risks":["what"],"done":true,
        "copies":[{"node":"leveret@a","before":"stale","after":"in_sync"}]}"#;
    let args = ["activation", "set", "--journal", "orders", "--to", "5"];
    let (exit, out, _, requests) = run_ctl(&args, &[(200, local), (200, coordinated)]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(
        out,
        "journal 'orders' local sequence on leveret@a from 6 to 5\n\
         journal 'orders' coordinated sequence from -7 to 5\n\
         copy on leveret@a: stale, then in_sync\n- what\n"
    );
    let expected_request = |kind: &str| format!("PUT /api/activation/orders/{kind} {body}");
    assert_eq!(requests, [expected_request("local"), expected_request("coordinated")]);
    // Refused, in use and no majority, respectively.
    for (status, expected) in [(412, 65), (409, 75), (503, 69)] {
        let args = [&args[..], &["--coordinated"]].concat();
        let (exit, out, err, requests) = run_ctl(&args, &[(status, r#"{"reason":"why not"}"#)]);
        assert_eq!(std::process::ExitCode::from(exit), std::process::ExitCode::from(expected));
        assert_eq!((out.as_str(), err.contains("why not"), requests.len()), ("", true, 1));
    }
    let both = [&args[..], &["--coordinated", "--local"]].concat();
    let both = ["leveretctl"].into_iter().chain(both);
    assert!(Arguments::try_parse_from(both).is_err());
}

#[test]
fn journal_health_check_lists_waiting_nodes() {
    let failed = r#"{"status":"failed","reason":"not served","journals":[{"name":"orders",
        "summary":"start leveret@b","waiting":[{"node":"leveret@a","reason":"stale"}]}]}"#;
    let (exit, _, err, requests) =
        run_ctl(&["check_if_journals_are_served"], &[(503, ok::<HealthCheck>(failed).1)]);
    assert_eq!(exit, Exit::Unavailable);
    assert!(
        err.contains("not served\njournal 'orders': start leveret@b\n  leveret@a: stale\n"),
        "{err}"
    );
    assert_eq!(requests, ["GET /api/health/checks/journals-are-served"]);
    let (exit, ..) = run_ctl(&["check_if_journals_are_in_sync"], &[(200, r#"{"status":"ok"}"#)]);
    assert_eq!(exit, Exit::Success);
}

#[test]
fn inspect_prints_activation_sequence_and_saved_copies() {
    use journal_activation::copy_state::{CopyState, StateRecord};
    use journal_activation::file::{JournalUid, encode};
    use journal_activation::sequence::ActivationSequence;
    let directory = tempfile::tempdir().expect("a directory");
    let dir = directory.path().join(format!("orders-{}", JournalUid(7)));
    let write_state = |dir: &std::path::Path, sequence: u64| {
        let state = CopyState::Valid(ActivationSequence::new(sequence).expect("valid sequence"));
        let bytes = encode(JournalUid(7), &StateRecord { state, incarnation: None });
        std::fs::write(dir.join("activation"), bytes).expect("a file");
    };
    for (saved, sequence) in [("3-10", 3), ("4-9", 4)] {
        let saved = dir.join("saved").join(saved);
        std::fs::create_dir_all(saved.join("data")).expect("a directory");
        std::fs::write(saved.join("data/segment"), "12345").expect("a file");
        write_state(&saved, sequence);
    }
    fixtures::journal_with_records(&dir.join("data"), 3);
    write_state(&dir, 6);
    for path in [dir.clone(), dir.join("data")] {
        let (exit, out, err, _) = run_ctl(&["journal", "inspect", path.to_str().unwrap()], &[]);
        assert_eq!(exit, Exit::Success, "{err}");
        let prefix = "activation sequence\t6\n\
                      state file\t6\n\
                      incarnation\tnone\n\
                      saved copy\t4-9\tsequence 4\t5 bytes\n\
                      saved copy\t3-10\tsequence 3\t5 bytes\n";
        assert!(out.starts_with(prefix), "{out}");
    }
    let path = dir.to_str().unwrap();
    let (_, out, ..) = run_ctl(&["journal", "inspect", path, "--formatter", "json"], &[]);
    let report: serde_json::Value = serde_json::from_str(&out).expect("JSON");
    assert_eq!(report["activation"]["sequence"], 6);
    assert_eq!(report["activation"]["saved"][1]["name"], "3-10");
    std::fs::write(dir.join("activation"), "nonsense").expect("a file");
    let (_, out, ..) = run_ctl(&["journal", "inspect", path], &[]);
    assert!(out.starts_with("activation sequence\tnone\nstate file\tunreadable: "), "{out}");
}

#[test]
fn journal_recovery_commands_send_confirmation() {
    let body = |extra: &str| {
        format!("{{\"confirm\":\"orders\",\"dry_run\":false,\"force\":true,{extra}}}")
    };
    let confirmation = ["--force", "--confirm", "orders"];
    let adopted = r#"{"node":"leveret@a","from":"none","to":6,"risks":["what"],"done":true}"#;
    let args = [&["-s", "journal", "adopt", "orders", "--node", "a"], &confirmation[..]].concat();
    let (exit, out, _, requests) = run_ctl(&args, &[(200, adopted)]);
    assert_eq!(
        (exit, out.as_str()),
        (Exit::Success, "from\tnone\nnode\tleveret@a\nto\t6\n- what\n")
    );
    let expected = body("\"node\":\"a\",\"uid\":\"\"");
    assert_eq!(requests, [format!("POST /api/journals/orders/adopt {expected}")]);
    let restored = r#"{"node":"leveret@b","copy":"3-1","to":3,"risks":[],"done":false}"#;
    let args = [&["-s", "journal", "restore_copy", "orders", "3"], &confirmation[..]].concat();
    let (exit, out, _, requests) = run_ctl(&args, &[(200, restored)]);
    assert_eq!(exit, Exit::Success);
    assert!(out.ends_with("nothing was changed\n"), "{out}");
    let expected = body("\"node\":\"\",\"sequence\":3");
    assert_eq!(requests, [format!("POST /api/journals/orders/restore-copy {expected}")]);
    let args = [&["journal", "discard_copy", "orders", "--node", "b"], &confirmation[..]].concat();
    let (exit, _, err, requests) = run_ctl(&args, &[(409, r#"{"reason":"the copy is in use"}"#)]);
    assert_eq!((exit, err.contains("in use")), (Exit::Busy, true));
    let expected = body("\"node\":\"b\"");
    assert_eq!(requests, [format!("POST /api/journals/orders/discard-copy {expected}")]);
    let abandoned = r#"[{"name":"orders","uid":"07","node":"leveret@a","sequence":6,"state_file_summary":"6",
        "queues":2,"reason":null}]"#;
    let (exit, out, _, requests) =
        run_ctl(&["-s", "journal", "list_abandoned"], &[(200, abandoned)]);
    assert_eq!((exit, out.as_str()), (Exit::Success, "orders\t07\tleveret@a\t6\t6\t2\t\n"));
    assert_eq!(requests, ["GET /api/abandoned-journals"]);
}

#[test]
fn authenticate_user_succeeds_only_if_the_password_was_accepted() {
    let exit = |response| run_ctl(&["authenticate_user", "u", "p"], &[response]).0;
    assert_eq!(exit((200, "{}")), Exit::Success);
    assert_eq!(
        exit((401, r#"{"error":"not_authorised","reason":""}"#)),
        Exit::Success,
        "no management tag"
    );
    assert_eq!(
        exit((400, r#"{"error":"cookie_too_large","reason":""}"#)),
        Exit::Success,
        "long token"
    );
    assert_eq!(exit((401, r#"{"error":"not_authorized","reason":""}"#)), Exit::Data);
    assert_eq!(exit((500, "")), Exit::Software);
    assert_eq!(exit((503, "")), Exit::Unavailable);
}
