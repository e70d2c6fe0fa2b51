//! Provides the files of the web console, which the crate embeds.
//!
//! `make console` builds them, and knows when they are out of date. This script only builds them if
//! they are missing, as in the checkout of `cargo install`.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=console/dist");
    if !Path::new("console/dist/index.html").exists()
        && let Err(cause) =
            npm("ci --include=dev --no-audit --no-fund").and_then(|()| npm("run build"))
    {
        println!("cargo::error=the web console needs Node.js 26 or later and npm: {cause}");
    }
}

fn npm(arguments: &str) -> Result<(), String> {
    let output = Command::new("npm").args(arguments.split(' ')).current_dir("console").output();
    let output = output.map_err(|error| format!("failed to run npm: {error}"))?;
    // Cargo takes one line of an instruction.
    let errors = String::from_utf8_lossy(&output.stderr).replace('\n', " ");
    output.status.success().then_some(()).ok_or(format!("`npm {arguments}` failed: {errors}"))
}
