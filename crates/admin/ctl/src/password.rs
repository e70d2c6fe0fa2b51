//! Reads passwords, so that they need not appear in the process list or the shell history.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _};

use crate::exit::{CommandError, Exit, Result};

const MAX_LINE_BYTES: u64 = 4096;

/// Prompts without echo on a terminal, and otherwise reads the next line of standard input.
///
/// # Errors
/// The exit status is `Usage` if the password is empty or too long.
pub(crate) fn read(prompt: &str) -> Result<String> {
    let (mut line, mut input) = (Vec::new(), io::stdin().lock().take(MAX_LINE_BYTES));
    if io::stdin().is_terminal() {
        line = rpassword::prompt_password(prompt)?.into_bytes();
    } else if input.read_until(b'\n', &mut line)? as u64 == MAX_LINE_BYTES {
        return Err(CommandError::new(Exit::Usage, "the password on standard input is too long"));
    }
    let line = runtime::text::decode(&line)
        .map_err(|error| CommandError::data(format!("the password on standard input: {error}")))?;
    match line.lines().next() {
        None | Some("") => Err(CommandError::new(Exit::Usage, "no password on standard input")),
        Some(password) => Ok(password.to_owned()),
    }
}

pub(crate) fn argument_or_read(argument: Option<&str>) -> Result<String> {
    argument.map_or_else(|| read("Password: "), |password| Ok(password.to_owned()))
}
