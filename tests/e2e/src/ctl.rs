//! Runs `leveretctl` as a subprocess.

use std::process::Command;

use crate::http::Api;
use crate::node;

/// The exit code and output of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CtlOutput {
    pub code: i32,
    pub stdout: String,
    /// Standard error, trimmed and without the `Error:` prefix.
    pub error: String,
}

/// Runs a command against a node.
///
/// # Panics
/// Panics if the binary is missing or the process is killed by a signal.
pub fn leveretctl(api: &Api, args: &[&str]) -> CtlOutput {
    let binary = node::binary().with_file_name("leveretctl");
    let url = format!("http://{}", api.address);
    let output = Command::new(&binary)
        .args(["--url", &url, "--silent"])
        .args(args)
        .output()
        .unwrap_or_else(|error| panic!("{}: {error}", binary.display()));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let error = text(&output.stderr);
    CtlOutput {
        code: output.status.code().expect("leveretctl was killed by a signal"),
        stdout: text(&output.stdout),
        error: error.trim().trim_start_matches("Error:").trim().to_owned(),
    }
}
