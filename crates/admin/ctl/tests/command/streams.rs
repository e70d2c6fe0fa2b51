//! Commands for streams.

use clap::Parser as _;
use ctl::cli::Arguments;
use ctl::exit::Exit;

use crate::run_ctl;

#[test]
fn list_stream_offsets_prints_the_lag() {
    let offsets = r#"[{"name":"billing","offset":0,"lag":12}]"#;
    let args = ["-s", "list_stream_offsets", "a/b", "-p", "shop"];
    let (exit, out, _, requests) = run_ctl(&args, &[(200, offsets)]);
    assert_eq!((exit, out.as_str()), (Exit::Success, "billing\t0\t12\n"));
    assert_eq!(requests, ["GET /api/queues/shop/a%2Fb/offsets"]);
}

#[test]
fn set_stream_offset_sends_the_offset() {
    let (exit, _, _, requests) = run_ctl(&["set_stream_offset", "s", "a b", "7"], &[(204, "")]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(requests, [r#"PUT /api/queues/%2F/s/offsets/a%20b {"offset":7}"#]);
}

#[test]
fn delete_stream_offset_fails_if_it_is_not_tracked() {
    let args = ["delete_stream_offset", "s", "billing"];
    let (exit, _, error, requests) = run_ctl(&args, &[(404, r#"{"reason":"no offset"}"#)]);
    assert_eq!((exit, error.as_str()), (Exit::Data, "Error:\nno offset\n"));
    assert_eq!(requests, ["DELETE /api/queues/%2F/s/offsets/billing"]);
}

#[test]
fn names_of_rabbitmq_streams_are_accepted() {
    for line in ["stream_status s", "add_replica s n", "delete_replica s n", "rebalance stream"] {
        let words = ["leveretctl"].into_iter().chain(line.split(' '));
        assert!(Arguments::try_parse_from(words).is_ok(), "{line}");
    }
}
