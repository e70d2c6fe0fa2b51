//! Fuzzes the STOMP session state machine. See [`common`] for the input and the checks.

#![no_main]

mod common;

use bytes::BytesMut;

const TARGET: common::Target = common::Target {
    logins: &[
        b"CONNECT\naccept-version:1.2\nlogin:u\npasscode:p\n\n\0",
        b"STOMP\naccept-version:1.1\nheart-beat:5000,1000\nlogin:u\npasscode:p\n\n\0",
        b"CONNECT\nlogin:u\npasscode:p\n\n\0",
    ],
    new_session: |limits, implicit_login, choices| {
        let nack_requeue = !choices.one_in(2);
        let config =
            stomp::Config { limits, implicit_login, nack_requeue, ..stomp::Config::default() };
        stomp::Session::boxed(config, 1)
    },
    check_output,
};

libfuzzer_sys::fuzz_target!(|input: &[u8]| common::run(&TARGET, common::split(input)));

fn check_output(output: BytesMut, _: &str) {
    let mut rest = output.trim_ascii_start();
    while !rest.is_empty() {
        let end = rest.windows(2).position(|pair| pair == b"\n\n").expect("a complete head");
        let head = str::from_utf8(&rest[..end]).expect("headers in UTF-8");
        assert!(!head.contains('\0'), "null character in {head:?}");
        let mut lines = head.split('\n');
        let command = lines.next().unwrap_or_default();
        assert!(["CONNECTED", "MESSAGE", "RECEIPT", "ERROR"].contains(&command), "{head:?}");
        let headers: Vec<_> = lines.map(|line| line.split_once(':').expect("a colon")).collect();
        let values = |name| headers.iter().filter(move |it| it.0 == name).map(|it| it.1);
        if command == "MESSAGE" {
            // A publisher must not be able to add one of these.
            for name in ["destination", "message-id", "content-length"] {
                assert_eq!(values(name).count(), 1, "{name} in {head:?}");
            }
        }
        let length = values("content-length").next().map_or(0, |it| it.parse().expect("a length"));
        let after_body = rest.get(end + 2 + length..).expect("a complete body");
        rest = after_body.strip_prefix(b"\0").expect("the end of a frame").trim_ascii_start();
    }
}
