//! Entry point of `leveretctl`.

use std::io::{self, IsTerminal as _, Write};
use std::path::Path;
use std::process::ExitCode;

use ctl::cli::{Arguments, BackupCommand, Command, Formatter, QueueCommand};
use ctl::exit::Exit;
use rustix::fs::Mode;

fn main() -> ExitCode {
    // Offline commands write into data directories, and exports contain password hashes.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let words: Vec<_> = std::env::args_os().collect();
    let mut out = IgnoreBrokenPipe(io::stdout().lock());
    if words.first().is_some_and(|program| Path::new(program).ends_with("rabbitmqadmin")) {
        let words = words[1..].iter().map(|word| word.to_string_lossy().into_owned());
        return ctl::rabbitmqadmin::run(words, &mut out, &mut io::stderr()).into();
    }
    let mut arguments = match Arguments::from_words(words) {
        Ok(arguments) => arguments,
        Err(error) => {
            let code = if error.use_stderr() { Exit::Usage } else { Exit::Success };
            // A failure to print cannot be reported anywhere.
            let _ignored = error.print();
            return code.into();
        }
    };
    // It never completes, so it must notice a broken pipe, and cannot align its columns.
    if matches!(arguments.command, Command::Queue(QueueCommand::Tail(_))) {
        return ctl::run::run(&arguments, &mut out.0, &mut io::stderr()).into();
    }
    // The backup itself takes standard output.
    if matches!(&arguments.command, Command::Backup(BackupCommand::Backup(it)) if it.path.as_os_str() == "-")
    {
        return ctl::run::run(&arguments, &mut io::stderr(), &mut io::stderr()).into();
    }
    if arguments.formatter == Formatter::Table && io::stdout().is_terminal() {
        arguments.formatter = Formatter::PrettyTable;
    }
    // Not locked, because other threads print warnings.
    ctl::run::run(&arguments, &mut out, &mut io::stderr()).into()
}

/// Discards output once a reader such as `head` has exited, so that the command still completes and
/// exits with its own status.
struct IgnoreBrokenPipe<W>(W);

impl<W: Write> Write for IgnoreBrokenPipe<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.0.write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(bytes.len()),
            result => result,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.0.flush() {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            result => result,
        }
    }
}
