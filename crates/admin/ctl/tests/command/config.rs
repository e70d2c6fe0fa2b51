//! Commands that change the configuration of a running node.

use admin_api::body::cluster::Node;
use ctl::exit::Exit;

use crate::fixtures::ok;
use crate::mock_node::CannedResponse;
use crate::{overview, run_ctl};

#[test]
fn rabbitmq_settings_are_translated_to_keys() {
    for (command, key, value) in [
        ("set_log_level warning", "log.level", "warn"),
        ("set_log_level info,journal=debug", "log.level", "info,journal=debug"),
        ("set_vm_memory_high_watermark 0.07", "memory.limit", "7%"),
        ("set_vm_memory_high_watermark 0", "memory.limit", "0"),
        ("set_vm_memory_high_watermark absolute 2G", "memory.limit", "2GB"),
        ("set_vm_memory_high_watermark absolute 2Gi", "memory.limit", "2GiB"),
        ("set_disk_free_limit 5000", "disk.free_limit", "5000B"),
        ("set_disk_free_limit 2GB", "disk.free_limit", "2GB"),
        ("set_config a.b 5", "a.b", "5"),
    ] {
        let args: Vec<&str> = command.split(' ').collect();
        let (exit, _, _, requests) = run_ctl(&args, &[overview(), (204, "")]);
        assert_eq!(exit, Exit::Success, "{command}");
        let expected = format!(r#"PUT /api/nodes/leveret%40a/config/{key} {{"value":"{value}"}}"#);
        assert_eq!(requests[1], expected);
    }
}

#[test]
fn invalid_limits_are_usage_errors() {
    assert_eq!(run_ctl(&["set_vm_memory_high_watermark", "40"], &[]).0, Exit::Usage);
    assert_eq!(run_ctl(&["set_disk_free_limit", "mem_relative", "1.0"], &[]).0, Exit::Usage);
}

#[test]
fn reload_names_the_keys_that_need_a_restart() {
    let report = (200, r#"{"applied":["log.level"],"restart_required":["data_dir"]}"#);
    let (exit, out, ..) = run_ctl(&["-s", "reload"], &[overview(), report]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(out, "log.level\tapplied\ndata_dir\trestart required\n");
}

fn nodes() -> CannedResponse {
    ok::<Node>(r#"[{"name":"leveret@a"},{"name":"leveret@b.example"}]"#)
}

#[test]
fn named_node_is_changed_through_another_node() {
    let args = ["-n", "rabbit@b", "set_log_level", "debug"];
    let (exit, out, _, requests) = run_ctl(&args, &[nodes(), (204, "")]);
    assert_eq!(exit, Exit::Success);
    assert!(out.contains("on node leveret@b.example"), "{out}");
    assert!(requests[1].starts_with("PUT /api/nodes/leveret%40b.example/config/log.level"));
    let (exit, _, _, requests) = run_ctl(&["-n", "c", "reload"], &[nodes()]);
    assert_eq!((exit, requests.len()), (Exit::Data, 1));
}

#[test]
fn shutdown_through_another_node_waits_for_the_named_node() {
    let (running, stopped) =
        (ok::<Node>(r#"{"running":true}"#), ok::<Node>(r#"{"running":false}"#));
    let responses = [nodes(), overview(), running, (202, ""), stopped];
    let (exit, _, err, requests) = run_ctl(&["-n", "b", "shutdown"], &responses);
    assert_eq!(exit, Exit::Success, "{err}");
    assert_eq!(requests[3], "POST /api/nodes/leveret%40b.example/shutdown {}");
    assert_eq!(requests[4], "GET /api/nodes/leveret%40b.example");
}
