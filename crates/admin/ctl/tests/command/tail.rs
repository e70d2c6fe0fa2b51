//! `tail`.

use admin_api::body::tail::TailBatch;
use ctl::exit::Exit;
use serde_json::Value;

use crate::fixtures::ok;
use crate::mock_node::MockNode;
use crate::{binary, run_ctl, run_process};

const MESSAGES: &str = r#"{"skipped":7,"started_nodes":["b"],"unreachable_nodes":["c"],"messages":[
    {"time":3723004,"exchange":"x","routing_key":"a","payload":"\u001b[2J","payload_bytes":4},
    {"exchange":"x","routing_key":"b","queues":["q"],"queue_count":3,"payload":"y","payload_bytes":9},
    {"routing_key":"beyond the count"}]}"#;

#[test]
fn tail_prints_escaped_lines_and_warns_of_gaps() {
    let started = r#"{"started_nodes":["a","b"],"unreachable_nodes":["c"]}"#;
    let node = MockNode::start([started, MESSAGES].map(ok::<TailBatch>).to_vec());
    let url = node.url();
    let args = ["--url", url.as_str(), "tail", "--exchange", "x", "--count", "2"];
    let (code, out, err) = run_process(binary().args(args), "");
    assert_eq!(code, 0, "{err}");
    assert_eq!(
        out,
        "time\texchange\trouting_key\tqueues\tproperties\tpayload\n\
         01:02:03.004Z\tx\ta\tunroutable\t{}\t\\u{1b}[2J\n\
         00:00:00.000Z\tx\tb\t[q] and 2 more\t{}\ty... (9 bytes)\n"
    );
    assert_eq!(
        err,
        "Watching; press Ctrl-C to stop\n\
         Warning: no response from c; messages may be missing\n\
         Warning: watching was interrupted on b; messages may be missing\n\
         Warning: skipped 7 messages to keep up; narrow the filter\n"
    );
    let requests = node.into_requests();
    assert!(requests[0].starts_with("POST /api/tail/%2F {"), "{requests:?}");
    assert_eq!(requests[0], requests[1]);
}

#[test]
fn tail_prints_json_lines() {
    let args = ["tail", "--queue", "q", "--body", "y", "--count", "3", "--formatter", "json"];
    let (exit, out, _, requests) = run_ctl(&args, &[ok::<TailBatch>(MESSAGES)]);
    let lines: Vec<Value> = out.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!((exit, lines.len()), (Exit::Success, 3));
    assert_eq!(lines[1]["queue_count"], 3);
    assert!(requests[0].contains(r#""body":"y""#), "{requests:?}");
}
