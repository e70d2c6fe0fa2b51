//! Rebuilds the crate when the files of the web console change.

use std::path::Path;

fn main() {
    // Cargo considers a missing path changed on every run, so watch its parent instead.
    let watched = if Path::new("console/dist").exists() { "console/dist" } else { "console" };
    println!("cargo::rerun-if-changed={watched}");
}
