//! Entry point of `leveretctl`.

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser as _;
use ctl::cli::{Arguments, Formatter};
use ctl::exit::Exit;
use rustix::fs::Mode;

fn main() -> ExitCode {
    // Offline commands write into data directories, and exports contain password hashes.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let mut arguments = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        Err(error) => {
            let code = if error.use_stderr() { Exit::Usage } else { Exit::Success };
            // A failure to print cannot be reported anywhere.
            let _ignored = error.print();
            return code.into();
        }
    };
    let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    arguments.program = program.file_name().unwrap_or_default().to_string_lossy().into_owned();
    if arguments.formatter == Formatter::Table && std::io::stdout().is_terminal() {
        arguments.formatter = Formatter::PrettyTable;
    }
    ctl::run::run(&arguments, &mut std::io::stdout().lock(), &mut std::io::stderr().lock()).into()
}
