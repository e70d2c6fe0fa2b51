//! Entry point of `leveret-perf`.
//!
//! Exits with 0 on success, 1 if the run failed or messages were lost, duplicated, reordered or
//! unconfirmed, and 2 on a usage error.

use std::io::Write as _;
use std::process::ExitCode;

use clap::Parser as _;
use perf::bench;
use perf::options::{Command, CommandLine, Options};

fn main() -> ExitCode {
    let cli = CommandLine::parse();
    let result = match cli.command {
        Some(Command::Compare(compare)) => bench::compare(&compare),
        Some(Command::Render { results, out }) => bench::render(&results, &out).map(|()| true),
        None => {
            if let Err(error) = cli.options.validate() {
                drop(writeln!(std::io::stderr(), "leveret-perf: {error}"));
                return ExitCode::from(2);
            }
            run_workload(cli.options)
        }
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            drop(writeln!(std::io::stderr(), "leveret-perf: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Runs one workload and prints its report. Returns whether the run succeeded.
fn run_workload(options: Options) -> anyhow::Result<bool> {
    let json = options.json;
    let report = perf::run::run(options)?;
    let text =
        if json { serde_json::to_string_pretty(&report)? + "\n" } else { report.to_string() };
    // Ignore a closed pipe.
    drop(std::io::stdout().write_all(text.as_bytes()));
    Ok(report.is_success())
}
