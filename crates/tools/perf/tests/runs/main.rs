//! Complete runs against a mock broker with fault injection.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod broker;

use broker::{Fault, MockBroker};
use clap::Parser as _;
use perf::options::CommandLine;
use perf::report::Report;

fn run(fault: Fault, options: &str) -> Result<Report, String> {
    let broker = MockBroker::start(fault);
    let line = format!("leveret-perf --quiet --uri {} {options}", broker.uri());
    let options = CommandLine::try_parse_from(line.split_whitespace()).unwrap().options;
    perf::run::run(options).map_err(|error| format!("{error:#}"))
}

fn assert_verification(fault: Fault, options: &str, expected: [u64; 3]) {
    let report = run(fault, options).unwrap();
    let verify = report.verify.as_ref().unwrap();
    assert_eq!([verify.lost, verify.duplicated, verify.reordered], expected, "{fault:?}");
    assert_eq!(report.is_success(), expected == [0; 3]);
}

#[test]
fn correct_broker_passes_verification() {
    assert_verification(Fault::None, "--messages 20000 --verify", [0; 3]);
    assert_verification(
        Fault::None,
        "--messages 20000 --verify --confirms 100 --ack-every 10",
        [0; 3],
    );
    assert_verification(Fault::None, "--messages 300 --verify --size 300000 --confirms 3", [0; 3]);
    assert_verification(
        Fault::None,
        "--messages 20000 --verify --publishers 3 --consumers 3 --queues 3 --confirms 7 --batch 2",
        [0; 3],
    );
}

#[test]
fn counts_and_confirms_are_reported() {
    let report = run(Fault::None, "--messages 1000 --size 20 --confirms 10 --ack-every 3").unwrap();
    assert_eq!((report.published, report.consumed), (1000, 1000));
    let confirms = report.confirms.as_ref().unwrap();
    assert_eq!((confirms.acked, confirms.nacked, confirms.unconfirmed), (1000, 0, 0));
    assert!(report.latency.is_some() && confirms.latency.is_some());
    assert_eq!(report.broker_version, "fake 1");
    assert!(report.to_string().contains("published             1,000"));
}

#[test]
fn detects_loss_duplication_and_reordering() {
    assert_verification(Fault::Lose, "--messages 1000 --verify --stall 0.3", [1, 0, 0]);
    assert_verification(Fault::Duplicate, "--messages 1000 --verify", [0, 1, 0]);
    assert_verification(Fault::Reorder, "--messages 1000 --verify --batch 10", [0, 0, 1]);
}

#[test]
fn every_stream_consumer_is_verified_separately() {
    let stream = r#"--stream --consumer-args {"x-stream-offset":"next"} --ack-every 10"#;
    let options = format!("{stream} --messages 1000 --publishers 2 --queues 2 --consumers 6");
    assert_eq!(run(Fault::None, &options).unwrap().consumed, 3000);
    assert_verification(Fault::None, &format!("{options} --verify"), [0; 3]);
    let options = format!("{stream} --messages 1000 --consumers 3 --verify");
    assert_verification(Fault::Duplicate, &options, [0, 3, 0]);
    assert_verification(Fault::Lose, &format!("{options} --stall 0.3"), [3, 0, 0]);
}

#[test]
fn unconfirmed_message_is_not_counted_as_lost() {
    let options = "--messages 1000 --verify --confirms 1000 --stall 0.3";
    let report = run(Fault::NoConfirm, options).unwrap();
    assert_eq!(report.confirms.as_ref().unwrap().unconfirmed, 1);
    assert_eq!(report.verify.as_ref().unwrap().lost, 0);
    assert!(!report.is_success());
}

#[test]
fn unwritten_messages_fail_the_run() {
    // The messages exceed the socket buffers, which Linux can grow to 32 MiB and more.
    let options = "--consumers 0 --messages 4 --size 30000000 --stall 0.3";
    let report = run(Fault::StopReading, options).unwrap();
    assert!(report.published < 4 && report.stalled && !report.is_success(), "{report}");
    // Only written messages count as unconfirmed.
    let report = run(Fault::StopReading, &format!("{options} --confirms 4")).unwrap();
    assert_eq!(report.confirms.unwrap().unconfirmed, report.published);
}

#[test]
fn broker_errors_end_the_run() {
    let error = run(Fault::Close, "--messages 1000 --verify").unwrap_err();
    assert_eq!(error, "publisher 1: the broker closed the connection: 541 INTERNAL_ERROR - fake");
    let error = run(Fault::WrongConfirm, "--messages 10 --confirms 5").unwrap_err();
    assert_eq!(error, "publisher 1: the broker confirmed 9999, but only 5 were sent");
}

#[test]
fn latency_includes_the_wait_behind_the_schedule() {
    // All messages are due within the first millisecond, but only one may be unconfirmed.
    let report = run(Fault::None, "--messages 2000 --rate 2000000 --confirms 1").unwrap();
    let half_of_the_run_ms = 2000.0 / report.publish_rate * 500.0;
    assert!(report.latency.unwrap().max > half_of_the_run_ms, "{report}");
    assert!(report.confirms.as_ref().unwrap().latency.unwrap().max > half_of_the_run_ms);
}

#[test]
fn repeated_operations_are_counted_and_timed() {
    // `prefetch` needs a broker that stores messages.
    for operation in ["connect", "confirm", "rpc", "declare", "get"] {
        let options = format!("--publishers 0 --repeat {operation} --messages 3");
        let report = run(Fault::None, &options).unwrap();
        assert!(report.is_success() && report.consumed >= 3, "{operation}: {report}");
        assert!(report.latency.is_some(), "{operation}");
    }
}

#[test]
fn unanswered_operation_fails_the_run() {
    let error = run(Fault::NoConfirm, "--publishers 0 --repeat confirm --stall 0.3").unwrap_err();
    assert_eq!(error, "consumer 1: the broker did not respond within 300ms");
}

#[test]
fn unreachable_broker_is_an_error() {
    let line = "leveret-perf --uri amqp://127.0.0.1:1 --messages 1";
    let options = CommandLine::try_parse_from(line.split(' ')).unwrap().options;
    let error = perf::run::run(options).unwrap_err();
    assert!(format!("{error:#}").starts_with("cannot connect to 127.0.0.1:1: "), "{error:#}");
}

#[test]
fn stamps_fit_small_bodies() {
    for size in [8, 15, 16] {
        let options = format!("--messages 10 --verify --size {size}");
        assert_verification(Fault::None, &options, [0; 3]);
    }
}
