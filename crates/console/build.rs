//! Rebuilds the crate when the embedded files change.

use std::path::Path;

fn main() {
    // Cargo considers a missing path changed on every run, so watch its parent instead.
    let watched = if Path::new("dist").exists() { "dist" } else { "." };
    println!("cargo::rerun-if-changed={watched}");
}
