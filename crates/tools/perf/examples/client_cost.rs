//! Measures the load generator's own CPU cost against the minimal mock broker. The "client" results
//! include that broker.

#[path = "../tests/runs/broker.rs"]
#[expect(clippy::unwrap_used, reason = "test code")]
#[allow(dead_code, reason = "only the tests inject faults")]
mod broker;

use broker::{Fault, MockBroker};
use clap::Parser as _;
use perf::options::CommandLine;

#[expect(clippy::print_stdout, reason = "prints benchmark results")]
fn main() -> anyhow::Result<()> {
    for options in [
        "--messages 2000000",
        "--messages 1000000 --size 1024",
        "--messages 2000000 --confirms 1000 --persistent --ack-every 10",
        "--messages 2000000 --verify",
    ] {
        let broker = MockBroker::start(Fault::None);
        let line = format!("leveret-perf --quiet --uri {} {options}", broker.uri());
        let options = CommandLine::try_parse_from(line.split_whitespace())?.options;
        println!("{line}\n{}", perf::run::run(options)?);
    }
    Ok(())
}
