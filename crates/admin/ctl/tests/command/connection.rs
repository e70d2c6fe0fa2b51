//! Selection of the node: control sockets, `--node` and TLS files.

use std::fs;
use std::os::unix::net::UnixListener;

use ctl::exit::Exit;

use crate::mock_node::{MockNode, serve_socket};
use crate::{binary, overview, run_ctl, run_process};

#[test]
fn socket_is_found_in_a_data_directory_with_a_long_path() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = directory.path().join("d".repeat(120));
    fs::create_dir(&data_dir).unwrap();
    let listener = UnixListener::bind(directory.path().join("s")).unwrap();
    fs::rename(directory.path().join("s"), data_dir.join("control.sock")).unwrap();
    let requests = serve_socket(listener, vec![(200, "{}")]);
    let (code, out, err) =
        run_process(binary().env("LEVERET_DATA_DIR", &data_dir).args(["-q", "ping"]), "");
    assert_eq!((code, out.as_str()), (0, "Ping succeeded\n"), "{err}");
    assert_eq!(requests.try_iter().collect::<Vec<_>>(), ["GET /api/version"]);
}

#[test]
fn configured_socket_of_a_stopped_node_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let ping = || run_process(binary().env("LEVERET_DATA_DIR", directory.path()).arg("ping"), "");
    let (code, _, err) = ping();
    assert!(code == 69 && err.contains("control.sock: it does not exist"), "{err}");
    // Like a stale socket, a regular file refuses connections.
    fs::write(directory.path().join("control.sock"), "").unwrap();
    let (code, _, err) = ping();
    assert!(code == 69 && err.contains("control.sock: the node is not running"), "{err}");
}

#[test]
fn url_overrides_a_socket_from_the_environment() {
    let node = MockNode::start(vec![(200, "{}")]);
    let mut command = binary();
    command.env("LEVERET_CONTROL_SOCKET", "absent").env("LEVERET_URL", node.url()).arg("ping");
    assert_eq!(run_process(&mut command, "").0, 0);
}

#[test]
fn command_runs_only_on_the_named_node() {
    let (exit, ..) = run_ctl(&["-n", "rabbit@a.example", "ping"], &[overview(), (200, "{}")]);
    assert_eq!(exit, Exit::Success);
    let (exit, _, err, requests) =
        run_ctl(&["purge_queue", "q", "--node", "rabbit@b"], &[overview()]);
    assert_eq!((exit, requests.len()), (Exit::Usage, 1));
    assert!(err.contains("is leveret@a"), "{err}");
}

#[test]
fn unreadable_ca_file_is_named() {
    let args = ["--url", "https://127.0.0.1:1", "--ca-cert", "absent.pem", "ping"];
    let (code, _, err) = run_process(binary().args(args), "");
    assert!(code == 65 && err.contains("cannot use absent.pem"), "{err}");
}

#[test]
fn closed_standard_output_is_not_an_error() {
    let node = MockNode::start(vec![(200, "[]")]);
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = binary();
    command.env("LEVERET_URL", node.url()).arg("list_queues").stdout(writer);
    assert_eq!(run_process(&mut command, "").0, 0);
}

#[test]
fn missing_permission_is_not_reported_as_a_wrong_password() {
    let refused = [(401, r#"{"error":"not_authorised","reason":"Not administrator user"}"#)];
    let (exit, _, err, _) = run_ctl(&["--user", "app", "--password", "p", "list_users"], &refused);
    assert_eq!(exit, Exit::NoPermission);
    assert!(err.contains("user 'app' is not allowed to do this at http://127.0.0.1:"), "{err}");
    assert!(err.ends_with(": Not administrator user\n") && !err.contains("password"), "{err}");
}
