//! Commands for users, virtual hosts and definitions.

use admin_api::body::definitions::User;
use ctl::exit::Exit;

use crate::fixtures::ok;
use crate::mock_node::MockNode;
use crate::{binary, run_ctl, run_process};

#[test]
fn login_password_precedes_the_new_password_on_standard_input() {
    let node = MockNode::start(vec![(404, ""), (201, "")]);
    let mut command = binary();
    command.env("LEVERET_URL", node.url()).args(["--password-stdin", "add_user", "u"]);
    assert_eq!(run_process(&mut command, "login\nnew one\r\n").0, 0);
    assert_eq!(node.into_requests()[1], r#"PUT /api/users/u {"password":"new one","tags":[]}"#);
}

#[test]
fn empty_input_does_not_clear_a_password() {
    let node = MockNode::start(vec![ok::<User>("{}"), (204, "")]);
    let mut command = binary();
    command.env("LEVERET_URL", node.url()).args(["change_password", "u"]);
    assert_eq!(run_process(&mut command, "").0, 64);
    assert_eq!(node.into_requests(), ["GET /api/users/u"]);
}

#[test]
fn updates_do_not_create_a_virtual_host() {
    for args in [&["trace_on", "-p", "v"], &["update_vhost_metadata", "v", "--tags=a"]] {
        let (exit, _, _, requests) = run_ctl(args, &[(404, ""), (201, "")]);
        assert_eq!((exit, requests.len()), (Exit::Data, 1));
    }
}

#[test]
fn import_prints_skipped_objects_even_if_silent() {
    let body = concat!(
        r#"{"done":2,"total":2,"skipped":[{"object":"p","vhost":"/","reason":"why"},"#,
        r#"{"object":"q","vhost":"v","reason":"why"}]}"#
    );
    let node = MockNode::start(vec![(202, body)]);
    let mut command = binary();
    command.env("LEVERET_URL", node.url()).args(["-s", "import_definitions", "-"]);
    let (code, out, _) = run_process(&mut command, "{}");
    assert_eq!(
        (code, out.as_str()),
        (3, "skipped p in vhost '/': why\nskipped q in vhost 'v': why\n")
    );
}
