//! Entry point of `leveretctl`.

use std::process::ExitCode;

use clap::Parser as _;
use ctl::cli::Arguments;
use ctl::exit::Exit;
use rustix::fs::Mode;

fn main() -> ExitCode {
    // Offline commands write into data directories, and exports contain password hashes.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let arguments = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        Err(error) => {
            let code = if error.use_stderr() { Exit::Usage } else { Exit::Success };
            // A failure to print cannot be reported anywhere.
            let _ignored = error.print();
            return code.into();
        }
    };
    ctl::run::run(&arguments, &mut std::io::stdout().lock(), &mut std::io::stderr().lock()).into()
}
