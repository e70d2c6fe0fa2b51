//! Commands for shovels.

use admin_api::body::messages::Shovel;
use ctl::exit::Exit;

use crate::fixtures::ok;
use crate::run_ctl;

#[test]
fn shovel_status_shows_endpoints_and_reason() {
    let shovels = r#"[{"name":"s","state":"running","node":"leveret@a","src_uri":"amqp://old",
        "src_queue":"q","dest_uri":"amqp://","dest_exchange":"x","pending":2,"forwarded":7,
        "skipped":1,"reason":"unroutable"}]"#;
    let (exit, out, _, requests) =
        run_ctl(&["-s", "shovel_status", "-p", "shop"], &[ok::<Shovel>(shovels)]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(requests, ["GET /api/shovels/shop"]);
    let endpoints = "queue 'q' at amqp://old\texchange 'x' at amqp://";
    assert_eq!(out, format!("s\trunning\tleveret@a\t{endpoints}\t2\t7\t1\tunroutable\n"));
}

#[test]
fn restart_and_delete_fail_for_an_unknown_shovel() {
    for (command, suffix) in [("restart_shovel", "/restart"), ("delete_shovel", "")] {
        let (exit, _, _, requests) = run_ctl(&["-q", command, "a/b"], &[(204, "")]);
        assert_eq!(exit, Exit::Success);
        assert_eq!(requests, [format!("DELETE /api/shovels/vhost/%2F/a%2Fb{suffix}")]);
        let (exit, ..) = run_ctl(&["-q", command, "s"], &[(404, "{}")]);
        assert_eq!(exit, Exit::Data);
    }
}

#[test]
fn set_parameter_does_not_print_credentials() {
    let args = ["set_parameter", "shovel", "s", r#"{"src-uri":"amqp://u:secret@old"}"#];
    let (exit, out, _, requests) = run_ctl(&args, &[(404, ""), (201, "")]);
    assert_eq!(exit, Exit::Success);
    assert!(out.starts_with("Setting") && !out.contains("secret"), "{out}");
    assert!(requests[1].starts_with("PUT /api/parameters/shovel/%2F/s "), "{requests:?}");
    assert!(requests[1].contains("secret"), "{requests:?}");
}
