//! Reads passwords, so that they need not appear in the process list or the shell history.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _};

use crate::exit::{CommandError, Exit, Result};

const MAX_LINE_BYTES: u64 = 4096;

/// Prompts without echo on a terminal, and otherwise reads the next line of standard input.
///
/// # Errors
/// The exit status is `Usage` if the password is empty or too long.
pub(crate) fn read(prompt: &str) -> Result<String> {
    let mut line = String::new();
    if io::stdin().is_terminal() {
        line = rpassword::prompt_password(prompt)?;
    } else if io::stdin().lock().take(MAX_LINE_BYTES).read_line(&mut line)? as u64 == MAX_LINE_BYTES
    {
        return Err(CommandError::new(Exit::Usage, "the password on standard input is too long"));
    }
    match line.lines().next() {
        None | Some("") => Err(CommandError::new(Exit::Usage, "no password on standard input")),
        Some(password) => Ok(password.to_owned()),
    }
}

pub(crate) fn argument_or_read(argument: Option<&str>) -> Result<String> {
    argument.map_or_else(|| read("Password: "), |password| Ok(password.to_owned()))
}
