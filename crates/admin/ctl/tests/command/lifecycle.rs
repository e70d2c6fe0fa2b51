//! Commands for health checks, start-up scripts and pre-stop hooks.

use std::os::unix::process::CommandExt as _;

use admin_api::body::cluster::{DrainReport, Node, Overview};
use ctl::exit::Exit;

use crate::fixtures::ok;
use crate::mock_node::MockNode;
use crate::{binary, overview, run_ctl, run_process};

#[test]
fn await_online_nodes_counts_running_nodes() {
    let nodes = [ok::<Node>(r#"[{"running":true},{"running":false}]"#)];
    assert_eq!(run_ctl(&["await_online_nodes", "1", "-t", "infinity"], &nodes).0, Exit::Success);
    let (exit, _, err, _) = run_ctl(&["await_online_nodes", "2", "-t", "1"], &[nodes[0]; 2]);
    assert_eq!((exit, err.as_str()), (Exit::Timeout, "Error:\n1 of 2 nodes are running\n"));
}

#[test]
fn wait_fails_if_the_process_has_exited() {
    let (exit, _, err, _) = run_ctl(&["wait", "--pid", "4294967295"], &[]);
    assert!(exit == Exit::Data && err.contains("is not running"), "{err}");
}

#[test]
fn port_connectivity_fails_for_a_closed_port_of_the_node() {
    let listeners = r#"{"node":"a","listeners":[
        {"node":"a","protocol":"amqp","ip_address":"0.0.0.0","port":1},
        {"node":"b","protocol":"http","ip_address":"0.0.0.0","port":2}]}"#;
    let (exit, _, err, _) =
        run_ctl(&["check_port_connectivity"], &[(200, "{}"), ok::<Overview>(listeners)]);
    assert_eq!(exit, Exit::Unavailable);
    assert!(err.contains("127.0.0.1 port 1 (amqp)") && !err.contains("http"), "{err}");
}

#[test]
fn rabbitmq_upgrade_drain_succeeds_if_leaders_cannot_move() {
    let report =
        ok::<DrainReport>(r#"{"leaders_stayed":[{"vhost":"/","name":"q","reason":"one member"}]}"#);
    for (program, expected) in [("rabbitmq-upgrade", 0), ("leveretctl", 3)] {
        let node = MockNode::start(vec![overview(), report]);
        let mut command = binary();
        command.arg0(program).env("LEVERET_URL", node.url()).args(["drain", "-t", "604800"]);
        assert_eq!(run_process(&mut command, "").0, expected, "{program}");
    }
}
